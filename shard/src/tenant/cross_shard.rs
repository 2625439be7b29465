//! Requests whose keys are in several shards.
//!
//! `plan` divides a request into a part for each shard, and joins their replies. `read` runs the parts without the log,
//! and `commit` runs them as a transaction, which `batches` lets several requests share. `pipeline` does both for the
//! commands of a pipeline. `recovery` ends the transactions of members that have died. `blocking` waits for keys of
//! several slots. `link` sends the commands of a link. `rules` changes the colocation rules. `loads` avoids repeated
//! loads of scripts and functions.

mod batches;
mod blocking;
mod commit;
mod link;
mod loads;
mod pipeline;
mod plan;
mod read;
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
pub(crate) use self::commit::Locked;
use self::commit::{Attempt, Ended, Locking, RELOCATE, Transaction};
pub use self::link::{LinkCommands, LinkOutcome};
use self::plan::Plan;
pub use self::rules::RuleChange;
use super::router::{Router, Routes};
use crate::shard::executor::{BUDGET_PAUSES, ExecError, Permitted, Refusal, Unit};

/// Commands of a client that need several shards. They form one transaction, whatever the kind in `head`.
pub struct CrossShardRequest<'a, P> {
    /// The protocol version and the watched keys.
    pub head: UnitHead<'a>,
    /// Who runs them.
    pub admission: Admission<'a>,
    /// Each with its database.
    pub commands: Vec<(u16, P)>,
    /// `None` if they need the log. Local reads would not see one instant, so they use the lease too.
    pub read_mode: Option<ReadMode>,
    /// Commands that read a whole database cover only the shards with these buckets.
    pub buckets: Buckets,
    /// See [`Unit::sent_by`].
    pub client: Option<u64>,
    /// Whether a shard without memory must refuse them.
    pub needs_memory: bool,
}

/// The outcome of [`CrossShardRequest`].
pub struct CrossShardReply {
    /// The reply to a transaction of the commands.
    pub reply: Bytes,
    /// If they have run without the log: the revision that each shard has shown.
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
            [(_, only)] if request.head.watches.is_empty() => CodeLoad::of(only.args()),
            _ => None,
        };

        let mut _first_load = None;
        if let Some(load) = load {
            _first_load = self.begin_load(load.source()).await;
            // Boxed, to keep the future of other requests small.
            if let Some(reply) = Box::pin(self.reply_to_repeated_load(&load, &request.admission)).await? {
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
        let refused = |error: CmdError| ExecError::NotDone(Refusal::Forwarded(error.text().to_owned()));
        let mut plan = Plan::of(self, &request).map_err(refused)?;
        if request.read_mode.is_none()
            && let Some(full) = plan.parts.iter().find(|part| !part.shard.engine().has_memory())
        {
            if request.needs_memory {
                return Err(refused(full.shard.engine().memory().out_of_memory()));
            }
            // Only its run shows whether a script needs memory.
            request.admission.has_no_memory = true;
            plan = Plan::of(self, &request).map_err(refused)?;
        }
        // Each shard checks only its own part against the room of the whole tenant.
        let bytes = plan.parts.iter().map(|part| part.unit.len() as u64).sum();
        let fits = || plan.parts.first().is_none_or(|part| part.shard.engine().memory().is_below_ceiling_with(bytes));
        if request.needs_memory && !plan.reads_remotely && !fits() {
            return Err(refused(CmdError::OVER_QUOTA));
        }
        if let Some(mode) = request.read_mode.filter(|_| plan.may_read())
            && let Some(read) = plan.read(mode, request.buckets).await?
        {
            let revisions = plan.revisions(&read);
            let replies: Vec<Bytes> = read.into_iter().map(|result| result.replies).collect();
            return Ok(CrossShardReply { reply: plan.join(&replies), revisions, has_gathered: false });
        }
        let (has_gathered, primary) = (plan.reads_remotely, self.primary());
        let _log_turn = primary.log_turn(bytes as usize, primary.deadline()).await;
        let reply = self.commit_plan(plan, request.client, || Plan::of(self, &request).map_err(refused)).await?;
        Ok(CrossShardReply { reply, revisions: Vec::new(), has_gathered })
    }

    /// Returns the reply. Plans again while another shard would be a better coordinator, or a later entry may have the
    /// memory for it.
    async fn commit_plan(
        &self,
        plan: Plan,
        client: Option<u64>,
        plan_again: impl Fn() -> Result<Plan, ExecError>,
    ) -> Result<Bytes, ExecError> {
        // The first relocation may follow an estimate. After it, each shard can still turn out to have larger values.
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

            if reply == RELOCATE {
                relocations_left -= 1;
            } else if plan.is_anchored && !has_fallen_back && CmdError::of_reply(&reply) == Some(TOO_MUCH_TO_GATHER) {
                // It has changed nothing. Its result may be the largest value, and belong to the first shard.
                plan.parts.iter().flat_map(|part| &part.slots).for_each(|slots| self.large_slots.forget(slots));
                (relocations_left, has_fallen_back) = (0, true);
            } else {
                return Ok(reply);
            }

            let mut next = plan_again()?;
            next.may_relocate &= relocations_left > 0;
            plan = Arc::new(next);
        }
    }

    /// Keeps all keys and the metadata of the tenant as they are, for twice the lifetime of other locks at most. Each
    /// of the caller's `failures` doubles that.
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

async fn commit_everywhere(routes: &Routes, unit: &Bytes) -> Result<Pieces, ExecError> {
    let parts = plan::everywhere(routes, unit);
    reply_of(Transaction::new(routes, &parts).run(routes.primary().deadline()).await?)
}

/// The reply of a transaction whose parts should all reply alike.
fn reply_of(ended: Ended) -> Result<Pieces, ExecError> {
    match ended {
        Ended::Committed(replies) => {
            let replies = replies.into_iter().collect::<Result<Vec<_>, _>>()?;
            let reply = plan::first_error_or_reply(&replies);
            Rejection::of(reply).map_or_else(|| Ok(vec![reply.clone()]), |rejection| Err(rejection.into()))
        }
        Ended::Refused(reply) => {
            let other = || CmdError::new(String::from_utf8_lossy(reply.trim_ascii_end()));
            Err(ExecError::NotDone(Refusal::of(&CmdError::of_reply(&reply).unwrap_or_else(other))))
        }
    }
}
