//! Keeps one tenant's change log beside the automatic backups.
//!
//! The files alone say what an archive lacks, so a restart loses nothing. It continues past records that no connected
//! member has, and keeps asking for them. At its limit, it drops its oldest records, and the gap makes the member take
//! an extra backup.
//!
//! An archive ends when the cluster turns out to have another [history](super::history). Three checks find that:
//!
//! | the cluster's change log | check |
//! |---|---|
//! | ends before the archive, or before a backup | the leader confirms its end after a read barrier |
//! | has the entry after which the archive continues | both must have the same record for it, with the same time |
//! | ends where the archive or a backup does | both must have the same chained checksum |

use std::io;
use std::path::PathBuf;

use quorate_keyspace::View;
use quorate_raft::blocking;
use quorate_storage::changes::Gap;

use super::archive_folder::{ArchiveFolder, Divergence, Stop};
use super::file::{Start, utc};
use super::history::Mark;
use super::names::FIRST_HISTORY;
use super::peer_changes::{fetch, latest_position};
use super::stall::Progress;
use crate::packing::Packing;
use crate::shard::executor::Executor;

/// The number of rounds between two attempts to fill the gaps.
const FILL_EVERY: u64 = 5;
/// Maximum number of reads for one range in a round, so that a large backlog does not delay other tenants.
const READS: usize = 64;
/// Operators get a warning after this many rounds in which the history could not be verified.
const UNCONFIRMED_ROUNDS: u32 = 10;

/// The archive of one tenant, in one history.
pub(super) struct Archive {
    dir: PathBuf,
    history: u32,
    progress: Progress,
    /// `None` before the first round, and after a failure.
    folder: Option<ArchiveFolder>,
    gaps: Vec<Gap>,
    /// The index of its last record.
    end: u64,
    bytes: u64,
    /// A series before which it has all that the replicas had.
    complete_before: u64,
    /// The index of a record that needs no comparison with the members' any more.
    compared: u64,
    rounds: u64,
    /// The number of consecutive rounds that ended with [`Copied::Unconfirmed`].
    unconfirmed: u32,
    /// Why old records could not be deleted at the last attempt.
    trim_error: Option<String>,
}

/// What a round must keep.
#[derive(Clone, Copy)]
pub(super) struct Needs<'a> {
    /// The positions of the backups that have this change log.
    pub(super) backups: &'a [Start],
    /// The positions of only the readable ones.
    pub(super) readable: &'a [Start],
    /// No backup needs the records up to this index.
    pub(super) obsolete: u64,
    /// The approximate limit of the archive's size.
    pub(super) limit_bytes: u64,
    /// How new records are written.
    pub(super) packing: &'a Packing,
}

impl Needs<'_> {
    /// The positions of the backups whose checksums are known.
    fn marks(&self) -> Vec<Mark> {
        self.backups.iter().filter_map(Start::mark).collect()
    }
}

/// The state of an archive after a round.
#[derive(Default)]
pub(super) struct Coverage {
    /// What it lacks, for operators.
    pub(super) gaps: Vec<String>,
    /// Why the round has failed.
    pub(super) failure: Option<String>,
    /// Its latest records continue no backup.
    pub(super) needs_backup: bool,
    /// Nothing leaves a doubt that the cluster has the archive's history.
    pub(super) is_verified: bool,
    /// The cluster has another history, so the archive has ended.
    pub(super) has_diverged: bool,
}

/// How far a round has got.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copied {
    /// To the end of the change log, or as far as one round goes.
    Enough,
    /// No connected member has the latest records.
    Lacking,
    /// The archive or a backup is ahead of this member, and no leader says whether this member merely lags.
    Unconfirmed,
}

impl Archive {
    pub(super) fn new(dir: PathBuf, history: u32, progress: Progress) -> Self {
        Self {
            dir,
            history,
            progress,
            folder: None,
            gaps: Vec::new(),
            end: 0,
            bytes: 0,
            complete_before: 0,
            compared: 0,
            rounds: 0,
            unconfirmed: 0,
            trim_error: None,
        }
    }

