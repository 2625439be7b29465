//! Works on directories of stopped members: creates a new group from a backup, or from the remaining data of some
//! members.
//!
//! The new group is written to its own folder inside the directory and synced. A rename marks it as complete, and only
//! then do its parts replace the old ones. An interruption before the rename changes nothing; after it, the next call
//! finishes the work. The old content is kept.

mod candidates;
mod choice;
mod completeness;
mod recovery;
mod survey;
#[cfg(not(madsim))]
mod to_backup;
mod whole_transactions;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use bytes::Bytes;
use quorate_common::errors::with_causes;
use quorate_keyspace::{Restore, View};
use quorate_raft::inspect::{damage_marker_path, unfinished_repair};
use quorate_raft::{Catalog, CatalogChange, GroupId, Member, MemberId, NewGroup, NewNode, NodeDir, ReplicaId};
use quorate_shard::backup::{self, Facts};
use quorate_shard::catalog::{DEFAULT_TENANT, TenantRecord};
use quorate_shard::shard::engine::state_of;
use quorate_shard::shard::flash::BLOCKS_DIR;
use quorate_storage::backup::Reader;
use quorate_storage::checkpoint::CheckpointConfig;
use quorate_storage::disk::{Disk as _, OsDisk};
use quorate_storage::identity::DataDir;
use quorate_storage::wal::{Inspection, WalConfig};
use serde::Serialize;

pub use self::choice::Dropped;
#[cfg(not(madsim))]
pub(crate) use self::choice::{Consent, Recovery};
#[cfg(not(madsim))]
pub(crate) use self::recovery::Findings;
pub use self::recovery::{Report, TenantReport, examine, recover};
use super::environment::numbered;
use super::identity::{self, CHANGES, LOG_DIR, MemberIdentity, NEW_GROUP};
use super::rebuild::is_damage;
use super::{META_GROUP, TENANTS, replica_dir, tenant_dir, users};

const IDENTITY: &str = "IDENTITY";
const CHECKPOINT: &str = "checkpoint";
/// The parts of a member's directory, in the order in which they are moved. The identity comes last.
const PARTS: [&str; 5] = [LOG_DIR, CHECKPOINT, BLOCKS_DIR, TENANTS, IDENTITY];

/// Marker that keeps a member with damaged data from starting. `recover` may still use its data.
const DAMAGED: &str = "group-1.damaged";

/// A new single-member group.
#[derive(Clone, Debug, Serialize)]
pub struct CreatedGroup {
    /// Its UUID.
    pub group: String,
    /// The id of its member.
    pub member: u64,
    /// Index of the last entry of the old log that it contains.
    pub index: u64,
    /// Where the previous content of the directory is kept.
    pub kept: Option<PathBuf>,
}

/// Describes a data directory for offline work, with the default settings of the log and the checkpoints.
fn node_dir(dir: &Path) -> NodeDir {
    NodeDir {
        dir: dir.to_owned(),
        disk: Arc::new(OsDisk),
        wal: WalConfig::default(),
        checkpoint: CheckpointConfig::default(),
    }
}

/// Creates a new single-member group from a backup, in a directory that belongs to no member.
///
/// # Errors
/// If the file cannot be loaded, the directory is in use, or the disk fails. The text is for operators.
pub fn restore(file: &Path, dir: &Path) -> anyhow::Result<(CreatedGroup, Facts)> {
    restore_with(file, dir, |view, _| Ok((view, 0)))
}

/// Like [`restore`], after `change` has changed the backup's state. It gets that state and the backup's log index, and
/// returns the new ones.
///
/// # Errors
/// As [`restore`], and those of `change`.
pub fn restore_with(
    file: &Path,
    dir: &Path,
    change: impl FnOnce(View, u64) -> anyhow::Result<(View, u64)>,
) -> anyhow::Result<(CreatedGroup, Facts)> {
    // First, so that an unloadable file does not become a group.
    restore_loaded(file, backup::load(file)?, dir, change)
}

