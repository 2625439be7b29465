//! The keys that commands have read, for clients with CLIENT TRACKING.
//!
//! The arguments of a script, or of SORT_RO with patterns, do not name all keys that it reads. So a unit of reads can
//! ask for a list ([`Admission::lists_keys`](crate::Admission::lists_keys)), which then follows its replies as a
//! trailer. `docs/internals/formats.md` has its bytes.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};

use crate::base::reply::ReplyBuf;

/// A list with more keys, or with longer names in total, is given up.
pub(crate) const MOST_KEYS: usize = 16 << 10;
const MOST_BYTES: usize = 1 << 20;

/// The last byte of the trailer. No reply ends with it.
const END: u8 = 7;
/// The size of the trailer after its keys.
const FOOT_BYTES: usize = 4 + 8 + 1 + 1;

/// Collects keys, each with its database.
#[derive(Debug, Default)]
pub(crate) struct ReadKeys {
    keys: BTreeSet<(u16, Bytes)>,
    bytes: usize,
    is_given_up: bool,
}

impl ReadKeys {
    pub(crate) fn add(&mut self, db: u16, key: &[u8]) {
        if self.is_given_up {
            return;
        }

        if key.len() > MOST_BYTES {
            return self.give_up();
        }
        if self.keys.insert((db, Bytes::copy_from_slice(key))) {
            self.bytes += key.len();
        }
        if self.keys.len() > MOST_KEYS || self.bytes > MOST_BYTES {
            self.give_up();
        }
    }

    /// Notes that the commands have read too many keys to list them.
    pub(crate) fn give_up(&mut self) {
        *self = Self { is_given_up: true, ..Self::default() };
    }

    /// `None` if there are too many.
    pub(crate) fn keys(&self) -> Option<&BTreeSet<(u16, Bytes)>> {
        (!self.is_given_up).then_some(&self.keys)
    }

    /// Appends the trailer to the replies of reads that have seen this revision.
    pub(crate) fn put(&self, revision: u64, out: &mut ReplyBuf) {
        let mut trailer = Vec::new();
        for (db, key) in &self.keys {
            trailer.put_u16_le(*db);
            trailer.put_u32_le(key.len() as u32);
            trailer.put_slice(key);
        }

        trailer.put_u32_le(trailer.len() as u32);
        trailer.put_u64_le(revision);
        trailer.put_u8(self.is_given_up.into());
        trailer.put_u8(END);
        out.raw(&trailer);
    }
}

/// The complete list of the keys that a unit has read.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyListing {
    /// The keys, each with its database.
    pub keys: BTreeSet<(u16, Bytes)>,
    /// The revision of the keyspace that the reads have seen.
    pub revision: u64,
}

impl KeyListing {
    /// Removes the trailer from the replies of a unit, which are given in pieces. `None` if the replies have no
    /// trailer, or the unit has read too many keys.
    pub fn take(replies: &mut [Bytes]) -> Option<Self> {
        if replies.iter().rev().find_map(|piece| piece.last()) != Some(&END) {
            return None;
        }

        let mut foot = take_last(replies, FOOT_BYTES)?;
        let list_bytes = foot.get_u32_le() as usize;
        let revision = foot.get_u64_le();
        let is_given_up = foot.get_u8() != 0;

        let mut list = take_last(replies, list_bytes)?;
        let mut keys = BTreeSet::new();
        while list.has_remaining() {
            let db = list.try_get_u16_le().ok()?;
            let key_bytes = list.try_get_u32_le().ok()? as usize;
            // A slice would keep the whole list in memory while the key is tracked.
            keys.insert((db, Bytes::copy_from_slice(list.get(..key_bytes)?)));
            list.advance(key_bytes);
        }
        (!is_given_up).then_some(Self { keys, revision })
    }
}

/// Removes the last bytes of some pieces, and returns them. `None` if the pieces are too short.
fn take_last(pieces: &mut [Bytes], mut bytes: usize) -> Option<Bytes> {
    let mut taken = Vec::new();
    for piece in pieces.iter_mut().rev() {
        let tail = piece.split_off(piece.len().saturating_sub(bytes));
        bytes -= tail.len();
        taken.push(tail);
    }

    taken.reverse();
    (bytes == 0).then(|| taken.concat().into())
}
