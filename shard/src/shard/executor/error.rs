//! Why a command has no reply. The text of an error is its line for the client, without the leading `-`.

use quorate_keyspace::Rejection;
use quorate_keyspace::error::{CmdError, ErrorCode};
use quorate_raft::{GroupId, MemberId};

const USERS_CHANGED: CmdError = CmdError::fixed("TRYAGAIN The users have changed meanwhile; nothing was done");
const PAUSED: CmdError = CmdError::fixed("TRYAGAIN CLIENT PAUSE has begun meanwhile; nothing was done");

/// Why there is no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExecError {
    /// The command was certainly not executed.
    #[error("{0}")]
    NotDone(Refusal),
    /// The command may or may not have been executed, or may still be.
    #[error("{0}")]
    Unknown(String),
}

/// Why a command was not executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The command itself is the cause, so a retry would fail again.
    #[error("ERR {0}")]
    Invalid(String),
    /// This member cannot serve it now. Clients retry.
    #[error("CLUSTERDOWN {0}")]
    Unavailable(String),
    /// The leader's queue is full.
    #[error("BUSY Too many writes are pending; nothing was done")]
    Overloaded,
    /// The leader's disk is full, or the disks of too many followers are. The code is Redis'; clients do not retry it
    /// automatically.
    #[error(
        "MISCONF The leader's disk is full, or too many other disks are; nothing was done. Free disk space, or delete keys"
    )]
    NoRoom,
    /// The group follows a source, and does not have its data yet.
    #[error("LOADING The tenant is copying the data of its source")]
    Loading,
    /// The shard's replicas differ. Clients do not retry this code automatically.
    #[error(
        "DISPUTED The replicas of shard {0} have different data, and it is not decided which is right; nothing was done. \
         If this lasts, end the dispute as 'quorate status' says"
    )]
    Disputed(GroupId),
    /// The reply exceeds `reply-memory-limit`.
    #[error("{}", CmdError::NO_MEMORY_FOR_REPLY.text())]
    NoMemory,
    /// The command's user has changed since this member checked its permissions. The session checks them again.
    #[error("{}", USERS_CHANGED.text())]
    UsersChanged,
    /// CLIENT PAUSE delays the command, although its member has let it pass. The session waits, and sends it again.
    #[error("{}", PAUSED.text())]
    Paused,
    /// The shard does not own the keys. The session looks up their owner again.
    #[error("{}", CmdError::KEYS_MOVING.text())]
    Moved,
    /// A transaction across shards has held the keys until the timeout.
    #[error("TRYAGAIN Transactions across shards held the keys until write-timeout; nothing was done")]
    Locked,
    /// Each attempt of a transaction across shards was aborted, because it held its first lock for too long.
    #[error(
        "TRYAGAIN The write could not reach all its shards in time; nothing was done. Retry, or write large values one by one"
    )]
    TooSlow,
    /// Another member has sent this line. It is passed on unchanged.
    #[error("{0}")]
    Forwarded(String),
}

impl Refusal {
    /// Recognizes the error of another member, of a shard or of a handler.
    pub fn of(error: &CmdError) -> Self {
        match error.code() {
            ErrorCode::Invalid(why) => Self::Invalid(why.to_owned()),
            _ if *error == CmdError::KEYS_MOVING => Self::Moved,
            _ if *error == USERS_CHANGED => Self::UsersChanged,
            _ if *error == PAUSED => Self::Paused,
            _ => Self::Forwarded(error.text().to_owned()),
        }
    }
}

impl ExecError {
    /// See [`Refusal::UsersChanged`].
    pub const USERS_CHANGED: Self = Self::NotDone(Refusal::UsersChanged);
    /// See [`Refusal::Paused`].
    pub const PAUSED: Self = Self::NotDone(Refusal::Paused);
    /// See [`Refusal::Moved`].
    pub const MOVED: Self = Self::NotDone(Refusal::Moved);

    /// Whether the command was refused because this member's routes, users or pause were out of date. Its session
    /// dispatches it again.
    pub fn is_outdated(&self) -> bool {
        matches!(self, Self::NotDone(Refusal::Moved | Refusal::UsersChanged | Refusal::Paused))
    }

