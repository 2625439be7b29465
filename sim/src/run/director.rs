//! Runs a plan: machines, clients, faults, the final healing, and the oracles.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use madsim::runtime::{Handle, NodeHandle, Runtime};
use madsim::task::NodeId;
use parking_lot::Mutex;
use quorate_raft::Role;
use tokio::time::sleep;

use crate::faults::nemesis;
use crate::invariants::cached_values::Look;
use crate::invariants::queues::Job;
use crate::invariants::{
    Oracles, cached_values, calm, convergence, definite_errors, durability, expiry, linearizability,
    messages as delivery, queues as fair_queues, read_freshness, transactions,
};
use crate::plan::{Chance, Fault, Plan};
use crate::record::coverage::{self, Coverage};
use crate::record::history::Op;
use crate::record::trace::{Event, Kind, Lane, Mark, Recorded, Trace, Violation, fingerprint};
use crate::run::mutants::Mutant;
use crate::workloads::caches::Cache;
use crate::workloads::client::{self, Client};
use crate::workloads::messages::{self, Messenger};
use crate::workloads::queues::{self, Worker};
use crate::world::machine::Machine;

/// No assertion of the server or of its dependencies fails.
pub const NO_PANIC: &str = "no panic";

/// Links are identified by numbers at both ends: machines by their own number, client n by `CLIENTS + n`.
pub const CLIENTS: usize = 1000;

/// State shared by all parts of a run.
pub struct Run {
    pub plan: Plan,
    pub trace: Trace,
    pub history: Mutex<Vec<Op>>,
    /// Local reads, with the number of the connection.
    pub local_reads: Mutex<Vec<(u64, Op)>>,
    /// Operations on queues.
    pub jobs: Mutex<Vec<Job>>,
    /// What clients have seen of the counters that they cache.
    pub looks: Mutex<Vec<Look>>,
    /// What was published, and what subscribers got.
    pub messages: Mutex<delivery::Log>,
    /// How to call the scripts that were loaded: the command and its first argument.
    pub loaded_scripts: Mutex<Vec<(&'static str, String)>>,
    connections: AtomicU64,
    pub oracles: Oracles,
    machines: Mutex<Vec<Arc<Machine>>>,
    client_nodes: Mutex<Vec<NodeId>>,
    seen: Mutex<Coverage>,
    clients_stop: AtomicBool,
    healed: AtomicBool,
    restraint: Mutex<Option<Restriction>>,
    operator: NodeHandle,
}

/// Which operations clients may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowed {
    All,
    Read,
    Nothing,
}

/// A temporary restriction of clients. Otherwise a client might be blocked on a pending reply, and send nothing at the
/// decisive moment.
#[derive(Clone, Copy, Debug)]
struct Restriction {
    machine: usize,
    /// For clients connected to that machine.
    there: Allowed,
    elsewhere: Allowed,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    pub events: Vec<Event>,
    pub violations: Vec<Violation>,
    pub fingerprint: u64,
    pub figures: Figures,
    /// Marks for the HTML page.
    pub marks: Vec<(Duration, Lane, Mark)>,
    pub ops: Vec<Op>,
}

/// Totals of a run.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    pub done: usize,
    pub unknown: usize,
    pub failed: usize,
    pub applied: usize,
    pub leaders: usize,
    pub not_judged: usize,
    pub seen: Coverage,
}

impl Figures {
    pub fn add(&mut self, other: &Self) {
        self.done += other.done;
        self.unknown += other.unknown;
        self.failed += other.failed;
        self.applied += other.applied;
        self.leaders += other.leaders;
        self.not_judged += other.not_judged;
        self.seen.add(&other.seen);
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { done, unknown, failed, applied, leaders, not_judged, seen } = self;
        write!(f, "{done} operations succeeded, {failed} failed, {unknown} with unknown outcome; {applied} entries, ")?;
        write!(f, "{leaders} leaders, {not_judged} objects undecided; {seen}")
    }
}

impl Run {
    pub fn machines(&self) -> Vec<Arc<Machine>> {
        self.machines.lock().clone()
    }

    pub fn machine(&self, number: usize) -> Option<Arc<Machine>> {
        self.machines.lock().get(number.checked_sub(1)?).cloned()
    }

    /// Counts an event that the swarm is meant to cause.
    pub fn cover(&self, what: &str) {
        self.seen.lock().note(what);
    }

    /// The network node for that link number.
    pub fn end_of_links(&self, number: usize) -> Option<NodeId> {
        match number.checked_sub(CLIENTS + 1) {
            Some(client) => self.client_nodes.lock().get(client).copied(),
            None => Some(self.machine(number)?.node_id()),
        }
    }

