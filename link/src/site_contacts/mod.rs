//! The task of every member that talks to the other sites about anything but changes.
//!
//! For each peer, `messages` forwards what this member's clients publish and read, and `monitor` measures the peer's
//! clock and finds out whether it is down. Each has a `channel` of its own, so none of this delays a change.

mod channel;
mod messages;
mod monitor;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_keyspace::sites::Sites;
use tokio::time::sleep;

use self::channel::Channel;
use self::messages::forward_messages;
use self::monitor::monitor_peer;
use crate::links::Links;
use crate::sites::has_same_setup;

/// The time between two looks at the list of sites and at the lag, and between two attempts to reach a peer.
const PACE: Duration = Duration::from_millis(250);

/// Runs as long as the tenant is open. It wakes only at a site.
pub async fn run(links: Arc<Links>) {
    loop {
        let sites = links.primary.engine().reconfigured().find(|| links.sites()).await;
        links.contacts.lock().retain(|id, _| sites.cursor(*id).is_some());

        let mut tasks = Vec::new();
        for peer in sites.peers() {
            let channel = || Channel::new(&links, &sites, peer);
            tasks.push(join(forward_messages(channel()), monitor_peer(channel())));
        }

        // Only a change ends the wait, even if there is no peer.
        tokio::select! {
            biased;
            () = until_changed(&links, &sites) => {}
            _ = join(join_all(tasks), std::future::pending::<()>()) => {}
        }
    }
}

/// Returns when the list of sites or their credentials differ from these.
async fn until_changed(links: &Links, sites: &Sites) {
    let engine = links.primary.engine();
    loop {
        let applied = engine.progress().next();
        if !engine.known(|view| has_same_setup(view, sites)) {
            return;
        }
        sleep(PACE).await;
        applied.await;
    }
}
