//! Runs a plan: starts machines and clients, injects faults, ends them, and asks for the verdict.

use std::sync::Arc;
use std::time::Duration;

use madsim::runtime::{Handle, Runtime};
use madsim::task::NodeId;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::faults::{disputes, nemesis, operator};
use crate::invariants::revisions::SeenRevisions;
use crate::invariants::{convergence, messages as delivery, right_copy};
use crate::plan::chance::Chance;
use crate::plan::{Plan, SITES, mutant};
use crate::record::history::Op;
use crate::record::trace::{Kind, Lane, Recorded, fingerprint};
use crate::run::report::{Figures, Report};
use crate::run::{panics, recovery, rehearsal, sites, verdict};
use crate::scenarios;
use crate::workloads::caches::Cache;
use crate::workloads::caller::Caller;
use crate::workloads::client::{self, Client};
use crate::workloads::messages::{self, Messenger};
use crate::workloads::queues::{self, Worker};
use crate::workloads::{
    event_streams, eviction, instants, listings, retries, revisions, search, tenant, users, watches,
};
use crate::world::context::Context;
use crate::world::process;
use crate::world::run::Run;

/// Runs a plan on a new thread, because the standard library seeds its hash maps once per thread.
pub fn run(plan: Plan) -> Report {
    let thread = std::thread::Builder::new().name(format!("seed {}", plan.seed)).stack_size(8 << 20);
    let spawned = thread.spawn(move || here(plan));
    spawned.map(std::thread::JoinHandle::join).expect("a thread can be started").expect("no panic")
}

fn here(plan: Plan) -> Report {
    let seed = plan.seed;
    mutant::inject(plan.mutant);
    quorate_keyspace::base::mutants::limit_pages(plan.page_bytes());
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
    panics::end_watch(outcome.err());
    if let Some(run) = run.as_ref().filter(|run| !run.remains.lock().is_empty())
        && let Err(text) = rehearsal::check(&std::mem::take(&mut *run.remains.lock()))
    {
        run.trace.violation_at_end(right_copy::NAME, text);
    }
    let Recorded { events, marks, violations } = run.as_ref().map(|run| run.trace.take()).unwrap_or_default();
    let (figures, ops) = done.unwrap_or_default();
    if let Some(run) = run {
        let _ = caught(&mut || runtime.block_on(end_all_tasks(&run, director.id())));
    }
    Report { seed, fingerprint: fingerprint(&events), events, violations, figures, marks, ops }
}

/// Ends everything that still runs. Sleeping tasks hold madsim's clock, and a member refers to its machine, so
/// otherwise they would stay in memory.
async fn end_all_tasks(run: &Arc<Run>, director: NodeId) {
    let (handle, sites) = (Handle::current(), run.sites());
    let machines: Vec<_> = sites.iter().flat_map(|site| site.take_machines()).collect();
    let operators = sites.iter().map(|site| site.operator().id());
    for node in machines.iter().filter_map(|machine| machine.built()).chain(operators).chain([director]) {
        handle.resume(node);
        handle.kill(node);
    }
    sleep(Duration::from_millis(1)).await;
    machines.iter().for_each(|machine| machine.forget_process());
}

async fn whole(plan: Plan, kept: Arc<Mutex<Option<Arc<Run>>>>) -> (Figures, Vec<Op>) {
    let run = Arc::new(Run::new(plan, None));
    *kept.lock() = Some(run.clone());
    panics::watch(run.trace.clone());
    begin(&run).await;
    if run.plan.has_sites {
        for number in 1..SITES {
            let first: &Context = &run;
            let site = Arc::new(Run::new(run.plan.of_site(number), Some(first)));
            run.other_sites.lock().push(site.clone());
            begin(&site).await;
        }
        return (sites::direct(&run).await, Vec::new());
    }
    let watcher = tokio::spawn(verdict::run_live_oracles(run.clone()));
    let mut tasks = Vec::new();
    let workers = run.plan.clients + run.plan.workers;
    let messengers = workers + run.plan.caches + run.plan.messengers;
    let listers = messengers + run.plan.retriers + run.plan.admins + run.plan.listers;
    let fencers = listers + run.plan.searchers + run.plan.fencers;
    let seen_revisions = Arc::new(Mutex::new(SeenRevisions::default()));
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
        } else if number <= messengers {
            node.spawn(Messenger::new(number, run.clone()).work())
        } else if number <= messengers + run.plan.retriers {
            node.spawn(retries::work(Caller::new(number, run.clone())))
        } else if number <= messengers + run.plan.retriers + run.plan.admins {
            node.spawn(users::work(Caller::new(number, run.clone())))
        } else if number <= listers {
            node.spawn(listings::work(Caller::new(number, run.clone())))
        } else if number <= listers + run.plan.searchers {
            node.spawn(search::work(Caller::new(number, run.clone())))
        } else if number <= fencers {
            node.spawn(revisions::work(Caller::new(number, run.clone()), seen_revisions.clone()))
        } else if number <= fencers + run.plan.recorders {
            node.spawn(event_streams::work(Caller::new(number, run.clone()), number - fencers - 1))
        } else if number <= fencers + run.plan.recorders + run.plan.auditors {
            node.spawn(instants::work(Caller::new(number, run.clone())))
        } else if number <= fencers + run.plan.recorders + run.plan.auditors + run.plan.watchers {
            node.spawn(watches::work(Caller::new(number, run.clone())))
        } else {
            node.spawn(eviction::work(Caller::new(number, run.clone())))
        });
    }
    if run.plan.has_shards {
        tokio::spawn(operator::reshard(run.clone()));
    }
    if run.plan.changes_roles {
        tokio::spawn(operator::change_roles(run.clone()));
    }
    if run.plan.has_canary() {
        tokio::spawn(disputes::end_lasting_ones(run.clone()));
    }
    match run.plan.scenario {
        Some(name) => scenarios::named(name.0).play(&run).await,
        None => nemesis::inject(&run).await,
    }
    nemesis::heal(&run).await;
    run.trace.record(Lane::Run, Kind::Note, "all faults have ended");
    sleep(Duration::from_millis(500)).await;
    run.stop_clients();
    for task in tasks {
        let _ = task.await;
    }
    recovery::check(&run).await;
    eviction::close(&run).await;
    if run.plan.searchers > 0 {
        let _ = run.operator().spawn(search::scan::close(run.clone())).await;
    }
    let messages = run.operator().spawn(messages::close(run.clone()));
    let calm_since = queues::close(&run).await;
    let messages_calm_since = messages.await.unwrap_or(u64::MAX);
    delivery::check(&run.messages.lock(), messages_calm_since, &run.trace);
    watcher.abort();
    verdict::judge(&run, calm_since)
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
        process::boot(&machine);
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
    if run.plan.has_tenant {
        tenant::create(run).await;
    }
    client::preload(run).await;
}
