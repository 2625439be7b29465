//! Periodic backups that a member writes to a directory, and the removal of old ones.
//!
//! Failures are logged, counted and retried, and never affect clients. Only files of this member and group, recognised
//! by their names, are removed, and never the one just written. Backups are ordered by log position and not by time,
//! because the clock may have been wrong.
//!
//! An *extra* backup gives an archive its start. Tenants can cause those, so they neither displace nor delay the regular ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use parking_lot::Mutex;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::errors::with_causes;
use quorate_common::metrics::Metrics;
use quorate_raft::{Backoff, Group, blocking, spawn};
use quorate_storage::backup::Reader;

use super::archives::{self, CHANGES, Kept, Starts, folder_of, has_change_log};
use super::file::Start;
use super::{ClusterCut, Existing, Facts, Source, save, utc};
use crate::member::Member;
use crate::tenant::Tenant;

/// Polling interval for a due backup.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Pause before a retry, unless the interval is shorter.
const RETRY: Duration = Duration::from_secs(300);
/// How long a backup waits for this member's state.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The first backups of members that start together are spread over this time, or a quarter of the interval if that is
/// shorter. Each backup is test-loaded, which should not happen on all members at once.
const SPREAD: Duration = Duration::from_secs(600);
/// The pause after an extra backup. It doubles with each one up to [`RETRY`], and starts again after that long without a need.
const EXTRA_PAUSE: Duration = Duration::from_secs(5);
/// The number of extra backups that each archive keeps, and what their names have before the index.
const EXTRAS_KEPT: usize = 2;
const EXTRA: &str = "-extra";
/// The extension of the file beside a backup that has its position in each archive.
const POSITIONS: &str = "positions";

/// Takes backups according to the settings for the rest of the process.
pub fn start(group: Group, settings: Settings, env: Arc<dyn Env>, metrics: Arc<Metrics>) {
    run(group, None, settings, env, metrics);
}

/// The same for all tenants of a member. Keeps their changes since the oldest backup beside them.
pub fn start_for_cluster(default: &Arc<Tenant>) {
    let member = default.member();
    let Some(meta) = member.meta() else { return };
    let (settings, env, metrics) = (member.settings.clone(), member.env.clone(), member.metrics.clone());
    run(meta.group().clone(), Some(member.clone()), settings, env, metrics);
}

fn run(group: Group, member: Option<Arc<Member>>, settings: Settings, env: Arc<dyn Env>, metrics: Arc<Metrics>) {
    let Some(dir) = settings.backup_dir() else { return };
    spawn(async move {
        let names = BackupFiles::new(&group, dir);
        let mut rhythm = Schedule::new(group.member_id(), Instant::now(), names.age_of_newest());
        let kept = Arc::<Mutex<Kept>>::default();
        let list = async |files: BackupFiles, kept: Arc<Mutex<Kept>>| {
            let starts = blocking(move || files.starts().0).await.unwrap_or_default();
            *kept.lock() = Kept { starts: starts.into(), needs_backup: false };
        };
        list(names.clone(), kept.clone()).await;
        if let Some(member) = member.clone() {
            let BackupFiles { dir, prefix } = names.clone();
            spawn(archives::run(member, kept.clone(), move |folder| dir.join(format!("{prefix}{folder}"))));
        }
        let mut next_extra = Instant::now();
        let mut extra_pauses = Backoff::new(EXTRA_PAUSE, RETRY);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // Read the setting each time, because it can change meanwhile.
            let interval = settings.backup_interval();
            let begun = Instant::now();
            let is_due = begun >= rhythm.due(interval) || metrics.backups.is_requested();
            if !is_due && (begun < next_extra || !kept.lock().needs_backup) {
                continue;
            }
            if begun > next_extra + RETRY {
                extra_pauses.reset();
            }
            let is_extra = !is_due && rhythm.last.is_some();
            if !is_extra {
                rhythm.begin(begun, interval);
            }
            metrics.backups.begun();
            let taken = take(&group, member.as_deref(), (&names, is_extra), &settings, &*env).await;
            list(names.clone(), kept.clone()).await;
            if is_extra || taken.is_err() {
                next_extra = Instant::now() + extra_pauses.next_pause();
            } else {
                next_extra = begun;
                extra_pauses.reset();
            }
            match taken {
                Ok((path, facts)) => {
                    let took_ms = begun.elapsed().as_millis() as u64;
                    tracing::info!(file = %path.display(), facts.keys, facts.bytes, facts.index, took_ms,
                        "backup written and verified");
                    metrics.backups.done(env.wall_ms() / 1000, facts.bytes, begun.elapsed());
                }
                Err(error) => {
                    tracing::error!("backup failed, retrying later: {}", with_causes(&error));
                    metrics.backups.failed();
                    if !is_extra {
                        rhythm.failed = Some(Instant::now());
                    }
                }
            }
        }
    });
}

