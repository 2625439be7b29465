//! The files of the automatic backups, and the removal of old ones. All methods that look at them block.
//!
//! Only files with this cluster's names are removed, and never the one just written. In a directory, each member has its own.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use quorate_raft::Group;
use quorate_storage::backup::Reader;

use super::archives::{CHANGES, Starts};
use super::file::{Start, utc};
use super::segments::Segments;
use crate::objects::{self, Entry};

/// The number of extra backups that each archive keeps, and what their names have before the index.
const EXTRAS_KEPT: usize = 2;
const EXTRA: &str = "-extra";
/// The extension of the file beside a backup that has its position in each archive.
pub(super) const POSITIONS: &str = "positions";

/// The backup files of one member, or of all that share a store.
#[derive(Clone)]
pub(super) struct BackupFiles {
    pub(super) dir: PathBuf,
    prefix: String,
}

impl BackupFiles {
    pub(super) fn new(group: &Group, dir: PathBuf) -> Self {
        let owner = if objects::is_url(&dir) { "all".to_owned() } else { format!("m{}", group.member_id()) };
        Self { dir, prefix: format!("quorate-{:.8}-{owner}-", group.cluster().to_string()) }
    }

    pub(super) fn named(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{}{name}", self.prefix))
    }

    pub(super) fn path(&self, taken_ms: u64, is_extra: bool, index: u64) -> PathBuf {
        let when: String = utc(taken_ms).chars().filter(|c| !matches!(c, '-' | ':')).collect();
        self.named(&format!("{when}{}-{index}.backup", if is_extra { EXTRA } else { "" }))
    }

    fn ours(&self) -> io::Result<Vec<Entry>> {
        objects::list(&self.dir, &self.prefix).or_else(|error| unless_remote(&self.dir, error))
    }

    /// The complete backups, oldest first: ordered by log position, which only grows, because the clock in a name may
    /// have been wrong.
    pub(super) fn entries(&self) -> io::Result<Vec<Entry>> {
        let age = |entry: &Entry| {
            let (when, index) = entry.name.strip_prefix(&self.prefix)?.strip_suffix(".backup")?.rsplit_once('-')?;
            Some((index.parse::<u64>().ok()?, when.to_owned()))
        };
        let found = BTreeMap::from_iter(self.ours()?.into_iter().filter_map(|entry| Some((age(&entry)?, entry))));
        Ok(found.into_values().collect())
    }

    fn all(&self) -> io::Result<Vec<PathBuf>> {
        Ok(self.entries()?.iter().map(|entry| self.dir.join(&entry.name)).collect())
    }

    /// The positions of all backups, and whether none is damaged.
    pub(super) fn starts(&self) -> io::Result<(Starts, bool)> {
        let found: Vec<_> = self.all()?.iter().map(|path| positions_of(path)).collect::<io::Result<_>>()?;
        let (is_complete, mut starts) = (!found.is_empty() && found.iter().all(Option::is_some), Starts::new());
        for (folder, start) in found.into_iter().flatten().flatten() {
            starts.entry(folder).or_default().push(start);
        }
        Ok((starts, is_complete))
    }

    /// Removes the positions of deleted backups, and those of the `idle` folders that continue no backup.
    pub(super) fn remove_unused(&self, idle: &[String]) -> io::Result<()> {
        let (ours, (starts, is_complete), backups) = (self.ours()?, self.starts()?, self.all()?);
        for Entry { name, .. } in ours.into_iter().filter(|_| is_complete) {
            let (folder, path) = (name[self.prefix.len()..].to_owned(), self.dir.join(name));
            if path.extension() == Some(POSITIONS.as_ref()) && !backups.contains(&path.with_extension("backup")) {
                objects::remove(&path)?;
            } else if idle.contains(&folder) && !starts.contains_key(&folder) {
                tracing::info!(dir = %path.display(), "deleting changes that continue no backup");
                Segments::remove(&path)?;
            }
        }
        Ok(())
    }

