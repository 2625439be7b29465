//! What a shard remembers of all cross-shard transactions that it has committed. Only [`crate::cuts`] reads it.
//!
//! The description of the format calls these tallies the *ledger* of a shard. They have nothing to do with the ledger
//! of memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::state::shards::locks::TransactionId;

/// Another shard, by its role in a transaction and its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Partner {
    Coordinator(u64),
    Participant(u64),
}

/// Stands for a set of transactions. Their ids are random, so equal tallies mean equal sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tally {
    pub(crate) count: u64,
    sum: u64,
}

impl Tally {
    pub(crate) fn with(self, id: TransactionId) -> Self {
        Self { count: self.count.wrapping_add(1), sum: self.sum.wrapping_add(id as u64) }
    }
}

/// A tally for each partner. A tenant that has never had several shards has none.
#[derive(Clone, Default)]
pub(crate) struct Tallies(Option<Arc<BTreeMap<Partner, Tally>>>);

impl Tallies {
    /// Its tag in the header of a view.
    pub(crate) const TAG: u8 = 0x7b;

    pub(crate) fn add(&mut self, partner: Partner, id: TransactionId) {
        let tally = Arc::make_mut(self.0.get_or_insert_default()).entry(partner).or_default();
        *tally = tally.with(id);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Partner, &Tally)> {
        self.0.as_deref().into_iter().flatten()
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let Some(tallies) = &self.0 else { return };
        out.push(Self::TAG);
        wire::put_len(out, tallies.len());
        for (partner, tally) in tallies.iter() {
            let (Partner::Coordinator(group) | Partner::Participant(group)) = partner;
            out.push(matches!(partner, Partner::Participant(_)).into());
            wire::put_u64(out, *group);
            wire::put_u64(out, tally.count);
            out.extend_from_slice(&tally.sum.to_le_bytes());
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        reader.u8()?;
        let mut tallies = BTreeMap::new();
        for _ in 0..reader.count(1)? {
            let partner = match reader.u8()? {
                0 => Partner::Coordinator(reader.u64()?),
                1 => Partner::Participant(reader.u64()?),
                _ => return Err(reader.corrupt("unknown role in a ledger")),
            };
            tallies.insert(partner, Tally { count: reader.u64()?, sum: reader.u64_le()? });
        }
        Ok(Self(Some(tallies.into())))
    }
}
