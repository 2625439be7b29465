//! Runs the archives of all tenants with a change log, including those of which this member has no replica: its backups have them all.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use quorate_keyspace::View;

use super::archive::Archive;
use super::file::Start;
use crate::member::Member;
use crate::tenant::Tenant;

/// The pause between two rounds.
const COPY_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of archives that copy at the same time.
const PARALLEL: usize = 4;

/// The positions of the kept backups, by the [folder](folder_of) of each archive.
pub(super) type Starts = BTreeMap<String, Vec<Start>>;

/// What the schedule and the archives know of each other.
#[derive(Default)]
pub(super) struct Kept {
    pub(super) starts: Arc<Starts>,
    /// An archive continues none of these backups.
    pub(super) needs_backup: bool,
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

/// Runs for the rest of the process. `path_of` locates a folder.
pub(super) async fn run(member: Arc<Member>, kept: Arc<Mutex<Kept>>, path_of: impl Fn(&str) -> PathBuf) {
    let mut archives = BTreeMap::<String, Archive>::new();
    loop {
        let (starts, tenants, mut rounds) = (kept.lock().starts.clone(), member.tenants.all(), Vec::new());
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
                let name = tenant.name().to_owned();
                rounds.push(async move { (name, archive.round(router.primary(), &backups).await, folder, archive) });
            }
        }
        archives.clear();
        let (mut gaps, mut needs_backup) = (Vec::new(), false);
        let mut rounds = stream::iter(rounds).buffered(PARALLEL);
        while let Some((name, coverage, folder, archive)) = rounds.next().await {
            gaps.extend(coverage.gaps.into_iter().map(|gap| (name.clone(), gap)));
            needs_backup |= coverage.needs_backup;
            archives.insert(folder, archive);
        }
        member.metrics.backups.set_gaps(gaps);
        {
            let mut kept = kept.lock();
            kept.needs_backup = needs_backup && has_leaders && Arc::ptr_eq(&kept.starts, &starts);
        }
        tokio::time::sleep(COPY_EVERY).await;
    }
}
