//! Runs the archives of all tenants with a change log, including those of which this member has no replica: its backups
//! have them all.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use quorate_common::metrics::backups::{ArchiveSize, BackupJob};
use quorate_keyspace::View;
use quorate_raft::blocking;

use super::archive::{Archive, Needs};
use super::inventory::Starts;
use super::names::{BackupFiles, CHANGES, FIRST_HISTORY, in_history, split_history};
use super::report::Reporter;
use super::segments::ArchiveStore;
use super::stall::Progress;
use crate::member::Member;
use crate::objects::is_url;
use crate::packing::Packing;
use crate::tenant::Tenant;

/// The pause between two rounds.
const COPY_EVERY: Duration = Duration::from_secs(1);
/// The pause with an object store, where each request costs money. `docs/backups.md` derives from both what a restore
/// can lose.
const UPLOAD_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of archives that copy at the same time.
const PARALLEL: usize = 4;
/// The archive of a tenant whose change log has a limit may take this many times that limit.
const CHANGE_LOGS: u64 = 4;
/// The default of `archive-bytes` is one of this many parts of the file system.
const DISK_PARTS: u64 = 2;
/// No archive's limit is lower, however many there are.
const LEAST_LIMIT: u64 = 1 << 20;

/// What the schedule and the archives know of each other.
pub(super) struct Kept {
    pub(super) starts: Arc<Starts>,
    /// The number of the cluster's present [history](super::history).
    pub(super) history: u32,
    /// Each archive has found the cluster in its history.
    pub(super) is_verified: bool,
    /// An archive continues none of these backups.
    pub(super) needs_backup: bool,
    /// This member writes the archives, and knows the backups.
    pub(super) has_turn: bool,
    /// `None` while this member must write nothing.
    pub(super) packing: Option<Packing>,
}

impl Default for Kept {
    fn default() -> Self {
        Self {
            starts: Arc::default(),
            history: FIRST_HISTORY,
            is_verified: false,
            needs_backup: false,
            has_turn: false,
            packing: None,
        }
    }
}

impl Kept {
    /// Begins the history after `left`, unless it has begun already.
    pub(super) fn leave_history(&mut self, left: u32) {
        if self.history == left {
            self.history = left.saturating_add(1);
            tracing::warn!(
                history = self.history,
                "the cluster has gone back to an earlier state: its backups and archives begin a new history"
            );
        }
    }
}

/// The name of a tenant's archive, without the member's prefix. It has the group, because a later tenant may have the
/// same name.
pub(super) fn folder_of(tenant: &Tenant, history: u32) -> Option<String> {
    let group = tenant.router()?.primary().group();
    let name =
        if group.is_dependent() { format!("g{}-{CHANGES}-{}", group.id(), tenant.name()) } else { CHANGES.into() };
    Some(in_history(history, &name))
}

/// Whether its change log is on.
pub(super) fn has_change_log(tenant: &Tenant) -> bool {
    tenant.router().is_some_and(|router| router.primary().engine().known(View::change_position).id != 0)
}

/// Divides `archive-bytes` among the archives.
#[derive(Default)]
struct Space {
    /// The size of all archives before their first limit. An upgrade must not delete them.
    at_start: Option<u64>,
    total: Option<u64>,
    used: u64,
    archives: u64,
    /// The sizes of the archives of earlier histories, by their folders. They never change.
    abandoned: BTreeMap<String, u64>,
}

impl Space {
    /// Follows the setting and the sizes after a round.
    async fn update(&mut self, member: &Member, sizes: &[ArchiveSize]) {
        (self.used, self.archives) = (sizes.iter().map(|size| size.bytes).sum(), sizes.len() as u64);
        self.total = member.settings.archive_bytes();
        let Some(dir) = member.settings.backup_dir().filter(|dir| !sizes.is_empty() && !is_url(dir)) else { return };

        if self.total.is_none() {
            let known = self.at_start;
            let measure = move || (known.unwrap_or_else(|| bytes_in_folders(&dir)), rustix::fs::statvfs(dir).ok());
            let Ok((at_start, disk)) = blocking(measure).await else { return };
            let bytes = disk.map(|disk| disk.f_blocks * disk.f_frsize).filter(|bytes| *bytes > 0);
            (self.at_start, self.total) = (Some(at_start), bytes.map(|bytes| (bytes / DISK_PARTS).max(at_start)));
        }
    }

    /// Measures the archives that the backups of the histories before `history` still keep.
    async fn measure_abandoned(&mut self, files: &BackupFiles, starts: &Starts, history: u32) {
        self.abandoned.retain(|folder, _| starts.by_folder.contains_key(folder));

        for folder in starts.by_folder.keys().filter(|folder| split_history(folder).0 < history) {
            if !self.abandoned.contains_key(folder) {
                // An archive that cannot be read gets its warning from retention, or from `backup list`.
                let dir = files.named(folder);
                let bytes = blocking(move || ArchiveStore::open(&dir).map(|store| store.bytes())).await.flatten();
                self.abandoned.insert(folder.clone(), bytes.unwrap_or(0));
            }
        }
    }

    /// The limit of an archive of this size: what the others leave, but at least an equal part. So the largest ones
    /// shrink.
    fn limit_of(&self, tenant: &Tenant, bytes: u64) -> u64 {
        let of_others = self.used.saturating_sub(bytes);
        // The present history matters more than the abandoned ones, so it always gets half.
        let abandoned: u64 = self.abandoned.values().sum();
        let total = self.total.map(|total| total.saturating_sub(abandoned).max(total / 2));
        let share = total.map(|total| total.saturating_sub(of_others).max(total / self.archives.max(1)));
        let own = tenant.metrics.change_log_limit().map(|limit| limit.saturating_mul(CHANGE_LOGS));
        share.into_iter().chain(own).min().unwrap_or(u64::MAX).max(LEAST_LIMIT)
    }
}

