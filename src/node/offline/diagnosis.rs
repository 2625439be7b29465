//! Finds what would keep the member of a directory from starting, apart from damage inside its log and its checkpoints.
//! It changes nothing.

use std::fs;
use std::path::Path;

use quorate_common::errors::with_causes;
use quorate_raft::ReplicaId;
use quorate_raft::inspect::{damage_marker_path, unfinished_repair};
use quorate_storage::identity::DataDir;

use crate::node::META_GROUP;
use crate::node::damage::is_damage;
use crate::node::identity::{self, log_owner};
use crate::node::layout::{replica_dir, tenant_replicas};

/// Returns the reasons why the member of a directory cannot start, even if log and checkpoint are intact.
///
/// # Errors
/// If that is unknown, because another version wrote the data or the disk fails.
pub fn problems(dir: &DataDir) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    if matches!(dir.identity(), Ok(None)) {
        found.push("the file IDENTITY, which names the owner of the directory, is missing".to_owned());
    }

    match log_problem(dir) {
        // The identity itself is damaged.
        Err(error) if is_damage(&error) => found.push(with_causes(&error)),
        problem => found.extend(problem?),
    }

    // The marker of an unfinished repair is no obstacle, because the next start continues the repair.
    for (_group, text) in damage_markers(dir.path()) {
        if unfinished_repair(&text).is_none() {
            found.push(format!("this member stopped itself permanently: {text}"));
        }
    }
    Ok(found)
}

/// Returns why the log in a directory does not belong to its member: it is missing, or it belongs to another one.
///
/// # Errors
/// As [`problems`], and if the directory has no readable identity.
pub fn log_problem(dir: &DataDir) -> anyhow::Result<Option<String>> {
    let Some(owner) = identity::read(dir)? else { return Ok(None) };
    match log_owner::check(dir, &owner) {
        Err(error) if is_damage(&error) => Ok(Some(with_causes(&error))),
        checked => checked.map(|()| None),
    }
}

/// Describes the repairs that the next start of a directory's member continues.
#[cfg(not(madsim))]
pub(crate) fn unfinished_repairs(dir: &Path) -> Vec<String> {
    let mut repairs = Vec::new();
    for (group, text) in damage_markers(dir) {
        if let Some(reason) = unfinished_repair(&text) {
            repairs.push(format!("the repair of group {group} has not finished: {reason}"));
        }
    }
    repairs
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
