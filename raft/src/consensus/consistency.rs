//! Checks that the log, the checkpoint and the identity in a data directory belong together.

use uuid::Uuid;

/// Returns why a checkpoint does not belong to this member's group. A checkpoint from before the group's first entry
/// names no group.
#[must_use]
pub fn of_another_group(of: Uuid, mine: Uuid) -> Option<String> {
    let foreign = !of.is_nil() && of != mine;
    foreign.then(|| {
        format!(
            "the checkpoint belongs to cluster {of}, but this member to cluster {mine}: restore the original checkpoint"
        )
    })
}

/// Returns why entries are missing between checkpoint and log. The log is `purged` up to an entry; the checkpoint holds
/// everything up to `held`.
#[must_use]
pub fn gap(purged: Option<u64>, held: Option<u64>) -> Option<String> {
    let cut = purged.filter(|cut| held < Some(*cut))?;
    Some(match held {
        Some(held) => format!(
            "entries {} to {cut} are missing: the checkpoint ends at {held}, and the log starts after {cut}",
            held + 1
        ),
        None => {
            format!("entries up to {cut} are missing: there is no complete checkpoint, and the log starts after {cut}")
        }
    })
}

/// Returns why a member must not continue with an `empty` log. If it had `begun`, or has a checkpoint, it has lost the
/// votes and entries that it had acknowledged.
#[must_use]
pub fn lost(empty: bool, begun: bool, held: Option<u64>) -> Option<String> {
    let why = match held {
        Some(held) => format!("the checkpoint ends at {held}"),
        None => "this member has belonged to a cluster".to_owned(),
    };
    (empty && (begun || held.is_some())).then(|| format!("the log is empty, but {why}: its votes and entries are lost"))
}
