//! Log lines about the group.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::env::Env;
use quorate_common::metrics::Metrics;
use quorate_raft::{Event, Events, Group};

/// A group contacts a new member at once; after this time something is wrong.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Logs a warning if the group does not contact a new member. Only an operator can fix this.
pub(super) async fn warn_if_not_contacted(group: Group, peer: String) {
    loop {
        tokio::time::sleep(CALL_TIMEOUT).await;
        if !group.members().is_empty() {
            return;
        }
        tracing::warn!(
            member = group.member_id(),
            peer,
            "the leader has not contacted this member yet: check that other members can reach it at this address \
             (advertise-peer). If it was removed from the cluster, stop it, empty its data directory and join again"
        );
    }
}

/// An event in the words of the dashboard, which merges those of all members. `None` for routine.
fn describe(event: &Event) -> Option<String> {
    Some(match event {
        Event::BecameLeader { term } => format!("became the leader in term {term}"),
        Event::LostLeadership { .. } => "stopped leading".to_owned(),
        Event::LeaderIs { leader: None, .. } => "knew of no leader".to_owned(),
        Event::MemberAdded { id, member } => format!("added member {id} at {}", member.peer),
        Event::MemberPromoted { id } => format!("made member {id} a voter"),
        Event::MemberRemoved { id } => format!("removed member {id}"),
        Event::SnapshotSent { to, .. } => format!("sent a snapshot to member {to}"),
        Event::SnapshotInstalled { .. } => "installed a snapshot".to_owned(),
        Event::Removed => "was removed from the group".to_owned(),
        Event::Refused { by, reason } => format!("was rejected by member {by}: {reason}"),
        Event::Failed(reason) => format!("failed: {reason}"),
        Event::LeaderIs { .. } | Event::Checkpoint { .. } => return None,
    })
}

/// Logs one line for each event that matters to an operator.
pub(super) fn log_events(group: &Group, metrics: Arc<Metrics>, env: Arc<dyn Env>) -> impl Future<Output = ()> + use<> {
    log_each(group.events(), group.is_dependent(), metrics, env)
}

async fn log_each(mut events: Events, is_dependent: bool, metrics: Arc<Metrics>, env: Arc<dyn Env>) {
    while let Some(event) = events.next().await {
        if let Some(text) = describe(&event) {
            metrics.history.record(env.wall_ms(), text);
        }
        match event {
            Event::BecameLeader { term } => tracing::info!(term, "this member is now the leader"),
            Event::LostLeadership { term } => tracing::warn!(term, "this member is no longer the leader"),
            Event::LeaderIs { leader: Some(leader), term } => tracing::info!(leader, term, "following"),
            Event::LeaderIs { leader: None, term } => tracing::warn!(term, "no leader is known"),
            Event::MemberAdded { id, member } => tracing::info!(id, peer = member.peer, "member added"),
            Event::MemberPromoted { id } => tracing::info!(id, "member is now a voter"),
            Event::MemberRemoved { id } => tracing::info!(id, "member removed"),
            Event::SnapshotSent { to, bytes } => tracing::info!(to, bytes, "snapshot sent"),
            Event::SnapshotInstalled { index, bytes } => tracing::info!(index, bytes, "snapshot installed"),
            Event::Checkpoint { index, writes } => {
                metrics.last_checkpoint_s.set(env.wall_ms() / 1000);
                metrics.checkpoint_writes.set(writes);
                // SAVE takes one.
                if metrics.client_lines.admits() {
                    tracing::info!(index, "checkpoint");
                }
            }
            // The shard was deleted, or the meta group reports the removal.
            Event::Removed if is_dependent => {}
            Event::Removed => tracing::warn!(
                "this member was removed from its cluster and receives no more data: stop it. To join again, start it \
                 with an empty data directory and --join"
            ),
            Event::Refused { by, reason } => tracing::error!(by, "rejected by another member: {reason}"),
            Event::Failed(reason) => tracing::error!("{reason}"),
        }
    }
}
