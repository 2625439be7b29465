//! Runs a span of writes under `pipeline-order key`: each shard gets its commands as one unit, and all units are under
//! way at once.
//!
//! The shards succeed and fail independently, so the answered commands need not be the first ones of the run.
//! `batch.rs` can dispatch only the end of a run again. So this file repeats commands itself, in *rounds*, until each
//! has a reply.
//!
//! The first command without a reply is the *gap*: the replies behind it must wait, because replies leave in order.
//!
//! Invariant: in each round, the commands on one key are in one unit, in their order. A shard runs the first commands
//! of its unit and defers the rest, so no command overtakes an earlier one on its key.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_common::hub::Take;
use quorate_common::metrics::Metrics;
use quorate_common::offload::LARGE_BYTES;
use quorate_common::resp::split_replies;
use quorate_keyspace::base::buckets::BUCKET_SLOTS;
use quorate_keyspace::base::hasher::SLOTS;
use quorate_keyspace::commands::Reach;
use quorate_keyspace::entry::{UnitHead, UnitKind};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;
use quorate_shard::shard::executor::{CommitPolicy, ExecError, Executor, Unit, WriteReplies};
use quorate_shard::tenant::Routes;

use crate::dispatch::{Admitted, Permit, admit_in};
use crate::session::Session;
use crate::session::routing::reach_of;

/// A command, and its position in the run.
#[derive(Clone, Copy)]
struct Numbered<'a> {
    at: usize,
    permit: Permit<'a>,
}

/// The commands that go to one shard in a round, in their order.
struct ShardPart<'a> {
    shard: Arc<Executor>,
    calls: Vec<Numbered<'a>>,
}

/// How far a run has got.
struct Writes<'a> {
    /// The commands that have not run. Between two rounds, they are in their order.
    left: Vec<Numbered<'a>>,
    /// The reply to each command of the run. It is empty before the command has run, and after the reply has gone to
    /// the output.
    replies: Vec<Bytes>,
}

impl<'a> Writes<'a> {
    /// Records the outcome of one shard's unit. Returns its error if the commands must be checked again before the next
    /// round.
    fn record(&mut self, mut calls: Vec<Numbered<'a>>, outcome: Result<WriteReplies, ExecError>) -> Option<ExecError> {
        match outcome {
            Ok(WriteReplies { replies: mut pieces, deferred }) => {
                let first_deferred = calls.len().saturating_sub(deferred);
                self.left.extend(calls.drain(first_deferred..));

                let joined = if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() };
                for (call, reply) in calls.iter().zip(split_replies(&joined)) {
                    debug_assert!(self.replies[call.at].is_empty(), "invariant: each write of a run gets one reply");
                    self.replies[call.at] = joined.slice_ref(reply);
                }
                None
            }
            // The keys have moved or the user has changed, so the unit has certainly not run.
            Err(error) if error.is_outdated() => {
                self.left.extend(calls);
                Some(error)
            }
            Err(error) => {
                let reply = CmdError::from(error).to_reply();
                for call in &calls {
                    self.replies[call.at] = reply.clone();
                }
                None
            }
        }
    }
}

impl Session {
    /// Runs and answers all commands of a run, each of which has one slot.
    pub(super) async fn write_in_parallel(&mut self, run: Admitted<'_>) {
        // A script can publish. The number of receivers that it gets must include the client's own subscriptions.
        let publishes = run.iter().any(|permit| permit.entry.has(flag::MAY_REPLICATE));
        self.state.has_published |= publishes;
        if publishes {
            self.report_own_subscriptions().await;
        }

        let mut writes = Writes {
            left: run.iter().enumerate().map(|(at, permit)| Numbered { at, permit }).collect(),
            replies: vec![Bytes::new(); run.len()],
        };
        // The replies before this position have gone to the output.
        let mut answered = 0;

        while let Some(first_left) = writes.left.first().map(|call| call.at) {
            // Shards defer commands when the replies before them are large. Large replies must not pile up here, so the
            // session now sends all replies before the first command that has not run.
            let mut held_bytes = 0;
            let has_replies = writes.left.len() < run.len();
            if has_replies {
                let due = writes.replies[answered..first_left].iter_mut().map(std::mem::take).collect();
                self.answer(due).await;
                answered = first_left;
                held_bytes = writes.replies.iter().map(Bytes::len).sum();
            }

            // If the replies behind the gap are large, only the shard that can close the gap may add more.
            let mut parts = self.divide_among_shards(std::mem::take(&mut writes.left));
            if held_bytes >= LARGE_BYTES {
                let waiting = parts.extract_if(.., |part| part.calls.first().is_some_and(|call| call.at != first_left));
                writes.left.extend(waiting.flat_map(|part| part.calls));
            }

            let commits: Vec<_> = parts
                .iter()
                .map(|part| part.shard.commit_with(self.unit_of_part(&part.calls), CommitPolicy::Resend))
                .collect();
            let notices = self.may_notify(Take::Nothing);
            let outcomes = self.socket.meanwhile(notices, join_all(commits)).await;

            let mut last_refusal = None;
            for (part, outcome) in parts.into_iter().zip(outcomes) {
                if let Some(refusal) = writes.record(part.calls, outcome.into_result()) {
                    last_refusal = Some(refusal);
                }
            }
            if !writes.left.is_empty() {
                self.check_memory_again(&mut writes).await;
            }
            writes.left.sort_unstable_by_key(|call| call.at);

            if let Some(refusal) = last_refusal {
                self.readmit_each(refusal, &mut writes).await;
            }
        }

        self.answer(writes.replies).await;
    }

