//! The machines and clients of a run, and what the clients have observed.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use madsim::task::NodeId;
use parking_lot::Mutex;
use quorate_shard::catalog::{RecordExtension, Sharding, TenantRecord};
use tokio::time::sleep;

use crate::invariants::cached_values::Look;
use crate::invariants::queues::Job;
use crate::invariants::{convergence, messages};
use crate::plan::Plan;
use crate::plan::chance::Chance;
use crate::record::history::Op;
use crate::world::context::Context;
use crate::world::machine::Machine;
use crate::world::placement;
use crate::world::remains::Remains;

/// Links are identified by numbers at both ends: machines by their own number, client n by `CLIENTS + n`.
pub const CLIENTS: usize = 1000;

/// State shared by clients, faults and scenarios. It extends the [`Context`] of the machines.
pub struct Run {
    context: Arc<Context>,
    pub history: Mutex<Vec<Op>>,
    /// Local reads, with the number of the connection.
    pub local_reads: Mutex<Vec<(u64, Op)>>,
    /// When each change of the number of shards was requested, in nanoseconds.
    pub reshardings: Mutex<Vec<u64>>,
    /// Operations on queues.
    pub jobs: Mutex<Vec<Job>>,
    /// What clients have seen of the counters that they cache.
    pub looks: Mutex<Vec<Look>>,
    /// What was published, and what subscribers got.
    pub messages: Mutex<messages::Log>,
    /// How to call the scripts that were loaded: the command and its first argument.
    pub loaded_scripts: Mutex<Vec<(&'static str, String)>>,
    /// The disks of the members during a repair, for a rehearsal of `recover`. Empty if none were copied.
    pub remains: Mutex<Vec<Remains>>,
    /// The runs of the other sites. Only that of the first site has them.
    pub other_sites: Mutex<Vec<Arc<Run>>>,
    connections: AtomicU64,
    machines: Mutex<Vec<Arc<Machine>>>,
    pub client_nodes: Mutex<Vec<NodeId>>,
    clients_stop: AtomicBool,
    restraint: Mutex<Option<Restriction>>,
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

impl Deref for Run {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

impl Run {
    /// `first` is the context of the first site, if this is another one.
    pub fn new(plan: Plan, first: Option<&Context>) -> Self {
        Self {
            context: Arc::new(Context::new(plan, first)),
            other_sites: Mutex::default(),
            remains: Mutex::default(),
            history: Mutex::default(),
            local_reads: Mutex::default(),
            reshardings: Mutex::default(),
            jobs: Mutex::default(),
            looks: Mutex::default(),
            messages: Mutex::default(),
            loaded_scripts: Mutex::default(),
            connections: AtomicU64::new(0),
            machines: Mutex::default(),
            client_nodes: Mutex::default(),
            clients_stop: AtomicBool::new(false),
            restraint: Mutex::default(),
        }
    }

    /// This run, and those of the other sites.
    pub fn sites(self: &Arc<Self>) -> Vec<Arc<Self>> {
        [vec![self.clone()], self.other_sites.lock().clone()].concat()
    }

    pub fn machines(&self) -> Vec<Arc<Machine>> {
        self.machines.lock().clone()
    }

    pub fn machine(&self, number: usize) -> Option<Arc<Machine>> {
        self.machines.lock().get(number.checked_sub(1)?).cloned()
    }

    /// Removes all machines at the end of the run.
    pub fn take_machines(&self) -> Vec<Arc<Machine>> {
        std::mem::take(&mut *self.machines.lock())
    }

    /// Another machine than that one, a running one if possible.
    pub fn other_than(&self, number: usize) -> Arc<Machine> {
        let machines = self.machines();
        let others = || machines.iter().filter(|other| other.number != number);
        others().find(|other| other.is_on()).or_else(|| others().next()).unwrap_or(&machines[0]).clone()
    }

    /// The first machine that claims to lead.
    pub fn leader(&self) -> Option<Arc<Machine>> {
        self.machines().into_iter().find(|machine| machine.leads())
    }

    /// The leader half of the time, if there is one; otherwise any machine.
    pub fn leader_or_any(&self, chance: &mut Chance) -> Arc<Machine> {
        let slot = if self.plan.has_shards { chance.below(16384) as u16 } else { 0 };
        let of_tenant = || self.machines().into_iter().find(|machine| machine.leads_slot(slot));
        let leader = if self.plan.has_tenant && !chance.one_in(4) { of_tenant() } else { self.leader() };
        leader.filter(|_| chance.one_in(2)).unwrap_or_else(|| chance.pick(&self.machines()).clone())
    }

    /// Why the replicas of the tenants are not where they belong: each has its number in each role, on machines
    /// that run, and no others.
    pub async fn misplaced(&self) -> Option<String> {
        let Some(main) = self.leader().and_then(|leader| leader.group()) else { return Some("no leader".to_owned()) };
        let catalog = main.catalog();
        let tenants = TenantRecord::all(&catalog);
        for (home, tenant) in &tenants {
            let Sharding { wanted: shards, moving, .. } = &tenant.sharding;
            let others = tenants.values().filter(|other| other.shard_of == Some(*home)).count();
            if moving.is_some()
                || tenant.sharding.buckets(*home).len() != *shards
                || others != if *shards == 1 { 0 } else { *shards }
            {
                return Some(format!(
                    "{} has {others} further groups, and not {shards} shards: {moving:?}",
                    tenant.name
                ));
            }

            if let Err(why) = placement::check_counts(&main, *home, tenant) {
                return Some(why);
            }
            let roles = RecordExtension::of(&catalog, *home);
            if let Err(why) = placement::check_replicas(&self.machines(), tenant, &roles).await {
                return Some(why);
            }
        }
        None
    }

    /// The number of moves of buckets in all tenants so far; 0 without a leader.
    pub fn moves_of_buckets(&self) -> u64 {
        let catalog = self.leader().and_then(|leader| leader.group()).map(|main| TenantRecord::all(&main.catalog()));
        catalog.iter().flat_map(|all| all.values()).map(|tenant| tenant.sharding.moves).sum()
    }

    /// Waits until the replicas are where they belong, and the placer has changed nothing for a while.
    pub async fn until_placed(&self) -> Result<(), String> {
        let mut deadline = self.trace.now() + convergence::PLACED;
        let latest_deadline = deadline + convergence::PLACED * convergence::MOST_EXTENSIONS;
        let mut seen = (None, self.trace.now());
        let mut moves = self.moves_of_buckets();
        let mut least_backlog = u64::MAX;

        loop {
            // Each move waits for checkpoints, which some plans make very slow. So a series of moves only has to
            // advance. So does a replica that is slow to apply its log, for which a removal waits.
            let moves_now = self.moves_of_buckets();
            let backlog: u64 = self.machines().iter().map(|machine| machine.unapplied_entries()).sum();
            if moves_now > moves || backlog < least_backlog {
                moves = moves.max(moves_now);
                least_backlog = least_backlog.min(backlog);
                deadline = latest_deadline.min(self.trace.now() + convergence::PLACED);
            }

            let why = self.misplaced().await;
            let version =
                self.leader().and_then(|leader| Some(leader.group()?.catalog().version)).filter(|_| why.is_none());
            if version.is_none() || version != seen.0 {
                seen = (version, self.trace.now());
            }
            if self.trace.now() - seen.1 >= convergence::STAYS {
                return Ok(());
            }
            if self.trace.now() > deadline {
                return Err(why.unwrap_or_else(|| "the placement keeps changing".to_owned()));
            }
            sleep(Duration::from_millis(100)).await;
        }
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

    pub fn stop_clients(&self) {
        self.clients_stop.store(true, Relaxed);
    }

    pub fn clients_stop(&self) -> bool {
        self.clients_stop.load(Relaxed)
    }

    /// Adds a machine with an empty disk and no process.
    pub fn add_machine(&self) -> Arc<Machine> {
        let mut machines = self.machines.lock();
        let machine = Machine::new(machines.len() + 1, self.context.clone());
        machines.push(machine.clone());
        self.machine_count.store(machines.len(), Relaxed);
        machine
    }
}
