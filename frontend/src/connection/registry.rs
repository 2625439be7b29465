//! All connections of this member, for CLIENT LIST and CLIENT KILL.
//!
//! Each session owns its state; the registry holds only the part that other connections can read or change. Locks are
//! held only for a copy. `accounts.rs` has the memory of the connections.
//!
//! Clients pass their ids to other members, so no two connections of a cluster may have the same one. A connection
//! needs its id before the member knows its own, or reaches any other. So each registry counts from a random number
//! among 2^52. The chance that a given id names a second open connection is below one in 10^10 with 100,000 of them.

mod accounts;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::acl::{self, Login};
use quorate_common::hub::Mailbox;
use quorate_common::hub::caches::Tracking;
use quorate_common::memory::local::LocalAccount;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::histogram::Counter;
use quorate_keyspace::reply::Proto;
use quorate_raft::{Pending, Signal, Throttle, Unauthenticated};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::memory::Memory;

/// No id is lower. Members before 0.8.0 count from 1.
const LEAST_ID: u64 = 1 << 40;
/// The number of first ids. Almost as many ids remain above them and below 2^53, the limit of JavaScript's integers.
const FIRST_IDS: u64 = 1 << 52;

/// The connection that sent the command.
#[derive(Clone, Debug)]
pub struct ClientFacts {
    /// Its id.
    pub id: u64,
    /// Its selected database.
    pub db: u16,
    /// Its name, empty if it has none.
    pub name: String,
    /// The name of its user.
    pub user: String,
    /// Its remote address.
    pub addr: Option<SocketAddr>,
}

/// Totals of all connections of this member.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientTotals {
    /// Open connections.
    pub connected: u64,
    /// Connections waiting in a blocking command.
    pub blocked: u64,
    /// Connections waiting in a blocking command with a timeout.
    pub with_timeout: u64,
    /// Connections with a WATCH.
    pub watching: u64,
    /// Bytes in all input and output buffers.
    pub buffers: u64,
    /// Bytes in the largest input buffer.
    pub max_input: u64,
    /// Bytes in the largest output buffer.
    pub max_output: u64,
}

/// The public state of a connection. Its session updates it once per batch.
#[derive(Clone, Debug)]
pub struct ClientView {
    /// CLIENT SETNAME.
    pub name: String,
    /// The name of its user; `default` before it has authenticated, as in Redis.
    pub user: String,
    /// CLIENT SETINFO LIB-NAME.
    pub lib_name: String,
    /// CLIENT SETINFO LIB-VER.
    pub lib_ver: String,
    /// Selected database.
    pub db: u16,
    /// RESP version.
    pub proto: Proto,
    /// Number of commands queued in MULTI; `None` outside.
    pub multi: Option<usize>,
    /// Number of watched keys.
    pub watching: usize,
    /// Number of subscriptions of each [`Kind`](quorate_common::hub::Kind).
    pub subscriptions: [usize; 3],
    /// CLIENT NO-EVICT.
    pub no_evict: bool,
    /// CLIENT NO-TOUCH.
    pub no_touch: bool,
    /// MONITOR.
    pub monitor: bool,
    /// CLIENT TRACKING.
    pub tracking: Option<Arc<Tracking>>,
    /// Whether READONLY was sent.
    pub read_only: bool,
    /// CLIENT MAINT_NOTIFICATIONS.
    pub maintenance: Option<Maintenance>,
    /// CLIENT CAPA redirect.
    pub follows_redirects: bool,
    /// It has sent a command that is typical of Cluster clients.
    pub knows_cluster: bool,
    /// The last command, `client|list` for a subcommand.
    pub last_command: &'static str,
    /// Bytes in the input buffer.
    pub input_bytes: u64,
    /// Bytes of queued commands and watched keys.
    pub transaction_bytes: u64,
    /// Bytes of unsent replies, if there are many.
    pub output_bytes: u64,
    /// Time of the last command.
    pub active: Instant,
    /// When the connection is closed if the client has not authenticated.
    pub authenticate_until: Option<Instant>,
}

/// Which maintenance notifications a client wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maintenance {
    /// MOVING names another member.
    WithAddress,
    /// MOVING has a null instead.
    WithoutAddress,
}

/// A request of CLIENT UNBLOCK.
#[derive(Debug)]
pub struct Unblock {
    /// Whether the client gets an error instead of the reply after a timeout.
    pub with_error: bool,
    /// Whether the client has stopped waiting without a result.
    pub done: oneshot::Sender<bool>,
}

#[derive(Debug, Default)]
enum BlockingState {
    #[default]
    Free,
    Blocked,
    Requested(Unblock),
}

/// Whether a client waits in a blocking command.
#[derive(Debug, Default)]
pub struct Blocking {
    state: Mutex<BlockingState>,
    has_timeout: AtomicBool,
    on_request: Notify,
}