/// Computes when the next backup is due.
struct Schedule {
    started: Instant,
    /// This member's share of [`SPREAD`].
    share: f64,
    /// Due time of the last backup that was started.
    last: Option<Instant>,
    /// Time of its failure, if it failed.
    failed: Option<Instant>,
}

impl Schedule {
    /// After a restart the schedule continues from the age of the last file.
    fn new(member: u64, started: Instant, age: Option<Duration>) -> Self {
        // Multiples of the golden ratio spread any number of consecutive ids evenly.
        let share = (member as f64 * 0.618_033_988_75).fract();
        Self { started, share, last: age.and_then(|age| started.checked_sub(age)), failed: None }
    }

    fn due(&self, interval: Duration) -> Instant {
        if let Some(failed) = self.failed {
            return failed + interval.min(RETRY);
        }
        let first = self.started + SPREAD.min(interval / 4).mul_f64(self.share);
        self.last.map_or(first, |last| first.max(last + interval))
    }

    /// Records the start of a backup. The next one is due an interval after this one was due, unless that is long ago:
    /// polling delays must not add up.
    fn begin(&mut self, now: Instant, interval: Duration) {
        let due = self.due(interval);
        self.last = Some(if due <= now && now - due < 2 * POLL_INTERVAL { due } else { now });
        self.failed = None;
    }
}

/// The backup files of one member.
#[derive(Clone)]
struct BackupFiles {
    dir: PathBuf,
    prefix: String,
}

impl BackupFiles {
    fn new(group: &Group, dir: PathBuf) -> Self {
        let group_id: String = group.cluster().to_string().chars().take(8).collect();
        Self { dir, prefix: format!("quorate-{group_id}-m{}-", group.member_id()) }
    }

    fn path(&self, taken_ms: u64, is_extra: bool, index: u64) -> PathBuf {
        let when: String = utc(taken_ms).chars().filter(|c| !matches!(c, '-' | ':')).collect();
        self.dir.join(format!("{}{when}{}-{index}.backup", self.prefix, if is_extra { EXTRA } else { "" }))
    }

