//! A client connection.
//!
//! One task per connection reads the socket, parses all complete commands in its buffer, runs them in order, and writes
//! their replies with one flush per batch. Adjacent reads, or adjacent writes, run as one unit, which costs one barrier
//! or one proposal. A read after a write waits for it.
//!
//! A session changes the keyspace only through units, which it passes to the executor of the command's group. Its reads run
//! inside that executor. It looks at this member's state directly only for hints, such as the flags of a script. It
//! holds the output of at most one batch: the client must take the replies before the next batch runs.
//!
//! While a client sends only plain reads and writes, its session lends the connection to a pool (`plain.rs`).
//!
//! What the server sends without a request waits in the client's mailbox ([`quorate_common::hub`]). The session sends it between two
//! replies: after each batch, while the client is idle, and while a command waits.

mod account;
mod blocking;
mod cross_slot;
mod effort;
mod gate;
mod idempotency;
mod input;
mod lending;
mod listener;
mod memory;
mod merges;
#[cfg(test)]
mod notice_tests;
mod ops;
mod output;
mod pipelines;
mod plain;
mod replica;
mod routing;
mod runs;
mod samples;
mod scan;
mod scripts;
mod sentinel;
mod socket;
mod subscribe;
mod tracking;
mod transaction;
mod users;

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::join_all;
use quorate_common::config::ReadMode;
use quorate_common::headroom::LargeRequest;
use quorate_common::hub::Take;
use quorate_common::offload::LONG_STEPS;
use quorate_common::resp::{Command, Limits, Parser};
use quorate_keyspace::error::{CmdError, ErrorCode};
use quorate_keyspace::reply::{LARGEST, ReplyBuf};
use quorate_keyspace::spec::flag;
use quorate_raft::Stream;
use quorate_shard::shard::executor::{ANSWER_BYTES, ExecError, WriteReplies};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::connection::memory::Part;
pub use crate::connection::registry;
use crate::connection::registry::Client;
use crate::connection::state::{ReplyMode, State};
use crate::context::Port;
pub use crate::context::{LOADING, Shared, WritingScripts};
use crate::dispatch::{
    Admitted, Class, ClientCx, Entry, Permit, Place, Resolved, ServerCx, SessionOp, admit_in, slices,
};
use crate::server::catalog_of;
use crate::tenants;
use effort::Size;
use gate::is_of_http;
use input::{IDLE_AFTER, Pause};
use lending::Lending;
use listener::Open;
use memory::{QueueMemory, running_bytes};
use merges::is_merge;
use routing::may_block;
use routing::{Route, Target};
use runs::{read_all, unit_of};
use socket::{IDLE_READ_BYTES, READ_BYTES, Socket};
use subscribe::{ends_subscriptions, is_confirmed};

#[cfg(not(madsim))]
pub use listener::listen_locally;
pub use listener::{Listener, listen};

/// Maximum number of commands per batch, so that one client's pipeline does not block others.
const BATCH_COMMANDS: usize = 1024;
/// Maximum size of a batch in bytes; a single command may be larger.
const BATCH_BYTES: usize = 1 << 20;
/// The commands of a smaller batch need less memory than the read buffer, and are not charged to the local account.
const CHARGED_BATCH_BYTES: usize = 2 << 10;
/// Maximum size of an argument on the Sentinel port. It is often open without a password, and shares memory with the data.
const SENTINEL_BULK_BYTES: usize = 1024;
/// Maximum number of arguments, and of a connection's subscriptions, on the Sentinel port.
const SENTINEL_ITEMS: usize = 64;
/// Maximum size of a subscription's name there. Those of all events are shorter.
const SENTINEL_NAME_BYTES: usize = 64;
/// Maximum size of a reply to CLIENT or COMMAND there, for a client without a password.
const SENTINEL_REPLY_BYTES: usize = 64 << 10;
/// Replies are sent once they reach this size, even in the middle of a batch.
const FLUSH_BYTES: usize = ANSWER_BYTES;
/// Maximum number of reads under one acquisition of the lock.
const READ_COMMANDS: usize = 128;
/// A larger output buffer is freed after use.
const KEEP_OUTPUT_BYTES: usize = 64 << 10;

