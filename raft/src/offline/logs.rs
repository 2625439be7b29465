//! Continues the checkpoint of one replica with the logs of others.
//!
//! A replica whose state is damaged still has an intact log, which may be the only one with the last acknowledged
//! entries.
//!
//! Invariant: two logs are joined only at an entry that both have with the same log id. They are then equal up to that
//! entry (Raft paper, section 5.3), so the result is exactly the history of the last log.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use quorate_storage::disk::Disk;
use quorate_storage::wal::Inspection;

use crate::api::StateMachine;
use crate::consensus::log_store::{DELETED, read_entry, read_log_id};
use crate::inspect::{self, LogPlace};
use crate::placement::ReplicaId;
use crate::skips::Skips;
use crate::types::{Entry, GroupId, LogId};

/// The intact log of one replica in a stopped member's directory.
#[doc(hidden)]
pub struct ReplicaLog<'a> {
    inspection: &'a Inspection,
    /// Marks the replica's entries in the member's log.
    key: GroupId,
    skips: Skips,
    purged: Option<LogId>,
    last: Option<LogId>,
    committed: Option<u64>,
}

/// The entries that one log contributes to a history.
pub(super) struct Stretch<'a> {
    pub(super) log: &'a ReplicaLog<'a>,
    indexes: Range<u64>,
}

/// The [`LogPlace::recency`] of a log. An empty log is the oldest.
pub(super) fn recency(last: Option<LogId>) -> Option<(u64, u64)> {
    last.map(|id| inspect::place(&id).recency())
}

fn next_index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index() + 1)
}

impl<'a> ReplicaLog<'a> {
    /// Returns `None` if the member's log has nothing of the replica. `home` has the skips of the group.
    pub(super) fn open(
        inspection: &'a Inspection,
        key: GroupId,
        disk: Arc<dyn Disk>,
        home: &Path,
    ) -> io::Result<Option<Self>> {
        let Some(held) = inspection.groups.get(&key) else { return Ok(None) };
        if held.purged.as_ref().is_some_and(|(upto, _)| *upto == DELETED) {
            return Ok(None);
        }

        let skips = Skips::read(disk, home, ReplicaId::of_key(key).group, Arc::default())?;
        let purged = held.purged.clone().map(|(_, mark)| read_log_id(mark)).transpose()?;
        let committed = held.committed.clone().map(inspect::committed).transpose().map_err(io::Error::other)?;
        let committed = committed.flatten().map(|place| place.index);

        let mut log = Self { inspection, key, skips, purged, last: purged, committed };
        if let Some((_, last)) = held.entries {
            log.last = Some(log.entry(last)?.log_id);
        }
        Ok(Some(log))
    }

    /// Returns the position of the last entry, even if that is purged.
    pub fn last_entry(&self) -> Option<LogPlace> {
        self.last.as_ref().map(inspect::place)
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.last
    }

    pub(super) fn purged_index(&self) -> Option<u64> {
        self.purged.map(|id| id.index())
    }

    /// The last entry that the replica knew to be committed.
    pub(super) fn committed(&self) -> Option<u64> {
        self.committed
    }

    /// All entries after the index of a checkpoint. The log must not be purged beyond that.
    pub(super) fn after(&'a self, checkpoint: Option<LogId>) -> Stretch<'a> {
        Stretch { log: self, indexes: next_index(checkpoint)..next_index(self.last) }
    }

    fn entry(&self, index: u64) -> io::Result<Entry> {
        let bytes = self.inspection.entry(self.key, index)?;
        read_entry(index, bytes.ok_or_else(|| io::Error::other(format!("the log lacks entry {index}")))?)
    }

    /// Whether the log has this entry, or begins right after it. `None` stands for the beginning of the group.
    fn passes(&self, id: Option<LogId>) -> bool {
        id == self.purged || id.is_some_and(|id| self.entry(id.index()).is_ok_and(|entry| entry.log_id == id))
    }

    /// The stretches that lead from a checkpoint to the end of this log. `None` if entries in between are in none of
    /// the `logs`.
    fn history_from(&'a self, checkpoint: Option<LogId>, logs: &[&'a Self]) -> Option<Vec<Stretch<'a>>> {
        let mut stretches = Vec::new();
        let mut log = self;
        let mut end = self.last;

        // Each round goes back to a log that begins earlier, so the loop ends.
        while next_index(log.purged) > next_index(checkpoint) {
            stretches.push(Stretch { log, indexes: next_index(log.purged)..next_index(end) });
            end = log.purged;
            log = logs.iter().find(|other| other.purged_index() < log.purged_index() && other.passes(end))?;
        }

        stretches.push(Stretch { log, indexes: next_index(checkpoint)..next_index(end) });
        stretches.reverse();
        log.passes(checkpoint).then_some(stretches)
    }
}

impl Stretch<'_> {
    /// Its entries, without the units that an operator has skipped.
    pub(super) fn entries(&self, machine: &dyn StateMachine) -> impl Iterator<Item = io::Result<Entry>> {
        self.indexes.clone().map(move |index| Ok(self.log.skips.amend(machine, self.log.entry(index)?)))
    }
}

/// The newest history that these logs have after a checkpoint, if it is newer than the entry `known`.
pub(super) fn newest_history<'a>(
    checkpoint: Option<LogId>,
    known: Option<LogId>,
    logs: &[&'a ReplicaLog<'a>],
) -> Option<Vec<Stretch<'a>>> {
    let mut newer: Vec<_> = logs.iter().copied().filter(|log| recency(log.last) > recency(known)).collect();
    newer.sort_by_key(|log| std::cmp::Reverse(recency(log.last)));
    newer.into_iter().find_map(|log| log.history_from(checkpoint, logs))
}
