//! Shows the oracle `witness_log` the logs of all replicas.

use quorate_raft::ReplicaId;

use crate::invariants::witness_log::{CopyId, Witness};
use crate::record::coverage;
use crate::world::machine::Machine;

/// Call this when a process starts.
pub fn lose_sight_of(machine: &Machine) {
    if let Some(member) = *machine.last_member.lock() {
        machine.context.oracles.last_entries.lock().lose_sight_of(member);
    }
}

/// Call this when a process ends by itself. It has closed its replicas, so only their logs show the entries that they
/// got after the last look.
pub fn look_at_closed_logs(machine: &Machine) {
    let Some(member) = *machine.last_member.lock() else { return };
    let Some(wal) = machine.wal.lock().clone() else { return };

    let end_of_log = |group: u64, copy: CopyId| {
        let log = wal.group(ReplicaId { group, number: copy.number }.key());
        log.last_index().or_else(|| log.purged().map(|(index, _)| index))
    };
    machine.context.oracles.last_entries.lock().saw_closed_logs(member, end_of_log);
}

/// Checks the machine's witnesses.
pub fn check(machine: &Machine) {
    let context = &machine.context;
    for group in machine.open_replicas().iter().filter(|group| group.is_witness()) {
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
