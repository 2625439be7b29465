//! The interface between the server commands and the rest of the process.
//!
//! A server command sees only a [`ServerCx`]: no socket, Raft group or session. `node` implements the trait, and tests
//! implement it in a few lines. Operations that may wait (disk, consensus, another member) are futures, so handlers
//! that never wait stay plain functions.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::acl::Users;
use quorate_common::hub::Kind;
use quorate_common::hub::caches::CacheFacts;
use quorate_common::metrics::Metrics;
use quorate_keyspace::Moment;
use quorate_keyspace::View;
use quorate_keyspace::args::Args;
use quorate_keyspace::entry::Bug;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Command, Handler, Meta, ReadFn};

use quorate_raft::GroupStatus;

use super::facts::{ClientFacts, ClientTotals, ServerFacts, StorageFacts};

/// A boxed future, as trait objects need it.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A server command that never waits.
///
/// If it returns an `Err`, the caller discards its output and writes an error reply.
pub type NowFn = fn(&dyn ServerCx, &mut Args<'_>, &mut ReplyBuf) -> Result<(), CmdError>;

/// A server command that may wait. `args` is the whole command, including its name.
pub type LaterFn =
    for<'a> fn(&'a dyn ServerCx, &'a [&'a [u8]], &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>>;

/// Which member answers a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The member that the client is connected to.
    Here,
    /// The leader, because the reply depends on the latest keys. Routed like a read.
    Leader,
}

/// How a server command runs.
#[derive(Clone, Copy)]
pub enum ServerHandler {
    /// The session runs the command, because it changes the state of the connection.
    Session(SessionOp),
    /// The handler returns the reply immediately.
    Now(Place, NowFn),
    /// The handler is asynchronous.
    Later(Place, LaterFn),
    /// It can wait as long as the client wants.
    Blocking(LaterFn),
    /// Not itself: only its subcommands can be called.
    Container,
}

/// The commands that concern the connection. Their rows are in the server's table, and the session runs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "each is the command or subcommand of that name")]
pub enum SessionOp {
    Auth,
    Hello,
    Reset,
    Quit,
    Echo,
    Ping,
    Select,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    ReadOnly,
    ReadWrite,
    Asking,
    Monitor,
    Migrate,
    Subscribe(Kind),
    Unsubscribe(Kind),
    ClientCaching,
    ClientGetName,
    ClientGetRedir,
    ClientHelp,
    ClientId,
    ClientInfo,
    ClientKill,
    ClientList,
    ClientNoEvict,
    ClientNoTouch,
    ClientPause,
    ClientReply,
    ClientSetInfo,
    ClientSetName,
    ClientTracking,
    ClientTrackingInfo,
    ClientUnblock,
    ClientUnpause,
}

/// The options of SHUTDOWN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShutdownOptions {
    /// `Some(false)` is NOSAVE (no checkpoint at the end), `Some(true)` is SAVE.
    pub save: Option<bool>,
    /// Do not hand over leadership or finish running requests.
    pub now: bool,
    /// Stop even if the checkpoint fails.
    pub force: bool,
}