    /// Waits for eviction before the next round, and rejects the commands that need memory in a shard that has none
    /// left.
    async fn check_memory_again(&mut self, writes: &mut Writes<'_>) {
        for ShardPart { shard, calls } in self.divide_among_shards(std::mem::take(&mut writes.left)) {
            if shard.engine().memory().is_eviction_behind() {
                shard.await_room(Metrics::is_eviction_behind).await;
            }

            let is_full = shard.engine().memory().is_memory_used_up();
            for call in calls {
                if is_full && self.flags_of(call.permit) & flag::DENYOOM != 0 {
                    writes.replies[call.at] = shard.engine().memory().out_of_memory().to_reply();
                } else {
                    writes.left.push(call);
                }
            }
        }
    }

    /// Divides commands by the latest routes, because keys may have moved since the last round.
    fn divide_among_shards<'a>(&self, calls: Vec<Numbered<'a>>) -> Vec<ShardPart<'a>> {
        let router = self.shared.groups();
        match router.routes() {
            Some(routes) => divide(&routes, calls),
            // The tenant has shrunk to one shard.
            None => vec![ShardPart { shard: router.primary().clone(), calls }],
        }
    }

    /// Encodes the commands of one shard.
    fn unit_of_part(&self, calls: &[Numbered<'_>]) -> Unit {
        debug_assert!(
            calls.is_sorted_by(|one, next| one.at < next.at),
            "invariant: a unit has its commands once each, in the order of their pipeline"
        );

        let permits = || calls.iter().map(|call| call.permit);
        let head = UnitHead { kind: UnitKind::Batch, proto: self.state.proto, watches: &[] };
        Unit::admitted(head, &self.write_admission(permits()), permits().map(|permit| (self.state.db, permit)))
            .sent_by(self.sender(permits()))
    }

    /// Waits for newer routes or users, and checks the remaining commands again. A command that must not run gets its
    /// error as a reply. `refusal` is the error of a shard that has rejected its unit because the keys have moved,
    /// the user has changed, or a pause has begun.
    async fn readmit_each(&mut self, refusal: ExecError, writes: &mut Writes<'_>) {
        // If the wait fails or the login is revoked, all commands get that error.
        let mut verdict = self.readmit(refusal.into()).await;
        if verdict.is_ok() && !self.unpaused(true).await {
            verdict = Err(ExecError::PAUSED.into());
        }
        if verdict.is_ok() && !self.follow_users() {
            verdict = Err(ExecError::USERS_CHANGED.into());
        }

        let db = self.state.db;
        let user = self.state.user.as_deref();
        writes.left.retain(|Numbered { at, permit }| {
            let checked = verdict.clone().and_then(|()| admit_in(db, user, &[Ok(**permit)]).map(drop));
            let Err(error) = checked else { return true };

            // This adds to ACL LOG only if the user lacks the permission, and ignores other errors.
            self.log_denial(db, permit, &permit.entry.full_name);
            writes.replies[*at] = error.to_reply();
            false
        });
    }
}

/// Divides commands with one slot each among their shards.
fn divide<'a>(routes: &Routes, calls: Vec<Numbered<'a>>) -> Vec<ShardPart<'a>> {
    let mut parts = Vec::new();

    // The owner of a bucket can change during this loop. It is looked up once, so that the commands on one key stay
    // together.
    let mut part_of_bucket = [None; SLOTS / BUCKET_SLOTS as usize];
    for call in calls {
        let slot = match reach_of(routes.colocation(), &call.permit).0 {
            Reach::Slot(slot) => slot,
            // New colocation rules have given it several slots. Any shard will do, because it rejects keys that it does
            // not own.
            _ => 0,
        };

        let bucket = usize::from(slot / BUCKET_SLOTS);
        let part = *part_of_bucket[bucket].get_or_insert_with(|| find_or_add_part(&mut parts, routes.of_slot(slot)));
        parts[part].calls.push(call);
    }
    parts
}

/// Returns the position of a shard's part.
fn find_or_add_part(parts: &mut Vec<ShardPart<'_>>, shard: &Arc<Executor>) -> usize {
    if let Some(at) = parts.iter().position(|part| Arc::ptr_eq(&part.shard, shard)) {
        return at;
    }

    parts.push(ShardPart { shard: shard.clone(), calls: Vec::new() });
    parts.len() - 1
}
