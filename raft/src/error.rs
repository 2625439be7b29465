//! The errors of this crate. Each error states whether the operation may have taken effect. This is part of its
//! contract.

use quorate_storage::checkpoint::CheckpointError;

use crate::types::{Member, MemberId};

/// Why a proposal has no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// This member does not lead. The unit was certainly NOT appended, and may be proposed again, here or elsewhere.
    #[error("this member is not the leader")]
    NotLeader {
        /// The leader, as far as this member knows. `None` during an election.
        leader: Option<(MemberId, Member)>,
    },
    /// The unit was handed to the log, and its outcome is unknown: it may be applied now, later or never.
    #[error("the outcome is unknown: {0}")]
    Unknown(&'static str),
    /// Too many units are waiting. Certainly not appended.
    #[error("too many proposals are waiting")]
    Overloaded,
    /// This member leads, and its disk is full, or the disks of too many followers are. Certainly not appended.
    #[error("the disk has no room for the log")]
    NoRoom,
    /// The unit is too large. Certainly not appended.
    #[error("a unit of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The size of the unit.
        bytes: usize,
        /// The maximum size.
        limit: usize,
    },
    /// The group has stopped. Certainly not appended.
    #[error("the group has stopped")]
    Stopped,
}

/// Why a read barrier failed. Nothing was changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// This member does not lead.
    #[error("this member is not the leader")]
    NotLeader {
        /// The leader, as far as this member knows.
        leader: Option<(MemberId, Member)>,
    },
    /// No majority confirmed in time that this member still leads.
    #[error("no majority confirmed the leadership in time")]
    NoQuorum,
    /// The group has stopped.
    #[error("the group has stopped")]
    Stopped,
}

/// Why a change of the membership or the leadership was rejected, or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader can do it.
    #[error("this member is not the leader")]
    NotLeader {
        /// The leader, as far as this member knows.
        leader: Option<(MemberId, Member)>,
    },
    /// There is no such member.
    #[error("there is no member {0}")]
    NoSuchMember(MemberId),
    /// Rejected, with the reason. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// The disk has no room for it. Nothing was changed.
    #[error("{0}")]
    NoRoom(String),
    /// The checkpoint store has failed and writes nothing more until this member restarts. The log still has all data.
    #[error("{0}")]
    StoreFailed(String),
    /// No majority of the voters answers; the text names the silent ones. Nothing was changed.
    #[error("{0}")]
    NoMajority(String),
    /// Another change is in progress. Nothing was changed.
    #[error("another change of the membership is in progress")]
    Busy,
    /// The change began and did not finish in time. It may still happen.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// The group has stopped.
    #[error("the group has stopped")]
    Stopped,
}

impl From<CheckpointError> for ChangeError {
    fn from(error: CheckpointError) -> Self {
        let words = error.to_string();
        match error {
            CheckpointError::NoRoom(_) => Self::NoRoom(words),
            CheckpointError::Busy(_) | CheckpointError::Store(_) => Self::Refused(words),
            CheckpointError::Disk(_)
            | CheckpointError::Damaged(_)
            | CheckpointError::Corrupt { .. }
            | CheckpointError::Version { .. } => Self::StoreFailed(words),
        }
    }
}

/// Why a call to another member failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// The other member has certainly not begun to work on it.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The call was sent and has no answer. The other member may have done the work.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
}

pub(crate) const NO_MEMORY_FOR_ANSWER: &str = "this member has no memory for the response";

impl CallError {
    /// Returns whether this member has dropped the answer, because it did not fit in its memory.
    #[must_use]
    pub fn lacks_memory(&self) -> bool {
        matches!(self, Self::Unknown(why) if why == NO_MEMORY_FOR_ANSWER)
    }
}

/// Why a node or group did not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// The peer port could not be opened.
    #[error("cannot listen on {addr}: {source}")]
    Listen {
        /// The address.
        addr: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The data directory can't be used.
    #[error("{0}")]
    Storage(String),
    /// Data on the disk is damaged or lost. This member must not continue with it.
    #[error("{0}")]
    Damaged(String),
    /// openraft has rejected an operation.
    #[error("{0}")]
    Raft(String),
}

/// Describes a fatal error of openraft for operators, because its own text shows internal values.
pub(crate) fn plain(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    let Some((head, source)) = text.strip_prefix("when ").zip(error.source()) else { return text };
    let mut words = head.split([' ', '(', ':']);
    let action = match words.next() {
        Some("Write") => "write",
        Some("Delete") => "truncate",
        _ => "read",
    };
    let what = match words.next() {
        Some("Snapshot") => "a snapshot",
        Some("Logs" | "Log" | "LogIndex") => "the log",
        Some("Vote") => "the vote",
        Some("Apply") => "the result of an entry",
        _ => "the data",
    };
    let source = source.to_string();
    // openraft puts the name of the cause's type first, and that name depends on the compiler.
    let type_prefix = format!("{}: ", std::any::type_name::<std::io::Error>());
    let source = source.strip_prefix(&type_prefix).unwrap_or(&source);
    format!("cannot {action} {what}: {source}")
}

#[cfg(test)]
mod tests {
    use openraft::errors::Fatal;
    use openraft::{ErrorSubject, ErrorVerb, StorageError};

    use super::plain;
    use crate::types::TypeConfig;

    #[test]
    fn a_fatal_error_of_openraft_is_readable() {
        let texts = |subject, verb| {
            let cause = std::io::Error::other("the disk is on fire");
            let error: StorageError<TypeConfig> = StorageError::from_io_error(subject, verb, cause);
            (plain(&error), plain(&Fatal::StorageError(error)))
        };
        let words = "cannot write a snapshot: the disk is on fire".to_owned();
        assert_eq!(texts(ErrorSubject::Snapshot(None), ErrorVerb::Write), (words.clone(), words));
        assert_eq!(texts(ErrorSubject::Logs, ErrorVerb::Read).0, "cannot read the log: the disk is on fire");
        assert_eq!(plain(&Fatal::<TypeConfig>::Panicked), "panicked");
    }
}
