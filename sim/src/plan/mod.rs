//! The plan of a run, derived from its seed: sizes, client behaviour and faults.
//!
//! Small thresholds make rare code paths common. The plan depends on the seed and on nothing else.

pub mod chance;
pub mod mutant;

use std::fmt;
use std::time::Duration;

use quorate_keyspace::{LEVEL, Level, level};

use chance::Chance;
use mutant::Mutant;

/// Sizes and times used by every member of a run.
#[derive(Clone, Debug)]
pub struct Tuning {
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    pub write_timeout_ms: u64,
    pub read_mode: &'static str,
    pub follower_mode: &'static str,
    pub batch_units: usize,
    pub in_flight: usize,
    pub checkpoint_log_bytes: u64,
    pub checkpoint_interval: Duration,
    pub checkpoint_step_bytes: usize,
    pub keep_log_bytes: u64,
    pub snapshot_frame_bytes: usize,
    /// Snapshot transfer rate in bytes per second; 0 is unlimited.
    pub snapshot_rate: u64,
    pub segment_bytes: u64,
    pub log_cache_bytes: usize,
    /// Maximum duration of a sync.
    pub sync_us: u64,
    /// Simulated duration of one step of a command's work, as if there were that many more keys. 0 uses the real cost.
    pub step_us: u64,
    /// Maximum time that a replica takes to load after a restart.
    pub load_ms: u64,
    /// The highest feature level that machines support initially.
    pub known_level: Level,
    /// The first machines start with one command line (`--initial-members`) and are interrupted while they form the
    /// group. Otherwise the first machine founds it.
    pub forms: bool,
    /// At each start, a machine draws its own timeouts, up to [`MOST_UNEVEN`] times those above, and its own
    /// `read-mode`.
    pub is_uneven: bool,
    /// The time between two regular comparisons of the replicas.
    pub check_interval_s: u64,
    /// `fast-failover`. In an uneven run, some machines lack it.
    pub fails_over_fast: bool,
}

/// A kind of fault. Each run draws some of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Partition,
    Loss,
    Kill,
    KillSome,
    PowerCut,
    Pause,
    Clock,
    Transfer,
    OrderlyStop,
    SlowDisk,
    Membership,
    EmptyDisk,
    DiskTrouble,
    /// All machines lose power at once.
    Blackout,
    /// Clocks run too fast or too slow for the whole run, up to the limit that the lease tolerates.
    Drift,
    /// An election starts just when the promises to the old leader end (`faults/schedules.rs`).
    LeaseEnd,
    /// The leader freezes until another one is elected, then resumes and finds pending reads (`faults/schedules.rs`).
    PauseThroughElection,
    /// The leader transfers leadership and never hears of its successor.
    DeafTransfer,
    /// Voters restart right after an election, and hear the old leader first.
    RestartVotersAfterElection,
    /// All machines restart, one after the other.
    Rolling,
    /// Some machines cannot map memory for scripts. Only runs with scripts draw it.
    NoMemory,
    /// A member is drained for a while. Only runs with a tenant draw it.
    Drain,
    /// A firewall rejects the connections between a live leader and other members. Runs with partitions draw it.
    Reject,
    /// Single connections between members are reset. Runs with losses draw it.
    Reset,
    /// Bits flip in the blocks and checkpoints of all replicas but one. See [`Plan::has_damage`].
    Damage,
    /// A bit flips in the memory of one replica, once, and no checksum shows it. See [`Plan::has_canary`].
    Corruption,
}

impl Fault {
    /// Each run draws a number for every row, so a new row changes the plans of all seeds.
    pub const ALL: &'static [Fault] = &[
        Fault::Partition,
        Fault::Loss,
        Fault::Kill,
        Fault::KillSome,
        Fault::PowerCut,
        Fault::Pause,
        Fault::Clock,
        Fault::Transfer,
        Fault::OrderlyStop,
        Fault::SlowDisk,
        Fault::Membership,
        Fault::EmptyDisk,
        Fault::DiskTrouble,
        Fault::Blackout,
        Fault::Drift,
        Fault::LeaseEnd,
        Fault::PauseThroughElection,
        Fault::DeafTransfer,
        Fault::RestartVotersAfterElection,
        Fault::Rolling,
    ];
}

