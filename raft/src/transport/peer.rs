//! One peer, and the single connection to it.
//!
//! Both sides may dial, because one may be reachable from one side only, and a restarted member must not wait for the
//! other. While there is a connection, neither dials. The acceptor decides about a new connection:
//!
//! * A dialler has no connection. So if the acceptor still has one, it is lost: half open, of an earlier run of the
//!   dialler, or cut in one direction. The new connection replaces it.
//! * But two connections may cross: the acceptor has dialled as well, and the dialler did not know that yet. The
//!   dialler sends the name of the connection that it has accepted last. If that is not the acceptor's current one, and
//!   the dialler is in the same run, they cross. Then the connection that the smaller id has dialled stays: the smaller
//!   id refuses the other one, and the greater id accepts the smaller's in any case.
//!
//! Both sides reach the same result in either order. Requests on the replaced connection fail like those on any broken
//! one. There are few, because the smaller id lets the other side wait while it dials.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::sync::Notify;

use super::connection::{Answer, Connection, Exchange, RequestError};
use super::frame::Kind;
use super::handshake::{Hello, Refusal};
use super::lanes::Lane;
use crate::api::{AnswerSize, Pieces};
use crate::backoff::Backoff;
use crate::runtime::Instant;
use crate::types::{GroupId, MemberId};

/// The first pause before the next dial, and the longest.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(400);
/// The greater id pauses this many times longer, because the smaller id's dial would win.
const GREATER_ID_FACTOR: u32 = 3;
/// A connection that ends sooner counts as a failed attempt.
const LASTING: Duration = Duration::from_secs(2);
/// How long a request waits for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);

/// When to dial next, and the pauses after that.
pub(super) struct DialBackoff {
    pub(super) until: Instant,
    pub(super) pauses: Backoff,
}

/// A member, or another peer that is connected.
pub(crate) struct Peer {
    pub(super) id: MemberId,
    /// This node's own id.
    me: MemberId,
    /// Unknown if the peer has dialled before the group knows it.
    pub(super) address: Mutex<Option<String>>,
    /// Where the peer may be instead. Every second dial goes there.
    pub(super) suggested: Mutex<Option<String>>,
    /// Whether this node needs a connection and dials.
    wanted: AtomicBool,
    connection: Mutex<Option<Arc<Connection>>>,
    pub(super) dialling: AtomicBool,
    /// The last dial with TLS failed. Perhaps the peer lacks TLS or rejects the certificate, so the next dial does not
    /// use TLS, unless it is required.
    pub(super) dials_plain: AtomicBool,
    pub(super) backoff: Mutex<DialBackoff>,
    /// When the last connection ended, or when this node first knew the peer.
    disconnected_since: Mutex<Instant>,
    /// The run of its process on the last connection.
    pub(super) last_run: Mutex<Option<u128>>,
    /// These two belong to `suspicion.rs`.
    pub(super) suspected_at: Mutex<Option<Instant>>,
    pub(super) is_probed: AtomicBool,
    /// It falls at once and rises in steps, so that one answer after a stall or a partition delays no failover.
    round_trip: Mutex<Option<Duration>>,
    stopped: AtomicBool,
    pub(super) changed: Notify,
    last_error: Mutex<Option<String>>,
}

impl Peer {
    pub(super) fn new(id: MemberId, me: MemberId) -> Self {
        Self {
            id,
            me,
            address: Mutex::new(None),
            suggested: Mutex::new(None),
            wanted: AtomicBool::new(false),
            connection: Mutex::new(None),
            dialling: AtomicBool::new(false),
            dials_plain: AtomicBool::new(false),
            backoff: Mutex::new(DialBackoff {
                until: Instant::now(),
                pauses: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
            }),
            disconnected_since: Mutex::new(Instant::now()),
            last_run: Mutex::default(),
            suspected_at: Mutex::default(),
            is_probed: AtomicBool::new(false),
            round_trip: Mutex::default(),
            stopped: AtomicBool::new(false),
            changed: Notify::new(),
            last_error: Mutex::new(None),
        }
    }

