//! The engine's part in the repair of its replica: it drops the damaged state, and is fed until it has a new one.
//!
//! The keyspace is empty or incomplete meanwhile. So a read counts only if the [`Integrity`] has held from its start to
//! its end.

use std::sync::Arc;

use parking_lot::RwLockWriteGuard;
use quorate_common::memory::Hold;
use quorate_common::metrics::Metrics;
use quorate_keyspace::{Keyspace, LocalFailure, level};
use quorate_raft::{ApplyError, Integrity, Repairable, StateMachine, Trust};

use super::Engine;
use crate::shard::flash::DAMAGED_BLOCK;

impl Engine {
    /// Whether the replica's state is intact, and how often it was repaired.
    #[inline]
    pub fn integrity(&self) -> &Integrity {
        &self.integrity
    }

    /// Starts a repair if the failure is a damaged block. Any other failure stops the member.
    pub(super) fn handle_failure(&self, LocalFailure(reason): &LocalFailure) -> ApplyError {
        if reason != DAMAGED_BLOCK {
            self.env.stop(reason);
            return ApplyError::new(reason);
        }

        // The store has reported the damage only to its own replica. After a move, this state has blocks of the
        // source's store.
        self.integrity.report(reason);
        ApplyError::damaged_state()
    }

    /// Handles the failure of work that has begun with `trust`, and that a repair may have overtaken.
    #[cold]
    pub(super) fn handle_late_failure(&self, failure: &LocalFailure, trust: Trust) {
        // Such work has read the state that the repair has replaced. A report would make the replica drop its new one.
        let was_repaired = !self.integrity.holds(trust) && !self.integrity.is_damaged();
        let is_outdated = was_repaired && failure.0 == DAMAGED_BLOCK;
        if !is_outdated {
            self.handle_failure(failure);
        }
    }

    /// Drops a state in which an entry has met a damaged block halfway, before any reader can see its keys.
    pub(super) fn drop_half_applied(&self, mut keyspace: RwLockWriteGuard<'_, Keyspace>) {
        // The change to a feed reads the state, and must not wait for this lock.
        self.before.lock().get_or_insert_with(|| keyspace.outline());
        self.begin_vacancy();

        let damaged = self.exchange_locked(&mut keyspace, self.empty_keyspace());
        let shown = self.before.lock().take();
        drop(keyspace);
        drop((damaged, shown));
    }
}

impl Repairable for Engine {
    fn integrity(&self) -> &Arc<Integrity> {
        &self.integrity
    }

    fn drop_state(&self) {
        self.free_state();
    }

    fn end_repair(&self) {
        self.trust_segments();
        self.release_found_segments();
        // The records of a wrong state may have its wrong values.
        if self.integrity.has_differed() {
            self.changes.discard();
        }
    }

    fn supports_disputes(&self) -> bool {
        self.level() >= level::DISPUTES
    }

    fn twin(&self) -> Result<Arc<dyn StateMachine>, String> {
        if !self.has_room_for_second_state() {
            return Err("the member has too little free memory for a second copy of the data".into());
        }

        // The twin has accounts of its own, so the member's accounts count its memory as temporary work.
        let blank = Self::new(self.empty_keyspace(), self.env.clone(), Arc::new(Metrics::new(Vec::new())));
        let twin = Self { is_primary: self.is_primary, twin_hold: Some(Hold::default()), ..blank };
        match self.share_blocks_with(twin) {
            Ok(twin) => Ok(twin),
            Err(error) => Err(format!("cannot open the blocks of flash: {error}")),
        }
    }
}
