//! Finds the other members after a restart that has changed their addresses.
//!
//! A member reports its new addresses to the leader. If all have changed, there is no leader, and only the admin
//! addresses on the command line lead to the others. A wrong answer is harmless: the handshake between peers proves who
//! is who.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_raft::{Backoff, Group};
use tokio::time::timeout;

use crate::api::StatusView;
use crate::join::{Access, Target, request};

/// The timeout of an answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pauses between two rounds of questions.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(125), TIMEOUT);

/// Asks the admin ports at `urls` for their members' peer addresses, until this member is connected to the leader and a
/// majority, and the group knows its address `peer`. `uuid` is that of its group.
pub async fn find_members(group: Group, uuid: String, peer: String, urls: Vec<String>, access: Access) {
    let targets: Vec<Target> = urls.iter().filter_map(|url| Target::parse(url, &access).ok()).collect();
    // Connections alone prove too little: the leader that a member remembers from before its start may no longer lead.
    let is_known = || group.members().iter().any(|(id, member, _)| *id == group.member_id() && member.peer == peer);
    let is_done = || targets.is_empty() || group.is_removed() || is_known() && is_connected(&group);
    let (group, uuid, access) = (&group, &uuid, &access);
    let ask = |target| async move {
        if let Ok(Ok(found)) = timeout(TIMEOUT, request::<StatusView>(target, "GET", "/v1/status", access, b"")).await
            && found.group == *uuid
        {
            group.suggest_address(found.id, &found.peer);
        }
    };
    let mut pauses = PAUSES;
    while !is_done() {
        join_all(targets.iter().map(ask).collect::<Vec<_>>()).await;
        // Nothing signals that another member has started, so the questions are repeated.
        let _ = timeout(pauses.next_pause(), group.leadership().until(is_done)).await;
    }
}

fn is_connected(group: &Group) -> bool {
    let reaches = |id: u64| id == group.member_id() || group.connected_run(id).is_some();
    let voters: Vec<bool> = group.voters().into_iter().map(reaches).collect();
    group.leader().is_some_and(|(id, _)| reaches(id)) && 2 * voters.iter().filter(|is| **is).count() > voters.len()
}
