//! The encoding of openraft's requests and answers.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use crate::api::Pieces;
use crate::codec::entry::{HEADER_BYTES, decode_entry, payload_bytes, put_entry, split_entry, uncopied_data};
use crate::codec::wire::{Malformed, Reader, put_bool, put_log_id, put_maybe_log_id, put_vote};
use crate::types::{TypeConfig, Vote};

pub(crate) type Append = AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendAnswer = AppendResult<TypeConfig>;

/// The settings of a follower that its leader must know to interpret an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    /// For how long the follower elects no other leader.
    pub(crate) promise: Duration,
    /// Whether it has synced all entries that it has acknowledged.
    pub(crate) syncs: bool,
}

/// Writes the beginning of a request to `out`, and returns the pieces that follow. Only short entries are copied.
pub(crate) fn put_append(out: &mut BytesMut, request: &Append) -> Pieces {
    let copied_bytes = |entry| 4 + HEADER_BYTES + payload_bytes(entry) - uncopied_data(entry).map_or(0, Bytes::len);
    out.reserve(96 + request.entries.iter().map(copied_bytes).sum::<usize>());
    put_vote(out, &request.vote);
    put_maybe_log_id(out, request.prev_log_id.as_ref());
    put_maybe_log_id(out, request.leader_commit.as_ref());
    out.put_u32(request.entries.len() as u32);

    // The data of each long entry, with the position in `out` at which it belongs.
    let mut shared = Vec::new();
    for entry in &request.entries {
        if let Some((header, data)) = split_entry(entry) {
            out.put_u32((header.len() + data.len()) as u32);
            out.put_slice(&header);
            shared.push((out.len(), data));
        } else {
            let at = out.len();
            out.put_u32(0);
            put_entry(out, entry);
            let length = (out.len() - at - 4) as u32;
            out[at..at + 4].copy_from_slice(&length.to_be_bytes());
        }
    }

    // `out` is cut from its end, so that the earlier positions stay valid.
    let mut pieces = Pieces::new();
    for (at, data) in shared.into_iter().rev() {
        if at < out.len() {
            pieces.push(out.split_off(at).freeze());
        }
        pieces.push(data);
    }
    pieces.reverse();
    pieces
}

