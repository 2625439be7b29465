//! Finds a replica whose committed entries the group has lost.
//!
//! Unless an entry is synced before it counts, a power failure can take it from a majority. The next leader then writes
//! other entries at the same indexes. A replica that has kept the lost entries, and knows that they were committed, has
//! *forked*: openraft would take the new entries for those that it has, and acknowledge them without storing them.
//!
//! Such a replica rejects the leader's requests with [`code::FORKED`], and names its last committed index. The leader
//! fills its log beyond that index and purges it (`group/maintenance.rs`), so that openraft sends a snapshot.
//!
//! A leader's blank entry is always synced. So every later leader has the blank entry of the lost entries' term, and
//! its own entries at their indexes have higher terms.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::transport::{Answers, RequestError, code};
use crate::types::{GroupId, LogId};

/// Begins the reason of a rejection. The index follows.
const REASON: &str =
    "a power failure has taken entries that this replica has applied; it needs a snapshot after entry ";

/// One more than the last index of a fork that this replica has found, or 0.
#[derive(Default)]
pub(crate) struct Fork(AtomicU64);

impl Fork {
    /// Rejects a request if one of the leader's `ids` contradicts the entries up to `committed`. Returns true if so.
    pub(super) fn rejects(
        &self,
        group: GroupId,
        committed: Option<LogId>,
        ids: impl IntoIterator<Item = LogId>,
        answers: &Answers,
    ) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::ForkIgnored) {
            return false;
        }
        let Some(committed) = committed else { return false };
        if !ids.into_iter().any(|id| id > committed && id.index() <= committed.index()) {
            return false;
        }

        let index = committed.index();
        if self.0.fetch_max(index + 1, SeqCst) <= index {
            tracing::warn!(
                group,
                index,
                "a majority has lost writes that this member has applied, because they were not synced (appendfsync): \
                 replacing this replica's data with a snapshot of the leader"
            );
        }
        answers.fail(code::FORKED, &format!("{REASON}{index}"));
        true
    }

    /// The lowest applied index from which this replica's state is that of the group.
    pub(crate) fn first_valid_index(&self) -> u64 {
        self.0.load(SeqCst)
    }
}

/// Returns the last committed index of a replica that has rejected a request because it has forked.
pub(super) fn reported_in(error: &RequestError) -> Option<u64> {
    let RequestError::Rejected(code::FORKED, reason) = error else { return None };
    reason.rsplit(' ').next()?.parse().ok()
}
