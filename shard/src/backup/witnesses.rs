//! Verifies that the records of a restore belong to the [history](super::history) of its backup.
//!
//! A record that does not begin where the one before it ends shows another history at once. Two histories can also have
//! writes of equal sizes at equal indexes. Only a *witness* tells those apart: a position with its checksum, from the
//! archive's own file or from another backup beside it. A witness that agrees proves all records before it. One that
//! disagrees may merely belong to another history, so it counts only if no later one agrees.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use quorate_storage::changes::Record;

use super::history::{HistoryFile, Mark, Walk, is_lasting, or_nothing, walk};
use super::names::{BACKUP, BackupFiles, split_history};
use super::segments::ArchiveStore;
use super::stored::{Condition, Listing};

/// What is known about the history of an archive, for the restore of one backup.
pub(super) struct Witnesses {
    /// The position of that backup.
    start: Mark,
    file: HistoryFile,
    /// The witnesses after the start, by their index.
    later: BTreeMap<u64, Vec<Mark>>,
    /// A backup of a later history is beside the archive.
    has_successor: bool,
    /// Why some witnesses could not be read.
    doubt: Option<String>,
}

impl Witnesses {
    /// Reads the archive's file and the backups beside it. What will never be readable leaves a [doubt](Self::doubt).
    /// Blocks.
    pub(super) fn gather(dir: &Path, start: Mark) -> io::Result<Self> {
        let mut witnesses =
            Self { start, file: HistoryFile::default(), later: BTreeMap::new(), has_successor: false, doubt: None };

        let own = witnesses.add_file(dir);
        let beside = BackupFiles::around(dir).map_or(Ok(()), |(files, folder)| witnesses.add_backups(&files, folder));
        for error in [own, beside].into_iter().filter_map(Result::err) {
            if !is_lasting(&error) {
                return Err(error);
            }
            witnesses.doubt = Some(error.to_string());
        }
        Ok(witnesses)
    }

    fn add_file(&mut self, dir: &Path) -> io::Result<()> {
        // A member of version 0.5.0 may have continued an ended archive. Its file says nothing about those records.
        let file = HistoryFile::read(dir)?;
        if file.ended_at.is_none_or(|end| self.start.index <= end) {
            self.file = file;
            self.add(file.verified);
        }
        Ok(())
    }

    fn add_backups(&mut self, files: &BackupFiles, folder: &str) -> io::Result<()> {
        let (history, _) = split_history(folder);
        let listing = Listing::read(&files.dir, &files.prefix)?;

        for entry in listing.entries() {
            let Some(name) = files.parse(&entry.name, BACKUP) else { continue };
            if name.history < history || name.history > history && self.has_successor {
                continue;
            }
            let Some(stored) = listing.examine(entry)? else { continue };

            self.has_successor |= name.history > history && stored.condition != Condition::Damaged;
            self.add(stored.positions.and_then(|positions| positions.get(folder)?.mark()));
        }
        Ok(())
    }

    fn add(&mut self, mark: Option<Mark>) {
        if let Some(mark) = mark.filter(|mark| mark.series == self.start.series && mark.index > self.start.index) {
            self.later.entry(mark.index).or_default().push(mark);
        }
    }

    /// The index of the last record of this history, if it has ended.
    pub(super) fn ended_at(&self) -> Option<u64> {
        self.file.ended_at
    }

    /// Why a mix of two histories may go unnoticed.
    pub(super) fn doubt(&self) -> Option<&str> {
        self.doubt.as_deref()
    }

    /// Whether the cluster has gone on with another history.
    pub(super) fn is_abandoned(&self) -> bool {
        self.has_successor || self.file.ended_at.is_some()
    }

    /// Begins to follow the records after the backup.
    pub(super) fn chain(&self) -> Chain<'_> {
        Chain { witnesses: self, at: self.start, proven: self.start.index, is_disputed: false }
    }
}

/// The records of a restore so far.
pub(super) struct Chain<'a> {
    witnesses: &'a Witnesses,
    at: Mark,
    /// The index of the last witness that agrees, or of the backup.
    proven: u64,
    /// A witness after `proven` disagrees.
    is_disputed: bool,
}

/// Whether the records of a restore belong to the backup's history.
pub(super) enum Verdict {
    /// Nothing contradicts that.
    OneHistory,
    /// Only those up to this index certainly do.
    MixedAfter(u64),
}

impl Chain<'_> {
    /// The index of the last record, or of the backup's position.
    pub(super) fn index(&self) -> u64 {
        self.at.index
    }

    /// Adds the next record. Returns false if it does not begin where the chain ends.
    pub(super) fn add(&mut self, record: &Record) -> bool {
        let Some(at) = self.at.after(record) else { return false };
        self.at = at;

        let Witnesses { later, file, .. } = self.witnesses;
        let witnesses = later.get(&at.index).map_or(&[][..], Vec::as_slice);
        if witnesses.contains(&at) {
            self.proven = at.index;
            self.is_disputed = false;
        } else {
            self.is_disputed |= witnesses.iter().any(|witness| witness.is_level_with(at));
            self.is_disputed |= file.is_mixed && file.ended_at == Some(at.index);
        }
        true
    }

    /// Judges the records so far. For that it reads on, up to the next witness that agrees. Blocks.
    pub(super) fn judge(mut self, store: &ArchiveStore) -> io::Result<Verdict> {
        let Witnesses { start, file, later, .. } = self.witnesses;
        let restored = self.at.index;
        let last_witness = later.keys().copied().chain(file.ended_at.filter(|_| file.is_mixed)).max().unwrap_or(0);

        while self.proven < restored && self.at.index < last_witness {
            let records = or_nothing(store.read(start.series, self.at.index))?;
            if records.is_empty() || !records.iter().all(|record| self.add(record)) {
                break;
            }
        }
        if self.proven >= restored {
            return Ok(Verdict::OneHistory);
        }
        if self.is_disputed {
            return Ok(Verdict::MixedAfter(self.proven));
        }

        // Without a later witness, the archive's own position must lead to the backup's.
        let earlier = file.verified.filter(|mark| mark.series == start.series && mark.index <= start.index);
        if let Some(earlier) = earlier.filter(|_| self.proven == start.index)
            && let Walk::Reached(reached) = walk(store, earlier, start.index, || ())?
            && reached != *start
        {
            return Ok(Verdict::MixedAfter(start.index));
        }
        Ok(Verdict::OneHistory)
    }
}
