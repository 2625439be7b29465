//! Runs requests whose keys are in several shards, so that they take effect at one instant.
//!
//! A session calls [`Routes::run`], which divides the request into a *part* for each shard. Reads first try without
//! locks. Everything else becomes a transaction, which this member drives: it locks all shards, lets one of them (the
//! *coordinator*) decide, and then has each run its part.
//!
//! | module | job |
//! |---|---|
//! | `plan` | divides a request into parts, and joins their replies |
//! | `read`, `read_room` | run the parts without the log, within the member's memory |
//! | `commit`, `locked` | run the parts as a transaction: the former takes the locks, and the latter ends them |
//! | `batches` | lets several requests share a transaction |
//! | `recovery` | ends the transactions of members that have died |
//! | `pipeline` | runs the independent commands of a pipeline |
//! | `blocking` | waits for keys of several slots |
//! | `link` | commits the commands of a link |
//! | `rules` | changes the colocation rules |
//! | `loads` | avoids repeated loads of scripts and functions |

mod batches;
mod blocking;
mod commit;
mod link;
mod loads;
mod locked;
mod pipeline;
mod plan;
mod read;
mod read_room;
pub(super) mod recovery;
mod rules;

use std::sync::Arc;

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_keyspace::base::deferred;
use quorate_keyspace::entry::{UnitHead, encode_ping_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::steps::TOO_MUCH_TO_GATHER;
use quorate_keyspace::{Admission, Buckets, CodeLoad, Rejection};
use quorate_raft::{GroupId, Pieces};
use tokio::time::Instant;

use self::batches::CommitRequest;
pub use self::blocking::{Caller, CrossSlotCall};
use self::commit::{Attempt, Ended, Locking, RELOCATE, Transaction};
pub use self::link::{LinkCommands, LinkOutcome};
pub(crate) use self::locked::{Locked, LockedShard};
use self::plan::Plan;
use self::read::{Instants, PartsRead};
pub use self::rules::RuleChange;
use super::read_view::ReadView;
use super::router::{Router, Routes};
use crate::shard::executor::{BUDGET_PAUSES, ExecError, Permitted, Refusal, Unit};

/// Commands of a client that need several shards. They form one transaction, whatever the kind in `head`.
pub struct CrossShardRequest<'a, P> {
    /// The protocol version and the watched keys.
    pub head: UnitHead<'a>,
    /// The user who runs the commands.
    pub admission: Admission<'a>,
    /// The commands, each with its database.
    pub commands: Vec<(u16, P)>,
    /// `None` if the commands need the log. Local reads would not see one instant, so they are linearizable too.
    pub read_mode: Option<ReadMode>,
    /// The view on which the commands run, if they only read, and have a listing or belong to a query.
    pub view: Option<&'a ReadView>,
    /// Commands that read a whole database cover only the shards with these buckets.
    pub buckets: Buckets,
    /// See [`Unit::sent_by`].
    pub client: Option<u64>,
    /// Whether a shard without memory must reject the request.
    pub needs_memory: bool,
}

/// The outcome of [`CrossShardRequest`].
pub struct CrossShardReply {
    /// The reply to a transaction of the commands.
    pub reply: Bytes,
    /// If the commands have run without the log: the revision that each shard has shown.
    pub revisions: Vec<(GroupId, u64)>,
    /// One shard has read the keys of others, so their changes may not invalidate what the client caches.
    pub has_gathered: bool,
}