/// The client counts as blocked while this exists.
pub struct BlockedGuard<'a>(&'a Blocking);

impl Blocking {
    /// Returns whether the client waits in a blocking command.
    pub fn is_blocked(&self) -> bool {
        !matches!(*self.state.lock(), BlockingState::Free)
    }

    /// Returns whether the client waits in a blocking command with a timeout.
    pub fn has_timeout(&self) -> bool {
        self.is_blocked() && self.has_timeout.load(Ordering::Relaxed)
    }

    /// The client begins to wait.
    pub fn begin(&self, has_timeout: bool) -> BlockedGuard<'_> {
        self.has_timeout.store(has_timeout, Ordering::Relaxed);
        *self.state.lock() = BlockingState::Blocked;
        BlockedGuard(self)
    }

    /// Ends the wait. Returns false if the client does not wait, or has got a result meanwhile.
    pub async fn unblock(&self, with_error: bool) -> bool {
        let (done, answer) = oneshot::channel();
        match &mut *self.state.lock() {
            state @ BlockingState::Blocked => *state = BlockingState::Requested(Unblock { with_error, done }),
            BlockingState::Free | BlockingState::Requested(_) => return false,
        }
        self.on_request.notify_one();
        answer.await.unwrap_or(false)
    }
}

impl BlockedGuard<'_> {
    /// Waits for a request to end the wait.
    pub async fn requested(&self) -> Unblock {
        loop {
            {
                let mut state = self.0.state.lock();
                match std::mem::replace(&mut *state, BlockingState::Blocked) {
                    BlockingState::Requested(request) => return request,
                    before => *state = before,
                }
            }
            self.0.on_request.notified().await;
        }
    }
}

impl Drop for BlockedGuard<'_> {
    fn drop(&mut self) {
        *self.0.state.lock() = BlockingState::Free;
    }
}

/// One connection.
#[derive(Debug)]
pub struct Client {
    /// Unique in the cluster, also across restarts.
    pub id: u64,
    /// Remote address.
    pub addr: SocketAddr,
    /// Local address.
    pub local: SocketAddr,
    /// Time of the accept.
    pub since: Instant,
    view: Mutex<ClientView>,
    /// The notices for this client, and the request to close the connection.
    pub mailbox: Arc<Mailbox>,
    /// The client's blocking command, if there is one, and requests to end it.
    pub blocking: Blocking,
    /// Set until the client has authenticated.
    pending: Mutex<Option<Pending>>,
    login: Mutex<Option<Login>>,
    is_dismissed: AtomicBool,
    on_dismissal: Signal,
    memory: Memory,
    /// Whether it is being closed for lack of memory, for whatever limit.
    is_evicted: AtomicBool,
    /// Whether it has closed itself because the local account was full.
    has_overdrawn: AtomicBool,
    received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) commands: Counter,
}

impl Client {
    /// The client has authenticated as this user.
    pub fn authenticated(&self, user: &str) {
        self.update(|view| {
            user.clone_into(&mut view.user);
            view.authenticate_until = None;
        });
        *self.pending.lock() = None;
    }

    /// How the client has authenticated.
    pub(crate) fn login(&self) -> Option<Login> {
        self.login.lock().clone()
    }

    /// Records that.
    pub(crate) fn set_login(&self, login: Option<Login>) {
        match &login {
            Some(login) => self.authenticated(login.user.name()),
            None => self.update(|view| acl::DEFAULT.clone_into(&mut view.user)),
        }
        *self.login.lock() = login;
    }

    /// Whether the client gets messages, commands or the names of keys without asking for each.
    pub(crate) fn listens(&self) -> bool {
        let view = self.view.lock();
        view.monitor || view.subscriptions != [0; 3] || view.tracking.as_ref().is_some_and(|on| on.prefixes.is_some())
    }

    /// Whether it is StackExchange.Redis, which sends no write to a replica, and asks for roles only once a minute. Its
    /// older versions have only the default name.
    pub(crate) fn needs_master(&self) -> bool {
        let view = self.view.lock();
        view.lib_name.starts_with("SE.Redis") || view.lib_name.is_empty() && view.name.contains("(SE.Redis-v")
    }

    /// Counts bytes from the client.
    #[inline]
    pub(crate) fn count_input(&self, metrics: &Metrics, bytes: usize) {
        metrics.net_in.add(bytes as u64);
        self.received_bytes.add(bytes as u64);
    }

    /// Counts bytes to the client.
    #[inline]
    pub(crate) fn count_output(&self, metrics: &Metrics, bytes: usize) {
        metrics.net_out.add(bytes as u64);
        self.sent_bytes.add(bytes as u64);
    }