/// The name of a row in `scenarios::ALL`.
#[derive(Clone, Copy)]
pub struct ScenarioName(pub &'static str);

impl fmt::Debug for ScenarioName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// The numbers of replicas that a tenant asks for.
#[derive(Clone, Copy, Debug)]
pub struct Replicas {
    pub copies: usize,
    pub read_replicas: usize,
}

/// The plan of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub machines: usize,
    pub clients: usize,
    pub databases: u16,
    /// Number of further clients, which work on queues.
    pub workers: usize,
    /// Number of further clients, which cache what they read.
    pub caches: usize,
    /// Number of further clients, which publish messages or subscribe to them.
    pub messengers: usize,
    /// Number of further clients, which retry writes with idempotency keys.
    pub retriers: usize,
    /// Number of further clients, which change users.
    pub admins: usize,
    /// Number of further clients, which create keys in several shards and list them: 0 or 2.
    pub listers: usize,
    /// Number of further clients, which write documents and query an index.
    pub searchers: usize,
    /// Number of further clients, which check that listings and queries show one instant: 0 or 2.
    pub auditors: usize,
    /// Number of further clients, which take fencing tokens in two databases of their own.
    pub fencers: usize,
    /// Number of further clients, which watch keys that come and go in two databases of their own.
    pub watchers: usize,
    /// Number of further clients, which each have an event stream in a database of their own.
    pub recorders: usize,
    /// The clients work on the tenant [`TENANT`], and the oracles watch its state. Otherwise both use `default`.
    pub has_tenant: bool,
    /// An operator keeps changing the number of that tenant's shards.
    pub has_shards: bool,
    /// That tenant has `pipeline-order key`.
    pub has_key_order: bool,
    /// The copies of that tenant's data. Two or four have a witness beside them.
    pub tenant_copies: usize,
    /// The read replicas of that tenant.
    pub read_replicas: usize,
    /// An operator keeps changing both numbers.
    pub changes_roles: bool,
    /// The last of the first machines is a witness.
    pub has_witness_member: bool,
    /// The run has [`SITES`] clusters, whose tenants become sites. This plan is that of the cluster `site`.
    pub has_sites: bool,
    pub site: usize,
    /// The sites send pages of a few cells, so that the changes of one key take several.
    pub has_small_pages: bool,
    /// The eviction policy. With one, a further client fills the memory.
    pub eviction: Option<&'static str>,
    /// The values of `flash-test-budget` that machines take in turn, also at each start. Empty in a run without flash.
    pub flash_budgets: &'static [i64],
    /// Most processes hand their entries to apply threads. See [`Plan::apply_threads`].
    pub has_apply_threads: bool,
    /// The members are often near their `memory-limit`; in a scenario, always.
    pub has_little_headroom: bool,
    /// Some hundred clients could fill the memory of a member.
    pub has_tiny_machines: bool,
    /// Whether clients also send operations as scripts.
    pub scripts: bool,
    /// Mean time between two operations of a producer.
    pub push_every: Duration,
    pub tuning: Tuning,
    /// The faults end after this time.
    pub duration: Duration,
    pub faults: Vec<Fault>,
    /// With clock drift: the clocks of every other machine are as slow as allowed, the rest as fast as allowed.
    pub opposite_clocks: bool,
    /// The clocks of a majority may be wrong, so that the true time cannot be determined.
    pub clocks_outvoted: bool,
    /// A deliberate fault that the oracles must detect.
    pub mutant: Option<Mutant>,
    /// A scenario that replaces the nemesis.
    pub scenario: Option<ScenarioName>,
    /// Mean time between two faults.
    pub fault_every: Duration,
    pub latency_ms: (u64, u64),
    /// Mean time between two operations of a client.
    pub think: Duration,
    /// Number of bytes that pad texts.
    pub padding: usize,
    /// Number of initial keys of one kilobyte each.
    pub preload: usize,
}

/// The name of the tenant in [`Plan::has_tenant`].
pub const TENANT: &str = "placed";

/// The database of the first client with an event stream. Those that take fencing tokens swap the two before it.
pub const FIRST_RECORDER_DB: u16 = 3;
/// The number of clusters in [`Plan::has_sites`].
pub const SITES: usize = 3;

/// With this value, listing all keys of a run takes as long as an election.
pub const LONG_STEP_US: u64 = 2000;

