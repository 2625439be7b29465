//! Shows the oracle `right_copy` what happens to the canary on a machine: in its kept files, and when a replica leaves.

use std::path::{Path, PathBuf};

use quorate_storage::disk::Disk;

use crate::invariants::right_copy::{Canary, Holder, REMOVAL_WINDOW};
use crate::record::coverage;
use crate::world::machine::Machine;

/// Part of the reason with which a replica drops its state after a ruling.
pub const LOST_DISPUTE: &str = "has lost a dispute";

/// Returns whether a replica drops its state only because of a digest.
pub fn is_about_digest(reason: &str) -> bool {
    reason.contains("has the digest") || reason.contains("changed although nothing was written")
}

/// The text of each marker of damage on the machine's disk. The marker of an outvoted replica contains its verdict.
pub fn damage_markers(machine: &Machine) -> Vec<String> {
    let disk = machine.disk.lock().clone();
    let mut dirs = vec![PathBuf::from("/data")];
    dirs.extend(machine.tenant_rows.lock().keys().cloned());

    let mut texts = Vec::new();
    for dir in dirs {
        let names = disk.list(&dir).unwrap_or_default().into_iter().filter(|name| name.ends_with(".damaged"));
        let contents = names.filter_map(|name| disk.contents(&dir.join(name)).ok());
        texts.extend(contents.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()));
    }
    texts
}

/// The canary in each file in which the machine has kept a state.
pub fn kept_files(machine: &Machine) -> Vec<Option<Canary>> {
    let disk = machine.disk.lock().clone();
    let folder = Path::new("/data/kept");
    let names = disk.list(folder).unwrap_or_default().into_iter().filter(|name| name.ends_with(".backup"));
    names.map(|name| Canary::correct(&mut disk.contents(&folder.join(name)).ok()?)).collect()
}

/// Notes the machine's kept files, and the replicas of tenants that it has deleted.
pub fn look(machine: &Machine) {
    if !machine.context.plan.has_canary() {
        return;
    }
    note_kept_files(machine);

    let holders = machine.context.oracles.copies.lock().holders_on(machine.number);
    for holder in holders {
        if machine.tenant(&holder.1).is_some_and(|shard| shard.group().replica_number().is_none()) {
            removed(machine, holder);
        }
    }
}

/// Call this when the machine's member has been removed from the cluster.
pub fn member_removed(machine: &Machine) {
    note_kept_files(machine);

    let holders = machine.context.oracles.copies.lock().holders_on(machine.number);
    holders.into_iter().for_each(|holder| removed(machine, holder));
}

fn note_kept_files(machine: &Machine) {
    let copies = &machine.context.oracles.copies;
    if !copies.lock().is_kept && kept_files(machine).contains(&Some(Canary::Right)) {
        copies.lock().is_kept = true;
        machine.context.cover(coverage::RIGHT_STATES_KEPT);
    }
}

fn removed(machine: &Machine, holder: Holder) {
    let context = &machine.context;
    let has_run_throughout = machine.is_on() && context.trace.now() - *machine.started_at.lock() > REMOVAL_WINDOW;
    // While buckets move, the canary may be in no shard.
    let was_reachable = has_run_throughout && context.plan.keeps_members_reachable() && !context.plan.has_shards;

    context.oracles.copies.lock().removed(holder, was_reachable, &context.trace);
}
