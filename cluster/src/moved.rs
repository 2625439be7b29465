//! Finds the other members after a restart that has changed their addresses.
//!
//! A member reports its new addresses to the leader. If all have changed, there is no leader, and only the admin
//! addresses on the command line lead to the others. A wrong answer is harmless: the handshake between peers proves who
//! is who.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_raft::{Backoff, Group, MemberId};
use tokio::time::timeout;

use crate::admin_client::{Access, AdminPort};
use crate::api::StatusView;

/// Timeout for the status of one member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The pauses between two rounds of requests.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(125), STATUS_TIMEOUT);

/// Asks the admin ports at `urls` for their members' peer addresses, until this member is connected to the leader and a
/// majority, and the group knows its address `peer`. `uuid` is that of its group.
pub async fn find_members(group: Group, uuid: String, peer: String, urls: Vec<String>, access: Access) {
    let ports: Vec<AdminPort> = urls.iter().filter_map(|url| AdminPort::parse(url, &access).ok()).collect();
    if ports.is_empty() {
        return;
    }

    // Connections alone prove too little: the leader that a member remembers from before its start may no longer lead.
    let is_back_in_group = || lists_own_address(&group, &peer) && reaches_leader_and_majority(&group);
    let is_done = || group.is_removed() || is_back_in_group();

    let mut pauses = PAUSES;
    while !is_done() {
        let requests: Vec<_> = ports.iter().map(|port| learn_address(port, &group, &uuid, &access)).collect();
        join_all(requests).await;

        // Nothing signals that another member has started, so the requests are repeated.
        let _ = timeout(pauses.next_pause(), group.leadership().until(is_done)).await;
    }
}

/// Passes the peer address of the member at an admin port to the transport, if that member belongs to the group `uuid`.
async fn learn_address(port: &AdminPort, group: &Group, uuid: &str, access: &Access) {
    let answer = timeout(STATUS_TIMEOUT, port.call::<StatusView>("GET", "/v1/status", access, b"")).await;
    if let Ok(Ok(status)) = answer
        && status.group == uuid
    {
        group.suggest_address(status.id, &status.peer);
    }
}

/// Returns whether the membership has this peer address for this member.
fn lists_own_address(group: &Group, peer: &str) -> bool {
    group.members().iter().any(|(id, member, _)| *id == group.member_id() && member.peer == peer)
}

fn reaches_leader_and_majority(group: &Group) -> bool {
    let reaches = |id: MemberId| id == group.member_id() || group.connected_run(id).is_some();
    let voters = group.voters();
    let reached = voters.iter().filter(|id| reaches(**id)).count();

    let reaches_leader = group.leader().is_some_and(|(id, _)| reaches(id));
    reaches_leader && reached > voters.len() / 2
}
