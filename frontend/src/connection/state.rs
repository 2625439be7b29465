//! The state of a connection between commands.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::acl::User;
use quorate_common::hub::Hub;
use quorate_common::hub::caches::Tracking;
use quorate_common::resp::Command;
use quorate_keyspace::Admission;
use quorate_keyspace::entry::Watch;
use quorate_keyspace::reply::Proto;
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::HeldMarks;

use super::memory::Part;
use super::registry::Client;

/// CLIENT REPLY.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// Every command gets a reply.
    #[default]
    On,
    /// No command gets a reply.
    Off,
    /// The next command gets no reply.
    SkipNext,
    /// The current command gets no reply.
    Skip,
}

/// CLIENT IDEMPOTENCY-KEY, until the command that it belongs to has a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdempotencyKey {
    /// The key.
    Given(Bytes),
    /// It was refused, so that command must not run.
    Refused,
}

/// An open transaction.
#[derive(Debug, Default)]
pub struct Multi {
    /// The queued commands.
    pub queued: Vec<Queued>,
    /// Their size in bytes.
    pub bytes: usize,
    /// A command was rejected, so EXEC will fail.
    pub broken: bool,
    /// The database selected inside the transaction.
    pub db: u16,
}

/// A command queued for EXEC.
#[derive(Debug)]
pub struct Queued {
    /// The database that it uses.
    pub db: u16,
    /// Its flags.
    pub flags: u32,
    /// The command.
    pub command: Command,
}

/// What a replica wants from SYNC or PSYNC.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replica {
    /// It accepts a file that ends with a mark, instead of beginning with its length.
    pub knows_mark: bool,
    /// It has named its version, which only Valkey does.
    pub is_valkey: bool,
    /// It wants no changes after the file.
    pub only_file: bool,
    /// It wants no keys in the file.
    pub only_functions: bool,
    /// The revision of the user that was permitted to replicate.
    pub user_revision: u64,
}

/// Approximate memory of a watched key in addition to its name.
const WATCH_BYTES: usize = 128;

/// Watched keys with their revisions.
#[derive(Debug, Default)]
pub struct Watches {
    keys: BTreeMap<(u16, Bytes), u64>,
    bytes: usize,
    /// The marks of the keys that were missing. They must last until EXEC has ended.
    pub marks: HeldMarks,
}

impl Watches {
    /// Number of keys.
    #[expect(clippy::len_without_is_empty, reason = "only shown")]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Approximate memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the key is already watched.
    pub fn contains(&self, db: u16, key: &Bytes) -> bool {
        self.keys.contains_key(&(db, key.clone()))
    }

    /// Adds a key. The revision of one that is already watched stays.
    pub fn add(&mut self, db: u16, key: Bytes, revision: u64) {
        let bytes = WATCH_BYTES + key.len();
        self.keys.entry((db, key)).or_insert_with(|| {
            self.bytes += bytes;
            revision
        });
    }

    /// Returns the keys for the log, and the marks that they need.
    pub fn into_list(self) -> (Vec<Watch>, HeldMarks) {
        (self.keys.into_iter().map(|((db, key), revision)| Watch { db, key, revision }).collect(), self.marks)
    }
}

/// The state of a connection. RESET restores its initial value.
#[derive(Debug)]
pub struct State {
    /// RESP version of the replies.
    pub proto: Proto,
    /// The selected database.
    pub db: u16,
    /// The client's user; `None` before it has authenticated.
    pub user: Option<Arc<User>>,
    /// The version of the users at the last permission check.
    pub users_version: u64,
    /// CLIENT IDEMPOTENCY-KEY.
    pub idempotency_key: Option<IdempotencyKey>,
    /// CLIENT NO-TOUCH, in a group that supports it.
    pub no_touch: bool,
    /// The open transaction.
    pub multi: Option<Multi>,
    /// WATCHed keys.
    pub watches: Watches,
    /// CLIENT REPLY.
    pub reply: ReplyMode,
    /// CLIENT TRACKING.
    pub tracking: Option<Arc<Tracking>>,
    /// MONITOR.
    pub monitor: bool,
    /// CLIENT CACHING was called for the next command.
    pub caching: bool,
    /// READONLY: reads are served by this member, even if it does not lead.
    pub read_only: bool,
    /// CLIENT CAPA redirect.
    pub follows_redirects: bool,
    /// Number of subscriptions of each [`Kind`](quorate_common::hub::Kind).
    pub subscriptions: [usize; 3],
    /// The client may have published a message with its last write to the log.
    pub has_published: bool,
    /// A revision that includes the client's acknowledged writes, if this member may not have applied them yet;
    /// otherwise 0.
    pub written: u64,
    /// EXEC runs its server commands, and none of them may wait.
    pub in_exec: bool,
    /// What REPLCONF has said.
    pub replica: Replica,
    /// Close the connection after the pending replies.
    pub closing: bool,
}

impl State {
    /// The state of a new connection.
    pub fn new(user: Option<Arc<User>>) -> Self {
        Self {
            proto: Proto::Resp2,
            db: 0,
            user,
            users_version: 0,
            idempotency_key: None,
            no_touch: false,
            multi: None,
            watches: Watches::default(),
            reply: ReplyMode::On,
            tracking: None,
            monitor: false,
            caching: false,
            read_only: false,
            follows_redirects: false,
            subscriptions: [0; 3],
            has_published: false,
            written: 0,
            in_exec: false,
            replica: Replica::default(),
            closing: false,
        }
    }

    /// The admission of the commands that were just checked.
    #[inline]
    pub fn admission(&self) -> Admission<'_> {
        let of_default = Admission { no_touch: self.no_touch, ..Admission::DEFAULT };
        match self.user.as_ref().filter(|user| user.is_stored() || user.is_removed()) {
            Some(user) => Admission { user: Some(user.raw_name()), version: self.users_version, ..of_default },
            None => of_default,
        }
    }

    /// CLIENT TRACKING OFF, or the end of the connection.
    pub async fn end_tracking(&mut self, hub: &Hub, client: &Client) {
        if self.tracking.take().is_some() {
            client.update(|view| view.tracking = None);
            client.charge(Part::Prefixes, 0);
            while !hub.untrack(client.id) {
                tokio::task::yield_now().await;
            }
        }
        self.caching = false;
    }

    /// Waits until this member has applied the client's writes. Call it before a local read.
    pub async fn see_writes(&mut self, group: &Executor) {
        if self.written > 0 {
            group.until_applied(std::mem::take(&mut self.written)).await;
        }
    }
}