/// Like [`restore_with`], for a caller that has loaded the first state of the file already.
pub(crate) fn restore_loaded(
    file: &Path,
    (view, mut facts): (View, Facts),
    dir: &Path,
    change: impl FnOnce(View, u64) -> anyhow::Result<(View, u64)>,
) -> anyhow::Result<(CreatedGroup, Facts)> {
    let (view, index) = change(view, facts.index)?;
    let view = backup::changes::without_link(view)?;
    facts.keys = view.keys();
    let lock = DataDir::open(Arc::new(OsDisk), dir)?;
    // Leftovers of an interrupted restore are replaced.
    let ours = ["LOCK".to_owned(), format!("{NEW_GROUP}.part")];
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !ours.contains(&name) {
            bail!("{} is not empty: it contains {name}. Choose an empty or new directory", dir.display());
        }
    }
    let content = backup::unpack(file, quorate_shard::objects::open(file)?)?;
    let head = Reader::open(BufReader::new(content))?.head().clone();
    let index = index.max(head.index);
    let found = identity::of_new_group(1);
    let new = NewGroup {
        identity: found.identity(),
        member: Member::default(),
        at: (head.term, head.leader, index),
        gone: BTreeSet::new(),
        next_member: 2,
    };
    let part = begin(dir, |node, part| {
        let (mut catalog, identity) = (Catalog::default(), found.identity());
        if !facts.tenants.is_empty() {
            let is_wanted = |name: Option<&str>| name != Some(DEFAULT_TENANT);
            let input = quorate_shard::objects::open(file)?;
            backup::load_tenants_in(
                backup::flash_dir_for(file, dir),
                None,
                file,
                input,
                is_wanted,
                |tenant, head, view| {
                    let (id, new) =
                        (catalog.next_id(), NewGroup::dependent(identity, (head.term, head.leader, head.index)));
                    let state = state_of(backup::changes::without_link(view)?);
                    node.add(&first_replica_dir(part, id), id, &new, Catalog::default(), &*state)?;
                    catalog.apply(&CatalogChange::Create(only_on(1, tenant.context("a tenant has no name")?)));
                    Ok::<(), anyhow::Error>(())
                },
            )?;
        }
        Ok(node.add(part, META_GROUP, &new, catalog, &*state_of(view))?)
    })?;
    let (group, member) = (found.cluster.to_string(), found.member);
    let kept = finish(dir, &part, found)?;
    if Restore::new(&head.state)?.has_users() {
        users::mark(&lock)()?;
    }
    drop(lock);
    Ok((CreatedGroup { group, member, index, kept }, facts))
}

/// The record of a tenant whose group begins with a state on one member.
fn only_on(member: MemberId, tenant: &TenantRecord) -> Bytes {
    let (founders, floors) = Default::default();
    TenantRecord { founders, floors, placement: vec![(member, 0)], ..tenant.clone() }.encode()
}

fn first_replica_dir(dir: &Path, group: GroupId) -> PathBuf {
    replica_dir(dir, ReplicaId { group, number: 0 })
}

/// Returns the state of `default` that `quorate recover` would choose from these directories.
#[cfg(madsim)]
#[doc(hidden)]
pub fn recovered_state(dirs: &[PathBuf]) -> anyhow::Result<View> {
    choice::Recovery::plan(dirs, &choice::Consent::default())?.load(META_GROUP)
}

/// Finishes a recovery that was interrupted after its new group was complete. `None` if there was none.
pub fn resume(dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    if !dir.join(NEW_GROUP).exists() {
        return Ok(None);
    }
    let _lock = DataDir::open(Arc::new(OsDisk), dir)?;
    Ok(Some(move_in(dir)?.unwrap_or_else(|| dir.to_owned())))
}

/// Returns the reasons why the member of a directory cannot start, even if log and checkpoint are intact.
///
/// # Errors
/// If that is unknown, because another version wrote the data or the disk fails.
pub fn problems(dir: &DataDir) -> anyhow::Result<Vec<String>> {
    let wrong = match log_problem(dir) {
        Err(error) if is_damage(&error) => Some(with_causes(&error)),
        found => found?,
    };
    let nobody = "the file IDENTITY, which names the owner of the directory, is missing".to_owned();
    let nobody = matches!(dir.identity(), Ok(None)).then_some(nobody);
    let final_markers = damage_markers(dir.path()).filter(|(_, text)| unfinished_repair(text).is_none());
    let marked = final_markers.map(|(_, text)| format!("this member stopped itself permanently: {text}"));
    Ok(nobody.into_iter().chain(wrong).chain(marked).collect())
}

/// Describes the repairs that the next start of a directory's member continues.
#[cfg(not(madsim))]
pub(crate) fn unfinished_repairs(dir: &Path) -> Vec<String> {
    let describe = |(group, text): (u64, String)| {
        unfinished_repair(&text).map(|reason| format!("the repair of group {group} has not finished: {reason}"))
    };
    damage_markers(dir).filter_map(describe).collect()
}

/// The replicas that are marked as damaged, each with the text of its marker.
///
/// A `Surveyor` would open the log and need the right to write, so this reads the files itself.
fn damage_markers(dir: &Path) -> impl Iterator<Item = (u64, String)> {
    let marker_of = |id: ReplicaId| (id.key(), damage_marker_path(&replica_dir(dir, id), id.key()));
    let of_tenants = tenant_replicas(dir).into_iter().flatten().map(marker_of);

    let paths = [(META_GROUP, damage_marker_path(dir, META_GROUP))].into_iter().chain(of_tenants);
    paths.filter_map(|(group, path)| Some((group, fs::read_to_string(path).ok()?.trim().to_owned())))
}

