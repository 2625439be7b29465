//! The encoding of an entry, the same on disk and in peer messages.
//!
//! ```text
//! version u8 · kind u8 · term u64 · leader u64 · index u64 · payload
//! ```
//!
//! Decoding copies nothing: the payload is a slice of the input.

use bytes::{BufMut, Bytes, BytesMut};
use openraft::entry::RaftEntry;

use crate::chain::COPIED_BYTES;
use crate::codec::wire::{Malformed, Reader, put_log_id, put_membership};
use crate::types::{Data, Entry, LogId, Payload};

const VERSION: u8 = 1;
/// Bytes before the payload.
pub(crate) const HEADER_BYTES: usize = 26;

const BLANK: u8 = 0;
const APP: u8 = 1;
const SYSTEM: u8 = 2;
const MEMBERSHIP: u8 = 3;

/// Returns the payload size of an entry, for limits.
pub(crate) fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        Payload::Normal(data) => data.bytes().len(),
        _ => 0,
    }
}

/// Appends an encoded entry.
pub(crate) fn put_entry(out: &mut BytesMut, entry: &Entry) {
    out.reserve(HEADER_BYTES + payload_bytes(entry));
    out.put_u8(VERSION);
    out.put_u8(match &entry.payload {
        Payload::Blank => BLANK,
        Payload::Normal(Data::App(_)) => APP,
        Payload::Normal(Data::System(_)) => SYSTEM,
        Payload::Membership(_) => MEMBERSHIP,
    });
    put_log_id(out, &entry.log_id);
    match &entry.payload {
        Payload::Blank => {}
        Payload::Normal(data) => out.put_slice(data.bytes()),
        Payload::Membership(membership) => put_membership(out, membership),
    }
}

/// Encodes an entry.
pub(crate) fn encode_entry(entry: &Entry) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + payload_bytes(entry));
    put_entry(&mut out, entry);
    out.freeze()
}

/// Encodes an entry without a copy: returns its header, and the data that follows. `None` if a copy would cost less.
pub(crate) fn split_entry(entry: &Entry) -> Option<(Bytes, Bytes)> {
    let data = uncopied_data(entry)?;
    let header = encode_entry(&Entry::new(entry.log_id, Payload::Normal(Data::App(Bytes::new()))));
    Some((header, data.clone()))
}

/// The inverse of [`split_entry`], for an entry that was decoded from the header alone.
pub(crate) fn join_entry(header: Entry, data: Bytes) -> Entry {
    let is_header = matches!(&header.payload, Payload::Normal(Data::App(own)) if own.is_empty());
    assert!(is_header, "invariant: only the application's entries are split");
    Entry::new(header.log_id, Payload::Normal(Data::App(data)))
}

/// Returns the data of an entry that [`split_entry`] splits.
pub(crate) fn uncopied_data(entry: &Entry) -> Option<&Bytes> {
    let Payload::Normal(Data::App(data)) = &entry.payload else { return None };
    (data.len() > COPIED_BYTES).then_some(data)
}

/// Decodes an entry.
pub(crate) fn decode_entry(bytes: Bytes) -> Result<Entry, Malformed> {
    let mut reader = Reader(bytes);
    reader.version("an entry of the log", VERSION)?;
    let kind = reader.u8()?;
    let log_id: LogId = reader.log_id()?;
    let payload = match kind {
        BLANK => Payload::Blank,
        APP => Payload::Normal(Data::App(reader.rest())),
        SYSTEM => Payload::Normal(Data::System(reader.rest())),
        MEMBERSHIP => Payload::Membership(reader.membership()?),
        _ => return Err(Malformed::Bytes("entry: unknown kind")),
    };
    reader.end()?;
    Ok(Entry::new(log_id, payload))
}

/// Decodes only the log id of an entry.
pub(crate) fn decode_log_id(bytes: &Bytes) -> Result<LogId, Malformed> {
    let mut reader = Reader(bytes.clone());
    reader.version("an entry of the log", VERSION)?;
    reader.u8()?;
    reader.log_id()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;

    #[test]
    fn entries_of_all_kinds_survive_a_round_trip() {
        let id = |index| LogId::new(LeaderId { term: 3, node_id: 7 }, index);
        let payloads = [
            Payload::Blank,
            Payload::Normal(Data::App(Bytes::from_static(b"SET k v"))),
            Payload::Normal(Data::System(Bytes::from_static(b""))),
            Payload::Membership(Default::default()),
        ];
        for (i, payload) in payloads.into_iter().enumerate() {
            let entry = Entry::new(id(i as u64), payload);
            let bytes = encode_entry(&entry);
            assert_eq!(decode_log_id(&bytes).unwrap(), entry.log_id);
            assert_eq!(decode_entry(bytes).unwrap(), entry);
        }
    }

    #[test]
    fn damage_is_an_error() {
        assert!(decode_entry(Bytes::new()).is_err());
        let entry = Entry::new(LogId::new(LeaderId { term: 1, node_id: 1 }, 1), Payload::Blank);
        let mut bytes = encode_entry(&entry).to_vec();
        bytes.push(0);
        assert!(decode_entry(bytes.clone().into()).is_err(), "a blank entry with a tail was believed");
        bytes[0] = 9;
        assert!(decode_entry(bytes.into()).is_err());
    }
}
