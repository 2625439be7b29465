//! A connection between two members, and the requests that this side sends on it.
//!
//! Both sides send requests and answers, and each numbers its own requests. When the connection breaks, a request that
//! is still in a queue was certainly not sent. The outcome of all others is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft_rt::MpscReceiver;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::arrivals::Arrivals;
use super::frame::{self, Frame, Kind, read_failure};
use super::handshake::{FRAGMENTS, Refusal, Remote};
use super::lanes::{Lane, Lanes, Outgoing, Queues};
use crate::api::{AnswerSize, Pieces};
use crate::runtime::{Instant, mpsc};
use crate::types::GroupId;

/// After this silence, this side sends a ping.
const PING_EVERY: Duration = Duration::from_millis(500);
/// After this silence the connection is dead.
pub(super) const SILENCE: Duration = Duration::from_secs(3);
/// How long a removed member may take for its last answers.
const LAST_RESPONSES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the messages that are queued for it may take then.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of the queues, in KiB.
const BUDGET_KIB: usize = 128 << 10;
/// How long each further part of an answer may take.
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a request got no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RequestError {
    /// The request was certainly not sent.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request may have arrived. The outcome is unknown.
    #[error("{0}")]
    Unknown(String),
    /// The other side has rejected it, with a code of [`frame::code`], and done nothing.
    #[error("{1}")]
    Rejected(u8, String),
}

impl RequestError {
    fn closed() -> Self {
        RequestError::NotSent("the connection is closed".into())
    }

    /// Returns the code with which the other member has rejected the request. Rejections by this member have code 0.
    pub(crate) fn refusal(&self) -> Option<u8> {
        match self {
            RequestError::Rejected(code, _) if *code != 0 => Some(*code),
            _ => None,
        }
    }
}

pub(super) type Answer = Result<Bytes, RequestError>;

/// A part of the answer to a call, and whether it is the last.
type Part = Result<(Bytes, bool), RequestError>;

enum Waiting {
    Once(oneshot::Sender<Answer>, Arc<AtomicBool>),
    /// The number is the size of the parts so far, if the answer is [limited](AnswerSize::Limited).
    Parts(mpsc::Sender<Part>, Arc<AtomicBool>, Option<usize>),
    Many(mpsc::Sender<Answer>),
}

/// A connection.
pub(crate) struct Connection {
    /// The other side.
    pub(super) remote: Remote,
    pub(super) dialled_here: bool,
    /// Whether it uses TLS. Set when it begins to run.
    pub(super) encrypted: AtomicBool,
    pub(super) since: Instant,
    pub(super) lanes: Lanes,
    budget: Arc<Semaphore>,
    waiting: Mutex<Option<BTreeMap<u64, Waiting>>>,
    next_request: AtomicU64,
    pub(super) arrivals: Mutex<Arrivals>,
    /// No more requests can be sent.
    closed: AtomicBool,
    close: Notify,
    /// The other side was removed from the group. This side ignores its requests.
    leaving: AtomicBool,
    leave: Notify,
}

impl Connection {
    pub(super) fn new(remote: Remote, dialled_here: bool) -> (Arc<Self>, Queues) {
        let (lanes, mut queues) = Lanes::new();
        if remote.revision() >= FRAGMENTS {
            queues.allow_fragments();
        }
        let connection = Self {
            remote,
            dialled_here,
            encrypted: AtomicBool::new(false),
            since: Instant::now(),
            lanes,
            budget: Arc::new(Semaphore::new(BUDGET_KIB)),
            waiting: Mutex::new(Some(BTreeMap::new())),
            next_request: AtomicU64::new(1),
            arrivals: Mutex::new(Arrivals::new(Instant::now())),
            closed: AtomicBool::new(false),
            close: Notify::new(),
            leaving: AtomicBool::new(false),
            leave: Notify::new(),
        };
        (Arc::new(connection), queues)
    }

    pub(super) fn is_open(&self) -> bool {
        !self.closed.load(SeqCst)
    }

