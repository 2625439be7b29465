//! Periodic backups that a member writes to a directory or a store. Failures are reported and retried, and never affect
//! clients.
//!
//! An *extra* backup gives an archive or a history its start. Tenants can cause those, so they neither displace nor
//! delay the regular ones.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::errors::with_causes;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::backups::BackupJob;
use quorate_raft::{Backoff, Group, blocking, spawn};

use super::archives::{self, Kept, folder_of, has_change_log};
use super::context::Context;
use super::inventory::Inventory;
use super::names::{BackupFiles, BackupKind, BackupName};
use super::peer_changes::latest_index;
use super::report::Reporter;
use super::retention::Retention;
use super::rhythm::{POLL_INTERVAL, RETRY, Rhythm};
use super::stall::Progress;
use super::take::{Order, take};
use super::turn::{self, STORE_POLL_INTERVAL, note_backup};
use crate::objects::{self, is_url};
use crate::packing::Packing;
use crate::tenant::Tenant;

/// The pause after an extra backup. It doubles with each one up to [`RETRY`], and starts again after that long without
/// a need.
const EXTRA_PAUSE: Duration = Duration::from_secs(5);
/// How long the first backup of a turn waits until the history is verified. Without a leader, it cannot be.
const VERIFY_WITHIN: Duration = Duration::from_secs(20);

/// Takes backups according to the settings for the rest of the process.
pub fn start(group: Group, settings: Settings, env: Arc<dyn Env>, metrics: Arc<Metrics>) {
    Context { group, member: None, settings, env, metrics }.start();
}

/// Like [`start`], for all tenants of a member. Keeps their changes since the oldest backup beside them.
pub fn start_for_cluster(default: &Arc<Tenant>) {
    let member = default.member();
    let Some(meta) = member.meta() else { return };

    let context = Context {
        group: meta.group().clone(),
        member: Some(member.clone()),
        settings: member.settings.clone(),
        env: member.env.clone(),
        metrics: member.metrics.clone(),
    };
    context.start();
}

impl Context {
    /// Starts the tasks: the schedule, the archives, and for a store the taking of turns.
    fn start(self) {
        let Some(dir) = self.settings.backup_dir() else { return };

        spawn(async move {
            let since_s = self.env.wall_ms() / 1000;
            self.metrics.backups.set_schedule(since_s, self.settings.backup_interval());
            let files = BackupFiles::new(&self.group, self.locate(dir).await);

            let has_turn = Arc::new(AtomicBool::new(!files.is_in_store()));
            if files.is_in_store() {
                spawn(turn::share(self.clone(), files.clone(), has_turn.clone()));
            }
            let kept = Arc::<Mutex<Kept>>::default();
            if let Some(member) = self.member.clone() {
                spawn(archives::run(member, files.clone(), kept.clone()));
            }
            Schedule::new(self, files, kept).run(&has_turn, since_s).await;
        });
    }

    /// The folder that `backup-dir` means.
    async fn locate(&self, dir: PathBuf) -> PathBuf {
        // A member with data only warns about another scheme, and keeps the local folder that earlier releases have
        // made of it.
        if is_url(&dir) && !dir.to_string_lossy().to_lowercase().starts_with("s3:") {
            return Path::new(".").join(dir);
        }

        let reporter = Reporter::new(BackupJob::Store, &dir, &self.metrics);
        let mut backoff = Backoff::new(Duration::from_secs(1), STORE_POLL_INTERVAL);
        loop {
            let given = dir.clone();
            let ask = async { blocking(move || objects::accepted_spelling(&given)).await.flatten() };
            if let Some(dir) = reporter.round(&Progress::new(), ask).await {
                return dir;
            }
            backoff.pause().await;
        }
    }
}

/// The task that takes the backups.
struct Schedule {
    context: Context,
    files: BackupFiles,
    kept: Arc<Mutex<Kept>>,
    /// Each round sets it before it writes a backup.
    packing: Packing,
    inventory: Inventory,
    rhythm: Rhythm,
    /// When this member has got the turn, and read the backups.
    turn_began: Instant,
    next_extra: Instant,
    extra_pauses: Backoff,
    /// An unusable key is not reported before this time. At a start, the feature level needs a moment to rise.
    next_key_report: Instant,
    progress: Progress,
    key: Reporter,
    listings: Reporter,
    backups: Reporter,
    retention: Reporter,
}

