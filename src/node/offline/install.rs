//! Puts a new cluster of one member into a data directory, in these steps:
//!
//! 1. [`write_draft`] writes and syncs it in a folder of its own, the *draft*.
//! 2. [`commit`] renames that folder, which marks it as complete. No member starts while the renamed folder exists.
//! 3. Its parts replace the old ones, which are kept in another folder.
//!
//! Invariant: an interruption before the rename changes nothing. After it, [`resume`] finishes the work.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use quorate_raft::{GroupId, MemberId, NewNode, ReplicaId};
use quorate_shard::catalog::{RecordExtension, TenantRecord};
use quorate_shard::shard::flash::BLOCKS_DIR;
use quorate_storage::disk::{Disk as _, OsDisk};
use quorate_storage::identity::{DataDir, IDENTITY_FILE};
use quorate_storage::wal::Inspection;

use super::node_dir;
use crate::node::identity::MemberIdentity;
use crate::node::layout::{CHANGES, CHECKPOINT, DAMAGE_MARKER, LOG_DIR, NEW_GROUP, TENANTS, replica_dir};

/// The name of the draft's folder. Its content does not count until it is renamed to [`NEW_GROUP`].
pub(super) const DRAFT: &str = "new-group.part";
/// The parts of a member's directory, in the order in which they are moved. The identity comes last.
const PARTS: [&str; 5] = [LOG_DIR, CHECKPOINT, BLOCKS_DIR, TENANTS, IDENTITY_FILE];

/// The encoded record of a group in the new cluster, where `member` has its only replica. The founders, the floors
/// and the roles of the old record refer to the old cluster.
pub(super) fn record_with_only_replica(member: MemberId, old: &TenantRecord, mut extension: RecordExtension) -> Bytes {
    let record = TenantRecord {
        founders: Default::default(),
        floors: Default::default(),
        placement: vec![(member, 0)],
        ..old.clone()
    };
    extension.roles.clear();
    extension.encode_with(&record)
}

/// The directory of the replica that [`record_with_only_replica`] has placed.
pub(super) fn first_replica_dir(dir: &Path, group: GroupId) -> PathBuf {
    replica_dir(dir, ReplicaId { group, number: 0 })
}

/// Creates the folder of the draft, and deletes any earlier one.
pub(super) fn empty_draft(dir: &Path) -> anyhow::Result<PathBuf> {
    let draft = dir.join(DRAFT);
    if draft.exists() {
        fs::remove_dir_all(&draft).with_context(|| format!("cannot delete {}", draft.display()))?;
    }

    fs::create_dir(&draft).with_context(|| format!("cannot create {}", draft.display()))?;
    Ok(draft)
}

/// Writes the new cluster next to the existing data, and returns the path of the draft. `add_groups` gets that path,
/// and the node that writes the log and the checkpoints there.
pub(super) fn write_draft(
    dir: &Path,
    add_groups: impl FnOnce(&NewNode, &Path) -> anyhow::Result<()>,
) -> anyhow::Result<PathBuf> {
    let draft = empty_draft(dir)?;
    let written = NewNode::open(&node_dir(&draft)).map_err(anyhow::Error::from).and_then(|node| {
        add_groups(&node, &draft)?;
        Ok(node.finish()?)
    });

    if written.is_err() {
        // The disk is probably full, so free the room.
        let _ = fs::remove_dir_all(&draft);
    }
    written.with_context(|| {
        format!("cannot write the new cluster to {}; its partial data was deleted", draft.display())
    })?;
    Ok(draft)
}

/// Gives the draft its owner, marks it as complete, and moves it into place. Returns the folder with the old content,
/// if there was any.
pub(super) fn commit(dir: &Path, draft: &Path, owner: MemberIdentity) -> anyhow::Result<Option<PathBuf>> {
    let draft_dir = DataDir::open(Arc::new(OsDisk), draft)?;
    let salt = Inspection::salt(&OsDisk, &draft.join(LOG_DIR))?;
    draft_dir.save(&owner.with_log_salt(salt).to_stored())?;
    drop(draft_dir);

    fs::rename(draft, dir.join(NEW_GROUP)).context("cannot rename the new cluster")?;
    sync_dir(dir)?;

    move_into_place(dir)
}

/// Finishes a recovery that was interrupted after its new group was complete. `None` if there was none.
pub fn resume(dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    if !dir.join(NEW_GROUP).exists() {
        return Ok(None);
    }

    let _lock = DataDir::open(Arc::new(OsDisk), dir)?;
    Ok(Some(move_into_place(dir)?.unwrap_or_else(|| dir.to_owned())))
}

/// Replaces the parts of the directory with those of the complete new cluster. An earlier call may have moved some.
fn move_into_place(dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let new_cluster = dir.join(NEW_GROUP);
    let mut kept = None;

    for name in PARTS.into_iter().filter(|name| new_cluster.join(name).exists()) {
        let place = dir.join(name);
        if place.exists() {
            let folder = folder_to_keep(dir, name)?;
            fs::rename(&place, folder.join(name)).with_context(|| format!("cannot move {}", place.display()))?;
            sync_dir(&folder)?;
            kept = Some(folder);
        }

        let new_part = new_cluster.join(name);
        fs::rename(&new_part, &place).with_context(|| format!("cannot move {}", new_part.display()))?;
        sync_dir(dir)?;
    }

    // These have no replacement. The marker is about the old state, and the change log may go beyond the new one.
    for name in [DAMAGE_MARKER, CHANGES].into_iter().filter(|name| dir.join(name).exists()) {
        let folder = folder_to_keep(dir, name)?;
        fs::rename(dir.join(name), folder.join(name)).with_context(|| format!("cannot move {name}"))?;
    }

    fs::remove_dir_all(&new_cluster).with_context(|| format!("cannot delete {}", new_cluster.display()))?;
    sync_dir(dir)?;
    Ok(kept)
}

/// A folder for the old content that does not contain this part yet.
fn folder_to_keep(dir: &Path, part: &str) -> anyhow::Result<PathBuf> {
    let mut names = (1..).map(|n| dir.join(format!("before-recovery-{n}")));
    let old = names.find(|old| !old.join(part).exists()).context("no free directory name is left")?;
    fs::create_dir_all(&old).with_context(|| format!("cannot create {}", old.display()))?;
    Ok(old)
}

/// Makes the names in a directory durable.
fn sync_dir(dir: &Path) -> anyhow::Result<()> {
    OsDisk.sync_dir(dir).with_context(|| format!("cannot sync {}", dir.display()))
}
