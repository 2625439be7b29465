//! Periodic backups that a member writes to a directory, and the removal of old ones.
//!
//! Failures are logged, counted and retried, and never affect clients. Only files of this member and group, recognised
//! by their names, are removed, and never the one just written. Backups are ordered by log position and not by time,
//! because the clock may have been wrong.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::errors::with_causes;
use quorate_common::metrics::Metrics;
use quorate_raft::{Group, spawn};

use super::archive::archive;
use super::{ClusterCut, Existing, Facts, Source, save, utc};
use crate::member::Member;
use crate::shard::changes::ChangeLog;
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

/// Takes backups according to the settings for the rest of the process.
pub fn start(group: Group, settings: Settings, env: Arc<dyn Env>, metrics: Arc<Metrics>) {
    run(group, Arc::default(), None, settings, env, metrics);
}

/// The same for all tenants of a member. Keeps the changes of `default` since the oldest backup beside them.
pub fn start_for_cluster(default: &Arc<Tenant>) {
    let member = default.member();
    let Some(meta) = member.meta() else { return };
    let (settings, env, metrics) = (member.settings.clone(), member.env.clone(), member.metrics.clone());
    run(meta.group().clone(), meta.engine().changes().clone(), Some(member.clone()), settings, env, metrics);
}

fn run(
    group: Group,
    changes: Arc<ChangeLog>,
    member: Option<Arc<Member>>,
    settings: Settings,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
) {
    let Some(dir) = settings.backup_dir() else { return };
    spawn(async move {
        let names = BackupFiles::new(&group, dir);
        let mut rhythm = Schedule::new(group.member_id(), Instant::now(), names.age_of_newest());
        let (gap, files) = (Arc::new(AtomicBool::new(false)), names.clone());
        let oldest = move || files.indexed().first().map_or(0, |(index, _)| *index);
        spawn(archive(changes, names.dir.join(format!("{}changes", names.prefix)), gap.clone(), oldest));
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // Read the setting each time, because it can change meanwhile.
            let interval = settings.backup_interval();
            let begun = Instant::now();
            // After a failure, the retry is due anyway.
            let closes_gap = gap.swap(false, Ordering::SeqCst) && rhythm.failed.is_none();
            if begun < rhythm.due(interval) && !closes_gap && !metrics.backups.is_requested() {
                continue;
            }
            rhythm.begin(begun, interval);
            metrics.backups.begun();
            match take(&group, member.as_deref(), &names, &settings, &*env).await {
                Ok((path, facts)) => {
                    let took_ms = begun.elapsed().as_millis() as u64;
                    tracing::info!(file = %path.display(), facts.keys, facts.bytes, facts.index, took_ms,
                        "backup written and verified");
                    metrics.backups.done(env.wall_ms() / 1000, facts.bytes, begun.elapsed());
                }
                Err(error) => {
                    tracing::error!("backup failed, retrying later: {}", with_causes(&error));
                    metrics.backups.failed();
                    rhythm.failed = Some(Instant::now());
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

    fn path(&self, taken_ms: u64, index: u64) -> PathBuf {
        let when: String = utc(taken_ms).chars().filter(|c| !matches!(c, '-' | ':')).collect();
        self.dir.join(format!("{}{when}-{index}.backup", self.prefix))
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
        self.indexed().into_iter().map(|(_, path)| path).collect()
    }

    /// The same, each with its log index.
    fn indexed(&self) -> Vec<(u64, PathBuf)> {
        let age = |name: &str| {
            let (when, index) = name.strip_prefix(&self.prefix)?.strip_suffix(".backup")?.rsplit_once('-')?;
            Some((index.parse::<u64>().ok()?, when.to_owned()))
        };
        let mut found: Vec<_> = self.ours().filter_map(|(name, path)| Some((age(&name)?, path))).collect();
        found.sort();
        found.into_iter().map(|((index, _), path)| (index, path)).collect()
    }

    /// Age of the newest backup.
    fn age_of_newest(&self) -> Option<Duration> {
        self.all().last()?.metadata().ok()?.modified().ok()?.elapsed().ok()
    }

    /// Removes incomplete files.
    fn remove_parts(&self) {
        self.ours().filter(|(name, _)| name.ends_with(".part")).for_each(|(_, path)| remove(&path));
    }

    /// Removes all but the newest `keep` backups. Always keeps `just`, the one just written.
    fn retain(&self, keep: usize, just: &Path) {
        let mut others = self.all();
        others.retain(|path| path != just);
        let old = &others[..others.len().saturating_sub(keep.saturating_sub(1))];
        old.iter().for_each(|path| remove(path));
    }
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
    names: &BackupFiles,
    settings: &Settings,
    env: &dyn Env,
) -> anyhow::Result<(PathBuf, Facts)> {
    let cut = match member {
        Some(member) => ClusterCut::of_member(member).await?,
        None => None,
    };
    let cut = match cut {
        Some(cut) => cut,
        None => ClusterCut::alone(group.capture(None, TIMEOUT).await?)?,
    };
    let (taken_ms, keep) = (env.wall_ms(), settings.backup_keep());
    let path = names.path(taken_ms, cut.main.index);
    let source = cut.into_source(*group.cluster().as_bytes(), group.member_id(), taken_ms);
    let (job_names, job_path) = (names.clone(), path.clone());
    let facts = tokio::task::spawn_blocking(move || write(&job_names, &job_path, source, keep)).await??;
    Ok((path, facts))
}

/// Writes a backup. Blocks.
fn write(names: &BackupFiles, path: &Path, source: Source, keep: usize) -> anyhow::Result<Facts> {
    fs::create_dir_all(&names.dir).with_context(|| format!("cannot create {}", names.dir.display()))?;
    names.remove_parts();
    // An existing file of this name has the same member, position and second.
    let facts = save(path, Paced(source.into_read()), |_, _, _| ())?.commit(Existing::Replaced)?;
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
            fs::write(names.path(taken, index), "x").unwrap();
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
        names.retain(2, &names.path(4_000_000, 8));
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
            fs::write(names.path(in_2036 + index * 1000, index), "x").unwrap();
        }
        let just = names.path(1_763_697_401_000, 100);
        fs::write(&just, "x").unwrap();
        assert_eq!(names.all().last(), Some(&just));
        names.retain(2, &just);
        assert_eq!(names.all(), [names.path(in_2036 + 99_000, 99), just]);
        // The latest backup stays, whatever the names say.
        let just = names.path(1_763_697_402_000, 1);
        fs::write(&just, "x").unwrap();
        names.retain(1, &just);
        assert_eq!(names.all(), [just]);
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
