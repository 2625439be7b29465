//! The part of a pool that serves a tenant with several shards. Like a proxy in front of a Redis Cluster, it collects
//! the commands of many clients by shard, and sends them together.
//!
//! 1. [`Sharded::add`] makes a [`Plan`] for each pipeline. Usually the pipeline becomes a *job* (`job.rs`), and its
//!    commands wait as *tickets* in *queues*: one for the reads of each shard, and one for its writes.
//! 2. At the end of a round, [`Sharded::send`] turns each queue into one unit.
//! 3. [`Sharded::poll_answers`] drives the units, within the pool's task.
//! 4. Before the next round, [`Sharded::settle`] hands their replies to the jobs. A job ends when its last ticket
//!    returns.
//!
//! Many clients share the unit of a queue, so the shard waits for no lock and no long read. It runs only the unit's
//! first commands, perhaps none. The commands that have not run go back to their sessions.
//!
//! The order of two commands *matters* if they are in one pipeline, and either share a key or `pipeline-order` is
//! `strict`.
//!
//! Invariant: writes whose order matters are never under way together in shared units. So any of them can fail alone,
//! and its session repeats it. Reads whose order matters run one by one, or share a unit, which ends at the first read
//! that it cannot answer. So no read that has run is repeated.

mod job;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quorate_common::config::ReadMode;
use quorate_keyspace::commands::Reach;
use quorate_keyspace::spec::flag;
use quorate_raft::{BoxFuture, GroupId};
use quorate_shard::shard::executor::{CommandOutcome, CommitPolicy, Executor, SharedOutcome, SharedReads, Unit};
use quorate_shard::tenant::Routes;
use smallvec::SmallVec;

use self::job::{Job, Jobs, Shards, Ticket};
use super::conditions::wants_redirects;
use super::{Bundle, CONNECTION_STEPS, Kind, Parsed, Pipeline, PoolServer, Received, give_back_all, spawn};
use crate::dispatch::Class;
use crate::session::pipelines::{is_ready, order_of};
use crate::session::routing::{AHEAD, Order, reach_of};
use crate::session::runs::unit_of;

/// A round settles the answers of at most this many units.
const ROUND_UNITS: usize = 16;

/// The slot of each command of a pipeline.
type Slots = SmallVec<[u16; 16]>;

/// Names a queue. Each shard has one for reads and one for writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueId {
    shard: GroupId,
    kind: Kind,
}

/// How a pipeline runs.
enum Plan {
    /// Its writes form a unit of their own, on their only shard.
    OwnUnit,
    /// All its commands join their queues at once.
    AllAtOnce,
    /// Each of its commands joins its queue when the one before it has a reply.
    OneByOne,
    /// Its session runs it.
    GiveBack,
}

/// The result of a unit.
struct Answer {
    /// The unit's commands, in order.
    tickets: Vec<Ticket>,
    /// `None` after a panic.
    outcome: Option<SharedOutcome>,
}

/// The jobs, queues and units of one pool. Only the pool's task uses them, so they need no lock.
pub(super) struct Sharded {
    server: Arc<PoolServer>,
    jobs: Jobs,
    /// The commands for the units of this round, in the order of their arrival.
    queues: BTreeMap<QueueId, Vec<Ticket>>,
    /// The units under way.
    units: FuturesUnordered<BoxFuture<Answer>>,
    /// The answers that are not settled yet.
    answers: Vec<Answer>,
}

impl Sharded {
    pub(super) fn new(server: Arc<PoolServer>) -> Self {
        Self {
            server,
            jobs: Jobs::default(),
            queues: BTreeMap::new(),
            units: FuturesUnordered::new(),
            answers: Vec::new(),
        }
    }

    /// Takes a pipeline that a round has parsed: queues its commands, commits them, or returns them to their session.
    pub(super) fn add(&mut self, routes: &Routes, received: Received, commands: Vec<Parsed>, pipeline: &Pipeline) {
        // Scripts, and commands without exactly one slot, need their session.
        let Some(slots) = slots_of(routes, &commands) else { return received.give_back() };
        let Some(kind @ (Kind::Reads | Kind::Writes)) = pipeline.kind else { return received.give_back() };
        let shards: Shards = slots.iter().map(|slot| routes.owner(*slot)).collect();

        match self.plan(routes, pipeline, slots, &shards) {
            Plan::OwnUnit => self.write_alone(routes, shards[0], Bundle { pipelines: vec![received], commands }),
            Plan::AllAtOnce => self.begin(Job::new(received, commands, kind, shards, None)),
            Plan::OneByOne => {
                // The job keeps this guard, which counts it as a running strict pipeline. Otherwise the contention
                // would seem to end.
                let counted = self.server.shared.pools.contention.count();
                self.begin(Job::new(received, commands, kind, shards, Some(counted)));
            }
            Plan::GiveBack => received.give_back(),
        }
    }

