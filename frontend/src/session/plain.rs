//! Serves the ready connections of a pool in one task, so that they share the fixed costs of a request.
//!
//! A *round* reads each ready connection once. All reads then run under one lock and one check of the lease, and all single writes
//! form one unit, as do all single scripts. The connections have no buffers and no timers of their own. With several shards, each
//! has its own units (`sharded.rs`).
//!
//! This is only a shorter way to the same handlers, permits and executor. Whenever something is unusual, the connection goes back to
//! its session with the requests that have not run: another kind of command, a long read, an incomplete request, a slow reader.

mod sharded;

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_common::config::ReadMode;
use quorate_common::offload::LARGE_BYTES;
use quorate_common::resp::{Command, Limits, split_replies};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::{EXACT_SCRIPT_REPLIES, SHARED_UNITS};
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Group, Sharding, flag};
use quorate_raft::Pieces;
use quorate_shard::shard::executor::{Executor, QuickReads, WriteReplies};
use tokio::time::Instant;

use self::sharded::Sharded;
use super::account::Caller;
use super::effort::Size;
use super::memory::running_bytes;
use super::runs::{read_all, returns_value, unit_of};
use super::samples::sample;
use super::socket::READ_BYTES;
use super::{CHARGED_BATCH_BYTES, FLUSH_BYTES, KEEP_OUTPUT_BYTES, READ_COMMANDS, let_others_run};
use crate::connection::memory::Part;
use crate::connection::pool::{Connection, Pool, Ready, Slot, Terms};
use crate::connection::state::State;
use crate::context::Shared;
use crate::dispatch::{Admitted, Call, Class, Entry, Resolved, admit_in};
use crate::server::catalog_of;

/// A round takes no further connection once its requests have this many steps: about a millisecond with their system calls.
const ROUND_STEPS: u64 = 4000;
/// The steps of a connection's system calls.
const CONNECTION_STEPS: u64 = 40;

// Invariant: both are empty between two uses, so they affect no result.
thread_local! {
    static INPUT: Cell<BytesMut> = Cell::default();
    static OUTPUT: Cell<BytesMut> = Cell::default();
}

/// What a pool runs together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Reads,
    Writes,
    /// Scripts that are known to write. Others must be tried as reads first (`scripts.rs`).
    Scripts,
}

/// Checks whether a pool can run a client's pipeline: commands of one kind, and at most one write with a long reply.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) kind: Option<Kind>,
    returns_value: bool,
}

impl Pipeline {
    /// Returns false if the pipeline needs a session with this call.
    #[inline]
    pub(super) fn add(&mut self, shared: &Shared, call: &Call<'_>) -> bool {
        let entry = call.entry;
        let is_plain = !entry.has(flag::BLOCKING | flag::MAY_REPLICATE | flag::ADMIN)
            && entry.meta.group != Group::Scripting
            && entry.meta.sharding != Sharding::Patterns;
        // Below that level, a script's reply can be incomplete, and would take in those of other clients.
        let is_known_writer =
            || shared.level() >= EXACT_SCRIPT_REPLIES && shared.writing_scripts.contains(&call.request[1]);
        let kind = match entry.class {
            Class::Read if is_plain => Kind::Reads,
            Class::Write if returns_value(call) && std::mem::replace(&mut self.returns_value, true) => return false,
            Class::Write if is_plain => Kind::Writes,
            Class::Write if entry.runs_script && is_known_writer() => Kind::Scripts,
            _ => return false,
        };
        *self.kind.get_or_insert(kind) == kind
    }
}

/// False if the tenant or the member is in a state that sessions must handle.
pub(super) fn is_usual(shared: &Shared, terms: &Terms, state: &State) -> bool {
    let Some(router) = shared.ready() else { return false };
    let suits_shards = match router.routes() {
        None => !redirects(shared, terms) || router.primary().group().is_leader(),
        Some(_) => shared.level() >= SHARED_UNITS,
    };
    suits_shards
        && shared.users.version() == state.users_version
        && shared.settings.read_mode() == ReadMode::Lease
        && shared.settings.timeout() == terms.timeout
        && !shared.clients.has_pause()
        && !router.is_joining()
        && !shared.rate_caps.are_set()
        && !shared.hub.is_monitored()
        && !shared.metrics.is_eviction_behind()
        && !shared.metrics.is_memory_used_up()
}