struct Session {
    /// The tenant of the port to which the client has connected.
    port: Arc<Shared>,
    /// Its present tenant.
    shared: Arc<Shared>,
    registered: Option<Open>,
    socket: Socket,
    client: Arc<Client>,
    state: State,
    route: Route,
    out: ReplyBuf,
    unread: Unread,
    /// The size of the current batch.
    batch_size: Size,
    /// The steps of the server commands in the open transaction.
    queued_steps: u64,
    /// How many commands at the end of the last run have not run, because their permissions must be checked again.
    unanswered: usize,
    /// That of the open transaction, if there is one.
    queue_memory: QueueMemory,
    /// Exists while a large request arrives or runs.
    large_request: Option<LargeRequest>,
    lending: Lending,
}

/// Serves a connection until either side closes it.
fn serve(port: Arc<Shared>, stream: Stream, open: Open) -> impl Future<Output = ()> {
    let mut session = Session::new(open.shared.clone(), stream, open.client.clone());
    (session.port, session.registered) = (port, Some(open));
    let placement = session.socket.stream.placement.clone();
    let task = async move {
        // A socket error ends only this connection.
        let _ = session.run().await;
        Box::pin(session.close()).await;
    };
    let task = task.boxed();
    async move { placement.run(task).await }
}

impl Session {
    fn new(shared: Arc<Shared>, stream: Stream, client: Arc<Client>) -> Self {
        let (state, login) = (State::new(None), client.login().or_else(|| shared.default_login()));
        let out = ReplyBuf::new(state.proto);
        let socket = Socket::new(stream, shared.clone(), client.clone());
        let mut session = Self {
            port: shared.clone(),
            shared,
            registered: None,
            socket,
            client,
            state,
            route: Route::default(),
            out,
            unread: Unread::default(),
            batch_size: Size::default(),
            queued_steps: 0,
            unanswered: 0,
            queue_memory: QueueMemory::default(),
            large_request: None,
            lending: Lending::default(),
        };
        session.log_in(login);
        session
    }

    async fn close(&mut self) {
        if self.steps_of_leaving() >= LONG_STEPS {
            self.offload().await;
        }
        self.state.end_tracking(&self.shared.hub, &self.client).await;
        if let Some(bytes) = self.client.mailbox.overflowed() {
            self.socket.over_output_limit(bytes);
        }
        listener::close(&mut self.socket.stream.inner).await;
        if self.client.must_leave() && !self.client.is_killed() {
            listener::linger(&mut self.socket.stream.inner).await;
        }
    }

    async fn run(&mut self) -> std::io::Result<()> {
        // Boxed, so that an idle connection does not hold the state of any command.
        while self.read(Pause::Idle).await? && Box::pin(self.run_until_idle()).await? {
            self.socket.stream.free_input();
            self.free_output();
            self.client.charge(Part::Batch, 0);
            // An idle connection must not keep a deleted shard.
            self.route = Route::default();
            if self.lending.is_due() && !Box::pin(self.lend()).await? {
                break;
            }
        }
        Ok(())
    }

    /// Runs requests until the client pauses between two of them, or a pool can take over. Returns false if the connection has to be closed.
    async fn run_until_idle(&mut self) -> std::io::Result<bool> {
        let (mut parser, mut batch) = (Parser::default(), Vec::new());
        if self.socket.stream.input.len() >= IDLE_READ_BYTES {
            // The rest of a pipeline belongs into the same batch. The next read finds the end of the connection again.
            self.socket.read(READ_BYTES).now_or_never().transpose()?;
        }
        let mut tick = std::pin::pin!(tokio::time::sleep(IDLE_AFTER));
        loop {
            loop {
                self.unread.with_batch = self.socket.stream.input.len();
                let broken = self.parse(&mut parser, &mut batch);
                self.unread.after_batch = self.socket.stream.input.len();
                let mut refusal = None;
                if batch.is_empty()
                    && broken.is_none()
                    && let Some((beginning, error)) = self.check_size(&mut parser).await
                {
                    batch.push(beginning);
                    (refusal, self.unread.after_batch) = (Some(error), self.socket.stream.input.len());
                }
                let none = batch.is_empty();
                self.run_batch(&batch, refusal).await?;
                batch.clear();
                self.client.charge(Part::Batch, parser.list_bytes() + batch.capacity() * size_of::<Command>());
                if let Some(error) = broken
                    && !self.state.closing
                {
                    self.out.raw(&[b"-", &error[..], b"\r\n"].concat());
                    self.shared.metrics.error_reply(&error);
                    self.state.closing = true;
                }
                self.flush().await?;
                if self.state.closing || self.client.must_leave() {
                    return Ok(false);
                }
                let unread = self.socket.stream.input.len();
                if none || unread == 0 {
                    if self.over_query_limit(unread + parser.list_bytes()) {
                        return Ok(false);
                    }
                    break;
                }
            }
            let is_between_requests = self.socket.stream.input.is_empty() && parser.is_idle();
            if is_between_requests && self.lending.is_due() {
                return Ok(true);
            }
            let pause = if is_between_requests { Pause::Until(tick.as_mut()) } else { Pause::WithinRequest };
            if !self.read(pause).await? {
                return Ok(false);
            }
            if self.socket.stream.input.is_empty() {
                return Ok(true);
            }
        }
    }

