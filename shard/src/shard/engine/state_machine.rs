//! The engine as consensus sees it. [`StateMachine`] documents each method.
//!
//! This file encodes entries and installs snapshots. `apply.rs` applies entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use quorate_common::config::Appendfsync;
use quorate_keyspace::entry::{
    EntryLimits, Stamp, SyncMark, encode_entry_within, extend_last_unit, has_steps, is_configuration, sync_mark_of,
    without_unit,
};
use quorate_keyspace::{ApplyOptions, Keyspace};
use quorate_raft::{ApplyError, BoxFuture, Chain, MemoryLimit, Repairable, Restore, StateMachine, View};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::wal::SyncNeed;

use super::Engine;
use super::apply::Thread;
use super::freeing::FreedInBackground;
use super::views::{KeyspaceRestore, KeyspaceView, failed};
use crate::shard::feed::Position;

/// The records that one entry adds to the tenant's change log may take at most that log's size limit, divided by this
/// number.
const RECORD_PARTS: u64 = 2;

impl Engine {
    fn own_appendfsync(&self) -> Option<Appendfsync> {
        self.tenant_settings.as_ref()?.own_appendfsync()
    }

    /// The leader decides, because another member may not know the tenant's latest setting yet.
    fn sync_mark(&self, units: &[Bytes]) -> SyncMark {
        match self.own_appendfsync() {
            Some(Appendfsync::Always) => SyncMark::Always,
            // A cache may lose keys, but no power failure may bring an old password back.
            _ if units.iter().any(|unit| is_configuration(unit)) => SyncMark::Always,
            None => SyncMark::Members,
            Some(_) => SyncMark::Everysec,
        }
    }
}

impl StateMachine for Engine {
    fn encode_batch(&self, units: &[Bytes], out: &mut BytesMut) {
        // All replicas must get the same result, so the leader writes its time, its randomness and its limits into the
        // entry.
        let now = self.clock.now();
        let stamp = Stamp { era: self.era_of_stamp(now), time_ms: now.ms, seed: self.env.random() };
        let record_limit = || self.memory.change_log_limit().map_or(0, |limit| limit / RECORD_PARTS);
        let quota = self.memory.ceiling().map(|ceiling| (ceiling, record_limit()));
        let budget = self.metrics.local.headroom().entry_budget_beside(self.metrics.shared_bytes());
        let mut limits = EntryLimits::new(quota, budget);
        limits.sync = self.sync_mark(units);

        encode_entry_within(self.level(), stamp, limits, units, out);
    }

    fn encode_chain(&self, unit: &Chain, out: &mut BytesMut) {
        self.encode_batch(std::slice::from_ref(&unit.first), out);
        extend_last_unit(out, &unit.first, &unit.rest);
    }

    fn begin_entry(&self, index: u64) {
        self.entry_index.store(index, Ordering::Relaxed);
    }

    fn apply(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        #[cfg(not(madsim))]
        if let Some(applied) = self.apply_in_background(entry, want_replies) {
            return applied;
        }
        self.apply_blocking(Thread::Blocking, entry, ApplyOptions { replies: want_replies, ..ApplyOptions::default() })
    }

