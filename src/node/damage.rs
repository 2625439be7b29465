//! Recognizes the errors that mean damaged data, and adds advice for the operator to them.
//!
//! *Damage* here means that a rebuild (`rebuild.rs`) would help. A full disk, a locked directory or the files of a
//! newer release are no damage.

use std::error::Error;

use quorate_common::errors::with_causes;
use quorate_raft::{KEPT_AS_EVIDENCE, NO_INTACT_REPLICA, NodeError};
use quorate_storage::codec::CodecError;
use quorate_storage::identity::IdentityError;

/// Advice for operators whose member stops because of damaged data.
const ADVICE: &str = "To rebuild this member from the others, start it with --rebuild --join http://HOST:ADMIN-PORT of \
                      an intact member: it joins as a new member with a new id, and its old data is kept";

/// An error for which [`is_damage`] holds.
pub(super) fn error(message: String) -> anyhow::Error {
    anyhow::Error::new(NodeError::Damaged(message))
}

/// Whether an error says that data on disk is damaged or lost, and a rebuild would help.
pub(super) fn is_damage(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| is_damaged_replica(cause) || is_damaged_identity(cause))
}

fn is_damaged_replica(cause: &(dyn Error + 'static)) -> bool {
    matches!(cause.downcast_ref(), Some(NodeError::Damaged(why)) if would_rebuild_help(why))
}

fn is_damaged_identity(cause: &(dyn Error + 'static)) -> bool {
    match cause.downcast_ref() {
        // A newer release has written a file of an unknown version.
        Some(IdentityError::Unreadable { source, .. }) => !matches!(source, CodecError::Version { .. }),
        _ => false,
    }
}

/// A rebuild needs an intact replica. It would also hide faulty memory or a bug, which only an operator can mend.
fn would_rebuild_help(damage: &str) -> bool {
    !damage.contains(NO_INTACT_REPLICA) && !damage.contains(KEPT_AS_EVIDENCE)
}

/// Adds the advice to an error about damage. Other errors stay as they are.
pub(super) fn with_advice(error: anyhow::Error) -> anyhow::Error {
    if is_damage(&error) { anyhow::anyhow!("{}. {ADVICE}", with_causes(&error)) } else { error }
}

/// The error of a member that stops because one of its groups has failed.
///
/// A group reports its `reason` only as text, so the advice is a guess. The next start finds out whether the disk is
/// damaged.
pub(super) fn stopped_itself(reason: &str) -> anyhow::Error {
    let message = format!("this member stopped itself: {reason}");
    let mentions_damage = ["corrupt", "damaged", "does not read back"].iter().any(|word| reason.contains(word));

    if mentions_damage && would_rebuild_help(reason) {
        anyhow::anyhow!("{message}. {ADVICE}")
    } else {
        anyhow::anyhow!(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_distinguished_from_other_errors() {
        let damaged = anyhow::Error::new(NodeError::Damaged("the log is corrupt".into())).context("while it starts");
        assert!(is_damage(&damaged));
        assert!(with_advice(damaged).to_string().contains("--rebuild"));
        let full = anyhow::Error::new(NodeError::Storage("no space left on device".into()));
        assert!(!is_damage(&full) && !with_advice(full).to_string().contains("--rebuild"));
        let unreadable = |source| anyhow::Error::new(IdentityError::Unreadable { path: "IDENTITY".into(), source });
        assert!(is_damage(&unreadable(CodecError::Checksum)));
        assert!(!is_damage(&unreadable(CodecError::Version { found: 9, expected: 1 })), "a newer program wrote it");
    }
}