    /// `client-query-buffer-limit`: returns whether an incomplete request is too large, together with the watched keys
    /// and the commands queued for EXEC. (Redis 7.0 counts only the current argument, and stores earlier ones without a
    /// limit.) An unauthenticated client never gets here, because the parser rejects more than ten small arguments.
    fn over_query_limit(&self, unfinished: usize) -> bool {
        let queued = self.state.multi.as_ref().map_or(0, |multi| multi.bytes) + self.state.watches.bytes();
        let over = unfinished + queued > self.shared.settings.client_query_buffer_limit();
        if over {
            self.shared.metrics.query_limit_closed.inc();
        }
        if over && self.shared.metrics.client_lines.admits() {
            tracing::warn!(
                client = %self.client.addr,
                unfinished,
                queued,
                "closed the connection: an incomplete request exceeds client-query-buffer-limit"
            );
        }
        over
    }

    /// The number of commands and the bytes at which a batch ends.
    #[inline]
    fn batch_limits(&self) -> (usize, usize) {
        let caps = &self.shared.rate_caps;
        if caps.are_set() {
            (BATCH_COMMANDS.min(caps.requests.portion()), BATCH_BYTES.min(caps.written_bytes.portion()))
        } else {
            (if self.shared.is_on_sentinel_port() { SENTINEL_ITEMS } else { BATCH_COMMANDS }, BATCH_BYTES)
        }
    }

    /// Parses complete commands up to the size of a batch. Returns a protocol error as its reply.
    fn parse(&mut self, parser: &mut Parser, batch: &mut Vec<Command>) -> Option<Vec<u8>> {
        let (mut size, mut broken) = (Size::default(), None);
        let (commands, bytes) = self.batch_limits();
        let (max_bulk_bytes, max_args) = match self.shared.port {
            Port::Sentinel(_) => (SENTINEL_BULK_BYTES, SENTINEL_ITEMS),
            Port::Member | Port::Tenant => (self.shared.settings.proto_max_bulk_len(), Limits::MAX_ARGS),
        };
        let limits = Limits { max_bulk_bytes, max_args, authenticated: self.state.user.is_some() };
        while batch.len() < commands && size.bytes < bytes {
            match parser.next(&mut self.socket.stream.input, &limits) {
                Ok(Some(command)) => {
                    size.add(&command);
                    // AUTH changes the limits for the following commands.
                    let last = self.state.user.is_none();
                    batch.push(command);
                    if last {
                        break;
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    broken = Some(error.reply());
                    break;
                }
            }
        }
        self.batch_size = size;
        broken
    }

    /// Runs the commands of a batch in order. `refusal` is the reply to a batch that consists of the beginning of a discarded
    /// request.
    async fn run_batch(&mut self, batch: &[Command], refusal: Option<CmdError>) -> std::io::Result<()> {
        if batch.is_empty() {
            self.note_incomplete_request();
            return Ok(());
        }

        if self.unread.with_batch >= self.unread.after_batch + CHARGED_BATCH_BYTES {
            self.client.charge(Part::Batch, batch.iter().map(running_bytes).sum());
        }
        if self.client.mailbox.in_use() {
            self.await_invalidations().await;
            // A message that was published before a request was sent arrives before its reply.
            self.socket.send_waiting_notices(self.state.proto).await?;
        }

        let mut calls = SmallVec::<[Resolved<'_>; 16]>::new();
        calls.extend(self.resolve(batch));
        if let Some(error) = refusal {
            calls[0] = Err(error);
        }

        // AUTH can change the tenant within a batch.
        let (mut at, mut admitted_by) = (0, None);
        let mut uncharged_steps = self.batch_size.steps();
        while at < calls.len() && !self.state.closing && !self.client.must_leave() {
            if self.shared.rate_caps.are_set() && admitted_by != Some(Arc::as_ptr(&self.shared).addr()) {
                admitted_by = Some(Arc::as_ptr(&self.shared).addr());
                // Boxed, to keep the future of every session small.
                Box::pin(self.await_rate_caps(&calls[at..])).await;
                continue;
            }
            if self.is_turn_over() {
                self.next_turn().await;
                continue;
            }
            self.shared.long_reads.workers().charge(std::mem::take(&mut uncharged_steps));
            self.prepare_for(&calls[at]).await?;
            if !self.follow_users() {
                break;
            }

            // Commands whose routes or users were out of date are not answered, and come up again.
            let was_caching = self.state.caching;
            let answered = self.run_next(&batch[at], &calls[at..]).await;
            if answered == 0 {
                continue;
            }
            at += answered;
            self.route.shard_by_shard = self.route.shard_by_shard.saturating_sub(answered);
            self.end_command(&batch[at - 1], &calls[at - 1], was_caching);

            // Notices may be sent while the next command waits, and must not overtake replies.
            let listens = self.client.mailbox.in_use() && self.state.reply == ReplyMode::On;
            if self.out.bytes().len() >= FLUSH_BYTES || listens || self.shared.is_on_sentinel_port() {
                self.flush().await?;
            }
        }

        self.large_request = None;
        self.end_batch(&calls);
        let began_with_read = calls[0].as_ref().is_ok_and(|call| call.entry.class == Class::Read);
        if began_with_read || self.socket.stream.placement.has_moved() {
            // Replies then leave in a burst, as those to writes do. That wakes the clients' threads less often. A worker becomes free.
            let_others_run().await;
        }
        Ok(())
    }

    /// A request that has not arrived completely takes memory, too.
    fn note_incomplete_request(&self) {
        self.client.update(|view| view.input_bytes = self.unread.after_batch as u64);
        if let Some(groups) = self.shared.ready().filter(|_| self.shared.metrics.is_eviction_behind()) {
            groups.primary().want_room();
        }
    }

    /// Finds the command of each request.
    fn resolve<'a>(&self, batch: &'a [Command]) -> impl Iterator<Item = Resolved<'a>> {
        let level = self.shared.level();
        let catalog = catalog_of(&self.shared);
        batch.iter().map(move |request| match self.shared.disables(&request[0]) {
            true => Err(CmdError::unknown_command(&slices(request))),
            false => catalog.call(request, level),
        })
    }

