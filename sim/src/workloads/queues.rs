//! Workers on queues: producers, and consumers that block until there is an element. Some of them leave before.
//!
//! To add a queue or a command, add it to [`QUEUES`] or [`SPREAD`]. `invariants/queues.rs` judges what the workers got.

use std::sync::Arc;
use std::time::Duration;

use quorate::resp::Reply;
use tokio::time::sleep;

use crate::invariants::one_reply;
use crate::invariants::queues::{Job, Kind};
use crate::plan::Plan;
use crate::plan::chance::Chance;
use crate::record::history::{Outcome, Ret};
use crate::record::trace::{Kind as EventKind, Lane};
use crate::workloads::client::{Connection, moved_to, of_error};
use crate::world::run::{Allowed, Run};

/// The commands on a queue. `@` stands for a new element, `%` for the timeout in milliseconds, and `~` for the timeout
/// in seconds, which is unique and so names the command.
#[derive(Debug)]
pub struct Queue {
    /// All keys of queues begin with [`crate::invariants::queue_entries::PREFIX`].
    key: &'static str,
    /// Prepares the queue if a consumer gets an error because something is missing.
    prepare: &'static [&'static str],
    push: &'static [&'static str],
    take: &'static [&'static str],
    /// Commands that return the elements that nobody has taken.
    look: &'static [&'static str],
    /// Commands that together return all elements after all other operations...
    rest: &'static [&'static str],
    /// ...including those that clients have taken.
    keeps: bool,
}

pub const LIST: &Queue = &Queue {
    key: "queue:list",
    prepare: &[],
    push: &["RPUSH queue:list @", "LPUSH queue:list @", "RPUSH queue:list @ @ @"],
    take: &["BLPOP queue:list ~", "BRPOP queue:list ~", "BLMPOP ~ 1 queue:list LEFT"],
    look: &["LRANGE queue:list 0 -1"],
    rest: &["LRANGE queue:list 0 -1"],
    keeps: false,
};

pub const JOBS: &Queue = &Queue {
    key: "queue:{jobs}",
    prepare: &[],
    push: &["LPUSH queue:{jobs} @", "LPUSH queue:{jobs} @ @"],
    take: &["BLMOVE queue:{jobs} queue:{jobs}taken RIGHT LEFT ~", "BRPOPLPUSH queue:{jobs} queue:{jobs}taken ~"],
    look: &["LRANGE queue:{jobs} 0 -1"],
    rest: &["LRANGE queue:{jobs} 0 -1", "LRANGE queue:{jobs}taken 0 -1"],
    keeps: true,
};

pub const QUEUES: &[&Queue] = &[
    LIST,
    JOBS,
    &Queue {
        key: "queue:sorted",
        prepare: &[],
        push: &["ZADD queue:sorted 1 @", "ZADD queue:sorted 3 @ 2 @"],
        take: &["BZPOPMIN queue:sorted ~", "BZPOPMAX queue:sorted ~", "BZMPOP ~ 1 queue:sorted MIN"],
        look: &["ZRANGE queue:sorted 0 -1"],
        rest: &["ZRANGE queue:sorted 0 -1"],
        keeps: false,
    },
    &Queue {
        key: "queue:stream",
        prepare: &["XGROUP CREATE queue:stream workers 0 MKSTREAM"],
        push: &["XADD queue:stream * job @"],
        take: &["XREADGROUP GROUP workers ~ COUNT 1 BLOCK % STREAMS queue:stream >"],
        look: &[],
        rest: &["XRANGE queue:stream - +"],
        keeps: true,
    },
];

