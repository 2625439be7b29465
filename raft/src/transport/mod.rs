//! One connection between each pair of nodes, which carries the requests and answers of both.
//!
//! The transport moves frames and authenticates peers. It contains no Raft logic: each group receives its requests
//! through [`RequestHandler`]. A malformed frame closes its connection, with one line in the log, and affects nothing
//! else.
//!
//! `peer` has the rules by which two nodes that dial each other end up with one connection, `connection` the requests
//! of this side, `requests` those of the other side, and `lanes` the order in which frames leave. `relay` carries calls
//! around a broken link, `suspicion` guesses which peers are gone, and `runs` finds those whose disks went back.

mod accept;
mod arrivals;
mod connection;
mod dial;
mod directory;
mod driver;
pub(crate) mod frame;
mod handler;
mod handshake;
mod lanes;
#[cfg(madsim)]
pub(crate) mod outages;
mod parts;
mod peer;
mod relay;
mod requests;
mod runs;
mod shared;
mod suspicion;
#[cfg(test)]
mod tests;
mod write_batch;

pub use handshake::may_begin_greeting;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::net::TcpListener;

pub(crate) use self::connection::{Exchange, RequestError};
pub(crate) use self::directory::{Directory, GroupView};
pub(crate) use self::frame::{Frame, Kind, code};
pub(crate) use self::handler::{Answers, Election, RequestHandler};
pub(crate) use self::handshake::Refusal;
pub(crate) use self::lanes::Lane;
use self::peer::Peer;
pub(crate) use self::runs::{Runs, WENT_BACK};
pub(crate) use self::shared::Security;
use self::shared::{OnRefused, Shared};
use crate::api::{AnswerSize, Pieces, Service, ServiceId};
use crate::apply_threads::ApplyThreads;
use crate::chain::Chain;
use crate::config::RaftTimings;
use crate::error::CallError;
use crate::runtime::{Instant, Spawner, spawn};
use crate::services::{RELAY, service_fn};
use crate::signal::Signal;
use crate::types::{GroupId, Member, MemberId};

/// The pause before a member that did not answer is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(20);

/// See [`Transport::round_trips`].
pub(crate) type RoundTrips = Box<dyn Fn(MemberId) -> Duration + Send + Sync>;

/// Joins the pieces of an answer. A single one is not copied.
fn joined(mut pieces: Pieces) -> Bytes {
    if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() }
}

async fn call_directly(
    peer: &Peer,
    service: ServiceId,
    body: &Chain,
    timeout: Duration,
    size: AnswerSize,
    over: impl Future<Output = String>,
) -> Result<Pieces, CallError> {
    let answer = peer.call(service.group, timeout, size, over, |out| {
        bytes::BufMut::put_u8(out, service.number);
        body.put(out)
    });
    Ok(answer.await?)
}

/// Keeps the connection to a peer until it is dropped.
pub(crate) struct HeldPeer {
    id: MemberId,
    peer: Arc<Peer>,
    shared: Arc<Shared>,
}

impl std::ops::Deref for HeldPeer {
    type Target = Peer;
    fn deref(&self) -> &Peer {
        &self.peer
    }
}

impl Drop for HeldPeer {
    fn drop(&mut self) {
        let last = {
            let mut holders = self.shared.holders.lock();
            match holders.get_mut(&self.id) {
                Some(n) if *n > 1 => {
                    *n -= 1;
                    false
                }
                _ => holders.remove(&self.id).is_some(),
            }
        };
        if last {
            self.shared.settle();
        }
    }
}

/// The peer port of a node and all its connections.
#[derive(Clone)]
pub(crate) struct Transport {
    shared: Arc<Shared>,
    local: SocketAddr,
}