impl Routes {
    /// Runs commands on several shards, at one instant.
    ///
    /// # Errors
    /// Like [`Executor::commit`](crate::shard::executor::Executor::commit). After [`ExecError::MOVED`], get the routes
    /// again.
    pub async fn run<'a, P: Permitted<'a>>(
        &self,
        request: CrossShardRequest<'a, P>,
    ) -> Result<CrossShardReply, ExecError> {
        let load = match &request.commands[..] {
            [(_db, only)] if request.head.watches.is_empty() => CodeLoad::of(only.args()),
            _ => None,
        };

        // Other loads of the same code wait while this guard exists.
        let mut _first_load = None;
        if let Some(load) = load {
            _first_load = self.begin_load(load.source()).await;

            // Boxed, to keep the future of other requests small.
            if let Some(reply) = Box::pin(self.reply_to_repeated_load(&load, &request.admission)).await? {
                // The caller expects the reply to a transaction, which is an array.
                let reply = Bytes::from([b"*1\r\n", &reply[..]].concat());
                return Ok(CrossShardReply { reply, revisions: Vec::new(), has_gathered: false });
            }
        }

        self.plan_and_run(request).await
    }

    async fn plan_and_run<'a, P: Permitted<'a>>(
        &self,
        mut request: CrossShardRequest<'a, P>,
    ) -> Result<CrossShardReply, ExecError> {
        let plan = self.plan_within_memory(&mut request).map_err(not_done)?;

        // Reads try without locks first, and fall through if their keys keep changing.
        let instants = match request.view {
            Some(view) => Some(Instants::Of(view, request.buckets)),
            None => plan.may_read().then_some(Instants::One(request.buckets)),
        };
        if let Some((mode, instants)) = request.read_mode.zip(instants)
            && let Some(PartsRead { results, room }) = plan.read(mode, instants).await?
        {
            let revisions = plan.revisions(&results);
            let replies: Vec<Bytes> = results.into_iter().map(|result| result.replies).collect();
            let reply = room.attach_to(plan.join(&replies));
            return Ok(CrossShardReply { reply, revisions, has_gathered: false });
        }

        // Busy tenants take turns at the log (`shard/log_share.rs`).
        let primary = self.primary();
        let _log_turn = primary.log_turn(plan.bytes(), primary.deadline()).await;

        let has_gathered = plan.reads_remotely;
        let plan_again = || Plan::of(self, &request).map_err(not_done);
        let reply = self.commit_plan(plan, request.client, plan_again).await?;
        Ok(CrossShardReply { reply, revisions: Vec::new(), has_gathered })
    }

    /// Plans a request, unless it needs memory that its shards or its tenant lack.
    fn plan_within_memory<'a, P: Permitted<'a>>(
        &self,
        request: &mut CrossShardRequest<'a, P>,
    ) -> Result<Plan, CmdError> {
        let mut plan = Plan::of(self, request)?;

        let may_write = request.read_mode.is_none();
        if may_write && let Some(full) = plan.parts.iter().find(|part| !part.shard.engine().has_memory()) {
            if request.needs_memory {
                return Err(full.shard.engine().memory().out_of_memory());
            }

            // Only its run shows whether a script needs memory. The parts contain the admission, so they must be
            // encoded again.
            request.admission.has_no_memory = true;
            plan = Plan::of(self, request)?;
        }

        // Each shard checks only its own part against the room of the whole tenant, so the sum is checked here.
        if request.needs_memory
            && !plan.reads_remotely
            && let Some(first) = plan.parts.first()
            && !first.shard.engine().memory().is_below_ceiling_with(plan.bytes() as u64)
        {
            return Err(CmdError::OVER_QUOTA);
        }
        Ok(plan)
    }