/// Whether the clients may want a redirect from a member that does not lead.
fn redirects(shared: &Shared, terms: &Terms) -> bool {
    terms.follows_redirects || shared.redirects(None)
}

/// The pool for connections in this state.
pub(super) fn join(shared: &Arc<Shared>, terms: Terms, state: &State) -> Arc<Pool> {
    shared.pools.join(terms, |ready| {
        let (proto, db, users_version) = (state.proto, state.db, state.users_version);
        let state = State { proto, db, users_version, ..State::new(state.user.clone()) };
        spawn(Arc::new(Server { shared: shared.clone(), terms, state }).run(ready));
    })
}

/// Starts a task that tokio does not interrupt after some socket calls. It would take the interruption for a slow reader.
fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    #[cfg(not(madsim))]
    let task = tokio::task::unconstrained(task);
    quorate_raft::spawn(task);
}

/// What one connection has sent in a round.
struct Request {
    connection: Box<Connection>,
    input: Bytes,
    commands: usize,
}

impl Request {
    fn give_back(self) {
        self.connection.give_back(self.input, None);
    }
}

/// The requests that follow those of `run`.
fn input_after(input: &Bytes, run: Admitted<'_>) -> Bytes {
    input.slice(run.iter().map(|permit| permit.request.wire_bytes()).sum::<usize>()..)
}

/// Splits the replies of a unit. Long ones become copies, because a slow reader must not keep all others in memory.
fn separate(mut pieces: Pieces) -> Vec<Bytes> {
    let joined = if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() };
    drop(pieces);
    let own = |reply: &[u8]| if reply.len() < FLUSH_BYTES { joined.slice_ref(reply) } else { reply.to_vec().into() };
    split_replies(&joined).map(own).collect()
}

/// A [`Call`] that owns its request.
struct Parsed {
    request: Command,
    entry: &'static Entry,
    first_arg: usize,
}

impl Parsed {
    fn call(&self) -> Call<'_> {
        Call { request: &self.request, entry: self.entry, first_arg: self.first_arg }
    }
}

fn calls_of(commands: &[Parsed]) -> Vec<Resolved<'_>> {
    commands.iter().map(|command| Ok(command.call())).collect()
}

/// Requests that run together, and their commands in the same order.
#[derive(Default)]
struct Batch {
    requests: Vec<Request>,
    commands: Vec<Parsed>,
}

/// The task of a pool.
struct Server {
    shared: Arc<Shared>,
    terms: Terms,
    /// The state that all its connections have.
    state: State,
}

impl Server {
    async fn run(self: Arc<Self>, ready: Arc<Ready>) {
        let (workers, mut slots) = (self.shared.long_reads.workers(), VecDeque::new());
        let mut sharded = Sharded::new(self.clone());
        while poll_fn(|cx| ready.poll_take(&mut slots, sharded.poll_answers(cx), cx)).await {
            if workers.is_turn_over() {
                workers.next_turn().await;
            }
            // A panic closes the connections of its round, and must not leave the others without a task.
            let round = catch_unwind(AssertUnwindSafe(|| sharded.settle() + self.round(&mut slots, &mut sharded)));
            let steps = round.inspect_err(|_| sharded = Sharded::new(self.clone())).unwrap_or(0);
            if steps > 0 {
                workers.charge(steps);
                let_others_run().await;
            }
        }
        self.shared.pools.forget(&self.terms);
    }

