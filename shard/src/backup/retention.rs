//! Removes old automatic backups, and the archives that continue none.
//!
//! Invariants:
//!
//! * Retention runs only after a backup that can be read back, and removes only older files. So the last good backup
//!   stays, and two members that share a store never delete each other's newest one.
//! * An unreadable backup displaces no readable one. While its positions are unknown, all archives stay.
//! * A file that cannot be deleted does not keep the others.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use super::history::HistoryFile;
use super::inventory::Inventory;
use super::names::{BackupFiles, BackupKind, BackupName, POSITIONS};
use super::segments::ArchiveStore;
use super::stall::Progress;
use super::stored::{Condition, Listing, Stored};
use crate::objects;

/// The number of extra backups that each archive keeps.
const EXTRAS_KEPT: usize = 2;

/// One round of retention.
pub(super) struct Retention {
    pub(super) files: BackupFiles,
    /// The number of regular backups to keep.
    pub(super) keep: usize,
    /// The backup that was just written.
    pub(super) just: BackupName,
    /// The archives that are being written.
    pub(super) active: BTreeSet<String>,
    pub(super) progress: Progress,
}

impl Retention {
    /// Removes all that it can, also from the inventory, and returns the first error. Blocks.
    pub(super) fn run(&self, inventory: &mut Inventory) -> io::Result<()> {
        if !inventory.backups.get(&self.just).is_some_and(Stored::is_readable) {
            return Err(io::Error::other("the new backup cannot be read back, so the older ones are kept"));
        }

        let mut outcome = Ok(());
        let mut deleted = BTreeMap::new();
        for name in self.expired(inventory) {
            assert!(name < self.just, "invariant: retention deletes only backups before the one that it has read back");

            let path = self.files.path(&name);
            let removed = self.remove(&path, objects::remove);
            if removed.is_ok() {
                tracing::info!(file = %path.display(), "deleted an old backup");
                deleted.extend(inventory.backups.remove_entry(&name));
            }
            outcome = outcome.and(removed);
        }
        outcome.and(self.remove_unused(inventory, &deleted))
    }

    /// The backups before the newest `keep` regular ones, and the extra ones except for each archive's newest.
    fn expired(&self, inventory: &Inventory) -> Vec<BackupName> {
        // An extra backup belongs to the archives in which it is the first of a series. Otherwise it follows a gap:
        // `None`.
        let mut seen = BTreeSet::new();
        let mut candidates = Vec::new();
        for (name, stored) in inventory.backups.range(..=&self.just) {
            let positions = stored.positions.iter().flatten().filter(|_| stored.is_readable());
            let begun = positions.filter(|(folder, start)| seen.insert((*folder, start.series)));
            let owners = Vec::from_iter(begun.map(|(folder, _)| Some(folder)));
            candidates.push((name, stored, if owners.is_empty() { vec![None] } else { owners }));
        }

        let mut readable = Newer::default();
        let mut undamaged = Newer::default();
        let mut expired = Vec::new();
        for (name, stored, owners) in candidates.into_iter().rev() {
            let rivals = if stored.is_readable() { &readable } else { &undamaged };
            if rivals.displace(name.kind, &owners, self.keep.max(1)) {
                expired.push(name.clone());
            }

            if stored.is_readable() {
                readable.add(name.kind, &owners);
            }
            if stored.condition != Condition::Damaged {
                undamaged.add(name.kind, &owners);
            }
        }
        expired
    }

