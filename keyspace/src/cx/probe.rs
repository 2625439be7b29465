//! What one shard's part of a read across shards has seen, so that its member can tell whether all parts saw one
//! instant.
//!
//! The member reads each part, and then probes the same keys again. If no slot has changed in between and no key has
//! expired, all keys had these values between the two rounds.

use bytes::{Buf, Bytes};

use crate::base::buckets::Buckets;

/// The kind of a unit that wraps a unit of reads. A [`Probe`] follows the replies to these.
pub(crate) const PROBE: u8 = 22;

/// See the module's documentation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// The buckets of the shard.
    pub buckets: Buckets,
    /// Its revision.
    pub revision: u64,
    /// The time of the reads.
    pub now_ms: u64,
    /// No slot of the keys has changed after this revision.
    pub changed_at: u64,
    /// None of the keys that were found, nor any of their elements, expires before this time.
    pub due_ms: u64,
}

impl Probe {
    /// The size of its encoding.
    pub const BYTES: usize = 16 + 4 * 8;
    /// The value of `changed_at` after a page of SCAN that includes a locked slot.
    pub const LOCKED: u64 = u64::MAX;

    /// The unit that runs these reads, and probes their keys. It may read whole databases of one shard.
    pub fn unit(reads: &[u8]) -> Bytes {
        [&[PROBE], reads].concat().into()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let numbers = [self.revision, self.now_ms, self.changed_at, self.due_ms].map(u64::to_le_bytes);
        [&self.buckets.to_le_bytes(), numbers.as_flattened()].concat()
    }

    /// Removes the probe from the end of a reply.
    pub fn take(whole: &mut Bytes) -> Option<Self> {
        let mut reply = whole.split_off(whole.len().checked_sub(Self::BYTES)?);
        let buckets = reply.try_get_u128_le().ok()?;
        let mut next = || reply.try_get_u64_le().ok();
        Some(Self { buckets, revision: next()?, now_ms: next()?, changed_at: next()?, due_ms: next()? })
    }
}
