//! Guesses quickly whether a peer is gone: its port refuses connections, or its machine has fallen silent.
//!
//! Invariant: a suspicion decides only when an election is tried. Firewalls and proxies cause the same signs while the peer serves.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::peer::Peer;
use super::shared::Shared;
use crate::runtime::Instant;

/// A silence lasts for at least this many round trips.
const ROUND_TRIPS: u32 = 8;

/// Probes a peer that should have sent something by now. `limit` is the least silence that makes it suspect.
pub(super) fn check(shared: &Arc<Shared>, peer: Arc<Peer>, limit: Duration) {
    let limit = limit.max(ROUND_TRIPS * peer.round_trip());
    if peer.quiet_for() >= limit / 2 && !peer.is_suspected() && !peer.is_probed.swap(true, SeqCst) {
        shared.home.spawn(probe(shared.clone(), peer, limit));
    }
}

/// The kernel accepts a connection even while the process stalls. An election would only add to its load.
async fn probe(shared: Arc<Shared>, peer: Arc<Peer>, limit: Duration) {
    let (began, time) = (Instant::now(), limit.saturating_sub(peer.quiet_for()).max(limit / 4));
    peer.connection().inspect(|connection| connection.ping_if_quiet(Duration::ZERO));

    let address = peer.address.lock().clone().unwrap_or_default();
    let has_answered = matches!(timeout(time, TcpStream::connect(address)).await, Ok(Ok(_)));
    sleep(time.saturating_sub(began.elapsed())).await;

    if !has_answered && peer.quiet_for() >= began.elapsed() {
        shared.suspect(&peer);
    }
    peer.is_probed.store(false, SeqCst);
}
