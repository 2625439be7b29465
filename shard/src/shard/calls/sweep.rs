//! Suspends and removes the blocking calls of members that have disconnected, restarted or left.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures_util::FutureExt;
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::{CallOwner, encode_close_unit, encode_suspend_unit};
use quorate_raft::{MemberId, spawn};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::connections::Runs;
use crate::shard::executor::{Attempt, Executor, OnLock, Rounds, Unit};

/// Minimum time between two sweeps for the calls of lost members. A sweep follows an event of the shard ([`Rounds`]).
/// It repeats without one while it has work, because a member's silence causes no event.
const SWEEP_EVERY: Duration = Duration::from_millis(200);

impl Executor {
    /// Removes calls that no client waits for: those of the process before this one, and those of members that have
    /// left the group or do not answer. Until they are removed, each of them can still pop an element that no client
    /// receives. A member that was only cut off proposes its calls again, and they queue after all others. Runs until
    /// the shard closes.
    pub async fn sweep_calls(&self) {
        let mut rounds = Rounds::new(self, SWEEP_EVERY);
        let mut silent = BTreeSet::new();
        let mut has_work = true;
        loop {
            rounds.next(has_work).await;
            if self.group.is_removed() {
                self.engine.calls.end_at(self.engine.level());
                has_work = true;
                continue;
            }
            has_work = self.tidy_feeds();
            if self.engine.is_informed() {
                has_work |= self.sweep(&mut silent).await;
            }
        }
    }

    /// `silent` are the members that did not answer at the last sweep. Returns whether to sweep again even if nothing
    /// changes.
    async fn sweep(&self, silent: &mut BTreeSet<u128>) -> bool {
        let calls = &self.engine.calls;
        let owners = self.engine.call_owners();
        let own = self.engine.own_epoch();
        let is_busy = owners.is_none();
        let mut owners = owners.unwrap_or_default();
        self.suspend_lost(&mut calls.connections.runs.lock(), &owners);
        let suspended = own.filter(|own| own.is_suspended);
        if let Some(own) = suspended {
            self.resume_own(own.epoch).await;
        }
        // The first write should not have to open the epoch. A single member needs none, and a tenant may be idle.
        let writes = || self.engine.level() >= SCRIPTS && !self.group.is_dependent() && self.group.members().len() > 1;
        let needs_epoch = calls.epoch().is_none() && (writes() || own.is_some());
        if needs_epoch {
            // If it fails, the next sweep tries again.
            let _ = self.open_epoch(None).await;
        }

        owners.retain(|owner| owner.has_calls || self.has_left(owner.id));
        let is_watched = !owners.is_empty();
        *silent = self.remove_silent(owners, silent).await;
        self.release_outcomes().await || is_busy || is_watched || needs_epoch || suspended.is_some()
    }

    /// Whether no member has this incarnation.
    pub(super) fn has_left(&self, owner: u128) -> bool {
        self.group.member_with(owner).is_none()
    }

    /// Suspends the blocked clients of members that have disconnected from this leader or restarted. Otherwise the next
    /// write could serve a client that has gone, and its element would be lost. Every write calls this first; it does
    /// nothing unless a connection has begun or ended, or the leader has changed.
    pub(in crate::shard) fn follow_connections(&self) {
        let seen = &self.engine.calls.connections;
        let now = (self.group.leading_term().unwrap_or(0), self.group.connection_changes());
        if (seen.term.load(SeqCst), seen.changes.load(SeqCst)) == now && !seen.look_again.load(SeqCst) {
            return;
        }
        // Other writes wait, because theirs must follow the units that this proposes.
        let mut runs = seen.runs.lock();
        let owners = self.engine.call_owners();
        seen.look_again.store(owners.is_none(), SeqCst);
        self.suspend_lost(&mut runs, &owners.unwrap_or_default());
        seen.term.store(now.0, SeqCst);
        seen.changes.store(now.1, SeqCst);
    }