/// Returns why the log in a directory does not belong to its member: it is missing, or it belongs to another one.
///
/// # Errors
/// As [`problems`], and if the directory has no readable identity.
pub fn log_problem(dir: &DataDir) -> anyhow::Result<Option<String>> {
    let Some(found) = identity::read(dir)? else { return Ok(None) };
    match identity::check_log(dir, &found) {
        Err(error) if is_damage(&error) => Ok(Some(with_causes(&error))),
        checked => checked.map(|()| None),
    }
}

/// The replicas of tenants that have a directory.
pub(crate) fn tenant_replicas(dir: &Path) -> io::Result<BTreeSet<ReplicaId>> {
    let mut all = BTreeSet::new();
    for group in numbered(&dir.join(TENANTS))?.into_iter().map(GroupId::from) {
        all.extend(numbered(&tenant_dir(dir, group))?.into_iter().map(|number| ReplicaId { group, number }));
    }
    Ok(all)
}

/// An empty temporary folder. Its content does not count until it is renamed.
fn new_part(dir: &Path) -> anyhow::Result<PathBuf> {
    let part = dir.join(format!("{NEW_GROUP}.part"));
    if part.exists() {
        fs::remove_dir_all(&part).with_context(|| format!("cannot delete {}", part.display()))?;
    }
    fs::create_dir(&part).with_context(|| format!("cannot create {}", part.display()))?;
    Ok(part)
}

/// Writes the new group next to the existing data.
fn begin(dir: &Path, write: impl FnOnce(&NewNode, &Path) -> anyhow::Result<()>) -> anyhow::Result<PathBuf> {
    let part = new_part(dir)?;
    let begun = NewNode::open(&node_dir(&part)).map_err(anyhow::Error::from).and_then(|node| {
        write(&node, &part)?;
        Ok(node.finish()?)
    });
    if begun.is_err() {
        // Probably the disk is full: remove the useless part.
        let _ = fs::remove_dir_all(&part);
    }
    begun
        .with_context(|| format!("cannot write the new cluster to {}; its partial data was deleted", part.display()))?;
    Ok(part)
}

/// Marks the new group as complete and moves it into place.
fn finish(dir: &Path, part: &Path, found: MemberIdentity) -> anyhow::Result<Option<PathBuf>> {
    let inner = DataDir::open(Arc::new(OsDisk), part)?;
    let salt = Inspection::salt(&OsDisk, &part.join(LOG_DIR))?;
    inner.save(&found.with_log(salt).stored())?;
    drop(inner);
    fs::rename(part, dir.join(NEW_GROUP)).context("cannot rename the new cluster")?;
    sync_dir(dir)?;
    move_in(dir)
}

fn move_in(dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let new = dir.join(NEW_GROUP);
    let mut kept = None;
    for name in PARTS.into_iter().filter(|name| new.join(name).exists()) {
        let (from, to) = (new.join(name), dir.join(name));
        if to.exists() {
            let old = old_folder(dir, name)?;
            fs::rename(&to, old.join(name)).with_context(|| format!("cannot move {}", to.display()))?;
            sync_dir(&old)?;
            kept = Some(old);
        }
        fs::rename(&from, &to).with_context(|| format!("cannot move {}", from.display()))?;
        sync_dir(dir)?;
    }
    // The change log may go beyond the recovered state.
    for name in [DAMAGED, CHANGES].into_iter().filter(|name| dir.join(name).exists()) {
        fs::rename(dir.join(name), old_folder(dir, name)?.join(name)).with_context(|| format!("cannot move {name}"))?;
    }
    fs::remove_dir_all(&new).with_context(|| format!("cannot delete {}", new.display()))?;
    sync_dir(dir)?;
    Ok(kept)
}

/// A folder for the old content that does not contain this part yet.
fn old_folder(dir: &Path, part: &str) -> anyhow::Result<PathBuf> {
    let mut names = (1..).map(|n| dir.join(format!("before-recovery-{n}")));
    let old = names.find(|old| !old.join(part).exists()).context("no free directory name is left")?;
    fs::create_dir_all(&old).with_context(|| format!("cannot create {}", old.display()))?;
    Ok(old)
}

/// Makes the names in a directory durable.
fn sync_dir(dir: &Path) -> anyhow::Result<()> {
    OsDisk.sync_dir(dir).with_context(|| format!("cannot sync {}", dir.display()))
}
