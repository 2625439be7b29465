//! Dependent groups sleep: without requests, they have no timers and send no messages.
//!
//! * A **follower** has no election timer, and rejects pre-votes, while the leader's process confirms that it leads
//!   (`siblings.rs`).
//! * A **leader** stops its heartbeats when it has applied its log and nothing has happened for an election timeout,
//!   and its lease runs out. A request wakes it, and waits for one round trip to a majority.

use std::sync::Arc;

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::majority::no_majority;
use super::replica::Replica;
use crate::consensus::gate::ClosedGate;
use crate::consensus::lease::LeaseFacts;
use crate::runtime::{Instant, spawn};
use crate::types::Metrics;

/// Decides whether one group sleeps on this member.
pub(super) struct Sleep {
    /// The last entry, and the last applied one.
    position: (Option<u64>, Option<u64>),
    active_at: Instant,
    /// While this member leads and sleeps. openraft would reject entries until a majority has answered again.
    gate: Option<ClosedGate>,
    /// This member has led or followed since its start. Before that its clients wait for the first leader.
    has_served: bool,
}

impl Sleep {
    pub(super) fn new() -> Self {
        Self { position: (None, None), active_at: Instant::now(), gate: None, has_served: false }
    }

    /// Call this whenever the metrics or the siblings have changed. Returns whether the lease or the heartbeats need
    /// another call soon.
    pub(super) fn check(&mut self, replica: &Arc<Replica>, now: &Metrics, facts: &LeaseFacts) -> bool {
        let consensus = &replica.consensus;
        let me = replica.me.member;
        let missing = no_majority(now, &replica.answering(now));
        let leader = now.current_leader.filter(|id| *id != me && replica.siblings.is_alive(*id));
        // A member that has restarted needs a message of the leader, because it lacks the commit index.
        let follows = consensus.activity.heard_term() == facts.term
            && leader.is_some_and(|id| replica.siblings.confirms(id, replica.id, facts.term));
        consensus.activity.set_has_leader(follows || facts.leads && missing.is_none());
        self.has_served |= follows || facts.leads;

        if !facts.leads {
            self.gate = None;
        }
        // This precedes `lead`, so the timers resume only in the call after the one that wakes the group. In the waking
        // call, the barrier sends a heartbeat, which would wait behind the timer's.
        self.resume_timers(replica);

        if facts.leads {
            self.lead(replica, now, facts.own_applied && missing.is_none());
        } else {
            // Without a majority, elections would only cost time.
            replica.allow_elections(!follows && missing.is_none() && facts.votes && replica.is_listed(now));
        }

        match missing.filter(|_| self.has_served && (facts.leads || leader.is_none())) {
            Some(_) if facts.leads => {
                let replica = replica.clone();
                let term = facts.term;
                spawn(async move { replica.step_down(term, None).await });
            }
            Some(why) if replica.cut_off.reason().is_none() => {
                replica.cut_off.begin(why);
                replica.leader_changed.notify();
                consensus.proposer.abandon();
            }
            Some(_) => {}
            None if replica.cut_off.reason().is_some() => {
                replica.cut_off.end();
                replica.leader_changed.notify();
            }
            None => {}
        }
        facts.leads && self.gate.is_none()
    }

    fn lead(&mut self, replica: &Arc<Replica>, metrics: &Metrics, may_sleep: bool) {
        let consensus = &replica.consensus;
        let position = (metrics.last_log_index, metrics.last_applied.map(|id| id.index()));
        let has_moved = std::mem::replace(&mut self.position, position) != position;
        let is_idle = self.active_at.elapsed() >= replica.timings.election_max;
        let is_applying = position.0 != position.1;
        let has_work = has_moved || is_applying || consensus.proposer.waiting() > 0;
        let is_busy = !may_sleep || has_work || replica.changing.try_lock().is_err();
        if consensus.activity.take_request(is_idle) || is_busy {
            self.active_at = Instant::now();
            if let Some(gate) = self.gate.take() {
                let replica = replica.clone();
                spawn(async move {
                    let _ = replica.consensus.barrier.wait().await;
                    drop(gate);
                });
            }
        } else if is_idle && self.gate.is_none() {
            self.gate = Some(consensus.proposer.gate().close());
            consensus.raft.runtime_config().tick(false);
            let raft = consensus.raft.clone();
            // Followers need the last commit index, however late the previous heartbeats were.
            spawn(async move { raft.trigger().heartbeat().await });
        }
        #[cfg(madsim)]
        if mutants::on(Mutant::LeaseWhileAsleep) {
            consensus.lease.freeze(self.gate.is_some());
        }
    }

    fn resume_timers(&self, replica: &Replica) {
        let config = replica.consensus.raft.runtime_config();
        if self.gate.is_none() && !config.is_tick_enabled() {
            config.tick(true);
        }
    }
}

impl Replica {
    /// Call this before a request that needs the leader's heartbeats.
    #[inline]
    pub(crate) fn wake(&self) {
        if self.is_dependent() {
            self.consensus.activity.request();
        }
    }

    /// Makes the group check its state, without waking it.
    pub(crate) fn look_now(&self) {
        self.consensus.activity.look.notify_one();
    }
}