impl Transport {
    pub(crate) async fn listen(
        directory: Directory,
        runs: Arc<Runs>,
        listen: &str,
        security: Security,
        frame_limit: usize,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(listen).await?;
        let local = listener.local_addr()?;
        let shared = Arc::new(Shared::new(directory, runs, security, frame_limit));
        spawn(accept::accept_loop(listener, shared.clone()));
        let transport = Self { shared, local };
        let shared = Arc::downgrade(&transport.shared);
        transport.serve(RELAY, service_fn(move |from, body| relay::answer(shared.upgrade(), from, body)));
        Ok(transport)
    }

    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.local
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.shared.directory
    }

    pub(crate) fn on_refused(&self, hook: OnRefused) {
        self.shared.on_refused.lock().push(hook);
    }

    /// Hands the requests that peers send to a group to `handler` from now on.
    pub(crate) fn add_group(&self, group: GroupId, handler: Arc<dyn RequestHandler>) {
        self.shared.groups.lock().insert(group, handler);
    }

    /// Ends [`Self::add_group`].
    pub(crate) fn remove_group(&self, group: GroupId) {
        self.shared.groups.lock().remove(&group);
    }

    /// Ends the services of a group.
    pub(crate) fn remove_services(&self, group: GroupId) {
        self.shared.services.lock().retain(|service, _| service.group != group);
    }

    pub(crate) fn serve(&self, service: impl Into<ServiceId>, handler: Arc<dyn Service>) {
        self.shared.services.lock().insert(service.into(), (Spawner::current(), handler));
    }

    pub(crate) fn apply_threads(&self) -> &Arc<ApplyThreads> {
        &self.shared.apply_threads
    }

    pub(crate) fn limit_answers(&self, fits: impl Fn(usize) -> bool + Send + Sync + 'static) {
        let _ = self.shared.answer_fits.set(Box::new(fits));
    }

    /// Returns a peer, and dials it from now on.
    pub(crate) fn peer(&self, id: MemberId, member: &Member) -> Arc<Peer> {
        let mut peers = self.shared.peers.lock();
        let peer = if self.shared.is_stopped() {
            let peer = Arc::new(Peer::new(id, self.shared.directory.me().member));
            peer.stop();
            peer
        } else {
            dial::peer_in(&self.shared, &mut peers, id)
        };
        // Dependent groups store no addresses.
        if !member.peer.is_empty() {
            peer.set_address(&member.peer);
        }
        peer.want(true);
        peer
    }

    /// Dials a known peer also at this address, until its own changes.
    pub(crate) fn suggest_address(&self, id: MemberId, address: &str) {
        if let Some(peer) = self.shared.peer(id) {
            *peer.suggested.lock() = Some(address.to_owned());
        }
    }

    /// Returns a peer whose connection stays until this is dropped, even if the directory does not know it.
    pub(crate) fn hold(&self, id: MemberId, member: &Member) -> HeldPeer {
        let mut holders = self.shared.holders.lock();
        *holders.entry(id).or_default() += 1;
        HeldPeer { id, peer: self.peer(id, member), shared: self.shared.clone() }
    }

    /// Returns the run of a member's process. `None` while it is not connected.
    pub(crate) fn connected_run(&self, id: MemberId) -> Option<u128> {
        let connection = self.shared.peer(id)?.connection()?;
        connection.is_open().then_some(connection.remote.run_id)
    }

    /// Signals that a connection has begun.
    pub(crate) fn connected(&self) -> &Signal {
        &self.shared.connected
    }

    /// Returns whether a member is connected.
    pub(crate) fn is_connected(&self, id: MemberId) -> bool {
        self.connected_run(id).is_some()
    }

    /// Returns whether the connection to a member uses TLS; `None` without a connection.
    pub(crate) fn is_encrypted(&self, id: MemberId) -> Option<bool> {
        let connection = self.shared.peer(id)?.connection().filter(|connection| connection.is_open())?;
        Some(connection.encrypted.load(SeqCst))
    }

    /// Counts the connections that began or ended.
    pub(crate) fn connection_changes(&self) -> u64 {
        // Both counters only grow, so the sum changes whenever either does.
        self.connections_begun() + self.shared.connections_ended.load(SeqCst)
    }

    pub(crate) fn connections_begun(&self) -> u64 {
        self.shared.connections_begun.load(SeqCst)
    }

    /// Returns whether anything arrived from a member within this time.
    pub(crate) fn was_active_within(&self, id: MemberId, time: Duration) -> bool {
        let connection = self.shared.peer(id).and_then(|peer| peer.connection());
        connection.is_some_and(|connection| connection.is_open() && connection.quiet_for() < time)
    }

    /// Makes a member show that it is alive, unless something has arrived from it within this time.
    pub(crate) fn ping_if_quiet(&self, id: MemberId, time: Duration) {
        self.shared.peer(id).and_then(|peer| peer.connection()).inspect(|connection| connection.ping_if_quiet(time));
    }

    /// Call this regularly for a member that should keep sending. It becomes suspect if its machine is silent for
    /// `silence`.
    pub(crate) fn check_silence(&self, id: MemberId, timings: &RaftTimings, silence: Option<Duration>) {
        if let Some(peer) = self.shared.peer(id) {
            suspicion::check(&self.shared, peer, timings, silence);
        }
    }

    /// Records that a client waits for a member, so that a silence counts from now at the latest.
    pub(crate) fn await_answer(&self, id: MemberId) {
        if let Some(connection) = self.shared.peer(id).and_then(|peer| peer.connection()) {
            connection.arrivals.lock().await_answer();
        }
    }

    /// Records that another voter suspects a member. That voter has measured the outage, so the silence here counts
    /// from the last data.
    pub(crate) fn share_suspicion(&self, id: MemberId) {
        if let Some(peer) = self.shared.peer(id).filter(|peer| !peer.is_suspected())
            && let Some(connection) = peer.connection()
        {
            connection.arrivals.lock().excuse_no_pause();
            peer.changed.notify_waiters();
        }
    }

    /// Whether a member seems to be gone. That proves nothing.
    pub(crate) fn suspects(&self, id: MemberId) -> bool {
        self.shared.peer(id).is_some_and(|peer| peer.is_suspected())
    }

    /// Signals that a member has become suspect, or has restarted.
    pub(crate) fn suspicion(&self) -> &Signal {
        &self.shared.suspicion
    }

    /// The usual time of a round trip to a member.
    pub(crate) fn round_trip(&self, id: MemberId) -> Duration {
        self.shared.round_trip(id)
    }

    /// Returns [`Transport::round_trip`] as a function, for a handler of requests. The transport owns its handlers, so
    /// the function must not keep the transport alive.
    pub(crate) fn round_trips(&self) -> RoundTrips {
        let shared = Arc::downgrade(&self.shared);
        Box::new(move |id| shared.upgrade().map(|shared| shared.round_trip(id)).unwrap_or_default())
    }

    /// Records the time of a call that needs no work.
    pub(crate) fn add_round_trip(&self, id: MemberId, time: Duration) {
        self.shared.peer(id).inspect(|peer| peer.add_round_trip(time));
    }

    #[cfg(madsim)]
    pub(crate) fn reset(&self, id: MemberId) {
        self.shared.peer(id).and_then(|peer| peer.connection()).inspect(|open| open.break_off("it was reset"));
    }

    /// Returns whether a member answers within `timeout`. Its process does so even while its disk and its groups are
    /// busy.
    pub(crate) async fn answers(&self, id: MemberId, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            let left = deadline - Instant::now();
            if let Some(peer) = self.shared.peer(id)
                && peer.ask(Lane::Urgent, Kind::Ping, 0, left, |_| {}).await.is_ok()
            {
                return true;
            }
            tokio::time::sleep(ASK_AGAIN.min(deadline - Instant::now())).await;
        }
        false
    }

    /// Applies a changed directory: dials new members and closes the connections of removed ones.
    pub(crate) fn refresh(&self) {
        let others = self.shared.directory.others();
        for (id, member) in &others {
            self.peer(*id, member);
        }
        self.shared.settle();
    }

    pub(crate) async fn call(
        &self,
        to: MemberId,
        service: impl Into<ServiceId>,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        self.call_sized(to, service.into(), body, timeout, AnswerSize::Limited).await
    }

    /// Like [`Self::call`], for an answer of this size.
    pub(crate) async fn call_sized(
        &self,
        to: MemberId,
        service: ServiceId,
        body: Bytes,
        timeout: Duration,
        size: AnswerSize,
    ) -> Result<Bytes, CallError> {
        let body = Chain::from(body);
        let peer = self.find(to, &body)?;
        Ok(joined(call_directly(&peer, service, &body, timeout, size, std::future::pending()).await?))
    }

    /// Returns the maximum size of a call, in bytes.
    pub(crate) fn largest_call(&self) -> usize {
        self.shared.frame_limit.saturating_sub(64)
    }

    /// Like [`Self::call`], for long answers, and also through another member if this node does not reach the peer.
    /// Calls may overtake each other then. Gives up when `over` returns a reason before the answer begins.
    pub(crate) async fn call_unless(
        &self,
        to: MemberId,
        service: impl Into<ServiceId>,
        body: impl Into<Chain>,
        timeout: Duration,
        over: impl Future<Output = String>,
    ) -> Result<Pieces, CallError> {
        self.call_for(to, service.into(), body.into(), timeout, AnswerSize::Limited, over).await
    }

    /// Like [`Self::call_unless`], for an answer of this size.
    pub(crate) async fn call_for(
        &self,
        to: MemberId,
        service: ServiceId,
        body: Chain,
        timeout: Duration,
        size: AnswerSize,
        over: impl Future<Output = String>,
    ) -> Result<Pieces, CallError> {
        let peer = self.find(to, &body)?;
        let mut over = std::pin::pin!(over.fuse());
        match relay::call(&self.shared, &peer, service, &body, timeout, size, over.as_mut()).await {
            Some(result) => result,
            None => call_directly(&peer, service, &body, timeout, size, over).await,
        }
    }

    /// The peer for a call with this body.
    fn find(&self, to: MemberId, body: &Chain) -> Result<Arc<Peer>, CallError> {
        if body.size() > self.largest_call() {
            return Err(CallError::NotSent(format!("a call of {} bytes is too large", body.size())));
        }
        if let Some(peer) = self.shared.peer(to).filter(|peer| peer.is_connected() && self.shared.directory.has(to)) {
            return Ok(peer);
        }
        let member = self.shared.directory.member(to);
        let member = member.ok_or_else(|| CallError::NotSent(format!("there is no member {to}")))?;
        Ok(self.peer(to, &member))
    }

    /// Closes the port and all connections at once.
    pub(crate) fn stop(&self) {
        self.shared.stopped.store(true, SeqCst);
        self.shared.stop.notify_one();
        for peer in std::mem::take(&mut *self.shared.peers.lock()).into_values() {
            peer.stop();
        }
        self.shared.groups.lock().clear();
        self.shared.services.lock().clear();
        self.shared.on_refused.lock().clear();
    }
}