    /// Names and paths of this member's backup files.
    fn ours(&self) -> impl Iterator<Item = (String, PathBuf)> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let named = entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())));
        named.filter(|(name, _)| name.starts_with(&self.prefix))
    }

    /// The complete backups, oldest first: ordered by log position, which only grows, because the clock in a name may
    /// have been wrong.
    fn all(&self) -> Vec<PathBuf> {
        let age = |name: &str| {
            let (when, index) = name.strip_prefix(&self.prefix)?.strip_suffix(".backup")?.rsplit_once('-')?;
            Some((index.parse::<u64>().ok()?, when.to_owned()))
        };
        let mut found: Vec<_> = self.ours().filter_map(|(name, path)| Some((age(&name)?, path))).collect();
        found.sort();
        found.into_iter().map(|(_, path)| path).collect()
    }

    /// The positions of all backups, and whether all could be read. Blocks.
    fn starts(&self) -> (Starts, bool) {
        let (found, mut starts): (Vec<_>, _) =
            (self.all().iter().map(|path| positions_of(path)).collect(), Starts::new());
        let is_complete = !found.is_empty() && found.iter().all(Option::is_some);
        for (folder, start) in found.into_iter().flatten().flatten() {
            starts.entry(folder).or_default().push(start);
        }
        (starts, is_complete)
    }

    /// Removes the positions of deleted backups, and those of the `idle` folders that continue no backup.
    fn remove_unused(&self, idle: &[String]) {
        let (starts, is_complete) = self.starts();
        for (name, path) in self.ours().filter(|_| is_complete) {
            let folder = name[self.prefix.len()..].to_owned();
            let removed = if path.extension() == Some(POSITIONS.as_ref()) && !path.with_extension("backup").exists() {
                fs::remove_file(&path)
            } else if idle.contains(&folder) && !starts.contains_key(&folder) {
                tracing::info!(dir = %path.display(), "deleting changes that continue no backup");
                fs::remove_dir_all(&path)
            } else {
                continue;
            };
            if let Err(error) = removed {
                tracing::warn!(path = %path.display(), %error, "cannot delete what belongs to an old backup");
            }
        }
    }

    /// Age of the newest regular backup.
    fn age_of_newest(&self) -> Option<Duration> {
        self.all().iter().rfind(|path| !is_extra(path))?.metadata().ok()?.modified().ok()?.elapsed().ok()
    }

    /// Removes incomplete files.
    fn remove_parts(&self) {
        self.ours().filter(|(name, _)| name.ends_with(".part")).for_each(|(_, path)| remove(&path));
    }

    /// Removes all but the newest `keep` regular backups, and each archive's newest extra ones after the first of those. Always keeps
    /// `just`, the one just written.
    fn retain(&self, keep: usize, just: &Path) {
        let (mut all, mut seen) = (Vec::new(), BTreeSet::new());
        for path in self.all().into_iter().filter(|path| path != just).chain([just.to_owned()]) {
            // An extra backup belongs to the archives in which it is the first of a series. Without one, it follows a gap.
            let mut owners = positions_of(&path).unwrap_or_default();
            owners.retain(|folder, start| seen.insert((folder.clone(), start.series)));
            all.push((path, if owners.is_empty() { vec![String::new()] } else { owners.into_keys().collect() }));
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
    }
}

/// A backup's position in each archive. `None` if they cannot be read.
fn positions_of(path: &Path) -> Option<BTreeMap<String, Start>> {
    match fs::read(path.with_extension(POSITIONS)) {
        // Earlier releases wrote no such file, and archived only `default`.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let start = Start::of(Reader::open(fs::File::open(path).ok()?).ok()?.head());
            Some(BTreeMap::from_iter(start.map(|start| (CHANGES.to_owned(), start))))
        }
        json => serde_json::from_slice(&json.ok()?).ok(),
    }
}

fn is_extra(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().contains(EXTRA))
}

fn remove(path: &Path) {
    match fs::remove_file(path) {
        Ok(()) => tracing::info!(file = %path.display(), "deleted an old backup"),
        Err(error) => tracing::warn!(file = %path.display(), %error, "cannot delete an old backup"),
    }
}

async fn take(
    group: &Group,
    member: Option<&Member>,
    (names, is_extra): (&BackupFiles, bool),
    settings: &Settings,
    env: &dyn Env,
) -> anyhow::Result<(PathBuf, Facts)> {
    let tenants = || member.into_iter().flat_map(|member| member.tenants.all());
    let folders = tenants().filter_map(|tenant| Some((tenant.name().to_owned(), folder_of(&tenant)?))).collect();
    let cut = match member {
        Some(member) => ClusterCut::of_member(member).await?,
        None => None,
    };
    let cut = match cut {
        Some(cut) => cut,
        None => ClusterCut::alone(group.capture(None, TIMEOUT).await?)?,
    };
    let (taken_ms, keep) = (env.wall_ms(), settings.backup_keep());
    let path = names.path(taken_ms, is_extra, cut.main.index);
    let source = cut.into_source(*group.cluster().as_bytes(), group.member_id(), taken_ms);
    let (job_names, job_path) = (names.clone(), path.clone());
    let write = move || anyhow::Ok((job_names.starts().0, write(&job_names, &job_path, source, &folders, keep)?));
    let (mut idle, facts) = tokio::task::spawn_blocking(write).await??;
    for folder in tenants().filter(|tenant| has_change_log(tenant)).filter_map(|tenant| folder_of(&tenant)) {
        idle.remove(&folder);
    }
    let names = names.clone();
    blocking(move || names.remove_unused(&Vec::from_iter(idle.into_keys()))).await?;
    Ok((path, facts))
}

