//! What the catalog records about the shards of a tenant. It is a route, not the truth: each shard knows what it owns.

use std::collections::BTreeMap;

use quorate_keyspace::{ALL_BUCKETS, Buckets};
use quorate_raft::GroupId;
use serde::{Deserialize, Serialize};

/// Maximum number of shards of a tenant: one for each bucket.
pub const MAX_SHARDS: usize = Buckets::BITS as usize;

/// Part of a tenant's record. With several shards, the tenant's primary group keeps only the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sharding {
    /// How many shards the tenant should have.
    pub wanted: usize,
    /// The owner of each bucket before the open move. Empty while the primary group has all.
    pub owners: Vec<GroupId>,
    /// The number of the last move that has begun.
    pub moves: u64,
    /// That move, until it has ended. A tenant has one at a time.
    pub moving: Option<Moving>,
}

/// A move of buckets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    /// The source.
    pub from: GroupId,
    /// The target.
    pub to: GroupId,
    /// The numbers of the buckets.
    pub buckets: Vec<u8>,
}

impl Default for Sharding {
    fn default() -> Self {
        Self { wanted: 1, owners: Vec::new(), moves: 0, moving: None }
    }
}

impl Moving {
    /// The set of its buckets.
    pub fn set(&self) -> Buckets {
        self.buckets.iter().fold(0, |set, bucket| set | 1 << (bucket % 128))
    }
}

impl Sharding {
    /// The buckets of each group that has some, before the open move.
    pub fn buckets(&self, primary: GroupId) -> BTreeMap<GroupId, Buckets> {
        let mut all = BTreeMap::from_iter(self.owners.is_empty().then_some((primary, ALL_BUCKETS)));
        (0..MAX_SHARDS).zip(&self.owners).for_each(|(bucket, owner)| *all.entry(*owner).or_default() |= 1 << bucket);
        all
    }

    /// The [plan](super::TenantRecord::plan) that needs no move after the open one, if the tenant then has its number
    /// of shards.
    pub fn as_plan(&self, primary: GroupId) -> Option<Vec<u8>> {
        let mut after = self.clone();
        after.end_move(primary);
        let shards = after.buckets(primary);
        let plan = after.owners.iter().map(|owner| shards.range(..owner).count() as u8);
        (shards.len() == self.wanted && !shards.contains_key(&primary)).then(|| plan.collect())
    }

    /// Records that the open move has ended.
    pub fn end_move(&mut self, primary: GroupId) {
        let Some(Moving { to, buckets, .. }) = self.moving.take() else { return };
        self.owners.resize(MAX_SHARDS, primary);
        buckets.into_iter().for_each(|bucket| self.owners[usize::from(bucket) % MAX_SHARDS] = to);
        if self.owners.iter().all(|owner| *owner == primary) {
            self.owners.clear();
        }
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
