//! Finds out whether an entry that this member has proposed, and a later leader has removed from its log, can still
//! take effect.
//!
//! The removal alone proves nothing: another member may have a copy, win an election and commit it (figure 3.7 of the
//! Raft dissertation). But leaders appear in the log in ascending order. So once an entry of a later leader is
//! committed, the proposal is before it, or lost for good.

use openraft::async_runtime::WatchReceiver;

use crate::consensus::state_machine::RaftHandle;
use crate::types::{LeaderId, LogId, MemberId};

/// Waits until this member has applied an entry of a later leader. Returns the last index at which the discarded entry
/// may have been committed, or `before` if there is none. `before` is an index that was applied before the proposal.
/// `None`: the group has stopped.
pub(super) async fn last_possible_index(raft: RaftHandle, before: u64) -> Option<u64> {
    let later = raft.with_raft_state(|state| *state.vote_ref().leader_id()).await.ok()?;

    let mut metrics = raft.metrics();
    let me = metrics.borrow_watched().id;
    let applied = loop {
        let applied = metrics.borrow_watched().last_applied;
        match applied.filter(|id| *id.committed_leader_id() >= later) {
            Some(applied) => break applied.index,
            None => metrics.changed().await.ok()?,
        }
    };

    let found = raft.with_raft_state(move |state| {
        (before + 1..=applied).rfind(|index| may_be_proposal(state.log_ids.get(*index), me, later))
    });
    Some(found.await.ok()?.unwrap_or(before))
}

/// An entry without an id is in a snapshot, which does not show who has proposed it.
fn may_be_proposal(entry: Option<LogId>, me: MemberId, later: LeaderId) -> bool {
    entry.map(|id| *id.committed_leader_id()).is_none_or(|leader| leader.node_id == me && leader <= later)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_entry_of_another_leadership_is_certainly_not_the_proposal() {
        let later = LeaderId { term: 5, node_id: 2 };
        let entry = |term, node_id| Some(LogId::new(LeaderId { term, node_id }, 9));

        assert!(may_be_proposal(entry(4, 1), 1, later), "another member has kept a copy");
        assert!(may_be_proposal(None, 1, later), "a snapshot may contain it");
        assert!(!may_be_proposal(entry(5, 2), 1, later));
        assert!(!may_be_proposal(entry(6, 1), 1, later), "this member leads again");
    }
}
