//! The names of the parts of a data directory. `docs/internals/formats.md` describes their content.
//!
//! All groups of a member share one log. The replica of the meta group keeps its other files in the data directory
//! itself, and each other replica in `tenants/GROUP/NUMBER`. The *number* tells apart the replicas of one group that a
//! member has had over time.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use quorate_raft::{GroupId, ReplicaId};

/// The folder in which the crate `raft` keeps the log.
pub(super) const LOG_DIR: &str = "wal";
/// The folder of a replica's checkpoint.
pub(super) const CHECKPOINT: &str = "checkpoint";
/// The folder of a replica's change log.
pub(super) const CHANGES: &str = "changes";
/// The folder with a directory for each group but the meta group.
pub(super) const TENANTS: &str = "tenants";
/// The folder of a new single-member cluster that is about to replace the content of the directory.
pub(super) const NEW_GROUP: &str = "new-group";
/// A file that exists once the member has taken part in the meta group.
pub(super) const BEGUN_MARKER: &str = "group-1.begun";
/// A file that marks the replica of the meta group as damaged. `quorate recover` may still use its data.
pub(super) const DAMAGE_MARKER: &str = "group-1.damaged";

/// The directory with the files of a group on this member. That of a primary group also has the files of its tenant.
pub(super) fn tenant_dir(dir: &Path, group: GroupId) -> PathBuf {
    dir.join(TENANTS).join(group.to_string())
}

/// The directory with the checkpoint, the markers and the change log of a tenant's replica.
pub(crate) fn replica_dir(dir: &Path, id: ReplicaId) -> PathBuf {
    tenant_dir(dir, id.group).join(id.number.to_string())
}

/// The replicas of tenants that have a directory.
pub(crate) fn tenant_replicas(dir: &Path) -> io::Result<BTreeSet<ReplicaId>> {
    let mut replicas = BTreeSet::new();
    for group in numeric_names(&dir.join(TENANTS))?.into_iter().map(GroupId::from) {
        let numbers = numeric_names(&tenant_dir(dir, group))?;
        replicas.extend(numbers.into_iter().map(|number| ReplicaId { group, number }));
    }
    Ok(replicas)
}

/// The names in a directory that are numbers. A missing directory has none.
///
/// This cannot use `Disk::list`, which leaves out subdirectories.
pub(super) fn numeric_names(dir: &Path) -> io::Result<Vec<u32>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut numbers = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    Ok(numbers)
}
