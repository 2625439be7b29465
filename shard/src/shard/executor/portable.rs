//! The [`Exporter`] reads the keys for MIGRATE behind a barrier, in pieces of bounded size.
//!
//! This module only reads. The code that sends and removes the keys holds no lock, and at most one piece in memory.
//! Large values count against `reply-memory-limit` here; a member with a replica streams them instead
//! (`tenant/export/outgoing_key.rs`).

use std::ops::ControlFlow::{Break, Continue};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::wire::{Malformed, get_bytes};
use quorate_keyspace::{Moment, View};
use tokio::time::Instant;

use super::export_turns::ExportTurn;
use super::wire::Request;
use super::{Attempt, ExecError, Executor, Pool, Refusal};

/// A response ends after the key with which it reaches this size. A single value may be longer, and is never split.
const PIECE_BYTES: usize = 1 << 20;
/// Larger values are encoded on other threads.
pub(crate) const LARGE_BYTES: u64 = 1 << 20;
const NO_MEMORY: ExecError = ExecError::NotDone(Refusal::NoMemory);
/// Encodes a key without a TTL.
const NO_TTL: u64 = u64::MAX;

/// A key with its state at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Portable {
    /// Its revision, as for WATCH.
    pub revision: u64,
    /// Its remaining TTL; `None` if it never expires.
    pub left_ms: Option<u64>,
    /// Its value in the format of DUMP.
    pub payload: Bytes,
}

/// Takes keys out of one shard for another server. It uses the shard's executor to reach the leader.
#[derive(Clone, Copy)]
pub(crate) struct Exporter<'a> {
    executor: &'a Executor,
}

impl<'a> Exporter<'a> {
    pub(crate) fn of(executor: &'a Executor) -> Self {
        Self { executor }
    }

    /// Waits up to `write-timeout` until another export may run.
    pub(crate) async fn turn(self) -> Result<ExportTurn, ExecError> {
        let limits = self.executor.long_reads.exports.clone();
        let turn = limits.into_turn(self.executor.metrics.local.headroom());
        match tokio::time::timeout(self.executor.write_timeout(), turn).await {
            Ok(Some(turn)) => Ok(turn),
            _ => Err(ExecError::unavailable(
                "Too many exports, full syncs and migrations of large keys are running on this member; nothing was done. \
                 Try again later, or use another member",
            )),
        }
    }

    /// Reads the first of these keys at one moment; `None` for missing keys. Returns at least one result; call again
    /// for the rest.
    pub(crate) async fn portables(self, db: u16, keys: &[Bytes]) -> Result<Vec<Option<Portable>>, ExecError> {
        let here = |deadline| self.portables_here(db, keys, deadline);
        let hold = |bytes| {
            self.executor
                .reply_memory()
                .hold(&self.executor.metrics.local, vec![bytes])
                .ok()
                .and_then(|mut held| held.pop())
                .ok_or(NO_MEMORY)
        };

        let bytes = self.executor.at_leader(|| Request::Portables { db, keys: keys.to_vec() }, here, hold).await?;
        decode(bytes).map_err(ExecError::invalid)
    }

    /// The leader's half of [`Exporter::portables`]. Returns the encoded keys.
    pub(super) async fn portables_here(self, db: u16, keys: &[Bytes], deadline: Instant) -> Attempt<Bytes> {
        let look = |keyspace: &View, moment: &Moment| -> Vec<_> {
            keys.iter().map(|key| keyspace.portable(moment, db, key)).collect()
        };
        let found = match self.executor.fresh(deadline, |moment| self.executor.engine.look_at(moment, look)).await {
            Attempt::Done(Ok(found)) => found,
            other => return other.map(|_| Bytes::new()),
        };
        if let Err(disputed) = self.executor.check_undisputed() {
            return Attempt::Done(Err(disputed));
        }

        // Encoding loads a value that is on flash, so only small values in memory are encoded on this thread.
        let are_small = found.iter().flatten().all(|key| key.bytes() <= LARGE_BYTES);
        if are_small && !self.executor.engine.uses_flash() {
            return Attempt::Done(encode(&found, &|_| true).ok_or(NO_MEMORY));
        }

        let memory = self.executor.reply_memory().begin(&self.executor.metrics.local);
        let run = move || {
            let bytes = encode(&found, &|bytes| memory.grow(bytes))?;
            memory.with_all(vec![bytes]).pop()
        };
        Attempt::Done(match self.executor.long_reads.run(Pool::Reads, run).await {
            Some(bytes) => bytes.ok_or(NO_MEMORY),
            None => Err(ExecError::invalid("the command failed on this member; see its log")),
        })
    }
}

