//! Probes a peer that has fallen quiet, to tell a lost machine from a stalled process and from a short outage of the
//! network.
//!
//! A peer is *quiet* while nothing arrives from it. The *silence* is the configured time without any sign of its
//! machine, after which it is *suspected*. A group's suspicion of its leader starts a fast failover
//! (`group/failover.rs`). A peer has at most one probe.
//!
//! A probe sends a ping, and *knocks* until that is answered: it opens connections to the peer's port, and closes them
//! again. Each knock is a new connection, because the kernel repeats a lost SYN only after a second.
//!
//! | the knocks | so | the probe |
//! |---|---|---|
//! | connect | the process stalls | waits, because an election would only add to the load |
//! | fail for the whole silence | the machine seems to be gone | suspects the peer |
//! | fail, and then connect | an outage has ended | replaces the connection, unless TCP resumes it soon |
//!
//! `dial.rs` also suspects a peer whose port refuses connections.
//!
//! Invariant: a suspicion decides only when an election is tried. Firewalls and proxies cause the same signs while the
//! peer serves.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::connection::{Connection, SILENCE};
use super::frame::Kind;
use super::lanes::Lane;
use super::peer::Peer;
use super::shared::Shared;
use crate::config::RaftTimings;
use crate::runtime::{Instant, sleep};

/// A silence and a probe's other times last for at least this many round trips, so that a distant peer is not
/// suspected.
const ROUND_TRIPS: u32 = 8;
/// The number of knocks that a probe sends in each [`Probe::period`].
const KNOCKS: u32 = 4;
/// This many failed knocks in a row show an outage, and not just a lost packet.
const KNOCKS_OF_OUTAGE: u32 = 2;
/// The last knock leaves this long before the silence ends, so that its answer arrives in time on a local network.
const LAST_KNOCK_LEAD: Duration = Duration::from_millis(3);
/// Within this time plus a round trip, Linux retransmits a lost TCP segment for the first time. It then waits twice as
/// long.
const FIRST_RETRANSMISSION: Duration = Duration::from_millis(220);

/// Starts a probe if a peer should have sent something by now. Without a `silence`, the probe never suspects it.
pub(super) fn check(shared: &Arc<Shared>, peer: Arc<Peer>, timings: &RaftTimings, silence: Option<Duration>) {
    let least = ROUND_TRIPS * peer.round_trip();
    let silence = silence.map(|silence| silence.max(least));

    // `tolerable` is how long a connection may stall. Even with a long silence, it must resume before the election
    // timeouts end.
    let tolerable = timings.election_min.max(3 * timings.heartbeat).max(least);
    // The probe begins after half of the silence, or of `tolerable` if that is shorter. The other half is left for its
    // knocks.
    let period = silence.unwrap_or(tolerable).min(tolerable) / 2;

    let is_due = peer.quiet_for() >= period && !peer.is_suspected();
    if is_due && !peer.is_probed.swap(true, SeqCst) {
        let probe = Probe { shared: shared.clone(), connection: peer.connection(), peer, period, silence };
        shared.home.spawn(probe.run());
    }
}

/// The task that examines one quiet peer.
struct Probe {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    /// The connection that has fallen quiet. `None` if the peer was not connected when the probe began.
    connection: Option<Arc<Connection>>,
    /// How long a peer may be quiet before a probe, and after a knock that has connected.
    period: Duration,
    /// After this time without a sign of its machine, the peer is suspected. `None`: never.
    silence: Option<Duration>,
}

impl Probe {
    /// Examines the peer until it answers, and then allows the next probe.
    async fn run(self) {
        tokio::select! {
            biased;
            () = self.until_obsolete() => {}
            () = self.examine() => {}
        }
        self.peer.is_probed.store(false, SeqCst);
    }

    /// Waits until the probe has no more purpose: the ping is answered or has failed. Without a connection, waits until
    /// the peer has one, is stopped, or is suspected.
    async fn until_obsolete(&self) {
        match &self.connection {
            // Only the answer to a ping shows that both directions have resumed.
            Some(connection) => _ = connection.ask(Lane::Urgent, Kind::Ping, 0, Instant::now() + SILENCE, |_| {}).await,
            None => self.peer.until(|peer| peer.is_connected() || peer.is_stopped() || peer.is_suspected()).await,
        }
    }

