//! The state of one group for a backup.

use quorate_raft::Capture;

use super::remote::{HeldState, is_partial};
use crate::shard::engine::{keys_by_database, keyspace_of};

/// The state of one group.
pub enum State {
    /// From this member's replica.
    Here(Capture),
    /// On the group's leader.
    Elsewhere(HeldState),
}

impl State {
    /// Its number of keys.
    pub fn keys(&self) -> u64 {
        match self {
            Self::Here(state) => keys_by_database(&*state.view).iter().sum(),
            Self::Elsewhere(held) => held.keys,
        }
    }

    pub(crate) fn revision(&self) -> u64 {
        match self {
            Self::Here(state) => state.view.revision(),
            Self::Elsewhere(held) => held.revision,
        }
    }

    /// Whether other groups have buckets or changes of its tenant.
    pub(crate) fn is_sharded(&self) -> bool {
        match self {
            Self::Here(state) => keyspace_of(&*state.view).is_some_and(is_partial),
            Self::Elsewhere(held) => held.is_sharded,
        }
    }
}
