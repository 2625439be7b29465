//! A member's picture of its automatic backups. A backup never changes, so an intact one is read only once.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use super::file::Start;
use super::names::{BACKUP, BackupFiles, BackupKind, BackupName, FIRST_HISTORY};
use super::stall::Progress;
use super::stored::{Condition, Listing, Stored};

/// Where the backups begin in the archives.
#[derive(Default)]
pub(super) struct Starts {
    /// By the archive's name without the prefix, the oldest backup first.
    pub(super) by_folder: BTreeMap<String, Vec<Start>>,
    /// The positions of only the readable backups. An archive that continues none of them asks for an extra backup.
    pub(super) readable: BTreeMap<String, Vec<Start>>,
    /// The positions of a backup are unknown, so it may need any record.
    pub(super) has_unknown: bool,
}

/// The backups that have this member's prefix.
#[derive(Clone, Default)]
pub(super) struct Inventory {
    /// The oldest first.
    pub(super) backups: BTreeMap<BackupName, Stored>,
}

impl Inventory {
    /// Lists the backups again, and reads those that are new or were not intact. Blocks.
    pub(super) fn refreshed(&self, files: &BackupFiles, progress: &Progress) -> io::Result<Self> {
        let listing = Listing::read(&files.dir, &files.prefix)?;
        let mut backups = BTreeMap::new();

        // A folder has no time.
        for entry in listing.entries().filter(|entry| entry.modified.is_some()) {
            let Some(name) = files.parse(&entry.name, BACKUP) else { continue };
            let known = self.backups.get(&name).filter(|known| known.entry == *entry && problem_of(known).is_none());
            let stored = match known {
                Some(known) => Some(known.clone()),
                None => listing.examine(entry)?,
            };
            backups.extend(stored.map(|stored| (name, stored)));
            progress.note();
        }
        Ok(Self { backups })
    }

    /// The files that may be backups, the oldest first. Any other content says nothing about the cluster.
    fn undamaged(&self) -> impl DoubleEndedIterator<Item = (&BackupName, &Stored)> {
        self.backups.iter().filter(|(_, stored)| stored.condition != Condition::Damaged)
    }

    pub(super) fn newest(&self) -> Option<(&BackupName, &Stored)> {
        self.undamaged().next_back()
    }

    /// The history of the newest backup.
    pub(super) fn history(&self) -> u32 {
        self.newest().map_or(FIRST_HISTORY, |(name, _)| name.history)
    }

    /// An unreadable backup does not count, so that it delays no other.
    pub(super) fn age_of_newest_regular(&self) -> Option<Duration> {
        let mut readable = self.backups.iter().filter(|(_, stored)| stored.is_readable());
        let (_, newest) = readable.rfind(|(name, _)| name.kind == BackupKind::Regular)?;
        newest.entry.modified?.elapsed().ok()
    }

    pub(super) fn starts(&self) -> Starts {
        let mut starts = Starts::default();
        for stored in self.backups.values() {
            starts.has_unknown |= stored.positions.is_none();
        }

        for (_, stored) in self.undamaged() {
            for (folder, start) in stored.positions.iter().flatten() {
                starts.by_folder.entry(folder.clone()).or_default().push(*start);
                if stored.is_readable() {
                    starts.readable.entry(folder.clone()).or_default().push(*start);
                }
            }
        }
        starts
    }

    /// A warning for operators, unless all backups are intact.
    pub(super) fn warning(&self) -> Option<String> {
        let mut problems = self.backups.values().filter_map(|stored| Some((&stored.entry.name, problem_of(stored)?)));
        let (name, problem) = problems.next_back()?;

        let others = match problems.count() {
            0 => String::new(),
            count => format!(" (and {count} older ones)"),
        };
        Some(format!("cannot read {name}{others}: {problem}. Backups continue; see 'quorate backup list'"))
    }
}

fn problem_of(stored: &Stored) -> Option<&str> {
    match &stored.condition {
        Condition::Unreadable(obstacle) => Some(&obstacle.text),
        Condition::Damaged => Some("it is damaged"),
        Condition::Readable { .. } => stored.positions.is_none().then_some("its positions are unreadable"),
    }
}