/// See [`Tuning::is_uneven`].
pub const MOST_UNEVEN: u64 = 3;

/// The smallest `maxmemory` in runs with eviction. The keys that the policy protects must stay well below it.
pub const LEAST_MAXMEMORY: u64 = 128 << 10;

/// Every key on flash after each entry; the unused ones; some; and only those that `flash-ram` requires.
pub const MIXED_BUDGETS: &[i64] = &[0, 1, 256 << 10, -1];

/// A member that keeps this much of its log purges no entry in a run.
pub const WHOLE_LOG_BYTES: u64 = 1 << 30;

/// No run lasts this long, so only new copies and removals cause comparisons.
const NO_REGULAR_CHECK_S: u64 = 600;

const POLICIES: &[&str] = &["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"];

/// Maximum clock drift in parts per million, in either direction. Two clocks may differ by 10 %.
const MOST_DRIFT: u64 = 50_000;

impl Plan {
    /// The rate of that machine's clock; 1,000,000 is correct.
    pub fn clock_rate(&self, machine: usize) -> u64 {
        if !self.faults.contains(&Fault::Drift) {
            return 1_000_000;
        }
        if self.opposite_clocks {
            return if machine % 2 == 1 { 1_000_000 - MOST_DRIFT } else { 1_000_000 + MOST_DRIFT };
        }
        let mut chance = Chance::new(self.seed.rotate_left(16) ^ machine as u64);
        let between = chance.between(1_000_000 - MOST_DRIFT, 1_000_000 + MOST_DRIFT);
        *chance.pick(&[1_000_000 - MOST_DRIFT, 1_000_000 + MOST_DRIFT, between])
    }

    /// Whether the wall clock of that machine may be set to a wrong time.
    pub fn may_set_clock(&self, machine: usize) -> bool {
        let minority = (self.machines - 1) / 2;
        self.clocks_outvoted || (machine <= self.machines && (machine + self.seed as usize) % self.machines < minority)
    }