    /// The size of its files after the last round.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Copies the records that it lacks, and removes old ones.
    pub(super) async fn round(&mut self, primary: &Executor, needs: Needs<'_>) -> Coverage {
        let live = Mark::of(primary.engine().known(View::change_position));
        let copied = self.copy(primary, live, needs).await;
        self.unconfirmed = if matches!(copied, Ok(Copied::Unconfirmed)) { self.unconfirmed + 1 } else { 0 };

        let mut coverage = Coverage {
            gaps: self.describe_gaps(needs.backups),
            failure: self.trim_error.clone(),
            needs_backup: live.is_some_and(|live| !self.has_base(live, needs.readable)),
            is_verified: matches!(copied, Ok(Copied::Enough)),
            has_diverged: false,
        };
        match copied {
            Ok(Copied::Enough) => {}
            Ok(Copied::Lacking) => {
                coverage.gaps.push(format!("no connected member has the changes after entry {}", self.end));
            }
            Ok(Copied::Unconfirmed) if self.unconfirmed < UNCONFIRMED_ROUNDS => {}
            Ok(Copied::Unconfirmed) => {
                coverage.gaps.push("it is ahead of this member, and no leader has confirmed its history".to_owned());
            }
            Err(Stop::Io(error)) => {
                self.folder = None;
                coverage.gaps.push(format!("cannot write to {}: {error}", self.dir.display()));
                coverage.failure = Some(error.to_string());
            }
            Err(Stop::Diverged(divergence)) => {
                let ended = self.with_folder(move |folder| folder.end_history(divergence)).await.flatten();
                let failure = ended.err().map(|error| format!("cannot record the end of its history: {error}"));
                return Coverage { failure, has_diverged: true, ..Coverage::default() };
            }
        }

        if coverage.needs_backup && coverage.gaps.is_empty() {
            coverage.gaps.push("its change log has no backup yet".to_owned());
        }
        coverage
    }

    fn describe_gaps(&self, backups: &[Start]) -> Vec<String> {
        let describe = |gap: &Gap| {
            let after = first_needed(gap, backups)?;
            Some(format!("it lacks the changes after entry {after} and before {}", utc(gap.next.time_ms)))
        };
        self.gaps.iter().filter_map(describe).collect()
    }

    /// Whether the records lead from one of the backups to the end of the change log.
    fn has_base(&self, live: Mark, backups: &[Start]) -> bool {
        let needed = self.gaps.iter().filter(|gap| first_needed(gap, backups).is_some());
        let unbroken_from = needed.map(|gap| gap.next.previous).max().unwrap_or(0);

        // After a start, this member's position may be older than a backup's.
        let least_index = |start: &Start| if start.series == live.series { unbroken_from } else { live.index + 1 };
        backups.iter().any(|start| start.index >= least_index(start))
    }

    /// `live` is the end of the change log as this member knows it; `None` while the log is off.
    async fn copy(&mut self, primary: &Executor, live: Option<Mark>, needs: Needs<'_>) -> Result<Copied, Stop> {
        let fills = self.rounds.is_multiple_of(FILL_EVERY);
        self.rounds += 1;
        if fills && self.folder.is_some() && self.with_folder(|folder| folder.store.is_outdated()).await? {
            self.folder = None;
        }
        if self.folder.is_none() {
            self.open(needs).await?;
        }
        if fills && (self.bytes > needs.limit_bytes || self.trim_error.is_some()) {
            self.trim(needs).await?;
        }

        let Some(live) = live else { return Ok(Copied::Enough) };
        if self.folder.as_ref().is_some_and(ArchiveFolder::has_ended) {
            return Err(Stop::Diverged(Divergence::AtRecord));
        }

        // Within one history, the end of the change log never goes back.
        let furthest = needs.backups.iter().map(|start| start.index).fold(self.end, u64::max);
        if live.index < furthest {
            let Some(latest) = latest_position(primary).await else { return Ok(Copied::Unconfirmed) };
            if Mark::of(latest).is_some_and(|latest| latest.index < furthest) {
                return Err(Stop::Diverged(Divergence::AtRecord));
            }
        }

        // The archive may have no record at a backup's position.
        if needs.marks().iter().any(|backup| backup.index == live.index && *backup != live) {
            return Err(Stop::Diverged(Divergence::AtRecord));
        }

        // A later history begins with its first backup, because the replicas' files may still have records of the one
        // before.
        if self.history > FIRST_HISTORY && self.end == 0 && needs.backups.is_empty() {
            return Ok(Copied::Enough);
        }

        // A full archive would drop the same records again.
        if fills && self.bytes < needs.limit_bytes {
            for gap in self.gaps.clone() {
                if let Some(after) = first_needed(&gap, needs.backups) {
                    self.copy_range(primary, after, gap.next.previous, live, needs).await?;
                }
            }
        }

        let oldest_backup = needs.backups.iter().map(|start| start.index).min().unwrap_or(0);
        let after = self.end.max(oldest_backup);
        if live.offset > 0 {
            let copied = self.copy_range(primary, after, live.index, live, needs).await?;
            self.verify(primary, live).await?;
            return Ok(copied);
        }

        // The series has no record yet, and nothing says where the one before has ended.
        if fills && self.complete_before != live.series {
            let group = primary.group();
            let is_asked = |id: &u64| *id == group.member_id() || group.connected_run(*id).is_some();
            let asks_all = group.voters_with_data().iter().all(is_asked);
            if self.copy_range(primary, after, live.index, live, needs).await? == Copied::Lacking && asks_all {
                self.complete_before = live.series;
            }
        }
        Ok(Copied::Enough)
    }