    /// Decides how a pipeline of reads or of writes runs. `slots` and `shards` have one element for each of its
    /// commands.
    #[inline]
    fn plan(&self, routes: &Routes, pipeline: &Pipeline, slots: Slots, shards: &[GroupId]) -> Plan {
        let commands = shards.len();
        let shard_changes = shards.windows(2).filter(|pair| pair[0] != pair[1]).count();
        let has_one_shard = shard_changes == 0;
        let is_writes = pipeline.kind == Some(Kind::Writes);

        // In a shared unit, one write can fail while the next succeeds, so several writes would lose their order. And a
        // long reply must not be held together with those of other clients.
        let needs_own_unit = is_writes && (commands > 1 || pipeline.returns_value);
        if has_one_shard && needs_own_unit {
            return Plan::OwnUnit;
        }

        // The session limits the memory of long replies, and divides pipelines of more than `AHEAD` commands into runs.
        if pipeline.returns_value || commands > AHEAD {
            return Plan::GiveBack;
        }

        // This leaves a single write or only reads, which keep their order within one unit.
        if has_one_shard {
            return Plan::AllAtOnce;
        }

        // Under `pipeline-order key`, only commands on one key must keep their order. Such reads do, because they share
        // a queue. Writes in different slots cannot have a common key.
        if order_of(routes) == Order::Key && (!is_writes || are_distinct(slots)) {
            return Plan::AllAtOnce;
        }

        // The order matters. The session would use a transaction, or one unit for each change of shard. One round trip
        // for each command is better only if transactions contend for locks, and most commands change the shard anyway.
        let changes_shard_often = 2 * shard_changes >= commands;
        if changes_shard_often && self.server.shared.pools.contention.is_high(routes) {
            return Plan::OneByOne;
        }
        Plan::GiveBack
    }

    /// Commits the writes of one pipeline as a pool with one shard would, without a queue.
    fn write_alone(&self, routes: &Routes, shard: GroupId, bundle: Bundle) {
        match self.ready_shard(routes, QueueId { shard, kind: Kind::Writes }) {
            Some(shard) if self.server.pass_gate().is_some() => spawn(self.server.clone().write(shard, bundle)),
            _ => give_back_all(bundle.pipelines),
        }
    }

    /// Adds a job, and queues the commands with which it starts.
    fn begin(&mut self, job: Job) {
        let width = job.width();
        let number = self.jobs.insert(job);
        for at in 0..width {
            self.enqueue(Ticket { job: number, at });
        }
    }

    /// Adds a command to the queue of its shard.
    fn enqueue(&mut self, ticket: Ticket) {
        let job = self.jobs.of(ticket);
        job.open_ticket(ticket.at);

        let id = QueueId { shard: job.shards[ticket.at], kind: job.kind };
        self.queues.entry(id).or_default().push(ticket);
    }

    /// The shard of a queue, unless its commands need their sessions: for a redirect, or to wait for a leader or for
    /// memory.
    fn ready_shard(&self, routes: &Routes, id: QueueId) -> Option<Arc<Executor>> {
        let shard = routes.group(id.shard)?;
        let class = if id.kind == Kind::Reads { Class::Read } else { Class::Write };

        let needs_redirect = wants_redirects(&self.server.shared, &self.server.terms) && !shard.group().is_leader();
        // Only a session can wait for the memory of a reply.
        let lacks_memory = id.kind == Kind::Reads && !self.server.shared.metrics.local.headroom().has_plenty();
        if needs_redirect || lacks_memory || !is_ready(shard, class) {
            return None;
        }
        Some(shard.clone())
    }

    /// Starts a unit for each queue.
    pub(super) fn send(&mut self) {
        if self.queues.is_empty() {
            return;
        }

        // The tenant may have changed since a job has begun.
        let passed = self.server.pass_gate();
        let routes = self.server.shared.groups().routes();

        while let Some((id, tickets)) = self.queues.pop_first() {
            let shard = routes.as_ref().and_then(|routes| self.ready_shard(routes, id));
            let unit = match passed.zip(shard) {
                Some((passed, shard)) => self.run_unit(id.kind, passed.read_mode, shard, tickets),
                None => not_run(tickets),
            };
            self.units.push(unit);
        }
    }