    /// How long a follower's promise to its leader lasts at least.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.tuning.election_ms * 3 / 2)
    }

    /// The longest `election-timeout-ms` of any machine.
    pub fn longest_election_ms(&self) -> u64 {
        self.tuning.election_ms * if self.tuning.is_uneven { MOST_UNEVEN } else { 1 }
    }

    /// Number of all clients. They are numbered in this order.
    pub fn all_clients(&self) -> usize {
        let fillers = usize::from(self.eviction.is_some());
        self.clients
            + self.workers
            + self.caches
            + self.messengers
            + self.retriers
            + self.admins
            + self.listers
            + self.searchers
            + self.auditors
            + self.fencers
            + self.watchers
            + self.recorders
            + fillers
    }

    /// The `maxmemory` of that machine; 0 is unlimited.
    pub fn maxmemory(&self, machine: usize) -> u64 {
        if self.evicts_at_sites() {
            return LEAST_MAXMEMORY;
        }
        self.eviction.map_or(0, |_| LEAST_MAXMEMORY + (self.seed % 3 + machine as u64) % 3 * (8 << 10))
    }

    /// The `flash-test-budget` of a machine's nth process.
    pub fn flash_budget(&self, machine: usize, life: u64) -> Option<i64> {
        Some(self.flash_budgets[(machine + life as usize).checked_rem(self.flash_budgets.len())?])
    }

    /// The `apply-threads` of a machine's nth process. The groups of a member with one thread often find it claimed.
    pub fn apply_threads(&self, machine: usize, life: u64) -> usize {
        const IN_TURN: [usize; 4] = [8, 1, 8, 0];
        if self.has_apply_threads { IN_TURN[(machine + life as usize) % IN_TURN.len()] } else { 0 }
    }

    /// Whether entries that are no scripts run on the simulator's slow threads too.
    pub fn applies_slowly(&self) -> bool {
        self.has_apply_threads || !self.flash_budgets.is_empty()
    }

    /// Whether replicas get damage that they must repair.
    pub fn has_damage(&self) -> bool {
        self.faults.contains(&Fault::Damage)
    }

    /// Whether the data has a key that gets silent damage (`invariants/right_copy.rs`).
    pub fn has_canary(&self) -> bool {
        self.faults.contains(&Fault::Corruption)
    }

    /// Whether every member that runs can reach every other one in time.
    pub fn keeps_members_reachable(&self) -> bool {
        const HARMLESS: [Fault; 6] =
            [Fault::Corruption, Fault::Damage, Fault::Kill, Fault::EmptyDisk, Fault::Membership, Fault::Drain];
        self.faults.iter().all(|fault| HARMLESS.contains(fault))
    }

    /// Adds silent damage in memory to the faults. Half of these runs compare their replicas every two seconds.
    fn use_corruption(&mut self) {
        self.faults.extend([Fault::Corruption].repeat(self.faults.len().div_ceil(3)));
        if Chance::new(self.seed.rotate_left(18)).one_in(2) {
            self.tuning.check_interval_s = 2;
        }
    }

    /// Replaces the faults with silent damage, and one kind that makes replicas copy each other. The copies are slow,
    /// and the operator removes and drains members meanwhile.
    pub fn use_two_faults(&mut self) {
        let mut chance = Chance::new(self.seed.rotate_left(26));
        let second = *chance.pick(&[Fault::Damage, Fault::Damage, Fault::Kill, Fault::EmptyDisk]);
        self.faults = vec![second, second, Fault::Membership];
        self.faults.extend(self.has_tenant.then_some(Fault::Drain));
        self.use_corruption();

        self.use_small_log();
        self.preload = 24;
        self.eviction = None;
        self.tuning.load_ms = 0;
        self.tuning.snapshot_rate = chance.between(16 << 10, 64 << 10);
        self.fault_every = chance.millis(400, 1000);
    }

    /// Whether the replica that gets no damage may be removed, get silent damage, or fall behind the logs of all
    /// others.
    pub fn may_lose_intact_replica(&self) -> bool {
        const REMOVALS: [Fault; 4] = [Fault::Membership, Fault::EmptyDisk, Fault::DiskTrouble, Fault::Corruption];
        let purges = self.tuning.keep_log_bytes < WHOLE_LOG_BYTES || self.has_tenant;
        purges || self.faults.iter().any(|fault| REMOVALS.contains(fault))
    }

    /// Minimum and maximum latency of a packet.
    pub fn latency(&self) -> (Duration, Duration) {
        let (from, to) = self.latency_ms;
        (Duration::from_micros(from * 1000 + 100), Duration::from_micros(to * 1000 + 200))
    }

    /// Leaves only the clients that send single operations and transactions.
    pub fn use_no_extras(&mut self) {
        (self.workers, self.caches, self.messengers, self.scripts) = (0, 0, 0, false);
        (self.retriers, self.admins, self.eviction) = (0, 0, None);
        (self.has_tenant, self.has_shards, self.tuning.load_ms) = (false, false, 0);
        self.has_key_order = false;
        self.faults.retain(|fault| *fault != Fault::Drain);
    }

    /// Lets the clients work on a tenant, of which two machines or more have no replica.
    pub fn use_tenant(&mut self) {
        (self.has_tenant, self.machines, self.eviction) = (true, self.machines.max(5), None);
        (self.tuning.known_level, self.tuning.forms) = (LEVEL, false);
    }

    /// Adds clients that check revisions. They swap the databases 1 and 2.
    pub fn use_fencers(&mut self) {
        self.fencers = 2;
        self.databases = self.databases.max(3);
    }

    /// Adds clients that check WATCH. They swap the databases 5 and 6, which follow those of the recorders.
    pub fn use_watchers(&mut self) {
        self.watchers = 2;
        self.databases = self.databases.max(7);
    }

    /// Adds clients that check event streams.
    pub fn use_recorders(&mut self) {
        self.recorders = 2;
        self.databases = self.databases.max(FIRST_RECORDER_DB + 2);
    }

    /// Makes the last machine a witness, and gives the tenant two copies and a witness.
    pub fn use_witness(&mut self) {
        self.has_witness_member = true;
        self.tenant_copies = 2;
        self.tuning.known_level = LEVEL;
        self.tuning.forms = false;
    }

    /// Whether any replica of the run is a witness.
    pub fn has_witnesses(&self) -> bool {
        self.has_witness_member || self.has_tenant && (self.tenant_copies.is_multiple_of(2) || self.changes_roles)
    }

    /// Whether the tenant ever has other replicas than three copies.
    pub fn has_roles(&self) -> bool {
        self.has_tenant && (self.tenant_copies != 3 || self.read_replicas > 0 || self.changes_roles)
    }

    /// The fewest copies that the tenant asks for at any time.
    pub fn least_copies(&self) -> usize {
        if self.changes_roles { 2 } else { self.tenant_copies }
    }

    /// Draws numbers for which the first machines suffice.
    pub fn draw_replicas(&self, chance: &mut Chance) -> Replicas {
        let with_data = self.machines - usize::from(self.has_witness_member);
        let copies = (*chance.pick(&[2, 2, 2, 3, 3, 4, 5])).min(with_data);
        Replicas { copies, read_replicas: chance.between(0, self.spare_machines(copies) as u64) as usize }
    }

    /// The first machines that could have a read replica beside these copies and their witness.
    fn spare_machines(&self, copies: usize) -> usize {
        let has_witness = self.has_witness_member || copies.is_multiple_of(2);
        self.machines.saturating_sub(copies + usize::from(has_witness))
    }

    /// Gives some of the tenants read replicas, and lets an operator change the roles of others.
    fn draw_roles(&mut self) {
        let mut chance = Chance::new(self.seed.rotate_left(19));
        if !self.has_tenant || self.tuning.known_level < LEVEL {
            return;
        }

        if chance.one_in(3) {
            self.read_replicas = self.spare_machines(self.tenant_copies).min(chance.between(1, 2) as usize);
        }
        self.changes_roles = !self.has_sites && chance.one_in(3);
    }

    /// Whether that machine joins as a witness, also with each new disk.
    pub fn is_witness(&self, machine: usize) -> bool {
        self.has_witness_member && machine == self.machines
    }

    /// Gives some of the runs witnesses. A tenant's witness may also be on an ordinary member.
    fn draw_witnesses(&mut self) {
        let mut chance = Chance::new(self.seed.rotate_left(46));
        // The limits of an eviction take the smallest voter's, which a witness is not.
        let evicts = self.eviction.is_some() || self.evicts_at_sites();
        if self.machines < 3 || self.tuning.known_level < LEVEL || evicts || !chance.one_in(3) {
            return;
        }

        self.use_witness();
        if self.has_tenant {
            self.has_witness_member = chance.one_in(2);
            self.tenant_copies = if self.machines >= 5 && chance.one_in(3) { 4 } else { 2 };
        }
    }

    /// Turns the run into one with sites. Each has up to three machines and two clients.
    pub fn use_sites(&mut self) {
        self.use_no_extras();
        (self.has_sites, self.machines, self.clients) = (true, self.machines.min(3), 2);
        self.faults.retain(|fault| *fault != Fault::NoMemory);
        // Each site has a nemesis.
        self.fault_every *= 2;
        let tuning = &mut self.tuning;
        (tuning.known_level, tuning.forms, tuning.step_us, tuning.follower_mode) = (LEVEL, false, 0, "proxy");
        // The log must keep up with the rounds of two peers.
        tuning.batch_units = tuning.batch_units.max(4);
    }

    /// Like [`Self::use_sites`], with tenants that keep resharding. Of four machines, one lacks the replica of each
    /// shard.
    pub fn use_sharded_sites(&mut self) {
        self.use_sites();
        (self.has_tenant, self.has_shards, self.machines) = (true, true, if self.machines == 1 { 1 } else { 4 });
        // Each shard gets the rounds of up to eight others.
        self.tuning.batch_units = self.tuning.batch_units.max(64);
    }

    /// The plan of a further site. Its seed differs, so that it gets other faults. It begins empty.
    pub fn of_site(&self, site: usize) -> Self {
        Self { seed: self.seed ^ ((site as u64) << 40), site, preload: 0, ..self.clone() }
    }

    /// The limit for the pages of sites.
    pub fn page_bytes(&self) -> usize {
        if self.has_small_pages { 200 } else { usize::MAX }
    }

    /// Whether the sites are full caches, which evict keys that have a TTL. All sites of a run agree.
    pub fn evicts_at_sites(&self) -> bool {
        let is_plain = self.has_sites && self.scenario.is_none() && !self.has_tenant && !self.applies_slowly();
        is_plain
            && !self.has_small_pages
            && Chance::new((self.seed ^ (self.site as u64) << 40).rotate_left(14)).one_in(2)
    }

    /// The offset of all wall clocks of this site.
    pub fn site_skew_us(&self) -> i64 {
        let offsets = [0, 0, 0, 20_000, -300_000, 2_000_000, -3_600_000_000];
        if self.has_sites && self.scenario.is_none() {
            *Chance::new(self.seed.rotate_left(10)).pick(&offsets)
        } else {
            0
        }
    }

    /// Frequent checkpoints and a short log, so that lagging members need a snapshot.
    pub fn use_small_log(&mut self) {
        self.tuning.checkpoint_log_bytes = 8 << 10;
        self.tuning.checkpoint_interval = Duration::from_secs(1);
        self.tuning.keep_log_bytes = 0;
    }

    /// Three machines without faults or clients: the starting point of scenarios.
    pub fn calm() -> Self {
        let mut plan = Self::of(1);
        plan.machines = 3;
        plan.clients = 0;
        plan.use_no_extras();
        plan.faults.clear();
        plan.latency_ms = (1, 3);
        plan.think = Duration::from_millis(10);
        plan.padding = 0;
        plan.preload = 0;
        plan.tuning = Tuning {
            heartbeat_ms: 25,
            election_ms: 120,
            write_timeout_ms: 2000,
            read_mode: "lease",
            follower_mode: "proxy",
            batch_units: 64,
            in_flight: 4,
            checkpoint_log_bytes: 1 << 30,
            checkpoint_interval: Duration::from_secs(900),
            checkpoint_step_bytes: 4 << 10,
            keep_log_bytes: 64 << 10,
            snapshot_frame_bytes: 4 << 10,
            snapshot_rate: 0,
            segment_bytes: 64 << 10,
            log_cache_bytes: 4 << 20,
            sync_us: 2000,
            step_us: 0,
            load_ms: 0,
            known_level: LEVEL,
            forms: false,
            is_uneven: false,
            check_interval_s: NO_REGULAR_CHECK_S,
            fails_over_fast: true,
        };
        plan
    }

    /// The plan of a random run. Some of the seeds without a tenant, an upgrade or eviction run sites instead. Some
    /// seeds use flash or apply threads, some have little headroom, some get damage, and some search.
    pub fn random(seed: u64) -> Self {
        let mut plan = Self::of(seed);
        let is_plain = !plan.has_tenant && plan.tuning.known_level == LEVEL && plan.eviction.is_none();
        if is_plain && Chance::new(seed.rotate_left(44)).one_in(5) {
            if Chance::new(seed.rotate_left(30)).one_in(2) {
                plan.use_sharded_sites()
            } else {
                plan.use_sites()
            }
            plan.has_small_pages = Chance::new(seed.rotate_left(27)).one_in(3);
        }
        // A member that redirects lists only its own keys.
        if plan.has_shards && !plan.has_sites && plan.tuning.follower_mode == "proxy" {
            plan.listers = 2;
        }
        // Each entry then waits for another thread, which is too slow for the checks of a calm run and of memory.
        let may_apply_slowly = !plan.faults.is_empty() && plan.eviction.is_none();
        if may_apply_slowly && Chance::new(seed.rotate_left(52)).one_in(6) {
            plan.flash_budgets = MIXED_BUDGETS;
        }
        plan.has_apply_threads = may_apply_slowly && Chance::new(seed.rotate_left(58)).one_in(3);
        if !plan.faults.is_empty() && Chance::new(seed.rotate_left(22)).one_in(4) {
            plan.has_little_headroom = true;
            plan.use_small_log();
        }
        // Without flash, only checkpoints get damage. The first versions cannot serve a member that has no state.
        let can_repair = plan.machines >= 3 && plan.tuning.known_level == LEVEL && !plan.faults.is_empty();
        let has_flash = !plan.flash_budgets.is_empty();
        if can_repair && Chance::new(seed.rotate_left(36)).below(12) < if has_flash { 9 } else { 1 } {
            plan.faults.extend([Fault::Damage].repeat(plan.faults.len().div_ceil(3)));
            plan.tuning.checkpoint_interval = plan.tuning.checkpoint_interval.min(Duration::from_secs(2));
        }
        // The oracles of sites would report the canary.
        if can_repair && !plan.has_sites {
            match Chance::new(seed.rotate_left(42)).below(10) {
                0 => plan.use_corruption(),
                1 => plan.use_two_faults(),
                _ => {}
            }
        }
        plan.draw_witnesses();
        plan.draw_roles();
        // An index takes a part of `maxmemory`, and the final scan needs a member that lists all keys.
        let evicts = plan.eviction.is_some() || plan.evicts_at_sites();
        let can_search = plan.tuning.known_level >= level::SEARCH && plan.tuning.follower_mode == "proxy" && !evicts;
        if can_search && Chance::new(seed.rotate_left(62)).one_in(3) {
            plan.searchers = if plan.has_sites { 1 } else { 3 };
        }
        let has_read_views = can_search && plan.tuning.known_level >= level::READ_VIEWS && !plan.has_sites;
        if has_read_views && (plan.has_shards || plan.searchers > 0) {
            plan.auditors = 2;
        }
        let can_fence = can_search && plan.tuning.known_level >= level::REVISIONS && !plan.has_sites;
        if can_fence && Chance::new(seed.rotate_left(33)).one_in(3) {
            plan.use_fencers();
        }
        let can_watch = can_fence && plan.tuning.known_level >= level::EXACT_WATCHES;
        if can_watch && Chance::new(seed.rotate_left(39)).one_in(2) {
            plan.use_watchers();
        }
        if can_fence && Chance::new(seed.rotate_left(27)).one_in(2) {
            plan.use_recorders();
        }
        // The backlog of transactions across shards must drain within the time for the recovery.
        if plan.has_shards && plan.latency_ms.1 > 10 {
            plan.widen_log();
        }
        plan
    }

    /// Lets the log take more than a few units in each round trip.
    fn widen_log(&mut self) {
        self.tuning.batch_units = self.tuning.batch_units.max(8_usize.div_ceil(self.tuning.in_flight));
    }

    /// The plan of a seed for one cluster. Scenarios and mutants adjust it.
    pub fn of(seed: u64) -> Self {
        let mut chance = Chance::new(seed ^ 0x51_6d_75_6c_61_74_6f_72);
        // As in any deployment, an election timeout must exceed a few round trips.
        let latency_ms = *chance.pick(&[(0, 1), (1, 3), (1, 10), (5, 40)]);
        let heartbeat_ms = chance.between(20, 60).max(2 * latency_ms.1);
        let mut tuning = Tuning {
            heartbeat_ms,
            election_ms: heartbeat_ms * chance.between(4, 8),
            write_timeout_ms: *chance.pick(&[1000, 2000, 5000]),
            read_mode: chance.pick::<&str>(&["lease", "quorum", "quorum", "quorum"]),
            follower_mode: chance.pick::<&str>(&["proxy", "proxy", "proxy", "redirect"]),
            batch_units: *chance.pick(&[1, 4, 64, 4096]),
            in_flight: *chance.pick(&[1, 2, 4, 8]),
            checkpoint_log_bytes: *chance.pick(&[8 << 10, 32 << 10, 128 << 10, 1 << 30]),
            checkpoint_interval: *chance.pick(&[
                Duration::from_secs(1),
                Duration::from_secs(5),
                Duration::from_secs(900),
            ]),
            checkpoint_step_bytes: *chance.pick(&[1, 1 << 10, 64 << 10]),
            keep_log_bytes: *chance.pick(&[0, 4 << 10, 64 << 10]),
            snapshot_frame_bytes: *chance.pick(&[512, 4 << 10, 64 << 10]),
            snapshot_rate: 0,
            segment_bytes: *chance.pick(&[32 << 10, 64 << 10, 256 << 10]),
            log_cache_bytes: *chance.pick(&[1 << 10, 64 << 10, 4 << 20]),
            sync_us: *chance.pick(&[500, 2000, 8000]),
            step_us: if Chance::new(!seed).one_in(4) { LONG_STEP_US } else { 0 },
            load_ms: *Chance::new(seed.rotate_left(4)).pick(&[0, 0, 200, 1500]),
            // Machines get the new version when they restart, so that upgrades coincide with any other fault.
            known_level: [0, LEVEL, LEVEL, LEVEL, level::SCRIPTS, LEVEL, LEVEL, LEVEL][seed as usize % 8],
            // A group of upgraded machines would reject one that has not restarted yet.
            forms: seed % 3 == 1 && !seed.is_multiple_of(4),
            is_uneven: Chance::new(seed.rotate_left(12)).one_in(3),
            check_interval_s: NO_REGULAR_CHECK_S,
            fails_over_fast: true,
        };
        let mut faults: Vec<Fault> = Fault::ALL.iter().copied().filter(|_| chance.one_in(2)).collect();
        if chance.one_in(20) {
            faults.clear();
        }
        for (drawn, related) in [(Fault::Partition, Fault::Reject), (Fault::Loss, Fault::Reset)] {
            faults.extend(faults.contains(&drawn).then_some(related));
        }
        // Slow snapshots, so that faults can interrupt them.
        let preload = if chance.one_in(4) { 24 } else { 0 };
        if preload > 0 {
            tuning.snapshot_rate = chance.between(8 << 10, 64 << 10);
            tuning.snapshot_frame_bytes = *chance.pick(&[512, 4 << 10]);
        }
        // The first release has no scripts and messages.
        let is_upgraded = tuning.known_level >= level::SCRIPTS;
        let mut more = Chance::new(seed.rotate_left(56));
        let (caches, messengers, scripts) = (*more.pick(&[0, 0, 3]), *more.pick(&[0, 0, 6]), more.one_in(2));
        if scripts && is_upgraded && !faults.is_empty() && more.one_in(2) {
            faults.push(Fault::NoMemory);
        }
        let mut plan = Self {
            seed,
            machines: *chance.pick(&[1, 3, 3, 3, 4, 5, 5, 5]),
            clients: chance.between(4, 12) as usize,
            workers: *Chance::new(seed.rotate_left(40)).pick(&[0, 4, 6, 9]),
            caches,
            messengers: messengers * usize::from(is_upgraded),
            retriers: *more.pick(&[0, 2]),
            // After a change of the users, a member that is cut off rejects nearly everything.
            admins: *more.pick(&[0, 0, 0, 2]),
            listers: 0,
            searchers: 0,
            auditors: 0,
            fencers: 0,
            watchers: 0,
            recorders: 0,
            has_tenant: false,
            has_shards: false,
            databases: 1,
            has_key_order: false,
            tenant_copies: 3,
            read_replicas: 0,
            changes_roles: false,
            has_witness_member: false,
            has_sites: false,
            has_small_pages: false,
            site: 0,
            eviction: None,
            flash_budgets: &[],
            has_apply_threads: false,
            has_little_headroom: false,
            has_tiny_machines: false,
            scripts: scripts && is_upgraded,
            push_every: Chance::new(seed.rotate_left(48)).millis(10, 150),
            tuning,
            duration: Duration::from_secs(12),
            faults,
            opposite_clocks: false,
            clocks_outvoted: Chance::new(seed.rotate_left(24)).one_in(4),
            mutant: None,
            scenario: None,
            fault_every: chance.millis(200, 1500),
            latency_ms,
            think: chance.millis(2, 40),
            padding: *chance.pick(&[0, 0, 400, 1500]),
            preload,
        };
        // If group time can jump by days, idempotency keys expire.
        if plan.clocks_outvoted && plan.faults.contains(&Fault::Clock) {
            plan.retriers = 0;
        }
        // See `LEAST_MAXMEMORY`. Only a new group takes its policy from the configuration.
        let is_slow = plan.think.as_millis() >= 15 && (plan.workers == 0 || plan.push_every.as_millis() >= 70);
        if is_slow && plan.padding == 0 && preload == 0 && plan.tuning.known_level == LEVEL {
            plan.eviction = Some(*more.pick(POLICIES));
        }
        if plan.tuning.known_level == LEVEL && Chance::new(seed.rotate_left(8)).one_in(3) {
            plan.use_tenant();
            let drains = plan.faults.len().div_ceil(4);
            plan.faults.extend([Fault::Drain].repeat(drains));
            plan.has_shards = Chance::new(seed.rotate_left(28)).one_in(2);
            plan.has_key_order = plan.has_shards && Chance::new(seed.rotate_left(20)).one_in(3);
        }
        // Without faults no write may time out.
        if plan.faults.is_empty() {
            plan.widen_log();
            // A transaction on three shards takes five rounds of the log, each up to 400 ms here. That needs the
            // default timeout.
            if plan.has_shards && (plan.latency_ms.1 > 10 || plan.tuning.step_us > 0) {
                plan.tuning.write_timeout_ms = 5000;
            }
        }
        plan
    }
}