    /// Commits a plan, and returns the reply. Tries again while a later entry may have the memory for it, or another
    /// shard would be a better coordinator.
    async fn commit_plan(
        &self,
        plan: Plan,
        client: Option<u64>,
        plan_again: impl Fn() -> Result<Plan, ExecError>,
    ) -> Result<Bytes, ExecError> {
        // To *relocate* is to choose another coordinator. The first relocation may follow an estimate. After it, each
        // shard can still turn out to have larger values.
        let mut relocations_left = 1 + plan.parts.len();
        let mut has_fallen_back = false;
        let mut plan = Arc::new(plan);
        let began = Instant::now();
        let mut budget_pauses = BUDGET_PAUSES;

        loop {
            let reply = match self.commit(CommitRequest { plan: plan.clone(), client }).await? {
                Ended::Committed(replies) => plan.join(&replies.into_iter().collect::<Result<Vec<_>, _>>()?),
                Ended::Refused(reply) => reply,
            };

            if deferred::is_over_budget(&reply)
                && self.primary().wait_for_larger_budget(began, &mut budget_pauses).await
            {
                continue;
            }

            let may_fall_back = plan.is_anchored && !has_fallen_back;
            if reply == RELOCATE {
                relocations_left -= 1;
            } else if may_fall_back && CmdError::of_reply(&reply) == Some(TOO_MUCH_TO_GATHER) {
                // The transaction has changed nothing. Its result may be the largest value, and belong to the shard
                // with the lowest id. Without the known sizes, that shard coordinates the last attempt.
                for slots in plan.parts.iter().filter_map(|part| part.slots.as_ref()) {
                    self.large_slots.forget(slots);
                }
                relocations_left = 0;
                has_fallen_back = true;
            } else {
                return Ok(reply);
            }

            let mut next = plan_again()?;
            next.may_relocate &= relocations_left > 0;
            plan = Arc::new(next);
        }
    }

    /// Locks all shards, so that the tenant's keys and metadata stay as they are. The locks live twice as long as
    /// others, and each of the caller's earlier `failures` doubles that again.
    pub(crate) async fn freeze(&self, failures: u32) -> Result<Locked, ExecError> {
        let parts = plan::everywhere(self, &encode_ping_unit());
        let mut attempt = Attempt { doublings: 1 + failures, ..Attempt::default() };
        match Transaction::new(self, &parts).lock(&mut attempt, self.primary().deadline()).await? {
            Locking::Held(locked) => Ok(locked),
            Locking::Refused(_) => Err(ExecError::unavailable("A shard has refused its lock")),
        }
    }
}

impl Router {
    /// Commits a unit that changes the users, the settings or the link, in all shards at once. Returns its reply.
    ///
    /// # Errors
    /// Like [`Executor::commit`](crate::shard::executor::Executor::commit).
    pub async fn change_metadata(&self, unit: Bytes) -> Result<Pieces, ExecError> {
        self.through_moves(|| async {
            match self.routes() {
                None => self.primary().commit(Unit::of_member(unit.clone())).await,
                // Boxed, to keep the future of every session small.
                Some(routes) => Box::pin(commit_everywhere(&routes, &unit)).await,
            }
        })
        .await
    }
}

/// Runs a unit in all shards that have the metadata, as one transaction.
async fn commit_everywhere(routes: &Routes, unit: &Bytes) -> Result<Pieces, ExecError> {
    let parts = plan::everywhere(routes, unit);
    let ended = Transaction::new(routes, &parts).run(routes.primary().deadline()).await?;
    common_reply(ended)
}

/// The reply of a transaction whose parts should all reply alike. An error of any part takes precedence.
fn common_reply(ended: Ended) -> Result<Pieces, ExecError> {
    let replies = match ended {
        Ended::Committed(replies) => replies.into_iter().collect::<Result<Vec<_>, _>>()?,
        Ended::Refused(reply) => return Err(error_of_refusal(&reply)),
    };

    let reply = plan::first_error_or_reply(&replies);
    match Rejection::of(reply) {
        Some(rejection) => Err(rejection.into()),
        None => Ok(vec![reply.clone()]),
    }
}

/// The error of a transaction whose lock a shard has refused with this reply.
fn error_of_refusal(reply: &Bytes) -> ExecError {
    let as_text = || CmdError::new(String::from_utf8_lossy(reply.trim_ascii_end()));
    let error = CmdError::of_reply(reply).unwrap_or_else(as_text);
    ExecError::NotDone(Refusal::of(&error))
}

/// The error of a request that has not run, and whose client gets `error` unchanged.
fn not_done(error: CmdError) -> ExecError {
    ExecError::NotDone(Refusal::Forwarded(error.text().to_owned()))
}
