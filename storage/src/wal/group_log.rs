//! The operations of one group on the shared log, and what it can ask without a read from the disk.
//!
//! Each operation changes the state in memory and joins the queue, under one lock. So all readers see it at once, and
//! the disk gets the operations in the same order. `wal.rs` lists the guarantees.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::payload::Payload;
use super::state::{self, GroupState, LogState};
use super::{Done, GroupLog, Shared, SyncNeed, SyncPolicy, Wal, WalError, WalStats};

impl GroupLog {
    /// The group's number.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.group
    }

    /// Runs `act` under the lock, and wakes the driver. `act` either queues its operation with `done`, or returns
    /// `done` with the reason for a refusal. Blocks while the queue is too long.
    pub(super) fn submit(&self, done: Done, act: impl FnOnce(&mut LogState, Done) -> Result<(), (WalError, Done)>) {
        let shared = &self.handle.shared;
        let mut state = shared.state.lock();

        // Block callers that are faster than the disk. The log's own thread never blocks, because it is the one that
        // makes room, and neither does a caller that drives the log itself.
        while state.queue_bytes > shared.config.queue_bytes
            && Shared::refusal(&state).is_none()
            && self.handle.threads.as_ref().is_some_and(|threads| !threads.is_current())
        {
            shared.room.wait(&mut state);
        }

        let outcome = match Shared::refusal(&state) {
            Some(error) => Err((error, done)),
            None => act(&mut state, done),
        };

        // A callback never runs under the lock, because it may call the log again.
        drop(state);
        match outcome {
            Ok(()) => shared.notify(),
            Err((error, done)) => done(Err(error.into())),
        }
    }

    /// Appends entries. Their indexes must be consecutive and follow the last entry, or the purge mark if there is no
    /// entry (a log with neither accepts any first index). Otherwise `done` gets [`WalError::Refused`] and nothing
    /// changes.
    ///
    /// The cache keeps the given `Bytes`: a slice of a larger buffer keeps the whole buffer in memory.
    pub fn append(&self, entries: Vec<(u64, Bytes)>, done: Done) {
        self.append_pieces(entries.into_iter().map(|(index, entry)| (index, entry, None)), done);
    }

    /// Like [`GroupLog::append`], for entries whose bytes may come in two pieces: a head, and a tail that follows it.
    /// The caller's thread copies neither. The log's thread copies a tail of less than 4 MB, so that the cache keeps no
    /// larger buffer.
    pub fn append_pieces(&self, entries: impl Iterator<Item = (u64, Bytes, Option<Bytes>)>, done: Done) {
        self.append_with(entries, SyncNeed::Policy, done);
    }

    /// Like [`GroupLog::append_pieces`], for entries that may override the log's policy.
    #[doc(hidden)]
    pub fn append_with(&self, entries: impl Iterator<Item = (u64, Bytes, Option<Bytes>)>, need: SyncNeed, done: Done) {
        let entries = entries.map(|(index, head, tail)| (index, Payload { head, tail: tail.map(Box::new) })).collect();
        let batch_bytes = self.handle.shared.config.batch_bytes;
        self.submit(done, |state, done| state.append(self.group, entries, need, batch_bytes, done));
    }

    /// Saves the vote. It must be durable before any other member learns of it (Raft dissertation, §3.8).
    pub fn save_vote(&self, vote: Bytes, done: Done) {
        self.submit(done, |state, done| {
            if let Err(error) = state::check_bytes(self.group, vote.len()) {
                return Err((error, done));
            }
            state.vote(self.group, vote, done);
            Ok(())
        });
    }

    /// Saves the committed mark without a sync: it reaches the disk with the next batch, or when the log idles.
    ///
    /// # Errors
    /// If the log has failed or is closed.
    pub fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        let shared = &self.handle.shared;
        let mut state = shared.state.lock();
        if let Some(error) = Shared::refusal(&state) {
            return Err(error.into());
        }
        state::check_bytes(self.group, committed.len())?;

        // A mark is saved after almost every commit, so this avoids waking the driver.
        // The driver finds the mark by itself if it has other work, or if it is the log's thread and waits only for
        // `idle_after`.
        let is_driven_by_caller = shared.wake.is_some();
        let must_wake = state.is_queue_empty() && (state.is_asleep || is_driven_by_caller);
        state.committed(self.group, committed);
        drop(state);

        if must_wake {
            shared.notify();
        }
        Ok(())
    }

    /// Removes all entries after `index`, or all entries if `None`.
    pub fn truncate_after(&self, index: Option<u64>, done: Done) {
        let from = index.map_or(0, |index| index.saturating_add(1));
        self.submit(done, |state, done| {
            state.truncate(self.group, from, Some(done));
            Ok(())
        });
    }

    /// Removes all entries up to and including `upto` and stores `mark`. `upto` may lie beyond the last entry: the log
    /// is then empty and continues at `upto + 1`. The content of the entries must already be durable elsewhere. A purge
    /// below an earlier one has no effect.
    pub fn purge(&self, upto: u64, mark: Bytes, done: Done) {
        self.submit(done, |state, done| {
            if let Err(error) = state::check_bytes(self.group, mark.len()) {
                return Err((error, done));
            }
            state.purge(self.group, upto, mark, done);
            Ok(())
        });
    }

    /// Syncs all earlier operations whatever the policy, then calls `done`.
    pub fn sync(&self, done: Done) {
        self.submit(done, |state, done| {
            state.sync(self.group, done);
            Ok(())
        });
    }

    /// Looks at this group's state under the lock. Returns `None` if the log has no record of the group.
    pub(super) fn with<T>(&self, look: impl FnOnce(&GroupState) -> Option<T>) -> Option<T> {
        self.handle.shared.state.lock().groups.get(&self.group).and_then(look)
    }

    /// The last vote saved or recovered.
    #[must_use]
    pub fn vote(&self) -> Option<Bytes> {
        self.with(|group| group.marks.vote.clone())
    }

    /// The last committed mark saved or recovered.
    #[must_use]
    pub fn committed(&self) -> Option<Bytes> {
        self.with(|group| group.marks.committed.clone())
    }

    /// The purge mark: the last purged index and the caller's bytes.
    #[must_use]
    pub fn purged(&self) -> Option<(u64, Bytes)> {
        self.with(|group| group.marks.purged.clone())
    }

    /// Index of the first entry.
    #[must_use]
    pub fn first_index(&self) -> Option<u64> {
        self.with(GroupState::first_index)
    }

    /// Index of the last entry.
    #[must_use]
    pub fn last_index(&self) -> Option<u64> {
        self.with(GroupState::last_index)
    }

    /// Total size of this group's entries: what a purge after a checkpoint can free.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.with(|group| Some(group.bytes)).unwrap_or(0)
    }

    /// Size of the segments that cannot be reused as long as this group keeps its first entry. 0 if it is the only
    /// group.
    #[must_use]
    pub fn pinned_bytes(&self) -> u64 {
        let shared = &self.handle.shared;
        let state = shared.state.lock();
        let first_entry = state.groups.get(&self.group).and_then(|group| group.slots().next());
        let first_segment = first_entry.map_or(0, |slot| slot.segment);
        let last_segment = state.segments.last_key_value().map_or(0, |(last, _)| *last);

        // Segments count from 1. So 0 means that the group has no entry, or that its first one is not written yet.
        if first_segment == 0 || state.groups.len() == 1 {
            return 0;
        }
        // Segments are reused oldest first, so one entry pins all later ones too.
        last_segment.saturating_sub(first_segment) * shared.config.segment_bytes
    }

    /// Total size of this group's entries after an index, or of all entries if `None`.
    #[must_use]
    pub fn bytes_after(&self, index: Option<u64>) -> u64 {
        self.with(|group| Some(group.bytes_after(index))).unwrap_or(0)
    }

    /// As [`Wal::failed`].
    #[must_use]
    pub fn failed(&self) -> Option<WalError> {
        self.handle.shared.state.lock().failed.clone()
    }

    /// As [`Wal::has_room`].
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.handle.shared.has_room()
    }

    /// True if the log can grow, or if more than a quarter of the current segment is left. That is enough for small
    /// entries that must continue; the rest is reserved for votes and marks.
    #[must_use]
    pub fn has_reserve(&self) -> bool {
        !self.handle.shared.no_room.load(Relaxed) || !self.handle.shared.nearly_full.load(Relaxed)
    }

    /// The bytes of all groups that wait to be written.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.handle.shared.state.lock().queue_bytes
    }

    /// The current sync policy.
    #[must_use]
    pub fn sync_policy(&self) -> SyncPolicy {
        self.handle.shared.policy.get()
    }

    /// Counters of the whole log.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        Wal { handle: Arc::clone(&self.handle) }.stats()
    }

    /// The latest slow syncs of the log, which all groups share.
    #[doc(hidden)]
    #[must_use]
    pub fn slow_syncs(&self) -> &crate::stalls::Stalls {
        &self.handle.shared.counters.slow_syncs
    }
}