    /// Proposes what [`Executor::follow_connections`] describes, and does not wait for the outcome: the next sweep
    /// looks again. Followers only remember which process each epoch belongs to.
    fn suspend_lost(&self, runs: &mut Runs, owners: &[CallOwner]) {
        runs.retain(|id, _| owners.iter().any(|owner| owner.id == *id));
        let leads = self.group.is_leader();
        for owner in owners {
            let is_lost = if self.engine.calls().owner() == Some(owner.id) {
                !self.engine.calls().has_named(owner.epoch)
            } else if self.engine.calls.connections.has_heard(owner.id) {
                false
            } else {
                let now = self.group.member_with(owner.id).and_then(|id| self.group.connected_run(id));
                now.is_none_or(|now| {
                    let (epoch, run) = runs.entry(owner.id).or_insert((owner.epoch, now));
                    if *epoch != owner.epoch {
                        (*epoch, *run) = (owner.epoch, now);
                    }
                    *run != now
                })
            };
            if is_lost && !owner.is_suspended && leads {
                let unit = encode_suspend_unit(owner.id, owner.epoch, true);
                let group = self.group.clone();
                let seen = self.engine.calls.connections.clone();
                let mut proposal = Box::pin(async move {
                    if group.propose_upkeep(unit).await.is_err() {
                        // A new leader may reject it, as well as the write that follows, which is then retried.
                        seen.look_again.store(true, SeqCst);
                    }
                });
                // The first poll puts the unit into the queue, before the write that follows.
                if (&mut proposal).now_or_never().is_none() {
                    spawn(proposal);
                }
            }
        }
    }

    /// Resumes the calls of this member's clients. Only the process that holds the clients can know that they are
    /// there.
    pub(super) async fn resume_own(&self, epoch: u64) {
        let calls = self.engine.calls();
        if let Some(owner) = calls.owner().filter(|_| calls.has_named(epoch)) {
            // If it fails, the next sweep or report tries again.
            let _ = self.commit(Unit::of_member(encode_suspend_unit(owner, epoch, false))).await;
        }
    }

    /// The id and the incarnation of each member that may have clients, and whether it responds to this leader.
    pub(crate) async fn responding_members(&self) -> Vec<(MemberId, u128, bool)> {
        let group = &self.group;
        let replicas = self.group.status().await.members;
        let has_replica = |id| replicas.iter().any(|replica| replica.id == id && replica.healthy != Some(false));
        let responds = |id| has_replica(id) || if group.is_dependent() { group.is_alive(id) } else { self.feeds(id) };
        #[cfg(madsim)]
        let responds = |id| if mutants::on(Mutant::SweepsFedMembers) { has_replica(id) } else { responds(id) };
        group.members().into_iter().map(|(id, member, _)| (id, member.incarnation.as_u128(), responds(id))).collect()
    }

    /// Removes the calls of members that were silent in the last sweep too, if this member leads. Returns the silent
    /// ones.
    ///
    /// After a pause of this process, no member seems to respond, and there may be another leader.
    async fn remove_silent(&self, owners: Vec<CallOwner>, before: &BTreeSet<u128>) -> BTreeSet<u128> {
        if owners.is_empty() || !self.group.is_leader() {
            return BTreeSet::new();
        }
        let members = self.responding_members().await;
        let member = |owner| members.iter().find(|(_, incarnation, _)| *incarnation == owner);
        let answers = |owner| {
            member(owner).is_some_and(|(.., responds)| *responds || self.engine.calls.connections.has_heard(owner))
        };
        // The caller has filtered by an earlier list of members. Check again, so that an owner without calls is removed
        // only if the current list lacks it too.
        let is_silent = |owner: &CallOwner| !answers(owner.id) && (owner.has_calls || member(owner.id).is_none());
        let silent: Vec<_> = owners.into_iter().filter(is_silent).collect();
        if silent.is_empty() || self.barrier::<()>(self.deadline()).await.is_some() {
            return BTreeSet::new();
        }
        for owner in silent.iter().filter(|owner| before.contains(&owner.id)) {
            let removed =
                self.write_here(encode_close_unit(owner.id, owner.epoch), OnLock::Wait, self.deadline()).await;
            if matches!(removed, Attempt::Done(Ok(_))) && owner.has_calls {
                let member = member(owner.id).map(|(id, ..)| id);
                tracing::info!(member, "removed the blocked clients of a member that does not answer");
            }
        }
        silent.into_iter().map(|owner| owner.id).collect()
    }
}
