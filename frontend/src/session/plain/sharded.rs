//! The part of a pool that serves a tenant with several shards, as a proxy would.
//!
//! The commands of all connections wait in *queues*: one for the reads of each shard, and one for its writes. A queue leaves as one
//! unit. It grows while its last unit is with another member, so the more clients there are, the fewer messages each needs. If the member
//! lacks CPU time, the queues also wait for each other.
//!
//! Invariant: writes whose order matters are never under way together. So any of them can fail alone, and its session repeats it.
//! Reads whose order matters share one unit, which ends at the first that it cannot answer. So no read that has run is repeated.

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quorate_common::resp::split_replies;
use quorate_keyspace::commands::Reach;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;
use quorate_raft::{BoxFuture, GroupId};
use quorate_shard::shard::executor::{Executor, Unit};
use quorate_shard::tenant::Routes;
use smallvec::SmallVec;
use tokio::time::{Instant, Sleep, sleep};

use super::{Batch, CONNECTION_STEPS, Kind, Parsed, Pipeline, Request, Server, calls_of, redirects, spawn};
use crate::connection::contention::Counted;
use crate::connection::memory::Part;
use crate::connection::pool::Progress;
use crate::dispatch::Class;
use crate::session::memory::running_bytes;
use crate::session::pipelines::{is_ready, order_of};
use crate::session::routing::{AHEAD, Order, reach_of};
use crate::session::runs::unit_of;
use crate::session::{CHARGED_BATCH_BYTES, FLUSH_BYTES, READ_COMMANDS};

/// How long a queue waits for its last unit, or for other queues. A leader may have died.
const LONGEST_WAIT: Duration = Duration::from_millis(50);
/// A round settles the answers of at most this many units.
const ROUND_UNITS: usize = 16;

/// Queues wait for each other only if the pool has this many requests. The simulator has few clients.
const MANY_JOBS: usize = if cfg!(madsim) { 2 } else { 16 };
/// A queue with the commands of this many average requests gains little from more.
const LONG_QUEUE: usize = 16;

type QueueId = (GroupId, Kind);

/// A command, by the number of its job and its position in that.
#[derive(Clone, Copy)]
struct Ticket {
    job: usize,
    at: usize,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<Ticket>,
    /// The units under way.
    units: usize,
    /// When the last one left for another member, and with how many commands.
    forwarded: Option<(Instant, usize)>,
    /// Since when it waits for other queues.
    held_since: Option<Instant>,
}

impl Queue {
    fn forwarded_commands(&self) -> usize {
        self.forwarded.map_or(0, |(_, commands)| commands)
    }
}

/// The result of a unit.
struct Answer {
    queue: QueueId,
    tickets: Vec<Ticket>,
    /// Those to its first commands. `None` after a panic.
    replies: Option<Bytes>,
}

/// A request whose commands wait or run.
struct Job {
    request: Request,
    commands: Vec<Parsed>,
    kind: Kind,
    shards: SmallVec<[GroupId; 1]>,
    /// Set if each command waits for the one before it.
    strict: Option<Counted>,
    /// The replies in the order of their arrival, and the place of each command's. That is empty until it has run.
    replies: Vec<u8>,
    places: SmallVec<[Range<usize>; 1]>,
    /// The commands that wait in a queue or run.
    open: usize,
    /// No further command leaves, and the session runs the rest.
    is_stopped: bool,
    began: Instant,
}

/// See the module's documentation.
pub(super) struct Sharded {
    server: Arc<Server>,
    jobs: Vec<Option<Job>>,
    free: Vec<usize>,
    /// The sum of [`Job::width`].
    widths: usize,
    queues: BTreeMap<QueueId, Queue>,
    units: FuturesUnordered<BoxFuture<Answer>>,
    answers: Vec<Answer>,
    /// Runs while a queue waits.
    timer: Option<Pin<Box<Sleep>>>,
}

fn are_distinct(mut slots: SmallVec<[u16; 16]>) -> bool {
    slots.sort_unstable();
    slots.windows(2).all(|pair| pair[0] != pair[1])
}

async fn run_writes(shard: Arc<Executor>, unit: Unit, commands: usize) -> Bytes {
    shard.commit_shared(unit).await.unwrap_or_else(|error| CmdError::from(error).to_reply().repeat(commands).into())
}