    /// Removes the positions of deleted backups, and the archives that only those had. `deleted` are the backups of
    /// this round.
    fn remove_unused(&self, inventory: &Inventory, deleted: &BTreeMap<BackupName, Stored>) -> io::Result<()> {
        let positions = deleted.values().flat_map(|stored| stored.positions.iter().flatten());
        let mut released = BTreeSet::from_iter(positions.map(|(folder, _)| folder.clone()));

        // Positions appear before their backup, so those among the kept backups may belong to one that another member
        // still writes.
        let oldest = inventory.backups.keys().next().unwrap_or(&self.just);
        let is_orphan = |name: BackupName| name < *oldest || deleted.contains_key(&name);

        let listing = Listing::read(&self.files.dir, &self.files.prefix)?;
        let mut orphans = Vec::new();
        for entry in listing.entries().filter(|entry| entry.modified.is_some()) {
            if self.files.parse(&entry.name, POSITIONS).is_some_and(is_orphan) {
                let folders = BTreeSet::from_iter(listing.positions_in(entry)?.unwrap_or_default().into_keys());
                released.extend(folders.iter().cloned());
                orphans.push((entry, folders));
                self.progress.note();
            }
        }

        let starts = inventory.starts();
        let mut outcome = Ok(());
        let mut left = BTreeSet::new();
        released.retain(|folder| !self.active.contains(folder) && !starts.by_folder.contains_key(folder));
        for folder in released {
            if starts.has_unknown {
                left.insert(folder);
            } else if let Err(error) = self.remove(&self.files.named(&folder), |dir| self.remove_archive(dir)) {
                outcome = outcome.and(Err(error));
                left.insert(folder);
            }
        }

        // The positions that name a remaining archive lead a later round to it.
        for (entry, _) in orphans.iter().filter(|(_, folders)| folders.is_disjoint(&left)) {
            outcome = outcome.and(self.remove(&self.files.dir.join(&entry.name), objects::remove));
        }
        outcome
    }

    fn remove_archive(&self, dir: &Path) -> io::Result<()> {
        tracing::info!(dir = %dir.display(), "deleting changes that continue no backup");
        ArchiveStore::remove(dir, || self.progress.note())?;
        HistoryFile::remove(dir)
    }

    /// Runs a removal, and names the file in its error.
    fn remove(&self, path: &Path, remove: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let removed = remove(path);
        self.progress.note();

        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let name = path.file_name().unwrap_or_default().display();
                Err(io::Error::new(error.kind(), format!("{name}: {error}")))
            }
            _ => Ok(()),
        }
    }
}

/// The archive for which an extra backup was taken; `None` after a gap.
type Owner<'a> = Option<&'a String>;

/// Counts the backups that are newer than a given one.
#[derive(Default)]
struct Newer<'a> {
    regular: usize,
    extras: BTreeMap<Owner<'a>, usize>,
}