pub(crate) fn read_append(body: Bytes) -> Result<Append, Malformed> {
    let mut reader = Reader(body);
    let vote = reader.vote()?;
    let prev_log_id = reader.maybe_log_id()?;
    let leader_commit = reader.maybe_log_id()?;
    let n = reader.count(4 + HEADER_BYTES)?;
    let mut entries = Vec::with_capacity(n);
    // openraft relies on consecutive entries after `prev`. A faulty peer may send others.
    let first = prev_log_id.as_ref().map_or(0, |id| id.index() + 1);
    for expected in first..first + n as u64 {
        let entry = decode_entry(reader.bytes()?)?;
        if entry.log_id.index() != expected {
            return Err(Malformed::Bytes("append: the entries don't follow each other"));
        }
        entries.push(entry);
    }
    reader.end()?;
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

pub(crate) fn put_append_answer(out: &mut BytesMut, answer: &AppendAnswer, terms: Option<Terms>) {
    match answer {
        Ok(matching) => {
            out.put_u8(0);
            put_maybe_log_id(out, matching.as_ref());
        }
        Err(AppendError::Conflict { log_id: at, hint: _ }) => {
            out.put_u8(1);
            put_log_id(out, at);
        }
        Err(AppendError::HigherVote(vote)) => {
            out.put_u8(2);
            put_vote(out, vote);
        }
    }
    if let Some(terms) = terms {
        out.put_u64(terms.promise.as_millis() as u64);
        put_bool(out, terms.syncs);
    }
}

/// A follower of a version before 0.4.0 states no terms.
pub(crate) fn read_append_answer(body: Bytes) -> Result<(AppendAnswer, Option<Terms>), Malformed> {
    let mut reader = Reader(body);
    let answer = match reader.u8()? {
        0 => Ok(reader.maybe_log_id()?),
        1 => Err(AppendError::Conflict { log_id: reader.log_id()?, hint: None }),
        2 => Err(AppendError::HigherVote(reader.vote()?)),
        _ => return Err(Malformed::Bytes("append answer")),
    };
    if reader.0.is_empty() {
        return Ok((answer, None));
    }
    let terms = Terms { promise: Duration::from_millis(reader.u64()?), syncs: reader.bool()? };
    reader.end()?;
    Ok((answer, Some(terms)))
}

pub(crate) fn put_vote_request(out: &mut BytesMut, request: &VoteRequest<TypeConfig>) {
    put_vote(out, &request.vote);
    put_maybe_log_id(out, request.last_log_id.as_ref());
    put_bool(out, request.leadership_transfer_from.is_some());
}

pub(crate) fn read_vote_request(body: Bytes) -> Result<VoteRequest<TypeConfig>, Malformed> {
    let mut reader = Reader(body);
    let mut request = VoteRequest::new(reader.vote()?, reader.maybe_log_id()?);
    // The message does not say which leader has named the sender, so any vote will do (`consensus/successor.rs`).
    request.leadership_transfer_from = reader.bool()?.then_some(request.vote);
    reader.end()?;
    Ok(request)
}

pub(crate) fn put_vote_response(out: &mut BytesMut, response: &VoteResponse<TypeConfig>) {
    put_vote(out, &response.vote);
    put_bool(out, response.vote_granted);
    put_maybe_log_id(out, response.last_log_id.as_ref());
}

pub(crate) fn read_vote_response(body: Bytes) -> Result<VoteResponse<TypeConfig>, Malformed> {
    let mut reader = Reader(body);
    let vote = reader.vote()?;
    let granted = reader.bool()?;
    let last = reader.maybe_log_id()?;
    reader.end()?;
    Ok(VoteResponse::new(vote, last, granted))
}

pub(crate) fn put_transfer(out: &mut BytesMut, request: &TransferLeaderRequest<TypeConfig>) {
    put_vote(out, request.from_leader());
    out.put_u64(*request.to_node_id());
    put_maybe_log_id(out, request.last_log_id());
}

pub(crate) fn read_transfer(body: Bytes) -> Result<TransferLeaderRequest<TypeConfig>, Malformed> {
    let mut reader = Reader(body);
    let from: Vote = reader.vote()?;
    let to = reader.u64()?;
    let last = reader.maybe_log_id()?;
    reader.end()?;
    Ok(TransferLeaderRequest::new(from, to, last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Data, Entry, LeaderId, LogId, Payload};
    use openraft::entry::RaftEntry;

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId { term: 2, node_id: 3 }, index)
    }

    #[test]
    fn appends_survive_a_round_trip_and_gaps_are_rejected() {
        let entry = |i, p| Entry::new(id(i), p);
        let mut request = Append {
            vote: Vote::new_committed(2, 3),
            prev_log_id: Some(id(6)),
            entries: vec![entry(7, Payload::Blank), entry(8, Payload::Normal(Data::App(Bytes::from_static(b"x"))))],
            leader_commit: None,
        };
        let mut out = BytesMut::new();
        put_append(&mut out, &request);
        let back = read_append(out.freeze()).unwrap();
        assert_eq!(format!("{back:?}"), format!("{request:?}"));

        let long = Bytes::from(vec![7; crate::chain::COPIED_BYTES + 1]);
        let of_data = |index, data: &Bytes| entry(index, Payload::Normal(Data::App(data.clone())));
        let short = Bytes::from_static(b"y");
        request.entries =
            (7..).zip([&short, &long, &long, &short, &long, &short]).map(|(at, data)| of_data(at, data)).collect();
        let mut out = BytesMut::new();
        let rest = put_append(&mut out, &request);
        assert_eq!(rest.iter().filter(|piece| piece.as_ptr() == long.as_ptr()).count(), 3, "long data is not copied");
        out.extend_from_slice(&rest.concat());
        assert!(read_append(out.freeze()).unwrap().entries == request.entries);

        request.entries[1] = entry(9, Payload::Blank);
        let mut out = BytesMut::new();
        put_append(&mut out, &request);
        assert!(read_append(out.freeze()).is_err());
    }

    #[test]
    fn answers_come_back() {
        for answer in [
            Ok(None),
            Ok(Some(id(4))),
            Err(AppendError::Conflict { log_id: id(5), hint: None }),
            Err(AppendError::HigherVote(Vote::new(9, 1))),
        ] {
            for terms in [None, Some(Terms { promise: Duration::from_millis(375), syncs: true })] {
                let mut out = BytesMut::new();
                put_append_answer(&mut out, &answer, terms);
                let read = read_append_answer(out.freeze()).unwrap();
                assert_eq!(format!("{read:?}"), format!("{:?}", (&answer, terms)));
            }
        }
        assert!(read_append_answer(Bytes::from_static(&[7])).is_err());
    }
}