    /// Sets the peer's address. If it is a new one, closes a connection to the old one.
    pub(super) fn set_address(&self, address: &str) {
        let before = {
            let mut now = self.address.lock();
            if now.as_deref() == Some(address) {
                return;
            }
            now.replace(address.to_owned())
        };
        *self.suggested.lock() = None;
        let old = self.connection.lock().clone().filter(|old| before.is_some() && old.dialled_here);
        if let Some(old) = old {
            old.break_off("its address has changed");
        }
        self.changed.notify_waiters();
    }

    pub(super) fn want(&self, wanted: bool) {
        if self.wanted.swap(wanted, SeqCst) != wanted {
            self.changed.notify_waiters();
        }
    }

    /// Ends the connection and all dialling.
    pub(super) fn stop(&self) {
        self.stopped.store(true, SeqCst);
        if let Some(connection) = self.connection.lock().clone() {
            connection.break_off("this member closed it");
        }
        self.changed.notify_waiters();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(SeqCst)
    }

    /// Returns the connection, even if it is closing.
    pub(super) fn connection(&self) -> Option<Arc<Connection>> {
        self.connection.lock().clone()
    }

    fn live(&self) -> Option<Arc<Connection>> {
        self.connection().filter(|c| c.is_open())
    }

    /// Returns whether there is an open connection.
    pub(crate) fn is_connected(&self) -> bool {
        self.live().is_some()
    }

    /// Returns how long there has been no connection.
    pub(super) fn unreachable_for(&self) -> Duration {
        if self.is_connected() { Duration::ZERO } else { self.disconnected_since.lock().elapsed() }
    }

    /// Returns how long ago the last data arrived, or the last connection ended.
    pub(super) fn quiet_for(&self) -> Duration {
        self.connection().map_or_else(|| self.disconnected_since.lock().elapsed(), |connection| connection.quiet_for())
    }

    pub(super) fn is_suspected(&self) -> bool {
        let since = self.suspected_at.lock().map(|at| at.elapsed());
        since.is_some_and(|since| self.quiet_for() >= since)
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip.lock().unwrap_or_default()
    }

    pub(super) fn add_round_trip(&self, sample: Duration) {
        let mut usual = self.round_trip.lock();
        *usual = Some(usual.map_or(sample, |before| sample.min(2 * before + Duration::from_millis(1))));
    }

    pub(super) fn may_dial(&self) -> bool {
        self.wanted.load(SeqCst) && self.connection.lock().is_none() && self.address.lock().is_some()
    }

    /// Returns whether the current dial has become useless.
    pub(super) fn dial_is_obsolete(&self) -> bool {
        let served = self.id < self.me && self.connection.lock().is_some();
        self.is_stopped() || !self.wanted.load(SeqCst) || served
    }

