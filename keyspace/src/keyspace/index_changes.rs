//! Tells a replica's indexer what has changed in database 0 since it last asked.
//!
//! Most changes concern single keys, which the dirty set lists. The others replace whole buckets or the whole database.
//! They raise a *floor* of the database, as checkpoints need it too, so this file compares the floors with those that
//! the indexer has seen.

use super::Keyspace;
use crate::base::buckets::{ALL_BUCKETS, Buckets};
use crate::base::wire;
use crate::state::view::View;

/// What has changed in database 0.
pub struct IndexChanges {
    /// The state after the changes.
    pub view: View,
    /// The buckets in which any key may have changed.
    pub stale_buckets: Buckets,
    /// The database was replaced, so a key may have another value with the same revision.
    pub is_replaced: bool,
    /// Whether indexes may have been created, altered or dropped.
    pub has_new_definitions: bool,
    /// Each changed key after its length.
    keys: Vec<u8>,
}

impl IndexChanges {
    /// The changed keys with a watched prefix. A key can occur several times.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let (key, next) = (at < self.keys.len()).then(|| wire::bytes_at(&self.keys, at))?;
            at = next;
            Some(key)
        })
    }
}

/// What the indexer has seen of the state. It has seen nothing of a new keyspace.
pub(super) struct Seen {
    definitions_digest: u64,
    rules_version: u64,
    floor: u64,
    /// See [`Keyspace::era_of_hidden_keys`].
    era: u16,
    bucket_floors: Option<[u64; Buckets::BITS as usize]>,
}

impl Keyspace {
    /// Whether the tenant has a search index.
    #[inline]
    pub fn has_definitions(&self) -> bool {
        self.state.script_use.definitions().count > 0
    }

    /// The era, if expired keys can come back with the next one.
    fn era_of_hidden_keys(&self) -> u16 {
        if self.retains_expired_keys() { self.era } else { 0 }
    }

    /// Whether [`Keyspace::take_index_changes`] would return any change.
    pub fn has_index_changes(&self) -> bool {
        let Some(seen) = &self.seen_by_indexer else { return true };
        !self.state.dirty_keys.is_empty()
            || seen.definitions_digest != self.state.script_use.definitions().digest
            || seen.rules_version != self.colocation.version()
            || seen.floor != self.dbs[0].floor()
            || seen.era != self.era_of_hidden_keys()
            || seen.bucket_floors.as_ref() != self.dbs[0].bucket_floors()
    }

    /// Returns the changes since the last call, and lists the changes of keys with these prefixes from now on. `None`
    /// keeps the prefixes.
    pub fn take_index_changes(&mut self, prefixes: Option<Vec<Vec<u8>>>) -> IndexChanges {
        let now = Seen {
            definitions_digest: self.state.script_use.definitions().digest,
            rules_version: self.colocation.version(),
            floor: self.dbs[0].floor(),
            era: self.era_of_hidden_keys(),
            bucket_floors: self.dbs[0].bucket_floors().copied(),
        };
        let before = self.seen_by_indexer.as_deref();
        let keys = self.state.dirty_keys.take();

        let is_replaced = before.is_none_or(|before| before.floor != now.floor || before.era != now.era);
        let stale_buckets = match before {
            // Other colocation rules put keys into other buckets.
            Some(before) if !is_replaced && keys.is_some() && before.rules_version == now.rules_version => {
                before.buckets_replaced_by(&now)
            }
            _ => ALL_BUCKETS,
        };
        let has_new_definitions = before.is_none_or(|before| before.definitions_digest != now.definitions_digest);

        self.seen_by_indexer = Some(Box::new(now));
        if let Some(prefixes) = prefixes {
            self.state.dirty_keys.watch(prefixes);
        }
        let keys = keys.unwrap_or_default();
        IndexChanges { view: self.for_readers(), stale_buckets, is_replaced, has_new_definitions, keys }
    }
}

impl Seen {
    fn buckets_replaced_by(&self, later: &Self) -> Buckets {
        #[cfg(madsim)]
        if crate::base::mutants::on(crate::base::mutants::Mutant::MoveWithoutRescan) {
            return 0;
        }

        let floor_of =
            |seen: &Self, bucket: u16| seen.bucket_floors.as_ref().map_or(0, |floors| floors[usize::from(bucket)]);
        let replaced = (0..Buckets::BITS as u16).filter(|bucket| floor_of(self, *bucket) != floor_of(later, *bucket));
        replaced.fold(0, |all, bucket| all | 1 << bucket)
    }
}