    /// The network nodes of all machines and clients.
    pub fn ends_of_links(&self) -> Vec<NodeId> {
        let clients = self.client_nodes.lock().clone();
        self.machines().iter().map(|machine| machine.node_id()).chain(clients).collect()
    }

    /// Returns a new connection number.
    pub fn next_connection(&self) -> u64 {
        self.connections.fetch_add(1, Relaxed)
    }

    /// The operator's network node.
    pub fn operator(&self) -> &NodeHandle {
        &self.operator
    }

    /// Marks the end of all faults.
    pub fn set_healed(&self) {
        self.healed.store(true, Relaxed);
    }

    pub fn is_healed(&self) -> bool {
        self.healed.load(Relaxed)
    }

    /// Restricts clients connected to that machine to `there`, and all others to `elsewhere`, until the next call.
    pub fn restrain(&self, machine: usize, there: Allowed, elsewhere: Allowed) {
        *self.restraint.lock() = Some(Restriction { machine, there, elsewhere });
    }

    pub fn release(&self) {
        *self.restraint.lock() = None;
    }

    /// What a client connected to that machine may send now.
    pub fn may(&self, machine: usize) -> Allowed {
        match *self.restraint.lock() {
            Some(restraint) if !self.is_healed() => {
                if restraint.machine == machine {
                    restraint.there
                } else {
                    restraint.elsewhere
                }
            }
            _ => Allowed::All,
        }
    }

    pub fn clients_stop(&self) -> bool {
        self.clients_stop.load(Relaxed)
    }

    /// Adds a machine with an empty disk and no process.
    pub fn add_machine(self: &Arc<Self>) -> Arc<Machine> {
        let mut machines = self.machines.lock();
        let machine = Machine::new(machines.len() + 1, self.clone(), self.plan.tuning.clone());
        machines.push(machine.clone());
        machine
    }
}

/// Runs a plan on a new thread, because the standard library seeds its hash maps once per thread.
pub fn run(plan: Plan) -> Report {
    let thread = std::thread::Builder::new().name(format!("seed {}", plan.seed)).stack_size(8 << 20);
    let spawned = thread.spawn(move || here(plan));
    spawned.map(std::thread::JoinHandle::join).expect("a thread can be started").expect("no panic")
}

fn here(plan: Plan) -> Report {
    let seed = plan.seed;
    quorate_storage::mutants::set(plan.mutant.and_then(Mutant::inside));
    let mut config = madsim::Config::default();
    let (from, to) = plan.latency();
    config.net.send_latency = from..to;
    let mut runtime = Runtime::with_seed_and_config(seed, config);
    runtime.set_time_limit(Duration::from_secs(300));
    let caught = |work: &mut dyn FnMut()| std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    let kept = Arc::new(Mutex::new(None));
    // On a network node of its own, so that all its tasks can be ended.
    let director = runtime.create_node().name("director").build();
    let mut done = None;
    let outcome = caught(&mut || {
        let (plan, kept) = (plan.clone(), kept.clone());
        done = runtime.block_on(director.spawn(whole(plan, kept))).ok();
    });
    let run: Option<Arc<Run>> = kept.lock().take();
    if let (Err(panic), Some(run)) = (outcome, &run) {
        let words = panic.downcast_ref::<String>().cloned();
        let words = words.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned())).unwrap_or_default();
        run.trace.violation_at_end(NO_PANIC, words);
    }
    let Recorded { events, marks, violations } = run.as_ref().map(|run| run.trace.take()).unwrap_or_default();
    let (figures, ops) = done.unwrap_or_default();
    if let Some(run) = run {
        let _ = caught(&mut || runtime.block_on(end_all_tasks(&run, director.id())));
    }
    Report { seed, fingerprint: fingerprint(&events), events, violations, figures, marks, ops }
}

/// Ends everything that still runs. The run and its machines refer to each other, and sleeping tasks hold madsim's
/// clock, so otherwise they would stay in memory.
async fn end_all_tasks(run: &Run, director: NodeId) {
    let handle = Handle::current();
    let machines = std::mem::take(&mut *run.machines.lock());
    for node in machines.iter().filter_map(|machine| machine.built()).chain([run.operator.id(), director]) {
        handle.resume(node);
        handle.kill(node);
    }
    sleep(Duration::from_millis(1)).await;
    machines.iter().for_each(|machine| machine.forget_process());
}

