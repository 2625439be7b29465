//! Finds what can be restored from a folder of backups.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::file::Start;
use super::history::{HistoryFile, or_nothing};
use super::names::{BACKUP, BackupFiles, tenant_of};
use super::segments::ArchiveStore;
use super::stored::{Condition, Listing, Obstacle, Stored};
use crate::objects;

/// A backup in a folder.
#[derive(Debug, Serialize)]
pub struct ListedBackup {
    /// Its path or URL.
    pub file: PathBuf,
    /// Its size.
    pub bytes: u64,
    /// When it was taken, in milliseconds since 1970; `None` if its head is damaged or unreadable.
    pub taken_ms: Option<u64>,
    /// The archives that continue it.
    pub changes: Vec<ListedChanges>,
}

/// How far an archive continues a backup.
#[derive(Debug, Serialize)]
pub struct ListedChanges {
    /// Its tenant.
    pub tenant: String,
    /// Its path or URL.
    pub dir: PathBuf,
    /// The time of its last change before any gap.
    pub until_ms: u64,
}

/// A backup in a folder, with its history and what is wrong with it.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct SurveyedBackup {
    /// What can be restored from it.
    #[serde(flatten)]
    pub listed: ListedBackup,
    /// 1, and one more for each time that its cluster had gone back to an earlier state. `None` unless it is an
    /// automatic backup.
    pub history: Option<u32>,
    /// Why its head cannot be read, although it may be intact.
    pub unreadable: Option<String>,
    /// Why archives that may continue it are not listed.
    pub problems: Vec<String>,
    /// Whether it or one of its archives cannot be read because a key is missing, wrong or unusable.
    pub lacks_key: bool,
}

/// Lists the files named `*.backup`, the oldest first. Reads only their heads.
///
/// # Errors
/// If the folder cannot be read.
pub fn list(dir: &Path) -> io::Result<Vec<ListedBackup>> {
    Ok(survey(dir)?.into_iter().map(|surveyed| surveyed.listed).collect())
}

/// Like [`list`], but it also returns the histories, and what cannot be read.
///
/// # Errors
/// If the folder cannot be read.
pub fn survey(dir: &Path) -> io::Result<Vec<SurveyedBackup>> {
    let dir = objects::accepted_spelling(dir)?;
    let listing = Listing::read(&dir, "")?;

    let mut archives = OpenArchives::default();
    let mut surveyed = Vec::new();
    for entry in listing.entries().filter(|entry| entry.name.ends_with(&format!(".{BACKUP}"))) {
        // A member may have just deleted it.
        if let Some(stored) = listing.examine(entry)? {
            surveyed.push(describe(dir.join(&entry.name), stored, &mut archives));
        }
    }

    surveyed.sort_by_key(|backup| backup.listed.taken_ms);
    Ok(surveyed)
}

fn describe(file: PathBuf, stored: Stored, archives: &mut OpenArchives) -> SurveyedBackup {
    let (taken_ms, unreadable) = match stored.condition {
        Condition::Readable { taken_ms } => (Some(taken_ms), None),
        Condition::Damaged => (None, None),
        Condition::Unreadable(why) => (None, Some(why)),
    };

    let mut lacks_key = unreadable.as_ref().is_some_and(|obstacle| obstacle.lacks_key);
    let mut history = None;
    let mut changes = Vec::new();
    let mut problems = Vec::new();
    if let Some((files, _)) = BackupFiles::around(&file) {
        history = files.parse(&stored.entry.name, BACKUP).map(|name| name.history);
        if stored.positions.is_none() && taken_ms.is_some() {
            problems.push("its positions are unreadable, which a restore does not need".to_owned());
        }

        for (folder, start) in stored.positions.unwrap_or_default() {
            let dir = files.named(&folder);
            let tenant = tenant_of(&folder).unwrap_or_default().to_owned();
            match archives.reach(&dir, start) {
                Ok(until_ms) => changes.extend(until_ms.map(|until_ms| ListedChanges { tenant, dir, until_ms })),
                Err(obstacle) => {
                    lacks_key |= obstacle.lacks_key;
                    problems.push(format!("cannot read {}: {}", dir.display(), obstacle.text));
                }
            }
        }
    }

    let listed = ListedBackup { file, bytes: stored.entry.bytes, taken_ms, changes };
    SurveyedBackup { listed, history, unreadable: unreadable.map(|obstacle| obstacle.text), problems, lacks_key }
}

/// An archive that was opened.
struct OpenArchive {
    store: ArchiveStore,
    /// The index of the last record of its history, if that has ended.
    ended_at: Option<u64>,
}

impl OpenArchive {
    fn open(dir: &Path) -> io::Result<Self> {
        let store = ArchiveStore::open(dir)?;
        Ok(Self { store, ended_at: or_nothing(HistoryFile::read(dir))?.ended_at })
    }

    /// The time of the last record that follows a backup without a gap, and in its history.
    fn reach(&mut self, start: Start) -> io::Result<Option<u64>> {
        let reach = self.store.reach(start.series, start.index)?;
        match self.ended_at {
            Some(ended_at) if ended_at == start.index => Ok(None),
            // A member of version 0.5.0 may have continued the archive.
            Some(ended_at) if ended_at > start.index => {
                let last = self.store.read(start.series, ended_at - 1)?.first().map_or(u64::MAX, |last| last.time_ms);
                Ok(reach.map(|reach| reach.min(last)))
            }
            _ => Ok(reach),
        }
    }
}

/// The archives that were opened so far, or their errors.
#[derive(Default)]
struct OpenArchives(BTreeMap<PathBuf, Result<OpenArchive, Obstacle>>);

impl OpenArchives {
    /// See [`OpenArchive::reach`].
    fn reach(&mut self, dir: &Path, start: Start) -> Result<Option<u64>, Obstacle> {
        let open = || OpenArchive::open(dir).map_err(|error| Obstacle::from(&error));
        let archive = self.0.entry(dir.to_owned()).or_insert_with(open).as_mut().map_err(|why| why.clone())?;
        archive.reach(start).map_err(|error| Obstacle::from(&error))
    }
}