    /// Knocks until an outage has ended, and then replaces the connection. [`Probe::run`] cancels this if the ping is
    /// answered first.
    async fn examine(&self) {
        let began = Instant::now();
        // The first silence counts from when the peer's data became overdue, but at the latest from the start of the
        // probe.
        let mut failed_knocks = self.knock_or_suspect(|| self.overdue_since().min(began)).await;

        // Each round ends with a knock that has connected. If few have failed before it, the machine is reachable and
        // only the process stalls. The machine can still vanish, so the rounds go on, each with a silence of its own.
        while failed_knocks < KNOCKS_OF_OUTAGE || self.connection.is_none() {
            sleep(self.period).await;
            let resumed = Instant::now();
            failed_knocks = self.knock_or_suspect(|| resumed).await;
        }

        // The requests on a replaced connection fail, so TCP gets its first chance to deliver the ping.
        sleep(began + FIRST_RETRANSMISSION + 2 * self.peer.round_trip() - Instant::now()).await;
        #[cfg(madsim)]
        if mutants::on(Mutant::RetransmissionAwaited) {
            return;
        }

        // TCP's next retransmission is far away, so a new connection is faster. Resetting the backoff lets `dial.rs`
        // open it soon.
        if let Some(connection) = &self.connection {
            tracing::info!(peer = self.peer.id, "replacing a connection that has not resumed after a network outage");
            self.peer.backoff.lock().pauses.reset();
            connection.break_off("a network outage has stalled the connection");
        }
    }

    /// Returns since when data from the peer is overdue. The usual pause between two heartbeats does not count.
    fn overdue_since(&self) -> Instant {
        match &self.connection {
            Some(connection) => connection.arrivals.lock().next_due(),
            None => Instant::now() - self.peer.quiet_for(),
        }
    }

    /// Knocks until the peer's machine answers. Suspects the peer meanwhile, once the silence has passed since
    /// `silent_since`, and goes on knocking. Returns how many knocks were sent before the one that has connected.
    async fn knock_or_suspect(&self, silent_since: impl Fn() -> Instant) -> u32 {
        let address = self.peer.address.lock().clone().unwrap_or_default();
        // One lookup serves all knocks, because each takes a thread.
        let resolved = resolve(address).boxed().shared();
        let mut knocks = FuturesUnordered::new();
        let mut sent = 0;

        loop {
            // Earlier knocks stay open, because they may only be slow. One that connects yields its number.
            let number = sent;
            sent += 1;
            let knock = timeout(2 * self.period, resolved.clone().then(knock));
            knocks.push(async move { knock.await.unwrap_or(false).then_some(number) });
            #[cfg(madsim)]
            if mutants::on(Mutant::SingleKnock) && number > 0 && !self.peer.is_suspected() {
                knocks.clear();
            }

            // If all knocks so far fail, this waits until the next one is due.
            let connected = async {
                while let Some(knock) = knocks.next().await {
                    if let Some(number) = knock {
                        return number;
                    }
                }
                pending().await
            };
            tokio::select! {
                biased;
                failed_knocks = connected => {
                    // The machine is there. Without a connection, `dial.rs` may have its own reason for a suspicion.
                    if self.connection.is_some() {
                        *self.peer.suspected_at.lock() = None;
                    }
                    return failed_knocks;
                }
                () = self.pause_or_suspect(&silent_since) => {}
            }
        }
    }

    /// Waits until the next knock is due. After the knock at the end of the silence, suspects the peer instead.
    async fn pause_or_suspect(&self, silent_since: &impl Fn() -> Instant) {
        // The time until the last knock before a suspicion is due. Any data from the peer starts the silence again.
        let until_last_knock = || {
            let silent_for = silent_since().elapsed().min(self.peer.quiet_for());
            let silence = self.silence.filter(|_| !self.peer.is_suspected());
            silence.map_or(Duration::MAX, |silence| silence.saturating_sub(silent_for + LAST_KNOCK_LEAD))
        };

        // The caller has just sent the last knock. Give it the time to connect, which would cancel this function.
        if until_last_knock().is_zero() {
            sleep(LAST_KNOCK_LEAD.max(2 * self.peer.round_trip())).await;
            if until_last_knock().is_zero() {
                self.shared.suspect(&self.peer);
            }
            return;
        }

        // The suspicion of another member can move the start of the silence back, which brings the last knock forward.
        let since = silent_since();
        tokio::select! {
            biased;
            () = sleep(until_last_knock().min(self.period / KNOCKS)) => {}
            () = self.peer.until(|_| self.connection.is_some() && silent_since() < since) => {}
        }
    }
}

/// Returns the socket addresses of a peer. A failed lookup returns none, so that all knocks fail.
async fn resolve(address: String) -> Vec<SocketAddr> {
    lookup_host(address).await.map(Iterator::collect).unwrap_or_default()
}

/// Returns whether the peer's kernel accepts a connection at any of its addresses, which it does even while the process
/// stalls.
async fn knock(addresses: Vec<SocketAddr>) -> bool {
    for address in addresses {
        #[cfg(madsim)]
        super::outages::deliver_syn(&address.to_string()).await;
        if TcpStream::connect(address).await.is_ok() {
            return true;
        }
    }
    false
}
