//! Brings the engine up to date with an entry that `apply.rs` has just run.
//!
//! The engine keeps copies of some facts about the keyspace, such as its size and feature level, so that tasks can read
//! them without the lock. The keyspace does not say what an entry has changed. So the engine takes a [`Before`], and
//! compares it with the state afterwards.
//!
//! Invariant: [`Engine::note_changes`] runs under the lock, before reads see the entry. [`Engine::release`] wakes tasks
//! only after the lock is released, so that they find the new state.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::RwLockWriteGuard;
use quorate_common::allocator::ThreadMeter;
use quorate_keyspace::{Applied, ChangePosition, Keyspace, Settings};

use super::sizes::DataSize;
use super::{Engine, freeing};
use crate::shard::feed::Position;
use crate::shard::log_share::LONG_SCRIPTS;

/// What the keyspace was before an entry, as far as the engine follows its changes.
pub(super) struct Before {
    /// Measures what the applying thread allocates from then on.
    allocated: ThreadMeter,
    data_bytes: u64,
    writes: u64,
    /// The end of the change log.
    recorded: ChangePosition,
    expired_keys: u64,
    expired_fields: u64,
    evicted_keys: u64,
    /// Whether the group's first settings were committed.
    is_created: bool,
    settings: Settings,
    users_version: u64,
    /// The version of the colocation rules.
    rules_version: u64,
    /// The number of the last move of buckets.
    moves: u64,
    /// The count of cross-shard locks that have ended.
    unlocks: u64,
    /// Whether the shard kept keys that it had released to another shard in a move.
    had_released: bool,
    had_event_rules: bool,
}

impl Before {
    /// Call this under the lock, just before the entry runs. `data_bytes` is the size of the shard's data.
    pub(super) fn of(keyspace: &Keyspace, data_bytes: u64) -> Self {
        Self {
            allocated: ThreadMeter::start(),
            data_bytes,
            writes: keyspace.writes(),
            recorded: keyspace.change_position(),
            expired_keys: keyspace.expired_keys(),
            expired_fields: keyspace.expired_fields(),
            evicted_keys: keyspace.evicted_keys(),
            is_created: keyspace.is_created(),
            settings: keyspace.settings().clone(),
            users_version: keyspace.users().version,
            rules_version: keyspace.colocation().version(),
            moves: keyspace.layout().moves,
            unlocks: keyspace.unlocks(),
            had_released: keyspace.layout().released().is_some(),
            had_event_rules: keyspace.has_event_rules(),
        }
    }

    /// Whether the change log was on.
    #[inline]
    pub(super) fn has_change_log(&self) -> bool {
        self.recorded.id != 0
    }

    /// Whether the settings, the users and the colocation rules are unchanged.
    fn has_same_settings(&self, keyspace: &Keyspace) -> bool {
        self.is_created == keyspace.is_created()
            && self.settings == *keyspace.settings()
            && self.users_version == keyspace.users().version
            && self.rules_version == keyspace.colocation().version()
    }
}

/// What an entry has changed, for the steps after the lock is released.
pub(super) struct Changed {
    /// The index of the entry, and the revision after it.
    pub(super) position: Position,
    /// The number of the shard's last move, if that is new.
    pub(super) moves: Option<u64>,
    /// The settings, the users or the colocation rules have changed.
    pub(super) has_new_settings: bool,
    /// A link or a site has changed, or the shard has begun or ceased to have event streams or an *outbox*. That holds
    /// the shard's records on their way to the tenant's change log. See [`Engine::reconfigured`].
    is_reconfigured: bool,
    /// A cross-shard lock has ended.
    has_unlocked: bool,
    /// The entry has made the first change since the indexer last took any.
    has_index_changes: bool,
    size: DataSize,
    /// Whether views keep some of the earlier states (`pins.rs`).
    pub(super) is_pinned: bool,
}

/// Whether clients could still read the state before an entry, after the entry had taken the keyspace's lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::shard) enum OldState {
    /// Reads have waited for the lock, and then seen the entry.
    Hidden,
    /// Reads may have used a view of the old state, or another member.
    Shown,
}

