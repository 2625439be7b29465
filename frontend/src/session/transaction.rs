//! MULTI, EXEC, DISCARD, WATCH, UNWATCH.
//!
//! A transaction is one unit and therefore part of one log entry: it is applied completely or not at all, without other
//! commands in between. WATCH stores the revisions of keys, and has the shards mark those that are missing. Both are
//! checked when the transaction is applied, so a change of the leader does not matter. The conditions of EXEC join the
//! watched keys. A read-only transaction runs under the shared lock, without the log. Only such a transaction can have
//! search queries (`queued_queries.rs`).

use std::time::Duration;

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::hub::{Kind, Take};
use quorate_common::resp::split_array;
use quorate_keyspace::ALL_BUCKETS;
use quorate_keyspace::acl::Denial;
use quorate_keyspace::args::Args;
use quorate_keyspace::discarded_by_shard;
use quorate_keyspace::entry::{UnitHead, UnitKind, Watch, encode_admitted_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::{CHARGED_READS, REVISIONS, required_version};
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::spec::{Sharding, flag};
use quorate_raft::Pieces;
use quorate_shard::shard::executor::{ExecError, Refusal, Unit};
use quorate_shard::tenant::{HeldMarks, ReadView};
use tokio::time::Instant;

use super::effort::steps_of_handler;
use super::gate::MAY_CHANGE;
use super::idempotency::sets_key;
use super::queued_queries::{check_queries, runs_first};
use super::routing::Target;
use super::{CLOSING, FLUSH_BYTES, Session};
use crate::connection::state::{IdempotencyKey, Multi, Queued, ReplyMode, Watches};
use crate::context::LOADING;
use crate::dispatch::{Admitted, Class, Permit, Resolved, SessionOp, admit_in, slices};
use crate::server::conditions::{self, Parsed};
use crate::server::{catalog, idempotency_key};

/// The revision of keys watched while the data is loading. No key ever has it, so EXEC returns null and the client
/// retries.
const UNKNOWN_REVISION: u64 = u64::MAX;
/// Number of keys that WATCH reads at a time, so that others need not wait for many.
const WATCH_KEYS: usize = 4096;
/// As in Redis, which allows SUBSCRIBE.
const SSUBSCRIBE_IN_MULTI: CmdError = CmdError::fixed("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client");
/// In [`Session::try_reads`], the replies may take one of this many parts of the free memory. An entry's budget allows
/// as much.
const REPLY_PARTS: u64 = 6;
const READS_TOO_LARGE: CmdError = CmdError::fixed(
    "OOM the replies to the reads of this transaction exceed the available memory (reply-memory-limit, memory-limit); nothing \
     was changed. Try again later, or read less data",
);
const MISSING_REPLY: &[u8] = b"-ERR a reply is missing\r\n";
const INVALID_CONDITION: CmdError = CmdError::fixed(
    "ERR invalid check condition syntax: use IFEQ key value, IFNE key value, IFREV key revision, NX key or XX key",
);

/// The reply to an EXEC whose own arguments are refused.
fn discarded_because(error: CmdError) -> CmdError {
    CmdError::new(format!("EXECABORT Transaction discarded because of: {}", error.reason()))
}

/// The reply to a queued command if its user is no longer permitted to run it at EXEC.
fn denied_since(denial: Option<Denial>) -> CmdError {
    let reason = match denial {
        Some(Denial::Key(_)) => "no permission to touch the specified keys",
        Some(Denial::Channel(_)) => "no permission to access one of the channels used as arguments",
        Some(Denial::Database(_)) => "no permission to access the database",
        Some(Denial::Command) | None => "no permission to execute the command or subcommand",
    };
    CmdError::new(format!(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no \
         longer allowed for the following reason: {reason}"
    ))
}

impl Session {
    /// Queues a command for EXEC.
    pub(super) fn queue(&mut self, call: Admitted<'_>) {
        if self.sends_away(call) {
            return;
        }
        let permit = call.first();
        let command = permit.request;
        let entry = permit.entry;
        let flags = self.flags_of(permit);
        if sets_key(command) {
            // It belongs to this transaction. Many libraries cannot send a command before MULTI.
            let key = idempotency_key(&command[2], self.shared.level());
            self.state.idempotency_key = Some(key.unwrap_or(IdempotencyKey::Refused));
        }
        if let Some(multi) = &mut self.state.multi {
            multi.bytes += command.wire_bytes();
            self.queued_steps += steps_of_handler(entry);
            multi.queued.push(Queued { db: multi.db, flags, command: command.clone() });
            // SELECT affects the following queued commands; EXEC reports whether it is valid.
            if entry.session_op() == Some(SessionOp::Select)
                && let Ok(db) = super::ops::parse_db(&command[1], self.shared.databases())
            {
                multi.db = db;
            }
        }
        self.out.simple("QUEUED");
    }

    pub(super) fn multi(&mut self) -> Result<(), CmdError> {
        if self.state.multi.is_some() {
            return Err(CmdError::fixed("ERR MULTI calls can not be nested"));
        }
        self.queued_steps = 0;
        self.state.multi = Some(Multi { db: self.state.db, ..Multi::default() });
        self.queue_memory = Default::default();
        self.out.ok();
        Ok(())
    }

    pub(super) fn discard(&mut self) -> Result<(), CmdError> {
        if self.state.multi.take().is_none() {
            return Err(CmdError::fixed("ERR DISCARD without MULTI"));
        }
        self.state.watches = Watches::default();
        self.out.ok();
        Ok(())
    }

    pub(super) async fn watch(&mut self, keys: &[Bytes]) -> Result<(), CmdError> {
        if self.state.multi.is_some() {
            return Err(CmdError::fixed("ERR WATCH inside MULTI is not allowed"));
        }
        let db = self.state.db;
        let mode = self.read_mode();
        let mut found = Vec::new();
        let mut marks = HeldMarks::default();
        for keys in keys.chunks(WATCH_KEYS) {
            let fresh = keys.iter().filter(|key| !self.state.watches.contains(db, key));
            // Copy the keys, because slices would keep the whole request in memory.
            let fresh: Vec<(u16, Bytes)> = fresh.map(|key| (db, Bytes::copy_from_slice(key))).collect();
            let revisions = if self.shared.is_loaded() && !fresh.is_empty() {
                let notices = self.may_notify(Take::All);
                // Boxed, to keep the future of every session small.
                let watching = Box::pin(self.shared.groups().watch(&fresh, mode, &mut marks));
                self.socket.meanwhile(notices, watching).await?
            } else {
                vec![UNKNOWN_REVISION; fresh.len()]
            };
            found.extend(fresh.into_iter().zip(revisions));
        }
        for ((db, key), revision) in found {
            self.state.watches.add(db, key, revision);
        }
        self.state.watches.marks.append(marks);
        self.out.ok();
        Ok(())
    }

    /// EXEC. It always ends the transaction.
    pub(super) async fn exec(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        let Some(multi) = self.state.multi.take() else {
            return Err(CmdError::fixed("ERR EXEC without MULTI"));
        };
        let (mut watches, _marks) = std::mem::take(&mut self.state.watches).into_list();
        let has_conditions = permit.request.len() > 1;
        if has_conditions {
            watches.extend(self.conditions_of(permit).map_err(discarded_because)?);
        }
        if multi.broken {
            return Err(CmdError::fixed("EXECABORT Transaction discarded because of previous errors."));
        }
        if multi.queued.is_empty() && !self.shared.is_loaded() {
            self.out.array(0);
            return Ok(());
        }
        while let Err(error) = self.run_transaction(&multi, &watches).await {
            self.readmit(error).await?;
            let may_change = multi.queued.iter().any(|queued| queued.flags & MAY_CHANGE != 0);
            if !Box::pin(self.unpaused(may_change)).await || !self.follow_users() {
                break;
            }
            if has_conditions {
                // The user may have lost the permission for their keys.
                admit_in(self.state.db, self.state.user.as_deref(), &[Ok(*permit)]).map_err(discarded_because)?;
            }
        }
        Ok(())
    }

    /// The conditions of an EXEC. They concern the database in which the transaction has begun.
    fn conditions_of(&self, exec: Permit<'_>) -> Result<Vec<Watch>, CmdError> {
        let request = slices(exec.request);
        let parsed = conditions::parse(&request).ok_or(INVALID_CONDITION)?;
        if !self.shared.is_loaded() {
            return Err(LOADING);
        }
        if self.shared.level() < REVISIONS {
            let version = required_version(REVISIONS);
            return Err(CmdError::new(format!("ERR conditions need version {version} on all members")));
        }

        let as_watch = |one: Parsed<'_>| Watch::of_condition(self.state.db, request[one.key_at], one.condition);
        Ok(parsed.into_iter().map(as_watch).collect())
    }

    /// The rules may have changed since a command was queued.
    fn admit_queued<'c>(&self, db: u16, call: &'c Resolved<'c>) -> Result<Admitted<'c>, CmdError> {
        let admitted = admit_in(db, self.state.user.as_deref(), std::slice::from_ref(call))
            .map_err(|_| denied_since(call.as_ref().ok().and_then(|call| self.log_denial(db, call, "exec"))))?;
        match admitted.first().entry.session_op() {
            Some(SessionOp::Subscribe(Kind::ShardChannel)) => Err(SSUBSCRIBE_IN_MULTI),
            _ => Ok(admitted),
        }
    }

    /// Checks the permissions again, and runs the queued commands. On an error, none has run or replied.
    async fn run_transaction(&mut self, multi: &Multi, watches: &[Watch]) -> Result<(), CmdError> {
        let level = self.shared.level();
        let calls: Vec<Resolved<'_>> =
            multi.queued.iter().map(|queued| catalog().call(&queued.command, level)).collect();
        check_queries(&calls)?;

        let steps: Vec<ExecCommand<'_>> = multi
            .queued
            .iter()
            .zip(&calls)
            .map(|(queued, call)| ExecCommand {
                db: queued.db,
                resolved: call,
                call: self.admit_queued(queued.db, call),
            })
            .collect();
        // Messages that the transaction publishes come after its reply.
        let publishes = steps.iter().flat_map(|step| &step.call).any(|call| call.first().entry.class == Class::Publish);
        let notices = self.may_notify(if publishes { Take::Nothing } else { Take::BeforeInvalidation });
        let plan = Plan { steps: &steps, watches, notices, view: None };
        if plan.keyspace().any(|(_, permit)| permit.entry.class == Class::Write) {
            self.begin_writes(plan.keyspace().map(|(_, permit)| permit)).await?;
            if level < CHARGED_READS {
                // Boxed, to keep the future of every session small.
                Box::pin(self.try_reads(&plan)).await?;
            }
        }
        let calls = |name| steps.iter().flat_map(|step| &step.call).any(|call| call.first().entry.full_name == name);
        // The keyspace commands run before CLIENT CACHING and CLIENT TRACKING, so the client may cache more than it
        // asks for.
        let opts_in = self.state.tracking.as_ref().is_some_and(|tracking| tracking.opt_in);
        self.state.caching |= opts_in && calls("client|caching");
        let began = Instant::now();
        let start = self.out.bytes().len();
        let done = if plan.keyspace().count() == steps.len() {
            let mut out = std::mem::replace(&mut self.out, ReplyBuf::muted());
            let done = self.run_plan(&plan, &mut out).await;
            self.out = out;
            done
        } else {
            self.run_mixed(&plan).await.map(|()| Vec::new())
        };
        let mut replies = done?;
        self.state.caching = false;
        // A null or an error means that nothing has run.
        let begin = replies.first().map_or(&self.out.bytes()[start..], |piece| &piece[..]);
        if let [b'*', b'0'..=b'9', ..] = begin {
            self.count(&plan, began.elapsed());
        }

        // Only `answer` sends long replies to writes without charging them to the connection.
        if replies.is_empty() && self.socket.owes_write_replies() && self.out.bytes().len() >= FLUSH_BYTES {
            replies.push(self.out.take());
            self.free_output();
        }
        self.answer(replies).await;
        if self.state.tracking.is_some() && calls("client|tracking") {
            // The keys that the transaction has read are not tracked.
            self.shared.hub.flush_client(self.client.id);
        }
        Ok(())
    }

    /// Runs only the reads of a transaction, and fails if their replies do not fit. Below [`CHARGED_READS`], the log
    /// cannot undo the writes for such a read, so this is the last chance to refuse them.
    async fn try_reads(&mut self, plan: &Plan<'_>) -> Result<(), CmdError> {
        let is_read = |call: &Admitted<'_>| call.first().entry.class == Class::Read && !call.first().entry.runs_script;
        let steps = Vec::from_iter(plan.steps.iter().filter(|step| step.call.as_ref().is_ok_and(is_read)).cloned());
        if steps.is_empty() {
            return Ok(());
        }

        // A tenant that is small enough to be read as a whole does not pay for the second run.
        let headroom = self.shared.metrics.local.headroom();
        let most_bytes = headroom.free_bytes().max(headroom.share() as u64) / REPLY_PARTS;
        let shards = self.shared.groups().groups();
        let data_bytes: u64 = shards.iter().map(|shard| shard.engine().known(|view| view.data_bytes())).sum();
        if data_bytes <= most_bytes {
            return Ok(());
        }

        let mut out = ReplyBuf::new(self.state.proto);
        let rest = match self.run_plan(&Plan { steps: &steps, watches: &[], ..*plan }, &mut out).await {
            Ok(rest) => rest,
            Err(ExecError::NotDone(Refusal::NoMemory)) => return Err(READS_TOO_LARGE),
            // The transaction itself will meet the other errors.
            Err(_) => return Ok(()),
        };
        if (out.written() + rest.iter().map(Bytes::len).sum::<usize>()) as u64 > most_bytes {
            return Err(READS_TOO_LARGE);
        }

        out.raw_pieces(rest);
        let replies = out.take();
        let lacks_memory = |reply: &[u8]| CmdError::of_reply(reply) == Some(CmdError::NO_MEMORY_FOR_REPLY);
        if split_array(&replies).is_some_and(|mut replies| replies.any(lacks_memory)) {
            return Err(READS_TOO_LARGE);
        }
        Ok(())
    }

    /// Counts the keyspace commands. Server commands are counted individually where they run.
    fn count(&self, plan: &Plan<'_>, took: Duration) {
        let Some(share) = took.as_nanos().checked_div(plan.steps.len() as u128) else { return };
        for (_, permit) in plan.keyspace() {
            self.shared.metrics.commands.called(permit.entry.index, 1, share as u64);
        }
        self.caller().note_slow(plan.keyspace().map(|(_, permit)| permit), took);
        self.caller().show_to_monitors(plan.keyspace());
    }

    /// Runs the keyspace part of a transaction. The reply is one array, or null if a watched key has changed; it is in
    /// `out` or returned.
    async fn run_plan(&mut self, plan: &Plan<'_>, out: &mut ReplyBuf) -> Result<Pieces, ExecError> {
        let proto = out.proto();
        let head = UnitHead { kind: UnitKind::Transaction, proto, watches: plan.watches };
        let permits = || plan.keyspace().map(|(_, permit)| permit);
        self.route_transaction(permits(), plan.watches);
        if self.route.routes.is_some() {
            self.refusal_of_shard(permits()).map_or(Ok(()), Err)?;
            // Boxed, to keep the future of every session small.
            Box::pin(self.spread_scripts(permits())).await;
        }

        let needs_log = plan
            .keyspace()
            .any(|(_, permit)| permit.entry.class != Class::Read || permit.entry.runs_script && self.tracks_scripts());
        if let Some(view) = plan.view {
            let replies = Box::pin(self.read_from_view(plan, view, proto)).await?;
            if self.caches_unnamed_keys(permits()) {
                // A view does not report which keys a script or a pattern reads, so the client must not cache the
                // reply.
                self.shared.hub.flush_client(self.client.id);
            }
            return Ok(replies);
        }

        // A lock can outlast the merge of the last two shards.
        if self.route.routes.is_none() && self.shared.groups().primary().engine().moves() > 0 {
            // READONLY does not apply to a transaction that writes.
            let mode = if needs_log { self.shared.settings.read_mode() } else { self.read_mode() };
            if permits().any(|permit| permit.entry.meta.sharding == Sharding::Cursor) {
                let prepared = Box::pin(self.shared.groups().primary().prepare_listing(mode));
                self.socket.meanwhile(plan.notices, prepared).await?;
            }
        }
        if self.route.target == Target::CrossShard {
            let commands = Vec::from_iter(plan.keyspace());
            let calls = Vec::from_iter(permits());
            let view = Box::pin(self.view_for_listings(&calls, ALL_BUCKETS, plan.notices)).await?;
            let reply = Box::pin(self.run_cross_shard(commands, plan.watches, view.as_ref(), proto, plan.notices));
            let reply = reply.await?;
            let discarded = CmdError::of_reply(&reply).as_ref().and_then(discarded_by_shard);
            return Ok(vec![discarded.map_or(reply, |error| error.to_reply())]);
        }
        let group = &self.route.group(&self.shared).clone();
        if needs_log {
            if plan.keyspace().any(|(_, permit)| permit.entry.has(flag::MAY_REPLICATE)) {
                self.state.has_published = true;
                self.report_own_subscriptions().await;
            }
            let unit =
                Unit::admitted(head, &self.write_admission(permits()), plan.keyspace()).sent_by(self.sender(permits()));
            let replies = self.socket.meanwhile(plan.notices, group.commit(unit)).await;
            self.state.written = group.acknowledged();
            return replies;
        }
        if self.caches_unnamed_keys(permits()) {
            return Ok(Box::pin(self.read_and_track(head, plan.keyspace().collect(), plan.notices)).await?.replies);
        }
        let cached = self.begin_read(group, plan.keyspace());
        let mode = self.read_mode();
        if mode == ReadMode::Local {
            self.state.see_writes(group).await;
        }
        let admission = self.state.admission();
        let reading = group.read(
            mode,
            out,
            |keyspace, moment, budget, out| {
                if !keyspace.admit(moment, &admission, out) {
                    return 1;
                }
                if !plan.keyspace().all(|(_, permit)| budget.allows(permit.request.len())) {
                    return 0;
                }
                let lines: Vec<_> = plan.keyspace().map(|(db, permit)| (db, permit, slices(permit.request))).collect();
                let commands =
                    lines.iter().map(|(db, permit, args)| (*db, permit.keyspace(), Args::new(args, permit.first_arg)));
                u32::from(keyspace.read_transaction(moment, plan.watches, commands, budget, out))
            },
            || Unit::admitted(head, &admission, plan.keyspace()),
        );
        let answered = self.socket.meanwhile(plan.notices, reading).await;
        self.end_read(cached, answered.as_ref().ok().map(|answered| answered.revision));
        answered.map(|answered| answered.replies)
    }

    /// Runs the keyspace part of a transaction on the view of its queries, and returns the reply.
    async fn read_from_view(&mut self, plan: &Plan<'_>, view: &ReadView, proto: Proto) -> Result<Pieces, ExecError> {
        if self.route.routes.is_some() {
            let commands = Vec::from_iter(plan.keyspace());
            return Ok(vec![self.run_cross_shard(commands, plan.watches, Some(view), proto, plan.notices).await?]);
        }

        let shard = self.shared.groups().primary().clone();
        let head = UnitHead { kind: UnitKind::Transaction, proto, watches: plan.watches };
        let commands = Vec::from_iter(plan.keyspace().map(|(db, permit)| (db, permit.request.args())));
        let unit = encode_admitted_unit(head, &self.state.admission(), commands.into_iter());

        let cached = self.begin_read(&shard, plan.keyspace());
        let answered = self.socket.meanwhile(plan.notices, view.read(&shard, unit)).await;
        self.end_read(cached, answered.as_ref().ok().map(|answered| answered.revision));
        answered.map(|answered| answered.replies)
    }

    /// Runs a transaction that mixes keyspace commands with those of the session or the server. Search queries run
    /// first, and then the keyspace commands as one unit; then all replies are put into order.
    async fn run_mixed(&mut self, plan: &Plan<'_>) -> Result<(), ExecError> {
        let queries =
            Vec::from_iter(plan.steps.iter().filter(|step| step.runs_first()).map(|step| (step.db, step.resolved)));
        let reads_keys = plan.keyspace().next().is_some() || !plan.watches.is_empty();
        let mut view = None;
        let mut found = None;
        if !queries.is_empty() {
            // Boxed, to keep the future of every session small.
            view = Box::pin(self.view_for_queries(&queries, reads_keys, plan.notices)).await?;
            found = Some(Box::pin(self.run_queries(&queries, view.clone())).await?);
        }
        let mut query_replies = found.as_ref().and_then(|found| split_array(&found.array));

        let mut replies = ReplyBuf::new(self.state.proto);
        if reads_keys {
            let rest = self.run_plan(&Plan { view: view.as_deref(), ..*plan }, &mut replies).await?;
            replies.raw_pieces(self.with_named_limit(rest));
        } else {
            replies.array(0);
        }
        let mut replies = replies.take();

        // Queries can take long. A client that watches keys also learns of a change after their view.
        if view.take().is_some() && !plan.watches.is_empty() && split_array(&replies).is_some() {
            let mut verdict = ReplyBuf::new(self.state.proto);
            let rest = Box::pin(self.run_plan(&Plan { steps: &[], ..*plan }, &mut verdict)).await?;
            verdict.raw_pieces(rest);
            if split_array(verdict.bytes()).is_none() {
                replies = verdict.take();
            }
        }
        let Some(mut answered) = split_array(&replies) else {
            self.out.raw(&replies);
            return Ok(());
        };
        self.out.array(plan.steps.len());
        self.state.in_exec = true;
        if self.socket.owes_write_replies() {
            self.client.charge_write_replies(replies.len());
        }
        for step in plan.steps {
            let mark = self.out.mark();
            let silent = self.state.reply == ReplyMode::Off;
            match &step.call {
                Err(denied) => self.out.fail(denied),
                Ok(_) if step.runs_first() => {
                    self.out.raw(query_replies.as_mut().and_then(Iterator::next).unwrap_or(MISSING_REPLY));
                }
                Ok(call) if call.first().entry.class == Class::Server => {
                    Box::pin(self.server_step(step.resolved)).await
                }
                Ok(_) => self.out.raw(answered.next().unwrap_or(MISSING_REPLY)),
            }
            // After CLIENT REPLY OFF nothing more is sent, as in Redis, which leaves an incomplete array.
            if silent && self.state.reply == ReplyMode::Off {
                self.out.truncate(mark);
            }
        }
        self.state.in_exec = false;
        self.client.release_replies();
        Ok(())
    }

    /// Runs a queued server command under the present rules, which the commands before it may have changed.
    pub(super) async fn server_step<'c>(&mut self, call: &'c Resolved<'c>) {
        loop {
            if !self.follow_users() || self.client.is_killed() {
                return self.out.fail(&CLOSING);
            }
            self.find_route(call);
            match self.admit_queued(self.state.db, call) {
                Ok(admitted) => self.server_command(admitted).await,
                Err(denied) => self.out.fail(&denied),
            }
            if std::mem::take(&mut self.unanswered) == 0 {
                break;
            }
        }
    }
}

/// A queued command when EXEC runs it.
#[derive(Clone)]
struct ExecCommand<'a> {
    db: u16,
    resolved: &'a Resolved<'a>,
    /// The command, or an error reply if its user is no longer permitted to run it.
    call: Result<Admitted<'a>, CmdError>,
}

impl ExecCommand<'_> {
    fn runs_first(&self) -> bool {
        self.call.as_ref().is_ok_and(|call| runs_first(call.first().entry))
    }
}

#[derive(Clone, Copy)]
struct Plan<'a> {
    steps: &'a [ExecCommand<'a>],
    watches: &'a [Watch],
    /// See [`Session::may_notify`].
    notices: Option<(Proto, Take)>,
    /// The view on which its queries have run.
    view: Option<&'a ReadView>,
}

impl<'a> Plan<'a> {
    /// The commands of the keyspace, each with its database.
    fn keyspace(&self) -> impl Iterator<Item = (u16, Permit<'a>)> + Clone {
        let permits = self.steps.iter().filter_map(|step| Some((step.db, step.call.as_ref().ok()?.first())));
        permits.filter(|(_, permit)| permit.entry.class != Class::Server)
    }
}