    /// Serves some of the ready connections. Returns the steps, without those that the executor charges.
    fn round(self: &Arc<Self>, slots: &mut VecDeque<Arc<Slot>>, sharded: &mut Sharded) -> u64 {
        let routes = self.shared.groups().routes();
        let (mut buffer, mut steps) = (INPUT.take(), 0);
        let ([mut reads, mut writes, mut scripts], mut units) = (<[Batch; 3]>::default(), Vec::new());
        while steps < ROUND_STEPS
            && let Some(slot) = slots.pop_front()
        {
            if buffer.capacity() < READ_BYTES {
                buffer.reserve(2 * READ_BYTES);
            }
            let Some(connection) = slot.receive(&mut (&mut buffer).limit(READ_BYTES)) else { continue };
            let mut request = Request { connection, input: buffer.split().freeze(), commands: 0 };
            request.connection.client.count_input(&self.shared.metrics, request.input.len());
            self.shared.metrics.socket_reads.inc();
            steps += CONNECTION_STEPS;
            let first = reads.commands.len();
            if reads.commands.capacity() == 0 {
                reads.commands.reserve(slots.len().min(READ_COMMANDS) + 1);
            }
            let Some((pipeline, cost)) = self.parse(&request.input, &mut reads.commands) else {
                reads.commands.truncate(first);
                request.give_back();
                continue;
            };
            (steps, request.commands) = (steps + cost, reads.commands.len() - first);
            request.connection.history.has_published |= pipeline.kind == Some(Kind::Scripts);
            if let Some(routes) = &routes {
                sharded.add(routes, request, reads.commands.drain(first..).collect(), &pipeline);
            } else if pipeline.kind == Some(Kind::Reads) {
                reads.requests.push(request);
            } else if request.commands == 1 && !pipeline.returns_value {
                // An operator may have to skip the unit of a script, which should not include other writes.
                let unit = if pipeline.kind == Some(Kind::Scripts) { &mut scripts } else { &mut writes };
                unit.commands.extend(reads.commands.pop());
                unit.requests.push(request);
            } else {
                // The commands of a unit share its `write-memory-limit`, and these could not be repeated in their order.
                units.push(Batch { requests: vec![request], commands: reads.commands.split_off(first) });
            }
        }
        INPUT.set(buffer);
        units.extend([writes, scripts].into_iter().filter(|unit| !unit.requests.is_empty()));
        // Checked after the sockets: a client may have sent its request because it knows of a change.
        sharded.send();
        if steps == 0 || routes.is_some() || !self.is_usual() {
            units.into_iter().chain([reads]).flat_map(|batch| batch.requests).for_each(Request::give_back);
            return steps;
        }
        units.into_iter().for_each(|unit| spawn(self.clone().write(self.shard().clone(), unit)));
        if !reads.requests.is_empty() {
            let began = Instant::now();
            match self.shard().leased_reads() {
                Some(quick) => self.read(reads, &quick, began, Duration::ZERO),
                None => spawn(self.clone().read_on_follower(reads, began)),
            }
        }
        steps
    }

    fn is_usual(&self) -> bool {
        is_usual(&self.shared, &self.terms, &self.state)
    }

    /// The shard of a tenant that has only one.
    fn shard(&self) -> &Arc<Executor> {
        self.shared.groups().primary()
    }

    /// Adds the commands in `input`, and returns their steps. Returns `None` if they need a session.
    fn parse(&self, input: &Bytes, commands: &mut Vec<Parsed>) -> Option<(Pipeline, u64)> {
        let limits = Limits { max_bulk_bytes: self.shared.settings.proto_max_bulk_len(), ..Limits::DEFAULT };
        let (catalog, level) = (catalog_of(&self.shared), self.shared.level());
        let (mut pipeline, mut size) = (Pipeline::default(), Size::default());
        while size.bytes < input.len() {
            let request = Command::parse_whole(input, size.bytes, &limits)?;
            let call = catalog.call(&request, level).ok()?;
            if !pipeline.add(&self.shared, &call) || self.shared.disables(&request[0]) {
                return None;
            }
            size.add(&request);
            let Call { entry, first_arg, .. } = call;
            commands.push(Parsed { request, entry, first_arg });
        }
        // The session moves a long check of permissions to another thread.
        let user = self.state.user.as_ref().filter(|user| !user.is_unrestricted());
        let check = user.map_or(0, |user| user.check_cost().steps(size.arguments, size.bytes));
        (check < ROUND_STEPS).then(|| (pipeline, size.steps() + check))
    }