async fn whole(plan: Plan, kept: Arc<Mutex<Option<Arc<Run>>>>) -> (Figures, Vec<Op>) {
    let trace = Trace::begin();
    trace.record(Lane::Run, Kind::Note, format!("{plan:?}"));
    let run = Arc::new(Run {
        trace: trace.clone(),
        history: Mutex::default(),
        local_reads: Mutex::default(),
        jobs: Mutex::default(),
        looks: Mutex::default(),
        messages: Mutex::default(),
        loaded_scripts: Mutex::default(),
        connections: AtomicU64::new(0),
        oracles: Oracles::default(),
        machines: Mutex::default(),
        client_nodes: Mutex::default(),
        seen: Mutex::default(),
        clients_stop: AtomicBool::new(false),
        healed: AtomicBool::new(false),
        restraint: Mutex::default(),
        operator: Handle::current().create_node().name("operator").ip([10, 0, 3, 1].into()).build(),
        plan,
    });
    *kept.lock() = Some(run.clone());
    begin(&run).await;
    let watcher = tokio::spawn(run_live_oracles(run.clone()));
    let mut tasks = Vec::new();
    let workers = run.plan.clients + run.plan.workers;
    for number in 1..=run.plan.all_clients() {
        let ip = [10, 0, 1, number as u8];
        let node = Handle::current().create_node().name(format!("client-{number}")).ip(ip.into()).build();
        run.client_nodes.lock().push(node.id());
        tasks.push(if number <= run.plan.clients {
            node.spawn(Client::new(number, run.clone()).work())
        } else if number <= workers {
            node.spawn(Worker::new(number, run.clone()).work())
        } else if number <= workers + run.plan.caches {
            node.spawn(Cache::new(number, run.clone()).work())
        } else {
            node.spawn(Messenger::new(number, run.clone()).work())
        });
    }
    match run.plan.scenario {
        Some(scenario) => scenario.play(&run).await,
        None => {
            let nemesis = tokio::spawn(nemesis::nemesis(run.clone()));
            sleep(run.plan.duration).await;
            nemesis.abort();
        }
    }
    nemesis::heal(&run).await;
    trace.record(Lane::Run, Kind::Note, "all faults have ended");
    sleep(Duration::from_millis(500)).await;
    run.clients_stop.store(true, Relaxed);
    for task in tasks {
        let _ = task.await;
    }
    end(&run).await;
    let messages = run.operator().spawn(messages::close(run.clone()));
    let calm_since = queues::close(&run).await;
    let messages_calm_since = messages.await.unwrap_or(u64::MAX);
    delivery::check(&run.messages.lock(), messages_calm_since, &trace);
    watcher.abort();
    judge(&run, calm_since)
}

/// Ends processes at any moment while they form the group.
async fn interrupt_forming(run: &Run) {
    let mut chance = Chance::new(run.plan.seed);
    let machines = run.machines();
    for _ in 0..10 {
        sleep(chance.millis(0, 300)).await;
        let machine = chance.pick(&machines);
        if machine.is_on() { machine.kill(chance.one_in(2)) } else { machine.start() }
    }
    machines.iter().for_each(|machine| machine.start());
}

/// The first machine founds the group and the others join it, or all of them form it.
async fn begin(run: &Arc<Run>) {
    for _ in 0..run.plan.machines {
        run.add_machine();
    }
    for machine in run.machines() {
        machine.build();
        sleep(Duration::from_millis(20)).await;
    }
    if run.plan.tuning.forms {
        interrupt_forming(run).await;
    }
    let deadline = run.trace.now() + convergence::TOGETHER;
    loop {
        sleep(Duration::from_millis(50)).await;
        let ready = run.machines().iter().all(|machine| {
            machine.group().is_some_and(|group| {
                let members = group.members();
                members.len() == run.plan.machines && members.iter().all(|(.., votes)| *votes)
            })
        });
        if ready {
            break;
        }
        if run.trace.now() > deadline {
            run.trace.violation(convergence::NAME, "the group did not form in time, although there were no faults");
            break;
        }
    }
    run.trace.record(Lane::Run, Kind::Note, "the group has formed");
    client::preload(run).await;
}

/// Runs the oracles that observe members during the run.
async fn run_live_oracles(run: Arc<Run>) {
    loop {
        sleep(Duration::from_millis(100)).await;
        look(&run).await;
    }
}

async fn look(run: &Run) {
    for machine in run.machines() {
        let Some(group) = machine.group() else { continue };
        let changes = run.oracles.logs.lock().changes(&machine);
        let status = group.status().await;
        run.oracles.known_members.look(&machine, &status, &run.trace);
        if let Some(committed) = status.committed {
            let mut logs = run.oracles.logs.lock();
            let mut members = run.oracles.members.lock();
            if status.role == Role::Leader {
                members.under_way(machine.number, &changes, committed, (status.term, status.id), &run.trace);
            }
            logs.look(&machine, committed, &run.oracles.elections, &mut members, &run.trace);
        }
    }
}