    /// Removes incomplete files.
    pub(super) fn remove_parts(&self) {
        if let Err(error) = objects::remove_parts(&self.dir, &self.prefix) {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot delete incomplete backups");
        }
    }

    /// Removes all but the newest `keep` regular backups, and each archive's newest extra ones after the first of those. Always keeps
    /// `just`, the one just written.
    pub(super) fn retain(&self, keep: usize, just: &Path) -> io::Result<()> {
        let (mut all, mut seen) = (Vec::new(), BTreeSet::new());
        for path in self.all()?.into_iter().filter(|path| path != just).chain([just.to_owned()]) {
            // An extra backup belongs to the archives in which it is the first of a series. Without one, it follows a gap.
            let mut owners = positions_of(&path)?.unwrap_or_default();
            owners.retain(|folder, start| seen.insert((folder.clone(), start.series)));
            all.push((path, if owners.is_empty() { vec![String::new()] } else { owners.into_keys().collect() }));
        }
        // Another member may have added a later one. Each would otherwise delete that of the other.
        if objects::is_url(just) && self.all()?.last().is_none_or(|newest| newest != just) {
            return Ok(());
        }

        let (mut regular, mut extras) = (0, BTreeMap::<String, usize>::new());
        for (path, owners) in all.into_iter().rev() {
            let mut is_needed = !is_extra(&path);
            for owner in owners.into_iter().filter(|_| is_extra(&path)) {
                let newer = extras.entry(owner).or_default();
                is_needed |= *newer < EXTRAS_KEPT;
                *newer += 1;
            }
            if regular >= keep.max(1) || !is_needed {
                remove(&path);
            }
            regular += usize::from(!is_extra(&path));
        }
        Ok(())
    }
}

/// What cannot be read locally counts as missing. The outage of a store must not, or needed changes would be deleted.
fn unless_remote<T: Default>(path: &Path, error: io::Error) -> io::Result<T> {
    if objects::is_url(path) && error.kind() != io::ErrorKind::NotFound { Err(error) } else { Ok(T::default()) }
}

/// A backup's position in each archive. `None` if they are damaged.
pub(super) fn positions_of(path: &Path) -> io::Result<Option<BTreeMap<String, Start>>> {
    let read = match objects::read(&path.with_extension(POSITIONS)) {
        // Earlier releases wrote no such file, and archived only `default`.
        Err(error) if error.kind() == io::ErrorKind::NotFound => objects::open(path).map(|input| {
            let start = Start::of(Reader::open(input).ok()?.head());
            Some(BTreeMap::from_iter(start.map(|start| (CHANGES.to_owned(), start))))
        }),
        json => json.map(|json| serde_json::from_slice(&json).ok()),
    };
    read.or_else(|error| unless_remote(path, error))
}

pub(super) fn is_extra(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().contains(EXTRA))
}

