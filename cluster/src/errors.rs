//! The errors that several modules return to the admin interface.

use quorate_raft::ChangeError;

use crate::api::ApiError;

/// The hint of an error after which all is as before, or the first words of such a hint.
pub(crate) const UNCHANGED: &str = "nothing was changed";

/// The error for a request that was rejected before it had any effect.
pub(crate) fn rejected(status: u16, code: &str, message: impl Into<String>) -> ApiError {
    ApiError::new(status, code, message, UNCHANGED)
}

/// The error for a change that a group has refused.
pub(crate) fn refused(why: impl ToString) -> ApiError {
    ChangeError::Refused(why.to_string()).into()
}
