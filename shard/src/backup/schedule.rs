//! Periodic backups that a member writes to a directory or a store. Failures are logged, counted and retried, and never affect clients.
//!
//! An *extra* backup gives an archive its start. Tenants can cause those, so they neither displace nor delay the regular ones.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, bail};
use parking_lot::Mutex;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::errors::with_causes;
use quorate_common::metrics::Metrics;
use quorate_raft::{Backoff, Group, Throttle, blocking, spawn};

use super::archives::{self, Kept, folder_of, has_change_log};
use super::retention::{BackupFiles, POSITIONS, is_extra};
use super::turn::Turn;
use super::{ClusterCut, Existing, Facts, Source, save};
use crate::member::Member;
use crate::objects::{self, is_url};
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
/// How often a member looks at a shared store, unless backups are more frequent.
const LOOK_EVERY: Duration = Duration::from_secs(10);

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
    // A member with data only warns about another scheme, and keeps the local folder that earlier releases have made of it.
    let is_foreign = is_url(&dir) && !dir.to_string_lossy().to_lowercase().starts_with("s3:");
    let names = BackupFiles::new(&group, if is_foreign { Path::new(".").join(dir) } else { dir });
    let (kept, has_turn) = (Arc::<Mutex<Kept>>::default(), Arc::new(AtomicBool::new(!is_url(&names.dir))));
    if is_url(&names.dir) {
        spawn(share(group.clone(), names.clone(), has_turn.clone(), settings.clone(), env.clone(), metrics.clone()));
    }
    if let Some(member) = member.clone() {
        let names = names.clone();
        spawn(archives::run(member, kept.clone(), move |folder| names.named(folder)));
    }

    spawn(async move {
        // Only one member of a store takes backups, so there is nothing to spread.
        let place = if is_url(&names.dir) { 0 } else { group.member_id() };
        let mut rhythm = Schedule::new(place, Instant::now(), None);
        let since_s = env.wall_ms() / 1000;
        let mut next_extra = Instant::now();
        let mut extra_pauses = Backoff::new(EXTRA_PAUSE, RETRY);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // Read the setting each time, because it can change meanwhile.
            let interval = settings.backup_interval();
            metrics.backups.set_schedule(since_s, interval);
            if !has_turn.load(Relaxed) {
                *kept.lock() = Kept::default();
            } else if !kept.lock().has_turn {
                let Ok(age) = look(&names, &kept, &metrics).await else {
                    tokio::time::sleep(LOOK_EVERY.min(interval)).await;
                    continue;
                };
                rhythm = Schedule::new(place, Instant::now(), age);
                kept.lock().has_turn = true;
            }

            let begun = Instant::now();
            let is_due = begun >= rhythm.due(interval) && kept.lock().has_turn || metrics.backups.is_requested();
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
            if look(&names, &kept, &metrics).await.is_err() {
                *kept.lock() = Kept::default();
            }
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

/// Reads the positions of the backups, and returns the age of the newest regular one.
async fn look(files: &BackupFiles, kept: &Mutex<Kept>, metrics: &Arc<Metrics>) -> io::Result<Option<Duration>> {
    let (files, metrics) = (files.clone(), metrics.clone());
    let (age, (starts, _)) =
        blocking(move || io::Result::Ok((note_newest(&files, &metrics)?, files.starts()?))).await??;
    let mut kept = kept.lock();
    (kept.starts, kept.needs_backup) = (starts.into(), false);
    Ok(age)
}

/// Reports the newest backup in the metrics, and returns the age of the newest regular one. Blocks.
fn note_newest(files: &BackupFiles, metrics: &Metrics) -> io::Result<Option<Duration>> {
    let backups = files.entries()?;
    if let Some((newest, written)) = backups.last().and_then(|last| Some((last, last.modified?))) {
        metrics.backups.found(written.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(), newest.bytes);
    }
    let regular = backups.iter().rfind(|backup| !is_extra(backup.name.as_ref()));
    Ok(regular.and_then(|backup| backup.modified?.elapsed().ok()))
}

/// Keeps finding out whether it is this member's turn in a store.
async fn share(
    group: Group,
    files: BackupFiles,
    has_turn: Arc<AtomicBool>,
    settings: Settings,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
) {
    let (mut turn, mut failures) = (Turn::new(files.named("turn"), group.member_id()), Throttle::default());
    loop {
        // A member whose backups fail lets another one try.
        let is_fit = group.leader().is_some() && !(has_turn.load(Relaxed) && metrics.backups.last_failed());
        let (mut next, job_files, job_metrics, now_ms) = (turn.clone(), files.clone(), metrics.clone(), env.wall_ms());
        let step = move || {
            note_newest(&job_files, &job_metrics)?;
            let is_mine = next.look()?;
            if is_fit {
                next.claim(now_ms)?;
            }
            Ok((next, is_mine))
        };

        match blocking(step).await.flatten() {
            Ok((next, is_mine)) => {
                turn = next;
                if !has_turn.swap(is_mine, Relaxed) && is_mine {
                    tracing::info!(store = %files.dir.display(), "this member takes the cluster's backups");
                }
                metrics.backups.set_outage(None);
            }
            Err(error) => {
                let text = format!("cannot use {} for backups: {error}", files.dir.display());
                if failures.is_due(error.kind()) {
                    tracing::error!("{text}");
                }
                metrics.backups.set_outage(Some(text));
            }
        }
        tokio::time::sleep(LOOK_EVERY.min(settings.backup_interval())).await;
    }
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
    let write = move || anyhow::Ok((job_names.starts()?.0, write(&job_names, &job_path, source, &folders)?));
    let (mut idle, facts) = tokio::task::spawn_blocking(write).await??;
    for folder in tenants().filter(|tenant| has_change_log(tenant)).filter_map(|tenant| folder_of(&tenant)) {
        idle.remove(&folder);
    }
    let (names, just) = (names.clone(), path.clone());
    let clean = move || names.retain(keep, &just).and_then(|()| names.remove_unused(&Vec::from_iter(idle.into_keys())));
    if let Err(error) = blocking(clean).await? {
        tracing::warn!(%error, "cannot delete what belongs to old backups");
    }
    Ok((path, facts))
}

/// Writes a backup. `folders` has the archive of each tenant. Blocks.
fn write(
    names: &BackupFiles,
    path: &Path,
    source: Source,
    folders: &BTreeMap<String, String>,
) -> anyhow::Result<Facts> {
    if !is_url(path) {
        fs::create_dir_all(&names.dir).with_context(|| format!("cannot create {}", names.dir.display()))?;
    }
    names.remove_parts();
    let saved = save(path, Paced(source.into_read()), |_, _, _| ())?;
    let starts = BTreeMap::from_iter(saved.starts.iter().filter_map(|(name, start)| Some((folders.get(name)?, start))));
    if !starts.is_empty() {
        let (path, json) = (path.with_extension(POSITIONS), serde_json::to_vec(&starts)?);
        objects::write(&path, &json).with_context(|| format!("cannot write {}", path.display()))?;
    }
    // An existing file of this name has the same member, position and second.
    let facts = saved.commit(Existing::Replaced)?;
    if !objects::exists(path)? {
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
