//! Shows the oracle `witness_log` the logs of all replicas.

use quorate_raft::Group;

use crate::invariants::witness_log::{CopyId, Witness};
use crate::record::coverage;
use crate::world::machine::Machine;

/// The groups of which a machine has an open replica.
pub fn replicas(machine: &Machine) -> Vec<Group> {
    let Some(node) = machine.live.lock().as_ref().map(|live| live.node.clone()) else { return Vec::new() };
    let mut ids: Vec<u64> = node.replicas().into_iter().map(|replica| replica.group).collect();
    ids.sort_unstable();
    ids.dedup();
    ids.into_iter().filter_map(|id| node.group(id)).filter(|group| group.replica_number().is_some()).collect()
}

/// The last entry that a machine's replica has in its log, or in a snapshot.
pub fn last_entry(machine: &Machine, group: &Group) -> u64 {
    let in_log = machine.log(group).and_then(|open| open.log.last_index());
    in_log.max(group.applied_index()).unwrap_or(0)
}

/// Notes how far the machine's copies are. Call this before each check, and before its process ends.
pub fn look_at_copies(machine: &Machine) {
    if !machine.context.plan.has_witnesses() {
        return;
    }
    for group in replicas(machine).iter().filter(|group| !group.is_witness()) {
        let copy = CopyId { member: group.member_id(), number: group.replica_number().unwrap_or(0) };
        machine.context.oracles.last_entries.lock().saw(group.id(), copy, last_entry(machine, group));
        *machine.last_member.lock() = Some(copy.member);
    }
}

/// Call this when a process starts.
pub fn lose_sight_of(machine: &Machine) {
    if let Some(member) = *machine.last_member.lock() {
        machine.context.oracles.last_entries.lock().lose_sight_of(member);
    }
}

/// Checks the machine's witnesses.
pub fn check(machine: &Machine) {
    let context = &machine.context;
    for group in replicas(machine).iter().filter(|group| group.is_witness()) {
        if group.leading_term().is_some() {
            context.cover(coverage::WITNESS_LEADERS);
        }

        let Some((purged, _)) = machine.log(group).and_then(|open| open.log.purged()) else { continue };
        if group.voters().contains(&group.member_id()) {
            let witness =
                Witness { machine: machine.number, group: group.id(), purged, copies: group.voters_with_data() };
            context.oracles.last_entries.lock().check(&witness, &context.trace);
            context.cover(coverage::WITNESS_PURGES);
        }
    }
}