/// Everything that a server command can see and do.
///
/// The returned facts are cheap snapshots that hold no lock.
pub trait ServerCx: Send + Sync {
    /// The connection that sent the command.
    fn client(&self) -> ClientFacts;
    /// Totals of all connections of this member.
    fn clients(&self) -> ClientTotals;
    /// The number of keys that these connections have cached (CLIENT TRACKING).
    fn caches(&self) -> CacheFacts {
        CacheFacts::default()
    }
    /// Number of channels, patterns and shard channels that clients of this member subscribe to. This and the next three
    /// return nothing while the data is loading.
    fn subscriptions(&self) -> [usize; 3] {
        [0; 3]
    }
    /// The names that clients of any member subscribe to, in their order.
    fn subscribed_names(&self, _kind: Kind) -> BoxFuture<'_, BTreeSet<Bytes>> {
        Box::pin(std::future::ready(BTreeSet::new()))
    }
    /// The number of different patterns that clients of any member subscribe to.
    fn subscribed_patterns(&self) -> BoxFuture<'_, usize> {
        Box::pin(std::future::ready(0))
    }
    /// The number of subscribers of each name, on all members.
    fn subscribers(&self, _kind: Kind, names: Vec<Bytes>) -> BoxFuture<'_, Vec<usize>> {
        Box::pin(std::future::ready(vec![0; names.len()]))
    }
    /// Constant facts about this process.
    fn server(&self) -> &ServerFacts;
    /// Whether clients see this member as a master; `leads` says whether it is the leader. See [`Settings::is_master`].
    ///
    /// [`Settings::is_master`]: quorate_common::config::Settings::is_master
    fn is_master(&self, leads: bool) -> bool;
    /// The state of the Raft group as this member sees it.
    fn group(&self) -> BoxFuture<'_, GroupStatus>;
    /// Facts about the log and the checkpoint.
    fn storage(&self) -> StorageFacts;
    /// The users of this member and their permissions.
    fn users(&self) -> &Users;
    /// Counters, the slow log and the latency monitor.
    fn metrics(&self) -> &Arc<Metrics>;

    /// This machine's wall clock in microseconds since 1970. Never use it for expiry.
    fn now_us(&self) -> u64;
    /// Group time in milliseconds since 1970, by which keys expire.
    fn group_time_ms(&self) -> u64;
    /// A random number.
    fn random(&self) -> u64;
    /// A view of this member's current keyspace, for statistics. Reading it blocks nothing.
    fn keyspace(&self) -> View;
    /// Reads this member's keys at one moment of group time: a key that it reports as expired stays expired. May call
    /// `look` twice; only the result of the last call is valid.
    fn read_keys<'a>(&'a self, look: &'a mut (dyn FnMut(&View, &Moment) + Send))
    -> BoxFuture<'a, Result<(), CmdError>>;

    /// The value of a setting as CONFIG GET shows it.
    fn setting(&self, name: &str) -> Option<String>;
    /// Whether followers reply with `-MOVED` instead of forwarding to the leader, so that clients see a cluster. May
    /// change at any time.
    fn redirects(&self) -> bool {
        self.setting("follower-mode").is_some_and(|mode| mode == "redirect")
    }
    /// Names and values of the settings that match any of the glob patterns, each once.
    fn settings_matching(&self, patterns: &[&[u8]]) -> Vec<(String, String)>;
    /// Sets all pairs or none (CONFIG SET). Group settings go through the log.
    fn set_settings<'a>(&'a self, pairs: &'a [(&'a [u8], &'a [u8])]) -> BoxFuture<'a, Result<(), CmdError>>;
    /// Writes the settings back to the configuration file (CONFIG REWRITE).
    fn rewrite_settings(&self) -> BoxFuture<'_, Result<(), CmdError>>;

    /// Takes a checkpoint and waits until it is on disk.
    fn checkpoint(&self) -> BoxFuture<'_, Result<(), CmdError>>;
    /// Requests a checkpoint and returns at once (BGSAVE).
    fn checkpoint_soon(&self);
    /// Waits until `voters` other voters have this connection's writes on disk, or until the timeout (`None`: no
    /// limit). Returns how many have them.
    fn wait_replicated(&self, voters: u64, timeout: Option<Duration>) -> BoxFuture<'_, Result<u64, CmdError>>;
    /// Syncs this member's log whatever `appendfsync` says. Returns false on a timeout.
    fn sync_log(&self, timeout: Option<Duration>) -> BoxFuture<'_, bool>;
    /// Transfers leadership to that member, or to the most up-to-date one.
    fn transfer_leader(&self, to: Option<u64>) -> BoxFuture<'_, Result<(), CmdError>>;
    /// Starts an orderly stop without waiting for its end.
    fn shutdown(&self, options: ShutdownOptions) -> BoxFuture<'_, Result<(), CmdError>>;
    /// Cancels a stop that has not closed any connection yet. Returns false if there was none.
    fn abort_shutdown(&self) -> bool;
    /// Enables or disables active expiry (DEBUG SET-ACTIVE-EXPIRE).
    fn set_active_expire(&self, on: bool);
    /// Damages a string in this member's memory only (DEBUG DAMAGE-MEMORY). Returns false if the key does not exist.
    fn damage(&self, db: u16, key: &[u8]) -> bool;
    /// Stops the scripts that run on this member (SCRIPT KILL).
    fn kill_scripts(&self) -> Result<(), CmdError> {
        Err(CmdError::fixed("NOTBUSY No scripts in execution right now."))
    }
    /// Makes every member panic while it applies an entry that sets this key (DEBUG PANIC-APPLY).
    fn panic_in_apply<'a>(&'a self, key: &'a [u8]) -> BoxFuture<'a, Result<(), CmdError>> {
        self.fail_in_apply(Bug::Panic, key)
    }
    /// The same for any kind of failure.
    fn fail_in_apply<'a>(&'a self, _bug: Bug, _key: &'a [u8]) -> BoxFuture<'a, Result<(), CmdError>> {
        Box::pin(async { Err(CmdError::fixed("ERR there is no log here")) })
    }
    /// Blocks all commands of this member for that time (DEBUG SLEEP).
    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()>;
}

/// Runs a keyspace read that is not a keyspace command. `first` is the index of its first argument in `args`.
pub async fn read(
    cx: &dyn ServerCx,
    run: ReadFn,
    args: &[&[u8]],
    first: usize,
    out: &mut ReplyBuf,
) -> Result<(), CmdError> {
    let command = Command { meta: Meta::BASE, handler: Handler::Read(run), subcommands: &[] };
    let (db, mark) = (cx.client().db, out.mark());
    cx.read_keys(&mut |keyspace, moment| {
        out.truncate(mark);
        keyspace.read_at(moment, moment.seed, db, &command, Args::new(args, first), out);
    })
    .await
}