/// Queues with two keys each, which are in different shards if there are several.
pub const SPREAD: &[&Queue] = &[
    &Queue {
        key: "queue:spread-list",
        prepare: &[],
        push: &["RPUSH queue:spread{b}low @", "LPUSH queue:spread{a}high @", "RPUSH queue:spread{a}high @ @"],
        take: &[
            "BLPOP queue:spread{a}high queue:spread{b}low ~",
            "BRPOP queue:spread{b}low queue:spread{a}high ~",
            "BLMPOP ~ 2 queue:spread{a}high queue:spread{b}low LEFT",
        ],
        look: &[],
        rest: &["LRANGE queue:spread{a}high 0 -1", "LRANGE queue:spread{b}low 0 -1"],
        keeps: false,
    },
    &Queue {
        key: "queue:spread-sorted",
        prepare: &[],
        push: &["ZADD queue:spread{b}late 1 @", "ZADD queue:spread{a}early 3 @ 2 @"],
        take: &[
            "BZPOPMIN queue:spread{a}early queue:spread{b}late ~",
            "BZMPOP ~ 2 queue:spread{a}early queue:spread{b}late MAX",
        ],
        look: &[],
        rest: &["ZRANGE queue:spread{a}early 0 -1", "ZRANGE queue:spread{b}late 0 -1"],
        keeps: false,
    },
    &Queue {
        key: "queue:spread-jobs",
        prepare: &[],
        push: &["LPUSH queue:spread{b}jobs @", "LPUSH queue:spread{b}jobs @ @"],
        take: &[
            "BLMOVE queue:spread{b}jobs queue:spread{a}taken RIGHT LEFT ~",
            "BRPOPLPUSH queue:spread{b}jobs queue:spread{a}taken ~",
        ],
        look: &[],
        rest: &["LRANGE queue:spread{b}jobs 0 -1", "LRANGE queue:spread{a}taken 0 -1"],
        keeps: true,
    },
    &Queue {
        key: "queue:spread-streams",
        prepare: &[
            "XGROUP CREATE queue:spread{a}stream workers 0 MKSTREAM",
            "XGROUP CREATE queue:spread{b}stream workers 0 MKSTREAM",
        ],
        push: &["XADD queue:spread{b}stream * job @", "XADD queue:spread{a}stream * job @"],
        take: &["XREADGROUP GROUP workers ~ COUNT 1 BLOCK % STREAMS queue:spread{a}stream queue:spread{b}stream > >"],
        look: &[],
        rest: &["XRANGE queue:spread{a}stream - +", "XRANGE queue:spread{b}stream - +"],
        keeps: true,
    },
];

/// How long the group may take to forget disconnected clients, after all faults.
const SETTLED: Duration = Duration::from_secs(4);
/// How much longer than its timeout a client waits for the reply.
const TIMEOUT: Duration = Duration::from_secs(4);

/// The queues of this run; few, so that several clients wait for the same one.
fn queues_of(plan: &Plan) -> &'static [&'static Queue] {
    if plan.scenario.is_some() {
        return QUEUES;
    }
    let all = if plan.has_shards && !plan.seed.is_multiple_of(3) { SPREAD } else { QUEUES };
    let first = plan.seed as usize % all.len();
    &all[first..all.len().min(first + 1 + plan.seed as usize / all.len() % 2)]
}

/// The elements in a reply. They end with a semicolon.
fn elements(reply: &Reply, found: &mut Vec<Ret>) {
    match reply {
        Reply::Bulk(text) if text.ends_with(b";") => found.push(Ret::Text(String::from_utf8_lossy(text).into_owned())),
        Reply::Array(parts) => parts.iter().for_each(|part| elements(part, found)),
        _ => {}
    }
}

/// A client of queues.
pub struct Worker {
    number: usize,
    run: Arc<Run>,
    chance: Chance,
    connection: Option<Connection>,
    sent_to: Option<usize>,
    /// Workers of scenarios stay with one machine.
    home: Option<usize>,
    sent: u64,
}

impl Worker {
    pub fn new(number: usize, run: Arc<Run>) -> Self {
        let chance = Chance::new(run.plan.seed.rotate_left(40) ^ number as u64);
        Self { number, run, chance, connection: None, sent_to: None, home: None, sent: 0 }
    }

    pub fn for_script(number: usize, run: Arc<Run>, machine: usize) -> Self {
        Self { home: Some(machine), ..Self::new(number, run) }
    }