    /// Returns `None` if any call is denied. The sessions then find out which.
    fn admit<'a>(&self, calls: &'a [Resolved<'a>]) -> Option<Admitted<'a>> {
        admit_in(self.state.db, self.state.user.as_deref(), calls).ok().filter(|run| run.len() == calls.len())
    }

    async fn read_on_follower(self: Arc<Self>, batch: Batch, began: Instant) {
        match self.shard().follower_reads(batch.requests.len()).await {
            Some(quick) => {
                let now = Instant::now();
                self.read(batch, &quick, now, now - began);
            }
            None => batch.requests.into_iter().for_each(Request::give_back),
        }
    }

    /// Runs reads that have waited for the leader until `now`.
    fn read(&self, Batch { requests, commands }: Batch, quick: &QuickReads<'_>, now: Instant, waited: Duration) {
        let calls = calls_of(&commands);
        let Some(run) = self.admit(&calls) else { return requests.into_iter().for_each(Request::give_back) };
        sample(&self.shared, self.state.db, run.range(0..requests[0].commands));
        let (admission, mut out) = (self.state.admission(), ReplyBuf::over(OUTPUT.take(), self.state.proto));
        // `out` has the replies of the calls from `first` on, and `ends` their ends. Those before `at` are sent.
        let (mut ends, mut first, mut at) = (Vec::<usize>::with_capacity(run.len().min(READ_COMMANDS)), 0, 0);
        let (mut each, mut shares) = (Duration::ZERO, true);
        for request in requests {
            if first + ends.len() <= at {
                out.clear();
                ends.clear();
                first = at;
            }
            let (start, end) = (if at == first { 0 } else { ends[at - first - 1] }, at + request.commands);
            while first + ends.len() < end && out.written() - start < FLUSH_BYTES {
                // Only an empty buffer takes the replies of later requests, so it never holds those of two full passes.
                let (next, known) = (first + ends.len(), ends.len());
                let last = if shares && known == 0 { run.len() } else { end };
                let (pass, began) = (run.range(next..last.min(next + READ_COMMANDS)), Instant::now());
                let answered = quick.run(&mut out, |view, moment, budget, out| {
                    let is_admitted = view.admit(moment, &admission, out);
                    if is_admitted {
                        read_all(view, moment, budget, self.state.db, pass, out, |end| ends.push(end))
                    } else {
                        0
                    }
                });
                ends.truncate(known + answered as usize);
                if answered > 0 {
                    each = began.elapsed() / answered;
                } else if last > end {
                    // The cause may be a later request.
                    shares = false;
                } else {
                    break;
                }
            }
            let answered = end.min(first + ends.len());
            if answered == at {
                request.give_back();
            } else {
                let (took, replies) = (waited + each * (answered - at) as u32, start..ends[answered - first - 1]);
                self.reply(request, run.range(at..answered), &out.bytes()[replies], now, took);
            }
            at = end;
        }
        out.clear();
        if out.capacity() <= LARGE_BYTES {
            OUTPUT.set(out.into_inner());
        }
    }

    async fn write(self: Arc<Self>, shard: Arc<Executor>, Batch { mut requests, commands }: Batch) {
        let calls = calls_of(&commands);
        let Some(run) = self.admit(&calls) else { return requests.into_iter().for_each(Request::give_back) };
        sample(&self.shared, self.state.db, run.range(0..requests[0].commands));
        let mut at = 0;
        for request in &mut requests {
            request.connection.history.has_written = true;
            if request.input.len() >= CHARGED_BATCH_BYTES {
                let own = commands[at..at + request.commands].iter();
                request.connection.client.charge(Part::Batch, own.map(|own| running_bytes(&own.request)).sum());
            }
            at += request.commands;
        }
        let began = Instant::now();
        let unit = unit_of(self.state.proto, self.state.db, &self.state.admission(), run);
        let written = shard.commit_pipeline(unit).await;
        requests.iter().for_each(|request| request.connection.client.charge(Part::Batch, 0));
        let WriteReplies { replies, deferred } = match written {
            Ok(written) => written,
            Err(error) if error.is_outdated() || error.is_disk_full() => {
                return requests.into_iter().for_each(Request::give_back);
            }
            Err(error) => {
                let errors = CmdError::from(error).to_reply().repeat(run.len());
                WriteReplies { replies: vec![errors.into()], deferred: 0 }
            }
        };

        // The sessions of deferred commands send them again.
        let run = run.range(0..run.len() - deferred);
        requests.drain(run.len().min(requests.len())..).for_each(Request::give_back);
        if requests.len() > 1 {
            return self.reply_to_each(requests, run, replies, began).await;
        }
        if let Some(request) = requests.pop() {
            let now = Instant::now();
            self.reply_in_pieces(request, run, &replies, now, now - began);
        }
    }

    /// Answers the requests of a shared unit, which have one command each.
    async fn reply_to_each(&self, requests: Vec<Request>, run: Admitted<'_>, replies: Pieces, began: Instant) {
        let replies = if replies.iter().map(Bytes::len).sum::<usize>() < LARGE_BYTES {
            separate(replies)
        } else {
            self.shared.long_reads.workers().blocking(|| separate(replies)).await.unwrap_or_default()
        };
        if replies.len() != requests.len() {
            // No client may get the reply of another.
            return requests.into_iter().for_each(|request| request.connection.close());
        }
        let now = Instant::now();
        for (at, (request, reply)) in requests.into_iter().zip(replies).enumerate() {
            let is_over_limit = CmdError::of_reply(&reply) == Some(CmdError::TOO_MUCH_MEMORY);
            // It has changed nothing, and other clients may have used up the limit. A script has its own, and may have written.
            if is_over_limit && !run.first().entry.runs_script {
                request.give_back();
            } else {
                self.reply_in_pieces(request, run.range(at..at + 1), &[reply], now, now - began);
            }
        }
    }

    /// Leaves long replies to the session, without a copy.
    fn reply_in_pieces(
        &self,
        mut request: Request,
        run: Admitted<'_>,
        replies: &[Bytes],
        now: Instant,
        took: Duration,
    ) {
        match replies {
            [whole] if whole.len() < FLUSH_BYTES => self.reply(request, run, whole, now, took),
            pieces if pieces.iter().map(Bytes::len).sum::<usize>() < FLUSH_BYTES => {
                self.reply(request, run, &pieces.concat(), now, took);
            }
            _ => {
                self.account(&mut request.connection, run, &[], now, took);
                let caller = Caller { shared: &self.shared, client: &request.connection.client };
                caller.note_large(
                    run.iter().map(|permit| *permit),
                    request.input.len(),
                    replies.iter().map(Bytes::len).sum(),
                );
                request.connection.give_back(input_after(&request.input, run), Some(replies.to_vec()));
            }
        }
    }

    /// Sends the replies to `run`, which are the first commands of a request.
    fn reply(&self, request: Request, run: Admitted<'_>, replies: &[u8], now: Instant, took: Duration) {
        let Request { mut connection, input, commands } = request;
        self.account(&mut connection, run, replies, now, took);
        let caller = Caller { shared: &self.shared, client: &connection.client };
        caller.note_large(run.iter().map(|permit| *permit), input.len(), replies.len());

        let is_limited = || self.shared.settings.client_output_buffer_limits()[0].hard_bytes > 0;
        let mut sent = Err(0);
        if replies.len() <= KEEP_OUTPUT_BYTES || !is_limited() {
            self.shared.metrics.socket_writes.inc();
            sent = connection.send(replies);
        }
        connection.client.count_output(&self.shared.metrics, sent.err().unwrap_or(replies.len()));
        if sent.is_ok() && run.len() == commands {
            return connection.resume();
        }
        let unsent = sent.err().map(|sent| vec![Bytes::copy_from_slice(&replies[sent..])]);
        connection.give_back(input_after(&input, run), unsent);
    }

    fn account(&self, connection: &mut Connection, run: Admitted<'_>, replies: &[u8], now: Instant, took: Duration) {
        Caller { shared: &self.shared, client: &connection.client }.account(self.state.db, run, took, replies);
        let last = run.range(run.len() - 1..run.len()).first().entry;
        connection.client.update(|view| (view.active, view.last_command) = (now, &last.full_name));
        connection.history.has_run = true;
        self.shared.metrics.pooled.add(run.len() as u64);
    }
}
