//! Runs of a pipeline that span shards, so that a change of shard does not cost a round trip.
//!
//! `pipeline-order` says what other clients may see. Under `strict`, the writes of a run are one transaction, and its reads see one
//! instant. Under `key`, each shard runs its commands independently, so only each key keeps its order.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_common::offload::LARGE_BYTES;
use quorate_common::resp::split_replies;
use quorate_keyspace::base::buckets::BUCKET_SLOTS;
use quorate_keyspace::base::hasher::SLOTS;
#[cfg(madsim)]
use quorate_keyspace::base::mutants::{self, Mutant};
use quorate_keyspace::commands::Reach;
use quorate_keyspace::entry::{UnitHead, UnitKind};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_keyspace::spec::{Sharding, flag};
use quorate_keyspace::{ALL_BUCKETS, Setting};
use quorate_raft::GroupId;
use quorate_shard::shard::executor::{ANSWER_BYTES, ExecError, Executor, Unit, WriteReplies};
use quorate_shard::tenant::{CrossShardRequest, Routes};
use smallvec::SmallVec;

use super::routing::{AHEAD, Order, reach_of};
use super::runs::{returns_value, value_bytes};
use super::{READ_COMMANDS, Session};
use crate::dispatch::{Admitted, Class, Permit, Resolved, admit_in};

/// The commits of a transaction. Under `strict`, writes with no more changes of shard are cheaper shard by shard.
pub(super) const TRANSACTION_ROUNDS: usize = 4;
/// The same for reads.
const READ_ROUNDS: usize = 2;
/// If long replies leave room for fewer reads, the rest runs shard by shard. Otherwise most of each round would be wasted.
const FEW_READS: usize = 8;

/// Commands of a run, each with its position.
type Numbered<'a> = Vec<(usize, Permit<'a>)>;

/// Whether a run may include a shard. Otherwise its commands may wait or fail, which must not affect those of other shards.
pub(super) fn is_ready(shard: &Executor, class: Class) -> bool {
    let (engine, group) = (shard.engine(), shard.group());
    let has_room = || engine.has_memory() && !engine.memory().is_eviction_behind();
    (group.is_leader() || group.leader_id().is_some()) && (class == Class::Read || has_room())
}

/// The tenant's `pipeline-order`.
pub(super) fn order_of(routes: &Routes) -> Order {
    let setting = routes.primary().engine().known(|view| view.settings().get(Setting::PipelineOrder));
    if setting == 0 { Order::Strict } else { Order::Key }
}