    /// Copies the records after one index up to another.
    async fn copy_range(
        &mut self,
        primary: &Executor,
        mut after: u64,
        last: u64,
        live: Mark,
        needs: Needs<'_>,
    ) -> Result<Copied, Stop> {
        for _ in 0..READS {
            if after >= last {
                break;
            }
            let records = fetch(primary, after, last + 1).await;
            let Some((first, newest)) = records.first().zip(records.last()) else { return Ok(Copied::Lacking) };

            // The archive's history has a position at `after`, so no record can span that index.
            if first.previous < after {
                return Err(Stop::Diverged(Divergence::AtRecord));
            }
            if first.previous == after && first.offset > 0 {
                self.compare(primary, first.series, after).await?;
            }

            after = newest.index;
            let backups = needs.marks();
            let packing = needs.packing.clone();
            self.with_folder(move |folder| folder.add(&records, &backups, live, &packing)).await??;
            self.compared = after;
            self.trim(needs).await?;
        }
        Ok(Copied::Enough)
    }

    /// Compares a record of the archive with the members' record of the same entry, if both are available.
    async fn compare(&mut self, primary: &Executor, series: u64, index: u64) -> Result<(), Stop> {
        if self.compared == index {
            return Ok(());
        }

        if let Some(own) = self.with_folder(move |folder| folder.record(series, index)).await?? {
            let theirs = fetch(primary, own.previous, index + 1).await;
            if theirs.first().is_some_and(|theirs| *theirs != own) {
                return Err(Stop::Diverged(Divergence::AtRecord));
            }
        }
        self.compared = index;
        Ok(())
    }

    /// Verifies the checksum, if the archive ends where the change log does.
    async fn verify(&mut self, primary: &Executor, live: Mark) -> Result<(), Stop> {
        if self.end != live.index {
            return Ok(());
        }

        // If the last record differs, all records before it remain usable. A checksum cannot show that.
        if !self.folder.as_ref().is_some_and(|folder| folder.leads_to(live)) {
            self.compare(primary, live.series, live.index).await?;
        }

        let Some(folder) = &mut self.folder else { return Ok(()) };
        folder.verify(live)?;
        if folder.should_save() {
            self.with_folder(ArchiveFolder::save).await??;
        }
        Ok(())
    }

    async fn open(&mut self, needs: Needs<'_>) -> io::Result<()> {
        let dir = self.dir.clone();
        let backups = needs.marks();
        let progress = self.progress.clone();

        self.folder = Some(blocking(move || ArchiveFolder::open(&dir, &backups, &progress)).await??);
        self.compared = 0;
        self.trim(needs).await
    }

    /// Removes old records, and takes stock. Records that cannot be removed must not keep new ones out, so that is only
    /// reported.
    async fn trim(&mut self, needs: Needs<'_>) -> io::Result<()> {
        let Needs { obsolete, limit_bytes, .. } = needs;
        let work = move |folder: &mut ArchiveFolder| {
            let store = &mut folder.store;
            let mut trimmed = if obsolete > 0 { store.trim(u64::MAX, obsolete) } else { Ok(()) };
            if store.bytes() > limit_bytes {
                trimmed = trimmed.and(store.trim(limit_bytes, 0));
            }
            (trimmed, store.gaps())
        };
        let (trimmed, gaps) = self.with_folder(work).await?;

        self.trim_error = trimmed.err().map(|error| format!("cannot delete old changes: {error}"));
        self.gaps = gaps?;
        self.end = self.folder.as_ref().map_or(0, ArchiveFolder::end);
        self.bytes = self.folder.as_ref().map_or(0, |folder| folder.store.bytes());
        Ok(())
    }

    /// Runs work on the open folder, on a thread that may block.
    async fn with_folder<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut ArchiveFolder) -> T + Send + 'static,
    ) -> io::Result<T> {
        let mut folder = self.folder.take().ok_or_else(|| io::Error::other("the archive is not open"))?;
        let (result, folder) = blocking(move || (work(&mut folder), folder)).await?;

        self.folder = Some(folder);
        self.progress.note();
        Ok(result)
    }
}

/// The index after which a backup needs the records of a gap, if any does.
fn first_needed(gap: &Gap, backups: &[Start]) -> Option<u64> {
    let earlier = backups.iter().filter(|start| start.series == gap.next.series && start.index < gap.next.previous);
    // In a tenant that version 0.3.0 has restored, the first record follows an index of the former log.
    earlier.map(|start| start.index.max(gap.after)).min().filter(|_| gap.next.previous < gap.next.index)
}