/// After healing, the group must recover.
async fn end(run: &Arc<Run>) {
    let deadline = run.trace.now() + convergence::BACK;
    let mut looks = Vec::new();
    for machine in run.machines() {
        let number = machine.number;
        let mut client = Client::new(100 + number, run.clone());
        let ip = [10, 0, 2, number as u8];
        let node = Handle::current().create_node().name(format!("last-{number}")).ip(ip.into()).build();
        looks.push((number, node.spawn(async move { client.last_look(number, deadline).await })));
    }
    for (number, look) in looks {
        if let Ok(Err(last)) = look.await {
            let text = format!("machine {number} did not recover in time after the faults; its last reply was: {last}");
            run.trace.violation(convergence::NAME, text);
            return;
        }
    }
    while let Err(why) = converged(run).await {
        if run.trace.now() > deadline {
            run.trace
                .violation(convergence::NAME, format!("the members still have different data after the faults: {why}"));
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
    look(run).await;
}

async fn converged(run: &Run) -> Result<(), String> {
    let mut applied = None;
    for machine in run.machines() {
        let Some(group) = machine.group() else {
            return Err(format!(
                "machine {} is not running: {}",
                machine.number,
                machine.failure().unwrap_or_default()
            ));
        };
        let here = group.status().await.applied;
        let first = *applied.get_or_insert(here);
        if first != here {
            return Err(format!("applied is {first:?} and {here:?}"));
        }
    }
    Ok(())
}

/// How exactly keys must expire in this run.
fn precision(run: &Run) -> Option<expiry::Precision> {
    let has = |fault| run.plan.faults.contains(&fault);
    if run.plan.scenario.is_some() || has(Fault::Drift) || has(Fault::Clock) && run.plan.clocks_outvoted {
        return None;
    }
    let since = run.trace.now().as_nanos() as u64;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
    Some(expiry::Precision { percent: 5, slack: slack(run).as_nanos() as u64, epoch: now - since })
}

/// Maximum deviation of group time. Without restarts it is exact, whatever a minority of the clocks shows.
fn slack(run: &Run) -> Duration {
    const STARTS: [Fault; 10] = [
        Fault::Kill,
        Fault::KillSome,
        Fault::PowerCut,
        Fault::Blackout,
        Fault::OrderlyStop,
        Fault::Rolling,
        Fault::RestartVotersAfterElection,
        Fault::Membership,
        Fault::EmptyDisk,
        Fault::DiskTrouble,
    ];
    let faults = &run.plan.faults;
    if !run.plan.tuning.forms && !faults.iter().any(|fault| STARTS.contains(fault)) {
        Duration::from_millis(5)
    } else if !faults.contains(&Fault::Clock) {
        // A starting member reads the other clocks over the network, with an error of half the longest round trip.
        Duration::from_millis(500)
    } else {
        // If two clocks differ, one is wrong. Until a third is known, a group that was down may lack the time of its
        // outage.
        run.plan.duration
    }
}

/// Runs the oracles that need the whole history. `calm_since`: from this time on, nothing may be lost from a queue.
fn judge(run: &Run, calm_since: u64) -> (Figures, Vec<Op>) {
    let mut ops = std::mem::take(&mut *run.history.lock());
    let local_reads = std::mem::take(&mut *run.local_reads.lock());
    read_freshness::check(&ops, &run.trace);
    read_freshness::check_local(&local_reads, &ops, &run.trace);
    durability::check(&ops, &run.trace);
    cached_values::check(&run.looks.lock(), run.plan.cache_limit().as_nanos() as u64, &run.trace);
    let served = fair_queues::check(&run.jobs.lock(), &run.oracles.queues.lock(), calm_since, &run.trace);
    (0..served).for_each(|_| run.cover(coverage::SERVED));
    transactions::check(&ops, &run.trace);
    let not_judged = linearizability::check(&ops, &run.trace);
    run.oracles.members.lock().check(&run.oracles.elections.leader_ids(), &run.trace);
    ops.extend(local_reads.into_iter().map(|(_, op)| op));
    definite_errors::check(&ops, &run.trace);
    expiry::check(&ops, precision(run), &run.trace);
    if run.plan.scenario.is_none() && run.plan.faults.is_empty() && !run.plan.tuning.forms {
        calm::check(&ops, run.oracles.elections.count(), &run.trace);
    }
    let count =
        |wanted: fn(&crate::record::history::Outcome) -> bool| ops.iter().filter(|op| wanted(&op.outcome)).count();
    use crate::record::history::Outcome;
    let figures = Figures {
        done: count(|o| matches!(o, Outcome::Done(_) | Outcome::Aborted)),
        unknown: count(|o| matches!(o, Outcome::Unknown(_))),
        failed: count(|o| matches!(o, Outcome::Failed(_))),
        applied: run.oracles.states.lock().len(),
        leaders: run.oracles.elections.count(),
        not_judged,
        seen: run.seen.lock().clone(),
    };
    (figures, ops)
}
