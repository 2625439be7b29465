//! Moves a group's entries to the end of the log. Segments are reused in their order, so entries that cannot be purged
//! would otherwise keep all that other groups write after them.
//!
//! A few entries move in one batch, as a truncation and an append. Many are first written again as *copies*, in as
//! many batches as that takes. Copies do not count, until one batch replaces the group's entries with them, and appends
//! the entries that have come since. A truncation or a restart discards the copies.
//!
//! Invariant: each copy lies after its entry. So its segment is not reused while that entry is in the log.

use std::io;

use bytes::Bytes;

use super::payload::Payload;
use super::state::{GroupState, LogState};
use super::{Done, GroupLog, SyncNeed};

/// The result of [`GroupLog::relocate_piece`].
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relocation {
    /// Call again, once the callback has run.
    Unfinished,
    Finished,
}

/// What a relocation in several batches does next.
enum NextStep {
    Nothing,
    /// Waits until the queued copies are written.
    Wait,
    /// Copies entries from this index on.
    Copy(u64),
    /// Replaces the entries with the copies and these further entries.
    Replace(Vec<(u64, Payload)>),
}

impl NextStep {
    fn of(group: Option<&GroupState>, most_bytes: u64) -> Self {
        let Some(group) = group else { return Self::Nothing };
        let Some(uncopied) = group.first_uncopied() else { return Self::Nothing };
        if group.has_unwritten_copies() {
            return Self::Wait;
        }

        // The last entries come from the cache, so that no append can get between their read and the replacement.
        group.cached_from(uncopied, most_bytes).map_or(Self::Copy(uncopied), Self::Replace)
    }
}

impl GroupLog {
    /// Moves all entries to the end of the log in one batch, so that a group with few writes does not keep old segments
    /// from being reused. Does nothing if the entries change meanwhile, or exceed half a segment: the disk may have no
    /// room for a larger one. May block on the disk.
    ///
    /// # Errors
    /// As [`GroupLog::read`].
    pub fn relocate(&self) -> io::Result<()> {
        let fits = |group: &GroupState| group.bytes <= self.handle.shared.config.segment_bytes / 2;
        let Some(version) = self.with(|group| group.version().filter(|_| fits(group))) else { return Ok(()) };

        let (first, count, _) = version;

        // The read runs without the lock. `version` changes with the entries, so it shows afterwards whether they are
        // still current. The read has an end, because `version` does not show an entry that is appended and truncated
        // meanwhile. Each entry is copied, because a slice would keep the whole buffer of the read in the cache.
        let read = self.read(first..first + count as u64)?;
        let entries = read.into_iter().map(|(index, entry)| (index, Bytes::copy_from_slice(&entry).into())).collect();

        // Nobody waits for the result: until the move is durable, the entries are still in their old place.
        self.submit(Box::new(drop), |state, done| {
            let has_changed = state.groups.get(&self.group).and_then(GroupState::version) != Some(version);
            if has_changed {
                return Ok(());
            }

            // The truncation and the entries must share one batch, or a crash between them would lose the entries.
            state.truncate(self.group, 0, None);
            let appended = state.append(self.group, entries, SyncNeed::Now, usize::MAX, done);

            let moved = state.groups.get(&self.group).and_then(GroupState::version);
            assert!(
                moved.is_some_and(|(new_first, new_count, _)| new_first == first && new_count == count),
                "invariant: a relocation keeps all {count} entries from {first} on"
            );
            appended
        });
        Ok(())
    }

    /// Does one step of moving any number of entries to the end of the log, while the group goes on appending. Calls
    /// `done` once that step is durable. May block on the disk.
    ///
    /// Versions before 0.7.0 cannot read a log after this call.
    ///
    /// # Errors
    /// As [`GroupLog::read`]. `done` is not called then.
    #[doc(hidden)]
    pub fn relocate_piece(&self, done: Done) -> io::Result<Relocation> {
        let config = &self.handle.shared.config;
        let piece_bytes = (config.batch_bytes as u64).min(config.segment_bytes / 2);
        let next_step = |state: &LogState| NextStep::of(state.groups.get(&self.group), piece_bytes);

        // The read runs without the lock. The count of truncations shows afterwards whether its entries are current.
        let state = self.handle.shared.state.lock();
        let truncations_of = |state: &LogState| state.groups.get(&self.group).map(GroupState::truncations);
        let truncations = truncations_of(&state);
        let planned = next_step(&state);
        drop(state);
        let read =
            if let NextStep::Copy(from) = planned { self.read_limited(from.., piece_bytes)? } else { Vec::new() };

        let mut progress = Relocation::Unfinished;
        self.submit(done, |state, done| {
            let is_current = truncations_of(state) == truncations;
            match next_step(state) {
                NextStep::Nothing => {
                    progress = Relocation::Finished;
                    state.sync(self.group, done);
                }
                NextStep::Copy(from) if is_current && read.first().is_some_and(|(first, _)| *first == from) => {
                    state.copy(self.group, read, done);
                }
                NextStep::Wait | NextStep::Copy(_) => state.sync(self.group, done),
                NextStep::Replace(rest) => {
                    progress = Relocation::Finished;
                    state.use_copies(self.group);
                    return state.append(self.group, rest, SyncNeed::Now, usize::MAX, done);
                }
            }
            Ok(())
        });
        Ok(progress)
    }
}