impl<'a> Newer<'a> {
    fn add(&mut self, kind: BackupKind, owners: &[Owner<'a>]) {
        match kind {
            BackupKind::Regular => self.regular += 1,
            BackupKind::Extra => owners.iter().for_each(|owner| *self.extras.entry(*owner).or_default() += 1),
        }
    }

    /// Whether they make that backup unnecessary.
    fn displace(&self, kind: BackupKind, owners: &[Owner<'a>], keep: usize) -> bool {
        let has_enough = |owner: &Owner<'a>| self.extras.get(owner).is_some_and(|count| *count >= EXTRAS_KEPT);
        self.regular >= keep || kind == BackupKind::Extra && owners.iter().all(has_enough)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::file::Start;
    use super::super::stored::Positions;
    use super::*;
    use crate::objects::Entry;

    const PREFIX: &str = "quorate-abcd0123-m2-";
    const READABLE: Condition = Condition::Readable { taken_ms: 0 };

    /// Files whose content does not matter, with an inventory that describes them.
    struct Folder {
        files: BackupFiles,
        inventory: Inventory,
        _dir: tempfile::TempDir,
    }

    impl Folder {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let files = BackupFiles { dir: dir.path().to_owned(), prefix: PREFIX.to_owned() };
            Self { files, inventory: Inventory::default(), _dir: dir }
        }

        fn add(&mut self, name: &BackupName, condition: Condition, positions: Option<Positions>) {
            let path = self.files.path(name);
            fs::write(&path, "x").unwrap();
            fs::write(path.with_extension(POSITIONS), serde_json::to_vec(&positions).unwrap()).unwrap();

            let entry = Entry { name: String::new(), bytes: 1, modified: None };
            self.inventory.backups.insert(name.clone(), Stored { entry, condition, positions });
        }

        /// Adds a backup, runs retention, and returns the indexes of the remaining backups.
        fn take(&mut self, just: BackupName, series: &[(&str, u64)], keep: usize) -> Vec<u64> {
            let start = |series| Start { series, index: just.index, offset: None, checksum: None };
            let positions = series.iter().map(|(folder, series)| ((*folder).to_owned(), start(*series))).collect();
            self.add(&just, READABLE, Some(positions));

            let files = self.files.clone();
            let retention = Retention { files, keep, just, active: BTreeSet::new(), progress: Progress::new() };
            retention.run(&mut self.inventory).unwrap();
            self.inventory.backups.keys().map(|name| name.index).collect()
        }

        fn count_files(&self) -> usize {
            fs::read_dir(&self.files.dir).unwrap().count()
        }
    }

    fn regular(index: u64) -> BackupName {
        BackupName::new(1, index, 0, BackupKind::Regular)
    }

    fn extra(index: u64) -> BackupName {
        BackupName::new(1, index, 0, BackupKind::Extra)
    }

    #[test]
    fn backups_are_ordered_by_history_and_log_position_and_not_by_time() {
        let mut folder = Folder::new();
        let in_2036 = 2_095_000_000_000;
        for index in 90..100 {
            folder.take(BackupName::new(1, index, in_2036, BackupKind::Regular), &[], 10);
        }

        assert_eq!(folder.take(regular(100), &[], 2), [99, 100]);
        assert_eq!(folder.take(BackupName::new(2, 5, 0, BackupKind::Regular), &[], 2), [100, 5]);
        assert_eq!(folder.take(BackupName::new(2, 4, 0, BackupKind::Regular), &[], 1), [4, 5], "a later one stays");
    }

    #[test]
    fn an_unreadable_backup_displaces_no_readable_one_and_keeps_all_archives() {
        let mut folder = Folder::new();
        let archive = folder.files.named("changes");
        fs::create_dir(&archive).unwrap();
        folder.take(regular(1), &[("changes", 7)], 2);
        folder.add(&regular(2), Condition::Unreadable(Default::default()), None);
        assert_eq!(folder.take(regular(3), &[], 2), [1, 2, 3]);

        folder.take(regular(4), &[], 3);
        folder.add(&regular(5), Condition::Unreadable(Default::default()), None);
        assert_eq!(folder.take(regular(6), &[], 2), [4, 5, 6]);
        assert!(archive.exists());

        assert_eq!(folder.take(regular(7), &[], 2), [6, 7]);
        assert!(!archive.exists());
    }

    #[test]
    fn extra_backups_displace_no_regular_ones_and_an_archive_goes_with_its_last_backup() {
        let mut folder = Folder::new();
        let archive = folder.files.named("g2-changes-a");
        fs::create_dir(&archive).unwrap();

        let steps = [&[1][..], &[1, 2], &[1, 2, 3], &[1, 2, 3, 4], &[1, 2, 4, 5], &[2, 4, 5, 6], &[6, 7]];
        for (index, kept) in (1..).zip(steps) {
            let name = if (3..=5).contains(&index) { extra(index) } else { regular(index) };
            let series = if index < 5 { &[("g2-changes-a", 7)][..] } else { &[] };
            assert_eq!(folder.take(name, series, 2), kept);
            assert_eq!(archive.exists(), index < 7);
            assert_eq!(folder.count_files(), 2 * kept.len() + usize::from(index < 7));
        }
    }

    #[test]
    fn the_extra_backups_of_one_tenant_do_not_displace_those_of_another() {
        let mut folder = Folder::new();
        let mut left = Vec::new();
        for index in 1..=5 {
            left = folder.take(extra(index), &[("g2-changes-calm", 9), ("g3-changes-busy", index)], 1);
        }
        assert_eq!(left, [1, 4, 5]);
    }
}