fn answer_of(
    queue: QueueId,
    tickets: Vec<Ticket>,
    replies: impl Future<Output = Bytes> + Send + 'static,
) -> BoxFuture<Answer> {
    Box::pin(AssertUnwindSafe(replies).catch_unwind().map(move |done| Answer { queue, tickets, replies: done.ok() }))
}

impl Sharded {
    pub(super) fn new(server: Arc<Server>) -> Self {
        let (jobs, free, queues, units, answers) = Default::default();
        Self { server, jobs, free, widths: 0, queues, units, answers, timer: None }
    }

    /// Queues the commands of a request, or returns it to its session.
    pub(super) fn add(&mut self, routes: &Routes, request: Request, commands: Vec<Parsed>, pipeline: &Pipeline) {
        let slot_of = |command: &Parsed| match reach_of(routes.colocation(), &command.call()).0 {
            Reach::Slot(slot) => Some(slot),
            _ => None,
        };
        let slots: Option<SmallVec<[u16; 16]>> = commands.iter().map(slot_of).collect();
        let (Some(slots), Some(kind @ (Kind::Reads | Kind::Writes))) = (slots, pipeline.kind) else {
            return request.give_back();
        };
        let shards = SmallVec::from_iter(slots.iter().map(|slot| routes.owner(*slot)));
        let changes = shards.windows(2).filter(|pair| pair[0] != pair[1]).count();

        let contention = &self.server.shared.pools.contention;
        let strict = if changes == 0 && kind == Kind::Writes && (commands.len() > 1 || pipeline.returns_value) {
            return match self.ready_shard(routes, (shards[0], kind)).filter(|_| self.server.is_usual()) {
                Some(shard) => spawn(self.server.clone().write(shard, Batch { requests: vec![request], commands })),
                None => request.give_back(),
            };
        } else if pipeline.returns_value || commands.len() > AHEAD {
            return request.give_back();
        } else if changes == 0 || order_of(routes) == Order::Key && (kind == Kind::Reads || are_distinct(slots)) {
            None
        } else if 2 * changes >= commands.len() && contention.is_high(routes) {
            Some(contention.count())
        } else {
            return request.give_back();
        };

        if request.input.len() >= CHARGED_BATCH_BYTES {
            request.connection.client.charge(Part::Batch, commands.iter().map(|own| running_bytes(&own.request)).sum());
        }
        let (replies, places, began) = (Vec::new(), SmallVec::from_elem(0..0, commands.len()), Instant::now());
        self.begin(Job { request, commands, kind, shards, strict, replies, places, open: 0, is_stopped: false, began });
    }

    fn begin(&mut self, new: Job) {
        let first_commands = new.width();
        self.widths += first_commands;
        let job = self.free.pop().unwrap_or_else(|| {
            self.jobs.push(None);
            self.jobs.len() - 1
        });
        self.jobs[job] = Some(new);
        (0..first_commands).for_each(|at| self.enqueue(Ticket { job, at }));
    }

    fn job(&mut self, ticket: Ticket) -> &mut Job {
        self.jobs[ticket.job].as_mut().expect("invariant: a job outlives its tickets")
    }

    fn command(&self, ticket: Ticket) -> Option<&Parsed> {
        self.jobs[ticket.job].as_ref().map(|job| &job.commands[ticket.at])
    }

    fn enqueue(&mut self, ticket: Ticket) {
        let job = self.job(ticket);
        job.open += 1;
        let queue = (job.shards[ticket.at], job.kind);
        self.queues.entry(queue).or_default().waiting.push(ticket);
    }

    /// The shard of a queue, unless its commands need their sessions.
    fn ready_shard(&self, routes: &Routes, (id, kind): QueueId) -> Option<Arc<Executor>> {
        let (shard, class) = (routes.group(id)?, if kind == Kind::Reads { Class::Read } else { Class::Write });
        let stays = !redirects(&self.server.shared, &self.server.terms) || shard.group().is_leader();
        (stays && is_ready(shard, class)).then(|| shard.clone())
    }

