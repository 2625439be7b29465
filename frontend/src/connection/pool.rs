//! Pools of plain connections. A session lends its stream to a pool, whose task serves all ready connections together
//! (`session/plain.rs`).
//!
//! A lent [`Connection`] has one owner at a time: its [`Slot`] while it waits for a request, and otherwise the task
//! that serves it. Only that owner returns it to the session, so a recall never interrupts a command.

use std::collections::{BTreeMap, VecDeque};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use quorate_common::resp::Command;
use quorate_keyspace::reply::Proto;
use quorate_raft::{Pieces, Stream};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::sync::oneshot;

use super::contention::Contention;
use super::registry::Client;
use super::state::State;

/// What all connections of a pool have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Terms {
    /// The address of the user. The pool's task keeps the user, so no other one gets this address.
    user: usize,
    users_version: u64,
    is_resp3: bool,
    db: u16,
    /// Whether the clients want redirects from a member that does not lead.
    pub(crate) follows_redirects: bool,
    /// The `timeout` that their sessions enforce.
    pub(crate) timeout: Option<Duration>,
    /// Each IO thread can serve one lane.
    lane: usize,
}

impl Terms {
    pub(crate) fn new(state: &State, follows_redirects: bool, timeout: Option<Duration>, lane: usize) -> Self {
        let user = state.user.as_ref().map_or(0, |user| Arc::as_ptr(user).addr());
        let (users_version, is_resp3, db) = (state.users_version, state.proto == Proto::Resp3, state.db);
        Self { user, users_version, is_resp3, db, follows_redirects, timeout, lane }
    }
}

/// The pools of a tenant.
#[derive(Default)]
pub(crate) struct Pools {
    open: Mutex<BTreeMap<Terms, Weak<Pool>>>,
    pub(crate) lanes: OnceLock<usize>,
    pub(crate) contention: Contention,
}

impl Pools {
    /// Returns the pool with these terms. For a new one, `start` must start the task.
    pub(crate) fn join(&self, terms: Terms, start: impl FnOnce(Arc<Ready>)) -> Arc<Pool> {
        let mut open = self.open.lock();
        if let Some(pool) = open.get(&terms).and_then(Weak::upgrade) {
            return pool;
        }
        let pool = Arc::new(Pool { terms, ready: Arc::default() });
        open.insert(terms, Arc::downgrade(&pool));
        drop(open);
        start(pool.ready.clone());
        pool
    }

    /// Call this when the task of a pool ends.
    pub(crate) fn forget(&self, terms: &Terms) {
        let mut open = self.open.lock();
        if open.get(terms).is_some_and(|pool| pool.strong_count() == 0) {
            open.remove(terms);
        }
    }
}

/// Sessions hold their pool. Its task ends when the last one lets go.
pub(crate) struct Pool {
    pub(crate) terms: Terms,
    ready: Arc<Ready>,
}

impl Pool {
    /// Takes a stream between two requests. The receiver fails if serving it has caused a panic.
    pub(crate) fn lend(
        &self,
        stream: Stream,
        client: Arc<Client>,
        history: History,
    ) -> (RecallHandle, oneshot::Receiver<Returned>) {
        let slot = Arc::new(Slot {
            ready: self.ready.clone(),
            waiting: Mutex::default(),
            is_recalled: AtomicBool::new(false),
        });
        let ((back, returned), waker) = (oneshot::channel(), Waker::from(slot.clone()));
        Box::new(Connection { stream, client, history, slot: slot.clone(), waker, back }).resume();
        (RecallHandle(slot), returned)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let ended = std::mem::replace(&mut *self.ready.0.lock(), Queue { is_closed: true, ..Queue::default() });
        ended.task.into_iter().for_each(Waker::wake);
    }
}

/// The connections that may have input. A slot is added once for each wake-up that its stream had registered.
#[derive(Default)]
pub(crate) struct Ready(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    slots: VecDeque<Arc<Slot>>,
    task: Option<Waker>,
    is_closed: bool,
}

impl Ready {
    fn push(&self, slot: Arc<Slot>) {
        let mut queue = self.0.lock();
        if !queue.is_closed {
            queue.slots.push_back(slot);
        }
        let task = queue.task.take();
        drop(queue);
        task.into_iter().for_each(Waker::wake);
    }