    pub(super) async fn until(&self, is: impl Fn(&Self) -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if is(self) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until the current dial has ended, or there is a connection.
    pub(super) async fn has_dialled(&self) {
        self.until(|peer| !peer.dialling.load(SeqCst) || peer.connection.lock().is_some()).await;
    }

    /// Returns whether a connection that the peer has dialled replaces the current one.
    pub(super) fn is_replaced_by(&self, hello: &Hello) -> bool {
        let Some(here) = self.live() else { return true };
        let crosses =
            here.dialled_here && here.remote.run_id == hello.remote.run_id && here.remote.name != hello.last_accepted;
        !crosses || self.id < self.me
    }

    /// Makes `new` the current connection and closes the old one. Returns false if `new` comes too late.
    pub(super) fn adopt(&self, new: &Arc<Connection>) -> bool {
        let old = {
            let mut slot = self.connection.lock();
            // The peer has connected while this node dialled. The smaller id's connection stays.
            let served = new.dialled_here && self.id < self.me && slot.is_some();
            if served || self.is_stopped() {
                return false;
            }
            slot.replace(new.clone())
        };
        if let Some(old) = old {
            old.break_off("another connection replaced it");
        }
        self.changed.notify_waiters();
        if self.last_error.lock().take().is_some() {
            tracing::info!(peer = self.id, "connected to the peer again");
        }
        true
    }

    /// Sends the peer the reason why it is no longer a member, and ends the connection.
    pub(super) fn say_goodbye(&self, refusal: Refusal, reason: &str) {
        if let Some(connection) = self.connection.lock().take() {
            connection.say_goodbye(refusal, reason);
        }
        self.changed.notify_waiters();
    }

    /// Records that a connection has ended, and schedules the next dial.
    pub(super) fn release(&self, ended: &Arc<Connection>) {
        {
            let mut slot = self.connection.lock();
            if !slot.as_ref().is_some_and(|there| Arc::ptr_eq(there, ended)) {
                return;
            }
            #[cfg(madsim)]
            if mutants::on(Mutant::NoReconnect) {
                return;
            }
            *slot = None;
            *self.disconnected_since.lock() = Instant::now();
            let mut backoff = self.backoff.lock();
            // A refusal of the next dial is the first sign of a dead leader.
            let pause = if ended.since.elapsed() >= LASTING {
                backoff.pauses.reset();
                Duration::ZERO
            } else {
                backoff.pauses.next_pause()
            };
            backoff.until = Instant::now() + if self.me < self.id { pause } else { pause * GREATER_ID_FACTOR };
        }
        self.changed.notify_waiters();
    }

    /// Waits for an open connection.
    async fn connected(&self, timeout: Duration) -> Result<Arc<Connection>, RequestError> {
        if let Some(connection) = self.live() {
            return Ok(connection);
        }
        let found = self.until(|peer| peer.is_connected() || peer.is_stopped());
        let _ = tokio::time::timeout(timeout, found).await;
        self.live().ok_or_else(|| {
            let last_error = self.last_error.lock().clone().unwrap_or_else(|| "no connection".into());
            RequestError::NotSent(format!("member {}: {last_error}", self.id))
        })
    }

    /// Sends a request and waits for the answer.
    pub(crate) async fn ask(
        &self,
        lane: Lane,
        kind: Kind,
        group: u64,
        timeout: Duration,
        body: impl FnOnce(&mut BytesMut),
    ) -> Answer {
        let deadline = Instant::now() + timeout;
        // Do not wait for the whole timeout: if the peer is down, the caller should look for another leader.
        let connection = self.connected(timeout.min(CONNECT_TIMEOUT)).await?;
        connection.ask(lane, kind, group, deadline, body).await
    }

    /// Calls a service and waits for the whole answer. Gives up if `over` returns a reason before the first part
    /// arrives.
    pub(super) async fn call(
        &self,
        group: GroupId,
        timeout: Duration,
        size: AnswerSize,
        over: impl Future<Output = String>,
        body: impl FnOnce(&mut BytesMut) -> Pieces,
    ) -> Result<Pieces, RequestError> {
        let deadline = Instant::now() + timeout;
        // The caller may have another leader to ask by then.
        let patience = if self.is_suspected() { CONNECT_TIMEOUT / 10 } else { CONNECT_TIMEOUT };
        let mut over = std::pin::pin!(over);
        let connection = tokio::select! {
            biased;
            connection = self.connected(timeout.min(patience)) => connection?,
            why = &mut over => return Err(RequestError::NotSent(why)),
        };
        connection.call(group, deadline, size, over, body).await
    }

    /// Opens an exchange of several frames.
    pub(crate) async fn open(&self, group: u64, timeout: Duration) -> Result<Exchange, RequestError> {
        self.connected(timeout).await?.open(group)
    }

    /// Records why there is no connection. Returns whether the reason is new.
    pub(super) fn is_news(&self, reason: &str) -> bool {
        self.last_error.lock().replace(reason.to_owned()).as_deref() != Some(reason)
    }
}