    /// Whether the client has authenticated, or does not need to.
    pub(crate) fn has_login(&self) -> bool {
        self.login.lock().is_some()
    }

    /// A copy of the public state.
    pub fn view(&self) -> ClientView {
        self.view.lock().clone()
    }

    /// Changes the public state.
    pub fn update<T>(&self, change: impl FnOnce(&mut ClientView) -> T) -> T {
        change(&mut self.view.lock())
    }

    /// Asks the session to close the connection.
    pub fn kill(&self) {
        self.mailbox.close();
    }

    /// Asks the session to close the connection between two commands. It replies to each write that it has begun.
    fn dismiss(&self) {
        self.is_dismissed.store(true, Ordering::SeqCst);
        self.mailbox.wake();
        self.on_dismissal.notify();
    }

    /// Waits until the session is asked to close the connection between two commands.
    pub async fn dismissed(&self) {
        self.on_dismissal.until(|| self.is_dismissed.load(Ordering::SeqCst)).await;
    }

    /// Whether the session must begin no further command.
    pub fn must_leave(&self) -> bool {
        self.is_dismissed.load(Ordering::SeqCst) || self.is_killed()
    }

    /// Whether the session was asked to close the connection.
    pub fn is_killed(&self) -> bool {
        self.mailbox.is_closed()
    }

    /// Waits until the session is asked to close the connection.
    pub async fn killed(&self) {
        self.mailbox.closed().await;
    }

    /// The facts about the connection that server commands can read.
    pub fn facts(&self, db: u16) -> ClientFacts {
        let view = self.view();
        ClientFacts { id: self.id, db, name: view.name, user: view.user, addr: Some(self.addr) }
    }

    /// The field `flags` in CLIENT LIST.
    pub(crate) fn flags(&self, view: &ClientView) -> String {
        let mut flags = String::new();
        if view.monitor {
            flags.push('O');
        }
        if view.subscriptions != [0; 3] {
            flags.push('P');
        }
        if view.multi.is_some() {
            flags.push('x');
        }
        if self.blocking.is_blocked() {
            flags.push('b');
        }
        if let Some(tracking) = &view.tracking {
            flags.push('t');
            if tracking.broken.load(Ordering::Relaxed) {
                flags.push('R');
            }
            if tracking.prefixes.is_some() {
                flags.push('B');
            }
        }
        if self.addr.port() == 0 {
            flags.push('U');
        }
        if view.read_only {
            flags.push('r');
        }
        if view.no_evict {
            flags.push('e');
        }
        if view.no_touch {
            flags.push('T');
        }
        if flags.is_empty() {
            flags.push('N');
        }
        flags
    }

    /// The connection's line in CLIENT LIST, without the newline.
    pub fn line(&self, now: Instant) -> String {
        let view = self.view();
        let (notices, notice_bytes) = self.mailbox.size();
        let output_bytes = view.output_bytes + notice_bytes;
        let flags = self.flags(&view);
        let proto = match view.proto {
            Proto::Resp2 => 2,
            Proto::Resp3 => 3,
        };
        let [channels, patterns, shard_channels] = view.subscriptions;
        format!(
            "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={} db={} sub={channels} psub={patterns} ssub={shard_channels} multi={} \
             qbuf={} qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll={notices} omem={} tot-mem={} events=r cmd={} \
             user={} redir={} resp={} lib-name={} lib-ver={} tot-net-in={} tot-net-out={} tot-cmds={}",
            self.id,
            self.addr,
            self.local,
            view.name,
            now.duration_since(self.since).as_secs(),
            now.duration_since(view.active).as_secs(),
            flags,
            view.db,
            view.multi.map_or(-1, |queued| queued as i64),
            view.input_bytes,
            output_bytes,
            view.input_bytes + output_bytes,
            view.last_command,
            view.user,
            view.tracking.as_ref().map_or(-1, |tracking| tracking.redirected_to()),
            proto,
            view.lib_name,
            view.lib_ver,
            self.received_bytes.get(),
            self.sent_bytes.get(),
            self.commands.get(),
        )
    }
}

/// Counts a connection while it is delayed, even if the wait is cancelled.
struct Held<'a>(&'a AtomicU64);