impl Session {
    /// Like [`Session::run_end`] in a tenant with several shards. Notes in the route whether the run spans shards.
    pub(super) fn sharded_run_end(&mut self, calls: &[Resolved<'_>], class: Class) -> usize {
        let alike = self.within_shard(calls);
        if alike.len() < calls.len().min(AHEAD)
            && let Some((order, end)) = self.span(calls, class)
        {
            if order == Order::Key || end > AHEAD || !self.is_contended() {
                self.route.span = Some(order);
                return end;
            }
            self.route.shard_by_shard = end;
        }
        self.run_end(alike, class)
    }

    /// Counts a strict pipeline until the end of its batch. Returns whether it should do without locks.
    fn is_contended(&mut self) -> bool {
        let contention = &self.shared.pools.contention;
        self.route.strict_pipeline = Some(contention.count());
        self.route.routes.as_ref().is_some_and(|routes| contention.is_high(routes))
    }

    /// The order and the end of a run that spans shards, if there is one that saves time.
    fn span(&self, calls: &[Resolved<'_>], class: Class) -> Option<(Order, usize)> {
        let routes = self.route.routes.as_ref().filter(|_| self.route.shard_by_shard == 0 && !self.redirects())?;
        let (calls, rounds) = match class {
            Class::Write => (calls, TRANSACTION_ROUNDS),
            // Local reads cost no round trip.
            Class::Read if self.read_mode() != ReadMode::Local => {
                (&calls[..calls.len().min(READ_COMMANDS)], READ_ROUNDS)
            }
            _ => return None,
        };
        let calls = &calls[..self.run_end(calls, class)];
        if calls.len() == 1 || routes.level() < SHARED_TRANSACTIONS {
            return None;
        }
        let is_strict = order_of(routes) == Order::Strict;
        #[cfg(madsim)]
        let is_strict = is_strict && !(class == Class::Write && mutants::on(Mutant::StrictRunsInParallel));
        let (mut ready, mut last) = (SmallVec::<[GroupId; 16]>::new(), None);
        let mut admits = |id: GroupId| {
            let is_new = !ready.contains(&id);
            ready.extend(is_new.then_some(id));
            !is_new || routes.group(id).is_some_and(|shard| is_ready(shard, class))
        };
        let (mut end, mut changes, mut bytes) = (0, 0, None);
        for call in calls.iter().map_while(|call| call.as_ref().ok()) {
            let (reach, slots) = reach_of(routes.colocation(), call);
            let first = match reach {
                // A transaction cannot end early, as a run does when its scripts take long.
                _ if is_strict && call.entry.runs_script => break,
                Reach::Slot(slot) => routes.owner(slot),
                Reach::Slots if is_strict => routes.owner(slots[0]),
                _ => break,
            };
            let owners = || slots.iter().map(|slot| routes.owner(*slot));
            let is_cross_shard = owners().any(|owner| owner != first);
            let is_split = matches!(call.entry.meta.sharding, Sharding::Split(..));
            if is_cross_shard && !is_split || !admits(first) || !owners().all(&mut admits) {
                break;
            }
            if class == Class::Write && returns_value(call) {
                // As in `bounded`, which knows the sizes in the first shard only.
                let engine = routes.group(first)?.engine();
                let is_known = !is_cross_shard && !engine.is_fed();
                let size = if is_known {
                    engine.with(|view| value_bytes(engine, view, self.state.db, call))
                } else {
                    ANSWER_BYTES
                };
                if bytes.is_some_and(|bytes| bytes + size > ANSWER_BYTES) {
                    break;
                }
                bytes = Some(bytes.unwrap_or(0) + size);
            }
            let is_change = last.replace(first).is_some_and(|last| last != first);
            changes += usize::from(is_change) + if is_cross_shard { rounds + 1 } else { 0 };
            end += 1;
        }
        let (order, most_changes) = if is_strict { (Order::Strict, rounds) } else { (Order::Key, 0) };
        (end > 1 && changes > most_changes).then_some((order, end))
    }

    /// Runs commands that span shards. Leaves those unanswered that have to be dispatched again.
    pub(super) async fn run_span(&mut self, run: Admitted<'_>, order: Order) {
        let (only_reads, Some(routes)) = (run.first().entry.class == Class::Read, self.route.routes.clone()) else {
            return self.unanswered = run.len();
        };
        if order == Order::Key && !only_reads {
            return self.write_in_parallel(run).await;
        }
        let commands: Vec<_> = run.iter().map(|permit| (self.state.db, permit)).collect();
        let cached = self.begin_cross_shard_reads(&routes, &commands);
        let request = CrossShardRequest {
            head: UnitHead { kind: UnitKind::Batch, proto: self.state.proto, watches: &[] },
            admission: self.state.admission(),
            commands,
            read_mode: only_reads.then(|| self.read_mode()),
            buckets: ALL_BUCKETS,
            client: self.sender(run.iter()),
            needs_memory: false,
        };
        let notices = self.may_notify(Take::Nothing);
        let done = self.socket.meanwhile(notices, routes.run_pipeline(request, order == Order::Strict)).await;
        self.end_cross_shard_reads(cached, done.as_ref().ok().map(|(_, joined)| joined));
        let answered = match done {
            Ok((answered, joined)) => {
                self.answer(vec![joined.reply]).await;
                answered
            }
            Err(error) if error.is_outdated() || matches!(error, ExecError::Unknown(_)) => {
                return self.fail(error, run.len()).await;
            }
            // The refusal may concern only one of the shards.
            Err(_) => 0,
        };
        self.unanswered = run.len() - answered;
        if answered < FEW_READS {
            self.route.shard_by_shard = run.len();
        }
    }

    /// Sends each shard its writes at once. Repeats those that have certainly not run for a passing reason, before any later run.
    async fn write_in_parallel(&mut self, run: Admitted<'_>) {
        let publishes = run.iter().any(|permit| permit.entry.has(flag::MAY_REPLICATE));
        self.state.has_published |= publishes;
        if publishes {
            self.report_own_subscriptions().await;
        }
        let (mut replies, mut left) = (vec![Bytes::new(); run.len()], Numbered::from_iter(run.iter().enumerate()));
        let mut answered = 0;
        while let Some((first_left, _)) = left.first().copied() {
            // Shards defer commands when the replies before them are large. Those replies must not pile up here.
            let mut held_bytes = 0;
            if left.len() < run.len() {
                self.answer(replies[answered..first_left].iter_mut().map(std::mem::take).collect()).await;
                answered = first_left;
                held_bytes = replies.iter().map(Bytes::len).sum();
            }

            let mut parts = match self.shared.groups().routes() {
                Some(routes) => divide(&routes, std::mem::take(&mut left)),
                None => vec![(self.shared.groups().primary().clone(), std::mem::take(&mut left))],
            };
            if held_bytes >= LARGE_BYTES {
                let later = parts.extract_if(.., |(_, calls)| calls.first().is_some_and(|(at, _)| *at != first_left));
                left.extend(later.flat_map(|(_, calls)| calls));
            }

            let commits: Vec<_> =
                parts.iter().map(|(shard, calls)| shard.commit_pipeline(self.unit_of(calls))).collect();
            let (notices, mut refusal) = (self.may_notify(Take::Nothing), None);
            let outcomes = self.socket.meanwhile(notices, join_all(commits)).await;
            for ((_, mut calls), outcome) in parts.into_iter().zip(outcomes) {
                match outcome {
                    Ok(WriteReplies { replies: mut pieces, deferred }) => {
                        left.extend(calls.drain(calls.len().saturating_sub(deferred)..));
                        let whole = if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() };
                        for ((at, _), reply) in calls.iter().zip(split_replies(&whole)) {
                            replies[*at] = whole.slice_ref(reply);
                        }
                    }
                    Err(error) if error.is_outdated() => {
                        refusal = Some(error);
                        left.extend(calls);
                    }
                    Err(error) => {
                        let reply = CmdError::from(error).to_reply();
                        calls.iter().for_each(|(at, _)| replies[*at] = reply.clone());
                    }
                }
            }
            left.sort_unstable_by_key(|(at, _)| *at);
            if let Some(refusal) = refusal {
                self.readmit_each(refusal, &mut left, &mut replies).await;
            }
        }
        self.answer(replies).await;
    }

    fn unit_of(&self, calls: &Numbered<'_>) -> Unit {
        let permits = || calls.iter().map(|(_, permit)| *permit);
        let head = UnitHead { kind: UnitKind::Batch, proto: self.state.proto, watches: &[] };
        Unit::admitted(head, &self.write_admission(permits()), permits().map(|permit| (self.state.db, permit)))
            .sent_by(self.sender(permits()))
    }

    /// Checks refused commands again. Removes those that must not run, and sets their replies.
    async fn readmit_each(&mut self, refusal: ExecError, calls: &mut Numbered<'_>, replies: &mut [Bytes]) {
        let mut verdict = self.readmit(refusal.into()).await;
        if verdict.is_ok() && !self.follow_users() {
            verdict = Err(ExecError::USERS_CHANGED.into());
        }
        calls.retain(|(at, permit)| {
            let (db, user) = (self.state.db, self.state.user.as_deref());
            let Err(error) = verdict.clone().and_then(|()| admit_in(db, user, &[Ok(**permit)]).map(drop)) else {
                return true;
            };
            self.log_denial(db, permit, &permit.entry.full_name);
            replies[*at] = error.to_reply();
            false
        });
    }
}

/// Divides commands with one slot each among their shards.
fn divide<'a>(routes: &Routes, calls: Numbered<'a>) -> Vec<(Arc<Executor>, Numbered<'a>)> {
    let mut parts: Vec<(Arc<Executor>, Numbered<'a>)> = Vec::new();
    // Invariant: the commands on one key are in one part, even if its owner changes meanwhile.
    let mut part_of_bucket = [None; SLOTS / BUCKET_SLOTS as usize];
    for (at, permit) in calls {
        let slot = if let Reach::Slot(slot) = reach_of(routes.colocation(), &permit).0 { slot } else { 0 };
        let part = *part_of_bucket[usize::from(slot / BUCKET_SLOTS)].get_or_insert_with(|| {
            let owner = routes.of_slot(slot);
            parts.iter().position(|(shard, _)| Arc::ptr_eq(shard, owner)).unwrap_or_else(|| {
                parts.push((owner.clone(), Vec::new()));
                parts.len() - 1
            })
        });
        parts[part].1.push((at, permit));
    }
    parts
}