/// Writes a backup. `folders` has the archive of each tenant. Blocks.
fn write(
    names: &BackupFiles,
    path: &Path,
    source: Source,
    folders: &BTreeMap<String, String>,
    keep: usize,
) -> anyhow::Result<Facts> {
    fs::create_dir_all(&names.dir).with_context(|| format!("cannot create {}", names.dir.display()))?;
    names.remove_parts();
    let saved = save(path, Paced(source.into_read()), |_, _, _| ())?;
    let starts = BTreeMap::from_iter(saved.starts.iter().filter_map(|(name, start)| Some((folders.get(name)?, start))));
    if !starts.is_empty() {
        let (path, json) = (path.with_extension(POSITIONS), serde_json::to_vec(&starts)?);
        let written = fs::File::create(&path).and_then(|mut file| file.write_all(&json).and_then(|()| file.sync_all()));
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    // An existing file of this name has the same member, position and second.
    let facts = saved.commit(Existing::Replaced)?;
    names.retain(keep, path);
    if !path.is_file() {
        bail!("{} disappeared after it was written: check what else deletes files in this directory", path.display());
    }
    Ok(facts)
}

/// Sleeps half of the time, to leave resources for the member's clients.
struct Paced<R>(R);

impl<R: Read> Read for Paced<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let begun = Instant::now();
        let read = self.0.read(buffer);
        std::thread::sleep(begun.elapsed());
        read
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIX: &str = "quorate-abcd0123-m2-";

    fn left(names: &BackupFiles) -> Vec<String> {
        names.all().iter().map(|path| path.file_name().unwrap().to_string_lossy().into()).collect()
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
        names.retain(2, &names.path(4_000_000, false, 8));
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
        assert_eq!(names.all().last(), Some(&just));
        names.retain(2, &just);
        assert_eq!(names.all(), [names.path(in_2036 + 99_000, false, 99), just]);
        // The latest backup stays, whatever the names say.
        let just = names.path(1_763_697_402_000, false, 1);
        fs::write(&just, "x").unwrap();
        names.retain(1, &just);
        assert_eq!(names.all(), [just]);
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
            names.retain(2, &path(index));
            names.remove_unused(&[folder.to_owned()]);
            assert_eq!(names.all(), Vec::from_iter(kept.iter().copied().map(path)));
            assert_eq!((archive.exists(), names.ours().count()), (index < 7, 2 * kept.len() + usize::from(index < 7)));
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
            names.retain(1, &path(index));
        }
        assert_eq!(names.all(), [1, 4, 5].map(path));
    }

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn the_schedule_does_not_drift_and_follows_the_setting() {
        let start = Instant::now() + 100 * HOUR;
        let mut rhythm = Schedule::new(1, start, Some(HOUR));
        let due = start + 23 * HOUR;
        assert_eq!(rhythm.due(24 * HOUR), due);
        // Late polling and a slow backup do not shift the schedule.
        rhythm.begin(due + POLL_INTERVAL, 24 * HOUR);
        assert_eq!(rhythm.due(24 * HOUR), due + 24 * HOUR);
        assert_eq!(rhythm.due(HOUR), due + HOUR, "a new interval counts from the same beginning");
        // A very late backup starts a new schedule.
        rhythm.begin(due + 30 * HOUR, 24 * HOUR);
        assert_eq!(rhythm.due(24 * HOUR), due + 54 * HOUR);
        rhythm.failed = Some(due + 31 * HOUR);
        assert_eq!(rhythm.due(24 * HOUR), due + 31 * HOUR + RETRY);
    }

    #[test]
    fn first_backups_of_several_members_are_spread() {
        let start = Instant::now();
        let first = |member| Schedule::new(member, start, None).due(24 * HOUR).duration_since(start);
        let mut firsts: Vec<Duration> = (1..=5).map(first).collect();
        firsts.sort();
        assert!(firsts.windows(2).all(|pair| pair[1] - pair[0] > SPREAD / 12), "{firsts:?}");
        assert!(firsts[4] < SPREAD);
    }
}