    /// Finds the thread, the shard and the memory for the next command.
    async fn prepare_for(&mut self, call: &Resolved<'_>) -> std::io::Result<()> {
        if self.is_long(call) {
            self.offload().await;
        }

        // The client must not wait for earlier replies until this command has an answer. The last messages of a subscription
        // come before its end.
        if self.shared.clients.has_pause()
            || call.as_ref().is_ok_and(|call| may_block(call) || ends_subscriptions(call))
        {
            self.flush().await?;
        }

        // Boxed, to keep the future of every session small.
        if self.shared.is_joining() {
            Box::pin(self.see_first_copy(call)).await;
        }
        self.find_route(call);
        if self.memory().is_eviction_behind() {
            Box::pin(self.await_eviction(call)).await;
        }
        if self.memory_is_used_up() {
            Box::pin(self.see_deletions(call)).await;
        }
        Ok(())
    }

    /// Runs the first of `calls`, which is that of `request`, and those that can join it. Returns how many were answered.
    async fn run_next(&mut self, request: &Command, calls: &[Resolved<'_>]) -> usize {
        let replied = self.replied_bytes();
        let taken = match self.next_run(calls) {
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
                self.one(request, &calls[0]).await;
                1
            }
        };

        let answered = taken - std::mem::take(&mut self.unanswered);
        let reply_bytes = self.replied_bytes().saturating_sub(replied);
        self.caller().note_large(calls[..answered].iter().flatten().copied(), self.batch_size.bytes, reply_bytes);
        answered
    }

    /// The size of all replies so far.
    fn replied_bytes(&self) -> usize {
        self.client.sent_bytes.get() as usize + self.out.bytes().len()
    }

    /// Ends what lasts for one command. `was_caching`: CLIENT CACHING came before it.
    fn end_command(&mut self, request: &Command, call: &Resolved<'_>, was_caching: bool) {
        // The time of a blocking command includes its wait for data.
        if let Some(pause) = self.route.retries.end()
            && !call.as_ref().is_ok_and(may_block)
        {
            self.shared.metrics.move_pause.record(pause.as_micros() as u64);
        }

        if was_caching && self.state.multi.is_none() && !request[0].eq_ignore_ascii_case(b"client") {
            self.state.caching = false;
        }
        if self.state.idempotency_key.is_some() {
            self.spend_key(request, call);
        }
    }

