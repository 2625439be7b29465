//! Blocking calls: proposes them, cancels those of disconnected clients, and removes those of members that have left.
//!
//! A member proposes its calls, and other writes, in an *epoch*, and the group rejects those of an earlier one. If the
//! outcome of a proposal is unknown, the member opens a new epoch. Once it has applied that epoch, either it has seen
//! the call's outcome in the log, or the call can never run. So clients keep waiting when the leader changes, and no
//! call runs twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use quorate_keyspace::commands::{lookup_full, named_keys};
use quorate_keyspace::level::{SCRIPTS, USERS};
use quorate_keyspace::{
    Admission, CallId, CallOwner, CallReply, Proto, encode_cancel_unit, encode_close_unit, encode_open_unit,
    encode_suspend_unit, slot_of, undo_pop,
};
use quorate_raft::{MemberId, Pieces, spawn};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, sleep};

use super::{Attempt, ExecError, Executor, Unit};
use crate::engine::{CallOutcome, Step, Ticket, UndeliveredReply};

/// Pause before a member retries a proposal for its clients.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
/// How long to wait until this member has applied its new epoch.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the leader looks for members that have left.
const SWEEP_EVERY: Duration = Duration::from_millis(200);
/// How long a request through a third member shows that its sender is alive.
const RELAYED_ALIVE: Duration = Duration::from_secs(1);
/// Calls with a timeout of at least five ticks end at a tick, as in an idle Redis. Workers that wait for nothing then share the
/// entries that cancel and repeat their calls.
const TIMEOUT_TICK_MS: u64 = 100;
/// Maximum number of calls that one entry cancels.
const CANCEL_CALLS: usize = 10_000;

/// How a call began.
pub enum CallStart {
    /// The call did not wait. Holds the reply.
    Done(Pieces),
    /// The call waits for up to this duration. `None`: without a limit.
    Waiting(Option<Duration>),
}

impl Executor {
    /// When a call times out.
    pub fn timeout_of_call(&self, began: Instant, limit: Duration) -> Instant {
        if limit < Duration::from_millis(5 * TIMEOUT_TICK_MS) {
            return began + limit;
        }
        let end_ms = (began + limit - self.created).as_millis() as u64 + 1;
        self.created + Duration::from_millis(end_ms.next_multiple_of(TIMEOUT_TICK_MS))
    }

    /// Proposes a blocking call. `unit` encodes it.
    ///
    /// # Errors
    /// If the call has certainly not run, or if no leader confirmed its outcome in time. After any error, the caller
    /// may try again, unless [`Ticket::is_missed`].
    pub async fn begin_call(&self, ticket: &Ticket, unit: impl Fn(CallId) -> Unit) -> Result<CallStart, ExecError> {
        let mut unknown = None;
        loop {
            let id = match ticket.next() {
                Step::Propose(id) => id,
                Step::Wait(timeout_ms) => return Ok(CallStart::Waiting(limit(timeout_ms))),
                Step::GiveUp => return Err(unknown.take().unwrap_or_else(ExecError::missed)),
                Step::Open(seen) => {
                    self.open_epoch(seen).await.map_err(|error| unknown.take().unwrap_or(error))?;
                    continue;
                }
            };
            let unit = match ticket.call() {
                Some(call) => Unit::of_waiting_call(id, call),
                None => unit(id),
            };
            match self.write(unit).await {
                Ok(reply) => match decode(reply) {
                    Ok(reply) => {
                        ticket.answered();
                        return Ok(CallStart::Done(reply));
                    }
                    Err(CallReply::Waiting { timeout_ms }) => {
                        ticket.waited_by(self.acknowledged());
                        return Ok(CallStart::Waiting(limit(timeout_ms)));
                    }
                    // Another epoch is on its way to this member, or the group keeps too many outcomes for it.
                    Err(_) => {}
                },
                #[cfg(madsim)]
                Err(ExecError::Unknown(_)) if mutants::on(Mutant::BlockingCallRepeated) => ticket.rejected(),
                Err(error @ ExecError::Unknown(_)) => unknown = Some(error),
                Err(error) => {
                    ticket.rejected();
                    return Err(error);
                }
            }
        }
    }