    /// Accepts no more requests of this side, and fails all that wait for an answer.
    pub(super) fn fail(&self, why: &str) {
        self.closed.store(true, SeqCst);
        let waiting = self.waiting.lock().take();
        // The writer may be about to send it. The side that sets `taken` first decides.
        let error = |taken: &AtomicBool| match taken.swap(true, SeqCst) {
            false => RequestError::NotSent(why.to_owned()),
            true => RequestError::Unknown(why.to_owned()),
        };
        for (_, one) in waiting.into_iter().flatten() {
            match one {
                Waiting::Once(tx, taken) => drop(tx.send(Err(error(&taken)))),
                Waiting::Parts(tx, taken, _) => _ = tx.push(Err(error(&taken))),
                Waiting::Many(tx) => _ = tx.push(Err(RequestError::Unknown(why.to_owned()))),
            }
        }
    }

    /// Returns when this side has closed the connection.
    pub(super) async fn closed(&self) {
        self.close.notified().await;
    }

    /// Returns whether this side has said goodbye and ignores requests.
    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.load(SeqCst)
    }

    /// Closes the connection at once.
    pub(super) fn break_off(&self, why: &str) {
        self.fail(why);
        self.close.notify_one();
    }

    /// Sends the reason why the other side is no longer a member. Closes the connection once it has answered what it
    /// was asked, or after a timeout: a leader that was asked to remove itself still has to confirm that.
    pub(super) fn say_goodbye(&self, refusal: Refusal, reason: &str) {
        self.leaving.store(true, SeqCst);
        let goodbye = frame::encode_failure(Kind::Goodbye, 0, 0, refusal as u8, reason);
        self.lanes.push(Lane::Bulk, Outgoing::plain(goodbye));
        self.leave.notify_one();
    }

    /// Returns after a goodbye, when the last answers have been exchanged.
    pub(super) async fn parted(&self, is_stopped: impl Fn() -> bool) {
        self.leave.notified().await;
        let deadline = Instant::now() + LAST_RESPONSES_TIMEOUT;
        while Instant::now() < deadline && self.is_asked() && !is_stopped() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.lanes.end();
        tokio::time::sleep(GOODBYE_TIMEOUT).await;
    }

    async fn budget(&self, lane: Lane, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, RequestError> {
        if lane == Lane::Urgent {
            return Ok(None);
        }
        let kib = (bytes / 1024 + 1).min(BUDGET_KIB) as u32;
        if let Ok(reservation) = self.budget.clone().try_acquire_many_owned(kib) {
            return Ok(Some(reservation));
        }
        let reservation = self.budget.clone().acquire_many_owned(kib).await;
        reservation.map(Some).map_err(|_| RequestError::closed())
    }

    fn push(&self, lane: Lane, outgoing: Outgoing) -> Result<(), RequestError> {
        if self.lanes.push(lane, outgoing) { Ok(()) } else { Err(RequestError::closed()) }
    }

    fn wait_for(&self, request: u64, waiting: Waiting) -> Result<(), RequestError> {
        match self.waiting.lock().as_mut() {
            Some(all) => {
                all.insert(request, waiting);
                Ok(())
            }
            None => Err(RequestError::closed()),
        }
    }

    fn forget(&self, request: u64) {
        if let Some(waiting) = self.waiting.lock().as_mut() {
            waiting.remove(&request);
        }
    }

    /// Sends a request and waits for the answer.
    pub(super) async fn ask(
        &self,
        lane: Lane,
        kind: Kind,
        group: u64,
        deadline: Instant,
        body: impl FnOnce(&mut BytesMut),
    ) -> Answer {
        let request = self.next_request.fetch_add(1, Relaxed);
        let frame = frame::encode(kind, group, request, body);
        let left = || (deadline - Instant::now()).max(Duration::from_millis(1));
        let reservation = tokio::time::timeout(left(), self.budget(lane, frame.len()))
            .await
            .map_err(|_| RequestError::NotSent("its send queue is full".into()))??;
        let (tx, rx) = oneshot::channel();
        let taken = Arc::new(AtomicBool::new(false));
        self.wait_for(request, Waiting::Once(tx, taken.clone()))?;
        let guard = Forget { connection: self, request };
        self.push(lane, Outgoing { taken: Some(taken.clone()), reservation, ..Outgoing::plain(frame) })?;
        let answer = tokio::time::timeout(left(), rx).await;
        drop(guard);
        match answer {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(RequestError::Unknown("the connection is closed".into())),
            // Still in the queue: `taken` keeps the writer from sending it.
            Err(_) if !taken.swap(true, SeqCst) => Err(RequestError::NotSent("it was not sent in time".into())),
            Err(_) => Err(RequestError::Unknown("no response in time".into())),
        }
    }

    /// Calls a service and waits for the whole answer. Gives up if `over` returns a reason before the first part
    /// arrives.
    pub(super) async fn call(
        &self,
        group: GroupId,
        deadline: Instant,
        size: AnswerSize,
        over: impl Future<Output = String>,
        body: impl FnOnce(&mut BytesMut) -> Pieces,
    ) -> Result<Pieces, RequestError> {
        let request = self.next_request.fetch_add(1, Relaxed);
        let outgoing = Outgoing::in_pieces(frame::encode_pieces(Kind::Call, group, request, body));
        let left = || (deadline - Instant::now()).max(Duration::from_millis(1));
        let mut over = std::pin::pin!(over);
        let reservation = tokio::select! {
            biased;
            reservation = tokio::time::timeout(left(), self.budget(Lane::Bulk, outgoing.size())) => {
                reservation.map_err(|_| RequestError::NotSent("its send queue is full".into()))??
            }
            why = &mut over => return Err(RequestError::NotSent(why)),
        };
        let (tx, mut parts) = mpsc::unbounded();
        let taken = Arc::new(AtomicBool::new(false));
        let counted_bytes = (size == AnswerSize::Limited).then_some(0);
        self.wait_for(request, Waiting::Parts(tx, taken.clone(), counted_bytes))?;
        let _guard = Forget { connection: self, request };
        self.push(Lane::Bulk, Outgoing { taken: Some(taken.clone()), reservation, ..outgoing })?;
        let first = tokio::select! {
            biased;
            part = tokio::time::timeout(left(), parts.recv()) => part.map_err(|_| "no response in time".to_owned()),
            why = &mut over => Err(why),
        };
        let mut part = match first {
            Ok(part) => part,
            // Still in the queue: `taken` keeps the writer from sending it.
            Err(why) if !taken.swap(true, SeqCst) => return Err(RequestError::NotSent(why)),
            Err(why) => return Err(RequestError::Unknown(why)),
        };
        let mut pieces = Pieces::new();
        loop {
            let (piece, last) =
                part.unwrap_or_else(|| Err(RequestError::Unknown("the connection is closed".into())))?;
            pieces.push(piece);
            if last {
                return Ok(pieces);
            }
            let next = tokio::time::timeout(PART_TIMEOUT, parts.recv()).await;
            part = next.map_err(|_| RequestError::Unknown("only part of the response arrived in time".into()))?;
        }
    }

    /// Opens an exchange of several frames.
    pub(super) fn open(self: Arc<Self>, group: u64) -> Result<Exchange, RequestError> {
        let request = self.next_request.fetch_add(1, Relaxed);
        let (tx, answers) = mpsc::unbounded();
        self.wait_for(request, Waiting::Many(tx))?;
        Ok(Exchange { connection: self, group, request, answers, end: None })
    }

    /// Counts a part of an answer, and ends its call unless an answer of that size `fits`. The last parts count too:
    /// hundreds of answers take turns, so they all arrive together.
    pub(super) fn count_part(&self, part: &Frame, fits: impl FnOnce(usize) -> bool) {
        let mut waiting = self.waiting.lock();
        let Some(waiting) = waiting.as_mut() else { return };
        let Some(Waiting::Parts(tx, _, Some(bytes))) = waiting.get_mut(&part.request) else { return };

        *bytes += part.body.len();
        let next_part_bytes = if part.kind == Kind::Part { part.body.len() } else { 0 };
        if !fits(*bytes + next_part_bytes) {
            tx.push(Err(RequestError::Unknown(crate::error::NO_MEMORY_FOR_ANSWER.into())));
            waiting.remove(&part.request);
        }
    }

    /// Hands an answer to the request that waits for it. If there is none, the caller has given up.
    pub(super) fn answered(&self, frame: Frame) {
        let last = frame.kind != Kind::Part;
        let answer = if frame.kind == Kind::Failure {
            let (code, reason) = read_failure(&frame.body);
            Err(RequestError::Rejected(code, reason))
        } else {
            Ok(frame.body)
        };
        let mut waiting = self.waiting.lock();
        let Some(waiting) = waiting.as_mut() else { return };
        match waiting.get(&frame.request) {
            Some(Waiting::Many(tx)) => {
                tx.push(answer);
            }
            Some(Waiting::Parts(tx, ..)) => {
                tx.push(answer.map(|piece| (piece, last)));
                if last {
                    waiting.remove(&frame.request);
                }
            }
            Some(Waiting::Once(..)) => {
                if let Some(Waiting::Once(tx, _)) = waiting.remove(&frame.request) {
                    let _ = tx.send(if last {
                        answer
                    } else {
                        Err(RequestError::Unknown("its response is longer than expected".into()))
                    });
                }
            }
            None => {}
        }
    }

    /// Returns whether a request or a call waits for its answer.
    pub(super) fn is_asked(&self) -> bool {
        let waiting = self.waiting.lock();
        waiting.as_ref().is_some_and(|w| w.values().any(|one| !matches!(one, Waiting::Many(_))))
    }

    /// Records that data has arrived, if only a part of a frame.
    pub(super) fn record_received(&self) {
        self.arrivals.lock().record(Instant::now());
    }

    /// Returns how long ago the last data arrived.
    pub(super) fn quiet_for(&self) -> Duration {
        self.arrivals.lock().last().elapsed()
    }

    /// Returns when the other side is silent for too long. If a connection works in one direction only, the side that
    /// receives nothing notices.
    pub(super) async fn watch(&self) {
        loop {
            tokio::time::sleep(PING_EVERY).await;
            if self.quiet_for() > SILENCE {
                return;
            }
            self.ping_if_quiet(PING_EVERY);
        }
    }

    pub(super) fn ping_if_quiet(&self, time: Duration) {
        if self.quiet_for() >= time {
            let ping = frame::encode(Kind::Ping, 0, self.next_request.fetch_add(1, Relaxed), |_| {});
            self.lanes.push(Lane::Urgent, Outgoing::plain(ping));
            self.arrivals.lock().await_answer();
        }
    }
}