/// The size of the archives in `backup-dir`, including those of tenants that are still loading.
fn bytes_in_folders(dir: &Path) -> u64 {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries(dir).flat_map(|folder| entries(&folder.path()));
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// Logs the archives that have become nearly full. `known` has those that were so before.
fn warn_if_full(sizes: &[ArchiveSize], known: &mut BTreeSet<String>) {
    let before = std::mem::take(known);
    for (size, warning) in sizes.iter().filter_map(|size| Some((size, size.warning()?))) {
        if !before.contains(&size.tenant) {
            tracing::warn!("{warning}");
        }
        known.insert(size.tenant.clone());
    }
}

/// Whether a backup can take the tenant's state.
fn is_available(tenant: &Tenant) -> bool {
    let Some(router) = tenant.router() else { return false };
    router.groups().iter().all(|shard| shard.group().leader().is_some() && shard.engine().known(View::is_created))
}

/// Runs for the rest of the process.
pub(super) async fn run(member: Arc<Member>, files: BackupFiles, kept: Arc<Mutex<Kept>>) {
    let reporter = Reporter::new(BackupJob::Archives, &files.dir, &member.metrics);
    let pause = if files.is_in_store() { UPLOAD_EVERY } else { COPY_EVERY };
    let progress = Progress::new();
    let mut archives = Archives {
        member,
        files,
        kept,
        progress: progress.clone(),
        open: BTreeMap::new(),
        space: Space::default(),
        full: BTreeSet::new(),
    };

    loop {
        reporter.round(&progress, archives.round()).await;
        tokio::time::sleep(pause).await;
    }
}

/// The archives of a member.
struct Archives {
    member: Arc<Member>,
    files: BackupFiles,
    kept: Arc<Mutex<Kept>>,
    progress: Progress,
    /// By their folders.
    open: BTreeMap<String, Archive>,
    space: Space,
    /// The tenants whose archives are nearly full.
    full: BTreeSet<String>,
}

impl Archives {
    /// Runs a round of each archive. Returns the first failure.
    async fn round(&mut self) -> Result<(), String> {
        let (starts, history, packing) = {
            let kept = self.kept.lock();
            (kept.starts.clone(), kept.history, kept.packing.clone().filter(|_| kept.has_turn))
        };
        let has_turn = packing.is_some();
        let mut tenants = if has_turn { self.member.tenants.all() } else { Vec::new() };
        tenants.retain(|tenant| tenant.record().restoring_on.is_none());
        let are_available = has_turn && tenants.iter().all(|tenant| is_available(tenant));

        let mut rounds = Vec::new();
        let mut before = std::mem::take(&mut self.open);
        for tenant in tenants {
            let Some((router, folder)) = tenant.router().cloned().zip(folder_of(&tenant, history)) else { continue };
            let Some(packing) = &packing else { break };
            let backups = starts.by_folder.get(&folder).cloned().unwrap_or_default();
            if !has_change_log(&tenant) && backups.is_empty() {
                continue;
            }

            let new = || Archive::new(self.files.named(&folder), history, self.progress.clone());
            let mut archive = before.remove(&folder).unwrap_or_else(new);
            let limit = self.space.limit_of(&tenant, archive.bytes());
            let oldest_backup = backups.iter().map(|start| start.index).min();
            let obsolete = oldest_backup.filter(|_| !starts.has_unknown).unwrap_or(0);
            let readable = starts.readable.get(&folder).cloned().unwrap_or_default();

            let name = tenant.name().to_owned();
            rounds.push(async move {
                let needs = Needs { backups: &backups, readable: &readable, obsolete, limit_bytes: limit, packing };
                let coverage = archive.round(router.primary(), needs).await;
                (ArchiveSize { tenant: name, bytes: archive.bytes(), limit }, coverage, folder, archive)
            });
        }

        let mut gaps = Vec::new();
        let mut sizes = Vec::new();
        let mut failure = None;
        let mut needs_backup = false;
        let mut has_diverged = false;
        let mut is_verified = are_available;
        let mut rounds = stream::iter(rounds).buffered(PARALLEL);
        while let Some((size, coverage, folder, archive)) = rounds.next().await {
            gaps.extend(coverage.gaps.into_iter().map(|gap| (size.tenant.clone(), gap)));
            failure = failure.or(coverage.failure.map(|why| format!("tenant {}: {why}", size.tenant)));
            needs_backup |= coverage.needs_backup;
            has_diverged |= coverage.has_diverged;
            is_verified &= coverage.is_verified;
            sizes.push(size);
            self.open.insert(folder, archive);
        }

        self.space.measure_abandoned(&self.files, &starts, history).await;
        self.space.update(&self.member, &sizes).await;
        warn_if_full(&sizes, &mut self.full);
        self.member.metrics.backups.set_gaps(gaps);
        self.member.metrics.backups.set_archives(sizes);

        // The schedule may have taken a backup meanwhile, or lost the turn.
        let mut kept = self.kept.lock();
        kept.needs_backup = needs_backup && are_available && Arc::ptr_eq(&kept.starts, &starts);
        kept.is_verified = is_verified && kept.has_turn;
        if has_diverged && kept.has_turn {
            kept.leave_history(history);
        }
        failure.map_or(Ok(()), Err)
    }
}