impl Schedule {
    fn new(context: Context, files: BackupFiles, kept: Arc<Mutex<Kept>>) -> Self {
        let now = Instant::now();
        let reporter = |job| Reporter::new(job, &files.dir, &context.metrics);
        Self {
            key: reporter(BackupJob::Key),
            listings: reporter(BackupJob::Listing),
            backups: reporter(BackupJob::Backup),
            retention: reporter(BackupJob::Retention),
            context,
            files,
            kept,
            packing: Packing::PLAIN,
            inventory: Inventory::default(),
            rhythm: Rhythm::new(0, now, None),
            turn_began: now,
            next_extra: now,
            extra_pauses: Backoff::new(EXTRA_PAUSE, RETRY),
            next_key_report: now + STORE_POLL_INTERVAL,
            progress: Progress::new(),
        }
    }

    async fn run(mut self, has_turn: &AtomicBool, since_s: u64) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // Read the setting each time, because it can change meanwhile.
            let interval = self.context.settings.backup_interval();
            self.context.metrics.backups.set_schedule(since_s, interval);

            if !self.context.is_level_known() || !self.update_packing().await {
                self.leave_turn();
                continue;
            }

            // An operator can ask any member for a backup, also one that does not have the turn.
            let has_turn = has_turn.load(Relaxed);
            let is_requested = self.context.metrics.backups.is_requested();
            if !has_turn {
                self.leave_turn();
                if !is_requested {
                    continue;
                }
            }

            // Without a listing, the history and the time of the last backup are unknown.
            if !self.kept.lock().has_turn {
                if !self.list().await {
                    tokio::time::sleep(STORE_POLL_INTERVAL.min(interval)).await;
                    continue;
                }
                if has_turn {
                    self.begin_turn();
                }
            }

            // A backup must not get the name of a history that the cluster has left.
            let is_verified = self.verify_history().await && self.are_archives_verified();
            if has_turn && !is_verified && self.turn_began.elapsed() < VERIFY_WITHIN {
                continue;
            }

