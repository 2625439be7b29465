//! A machine: a disk that outlives its processes, a clock, and at most one server process.
//!
//! A power cut loses unsynced data; the end of a process alone loses nothing.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use madsim::runtime::Handle;
use madsim::task::NodeId;
use parking_lot::Mutex;
use quorate::node::{Stop, StopRequest};
use quorate::shard::executor::Executor;
use quorate_keyspace::LEVEL;
use quorate_raft::{Group, Node, ReplicaId};
use quorate_shard::member::Member;
use quorate_shard::shard::engine::Engine;
use quorate_shard::tenant::Router;
use quorate_storage::checkpoint::MemRows;
use quorate_storage::disk::Disk;
use quorate_storage::memdisk::MemDisk;
use quorate_storage::wal::Wal;

use crate::invariants::log_matching::MemberLog;
use crate::invariants::witness_log::CopyId;
use crate::plan::mutant::Mutant;
use crate::plan::{Plan, TENANT, Tuning};
use crate::record::coverage;
use crate::record::trace::{Impairment, Kind, Lane, Mark};
use crate::world::context::Context;
use crate::world::flash_faults::FlashFaults;
use crate::world::flipped_bits::FlippedBits;

/// The ports of every machine.
pub const CLIENT_PORT: u16 = 7001;
pub const TENANT_PORT: u16 = 7100;
pub const PEER_PORT: u16 = 17001;
pub const ADMIN_PORT: u16 = 8001;

pub fn ip(plan: &Plan, machine: usize) -> IpAddr {
    IpAddr::from([10, plan.site as u8, 0, machine as u8])
}

pub fn address(plan: &Plan, machine: usize, port: u16) -> String {
    format!("{}:{port}", ip(plan, machine))
}

/// Direct access to a running member, for oracles only.
#[derive(Clone)]
pub struct RunningMember {
    pub group: Group,
    pub node: Node,
}

/// The state of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Power {
    Off,
    On,
    /// The process is frozen.
    Paused,
}

/// A machine of the simulated group.
pub struct Machine {
    pub number: usize,
    pub context: Arc<Context>,
    pub disk: Mutex<MemDisk>,
    pub rows: Mutex<MemRows>,
    pub flash: FlashFaults,
    pub damage: FlippedBits,
    /// The checkpoints of the other tenants, by their directories.
    pub tenant_rows: Mutex<BTreeMap<PathBuf, MemRows>>,
    /// The member in the current process.
    pub member: Mutex<Weak<Member>>,
    /// The engine that the oracles watch.
    pub engine: Mutex<Weak<Engine>>,
    pub wal: Mutex<Option<Wal>>,
    pub live: Mutex<Option<RunningMember>>,
    /// The id under which it last had data, unless that disk is lost.
    pub(super) last_member: Mutex<Option<u64>>,
    pub power: Mutex<Power>,
    pub skew_us: AtomicI64,
    /// Maximum duration of a log sync.
    pub sync_us: AtomicU64,
    /// While this is set, its log writes nothing.
    pub disk_hangs: AtomicBool,
    /// The time that it takes to apply the next entry, in milliseconds.
    pub next_entry_ms: AtomicU64,
    /// The number of entries that its replicas have applied, in all its processes.
    pub entries_applied: AtomicU64,
    /// The number of views that its replicas have taken, for checkpoints, snapshots and comparisons.
    pub views_taken: AtomicU64,
    /// Multiplies the election timeout of the plan; takes effect at the next start.
    pub timeout_factor: AtomicU64,
    /// The number of times that its log has written and synced.
    pub syncs: AtomicU64,
    /// It starts with the command line that founds the group. Otherwise it joins.
    pub(super) begins: AtomicBool,
    /// The disk is damaged beyond what a member must survive; an operator has to replace it.
    pub ruined: AtomicBool,
    /// The disk has broken a promise: a write or sync failed, or a bit flipped.
    pub faulty_disk: AtomicBool,
    /// A bit on the disk has flipped and was not detected yet.
    pub flipped: AtomicBool,
    /// The next entry that it applies to the canary's shard damages the canary.
    pub corrupts_canary: AtomicBool,
    /// When its latest process started.
    pub(super) started_at: Mutex<Duration>,
    /// The system refuses to map memory for scripts.
    pub refuses_memory: AtomicBool,
    /// The highest feature level that the installed program supports; takes effect at the next start.
    pub known_level: AtomicU8,
    /// Joins as a learner that never votes.
    pub learner: AtomicBool,
    /// Joins as a witness.
    pub is_witness: AtomicBool,
    pub stop: Mutex<Arc<Stop>>,
    pub(super) lives: AtomicU64,
    /// An operator is looking after the machine.
    pub under_repair: AtomicBool,
    pub(super) node: Mutex<Option<NodeId>>,
    failure: Mutex<Option<String>>,
}