    /// Returns the future that runs the commands of `tickets` on a shard. If any command is denied, none runs.
    #[inline]
    fn run_unit(&self, kind: Kind, mode: ReadMode, shard: Arc<Executor>, tickets: Vec<Ticket>) -> BoxFuture<Answer> {
        let Some(unit) = self.unit_of(&tickets) else { return not_run(tickets) };

        if kind == Kind::Writes {
            let written = async move { SharedOutcome::of_writes(shard.commit_with(unit, CommitPolicy::Shared).await) };
            return answer_of(tickets, written);
        }

        // If a forwarded unit has only reads that take constant time, the leader runs it without a hand-over to another
        // thread.
        let reads = tickets.iter().filter_map(|ticket| self.jobs.command(*ticket));
        let fast = reads.filter(|read| read.entry.has(flag::FAST)).count();
        let reads = SharedReads::new(&unit, tickets.len(), fast);
        answer_of(tickets, async move { shard.read_together(mode, reads).await })
    }

    /// Encodes the commands of `tickets`. Returns `None` if any of them is denied.
    fn unit_of(&self, tickets: &[Ticket]) -> Option<Unit> {
        let call_of = |ticket: &Ticket| self.jobs.command(*ticket).map(|command| Ok(command.call()));
        let calls = tickets.iter().map(call_of).collect::<Option<Vec<_>>>()?;
        let run = self.server.admit(&calls)?;

        let state = &self.server.state;
        Some(unit_of(state.proto, state.db, &state.admission(), run))
    }

    /// Drives the units, and collects their answers. Ready if the pool needs a round to settle some.
    pub(super) fn poll_answers(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let workers = self.server.shared.long_reads.workers();
        while !self.units.is_empty() {
            // The reads of a shard that this member leads run within the poll, so polling must end with the tenant's
            // turn.
            let has_enough = !self.answers.is_empty() && (self.answers.len() >= ROUND_UNITS || workers.is_turn_over());
            if has_enough {
                break;
            }

            let Poll::Ready(Some(answer)) = self.units.poll_next_unpin(cx) else { break };
            self.answers.push(answer);
        }

        if self.answers.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Hands the collected answers to their jobs, and replies to the clients of the jobs that end. Returns the steps of
    /// sending those replies, for the tenant's turn.
    pub(super) fn settle(&mut self) -> u64 {
        let jobs_before = self.jobs.count();
        while let Some(answer) = self.answers.pop() {
            self.distribute(answer);
        }

        // Each job that has ended has made one of a connection's two system calls.
        let ended_jobs = jobs_before - self.jobs.count();
        ended_jobs as u64 * CONNECTION_STEPS / 2
    }

    /// Gives each command of a unit its reply, queues it again, or leaves it to its session.
    #[inline]
    fn distribute(&mut self, answer: Answer) {
        // `PoolServer::run` catches this panic, and closes the connections.
        let outcome = answer.outcome.expect("a unit has panicked, so the outcome of its commands is unknown");

        for (ticket, command) in answer.tickets.into_iter().zip(outcome.commands()) {
            let job = self.jobs.of(ticket);
            match command {
                CommandOutcome::Replied(reply) => {
                    job.accept(ticket.at, reply);
                    if job.continues_after(ticket.at) {
                        self.enqueue(Ticket { at: ticket.at + 1, ..ticket });
                    }
                }
                CommandOutcome::Postponed if !job.is_stopped => self.enqueue(ticket),
                CommandOutcome::Postponed | CommandOutcome::RunAlone => job.is_stopped = true,
            }

            // This comes last, so that a job with a new ticket does not end.
            if let Some(ended) = self.jobs.close(ticket) {
                ended.end(&self.server);
            }
        }
    }
}

/// The slot of each command, or `None` if a command does not have exactly one.
#[inline]
fn slots_of(routes: &Routes, commands: &[Parsed]) -> Option<Slots> {
    let slot_of = |command: &Parsed| match reach_of(routes.colocation(), &command.call()).0 {
        Reach::Slot(slot) => Some(slot),
        _ => None,
    };
    commands.iter().map(slot_of).collect()
}

/// Whether no slot occurs twice.
fn are_distinct(mut slots: Slots) -> bool {
    slots.sort_unstable();
    slots.windows(2).all(|pair| pair[0] != pair[1])
}

/// The answer for commands that no shard gets. [`Sharded::distribute`] leaves them to their sessions, as after any
/// other unit that has not run.
fn not_run(tickets: Vec<Ticket>) -> BoxFuture<Answer> {
    answer_of(tickets, async { SharedOutcome::NotRun })
}

/// Wraps the future of a unit's outcome. A panic in it becomes part of the answer, because units are polled outside of
/// a round, where it would end the pool's task.
fn answer_of(tickets: Vec<Ticket>, outcome: impl Future<Output = SharedOutcome> + Send + 'static) -> BoxFuture<Answer> {
    Box::pin(AssertUnwindSafe(outcome).catch_unwind().map(move |done| Answer { tickets, outcome: done.ok() }))
}