    /// The length at which a queue leaves while the member lacks CPU time. Once most commands wait, the longer queues leave together.
    fn wanted_length(&self, now: Instant) -> usize {
        let jobs = self.jobs.len() - self.free.len();
        let long = LONG_QUEUE * self.widths / jobs.max(1);

        // A shard that is hot or has stalled must not hold the others back.
        let is_usual = |queue: &&Queue| {
            queue.waiting.len() + queue.forwarded_commands() < long
                && queue.forwarded.is_none_or(|(at, _)| now < at + 2 * LONGEST_WAIT)
        };
        let (mut waiting, mut forwarded, mut longest) = (0, 0, 0);
        for queue in self.queues.values().filter(is_usual) {
            waiting += queue.waiting.len();
            forwarded += queue.forwarded_commands();
            longest = queue.waiting.len().max(longest);
        }

        if (waiting + forwarded).min(jobs) < MANY_JOBS {
            0
        } else if waiting < forwarded {
            long
        } else {
            (2 * longest).div_ceil(3)
        }
    }

    /// Sends the queues that are due.
    pub(super) fn send(&mut self) {
        if self.queues.is_empty() {
            return;
        }
        let (now, mut due) = (Instant::now(), SmallVec::<[_; 16]>::new());
        let wanted = if self.server.shard().group().is_under_pressure() { self.wanted_length(now) } else { 0 };
        for (id, queue) in self.queues.iter_mut().filter(|(_, queue)| !queue.waiting.is_empty()) {
            let is_free = queue.forwarded.is_none_or(|(at, _)| now >= at + LONGEST_WAIT);
            let is_held = queue.waiting.len() < wanted && now < *queue.held_since.get_or_insert(now) + LONGEST_WAIT;
            if queue.waiting.len() >= READ_COMMANDS || is_free && !is_held {
                queue.held_since = None;
                due.push((*id, std::mem::take(&mut queue.waiting)));
            } else {
                self.timer.get_or_insert_with(|| Box::pin(sleep(LONGEST_WAIT)));
            }
        }

        let routes =
            (!due.is_empty() && self.server.is_usual()).then(|| self.server.shared.groups().routes()).flatten();
        for (id, tickets) in due {
            let shard = routes.as_ref().and_then(|routes| self.ready_shard(routes, id));
            let queue = self.queues.entry(id).or_default();
            queue.units += 1;
            queue.forwarded = shard.as_ref().filter(|shard| !shard.group().is_leader()).map(|_| (now, tickets.len()));

            let commands = tickets.len();
            self.units.push(match shard.and_then(|shard| Some((shard, self.unit_of(&tickets)?))) {
                Some((shard, unit)) if id.1 == Kind::Writes => {
                    answer_of(id, tickets, run_writes(shard, unit, commands))
                }
                Some((shard, unit)) => {
                    let fast = tickets
                        .iter()
                        .filter_map(|ticket| self.command(*ticket))
                        .filter(|one| one.entry.has(flag::FAST))
                        .count();
                    answer_of(id, tickets, async move { shard.read_shared(unit, commands, fast).await })
                }
                None => answer_of(id, tickets, async { Bytes::new() }),
            });
        }
    }

    /// `None` if any command is denied.
    fn unit_of(&self, tickets: &[Ticket]) -> Option<Unit> {
        let call = |ticket: &Ticket| Some(Ok(self.command(*ticket)?.call()));
        let (calls, state) = (tickets.iter().map(call).collect::<Option<Vec<_>>>()?, &self.server.state);
        Some(unit_of(state.proto, state.db, &state.admission(), self.server.admit(&calls)?))
    }