    fn apply_quickly(&self, entry: &Bytes, want_replies: bool) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let options = ApplyOptions { replies: want_replies, ..ApplyOptions::default() };
        #[cfg(madsim)]
        if mutants::on(Mutant::SlowWorkInline) {
            let work = self.keyspace.read().work_of_entry(entry, options).unwrap_or_default();
            self.worked(work.steps);
            return Some(self.apply(entry, want_replies));
        }
        self.apply_within(Thread::Consensus, entry, options)
    }

    fn apply_guarded(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        let options = ApplyOptions { replies: want_replies, guard: true, ..ApplyOptions::default() };
        self.apply_blocking(Thread::Blocking, entry, options)
    }

    fn prepare(&self, entry: &Bytes) -> Option<BoxFuture<()>> {
        // An entry that adopts buckets needs their keys from the other shard.
        self.parcel_for(entry)
    }

    fn must_sync(&self, entry: &Bytes) -> bool {
        // Other shards act on the steps of transactions and moves, so a power failure must not undo one.
        has_steps(entry)
    }

    fn sync_need(&self, entry: &Bytes) -> SyncNeed {
        #[cfg(madsim)]
        if mutants::on(Mutant::LedgerSyncedLater) && !self.must_sync(entry) {
            return SyncNeed::Soon;
        }

        // The leader may be the member with the older catalog.
        let knows_better = self.own_appendfsync() == Some(Appendfsync::Always);
        match sync_mark_of(entry) {
            SyncMark::Always => SyncNeed::Now,
            _ if knows_better || self.must_sync(entry) => SyncNeed::Now,
            SyncMark::Everysec => SyncNeed::Soon,
            SyncMark::Members => SyncNeed::Policy,
        }
    }

    fn without_unit(&self, entry: &Bytes, unit: usize) -> Bytes {
        // Damaged bytes are reported when they are applied.
        without_unit(entry, unit).unwrap_or_else(|_| entry.clone())
    }

    fn paged_bytes(&self) -> u64 {
        self.memory.own_flash_data()
    }

    fn view(&self) -> Arc<dyn View> {
        // No entry is being applied: consensus does one thing after the other.
        let keyspace = self.keyspace.read();
        Arc::new(KeyspaceView::of_replica(keyspace.view(), self.changes.clone(), self.uses_flash()))
    }

    fn file_bytes(&self) -> u64 {
        self.block_bytes()
    }

    fn for_checkpoint(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        self.saved(view)
    }

    fn wants_checkpoint(&self) -> bool {
        self.wastes_disk()
    }

    fn restore(&self, header: &[u8], fast: bool) -> Result<Box<dyn Restore>, ApplyError> {
        let (restore, has_flash) = self.begin_restore(header).map_err(failed)?;

        // `fast` means that this member serves no clients meanwhile, so the loader may use all processors. The
        // simulator lacks the loader's threads.
        #[cfg(not(madsim))]
        if fast || has_flash {
            return super::loader::restore(restore);
        }
        #[cfg(madsim)]
        let _ = fast;

        Ok(Box::new(KeyspaceRestore(FreedInBackground::new(restore), has_flash)))
    }

    fn memory_limit(&self) -> Option<&dyn MemoryLimit> {
        Some(self)
    }

    fn repairable(&self) -> Option<&dyn Repairable> {
        Some(self)
    }

    fn install(&self, view: Arc<dyn View>) {
        self.install_at(0, view);
    }

    fn install_at(&self, index: u64, view: Arc<dyn View>) {
        let view = view.as_any().downcast_ref::<KeyspaceView>().expect("a view that this engine restored");
        let state = &view.0;
        // `adapt` adds what this engine knows besides the snapshot, such as the highest feature level that it supports.
        let mut keyspace = self.adapt(Keyspace::from_view(state));

        // As after an entry, the engine updates its copies before reads see the new state. Any part of it may have
        // changed.
        self.note_moved_at(index);
        self.observe_time(&keyspace);
        let size = self.measure(&mut keyspace);
        if !self.is_fed() {
            self.note_size(&keyspace);
        }
        self.note_link(&keyspace);
        self.note_colocation(keyspace.colocation());
        // The snapshot has no records, so this member's copy of the change log gets a gap.
        self.changes.add(keyspace.change_position(), 0, Bytes::new());
        self.raise_floor(keyspace.revision());

        self.replace(keyspace);
        // The next checkpoint must know that a snapshot has replaced the state.
        self.note_install();
        self.note_data(size);

        // Listeners never get the effects of the skipped entries, and must assume that everything has changed. While
        // the guard `source` exists, the member cannot switch between its replica and a feed.
        let source = self.restart_history(Position { index, revision: state.revision() });
        let former_level = self.level.fetch_max(state.level(), Ordering::Relaxed);
        if !self.is_fed() {
            // The former level shows whether the skipped entries have kept the outcomes of blocking calls.
            self.calls.replaced(state, former_level);
            if let Some(hub) = self.hub.get() {
                hub.everything_changed();
            }
            // The hub waits for no further effects up to this revision.
            self.skip_to(state.revision());
            self.share_settings(true);
            self.applied.store(state.revision(), Ordering::Release);
        }
        drop(source);

        self.note_moves(state.layout().moves);
        self.reconfigured.notify();
        self.progress.notify();
    }
}
