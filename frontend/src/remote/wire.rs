//! The requests and responses about clients. `docs/internals/formats.md` describes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::wire::{Malformed, get_all, get_bytes, put_bytes};
use quorate_raft::Pieces;
use quorate_raft::services::{CLIENTS, PeerRequest, PeerResponse};

const FIND: u8 = 0;
const KILL: u8 = 1;
const UNBLOCK: u8 = 2;
const CATCH_UP: u8 = 3;
const INVALIDATE: u8 = 4;

/// A request to another member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Returns those of these ids whose clients the member has.
    Find(Vec<u64>),
    /// CLIENT KILL with these filters. Returns the number of closed connections.
    Kill(Vec<Bytes>),
    /// CLIENT UNBLOCK. Returns 1 if the client was blocked, and otherwise 0.
    Unblock { client: u64, with_error: bool },
    /// Returns nothing, once the member has applied this revision of the primary shard.
    CatchUp(u64),
    /// Returns the ids of the targets that have disconnected.
    Invalidate(Batch),
}

/// Invalidations for the *targets* on one member: the clients that CLIENT TRACKING REDIRECT names.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Batch {
    /// By the ids of the targets.
    pub(super) invalidations: BTreeMap<u64, Invalidations>,
    pub(super) confirmation: Option<Confirmation>,
}

/// The messages for one target.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Invalidations {
    /// One message for each list of keys. There is at least one.
    Keys(Vec<Arc<[Bytes]>>),
    /// One message for all keys.
    All,
}

/// The sender's promise that no invalidation is missing.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Confirmation {
    /// A random number that identifies the sender's process.
    pub(super) run: u64,
    /// It rises with each batch of that run.
    pub(super) number: u64,
    /// For this long, the targets may use their caches without another confirmation.
    pub(super) valid_ms: u64,
    /// All targets to which the sender's clients redirect.
    pub(super) targets: Vec<u64>,
}

/// The numbers that a request returns. `None`: the member could not run it.
pub(crate) struct Response(pub(crate) Option<Vec<u64>>);

fn put_numbers(out: &mut BytesMut, numbers: &[u64]) {
    out.put_u32(numbers.len() as u32);
    numbers.iter().for_each(|number| out.put_u64(*number));
}

fn get_numbers(from: &mut Bytes) -> Option<Vec<u64>> {
    (0..from.try_get_u32().ok()?).map(|_| from.try_get_u64().ok()).collect()
}

fn put_batch(out: &mut BytesMut, batch: &Batch) {
    out.put_u8(batch.confirmation.is_some().into());
    if let Some(Confirmation { run, number, valid_ms, targets }) = &batch.confirmation {
        [run, number, valid_ms].into_iter().for_each(|field| out.put_u64(*field));
        put_numbers(out, targets);
    }

    out.put_u32(batch.invalidations.len() as u32);
    for (target, invalidations) in &batch.invalidations {
        let messages = match invalidations {
            Invalidations::Keys(messages) => &messages[..],
            Invalidations::All => &[],
        };
        out.put_u64(*target);
        out.put_u32(messages.len() as u32);
        for keys in messages {
            out.put_u32(keys.len() as u32);
            keys.iter().for_each(|key| put_bytes(out, key));
        }
    }
}

fn get_confirmation(from: &mut Bytes) -> Option<Confirmation> {
    Some(Confirmation {
        run: from.try_get_u64().ok()?,
        number: from.try_get_u64().ok()?,
        valid_ms: from.try_get_u64().ok()?,
        targets: get_numbers(from)?,
    })
}

fn get_keys(from: &mut Bytes) -> Option<Arc<[Bytes]>> {
    // A slice would keep the whole request in memory while a slow client reads it.
    (0..from.try_get_u32().ok()?).map(|_| Some(Bytes::copy_from_slice(&get_bytes(from).ok()?))).collect()
}

fn get_batch(from: &mut Bytes) -> Option<Batch> {
    let mut batch = Batch::default();
    if from.try_get_u8().ok()? != 0 {
        batch.confirmation = Some(get_confirmation(from)?);
    }

    for _ in 0..from.try_get_u32().ok()? {
        let target = from.try_get_u64().ok()?;
        let messages: Vec<_> = (0..from.try_get_u32().ok()?).map(|_| get_keys(from)).collect::<Option<_>>()?;
        let invalidations = if messages.is_empty() { Invalidations::All } else { Invalidations::Keys(messages) };
        batch.invalidations.insert(target, invalidations);
    }
    Some(batch)
}

fn get_request(mut from: Bytes) -> Option<Request> {
    Some(match from.try_get_u8().ok()? {
        FIND => Request::Find(get_numbers(&mut from)?),
        KILL => Request::Kill(get_all(from).ok()?),
        UNBLOCK => Request::Unblock { client: from.try_get_u64().ok()?, with_error: from.try_get_u8().ok()? != 0 },
        CATCH_UP => Request::CatchUp(from.try_get_u64().ok()?),
        INVALIDATE => Request::Invalidate(get_batch(&mut from)?),
        _ => return None,
    })
}

impl PeerRequest for Request {
    const SERVICE: u8 = CLIENTS;
    type Response = Response;

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Find(clients) => {
                out.put_u8(FIND);
                put_numbers(&mut out, clients);
            }
            Self::Kill(filters) => {
                out.put_u8(KILL);
                filters.iter().for_each(|word| put_bytes(&mut out, word));
            }
            Self::Unblock { client, with_error } => {
                out.put_u8(UNBLOCK);
                out.put_u64(*client);
                out.put_u8((*with_error).into());
            }
            Self::CatchUp(revision) => {
                out.put_u8(CATCH_UP);
                out.put_u64(*revision);
            }
            Self::Invalidate(batch) => {
                out.put_u8(INVALIDATE);
                put_batch(&mut out, batch);
            }
        }
        out.freeze()
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        get_request(bytes).ok_or(Malformed)
    }
}

impl PeerResponse for Response {
    fn encode(self) -> Pieces {
        let mut out = BytesMut::new();
        self.0.inspect(|numbers| put_numbers(&mut out, numbers));
        vec![out.freeze()]
    }

    fn decode(pieces: Pieces) -> Result<Self, Malformed> {
        Ok(Self(get_numbers(&mut pieces.concat().into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_decoded_and_truncated_ones_are_rejected() {
        let keys = Invalidations::Keys(vec![["a".into(), "bc".into()].into(), ["d".into()].into()]);
        let batch = Batch {
            invalidations: [(7, Invalidations::All), (8, keys)].into(),
            confirmation: Some(Confirmation { run: 1, number: 2, valid_ms: 3, targets: vec![7, 8, 9] }),
        };
        for request in [
            Request::Find(vec![7, 8]),
            Request::Kill(vec!["ID".into(), "7".into()]),
            Request::Unblock { client: 7, with_error: true },
            Request::CatchUp(5),
            Request::Invalidate(Batch::default()),
            Request::Invalidate(batch),
        ] {
            let bytes = request.encode();
            assert!(Request::decode(bytes.slice(..bytes.len() - 1)).is_err());
            assert_eq!(Request::decode(bytes).unwrap(), request);
        }
    }
}
