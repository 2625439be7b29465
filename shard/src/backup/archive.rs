//! Keeps one tenant's change log beside the automatic backups.
//!
//! The files alone say what an archive lacks, so a restart loses nothing. It continues past records that no connected member has,
//! and keeps asking for them. At its limit, it drops its oldest records, and the gap makes the member take an extra backup.

use std::io;
use std::path::PathBuf;

use quorate_keyspace::{ChangePosition, View};
use quorate_raft::{Throttle, blocking};
use quorate_storage::changes::Gap;

use super::file::{Start, utc};
use super::peer_changes::fetch;
use super::segments::Segments;
use crate::shard::executor::Executor;

/// The number of rounds between two attempts to fill the gaps.
const FILL_EVERY: u64 = 5;
/// Maximum number of reads for one range in a round, so that a large backlog does not delay other tenants.
const READS: usize = 64;

/// The archive of one tenant.
pub(super) struct Archive {
    dir: PathBuf,
    /// `None` before the first round, and after a failure.
    store: Option<Segments>,
    gaps: Vec<Gap>,
    /// The index of its last record.
    end: u64,
    bytes: u64,
    /// That of the present round.
    limit: u64,
    /// A series before which it has all that the replicas had.
    complete_before: u64,
    rounds: u64,
    failures: Throttle<io::ErrorKind>,
}

/// The state of an archive after a round.
#[derive(Default)]
pub(super) struct Coverage {
    /// What it lacks, for operators.
    pub(super) gaps: Vec<String>,
    /// Its latest records continue no backup.
    pub(super) needs_backup: bool,
}

impl Archive {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            store: None,
            gaps: Vec::new(),
            end: 0,
            bytes: 0,
            limit: u64::MAX,
            complete_before: 0,
            rounds: 0,
            failures: Throttle::default(),
        }
    }

    /// The size of its files after the last round.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Copies the records that it lacks, and keeps about `limit` bytes. `backups` are the positions of the backups that have this
    /// change log.
    pub(super) async fn round(&mut self, primary: &Executor, backups: &[Start], limit: u64) -> Coverage {
        self.limit = limit;
        let end = primary.engine().known(View::change_position);
        let copied = self.copy(primary, end, backups).await;
        let needed = || self.gaps.iter().filter(|gap| first_needed(gap, backups).is_some());
        let describe = |gap: &Gap| {
            let after = first_needed(gap, backups).unwrap_or_default();
            format!("it lacks the changes after entry {after} and before {}", utc(gap.next.time_ms))
        };
        let mut gaps: Vec<String> = needed().map(describe).collect();
        match copied {
            Ok(true) => {}
            Ok(false) => gaps.push(format!("no connected member has the changes after entry {}", self.end)),
            Err(error) => {
                if self.failures.is_due(error.kind()) {
                    tracing::error!(%error, dir = %self.dir.display(), "cannot copy the change log, retrying");
                }
                gaps.push(format!("cannot write to {}: {error}", self.dir.display()));
            }
        }
        let unbroken_from = needed().map(|gap| gap.next.previous).max().unwrap_or(0);
        // After a start, this member's position may be older than a backup's.
        let is_base = |start: &Start| start.index >= if start.series == end.id { unbroken_from } else { end.index + 1 };
        let needs_backup = end.id != 0 && !backups.iter().any(is_base);
        if needs_backup && gaps.is_empty() {
            gaps.push("its change log has no backup yet".to_owned());
        }
        Coverage { gaps, needs_backup }
    }

    /// Returns false if the latest records are not available.
    async fn copy(&mut self, primary: &Executor, end: ChangePosition, backups: &[Start]) -> io::Result<bool> {
        let oldest = backups.iter().map(|start| start.index).min().unwrap_or(0);
        let fills = self.rounds.is_multiple_of(FILL_EVERY);
        if let Some(store) = self.store.take_if(|_| fills) {
            self.store = blocking(move || Some(store).filter(|store| !store.is_outdated())).await?;
        }
        if self.store.is_none() || fills && self.bytes > self.limit {
            self.write(|_| Ok(())).await?;
        }
        let after = self.end.max(oldest);
        self.rounds += 1;
        // A full archive would drop the same records again.
        for gap in if fills && self.bytes < self.limit { self.gaps.clone() } else { Vec::new() } {
            if let Some(after) = first_needed(&gap, backups) {
                self.copy_range(primary, after, gap.next.previous, oldest).await?;
            }
        }
        if end.offset > 0 {
            return self.copy_range(primary, after, end.index, oldest).await;
        }
        // The series has no record yet, and nothing says where the one before has ended.
        if fills && self.complete_before != end.id {
            let group = primary.group();
            let asks_all =
                group.voters().iter().all(|id| *id == group.member_id() || group.connected_run(*id).is_some());
            if !self.copy_range(primary, after, end.index, oldest).await? && asks_all {
                self.complete_before = end.id;
            }
        }
        Ok(true)
    }

    /// Copies the records after one index up to another, and removes those up to `oldest`. Returns false if the last are missing.
    async fn copy_range(&mut self, primary: &Executor, mut after: u64, last: u64, oldest: u64) -> io::Result<bool> {
        for _ in 0..READS {
            if after >= last {
                break;
            }
            let records = fetch(primary, after, last + 1).await;
            let Some(newest) = records.last() else { return Ok(false) };
            after = newest.index;
            self.write(move |store| store.insert(&records).and_then(|()| store.trim(u64::MAX, oldest))).await?;
        }
        Ok(true)
    }

    async fn write(&mut self, change: impl FnOnce(&mut Segments) -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let (open, dir, limit) = (self.store.take(), self.dir.clone(), self.limit);
        let write = move || {
            let mut store = open.map_or_else(|| Segments::open(&dir), Ok)?;
            change(&mut store)?;
            if store.bytes() > limit {
                store.trim(limit, 0)?;
            }
            Ok((store.gaps()?, store))
        };
        let (gaps, store) = blocking(write).await.flatten()?;
        (self.gaps, self.end, self.bytes) = (gaps, store.end().map_or(0, |(_, index)| index), store.bytes());
        self.store = Some(store);
        Ok(())
    }
}

/// The index after which a backup needs the records of a gap, if any does.
fn first_needed(gap: &Gap, backups: &[Start]) -> Option<u64> {
    let earlier = backups.iter().filter(|start| start.series == gap.next.series && start.index < gap.next.previous);
    // In a tenant that version 0.3.0 has restored, the first record follows an index of the former log.
    earlier.map(|start| start.index.max(gap.after)).min().filter(|_| gap.next.previous < gap.next.index)
}