/// Encodes revision (0 for a missing key), TTL and value of each key. `None` if `reserve` refuses more bytes.
fn encode(found: &[Option<quorate_keyspace::Portable>], reserve: &dyn Fn(usize) -> bool) -> Option<Bytes> {
    let mut out = BytesMut::new();
    for key in found {
        match key {
            None => out.put_u64(0),
            Some(key) => {
                out.put_u64(key.revision());
                out.put_u64(key.left_ms().unwrap_or(NO_TTL));
                out.put_u32(0);
                let start = out.len();
                let written = key.write(&mut |piece| {
                    if !reserve(piece.len()) {
                        return Break(());
                    }
                    out.put_slice(piece);
                    Continue(())
                });
                let size = u32::try_from(out.len() - start).ok().filter(|_| written.is_continue())?;
                out[start - 4..start].copy_from_slice(&size.to_be_bytes());
            }
        }
        if out.len() >= PIECE_BYTES {
            break;
        }
    }
    Some(out.freeze())
}

fn decode(mut bytes: Bytes) -> Result<Vec<Option<Portable>>, Malformed> {
    let mut found = Vec::new();
    while bytes.has_remaining() {
        let revision = bytes.try_get_u64().map_err(|_| Malformed)?;
        if revision == 0 {
            found.push(None);
            continue;
        }
        let left_ms = bytes.try_get_u64().map_err(|_| Malformed)?;
        let payload = get_bytes(&mut bytes)?;
        found.push(Some(Portable { revision, left_ms: (left_ms != NO_TTL).then_some(left_ms), payload }));
    }
    // The caller continues after the last returned key.
    if found.is_empty() { Err(Malformed) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_keyspace::{Keyspace, Moment, Stamp, UnitHead, UnitKind, encode_entry, encode_unit};

    use super::*;

    fn keyspace(lines: &[&[&[u8]]]) -> Keyspace {
        let mut keyspace = Keyspace::new(16, [1, 2]);
        let head = UnitHead { kind: UnitKind::Batch, proto: quorate_keyspace::Proto::Resp2, watches: &[] };
        let unit = encode_unit(head, lines.iter().map(|line| (0, *line)));
        let mut entry = BytesMut::new();
        encode_entry(Stamp { era: 0, time_ms: 1000, seed: 1 }, &[unit], &mut entry);
        keyspace.apply(&entry, false).unwrap();
        keyspace
    }

    fn read(keyspace: &Keyspace, now_ms: u64, db: u16, keys: &[&[u8]]) -> (Vec<Option<Portable>>, u64) {
        let moment = Moment::new(now_ms, 0);
        let found: Vec<_> = keys.iter().map(|key| keyspace.portable(&moment, db, key)).collect();
        (decode(encode(&found, &|_| true).unwrap()).unwrap(), moment.hidden())
    }

    #[test]
    fn a_key_is_read_with_its_revision_ttl_and_value() {
        let keyspace =
            keyspace(&[&[b"SET", b"a", b"1"], &[b"SET", b"b", b"", b"PXAT", b"1500"], &[b"HSET", b"h", b"f", b"v"]]);
        let (found, hidden) = read(&keyspace, 1100, 0, &[b"a", b"nothing", b"b", b"h"]);
        assert_eq!((found.len(), hidden), (4, 0));
        assert!(found[1].is_none());
        let left: Vec<_> = found.iter().flatten().map(|key| key.left_ms).collect();
        assert_eq!(left, [None, Some(400), None]);
        for (key, name) in found.iter().flatten().zip([b"a", b"b", b"h"]) {
            assert_eq!(key.revision, keyspace.revision_of(&Moment::new(1100, 0), 0, name));
            assert!(!key.payload.is_empty());
        }
        // Expired: reported as missing, but only after it has been removed.
        assert_eq!(read(&keyspace, 1500, 0, &[b"b"]), (vec![None], 1));
        assert_eq!(read(&keyspace, 1100, 1, &[b"a"]), (vec![None], 0));
        assert_eq!(read(&keyspace, 1100, 16, &[b"a"]), (vec![None], 0));
    }

    #[test]
    fn an_answer_ends_where_it_is_long_enough() {
        // Incompressible bytes.
        let mut state = 1u32;
        let long: Vec<u8> = std::iter::repeat_with(|| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 24) as u8
        })
        .take(PIECE_BYTES)
        .collect();
        let keyspace = keyspace(&[&[b"SET", b"a", b"1"], &[b"SET", b"long", &long], &[b"SET", b"z", b"1"]]);
        assert_eq!(read(&keyspace, 1000, 0, &[b"a", b"long", b"z"]).0.len(), 2);
        assert_eq!(read(&keyspace, 1000, 0, &[b"long", b"long"]).0.len(), 1, "one at least");
        assert_eq!(read(&keyspace, 1000, 0, &[b"z", b"nothing", b"a"]).0.len(), 3);
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode(Bytes::from(bytes));
        }
    }
}