    /// Produces or consumes until the clients have to stop.
    pub async fn work(mut self) {
        let queues = queues_of(&self.run.plan);
        let produces = self.number.is_multiple_of(3);
        let think = if produces { self.run.plan.push_every } else { Duration::from_millis(10) };
        // Each client that leaves excuses a lost element, so the oracle is strictest in runs without them.
        let may_leave = Chance::new(self.run.plan.seed.rotate_left(44)).one_in(2);
        while !self.run.clients_stop() {
            sleep(Duration::from_micros(self.chance.below(2 * think.as_micros() as u64))).await;
            if self.connection.is_none() {
                self.connect().await;
            }
            let may = self.connection.as_ref().map_or(Allowed::Nothing, |c| self.run.may(c.machine));
            if may != Allowed::All {
                continue;
            }
            let queue = *self.chance.pick(queues);
            if !produces {
                let timeout = self.chance.millis(50, 3000);
                let leaves = self.chance.one_in(6).then(|| timeout * self.chance.below(100) as u32 / 100);
                let job = self.take(queue, timeout, leaves.filter(|_| may_leave)).await;
                if matches!(&job.outcome, Outcome::Failed(why) if why.starts_with("NOGROUP")) {
                    self.prepare(queue).await;
                }
                continue;
            }
            let (commands, kind) = match queue.look {
                [] => (queue.push, Kind::Push),
                look if self.chance.one_in(4) => (look, Kind::Look),
                _ => (queue.push, Kind::Push),
            };
            let command = self.chance.pick(commands);
            self.ask(queue, command, kind, TIMEOUT).await;
        }
    }

    async fn connect(&mut self) {
        let count = self.run.machines().len() as u64;
        let machine = self.sent_to.take().or(self.home).unwrap_or_else(|| self.chance.between(1, count) as usize);
        self.connection = Connection::open(&self.run.plan, machine, Duration::from_millis(500)).await;
    }

    /// Creates the consumer groups of a queue. The next consumer tries again if this fails.
    pub async fn prepare(&mut self, queue: &Queue) {
        for command in queue.prepare {
            if self.connection.is_none() {
                self.connect().await;
            }
            let Some(mut connection) = self.connection.take() else { return };
            let words = command.split(' ').map(str::to_owned).collect();
            if connection.send(&[words]).await.is_ok() && connection.reply(TIMEOUT).await.is_ok() {
                self.connection = Some(connection);
            }
        }
    }

    /// Adds one element.
    pub async fn push(&mut self, queue: &'static Queue) -> Job {
        self.ask(queue, queue.push[0], Kind::Push, TIMEOUT).await
    }

    /// Returns the elements that nobody has taken.
    pub async fn look(&mut self, queue: &'static Queue) -> Job {
        self.ask(queue, queue.look[0], Kind::Look, TIMEOUT).await
    }

    /// Takes an element, or waits for one until the timeout. `leaves`: disconnects after this time.
    pub async fn take(&mut self, queue: &'static Queue, timeout: Duration, leaves: Option<Duration>) -> Job {
        let kind = Kind::Take { timeout_ms: timeout.as_millis() as u64 };
        let command = self.chance.pick(queue.take);
        self.ask(queue, command, kind, leaves.unwrap_or(timeout + TIMEOUT)).await
    }

    /// Sends a command and records its outcome.
    async fn ask(&mut self, queue: &'static Queue, command: &str, kind: Kind, timeout: Duration) -> Job {
        let mut words: Vec<String> = command.split(' ').map(str::to_owned).collect();
        let mut texts = Vec::new();
        for word in &mut words {
            *word = match (word.as_str(), kind) {
                ("@", _) => format!("{}.{};", self.number, self.sent),
                ("%", Kind::Take { timeout_ms }) => {
                    *word = timeout_ms.to_string();
                    continue;
                }
                // Digits after the microseconds make no difference to the server.
                ("~", Kind::Take { timeout_ms }) => {
                    format!("{}.{:03}000{:03}{:06}", timeout_ms / 1000, timeout_ms % 1000, self.number, self.sent)
                }
                _ => continue,
            };
            self.sent += 1;
            texts.push(word.clone());
        }
        if self.connection.is_none() {
            self.connect().await;
        }
        let machine = self.connection.as_ref().map_or(0, |connection| connection.machine);
        let mut job = Job {
            client: self.number,
            machine,
            life: self.run.machine(machine).map_or(0, |machine| machine.life()),
            queue: queue.key,
            kind,
            command: words.join(" "),
            texts,
            call: self.run.trace.now_ns(),
            ret: 0,
            outcome: Outcome::Failed("no connection".into()),
        };
        if let Some(mut connection) = self.connection.take() {
            let reply = match connection.send(&[words]).await {
                Ok(()) => connection.reply(timeout).await,
                Err(error) => Err(error),
            };
            job.outcome = self.outcome(&job, reply);
            if !matches!(&job.outcome, Outcome::Unknown(why) if !why.starts_with("UNKNOWN")) && self.sent_to.is_none() {
                self.connection = Some(connection);
            }
        }
        job.ret = self.run.trace.now_ns();
        self.run.trace.record(Lane::Client(self.number), EventKind::Op, job.to_string());
        self.run.jobs.lock().push(job.clone());
        job
    }