impl Machine {
    pub fn new(number: usize, context: Arc<Context>) -> Arc<Self> {
        let tuning = &context.plan.tuning;
        let (sync_us, known_level) = (tuning.sync_us, tuning.known_level);
        let begins = number == 1 || tuning.forms && number <= context.plan.machines;
        let is_witness = context.plan.is_witness(number);
        Arc::new(Self {
            number,
            context,
            disk: Mutex::new(MemDisk::new()),
            rows: Mutex::new(MemRows::new()),
            flash: FlashFaults::default(),
            damage: FlippedBits::default(),
            tenant_rows: Mutex::default(),
            member: Mutex::default(),
            engine: Mutex::default(),
            wal: Mutex::new(None),
            live: Mutex::new(None),
            last_member: Mutex::new(None),
            power: Mutex::new(Power::Off),
            skew_us: AtomicI64::new(0),
            sync_us: AtomicU64::new(sync_us),
            disk_hangs: AtomicBool::new(false),
            next_entry_ms: AtomicU64::new(0),
            entries_applied: AtomicU64::new(0),
            views_taken: AtomicU64::new(0),
            timeout_factor: AtomicU64::new(1),
            syncs: AtomicU64::new(0),
            begins: AtomicBool::new(begins),
            ruined: AtomicBool::new(false),
            faulty_disk: AtomicBool::new(false),
            flipped: AtomicBool::new(false),
            corrupts_canary: AtomicBool::new(false),
            started_at: Mutex::default(),
            refuses_memory: AtomicBool::new(false),
            known_level: AtomicU8::new(known_level),
            learner: AtomicBool::new(false),
            is_witness: AtomicBool::new(is_witness),
            stop: Mutex::new(Arc::new(Stop::default())),
            lives: AtomicU64::new(0),
            under_repair: AtomicBool::new(false),
            node: Mutex::new(None),
            failure: Mutex::new(None),
        })
    }

    pub fn address(&self, port: u16) -> String {
        address(&self.context.plan, self.number, port)
    }

    pub fn tuning(&self) -> &Tuning {
        &self.context.plan.tuning
    }

    /// True if this is the run's deliberate fault.
    pub fn has(&self, mutant: Mutant) -> bool {
        self.context.plan.mutant == Some(mutant)
    }

    pub fn record(&self, kind: Kind, text: impl Into<String>) {
        self.context.trace.record(Lane::Member(self.number), kind, text);
    }

    /// Marks the machine as impaired for a while.
    pub fn mark_impairment(&self, impairment: Impairment, lasts: Duration, text: impl Into<String>) {
        self.context.trace.mark_impairment(Lane::Member(self.number), impairment, lasts, text);
    }

    pub(super) fn mark(&self, mark: Mark) {
        self.context.trace.mark(Lane::Member(self.number), mark);
    }

    pub fn node_id(&self) -> NodeId {
        self.node.lock().expect("a machine that was built")
    }

    /// Its network node, once created.
    pub fn built(&self) -> Option<NodeId> {
        *self.node.lock()
    }

    /// Releases the handles of the last process.
    pub fn forget_process(&self) {
        *self.live.lock() = None;
        *self.wal.lock() = None;
        // After a failed entry its keyspace stays locked, and a look at it would hang the run.
        *self.engine.lock() = Weak::new();
        *self.member.lock() = Weak::new();
    }

    pub fn member_id(&self) -> Option<u64> {
        self.live.lock().as_ref().map(|live| live.group.member_id())
    }

    pub fn group(&self) -> Option<Group> {
        self.live.lock().as_ref().map(|live| live.group.clone())
    }

    /// The primary shard of a tenant other than `default`, or the shard `TENANT:SHARD`, if it is open.
    pub fn tenant(&self, name: &str) -> Option<Arc<Executor>> {
        Some(self.member()?.tenants.shard(name)?.1.executor().clone())
    }

    /// The member, once it has opened a tenant other than `default`.
    pub fn member(&self) -> Option<Arc<Member>> {
        self.member.lock().upgrade()
    }

    /// The router of such a tenant.
    pub fn router(&self, name: &str) -> Option<Router> {
        self.member()?.tenants.get(name)?.router().cloned()
    }

    pub fn leads(&self) -> bool {
        self.group().is_some_and(|group| group.is_leader())
    }