impl<'a> Held<'a> {
    fn new(count: &'a AtomicU64) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// All connections of this member.
#[derive(Debug, Default)]
pub struct Clients {
    next_id: AtomicU64,
    account: Arc<LocalAccount>,
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    unauthenticated: Arc<Unauthenticated>,
    /// Limits how often HTTP requests are logged.
    pub http_requests: Mutex<Throttle<()>>,
    closed: Signal,
    dismisses: AtomicBool,
    notifications: AtomicU64,
    /// Number of connections delayed by a pause.
    held_back: AtomicU64,
    /// Connections accepted since the start (INFO `total_connections_received`).
    pub accepted: AtomicU64,
    /// Connections rejected because of `maxclients` (INFO `rejected_connections`).
    pub rejected: AtomicU64,
}

impl Clients {
    /// A registry whose connections count for this account. `random` chooses their ids.
    pub(crate) fn new(account: Arc<LocalAccount>, random: u64) -> Self {
        Self { account, next_id: AtomicU64::new(LEAST_ID + random % FIRST_IDS), ..Self::default() }
    }

    /// Registers a new connection.
    pub fn open(&self, addr: SocketAddr, local: SocketAddr) -> Arc<Client> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed) + 1;
        let now = Instant::now();
        let client = Arc::new(Client {
            id,
            addr,
            local,
            since: now,
            view: Mutex::new(ClientView {
                name: String::new(),
                user: acl::DEFAULT.to_owned(),
                lib_name: String::new(),
                lib_ver: String::new(),
                db: 0,
                proto: Proto::Resp2,
                multi: None,
                watching: 0,
                subscriptions: [0; 3],
                no_evict: false,
                no_touch: false,
                monitor: false,
                tracking: None,
                read_only: false,
                maintenance: None,
                follows_redirects: false,
                knows_cluster: false,
                last_command: "NULL",
                input_bytes: 0,
                transaction_bytes: 0,
                output_bytes: 0,
                active: now,
                authenticate_until: None,
            }),
            mailbox: Arc::new(Mailbox::charging(&self.account)),
            blocking: Blocking::default(),
            pending: Mutex::default(),
            login: Mutex::default(),
            is_dismissed: AtomicBool::new(false),
            on_dismissal: Signal::default(),
            memory: Memory::new(&self.account),
            is_evicted: AtomicBool::new(false),
            has_overdrawn: AtomicBool::new(false),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
            commands: Counter::default(),
        });
        self.open.lock().insert(id, client.clone());
        if self.dismisses.load(Ordering::SeqCst) {
            client.dismiss();
        }
        client
    }

    /// Asks all sessions to close their connections between two commands, also those that are just being accepted.
    pub fn dismiss(&self) {
        self.dismisses.store(true, Ordering::SeqCst);
        self.list().iter().for_each(|client| client.dismiss());
    }

    /// The client has to authenticate within this time. Until then, its connection may be closed to make room for
    /// others.
    pub fn expect_authentication(&self, client: &Client, timeout: Option<Duration>) {
        let mailbox = client.mailbox.clone();
        let pending = self.unauthenticated.add(client.addr.ip(), move || mailbox.close());
        *client.pending.lock() = Some(pending);
        client.update(|view| view.authenticate_until = timeout.map(|timeout| Instant::now() + timeout));
    }

    /// Closes a connection that has not authenticated. Returns false if there is none.
    pub fn close_unauthenticated(&self) -> bool {
        self.unauthenticated.close_one()
    }

    /// Removes a closed connection.
    pub fn close(&self, client: &Client) {
        self.open.lock().remove(&client.id);
        *client.pending.lock() = None;
        self.closed.notify();
    }

    /// The sequence number of the next maintenance notification.
    pub(crate) fn next_notification(&self) -> i64 {
        self.notifications.fetch_add(1, Ordering::Relaxed).cast_signed() + 1
    }

    /// Waits until no connection is open.
    pub async fn all_closed(&self) {
        self.closed.until(|| self.count() == 0).await;
    }

    /// All connections, oldest first.
    pub fn list(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    /// The connection with this id.
    pub fn get(&self, id: i64) -> Option<Arc<Client>> {
        self.open.lock().get(&u64::try_from(id).ok()?).cloned()
    }

    /// The connection with this id, unless it is being closed.
    pub(crate) fn connected(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).filter(|client| !client.is_killed()).cloned()
    }

    /// Number of open connections.
    pub fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// Totals for INFO.
    pub fn totals(&self) -> ClientTotals {
        let mut totals = ClientTotals { blocked: self.held_back.load(Ordering::Relaxed), ..ClientTotals::default() };
        for client in self.open.lock().values() {
            let view = client.view.lock();
            // A killed connection stays here until its task has ended.
            totals.connected += u64::from(!client.is_killed());
            totals.blocked += u64::from(client.blocking.is_blocked());
            totals.with_timeout += u64::from(client.blocking.has_timeout());
            totals.watching += u64::from(view.watching > 0);
            let output = view.output_bytes + client.mailbox.size().1;
            totals.buffers += view.input_bytes + output;
            totals.max_input = totals.max_input.max(view.input_bytes);
            totals.max_output = totals.max_output.max(output);
        }
        totals
    }

    /// Counts a connection as blocked while a pause delays it. Keep the result until then.
    pub(crate) fn hold_back(&self) -> impl Drop {
        Held::new(&self.held_back)
    }
}