    /// Waits until a call is settled. Proposes the call again if the group has lost it. Returns `None` if it was
    /// cancelled.
    ///
    /// # Errors
    /// If this member was removed from its group, or if it is unknown whether the call has run.
    pub async fn end_call(&self, ticket: &Ticket, unit: impl Fn(CallId) -> Unit) -> Result<Option<Pieces>, ExecError> {
        loop {
            match ticket.settled().await {
                CallOutcome::Done(reply) => return Ok(Some(vec![reply])),
                CallOutcome::Cancelled => return Ok(None),
                CallOutcome::Lost => {}
            }
            loop {
                self.check_membership()
                    .map_err(|gone| if ticket.may_have_written() { ExecError::missed() } else { gone })?;
                match self.begin_call(ticket, &unit).await {
                    Ok(CallStart::Done(reply)) => return Ok(Some(reply)),
                    Ok(CallStart::Waiting(_)) => break,
                    Err(error)
                        if ticket.is_missed()
                            || error.is_final()
                            || [ExecError::USERS_CHANGED, ExecError::MOVED].contains(&error) =>
                    {
                        return Err(error);
                    }
                    Err(_) => sleep(PAUSE).await,
                }
            }
        }
    }

    /// Opens an epoch after `seen`, and waits until this member has applied it.
    pub(super) async fn open_epoch(&self, seen: Option<u64>) -> Result<(), ExecError> {
        let calls = self.engine.calls();
        let owner = calls.owner().ok_or_else(ExecError::removed)?;
        let deadline = self.begin()?;
        // One epoch serves all clients that wait for one.
        let _opening = self.within_timeout(self.opening_epoch.lock()).await.ok_or_else(|| self.too_late())?;
        while calls.epoch().is_none_or(|epoch| Some(epoch) == seen) {
            let (epoch, keep) = self.engine.next_epoch();
            let unit = encode_open_unit(owner, epoch, keep);
            let opened = self.write_idempotent(&unit, deadline).await;
            // Opening a second epoch is harmless.
            let applied = async {
                match opened {
                    Ok(_) => Ok(calls.epoch_after(seen, APPLY_TIMEOUT).await),
                    Err(error @ ExecError::NotDone(_)) => Err(error),
                    Err(ExecError::Unknown(_)) => Ok(calls.epoch_after(seen, PAUSE).await),
                }
            };
            tokio::select! {
                biased;
                applied = applied => applied?,
                () = self.overdue_unless(deadline, || self.learns_outcomes()) => return Err(self.too_late()),
            };
        }
        Ok(())
    }

    /// Cancels the calls of disconnected clients until the shard closes.
    pub async fn cancel_calls(&self) {
        let calls = self.engine.calls();
        loop {
            let mut numbers = calls.to_cancel().await;
            let later = numbers.split_off(numbers.len().min(CANCEL_CALLS));
            calls.cancel_later(later);
            if let Some(owner) = calls.owner()
                && self.write(Unit::of_member(encode_cancel_unit(owner, &numbers))).await.is_err()
            {
                calls.cancel_later(numbers);
                sleep(PAUSE).await;
            }
        }
    }

    /// Puts back elements that were popped for disconnected clients, until the shard closes.
    pub async fn undo_pops(&self) {
        loop {
            // The first element that was popped must come first again.
            for call in self.engine.calls().undelivered().await.into_iter().rev() {
                self.undo_pop(&call).await;
            }
        }
    }

    /// Puts popped elements back to where they came from.
    async fn undo_pop(&self, call: &UndeliveredReply) {
        #[cfg(madsim)]
        if mutants::on(Mutant::NothingGivenBack) {
            return;
        }
        for (db, command) in undo_pop(&call.call, &call.reply) {
            let slot =
                lookup_full(&command).ok().and_then(|(row, _)| Some(slot_of(named_keys(row, &command).first()?)));
            loop {
                let owner = self.shards.get().zip(slot).map(|(routes, slot)| routes.of_slot(slot).clone());
                match owner.as_deref().unwrap_or(self).push_back(db, &command).await {
                    Err(error) if error == ExecError::MOVED && !self.group.is_removed() => sleep(PAUSE).await,
                    Err(error) => {
                        break tracing::warn!(%error, "elements popped for a client that has disconnected may be lost");
                    }
                    Ok(()) => break,
                }
            }
        }
    }

