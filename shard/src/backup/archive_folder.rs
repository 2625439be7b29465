//! The files of one archive, with the checksum to which they lead. It accepts only records of its own
//! [history](super::history).
//!
//! All methods block, except for those that only return a field.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_storage::changes::Record;

use super::history::{HistoryFile, Mark, Walk, or_nothing, walk};
use super::segments::ArchiveStore;
use super::stall::Progress;
use crate::packing::Packing;

/// The least time between two writes of the [`HistoryFile`]. After a start, the records since the last one are read
/// again.
const SAVE_EVERY: Duration = Duration::from_secs(60);

/// Why an archive cannot go on.
#[derive(Debug)]
pub(super) enum Stop {
    Io(io::Error),
    /// The cluster has another history than the archive.
    Diverged(Divergence),
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// How another history has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Divergence {
    /// At a known record, so a restore can use all before it.
    AtRecord,
    /// By the checksum. The other history may begin at any record that was not verified.
    ByChecksum,
}

/// See the module's documentation.
pub(super) struct ArchiveFolder {
    dir: PathBuf,
    pub(super) store: ArchiveStore,
    /// What the file has, or will have when it is next written.
    history: HistoryFile,
    /// The content of the file, and when this process has written it.
    saved: HistoryFile,
    saved_at: Option<Instant>,
    /// The position after the last record; `None` if no unbroken records lead there from a known position.
    tip: Option<Mark>,
    /// The records after the last known position do not fit together.
    has_seam: bool,
}

impl ArchiveFolder {
    /// Opens a folder, and follows its records from the last position that is known: its own, or else one of `backups`.
    pub(super) fn open(dir: &Path, backups: &[Mark], progress: &Progress) -> io::Result<Self> {
        let store = ArchiveStore::open(dir)?;
        let history = or_nothing(HistoryFile::read(dir))?;

        let mut walked = Walk::Unknown;
        if let Some((series, end)) = store.end().filter(|_| history.ended_at.is_none()) {
            let is_within = |mark: &Mark| mark.series == series && mark.index <= end;
            let known = history.verified.filter(is_within).or_else(|| backups.iter().copied().rfind(is_within));
            if let Some(known) = known {
                walked = walk(&store, known, end, || progress.note())?;
            }
        }

        let tip = if let Walk::Reached(tip) = walked { Some(tip) } else { None };
        let has_seam = matches!(walked, Walk::Seam);
        Ok(Self { dir: dir.to_owned(), store, history, saved: history, saved_at: None, tip, has_seam })
    }

    /// The index of the last record; 0 without one.
    pub(super) fn end(&self) -> u64 {
        self.store.end().map_or(0, |(_, index)| index)
    }

    /// Whether its files show that the cluster has left their history.
    pub(super) fn has_ended(&self) -> bool {
        self.history.ended_at.is_some() || self.has_seam
    }

    /// Whether the records are known to lead to this position.
    pub(super) fn leads_to(&self, position: Mark) -> bool {
        self.tip == Some(position)
    }

    /// The record of an entry, if the folder has it and can read it.
    pub(super) fn record(&self, series: u64, index: u64) -> io::Result<Option<Record>> {
        let records = or_nothing(self.store.read(series, index.saturating_sub(1)))?;
        Ok(records.into_iter().next().filter(|record| record.index == index))
    }

    /// Adds consecutive records, unless they fail to lead from the earlier ones, or from one of `backups`, to `live`:
    /// the end of the cluster's change log.
    pub(super) fn add(
        &mut self,
        records: &[Record],
        backups: &[Mark],
        live: Mark,
        packing: &Packing,
    ) -> Result<(), Stop> {
        let Some(first) = records.first() else { return Ok(()) };
        if first.index <= self.end() {
            // They fill a gap.
            return Ok(self.store.insert(records, packing)?);
        }

        let precedes = |mark: &Mark| mark.series == first.series && mark.index == first.previous;
        let mut tip = self.tip.filter(precedes).or_else(|| backups.iter().copied().rfind(precedes));
        if let Some(before) = tip {
            let after = records.iter().try_fold(before, Mark::after).ok_or(Stop::Diverged(Divergence::AtRecord))?;
            if after.index == live.index && after != live {
                return Err(Stop::Diverged(Divergence::ByChecksum));
            }
            tip = Some(after);
        }

        self.store.insert(records, packing)?;
        self.tip = tip;
        Ok(())
    }

    /// Verifies the checksum against the cluster's, which must be that of the last record. After a gap, it adopts the
    /// cluster's.
    pub(super) fn verify(&mut self, live: Mark) -> Result<(), Stop> {
        if self.tip.is_some_and(|tip| tip != live) {
            return Err(Stop::Diverged(Divergence::ByChecksum));
        }
        self.tip = Some(live);
        self.history.verified = Some(live);
        Ok(())
    }

    /// Whether [`Self::save`] is due.
    pub(super) fn should_save(&self) -> bool {
        self.history != self.saved && self.saved_at.is_none_or(|at| at.elapsed() >= SAVE_EVERY)
    }

    /// Writes the [`HistoryFile`].
    pub(super) fn save(&mut self) -> io::Result<()> {
        self.history.write(&self.dir)?;
        self.saved = self.history;
        self.saved_at = Some(Instant::now());
        Ok(())
    }

    /// Records that the history ends with the last record.
    pub(super) fn end_history(&mut self, divergence: Divergence) -> io::Result<()> {
        let end = self.end();
        if end == 0 || self.saved.ended_at.is_some() {
            return Ok(());
        }

        let is_verified = self.history.verified.is_some_and(|verified| verified.index == end);
        self.history.ended_at = Some(end);
        self.history.is_mixed = divergence == Divergence::ByChecksum && !is_verified;
        self.save()
    }
}
