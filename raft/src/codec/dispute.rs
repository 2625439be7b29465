//! The record of a dispute in a group's system state, and the entry that ends it. `group/comparison/dispute.rs` writes
//! both.

use std::collections::BTreeSet;

use bytes::{BufMut, BytesMut};

use crate::codec::comparison::{Digest, read_digest};
use crate::codec::wire::{Malformed, Reader};
use crate::types::MemberId;

/// Replicas differ, and it is not known which are right. No replica serves its state meanwhile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Dispute {
    /// The position of the comparison that has found it.
    pub(crate) index: u64,
    /// The members that have reported a digest there.
    pub(crate) parties: BTreeSet<MemberId>,
}

impl Dispute {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.index);
        put_members(out, &self.parties);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(Self { index: reader.u64()?, parties: read_members(reader)? })
    }
}

/// The end of a dispute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ruling {
    /// The position of the comparison that has decided it.
    pub(crate) index: u64,
    /// The digest of the right state there.
    pub(crate) right: Digest,
    /// The members that must give up their states.
    pub(crate) losers: BTreeSet<MemberId>,
}

impl Ruling {
    /// Returns whether this ends a dispute. It does not end one that was found after its comparison.
    pub(crate) fn ends(&self, dispute: &Dispute) -> bool {
        dispute.index <= self.index
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.index);
        out.put_slice(&self.right);
        put_members(out, &self.losers);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(Self { index: reader.u64()?, right: read_digest(reader)?, losers: read_members(reader)? })
    }
}

fn put_members(out: &mut BytesMut, members: &BTreeSet<MemberId>) {
    out.put_u32(members.len() as u32);
    members.iter().for_each(|id| out.put_u64(*id));
}

fn read_members(reader: &mut Reader) -> Result<BTreeSet<MemberId>, Malformed> {
    (0..reader.count(8)?).map(|_| reader.u64()).collect()
}
