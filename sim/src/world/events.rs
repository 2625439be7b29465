//! Passes the Raft events of a member to the trace and the oracles.

use std::sync::Arc;

use quorate_raft::{Event, Group};

use crate::record::coverage;
use crate::record::trace::{Kind, Lane, Mark};
use crate::world::context::{Context, GroupOracles};
use crate::world::machine::Machine;

fn check_leader(machine: &Machine, oracles: &GroupOracles, group: &Group, term: u64) {
    let (leader_id, trace) = ((term, group.member_id()), &machine.context.trace);
    oracles.elections.leads(leader_id, (machine.number, machine.life()), trace);
    if let Some(log) = machine.log(group) {
        oracles.logs.lock().leads(&log, leader_id, trace);
    }
}

/// Call this before the tenant has a replica on the machine.
pub fn watch_tenant(machine: Arc<Machine>, group: Group) -> impl Future<Output = ()> {
    let mut events = group.events();
    async move {
        while let Some(event) = events.next().await {
            if let Event::BecameLeader { term } = event {
                machine.record(Kind::Raft, format!("leads the tenant in term {term}"));
                machine.context.cover(coverage::TENANT_LEADERS);
                check_leader(&machine, &machine.context.oracles.tenant, &group, term);
            }
        }
    }
}

pub async fn watch(machine: Arc<Machine>, group: Group) {
    let mut events = group.events();
    let Context { trace, oracles, .. } = &*machine.context;
    let lane = Lane::Member(machine.number);
    let life = (machine.number, machine.life());
    // The first leader of a group leads before anything can subscribe to its events.
    if group.is_leader() {
        let term = group.status().await.term;
        trace.mark(lane, Mark::Leads(term));
        oracles.main.elections.leads((term, group.member_id()), life, trace);
    }
    while let Some(event) = events.next().await {
        if let Event::BecameLeader { term } | Event::LostLeadership { term } | Event::LeaderIs { term, .. } = &event {
            oracles.main.elections.acts(machine.number, *term, trace);
        }
        match &event {
            Event::BecameLeader { term } => {
                trace.mark(lane, Mark::Leads(*term));
                check_leader(&machine, &oracles.main, &group, *term);
            }
            Event::Failed(why) => machine.note_failure(why),
            Event::SnapshotInstalled { .. } => machine.context.cover(coverage::SNAPSHOTS),
            Event::MemberAdded { .. } if group.is_leader() => machine.context.cover(coverage::ADDED),
            Event::MemberPromoted { .. } if group.is_leader() => machine.context.cover(coverage::PROMOTED),
            Event::LostLeadership { .. } => trace.mark(lane, Mark::LeadsNoMore),
            _ => {}
        }
        let text = match event {
            Event::BecameLeader { term } => format!("leader in term {term}"),
            Event::LostLeadership { term } => format!("no longer the leader, term {term}"),
            Event::LeaderIs { leader, term } => match leader {
                Some(leader) => format!("follower of member {leader} in term {term}"),
                None => format!("no known leader in term {term}"),
            },
            Event::MemberAdded { id, .. } => format!("member {id} added"),
            Event::MemberPromoted { id } => format!("member {id} is a voter"),
            Event::MemberRemoved { id } => format!("member {id} removed"),
            Event::SnapshotSent { to, bytes } => format!("sent a snapshot of {bytes} bytes to member {to}"),
            Event::SnapshotInstalled { index, bytes } => format!("installed a snapshot up to {index}, {bytes} bytes"),
            Event::Checkpoint { index, .. } => format!("checkpoint up to {index}"),
            Event::Removed => "was removed from the group".to_owned(),
            Event::Refused { by, reason } => format!("rejected by member {by}: {reason}"),
            Event::Failed(why) => format!("failed: {why}"),
        };
        trace.record(lane, Kind::Raft, text);
    }
}