    /// Whether it leads the shard of the plan's tenant that owns a slot.
    pub fn leads_slot(&self, slot: u16) -> bool {
        self.router(TENANT).is_some_and(|router| router.of_slot(slot).group().is_leader())
    }

    /// The log of this machine's replica of a group, while that is open.
    pub fn log(&self, group: &Group) -> Option<MemberLog> {
        let replica = group.replica_number()?;
        let log = self.wal.lock().as_ref()?.group(ReplicaId { group: group.id(), number: replica }.key());
        Some(MemberLog { machine: self.number, life: self.life(), replica, log, disk: self.disk.lock().clone() })
    }

    /// The groups of which it has an open replica.
    pub fn open_replicas(&self) -> Vec<Group> {
        let Some(node) = self.live.lock().as_ref().map(|live| live.node.clone()) else { return Vec::new() };
        let mut ids: Vec<u64> = node.replicas().into_iter().map(|replica| replica.group).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().filter_map(|id| node.group(id)).filter(|group| group.replica_number().is_some()).collect()
    }

    /// The last entry that its replica has in its log, or in a snapshot.
    fn last_entry(&self, group: &Group) -> u64 {
        let in_log = self.log(group).and_then(|open| open.log.last_index());
        in_log.max(group.applied_index()).unwrap_or(0)
    }

    /// The number of entries that its replicas have in their logs, and have not applied.
    pub fn unapplied_entries(&self) -> u64 {
        let unapplied = |group: &Group| self.last_entry(group) - group.applied_index().unwrap_or(0);
        self.open_replicas().iter().map(unapplied).sum()
    }

    /// Tells the oracle `witness_log` how far its copies are. Call this before each check, and before its process ends.
    pub fn look_at_copies(&self) {
        if !self.context.plan.has_witnesses() {
            return;
        }
        for group in self.open_replicas().iter().filter(|group| !group.is_witness()) {
            let copy = CopyId { member: group.member_id(), number: group.replica_number().unwrap_or(0) };
            self.context.oracles.last_entries.lock().saw(group.id(), copy, self.last_entry(group));
            *self.last_member.lock() = Some(copy.member);
        }
    }

    /// The group of the plan's tenant, if it is open.
    pub fn tenant_group(&self) -> Option<Group> {
        self.tenant(TENANT).filter(|_| self.context.plan.has_tenant).map(|tenant| tenant.group().clone())
    }

    /// Number of processes that ran on this machine.
    pub fn life(&self) -> u64 {
        self.lives.load(Relaxed)
    }

    pub fn is_on(&self) -> bool {
        *self.power.lock() != Power::Off
    }

    pub fn is_paused(&self) -> bool {
        *self.power.lock() == Power::Paused
    }

    pub fn sync_time(&self) -> Duration {
        let most = self.sync_us.load(Relaxed).max(1);
        Duration::from_micros(madsim::rand::random::<u64>() % most)
    }

    pub fn note_failure(&self, why: &str) {
        self.failure.lock().get_or_insert_with(|| why.to_owned());
    }

    /// The error with which its last process ended, if any.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Starts a process on the current disk.
    pub fn start(&self) {
        if self.is_on() {
            return;
        }
        if self.context.plan.scenario.is_none() {
            self.known_level.store(LEVEL, Relaxed);
        }
        *self.power.lock() = Power::On;
        *self.failure.lock() = None;
        *self.stop.lock() = Arc::new(Stop::default());
        let handle = Handle::current();
        // A process that ended by itself still holds its ports.
        handle.kill(self.node_id());
        handle.restart(self.node_id());
    }

    /// Kills the process. With `power_cut`, the disk also loses unsynced data.
    pub fn kill(&self, power_cut: bool) {
        if !self.is_on() {
            return;
        }
        let handle = Handle::current();
        // Resume first: dropping a paused task during the kill would deadlock madsim's executor.
        handle.resume(self.node_id());
        handle.kill(self.node_id());
        self.record(Kind::Process, if power_cut { "power failure" } else { "killed" });
        self.mark(Mark::Ends { killed: true });
        self.went_down(power_cut);
    }

    /// Cuts the power, whether or not a process runs.
    pub fn power_off(&self) {
        if self.is_on() {
            return self.kill(true);
        }
        self.record(Kind::Process, "power failure");
        self.went_down(true);
    }

