//! Decides when a restarted member may serve local reads.
//!
//! A restarted member learns from the leader which entries are committed: its own commit mark trails by the last
//! entries, and the last entry that it had applied may not have reached its own log. Until it has applied those again,
//! a read of its own state could miss data that the same member showed before it stopped. Reads through the leader wait
//! for more than this.
//!
//! A new member has nothing to show until it has applied the entry that made it a member. Its empty state would look
//! like a group without data.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use openraft::async_runtime::WatchReceiver;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::consensus::state_machine::{RaftHandle, StateMachineAdapter};
use crate::runtime::{self, Instant};
use crate::signal::Signal;
use crate::types::{LogId, MemberId, StoredMembership, Vote};

/// Tracks whether this member has applied everything that was committed when it first heard from a leader after its
/// start.
pub(crate) struct CatchUp {
    done: AtomicBool,
    /// One more than the commit index that a leader has reported; 0: none has.
    committed: AtomicU64,
    reported: Signal,
    /// Readers wait no longer than this. If no leader can be found, a stale state is better than none.
    deadline: Instant,
}

impl CatchUp {
    pub(crate) fn new(deadline: Instant) -> Self {
        Self { done: AtomicBool::new(false), committed: AtomicU64::new(0), reported: Signal::default(), deadline }
    }

    /// A leader has reported its commit index. It covers what earlier leaders have committed only if that entry is of
    /// the leader's own term.
    pub(crate) fn leader_committed(&self, vote: &Vote, committed: Option<&LogId>) {
        let own = committed.filter(|id| id.committed_leader_id() == vote.leader_id());
        if let Some(id) = own
            && !self.done.load(Relaxed)
        {
            self.committed.fetch_max(id.index() + 1, Relaxed);
            self.reported.notify();
        }
    }

    /// Waits until this member may show its own state. Returns false if it has not joined the group yet.
    pub(crate) async fn wait(&self, me: MemberId, raft: &RaftHandle, machine: &StateMachineAdapter) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::NoCatchUp) {
            return true;
        }
        while !self.done.load(Relaxed) {
            let mut metrics = raft.metrics();
            let reported = self.reported.next();
            drop(metrics.borrow_and_update());
            if self.is_done(me, raft, machine) {
                self.done.store(true, Relaxed);
            } else if self.is_late() {
                return false;
            } else {
                tokio::select! {
                    biased;
                    () = runtime::sleep(self.deadline - Instant::now()) => {}
                    () = reported => {}
                    Ok(()) = metrics.changed() => {}
                }
            }
        }
        true
    }

    fn is_done(&self, me: MemberId, raft: &RaftHandle, machine: &StateMachineAdapter) -> bool {
        let applied = machine.applied().last;
        let committed = self.committed.load(Relaxed);
        let follows = committed > 0 && applied.as_ref().is_some_and(|id| id.index() + 1 >= committed);
        (follows || leads(raft, applied.as_ref()) || self.is_late()) && has_joined(me, raft, machine)
    }

    fn is_late(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

/// Whether this member leads and has applied an entry of its own term.
fn leads(raft: &RaftHandle, applied: Option<&LogId>) -> bool {
    let metrics = raft.metrics();
    let now = metrics.borrow_watched();
    now.state.is_leader() && applied.is_some_and(|id| id.committed_leader_id() == now.vote.leader_id())
}

/// Whether this member has applied a membership that includes it. An earlier replica on the member does not count.
fn has_joined(me: MemberId, raft: &RaftHandle, machine: &StateMachineAdapter) -> bool {
    let incarnation_in = |stored: &StoredMembership| Some(stored.membership().get_node(&me)?.incarnation);

    let committed = incarnation_in(&raft.metrics().borrow_watched().committed_membership_config);
    committed.is_some() && committed == incarnation_in(&machine.applied().membership)
}
