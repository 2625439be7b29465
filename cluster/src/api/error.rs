//! The error of the admin interface, and its conversions from the errors of Raft.
//!
//! Programs and other members act on an error's `code`, so a released code never changes. The `message` and the `hint`
//! are for operators.

use quorate_raft::{CallError, ChangeError, ReadError};
use serde::{Deserialize, Serialize};

/// The error response of every endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status. Members send it to each other. The admin port sets it to 0 in the body of a response, which
    /// omits the field.
    #[serde(skip_serializing_if = "is_zero", default)]
    pub status: u16,
    /// Error code for programs.
    pub code: String,
    /// What happened.
    pub message: String,
    /// What to do next.
    pub hint: String,
}

fn is_zero(status: &u16) -> bool {
    *status == 0
}

impl ApiError {
    /// The code of the error that a member may not stop now: a shard needs that member, or another member has the
    /// permit to stop.
    pub const NO_PERMIT: &str = "no_permit";
    /// The code of [`ApiError::no_leader`].
    pub const NO_LEADER: &str = "no_leader";
    /// The code of the error that a member of the group has the new member's peer address already.
    pub const ADDRESS_IN_USE: &str = "address_in_use";

    /// Creates an error.
    pub fn new(status: u16, code: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { status, code: code.to_owned(), message: message.into(), hint: hint.into() }
    }

    /// The error until a member has loaded its data.
    pub fn loading() -> Self {
        Self::new(503, "loading", "this member is still loading its data", "try again")
    }

    /// The request is invalid.
    pub fn bad_request(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(400, "bad_request", message, hint)
    }

    /// The request needs a higher feature level.
    pub(crate) fn too_old(message: impl Into<String>) -> Self {
        let hint = "nothing was changed: upgrade all members, and check that all of them run";
        Self::new(409, "too_old", message, hint)
    }

    /// The group has no known leader.
    pub fn no_leader() -> Self {
        Self::new(
            503,
            Self::NO_LEADER,
            "there is no known leader",
            "an election may be in progress: try again; if this continues, check that a majority of the voters runs",
        )
    }

    /// Another member leads. Nothing was changed.
    pub fn not_leader() -> Self {
        Self::new(503, "not_leader", "the leader has just changed; nothing was done", "try again")
    }

    /// The request may or may not have taken effect.
    pub fn unknown_outcome(message: impl Into<String>) -> Self {
        Self::new(
            504,
            "unknown_outcome",
            message,
            "the change may have taken effect: list the members or the tenants before you try again",
        )
    }

    /// The answering member's Raft group has stopped.
    fn stopped(message: String) -> Self {
        Self::new(503, "stopped", message, "use another member; the log of this one shows why it stopped")
    }
}

/// A change of the membership, of the catalog or of the leader has failed, or a checkpoint has.
impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        let message = error.to_string();
        match error {
            ChangeError::NotLeader { .. } => Self::not_leader(),
            ChangeError::NoSuchMember(_) => Self::new(
                404,
                "no_such_member",
                message,
                "list the members to see their ids; a tenant has only those with its replicas",
            ),
            ChangeError::Refused(_) => Self::new(409, "refused", message, "nothing was changed"),
            ChangeError::NoRoom(_) => {
                Self::new(507, "no_room", message, "free disk space on this member, then try again")
            }
            ChangeError::StoreFailed(_) => Self::new(
                500,
                "store_failed",
                message,
                "check the disk and restart this member: until then it takes no checkpoints, but its log still holds \
                 every acknowledged write",
            ),
            ChangeError::NoMajority(_) => Self::new(
                503,
                "no_quorum",
                message,
                "nothing was changed: restart the unreachable members, or see 'quorate recover --help' if they are \
                 permanently lost",
            ),
            ChangeError::Busy => Self::new(409, "busy", message, "nothing was changed: try again in a moment"),
            ChangeError::Unknown(_) => Self::unknown_outcome(message),
            ChangeError::Stopped => Self::stopped(message),
        }
    }
}

/// A member could not confirm that it leads.
impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        let message = error.to_string();
        match error {
            ReadError::NotLeader { .. } => Self::not_leader(),
            ReadError::NoQuorum => {
                Self::new(503, "no_quorum", message, "check that a majority of the voters is running")
            }
            ReadError::Stopped => Self::stopped(message),
        }
    }
}

/// A request that was passed to another member has got no response. What matters is whether that member can have
/// received it.
impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NotSent(_) => Self::new(
                503,
                "unreachable",
                error.to_string(),
                "nothing was changed: check the network between the members",
            ),
            CallError::Unknown(_) => Self::unknown_outcome(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::checkpoint::CheckpointError;

    use super::*;

    #[test]
    fn a_store_that_failed_says_what_to_do_about_it() {
        let convert = |error: CheckpointError| ApiError::from(ChangeError::from(error));
        let failed = convert(CheckpointError::Disk("Input/output error".to_owned()));
        assert_eq!((failed.status, failed.code.as_str()), (500, "store_failed"));
        assert!(failed.hint.contains("restart this member"), "{}", failed.hint);
        assert_eq!(convert(CheckpointError::NoRoom(5)).code, "no_room");
        // These errors are retried.
        assert_eq!(convert(CheckpointError::Store("the store is being reopened".to_owned())).code, "refused");
        assert_eq!(convert(CheckpointError::Busy(1)).code, "refused");
    }
}
