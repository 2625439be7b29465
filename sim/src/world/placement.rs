//! Compares a shard's placement with what its tenant asks for, and with the replicas on the machines.

use std::sync::Arc;

use quorate_raft::{Group, GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::{RecordExtension, TenantRecord};

use crate::world::machine::Machine;

/// The numbers of a shard's replicas in each role.
#[derive(Debug, PartialEq, Eq)]
struct RoleCounts {
    copies: usize,
    witnesses: usize,
    read_replicas: usize,
}

/// Checks that a shard has as many replicas in each role as its tenant asks for, or as the members allow.
pub(super) fn check_counts(main: &Group, group: GroupId, shard: &TenantRecord) -> Result<(), String> {
    let catalog = main.catalog();
    let roles = RecordExtension::of(&catalog, group);
    let placed = |role| roles.members_in(shard, role);
    let found = RoleCounts {
        copies: placed(ReplicaRole::Voter).len(),
        witnesses: placed(ReplicaRole::Witness).len(),
        read_replicas: placed(ReplicaRole::ReadReplica).len(),
    };

    let primary = shard.shard_of.unwrap_or(group);
    let tenant = TenantRecord::all(&catalog).remove(&primary).unwrap_or_else(|| TenantRecord::of_default(&catalog));
    let witness_members = main.witnesses();
    let has_vote = |id: &MemberId| shard.number_on(*id).is_some() && roles.role_of(*id) != ReplicaRole::ReadReplica;
    let could_hold = |id: &MemberId| has_vote(id) || !catalog.draining.contains(id);

    let copies = tenant.replicas.min(main.voters_with_data().into_iter().filter(could_hold).count());
    let has_spare_voter = main.voters().into_iter().filter(could_hold).count() > copies;
    let members = main.members().into_iter().map(|(id, ..)| id);
    let free = members.filter(|id| could_hold(id) && !has_vote(id) && !witness_members.contains(id)).count();
    let wanted = RoleCounts {
        copies,
        witnesses: usize::from(copies.is_multiple_of(2) && has_spare_voter),
        read_replicas: RecordExtension::of(&catalog, primary).read_replicas.min(free),
    };

    if let Some(id) =
        witness_members.iter().find(|id| shard.number_on(**id).is_some() && roles.role_of(**id) != ReplicaRole::Witness)
    {
        return Err(format!("{} has data on the witness {id}", shard.name));
    }
    if found == wanted { Ok(()) } else { Err(format!("{} has {found:?}, and should have {wanted:?}", shard.name)) }
}

/// Checks that exactly the placed replicas are open, each in its role, and that all of them agree on the voters.
pub(super) async fn check_replicas(
    machines: &[Arc<Machine>],
    shard: &TenantRecord,
    roles: &RecordExtension,
) -> Result<(), String> {
    let name = &shard.name;
    let groups = machines.iter().filter_map(|machine| Some(machine.tenant(name)?.group().clone()));
    let groups: Vec<Group> = groups.filter(|group| group.replica_number().is_some() && !group.is_removed()).collect();

    let mut found: Vec<_> = groups.iter().filter_map(|one| Some((one.member_id(), one.replica_number()?))).collect();
    let mut placed = shard.placement.clone();
    found.sort_unstable();
    placed.sort_unstable();
    if found != placed {
        return Err(format!("{name} has the replicas {found:?}, and should have {placed:?}"));
    }

    let wanted_voters = || placed.iter().map(|(id, _)| *id).filter(|id| roles.role_of(*id) != ReplicaRole::ReadReplica);
    for group in groups {
        let status = group.status().await;
        let voters = status.members.iter().filter(|member| member.voter).map(|member| member.id);
        if status.membership_changing || voters.ne(wanted_voters()) {
            return Err(format!("member {} has the voters {:?} of {name}", status.id, group.voters()));
        }
        if group.is_witness() != (roles.role_of(status.id) == ReplicaRole::Witness) {
            return Err(format!("the replica of {name} on member {} does not have its role", status.id));
        }
    }
    Ok(())
}
