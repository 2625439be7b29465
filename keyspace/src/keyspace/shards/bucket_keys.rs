//! Takes the keys of whole buckets out of a shard's databases, and puts them into those of another. Moves (`moves.rs`)
//! and joins (`joining.rs`) use both.
//!
//! A bucket changes hands as a pointer, so the time does not depend on its keys. Only its idempotency records are
//! visited, for their index. All lists here have one [`MovedKeys`] for each database, and a last one for those records.

use crate::base::buckets::Buckets;
use crate::base::time::ShardTime;
use crate::base::{level, mutant};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::parcel::MovedKeys;
use crate::state::view::View;

/// The counters that must not fall for a key when it changes shards. Otherwise WATCH could miss a change, and an
/// expired key could return.
#[derive(Clone, Copy)]
pub(super) struct ShardClocks {
    pub(super) revision: u64,
    /// The time, as [`ShardTime::encode`] returns it.
    time: u64,
    /// The last time that a script has seen.
    script_us: u64,
}

impl ShardClocks {
    pub(super) fn of(shard: &View) -> Self {
        Self { revision: shard.revision, time: shard.time().encode(shard.level), script_us: shard.script_us }
    }

    /// Reads the form that an adoption has.
    pub(super) fn from_array([revision, time, script_us]: [u64; 3]) -> Self {
        Self { revision, time, script_us }
    }

    /// The source may have a higher feature level than its target. A time of a lower one reads the same.
    pub(super) fn time(self) -> ShardTime {
        ShardTime::decode(self.time, level::ERAS)
    }

    pub(super) fn to_array(self) -> [u64; 3] {
        [self.revision, self.time, self.script_us]
    }
}

impl KeyspaceState {
    /// Gives up buckets, and returns their keys and records.
    pub(super) fn take_buckets(&mut self, buckets: Buckets) -> Vec<MovedKeys> {
        debug_assert!(
            buckets & !self.layout.buckets == 0,
            "invariant: a shard releases only buckets that it owns ({buckets:#x} of {:#x})",
            self.layout.buckets
        );

        self.revision += 1;
        self.layout.buckets &= !buckets;

        let View { dbs, records, revision, hasher, .. } = &mut self.view;
        let databases = dbs.iter_mut().chain([records]);
        let expiries = self.due.iter_mut().chain([&mut self.record_index.due]);
        let mut taken = Vec::new();
        for (slots, due) in databases.zip(expiries) {
            taken.push(MovedKeys { slots: slots.take_buckets(buckets, *revision), due: due.take_buckets(buckets) });
        }

        if let Some(records) = taken.last() {
            for (slot, record) in records.slots.with_slots() {
                self.record_index.remove(hasher, slot, record);
            }
        }
        taken
    }

    /// Begins to own buckets with these keys and records, and continues after the clocks of their last owner.
    pub(super) fn put_buckets(&mut self, buckets: Buckets, source: ShardClocks, moved: Vec<MovedKeys>) {
        let view = &mut self.view;
        let source_revision = if mutant!(RevisionKeptInMove) { 0 } else { source.revision };
        view.revision = view.revision.max(source_revision) + 1;
        let source_time = source.time();
        // A shard without keys has none to remove before its time goes back.
        if view.layout.is_vacant() && source_time.era > view.era {
            view.era = source_time.era;
            view.now_ms = 0;
            view.script_us = 0;
        }
        if source_time.era == view.era {
            view.now_ms = view.now_ms.max(source_time.ms);
            view.script_us = view.script_us.max(source.script_us);
        }
        view.layout.buckets |= buckets;

        if let Some(records) = moved.last() {
            for (slot, record) in records.slots.with_slots() {
                self.record_index.add(&view.hasher, slot, record);
            }
        }

        let databases = view.dbs.iter_mut().chain([&mut view.records]);
        let expiries = self.due.iter_mut().chain([&mut self.record_index.due]);
        for ((slots, due), new) in databases.zip(expiries).zip(moved) {
            let filled = new.slots.filled_buckets();
            slots.put_buckets(new.slots, view.revision);
            due.put_buckets(new.due);
            debug_assert!(
                slots.has_floor(filled, view.revision),
                "invariant: adopted keys count as changed, so the next checkpoint has them"
            );
        }
    }

    /// Deletes the keys in buckets of other shards ([`ONLY_OWN_KEYS`](crate::level::ONLY_OWN_KEYS)). After their owner
    /// has deleted them, a move or a transaction with remote reads would bring them back.
    pub(in crate::keyspace) fn drop_foreign_keys(&mut self) {
        let filled = self.dbs.iter().fold(0, |buckets, slots| buckets | slots.filled_buckets());
        let foreign = filled & !self.layout.buckets;
        if foreign == 0 {
            return;
        }

        self.revision += 1;
        let revision = self.revision;
        for (slots, due) in self.view.dbs.iter_mut().zip(&mut self.due) {
            self.garbage.database(slots.take_buckets(foreign, revision), due.take_buckets(foreign));
        }
    }
}