    /// Adds the ready slots to `slots`. Pending while there is none, and no `other` work. Returns false once the pool
    /// has no sessions.
    pub(crate) fn poll_take(&self, slots: &mut VecDeque<Arc<Slot>>, other: Poll<()>, cx: &Context<'_>) -> Poll<bool> {
        let mut queue = self.0.lock();
        slots.append(&mut queue.slots);
        if slots.is_empty() && other.is_pending() && !queue.is_closed {
            queue.task = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(!queue.is_closed)
    }
}

/// Holds a connection while it waits for a request. It is also the waker of the connection's stream.
pub(crate) struct Slot {
    ready: Arc<Ready>,
    waiting: Mutex<Option<Box<Connection>>>,
    is_recalled: AtomicBool,
}

impl Wake for Slot {
    fn wake(self: Arc<Self>) {
        self.ready.push(self.clone());
    }
}

impl Slot {
    /// Reads the client's next requests. Returns `None` if there are none, or if the connection has gone back to its
    /// session.
    pub(crate) fn receive(&self, input: &mut (impl BufMut + Send)) -> Option<Box<Connection>> {
        // Only one task receives, so the lock is contended only when a session is dropped.
        let mut connection = self.waiting.lock().take()?;
        if self.is_recalled.load(SeqCst) || connection.client.must_leave() || connection.client.mailbox.in_use() {
            connection.give_back(Bytes::new(), None);
            return None;
        }
        let Connection { stream, waker, .. } = &mut *connection;
        let read = pin!(stream.read_buf(input)).poll(&mut Context::from_waker(waker));
        match read {
            Poll::Ready(Ok(1..)) => return Some(connection),
            Poll::Ready(_) => connection.close(),
            Poll::Pending => *self.waiting.lock() = Some(connection),
        }
        None
    }
}

/// Lets a session recall the connection that it has lent.
pub(crate) struct RecallHandle(Arc<Slot>);

impl RecallHandle {
    /// Asks for the connection. It returns once its commands have their replies.
    pub(crate) fn recall(&self) {
        self.0.is_recalled.store(true, SeqCst);
        self.0.clone().wake();
    }
}

impl Drop for RecallHandle {
    /// A connection and its slot refer to each other, so the task of a session must not end without this.
    fn drop(&mut self) {
        self.0.is_recalled.store(true, SeqCst);
        drop(self.0.waiting.lock().take());
    }
}

/// What has happened while a connection was lent.
#[derive(Clone, Copy, Default)]
pub(crate) struct History {
    pub(crate) has_run: bool,
    pub(crate) has_written: bool,
    pub(crate) has_published: bool,
    pub(crate) has_ended: bool,
    /// Continues [`State::written`]: the revision for which the client's next local read waits.
    pub(crate) written: u64,
    /// How many of the client's next commands the pool has paid for at the rate caps, but has not run.
    pub(crate) prepaid_commands: usize,
}

/// A lent connection.
pub(crate) struct Connection {
    stream: Stream,
    pub(crate) client: Arc<Client>,
    pub(crate) history: History,
    slot: Arc<Slot>,
    waker: Waker,
    back: oneshot::Sender<Returned>,
}

/// A connection that is back with its session.
pub(crate) struct Returned {
    pub(crate) stream: Stream,
    /// Requests that have not run. The last one may be incomplete.
    pub(crate) input: Bytes,
    /// Replies that the stream has not taken. Even if they are empty, the stream needs a flush.
    pub(crate) output: Option<Pieces>,
    /// A pipeline of which some later commands have run.
    pub(crate) partial: Vec<Progress>,
    pub(crate) history: History,
}

/// How far a command has got.
pub(crate) enum Progress {
    NotRun(Command),
    Answered(Bytes),
}

impl Connection {
    /// Sends replies without waiting. The error is the number of bytes that the stream has taken.
    pub(crate) fn send(&mut self, replies: &[u8]) -> Result<(), usize> {
        let cx = &mut Context::from_waker(&self.waker);
        // After an error, the session gets it again.
        let Poll::Ready(Ok(sent)) = Pin::new(&mut self.stream).poll_write(cx, replies) else { return Err(0) };
        let is_done = sent == replies.len() && matches!(Pin::new(&mut self.stream).poll_flush(cx), Poll::Ready(Ok(())));
        if is_done { Ok(()) } else { Err(sent) }
    }

    /// Waits for the next request.
    pub(crate) fn resume(self: Box<Self>) {
        let slot = self.slot.clone();
        *slot.waiting.lock() = Some(self);
        slot.wake();
    }

    /// Returns the connection to its session, which sends `output` and then runs `input`.
    pub(crate) fn give_back(self, input: Bytes, output: Option<Pieces>) {
        let _ =
            self.back.send(Returned { stream: self.stream, input, output, partial: Vec::new(), history: self.history });
    }

    /// Returns the connection in the middle of a pipeline. Its session runs the remaining commands, and sends all
    /// replies.
    pub(crate) fn give_back_partial(self, partial: Vec<Progress>) {
        let Self { stream, history, back, .. } = self;
        let _ = back.send(Returned { stream, input: Bytes::new(), output: None, partial, history });
    }

    /// Lets the session close the connection.
    pub(crate) fn close(mut self) {
        self.history.has_ended = true;
        self.give_back(Bytes::new(), None);
    }
}
