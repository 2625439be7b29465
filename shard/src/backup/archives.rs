//! Runs the archives of all tenants with a change log, including those of which this member has no replica: its backups have them all.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use quorate_common::metrics::backups::ArchiveSize;
use quorate_keyspace::View;
use quorate_raft::blocking;

use super::archive::Archive;
use super::file::Start;
use crate::member::Member;
use crate::objects::is_url;
use crate::tenant::Tenant;

/// The pause between two rounds.
const COPY_EVERY: Duration = Duration::from_secs(1);
/// The same with an object store, where each request costs money.
const UPLOAD_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of archives that copy at the same time.
const PARALLEL: usize = 4;
/// The archive of a tenant whose change log has a limit may take this many times that limit.
const CHANGE_LOGS: u64 = 4;
/// The default of `archive-bytes` is one of this many parts of the file system.
const DISK_PARTS: u64 = 2;
/// No archive's limit is lower, however many there are.
const LEAST_LIMIT: u64 = 1 << 20;

/// The positions of the kept backups, by the [folder](folder_of) of each archive.
pub(super) type Starts = BTreeMap<String, Vec<Start>>;

/// What the schedule and the archives know of each other.
#[derive(Default)]
pub(super) struct Kept {
    pub(super) starts: Arc<Starts>,
    /// An archive continues none of these backups.
    pub(super) needs_backup: bool,
    /// This member writes the archives, and knows the backups.
    pub(super) has_turn: bool,
}

/// The folder of `default`.
pub(super) const CHANGES: &str = "changes";

/// The name of a tenant's archive, without the member's prefix. It has the group, because a later tenant may have the same name.
pub(super) fn folder_of(tenant: &Tenant) -> Option<String> {
    let group = tenant.router()?.primary().group();
    Some(if group.is_dependent() { format!("g{}-{CHANGES}-{}", group.id(), tenant.name()) } else { CHANGES.to_owned() })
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

    /// The limit of an archive of this size: what the others leave, but at least an equal part. So the largest ones shrink.
    fn limit_of(&self, tenant: &Tenant, bytes: u64) -> u64 {
        let of_others = self.used.saturating_sub(bytes);
        let share = self.total.map(|total| total.saturating_sub(of_others).max(total / self.archives.max(1)));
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

/// Runs for the rest of the process. `path_of` locates a folder.
pub(super) async fn run(member: Arc<Member>, kept: Arc<Mutex<Kept>>, path_of: impl Fn(&str) -> PathBuf) {
    let (mut archives, mut space, mut full) = (BTreeMap::<String, Archive>::new(), Space::default(), BTreeSet::new());
    loop {
        let tenants = if kept.lock().has_turn { member.tenants.all() } else { Vec::new() };
        let (starts, mut rounds) = (kept.lock().starts.clone(), Vec::new());
        // Otherwise a backup would fail.
        let mut has_leaders = true;
        for tenant in tenants.into_iter().filter(|tenant| tenant.record().restoring_on.is_none()) {
            let Some((router, folder)) = tenant.router().cloned().zip(folder_of(&tenant)) else {
                has_leaders = false;
                continue;
            };
            has_leaders &= router
                .groups()
                .iter()
                .all(|shard| shard.group().leader().is_some() && shard.engine().known(View::is_created));
            let backups = starts.get(&folder).cloned().unwrap_or_default();
            if has_change_log(&tenant) || !backups.is_empty() {
                let mut archive = archives.remove(&folder).unwrap_or_else(|| Archive::new(path_of(&folder)));
                let (name, limit) = (tenant.name().to_owned(), space.limit_of(&tenant, archive.bytes()));
                rounds.push(async move {
                    let coverage = archive.round(router.primary(), &backups, limit).await;
                    (ArchiveSize { tenant: name, bytes: archive.bytes(), limit }, coverage, folder, archive)
                });
            }
        }

        archives.clear();
        let (mut gaps, mut sizes, mut needs_backup) = (Vec::new(), Vec::new(), false);
        let mut rounds = stream::iter(rounds).buffered(PARALLEL);
        while let Some((size, coverage, folder, archive)) = rounds.next().await {
            gaps.extend(coverage.gaps.into_iter().map(|gap| (size.tenant.clone(), gap)));
            sizes.push(size);
            needs_backup |= coverage.needs_backup;
            archives.insert(folder, archive);
        }

        space.update(&member, &sizes).await;
        warn_if_full(&sizes, &mut full);
        member.metrics.backups.set_gaps(gaps);
        member.metrics.backups.set_archives(sizes);
        {
            let mut kept = kept.lock();
            kept.needs_backup = needs_backup && has_leaders && Arc::ptr_eq(&kept.starts, &starts);
        }
        tokio::time::sleep(if is_url(&path_of(CHANGES)) { UPLOAD_EVERY } else { COPY_EVERY }).await;
    }
}