    /// Publishes the state that a batch has left, and charges its memory.
    fn end_batch(&mut self, calls: &[Resolved<'_>]) {
        let last = calls.iter().rev().find_map(|call| call.as_ref().ok()).map(|call| call.entry.full_name.as_str());
        let buffer_bytes = self.socket.stream.input_memory;
        let queued = self.state.multi.as_mut().map_or(0, |multi| self.queue_memory.update(multi, buffer_bytes));
        let names = self.show_state(last, self.unread.after_batch);
        self.client.charge(Part::State, queued + self.state.watches.bytes() + names);

        self.consider_lending(calls);
    }

    /// Updates what CLIENT LIST shows. Returns the size of the client's names.
    fn show_state(&self, last: Option<&'static str>, unread: usize) -> usize {
        let state = &self.state;
        self.client.update(|view| {
            view.db = state.db;
            view.proto = state.proto;
            view.multi = state.multi.as_ref().map(|multi| multi.queued.len());
            view.transaction_bytes =
                (state.multi.as_ref().map_or(0, |multi| multi.bytes) + state.watches.bytes()) as u64;
            view.watching = state.watches.len();
            view.read_only = state.read_only;
            view.input_bytes = unread as u64;
            view.active = Instant::now();
            if let Some(last) = last {
                view.last_command = last;
            }
            view.name.len() + view.lib_name.len() + view.lib_ver.len()
        })
    }

    /// Returns the adjacent commands of the pipeline that can run together. `None`: the next command runs alone.
    fn next_run<'a>(&mut self, calls: &'a [Resolved<'a>]) -> Option<Admitted<'a>> {
        let entry = calls[0].as_ref().ok()?.entry;
        let class = entry.class;
        let plain = self.shared.is_loaded() && self.state.multi.is_none() && self.state.reply == ReplyMode::On;
        if !plain || class == Class::Server && !is_merge(entry) || self.is_restricted() || self.state.monitor {
            return None;
        }
        if matches!(self.route.target, Target::Nowhere(_)) || class != Class::Server && self.shared.is_joining() {
            return None;
        }
        if self.state.idempotency_key.is_some() || self.relies_on_copy(entry) && self.shared.users.is_outdated() {
            return None;
        }
        // CLIENT CACHING applies to exactly one command.
        let end = match self.route.routes {
            _ if self.state.caching => 1,
            _ if class == Class::Server => {
                calls.iter().take_while(|call| call.as_ref().is_ok_and(|call| is_merge(call.entry))).count()
            }
            None => self.run_end(calls, class),
            Some(_) => self.sharded_run_end(calls, class),
        };
        admit_in(self.state.db, self.state.user.as_deref(), &calls[..end]).ok()
    }

    /// Runs a single command in any state of the connection.
    async fn one(&mut self, request: &Command, call: &Resolved<'_>) {
        let mark = self.out.mark();
        let skipped = self.state.reply;
        self.one_in_any_state(request, call).await;
        if self.unanswered > 0 {
            return;
        }
        // CLIENT REPLY OFF and SKIP suppress the reply, including that of CLIENT REPLY itself. The command that turns
        // replies on is answered. Subscriptions are confirmed in any case.
        if skipped != ReplyMode::On && self.state.reply != ReplyMode::On && !call.as_ref().is_ok_and(is_confirmed) {
            self.out.truncate(mark);
        }
        self.state.reply = match (skipped, self.state.reply) {
            (ReplyMode::Skip, ReplyMode::Skip) => ReplyMode::On,
            (_, ReplyMode::SkipNext) => ReplyMode::Skip,
            (_, mode) => mode,
        };
    }

    async fn one_in_any_state(&mut self, request: &Command, call: &Resolved<'_>) {
        let (resolved, entry) = match call {
            Ok(call) => (call, call.entry),
            Err(_) if is_of_http(&request[0]) => return self.hang_up(),
            Err(_) if self.may_know_later(request) => return self.refuse(request, &LOADING, None),
            Err(error) => return self.refuse(request, error, None),
        };
        if let Err(error) = self.update_users(resolved).await {
            return self.refuse(request, &error, Some(entry));
        }
        if !self.follow_users() {
            return;
        }
        let db = self.state.multi.as_ref().map_or(self.state.db, |multi| multi.db);
        let admitted = match admit_in(db, self.state.user.as_deref(), std::slice::from_ref(call)) {
            Ok(admitted) => admitted,
            Err(_) if self.finds_newer_users().await => return self.unanswered = 1,
            Err(error) => {
                self.log_denial(db, resolved, &entry.full_name);
                return self.refuse(request, &error, Some(entry));
            }
        };
        if let Some(error) = self.refusal_for_subscriber(entry).or_else(|| self.refusal_for_key(resolved)) {
            return self.refuse(request, &error, Some(entry));
        }
        if let Some(error) = tenants::refusal(&self.shared, entry) {
            return self.refuse(request, &error, Some(entry));
        }
        if self.state.monitor && entry.class != Class::Server {
            return self.refuse(request, &gate::MONITORS, Some(entry));
        }
        if let Some(error) = self.refusal_while_loading(entry) {
            return self.refuse(request, &error, Some(entry));
        }
        if self.state.multi.is_some()
            && let Some(error) = self.refusal_for_multi(entry, request)
        {
            return self.refuse(request, &error, Some(entry));
        }
        if let Some(error) = self.exec_out_of_memory(entry) {
            return self.refuse(request, &error, Some(entry));
        }
        if self.shared.clients.has_pause() && !entry.has(flag::IGNORES_PAUSE) && !self.may_begin(admitted).await {
            return;
        }
        if self.state.multi.is_some() && !entry.runs_in_multi() {
            return self.queue(admitted);
        }
        if let Target::Nowhere(error) = self.route.target.clone() {
            return self.refuse(request, &error, Some(entry));
        }
        match entry.class {
            // MEMORY USAGE and WATCH have keys, too.
            Class::Server if self.sends_away(admitted) => {}
            Class::Server => {
                if entry.session_op() == Some(SessionOp::Migrate) {
                    self.note_cross_slot(admitted);
                }
                self.local(admitted).await;
            }
            _ => self.keyspace_run(admitted).await,
        }
    }

    /// Runs adjacent keyspace commands of one class.
    async fn keyspace_run(&mut self, run: Admitted<'_>) {
        let class = run.first().entry.class;
        if class != Class::Publish && self.must_redirect(run) && self.redirect(run) {
            return;
        }
        let has_key = self.state.idempotency_key.is_some() && class != Class::Read;
        if class == Class::Write && !has_key && self.out_of_memory(run) {
            return;
        }
        if self.shared.clients.has_pause() && !self.may_begin(run).await {
            return;
        }
        if run.first().entry.runs_script || may_block(&run.first()) {
            // Monitors must see a script before the commands that it calls, and a blocking command before it waits.
            self.caller().show_to_monitors(run.iter().map(|permit| (self.state.db, permit)));
        }
        let mut began = Instant::now();
        let start = self.out.bytes().len();
        if self.route.routes.is_none() {
            self.note_cross_slot(run);
            samples::sample(&self.shared, self.state.db, run);
        } else if run.iter().any(|permit| permit.entry.runs_script) {
            // Boxed, to keep the future of every session small.
            Box::pin(self.spread_scripts(run.iter())).await;
        }
        if let Some(order) = self.route.span {
            Box::pin(self.run_span(run, order)).await;
        } else if self.route.target == Target::CrossShard && self.is_cross_slot_call(run) {
            Box::pin(self.cross_slot_call(run)).await;
            if may_block(&run.first()) {
                began = Instant::now();
            }
        } else if self.route.target == Target::CrossShard {
            Box::pin(self.cross_shard(run)).await;
        } else if has_key {
            self.writes(run).await;
        } else if run.len() == 1 && self.may_only_read(&run.first()) && self.script_as_read(run).await {
            // The script has written nothing, and its reply is in the output.
        } else if may_block(&run.first()) {
            self.blocking_call(run).await;
            // The time that a blocking command waits does not count.
            began = Instant::now();
        } else if class == Class::Publish {
            self.publish(run).await;
        } else if class == Class::Write || run.first().entry.runs_script {
            let mut left = run.len();
            while left > 0 {
                left = self.writes(run.range(run.len() - left..run.len())).await;
            }
        } else {
            self.reads_in_pieces(run).await;
        }
        if self.unanswered < run.len() {
            self.account(run.range(0..run.len() - self.unanswered), began, start);
        }
    }

    /// Runs commands through the log. Returns how many at their end the shard has deferred.
    async fn writes(&mut self, run: Admitted<'_>) -> usize {
        // Scripts can publish messages.
        let publishes = run.iter().any(|permit| permit.entry.has(flag::MAY_REPLICATE));
        self.state.has_published |= publishes;
        if publishes {
            self.report_own_subscriptions().await;
        }
        let group = self.route.group(&self.shared);
        let unit = unit_of(self.state.proto, self.state.db, &self.write_admission(run.iter()), run)
            .sent_by(self.sender(run.iter()));
        // Messages that a script publishes come after its reply.
        let notices = self.may_notify(if publishes { Take::Nothing } else { Take::BeforeInvalidation });
        let written = self.socket.meanwhile(notices, group.commit_pipeline(unit)).await;

        self.state.written = group.acknowledged();
        if run.iter().any(|permit| scripts::manages_scripts(&permit)) {
            self.state.see_writes(group).await;
        }
        match written {
            Ok(WriteReplies { replies, deferred }) => {
                self.answer(replies).await;
                deferred
            }
            Err(error) => {
                self.fail(error, run.len()).await;
                0
            }
        }
    }

    /// Runs the reads of a run in steps with a limited number of commands and reply bytes, so that a client cannot make
    /// the member buffer the replies to a pipeline of large values. A socket error shows at the next flush.
    pub(super) async fn reads_in_pieces(&mut self, run: Admitted<'_>) {
        let mut at = 0;
        while at < run.len() {
            if at > 0 && self.is_turn_over() {
                self.next_turn().await;
            }
            let end = run.len().min(at + READ_COMMANDS);
            let mut cut_short = false;
            match self.reads(run.range(at..end)).await {
                Ok(done) => {
                    at += done;
                    cut_short = at < end;
                }
                Err(error) if error.is_outdated() => {
                    return self.fail(error, run.len() - at).await;
                }
                Err(error) => {
                    for _ in at..end {
                        self.out.error(&error.to_string());
                    }
                    at = end;
                }
            }
            // Replies that CLIENT REPLY suppresses must not be sent early. The next read may take long, and only a
            // write reveals that the client has disconnected.
            let heard = self.state.reply == ReplyMode::On;
            let due = cut_short || self.out.bytes().len() >= FLUSH_BYTES;
            if heard && due && self.flush().await.is_err() {
                self.state.closing = true;
            }
            if self.state.closing || self.client.is_killed() {
                return;
            }
        }
    }

    /// Runs reads. Returns how many were answered, at least one.
    async fn reads(&mut self, run: Admitted<'_>) -> Result<usize, ExecError> {
        let db = self.state.db;
        let (mode, proto) = (self.read_mode(), self.state.proto);
        let notices = self.may_notify(Take::BeforeInvalidation);
        let group = self.route.group(&self.shared);
        if mode == ReadMode::Local {
            self.state.see_writes(group).await;
        }
        let cached = self.begin_read(group, run.iter().map(|permit| (db, permit)));
        let admission = self.state.admission();
        let reading = group.read(
            mode,
            &mut self.out,
            |keyspace, moment, budget, out| {
                if !keyspace.admit(moment, &admission, out) {
                    return 1;
                }
                read_all(keyspace, moment, budget, db, run, out, |_| ())
            },
            || unit_of(proto, db, &admission, run),
        );
        let answered = self.socket.meanwhile(notices, reading).await;
        let seen = answered.as_ref().ok().map(|answered| answered.revision);
        let commands = match answered {
            Ok(answered) => {
                self.answer(answered.replies).await;
                Ok(run.len().min(answered.commands as usize).max(1))
            }
            Err(error) => Err(error),
        };
        self.end_read(cached, seen);
        commands
    }

    /// Whether commands that read keys outside of a unit run on the leader.
    fn asks_leader(&self) -> bool {
        let lacks_state = || {
            let engine = self.route.group(&self.shared).engine();
            engine.is_fed() || engine.integrity().is_damaged()
        };
        self.read_mode() != ReadMode::Local || self.shared.is_loaded() && lacks_state()
    }

    fn read_mode(&self) -> ReadMode {
        let settings = &self.shared.settings;
        if self.state.read_only && !settings.linearizable_readonly() { ReadMode::Local } else { settings.read_mode() }
    }

    /// A server command, or one of the session's own.
    async fn local(&mut self, call: Admitted<'_>) {
        let began = Instant::now();
        let start = self.out.bytes().len();
        let mark = self.out.mark();
        let permit = call.first();
        let done = match permit.entry.session_op() {
            Some(op) => self.session_op(op, permit).await,
            None if permit.entry.concerns_client() => {
                self.show_state(Some(&permit.entry.full_name), self.unread.with_batch);
                let limit = self.bound_reply(permit.entry);
                let (shared, client) = (&*self.shared, &*self.client);
                let done = permit
                    .run_for(&mut ClientCx {
                        shared,
                        client,
                        request: permit.request,
                        state: &mut self.state,
                        out: &mut self.out,
                    })
                    .await;
                self.end_bound(limit).and(done)
            }
            None => self.server_command(permit).await,
        };
        if let Err(error) = done {
            self.out.truncate(mark);
            // EXEC has checked its commands again already.
            if permit.entry.session_op() == Some(SessionOp::Exec) {
                self.out.fail(&error)
            } else if !self.fails_like_a_sentinel(&error) {
                self.fail(error, 1).await
            }
            if self.unanswered > 0 {
                return;
            }
        }
        if let Some(groups) = self.shared.ready() {
            // The reply to SUBSCRIBE, CLIENT TRACKING and the like promises that the client misses nothing.
            match &self.route.routes {
                Some(_) => {
                    _ = Box::pin(join_all(
                        groups.groups().iter().map(|group| group.await_interests()).collect::<Vec<_>>(),
                    ))
                    .await
                }
                None => groups.primary().await_interests().await,
            }
        }
        // EXEC collects the replies of many commands before it sends any.
        self.client.charge(Part::Output, self.out.capacity());
        let start = start.min(self.out.bytes().len());
        self.account(call, began, start);
    }

    async fn server_command(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        let reads_keys = permit.place() == Place::Leader && self.shared.is_loaded();
        loop {
            let engine = reads_keys.then(|| self.route.group(&self.shared).engine().clone());
            let intact = engine.map(|engine| (engine.integrity().trust(), engine));
            let mark = self.out.mark();
            if reads_keys && self.asks_leader() && self.ask_leader(permit).await? {
                return Ok(());
            }

            let done = self.server_command_here(permit).await;
            if intact.is_none_or(|(trust, engine)| engine.integrity().holds(trust)) {
                return done;
            }
            // The replica was damaged meanwhile, so another member has to answer.
            self.out.truncate(mark);
        }
    }

    /// Returns false if this member leads, and has to run the command itself.
    async fn ask_leader(&mut self, permit: Permit<'_>) -> Result<bool, CmdError> {
        let (proto, db) = (self.state.proto, self.state.db);
        let Some(reply) = self.route.group(&self.shared).run_on_leader(proto, db, permit.request.args()).await? else {
            return Ok(false);
        };
        if let Some(ErrorCode::TryAgain(_)) = CmdError::of_reply(&reply).as_ref().map(CmdError::code) {
            return Err(CmdError::KEYS_MOVING);
        }
        self.out.raw(&reply);
        Ok(true)
    }

    async fn server_command_here(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        // INFO and others report this member's state, which must include the writes of all its clients.
        if self.shared.is_loaded() && !permit.entry.has(flag::FAST) {
            for group in self.shared.groups().groups() {
                group.until_applied(group.acknowledged()).await;
            }
        }
        let (shared, client, shard) = (self.shared.clone(), self.client.clone(), self.route.shard().cloned());
        let cx = ServerCx::new(&shared, Some(&client), self.state.db, &permit).in_shard(shard.as_ref());
        let notices = self.may_notify(Take::All);
        let limit = self.bound_reply(permit.entry);
        let done = if permit.entry.blocks() && !self.state.in_exec {
            self.server_blocking_call(permit, &cx).await
        } else {
            self.socket.meanwhile(notices, permit.run(&cx, &mut self.out)).await
        };
        self.end_bound(limit).and(done)
    }

    /// Limits the next reply, because some commands have a long one to each argument or connection. Returns the limit.
    fn bound_reply(&mut self, entry: &Entry) -> usize {
        let limit = if entry.is_sub && self.shared.is_anonymous(&self.client) { SENTINEL_REPLY_BYTES } else { LARGEST };
        let limit = limit.min(self.shared.metrics.local.room_on_member().max(FLUSH_BYTES));
        self.out.bound(self.out.written().saturating_add(limit));
        limit
    }

    fn end_bound(&mut self, limit: usize) -> Result<(), CmdError> {
        self.out.bound(usize::MAX);
        self.out.take_overflow().map_or(Ok(()), |_| Err(CmdError::reply_too_large(limit)))
    }
}

/// The unparsed bytes in the input buffer.
#[derive(Default)]
struct Unread {
    /// Before the current batch was removed.
    with_batch: usize,
    after_batch: usize,
}

/// Moves the task to the end of its thread's queue. Unlike `yield_now`, it costs no system call.
async fn let_others_run() {
    let mut has_moved = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_moved, true) {
            return std::task::Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        std::task::Poll::Pending
    })
    .await;
}