    fn outcome(&mut self, job: &Job, reply: Result<Reply, String>) -> Outcome {
        let reply = match reply {
            Ok(reply) => reply,
            Err(why) => return Outcome::Unknown(why),
        };
        let mut found = Vec::new();
        elements(&reply, &mut found);
        let fits = match (&reply, job.kind) {
            // Until an upgrade is complete, the group does not know the commands.
            (Reply::Error(text), _) if text.starts_with(b"ERR unknown command") || text.starts_with(b"NOGROUP") => {
                return Outcome::Failed(String::from_utf8_lossy(text).into_owned());
            }
            (Reply::Error(text), _) => match of_error(text) {
                Some(outcome) => {
                    self.sent_to = moved_to(&outcome);
                    return outcome;
                }
                None => false,
            },
            (Reply::Int(_) | Reply::Bulk(_), Kind::Push) | (Reply::Null, Kind::Take { .. }) => true,
            // One entry of each stream.
            (Reply::Array(streams), Kind::Take { .. }) if job.command.ends_with("> >") => found.len() == streams.len(),
            (_, Kind::Take { .. }) => found.len() == 1,
            (Reply::Array(parts), Kind::Look | Kind::Rest { .. }) => found.len() == parts.len(),
            _ => false,
        };
        if !fits {
            one_reply::odd(&self.run.trace, self.number, &reply, &job.command, job.call);
            return Outcome::Unknown("an odd reply".into());
        }
        Outcome::Done(found)
    }

    /// Asks until there is a result or the deadline passes.
    async fn must(&mut self, queue: &'static Queue, command: &str, kind: Kind, deadline: Duration) -> Option<Job> {
        loop {
            let job = self.ask(queue, command, kind, TIMEOUT).await;
            if matches!(job.outcome, Outcome::Done(_)) {
                return Some(job);
            }
            if self.run.trace.now() > deadline {
                return None;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// After all other operations: adds elements that no client waits for, and reads what is left of each queue.
    /// Returns the time from which on nothing may be lost.
    async fn close(&mut self, queues: Vec<&'static Queue>) -> u64 {
        sleep(SETTLED).await;
        let calm_since = self.run.trace.now();
        let deadline = calm_since + Duration::from_secs(5);
        for queue in queues {
            self.must(queue, queue.push[0], Kind::Push, deadline).await;
            let mut parts = Vec::new();
            for command in queue.rest {
                parts.extend(self.must(queue, command, Kind::Look, deadline).await);
            }
            if let Some(last) = parts.last().filter(|_| parts.len() == queue.rest.len()).cloned() {
                let all = parts.into_iter().flat_map(|part| match part.outcome {
                    Outcome::Done(elements) => elements,
                    _ => Vec::new(),
                });
                let kind = Kind::Rest { keeps: queue.keeps };
                self.run.jobs.lock().push(Job { kind, outcome: Outcome::Done(all.collect()), ..last });
            }
        }
        calm_since.as_nanos() as u64
    }
}

/// Reads the rest of all queues after a run. Returns the time from which on nothing may be lost.
pub async fn close(run: &Arc<Run>) -> u64 {
    let mut queues = queues_of(&run.plan).to_vec();
    let is_used = |queue: &&Queue| run.jobs.lock().iter().any(|job| job.queue == queue.key);
    queues.extend(SPREAD.iter().copied().filter(|_| run.plan.scenario.is_some()).filter(is_used));
    if run.jobs.lock().is_empty() {
        return u64::MAX;
    }
    // A group of earlier builds puts no element back.
    let puts_back = run.plan.tuning.known_level >= quorate_keyspace::level::KEPT_OUTCOMES;
    for machine in run.machines() {
        if puts_back && machine.group().is_some_and(|group| !group.is_removed()) {
            run.oracles.queues.lock().survives(machine.number, machine.life());
        }
    }
    let mut worker = Worker::new(99, run.clone());
    run.operator().spawn(async move { worker.close(queues).await }).await.unwrap_or(u64::MAX)
}