impl Engine {
    /// Updates what the engine knows about the keyspace, after the entry with this index. `applied` is `None` if the
    /// entry was malformed.
    pub(super) fn note_changes(
        &self,
        keyspace: &mut Keyspace,
        before: &Before,
        applied: Option<&Applied>,
        index: u64,
    ) -> Changed {
        debug_assert!(
            applied.is_none_or(|applied| applied.changes.is_empty() || keyspace.change_position() != before.recorded),
            "invariant: the change log advances with each entry that records commands"
        );

        // If a view shares the state, `renew` begins to count the old data that the view keeps.
        let is_pinned = self.pins.renew(keyspace, self.most_bytes_of_view(before.data_bytes));
        let size = self.measure(keyspace);
        let has_new_link = self.note_link(keyspace);
        let moves = keyspace.layout().moves;
        let has_moved = moves != before.moves;
        let changed = Changed {
            position: Position { index, revision: keyspace.revision() },
            moves: if has_moved { Some(moves) } else { None },
            has_new_settings: !before.has_same_settings(keyspace),
            is_reconfigured: has_new_link || keyspace.has_event_rules() != before.had_event_rules,
            has_unlocked: keyspace.unlocks() != before.unlocks,
            has_index_changes: self.note_index_changes(keyspace),
            size,
            is_pinned,
        };

        let has_recorded = keyspace.change_position() != before.recorded;
        if has_recorded && let Some(applied) = applied {
            self.changes.add(keyspace.change_position(), keyspace.change_time_ms(), applied.changes.clone());
        }

        // A request that sees the entry must not get an earlier time, feature level, colocation rule or floor.
        self.observe_time(keyspace);
        self.level.fetch_max(keyspace.level(), Ordering::Relaxed);
        self.note_colocation(keyspace.colocation());
        self.raise_floor(keyspace.revision());

        self.note_log_use(keyspace, before);
        self.count_removals(keyspace, before);

        if has_moved {
            self.note_moved_at(index);
        }
        self.note_released_keys(keyspace, before, index);

        // While this member is fed, its replica lags, and the feed reports the size instead.
        if !self.is_fed() {
            self.note_size(keyspace);
        }
        self.note_flash(keyspace, has_moved);
        changed
    }

    /// Records that the tenant writes or runs long scripts. Tenants take turns only while several are busy
    /// (`log_share.rs`).
    #[inline]
    fn note_log_use(&self, keyspace: &Keyspace, before: &Before) {
        let Some(share) = self.log_share() else { return };
        if keyspace.writes() != before.writes {
            share.note_write(keyspace.now_ms());
        }
        if keyspace.script_work() >= LONG_SCRIPTS {
            share.note_long_scripts(self.now_ms());
        }
    }

    /// Adds the keys and fields that the entry has evicted or expired to the tenant's statistics.
    #[inline]
    fn count_removals(&self, keyspace: &Keyspace, before: &Before) {
        debug_assert!(
            keyspace.evicted_keys() >= before.evicted_keys
                && keyspace.expired_keys() >= before.expired_keys
                && keyspace.expired_fields() >= before.expired_fields,
            "invariant: an entry never lowers the counts of evictions and expiries"
        );

        self.metrics.evicted_keys.add(keyspace.evicted_keys().saturating_sub(before.evicted_keys));
        self.metrics.expired_keys.add(keyspace.expired_keys().saturating_sub(before.expired_keys));
        self.metrics.expired_fields.add(keyspace.expired_fields().saturating_sub(before.expired_fields));
    }

    /// Follows a move out of this shard. The shard first releases the keys, and drops them once the other shard has
    /// them.
    #[inline]
    fn note_released_keys(&self, keyspace: &Keyspace, before: &Before, index: u64) {
        let has_released = keyspace.layout().released().is_some();

        // Released keys count as the other shard's data. A hold explains their memory here until they are dropped.
        if has_released != before.had_released {
            self.hold_released(keyspace);
        }

        // A task then takes a checkpoint, which frees their space on the disk.
        if before.had_released && !has_released {
            self.note_dropped_at(index);
        }
    }

    /// Releases the lock after an entry, frees what the entry has removed, and wakes the tasks that follow its changes.
    pub(super) fn release(&self, mut keyspace: RwLockWriteGuard<'_, Keyspace>, changed: &Changed) -> OldState {
        // Freeing large values takes long, so it must not happen under the lock.
        let garbage = keyspace.take_garbage();

        // `self.before` is the view of the old state, if reads were shown one. They must stop seeing it before the lock
        // is released, and before any client gets a reply to the entry.
        let shown = self.before.lock().take();
        drop(keyspace);
        let old_state = if shown.is_some() { OldState::Shown } else { OldState::Hidden };
        if let Some(shown) = shown {
            freeing::free_replaced(shown);
        }

        if changed.has_unlocked {
            self.note_unlock();
        }
        if changed.has_index_changes {
            self.indexer_wakeup().notify();
        }
        if let Some(moves) = changed.moves {
            self.note_moves(moves);
        }
        if changed.is_reconfigured || changed.moves.is_some() {
            self.reconfigured.notify();
        }

        if let Some(garbage) = garbage {
            freeing::free_values(garbage, self.metrics.clone());
        }
        self.note_data(changed.size);
        old_state
    }

    /// Charges the open views for the old data that an entry could not free, because they share it.
    pub(super) fn charge_views(&self, before: &Before, applied: &Applied) {
        let reply_bytes: usize = applied.replies.iter().map(|reply| size_of::<Bytes>() + reply.len()).sum();
        let result_bytes = (reply_bytes + applied.changes.len()) as i64;
        let data_growth = self.memory.own_data().cast_signed() - before.data_bytes.cast_signed();

        // Without views, the thread's allocations would have grown only by the entry's results and by the growth of the
        // data.
        self.pins.add(before.allocated.bytes() - result_bytes - data_growth);
    }
}