    /// Whether a full disk has refused the unit. If it has the commands of several clients, their deletions may still
    /// run alone.
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::NotDone(Refusal::Forwarded(line)) => line.starts_with("MISCONF "),
            error => *error == Self::NotDone(Refusal::NoRoom),
        }
    }

    /// Whether the leader has refused a unit for lack of disk space or of memory.
    pub(super) fn lacks_room(&self) -> bool {
        let lacks_memory = matches!(self, Self::NotDone(Refusal::Forwarded(line)) if line.starts_with("OOM "));
        lacks_memory || self.is_disk_full()
    }

    pub(crate) fn invalid(why: impl ToString) -> Self {
        Self::NotDone(Refusal::Invalid(why.to_string()))
    }

    pub(crate) fn unavailable(why: impl ToString) -> Self {
        Self::NotDone(Refusal::Unavailable(why.to_string()))
    }

    /// A step that changes no key has no outcome.
    pub(crate) fn silent_shard() -> Self {
        Self::unavailable("A shard did not respond in time; nothing was done")
    }

    pub(crate) fn unknown(why: &str) -> Self {
        Self::Unknown(format!(
            "UNKNOWN The outcome is unknown: the write may or may not take effect ({why}). Check before you repeat it"
        ))
    }

    /// A write has run, but on a state that may be wrong.
    pub(crate) fn disputed_reply() -> Self {
        Self::unknown("the replicas have different data, so its reply may be wrong")
    }

    /// A snapshot has replaced the entries that show whether a blocking call has run.
    pub fn missed() -> Self {
        Self::unknown("this member was too far behind the others")
    }

    /// The error if a blocking call has timed out, and the log has not shown in time whether the call has run.
    pub fn unsettled() -> Self {
        Self::unknown("no leader has confirmed in time that the command no longer waits")
    }

    /// Whether a retry would fail again.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self, Self::NotDone(Refusal::Invalid(_)))
    }

    /// Counts as [a full disk](Self::is_disk_full).
    pub(super) fn kept_log_is_full() -> Self {
        const LINE: &str = "MISCONF A witness has reached witness-log-bytes, because a copy of the data is behind; nothing \
                            was done. Start, replace or remove the member that 'quorate status' names";
        Self::NotDone(Refusal::Forwarded(LINE.to_owned()))
    }

    pub(crate) fn removed() -> Self {
        Self::unavailable("This member was removed from its cluster; connect to another member")
    }

    pub(crate) fn stopped() -> Self {
        Self::unavailable("This member is shutting down; nothing was done")
    }

    /// `shard`: the id of the group, unless it is a primary shard.
    pub(super) fn cut_off(why: &str, shard: Option<GroupId>) -> Self {
        Self::without_majority(&format!("This member cannot reach a majority: {why}"), shard)
    }

    /// The error after a timeout, depending on the leader known by then.
    pub(super) fn too_late(leader: Option<MemberId>, me: MemberId, shard: Option<GroupId>) -> Self {
        let why = match leader {
            None => "No leader was elected in time".to_owned(),
            Some(id) if id == me => "No majority confirmed this leader in time".to_owned(),
            Some(id) => format!("The leader, member {id}, did not respond in time"),
        };
        Self::without_majority(&why, shard)
    }

    fn without_majority(why: &str, shard: Option<GroupId>) -> Self {
        let place = shard.map(|id| format!(" in shard {id}")).unwrap_or_default();
        Self::unavailable(format!("{why}{place}; nothing was done"))
    }
}

impl From<Rejection> for ExecError {
    fn from(rejection: Rejection) -> Self {
        Self::NotDone(match rejection {
            Rejection::Moved(_) => Refusal::Moved,
            Rejection::Locked => Refusal::Locked,
            Rejection::UsersChanged => Refusal::UsersChanged,
            Rejection::Paused => Refusal::Paused,
        })
    }
}

impl From<ExecError> for CmdError {
    fn from(error: ExecError) -> Self {
        Self::new(error.to_string())
    }
}
