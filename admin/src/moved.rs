//! Finds the other members after a restart that has changed their addresses.
//!
//! A member reports its new addresses to the leader. If all have changed, there is no leader, and only the admin addresses
//! on the command line lead to the others. A wrong answer is harmless: the handshake between peers proves who is who.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_raft::Group;
use tokio::time::{sleep, timeout};

use crate::api::StatusView;
use crate::join::{Access, Target, request};

/// The pause before each round of questions, and the timeout of an answer.
const PAUSE: Duration = Duration::from_secs(2);

/// Asks the admin ports at `urls` for their members' peer addresses, until this member is connected to the leader and a
/// majority. `uuid` is that of its group.
pub async fn find_members(group: Group, uuid: String, urls: Vec<String>, access: Access) {
    let targets: Vec<Target> = urls.iter().filter_map(|url| Target::parse(url, &access).ok()).collect();
    while !targets.is_empty() {
        sleep(PAUSE).await;
        if group.is_removed() || is_connected(&group) {
            return;
        }
        let ask = |target| timeout(PAUSE, request::<StatusView>(target, "GET", "/v1/status", &access, b""));
        for found in join_all(targets.iter().map(ask).collect::<Vec<_>>()).await.into_iter().flatten().flatten() {
            if found.group == uuid {
                group.suggest_address(found.id, &found.peer);
            }
        }
    }
}

fn is_connected(group: &Group) -> bool {
    let reaches = |id: u64| id == group.member_id() || group.connected_run(id).is_some();
    let voters: Vec<bool> = group.members().iter().filter(|(.., votes)| *votes).map(|(id, ..)| reaches(*id)).collect();
    group.leader().is_some_and(|(id, _)| reaches(id)) && 2 * voters.iter().filter(|is| **is).count() > voters.len()
}