fn remove(path: &Path) {
    match objects::remove(path) {
        Ok(()) => tracing::info!(file = %path.display(), "deleted an old backup"),
        Err(error) => tracing::warn!(file = %path.display(), %error, "cannot delete an old backup"),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const PREFIX: &str = "quorate-abcd0123-m2-";

    fn left(names: &BackupFiles) -> Vec<String> {
        names.all().unwrap().iter().map(|path| path.file_name().unwrap().to_string_lossy().into()).collect()
    }

    #[test]
    fn retention_keeps_the_newest_and_files_of_other_members() {
        let dir = tempfile::tempdir().unwrap();
        let names = BackupFiles { dir: dir.path().to_owned(), prefix: PREFIX.to_owned() };
        for (taken, index) in [(3_000_000, 7), (1_000_000, 5), (2_000_000, 6), (4_000_000, 8)] {
            fs::write(names.path(taken, false, index), "x").unwrap();
        }
        let others = [
            "quorate-abcd0123-m1-19700101T000000Z-1.backup",
            "quorate-ffff0123-m2-x.backup",
            "quorate-abcd0123-m2-kept.backup",
            "mine.backup",
        ];
        for name in others {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        for part in ["9.backup.part", "9.backup.0f0f0f0f.part"] {
            fs::write(dir.path().join(format!("{PREFIX}19700101T000000Z-{part}")), "x").unwrap();
        }
        names.remove_parts();
        names.retain(2, &names.path(4_000_000, false, 8)).unwrap();
        let newest = ["quorate-abcd0123-m2-19700101T005000Z-7.backup", "quorate-abcd0123-m2-19700101T010640Z-8.backup"];
        assert_eq!(left(&names), newest);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), newest.len() + others.len());
    }

    #[test]
    fn backups_are_ordered_by_log_position_and_not_by_time() {
        let dir = tempfile::tempdir().unwrap();
        let names = BackupFiles { dir: dir.path().to_owned(), prefix: PREFIX.to_owned() };
        let in_2036 = 2_095_000_000_000;
        for index in 90..100 {
            fs::write(names.path(in_2036 + index * 1000, false, index), "x").unwrap();
        }
        let just = names.path(1_763_697_401_000, false, 100);
        fs::write(&just, "x").unwrap();
        assert_eq!(names.all().unwrap().last(), Some(&just));
        names.retain(2, &just).unwrap();
        assert_eq!(names.all().unwrap(), [names.path(in_2036 + 99_000, false, 99), just]);
        // The latest backup stays, whatever the names say.
        let just = names.path(1_763_697_402_000, false, 1);
        fs::write(&just, "x").unwrap();
        names.retain(1, &just).unwrap();
        assert_eq!(names.all().unwrap(), [just]);
    }

    #[test]
    fn extra_backups_displace_no_regular_ones_and_an_archive_goes_with_its_last_backup() {
        let dir = tempfile::tempdir().unwrap();
        let names = BackupFiles { dir: dir.path().to_owned(), prefix: PREFIX.to_owned() };
        let path = |index: u64| names.path(0, (3..=5).contains(&index), index);
        let (folder, archive) = ("g2-changes-a", dir.path().join(format!("{PREFIX}g2-changes-a")));
        fs::create_dir(&archive).unwrap();
        for (index, kept) in
            (1..).zip([&[1][..], &[1, 2], &[1, 2, 3], &[1, 2, 3, 4], &[1, 2, 4, 5], &[2, 4, 5, 6], &[6, 7]])
        {
            let positions = if index < 5 { r#"{"g2-changes-a":{"series":7,"index":9}}"# } else { "{}" };
            fs::write(path(index), "x").unwrap();
            fs::write(path(index).with_extension(POSITIONS), positions).unwrap();
            names.retain(2, &path(index)).unwrap();
            names.remove_unused(&[folder.to_owned()]).unwrap();
            assert_eq!(names.all().unwrap(), Vec::from_iter(kept.iter().copied().map(path)));
            assert_eq!(
                (archive.exists(), names.ours().unwrap().len()),
                (index < 7, 2 * kept.len() + usize::from(index < 7))
            );
        }
    }

    #[test]
    fn the_extra_backups_of_one_tenant_do_not_displace_those_of_another() {
        let dir = tempfile::tempdir().unwrap();
        let names = BackupFiles { dir: dir.path().to_owned(), prefix: PREFIX.to_owned() };
        let path = |index| names.path(0, true, index);
        for index in 1..=5 {
            let positions =
                BTreeMap::from([("calm", Start { series: 9, index }), ("busy", Start { series: index, index })]);
            fs::write(path(index), "x").unwrap();
            fs::write(path(index).with_extension(POSITIONS), serde_json::to_vec(&positions).unwrap()).unwrap();
            names.retain(1, &path(index)).unwrap();
        }
        assert_eq!(names.all().unwrap(), [1, 4, 5].map(path));
    }
}