struct Forget<'a> {
    connection: &'a Connection,
    request: u64,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        self.connection.forget(self.request);
    }
}

/// A request with many frames and many answers. Dropping it ends it.
pub(crate) struct Exchange {
    connection: Arc<Connection>,
    pub(crate) group: u64,
    pub(crate) request: u64,
    answers: mpsc::Receiver<Answer>,
    end: Option<Kind>,
}

impl Exchange {
    /// Sends another frame.
    pub(crate) async fn send(
        &self,
        lane: Lane,
        kind: Kind,
        body: impl FnOnce(&mut BytesMut),
    ) -> Result<(), RequestError> {
        self.push(lane, Outgoing::plain(frame::encode(kind, self.group, self.request, body))).await
    }

    /// Like [`Exchange::send`], for a body that continues with the pieces that `body` returns. They are not copied.
    pub(crate) async fn send_pieces(
        &self,
        lane: Lane,
        kind: Kind,
        body: impl FnOnce(&mut BytesMut) -> Pieces,
    ) -> Result<(), RequestError> {
        self.push(lane, Outgoing::in_pieces(frame::encode_pieces(kind, self.group, self.request, body))).await
    }

    async fn push(&self, lane: Lane, outgoing: Outgoing) -> Result<(), RequestError> {
        let reservation = self.connection.budget(lane, outgoing.size()).await?;
        self.connection.push(lane, Outgoing { reservation, ..outgoing })
    }

    /// Returns the next answer.
    pub(crate) async fn answer(&mut self) -> Answer {
        match self.answers.recv().await {
            Some(answer) => answer,
            None => Err(RequestError::Unknown("the connection is closed".into())),
        }
    }

    /// Sets the frame that is sent when this exchange is dropped.
    pub(crate) fn at_end(&mut self, kind: Option<Kind>) {
        self.end = kind;
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.connection.forget(self.request);
        if let Some(kind) = self.end {
            let lane = if kind == Kind::AppendEnd { Lane::Log } else { Lane::Bulk };
            let frame = frame::encode(kind, self.group, self.request, |_| {});
            let _ = self.connection.push(lane, Outgoing::plain(frame));
        }
    }
}