    pub(super) fn went_down(&self, power_cut: bool) {
        *self.power.lock() = Power::Off;
        self.look_at_copies();
        self.forget_process();
        let (mut disk, mut rows) = (self.disk.lock(), self.rows.lock());
        if power_cut {
            let seed = madsim::rand::random();
            let before = (disk.fingerprint(), rows.fingerprint());
            *disk = disk.crash(seed);
            *rows = rows.crash(seed.rotate_left(17));
            self.tenant_rows.lock().values_mut().for_each(|rows| *rows = rows.crash(madsim::rand::random()));
            self.context.cover(coverage::POWER_CUTS);
            if before != (disk.fingerprint(), rows.fingerprint()) {
                self.context.cover(coverage::LOSSES);
            }
        } else {
            *disk = disk.restart();
            rows.restart();
            self.tenant_rows.lock().values().for_each(MemRows::restart);
        }
    }

    /// True if the disk has lost power, so that the process must be ended.
    pub fn has_no_power(&self) -> bool {
        self.disk.lock().is_off() || self.rows.lock().is_off()
    }

    /// Freezes the process while time continues.
    pub fn pause(&self) -> bool {
        self.change_power(Power::On, Power::Paused, |handle, node| handle.pause(node))
    }

    pub fn resume(&self) -> bool {
        self.change_power(Power::Paused, Power::On, |handle, node| handle.resume(node))
    }

    /// Resumes a machine whose monotonic clock has stood still since `paused_at`, as under a hypervisor.
    pub fn thaw(&self, paused_at: tokio::time::Instant) -> bool {
        self.change_power(Power::Paused, Power::On, |handle, node| {
            quorate_raft::hide_pause_from_clock(node, paused_at.elapsed());
            handle.resume(node);
        })
    }

    /// Keeps the process busy for that time, so that it does nothing else.
    pub fn is_busy(self: &Arc<Self>, time: Duration) {
        if time < Duration::from_millis(1) || !self.pause() {
            return;
        }
        let machine = self.clone();
        self.context.operator().spawn(async move {
            tokio::time::sleep(time).await;
            machine.resume();
        });
    }

    fn change_power(&self, from: Power, to: Power, act: impl FnOnce(&Handle, NodeId)) -> bool {
        let mut power = self.power.lock();
        if *power != from {
            return false;
        }
        *power = to;
        act(&Handle::current(), self.node_id());
        true
    }

    /// Requests an orderly stop, as SIGTERM does.
    pub fn ask_to_stop(&self) {
        self.stop.lock().request(StopRequest::default());
    }

    /// Replaces the disk with an empty one. In random runs, an operator then lets the machine join.
    pub fn empty_disk(&self) {
        let keeps_command_line = self.tuning().forms && self.context.plan.scenario.is_some();
        self.begins.fetch_and(keeps_command_line, Relaxed);
        self.context.oracles.main.elections.forget(self.number);
        self.context.oracles.tenant.elections.forget(self.number);
        self.context.oracles.copies.lock().lose_disk(self.number, self.context.trace.now());
        *self.last_member.lock() = None;
        self.faulty_disk.store(false, Relaxed);
        self.flipped.store(false, Relaxed);
        *self.disk.lock() = MemDisk::new();
        *self.rows.lock() = MemRows::new();
        self.tenant_rows.lock().clear();
    }

    /// The checkpoint stores of all its replicas.
    pub fn stores(&self) -> Vec<MemRows> {
        self.tenant_rows.lock().values().cloned().chain([self.rows.lock().clone()]).collect()
    }

    /// Bytes used on its disk.
    pub fn used_bytes(&self) -> u64 {
        let disk = self.disk.lock();
        let dir = Path::new("/data/wal");
        let names = disk.list(dir).unwrap_or_default();
        names.iter().map(|name| disk.contents(&dir.join(name)).map_or(0, |bytes| bytes.len() as u64)).sum()
    }

    /// True if it is a voter according to its own view.
    pub fn votes(&self) -> bool {
        self.group().is_some_and(|group| {
            let me = group.member_id();
            group.members().iter().any(|(id, _, votes)| *id == me && *votes)
        })
    }

    /// True if the machine has committed its role: voter, or intended learner. Until then the old voters may still be
    /// needed, and one of them may lose its disk next.
    pub async fn is_settled(&self) -> bool {
        let Some(group) = self.group().filter(|group| !group.is_removed()) else { return false };
        let status = group.status().await;
        let content = |voter: bool| voter || self.learner.load(Relaxed);
        !status.membership_changing && status.members.iter().any(|m| m.id == status.id && content(m.voter))
    }

    /// True if the error with which the process ended requires an empty disk and a new id.
    pub fn needs_replacement(&self, why: &str) -> bool {
        let words = ["corrupt", "is gone", "is lost", "does not read back", "in use", "already has the peer address"];
        words.iter().any(|word| why.contains(word)) && !why.contains(quorate_raft::NO_INTACT_REPLICA)
    }
}
