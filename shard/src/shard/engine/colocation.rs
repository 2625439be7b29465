//! The latest colocation rules that this member knows of, readable without the keyspace's lock.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use quorate_keyspace::Colocation;

use super::Engine;

#[derive(Default)]
pub(super) struct KnownRules {
    version: AtomicU64,
    rules: RwLock<Colocation>,
}

impl Engine {
    /// The colocation rules, from the replica or from a feed.
    #[inline]
    pub fn colocation(&self) -> Colocation {
        if self.colocation_version() == 0 { Colocation::NONE } else { self.colocation.rules.read().clone() }
    }

    #[inline]
    pub(crate) fn colocation_version(&self) -> u64 {
        self.colocation.version.load(Ordering::Acquire)
    }

    /// Records the rules of a state, unless later ones are known.
    #[inline]
    pub(in crate::shard) fn note_colocation(&self, rules: &Colocation) {
        if rules.version() > self.colocation_version() {
            let mut known = self.colocation.rules.write();
            if self.colocation.version.fetch_max(rules.version(), Ordering::AcqRel) < rules.version() {
                *known = rules.clone();
            }
        }
    }
}
