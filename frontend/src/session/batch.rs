//! Runs the calls of a batch in order. `mod.rs` explains the terms.
//!
//! Each pass of [`Session::run_batch`] looks at the first call without a reply. If the connection is in an ordinary
//! state, that call and similar ones after it form a run. Otherwise the call runs alone (`single.rs`), which handles
//! all states and errors.
//!
//! A pass may answer fewer calls than it has taken, for example because their keys have moved to another shard. It
//! notes their number in `Session::unanswered`, and the next pass dispatches them again, with new routes and
//! permissions.

use std::sync::Arc;

use quorate_common::resp::Command;
use quorate_keyspace::error::CmdError;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::gate::Check;
use super::memory::running_bytes;
use super::merges::is_merge;
use super::reservations::UNRESERVED_REPLY_BYTES;
use super::routing::{Target, may_block};
use super::search::Deletion;
use super::subscribe::ends_subscriptions;
use super::{CHARGED_BATCH_BYTES, FLUSH_BYTES, Session, let_others_run};
use crate::connection::memory::Part;
use crate::connection::state::ReplyMode;
use crate::dispatch::{Admitted, Class, Entry, Resolved, admit_in};

impl Session {
    /// Runs the commands of a batch in order, until all have replies or the connection has to close. The caller sends
    /// the last replies. `refusal` is the reply to a batch that consists of the beginning of a discarded request.
    /// Returns how many commands have replies.
    pub(super) async fn run_batch(&mut self, batch: &[Command], refusal: Option<CmdError>) -> std::io::Result<usize> {
        if batch.is_empty() {
            self.note_incomplete_request();
            return Ok(0);
        }

        // The batch is as large as the part of the read buffer that parsing has consumed.
        let is_charged = self.unread.with_batch >= self.unread.after_batch + CHARGED_BATCH_BYTES;
        if is_charged {
            self.client.charge(Part::Batch, batch.iter().map(running_bytes).sum());
        }

        // Notices must precede the replies to later requests: both the invalidations of writes that this member has
        // acknowledged, and the messages that were published before the request was sent.
        if self.client.mailbox.in_use() {
            self.await_invalidations().await;
            self.socket.send_waiting_notices(self.state.proto).await?;
        }

        let mut calls = SmallVec::<[Resolved<'_>; 16]>::new();
        calls.extend(self.resolve(batch));
        if let Some(error) = refusal {
            calls[0] = Err(error);
        }

        // The position of the first call without a reply.
        let mut at = 0;
        // The tenant whose rate caps have admitted the rest of the batch. AUTH can change the tenant within a batch.
        let mut admitted_by = None;
        // The tenant pays for parsing the batch once, in the first pass that runs something.
        let mut uncharged_steps = self.batch_size.steps();

        while at < calls.len() && !self.state.closing && !self.client.must_leave() {
            // The client may be killed during either wait, so the pass begins again afterwards.
            if self.gate().requires(Check::RateCaps) && admitted_by != Some(self.tenant_address()) {
                admitted_by = Some(self.tenant_address());
                // The clients of a capped tenant must not keep the member's memory from others while they wait.
                self.request_memory.release();
                // Boxed, to keep the future of every session small.
                Box::pin(self.await_rate_caps(&calls[at..])).await;
                continue;
            }
            if self.is_turn_over() {
                self.next_turn().await;
                continue;
            }

            // The steps count towards the tenant's turn.
            self.shared.long_reads.workers().charge(std::mem::take(&mut uncharged_steps));
            self.prepare_for(&calls[at]).await?;
            let is_revoked = !self.follow_users();
            if is_revoked {
                break;
            }

            let was_caching = self.state.caching;
            let answered = self.run_next(&batch[at], &calls[at..]).await;
            if answered == 0 {
                continue;
            }
            at += answered;
            // This counts down the commands that must not form a run across shards (`pipelines.rs`).
            self.route.shard_by_shard = self.route.shard_by_shard.saturating_sub(answered);
            self.end_command(&batch[at - 1], &calls[at - 1], was_caching);

            if self.must_flush_within_batch() {
                self.flush().await?;
            }
        }

        // The copies of the requests now show in the member's sample, or are freed.
        self.request_memory.release();
        self.end_batch(&calls);

        // Let the other sessions run before the caller flushes. The replies to their reads then leave in one burst, as
        // those to the writes of one entry do, which wakes the clients' threads less often. A session on a worker also
        // frees that worker.
        let began_with_read = calls[0].as_ref().is_ok_and(|call| call.entry.class == Class::Read);
        // A crowd would hold all its replies during that wait, so longer ones leave at once.
        let may_wait = began_with_read && self.out.bytes().len() <= UNRESERVED_REPLY_BYTES;
        if may_wait || self.socket.stream.placement.has_moved() {
            let_others_run().await;
        }
        Ok(at)
    }

    /// Identifies the present tenant, without the cost of cloning its `Arc`.
    #[inline]
    fn tenant_address(&self) -> usize {
        Arc::as_ptr(&self.shared).addr()
    }

    /// Whether the replies so far must leave before the next command runs.
    #[inline]
    fn must_flush_within_batch(&self) -> bool {
        // Notices may be sent while the next command waits, and must not overtake replies.
        let listens = self.client.mailbox.in_use() && self.state.reply == ReplyMode::On;
        let is_full = self.out.bytes().len() >= FLUSH_BYTES;

        // The Sentinel port is often open without a password, so it holds as little memory as possible.
        is_full || listens || self.shared.is_on_sentinel_port()
    }

    /// Finds the thread, the shard and the memory for the next command. Each of them may need a wait.
    async fn prepare_for(&mut self, call: &Resolved<'_>) -> std::io::Result<()> {
        // If parsing, permission checks or a server command may take long, continue on a worker.
        if self.is_long(call) {
            self.offload().await;
        }

        // If this command may wait, the client must not wait for the earlier replies too. If it ends subscriptions,
        // their last messages must come before its reply.
        let needs_flush = self.gate().requires(Check::Pause)
            || call.as_ref().is_ok_and(|call| may_block(call) || ends_subscriptions(call));
        if needs_flush {
            // The wait may be long, and other clients need the memory.
            self.request_memory.release();
            self.flush().await?;
        }

        // A tenant that has joined other sites refuses most commands until it has a first copy of their data. That copy
        // may be complete on the leaders already, so catch up with them. The rare waits are boxed, to keep every
        // session's future small.
        if self.gate().requires(Check::FirstCopy) {
            Box::pin(self.see_first_copy(call)).await;
        }

        // The route comes first, because it decides which shard's memory counts.
        self.find_route(call);
        if self.gate().requires(Check::Eviction) {
            Box::pin(self.await_eviction(call)).await;
        }
        if self.memory_is_used_up() {
            // A follower may be over `maxmemory` only because it has not applied a deletion yet.
            Box::pin(self.see_deletions(call)).await;
        }
        Ok(())
    }

    /// Runs the first of `calls`, and the following ones that can join it. `request` belongs to the first call. Returns
    /// how many calls were answered, which may be none.
    async fn run_next(&mut self, request: &Command, calls: &[Resolved<'_>]) -> usize {
        let replied_before = self.replied_bytes();

        let taken = match self.next_run(calls) {
            // SITE MERGE, which brings the changes of another site, is the only server command that forms runs.
            Some(run) if run.first().entry.class == Class::Server => {
                // Boxed, to keep the future of every session small.
                Box::pin(self.merges(run)).await;
                run.len()
            }
            Some(run) => {
                self.keyspace_run(run).await;
                run.len()
            }
            None => {
                self.run_alone(request, &calls[0]).await;
                1
            }
        };
        let answered = taken - std::mem::take(&mut self.unanswered);

        // Like slow commands, large requests and large replies have logs for the operator.
        let reply_bytes = self.replied_bytes().saturating_sub(replied_before);
        self.caller().note_large(calls[..answered].iter().flatten().copied(), self.batch_size.bytes, reply_bytes);
        answered
    }

    /// The size of all output of this connection so far, whether it is sent or not.
    fn replied_bytes(&self) -> usize {
        self.client.sent_bytes.get() as usize + self.out.bytes().len()
    }

    /// Returns the run that begins with the first call, with its permissions checked. `None`: that call has to run
    /// alone.
    fn next_run<'a>(&mut self, calls: &'a [Resolved<'a>]) -> Option<Admitted<'a>> {
        let entry = calls[0].as_ref().ok()?.entry;
        if !self.may_begin_run(entry) {
            return None;
        }

        let end = if self.state.caching {
            // CLIENT CACHING applies to exactly one command.
            1
        } else if entry.class == Class::Server {
            calls.iter().take_while(|call| call.as_ref().is_ok_and(|call| is_merge(call.entry))).count()
        } else if self.route.routes.is_some() {
            // Only a tenant with several shards has routes.
            self.sharded_run_end(calls, entry.class)
        } else {
            self.run_end(calls, entry.class)
        };

        // The run ends before the first call that the user may not make. That call then runs alone, and gets its error.
        admit_in(self.state.db, self.state.user.as_deref(), &calls[..end]).ok()
    }

    /// Whether a command can skip the checks of `single.rs`, because none of them would refuse, queue or silence it.
    #[inline]
    fn may_begin_run(&self, entry: &Entry) -> bool {
        let is_server_command = entry.class == Class::Server;
        let answers_at_once =
            !self.gate().requires(Check::Loading) && self.state.multi.is_none() && self.state.reply == ReplyMode::On;
        if !answers_at_once || is_server_command && !is_merge(entry) {
            return false;
        }

        // Subscribers and monitors may use only some commands.
        if self.is_restricted() || self.state.monitor {
            return false;
        }

        // A call without a route needs its error. A site that still copies its data accepts SITE MERGE, but no command
        // on keys.
        let has_no_route = matches!(self.route.target, Target::Nowhere(_));
        if has_no_route || !is_server_command && self.gate().requires(Check::FirstCopy) {
            return false;
        }

        // An idempotency key belongs to exactly one command.
        if self.state.idempotency_key.is_some() {
            return false;
        }

        // For some commands, such as local reads, no leader checks the user again. They need a recent copy of the users
        // here.
        let needs_newer_users = self.relies_on_copy(entry) && self.gate().requires(Check::OutdatedUsers);
        !needs_newer_users
    }

    /// Ends the state that lasts for one command. `call` is the last one that was answered, and `was_caching` says
    /// whether CLIENT CACHING was in effect before it ran.
    fn end_command(&mut self, request: &Command, call: &Resolved<'_>, was_caching: bool) {
        // Record how long a move of its keys has delayed the command. For a blocking command, that would include its
        // wait for data.
        if let Some(pause) = self.route.retries.end()
            && !call.as_ref().is_ok_and(may_block)
        {
            self.shared.metrics.move_pause.record(pause.as_micros() as u64);
        }

        // As in Redis, CLIENT CACHING covers a whole transaction, and outlasts other CLIENT commands.
        let ends_caching = was_caching && self.state.multi.is_none() && !request[0].eq_ignore_ascii_case(b"client");
        if ends_caching {
            self.state.caching = false;
        }

        // Drop the idempotency key if it belonged to this command.
        if self.state.idempotency_key.is_some() {
            self.spend_key(request, call);
        }

        self.deletion = Deletion::default();
    }

    /// Publishes the state that a batch has left, charges the memory of that state, and decides whether a pool takes
    /// over.
    fn end_batch(&mut self, calls: &[Resolved<'_>]) {
        let last_call = calls.iter().rev().find_map(|call| call.as_ref().ok());
        let last_command = last_call.map(|call| call.entry.full_name.as_str());

        let buffer_bytes = self.socket.stream.input_memory;
        let queued_bytes = match &mut self.state.multi {
            Some(multi) => self.queue_memory.update(multi, buffer_bytes),
            None => 0,
        };
        let name_bytes = self.show_state(last_command, self.unread.after_batch);
        self.client.charge(Part::State, queued_bytes + self.state.watches.bytes() + name_bytes);

        self.consider_lending(calls);
    }

    /// Updates what CLIENT LIST shows. Also returns the size of the client's names, which are behind the same lock.
    pub(super) fn show_state(&self, last_command: Option<&'static str>, unread_bytes: usize) -> usize {
        let state = &self.state;
        self.client.update(|view| {
            let queued_bytes = state.multi.as_ref().map_or(0, |multi| multi.bytes);
            view.db = state.db;
            view.proto = state.proto;
            view.multi = state.multi.as_ref().map(|multi| multi.queued.len());
            view.transaction_bytes = (queued_bytes + state.watches.bytes()) as u64;
            view.watching = state.watches.len();
            view.read_only = state.read_only;
            view.input_bytes = unread_bytes as u64;
            view.active = Instant::now();
            if let Some(name) = last_command {
                view.last_command = name;
            }

            view.name.len() + view.lib_name.len() + view.lib_ver.len()
        })
    }
}