    /// Runs the units. Ready if a round has work here.
    pub(super) fn poll_answers(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // The reads of a shard that this member leads run within the poll.
        let workers = self.server.shared.long_reads.workers();
        while !self.units.is_empty()
            && (self.answers.is_empty() || self.answers.len() < ROUND_UNITS && !workers.is_turn_over())
            && let Poll::Ready(Some(answer)) = self.units.poll_next_unpin(cx)
        {
            self.answers.push(answer);
        }

        let has_waited = self.timer.take_if(|timer| timer.poll_unpin(cx).is_ready()).is_some();
        if has_waited || !self.answers.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Hands the answers to their jobs, and replies to those that are complete. Returns the steps.
    pub(super) fn settle(&mut self) -> u64 {
        let ended = self.free.len();
        while let Some(Answer { queue: id, tickets, replies }) = self.answers.pop() {
            let queue = self.queues.entry(id).or_default();
            (queue.units, queue.forwarded) = (queue.units - 1, None);
            if queue.units == 0 && queue.waiting.is_empty() {
                self.queues.remove(&id);
            }

            let whole = replies.expect("a unit has panicked, so the outcome of its commands is unknown");
            let mut replies = split_replies(&whole);
            for ticket in tickets {
                match replies.next() {
                    // Other clients may have used up the limit of a unit of writes.
                    Some(reply)
                        if id.1 == Kind::Reads || CmdError::of_reply(reply) != Some(CmdError::TOO_MUCH_MEMORY) =>
                    {
                        self.accept(ticket, reply)
                    }
                    // The reads before it have used up the budget.
                    None if id.1 == Kind::Reads && !whole.is_empty() && !self.job(ticket).is_stopped => {
                        self.enqueue(ticket)
                    }
                    _ => self.job(ticket).is_stopped = true,
                }
                self.close(ticket);
            }
        }
        (self.free.len() - ended) as u64 * CONNECTION_STEPS / 2
    }

    fn accept(&mut self, ticket: Ticket, reply: &[u8]) {
        let job = self.job(ticket);
        job.places[ticket.at] = job.replies.len()..job.replies.len() + reply.len();
        job.replies.extend_from_slice(reply);
        if job.replies.len() >= CHARGED_BATCH_BYTES {
            job.request.connection.client.charge(Part::Replies, job.replies.capacity());
        }

        // The session sends large replies as they come. Until it takes over, each shard adds at most the replies of one unit.
        job.is_stopped |= job.replies.len() >= FLUSH_BYTES;
        let is_next_due = job.strict.is_some() && ticket.at + 1 < job.commands.len();
        if is_next_due && !job.is_stopped && !job.request.connection.client.must_leave() {
            self.enqueue(Ticket { at: ticket.at + 1, ..ticket });
        }
    }

    fn close(&mut self, ticket: Ticket) {
        self.job(ticket).open -= 1;
        if let Some(job) = self.jobs[ticket.job].take_if(|job| job.open == 0) {
            self.free.push(ticket.job);
            self.widths -= job.width();
            job.end(&self.server);
        }
    }
}

impl Job {
    /// The number of its commands that can be under way together.
    fn width(&self) -> usize {
        if self.strict.is_some() { 1 } else { self.commands.len() }
    }

    /// Sends the replies, and leaves the commands that have not run to the session.
    fn end(self, server: &Server) {
        let Self { mut request, commands, kind, replies, places, began, .. } = self;
        request.connection.client.charge(Part::Batch, 0);
        request.connection.client.charge(Part::Replies, 0);
        request.connection.history.has_written |= kind == Kind::Writes;

        let (now, answered) = (Instant::now(), places.iter().take_while(|place| !place.is_empty()).count());
        if places[answered..].iter().all(Range::is_empty) {
            if answered == 0 {
                return request.give_back();
            }
            // The user's rules may have changed meanwhile.
            if let Some(run) = server.admit(&calls_of(&commands[..answered])) {
                let each =
                    SmallVec::<[_; 16]>::from_iter(places[..answered].iter().map(|place| &replies[place.clone()]));
                return match each[..] {
                    [one] => server.reply(request, run, one, now, now - began),
                    _ => server.reply(request, run, &each.concat(), now, now - began),
                };
            }
        }

        // These replies wait in the session until the client has read the earlier ones.
        let mut replies = Bytes::from(replies);
        server.shared.metrics.local.charge_pieces(std::slice::from_mut(&mut replies));

        let mut partial = Vec::new();
        for (command, place) in commands.into_iter().zip(places) {
            if place.is_empty() {
                partial.push(Progress::NotRun(command.request));
                continue;
            }
            if let Some(run) = server.admit(&[Ok(command.call())]) {
                server.account(&mut request.connection, run, &replies[place.clone()], now, Duration::ZERO);
            }
            partial.push(Progress::Answered(replies.slice(place)));
        }
        request.connection.give_back_partial(partial);
    }
}