            let now = Instant::now();
            if is_requested || now >= self.rhythm.due(interval) {
                self.back_up(BackupKind::Regular, interval).await;
            } else if now >= self.next_extra && self.needs_extra() {
                let is_first = self.rhythm.last.is_none();
                self.back_up(if is_first { BackupKind::Regular } else { BackupKind::Extra }, interval).await;
            }
        }
    }

    /// Follows the settings, the key file and the feature level. Returns false if this member must write nothing.
    async fn update_packing(&mut self) -> bool {
        let packing = self.key.watch(&self.progress, self.context.packing()).await;
        match packing {
            Ok(packing) => {
                self.key.clear();
                if !packing.has_keys_of(&self.packing) {
                    // Other keys may not open the known backups, so this round reads them all again.
                    self.inventory = Inventory::default();
                    self.kept.lock().has_turn = false;
                }
                self.kept.lock().packing = Some(packing.clone());
                self.packing = packing;
                true
            }
            Err(error) => {
                if Instant::now() >= self.next_key_report {
                    self.key.failed(error);
                    self.next_key_report = Instant::now() + STORE_POLL_INTERVAL;
                }
                false
            }
        }
    }

    fn begin_turn(&mut self) {
        // Only one member of a store takes backups, so there is nothing to spread.
        let place = if self.files.is_in_store() { 0 } else { self.context.group.member_id() };
        self.turn_began = Instant::now();
        self.rhythm = Rhythm::new(place, self.turn_began, self.inventory.age_of_newest_regular());
        self.kept.lock().has_turn = true;
    }

    /// Stops the archives, and leaves the reports about the store's content to the member that has the turn.
    fn leave_turn(&self) {
        *self.kept.lock() = Kept::default();
        self.listings.clear();
        self.retention.clear();
        self.context.metrics.backups.set_unreadable(None);
    }

    /// Updates the inventory. Returns false if the folder cannot be read.
    async fn list(&mut self) -> bool {
        let known = self.inventory.clone();
        let files = self.files.clone();
        let progress = self.progress.clone();
        let listing = async { blocking(move || known.refreshed(&files, &progress)).await.flatten() };
        let Some(inventory) = self.listings.round(&self.progress, listing).await else { return false };

        self.set_inventory(inventory);
        true
    }

    /// Passes the backups on to the metrics and to the archives.
    fn set_inventory(&mut self, inventory: Inventory) {
        let metrics = &self.context.metrics;
        let warning = inventory.warning();
        if let Some(warning) = warning.as_ref().filter(|_| warning != self.inventory.warning()) {
            tracing::warn!("{warning}");
        }
        metrics.backups.set_unreadable(warning);
        if let Some((_, newest)) = inventory.newest() {
            note_backup(&newest.entry, metrics);
        }

        let starts = Arc::new(inventory.starts());
        let mut kept = self.kept.lock();
        kept.history = kept.history.max(inventory.history());
        kept.starts = starts;
        kept.needs_backup = false;
        self.inventory = inventory;
    }

    /// Begins a new history if the log ends before the newest backup. Returns false if only a leader can tell, and none
    /// does.
    async fn verify_history(&self) -> bool {
        let group = &self.context.group;
        let Some((newest, _)) = self.inventory.newest() else { return true };
        if newest.history < self.kept.lock().history || group.applied_index() >= Some(newest.index) {
            return true;
        }

        // This member may merely lag.
        let Some(latest) = latest_index(group).await else { return false };
        if latest < newest.index {
            self.kept.lock().leave_history(newest.history);
        }
        true
    }

    fn are_archives_verified(&self) -> bool {
        let kept = self.kept.lock();
        kept.is_verified || kept.starts.by_folder.is_empty() || self.context.member.is_none()
    }

    fn needs_extra(&self) -> bool {
        let kept = self.kept.lock();
        kept.needs_backup || kept.history > self.inventory.history()
    }

    /// Takes a backup, and then removes old ones.
    async fn back_up(&mut self, kind: BackupKind, interval: Duration) {
        let begun = Instant::now();
        if begun > self.next_extra + RETRY {
            self.extra_pauses.reset();
        }
        if kind == BackupKind::Regular {
            self.rhythm.begin(begun, interval);
        }
        self.context.metrics.backups.begun();

        // The remains of an interrupted backup may take the space that this one needs.
        let files = self.files.clone();
        let remove_parts = blocking(move || objects::remove_parts(&files.dir, &files.prefix));
        let removed_parts = self.backups.watch(&self.progress, remove_parts).await.flatten();

        let taken = self.write(kind).await;
        match (kind, &taken) {
            (BackupKind::Regular, Some(_)) => {
                self.next_extra = begun;
                self.extra_pauses.reset();
            }
            (BackupKind::Regular, None) => {
                self.next_extra = Instant::now() + self.extra_pauses.next_pause();
                self.rhythm.failed = Some(Instant::now());
            }
            (BackupKind::Extra, _) => self.next_extra = Instant::now() + self.extra_pauses.next_pause(),
        }

        let Some(name) = taken else { return };
        if self.list().await {
            self.retain(name, removed_parts).await;
        } else {
            // The next round lists the backups first.
            self.kept.lock().has_turn = false;
        }
    }

    /// Writes a backup, and reports the outcome. Returns `None` if it has failed.
    async fn write(&self, kind: BackupKind) -> Option<BackupName> {
        let Context { group, member, env, metrics, .. } = &self.context;
        let begun = Instant::now();
        let history = self.kept.lock().history;
        let order = Order { files: &self.files, history, kind, packing: &self.packing, progress: &self.progress };

        let work = async { take(order, group, member.as_deref(), &**env).await.map_err(|error| with_causes(&error)) };
        let Some((name, facts)) = self.backups.round(&self.progress, work).await else {
            metrics.backups.ended();
            return None;
        };

        let file = self.files.path(&name);
        let took_ms = begun.elapsed().as_millis() as u64;
        tracing::info!(file = %file.display(), facts.keys, facts.bytes, facts.index, took_ms, "backup written and verified");
        metrics.backups.done(env.wall_ms() / 1000, facts.bytes, begun.elapsed());
        Some(name)
    }

    /// Runs retention after the backup `just`, and reports it together with the removal of incomplete backups.
    async fn retain(&mut self, just: BackupName, removed_parts: io::Result<()>) {
        let retention = Retention {
            files: self.files.clone(),
            keep: self.context.settings.backup_keep(),
            just,
            active: self.active_archives(),
            progress: self.progress.clone(),
        };
        let mut inventory = self.inventory.clone();
        let mut remaining = None;

        let work = async {
            let (outcome, inventory) = blocking(move || (retention.run(&mut inventory), inventory)).await?;
            remaining = Some(inventory);
            outcome.and(removed_parts.map_err(|error| io::Error::other(format!("incomplete backups: {error}"))))
        };
        self.retention.round(&self.progress, work).await;

        if let Some(inventory) = remaining {
            self.set_inventory(inventory);
        }
    }

    fn active_archives(&self) -> BTreeSet<String> {
        let history = self.kept.lock().history;
        let tenants = self.context.member.iter().flat_map(|member| member.tenants.all());
        tenants.filter(|tenant| has_change_log(tenant)).filter_map(|tenant| folder_of(&tenant, history)).collect()
    }
}