    async fn push_back(&self, db: u16, command: &[&[u8]]) -> Result<(), ExecError> {
        let ticket = self.engine.calls().enter(false);
        let admission = || if self.engine.level() >= USERS { Admission::MEMBER } else { Admission::DEFAULT };
        let unit = |id| Unit::of_call(id, Proto::Resp2, &admission(), db, command);
        while let Err(error) = self.begin_call(&ticket, unit).await {
            if ticket.is_missed() || error.is_final() || error == ExecError::MOVED || self.group.is_removed() {
                return Err(error);
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Removes calls that no client waits for: those of the process before this one, and those of members that have
    /// left the group or do not answer. Until they are removed, each of them can still pop an element that no client
    /// receives. A member that was only cut off proposes its calls again, and they queue after all others. Runs until
    /// the shard closes.
    pub async fn sweep_calls(&self) {
        let calls = self.engine.calls();
        let mut silent = BTreeSet::new();
        loop {
            sleep(SWEEP_EVERY).await;
            if self.group.is_removed() {
                calls.end_at(self.engine.level());
                continue;
            }
            self.tidy_feeds();
            if !self.engine.is_informed() {
                continue;
            }
            let (owners, own) = (self.engine.call_owners().unwrap_or_default(), self.engine.own_epoch());
            self.suspend_lost(&mut self.connections.runs.lock(), &owners);
            if let Some(own) = own.filter(|own| own.is_suspended) {
                self.resume_own(own.epoch).await;
            }
            // The first write should not have to open the epoch. A single member needs none, and a tenant may be idle.
            let writes =
                || self.engine.level() >= SCRIPTS && !self.group.is_dependent() && self.group.members().len() > 1;
            if calls.epoch().is_none() && (writes() || own.is_some()) {
                // If it fails, the next sweep tries again.
                let _ = self.open_epoch(None).await;
            }
            silent = self.remove_silent(owners, &silent).await;
            self.release_outcomes().await;
        }
    }

    /// Suspends the blocked clients of members that have disconnected from this leader or restarted. Otherwise the next write
    /// could serve a client that has gone, and its element would be lost. Every write calls this first; it does nothing unless
    /// a connection has begun or ended, or the leader has changed.
    pub(super) fn follow_connections(&self) {
        let seen = &self.connections;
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

    /// Proposes what [`Executor::follow_connections`] describes, and does not wait for the outcome: the next sweep looks again.
    /// Followers only remember which process each epoch belongs to.
    fn suspend_lost(&self, runs: &mut Runs, owners: &[CallOwner]) {
        runs.retain(|id, _| owners.iter().any(|owner| owner.id == *id));
        if owners.is_empty() {
            return;
        }
        let (members, leads) = (self.group.members(), self.group.is_leader());
        for owner in owners {
            let member = members.iter().find(|(_, member, _)| member.incarnation.as_u128() == owner.id);
            let is_lost = if self.engine.calls().owner() == Some(owner.id) {
                !self.engine.calls().has_named(owner.epoch)
            } else if self.connections.has_heard(owner.id) {
                false
            } else {
                let now = member.and_then(|(id, ..)| self.group.connected_run(*id));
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
                let (group, seen) = (self.group.clone(), self.connections.clone());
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

    /// Resumes the calls of this member's clients. Only the process that holds the clients can know that they are there.
    pub(super) async fn resume_own(&self, epoch: u64) {
        let calls = self.engine.calls();
        if let Some(owner) = calls.owner().filter(|_| calls.has_named(epoch)) {
            // If it fails, the next sweep or report tries again.
            let _ = self.write(Unit::of_member(encode_suspend_unit(owner, epoch, false))).await;
        }
    }

    /// The id and the incarnation of each member that may have clients, and whether it responds to this leader.
    pub(crate) async fn responding_members(&self) -> Vec<(MemberId, u128, bool)> {
        let (group, replicas) = (&self.group, self.group.status().await.members);
        let has_replica = |id| replicas.iter().any(|replica| replica.id == id && replica.healthy != Some(false));
        let responds = |id| has_replica(id) || if group.is_dependent() { group.is_alive(id) } else { self.feeds(id) };
        #[cfg(madsim)]
        let responds = |id| if mutants::on(Mutant::SweepsFedMembers) { has_replica(id) } else { responds(id) };
        group.members().into_iter().map(|(id, member, _)| (id, member.incarnation.as_u128(), responds(id))).collect()
    }

    /// Removes the calls of members that were silent in the last sweep too, if this member leads. Returns the silent ones.
    ///
    /// After a pause of this process, no member seems to respond, and there may be another leader.
    async fn remove_silent(&self, owners: Vec<CallOwner>, before: &BTreeSet<u128>) -> BTreeSet<u128> {
        if owners.is_empty() || !self.group.is_leader() {
            return BTreeSet::new();
        }
        let members = self.responding_members().await;
        let member = |owner| members.iter().find(|(_, incarnation, _)| *incarnation == owner);
        let answers =
            |owner| member(owner).is_some_and(|(.., responds)| *responds || self.connections.has_heard(owner));
        let is_silent = |owner: &CallOwner| !answers(owner.id) && (owner.has_calls || member(owner.id).is_none());
        let silent: Vec<_> = owners.into_iter().filter(is_silent).collect();
        if silent.is_empty() || self.barrier::<()>(self.deadline()).await.is_some() {
            return BTreeSet::new();
        }
        for owner in silent.iter().filter(|owner| before.contains(&owner.id)) {
            let removed = self.write_here(encode_close_unit(owner.id, owner.epoch), self.deadline()).await;
            if matches!(removed, Attempt::Done(Ok(_))) && owner.has_calls {
                let member = member(owner.id).map(|(id, ..)| id);
                tracing::info!(member, "removed the blocked clients of a member that does not answer");
            }
        }
        silent.into_iter().map(|owner| owner.id).collect()
    }
}

/// The connections at the last call of [`Executor::follow_connections`].
#[derive(Default)]
pub(super) struct Connections {
    term: AtomicU64,
    changes: AtomicU64,
    /// The last look was impossible, or a proposal failed.
    look_again: AtomicBool,
    runs: Mutex<Runs>,
    /// When members without a connection have last asked for their calls.
    heard: Mutex<BTreeMap<u128, Instant>>,
}

impl Connections {
    /// Records a request that has come through a third member.
    pub(super) fn hear(&self, owner: u128) {
        let mut heard = self.heard.lock();
        heard.retain(|_, at| at.elapsed() < RELAYED_ALIVE);
        heard.insert(owner, Instant::now());
    }

    fn has_heard(&self, owner: u128) -> bool {
        self.heard.lock().get(&owner).is_some_and(|at| at.elapsed() < RELAYED_ALIVE)
    }
}

/// For each member, its epoch and the run of its process that has opened it.
type Runs = BTreeMap<u128, (u64, u128)>;

fn limit(timeout_ms: u64) -> Option<Duration> {
    (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms))
}

/// Returns a command's reply, or any other result as an error.
fn decode(mut reply: Pieces) -> Result<Pieces, CallReply> {
    let first = reply.first_mut().map(std::mem::take).unwrap_or_default();
    match CallReply::decode(first) {
        CallReply::Done(first) => {
            if let Some(place) = reply.first_mut() {
                *place = first;
            }
            Ok(reply)
        }
        other => Err(other),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn replies_of_calls_are_told_apart() {
        let reply = vec![Bytes::from_static(b"$1\r\n"), Bytes::from_static(b"a\r\n")];
        assert_eq!(decode(reply.clone()).unwrap(), reply);
        assert_eq!(
            decode(vec![Bytes::from_static(b"\x01\x05\0\0\0\0\0\0\0")]),
            Err(CallReply::Waiting { timeout_ms: 5 })
        );
        assert_eq!(decode(vec![Bytes::from_static(b"\x02")]), Err(CallReply::Stale));
    }
}
