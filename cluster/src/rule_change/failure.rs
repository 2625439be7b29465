//! Sorts the errors of a change of rules by whether another attempt can help.

use quorate_raft::GroupId;
use quorate_shard::shard::executor::{ExecError, Refusal};

use crate::api::ApiError;

/// Why a change of rules has not succeeded.
#[derive(Debug)]
pub(crate) enum RuleFailure {
    /// Nothing was changed, and another attempt would fail for the same reason.
    Refused(String),
    /// Nothing was changed, because a shard was slow or unavailable.
    Interrupted(String),
    /// The commit was sent, and its response was lost.
    Unknown,
}

impl RuleFailure {
    /// The failure of a step that has certainly not changed the rules.
    pub(super) fn of_step(error: &ExecError) -> Self {
        use Refusal::{Locked, Overloaded, TooSlow, Unavailable};
        match error {
            ExecError::Unknown(_) | ExecError::NotDone(Locked | Overloaded | TooSlow | Unavailable(_)) => {
                Self::Interrupted(reason_of(error))
            }
            ExecError::NotDone(_) => Self::Refused(reason_of(error)),
        }
    }

    /// The failure of a request to the leader of a source.
    pub(super) fn of_source(group: GroupId, error: ApiError) -> Self {
        // A member of version 0.5.0 passes on the error that a client would get for a lost response.
        let is_lost = error.code == "unknown_outcome" || error.message.contains("(UNKNOWN ");
        if is_lost || error.code == "unreachable" {
            return Self::Interrupted(format!("a member has not responded about the keys of shard {group}"));
        }
        Self::Interrupted(error.message)
    }
}

/// Describes the error of a step before the commit. The text of an [`ExecError`] would speak of a client's write.
pub(super) fn reason_of(error: &ExecError) -> String {
    match error {
        ExecError::Unknown(_) => "a shard has not responded".to_owned(),
        ExecError::NotDone(Refusal::TooSlow) => "the locks of the shards have expired".to_owned(),
        ExecError::NotDone(Refusal::Invalid(why)) => why.clone(),
        ExecError::NotDone(refusal) => refusal.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::CallError;

    use super::*;
    use crate::errors::refused;

    #[test]
    fn a_lost_response_before_the_commit_is_no_unknown_outcome() {
        let of_old_member = refused(format!("shard 3 cannot send its keys ({})", ExecError::missed()));
        for failure in [
            RuleFailure::of_step(&ExecError::missed()),
            RuleFailure::of_source(3, CallError::Unknown("the connection was closed".to_owned()).into()),
            RuleFailure::of_source(3, of_old_member),
        ] {
            assert!(matches!(&failure, RuleFailure::Interrupted(why) if !why.contains("unknown")), "{failure:?}");
        }
    }
}
