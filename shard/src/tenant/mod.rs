//! The context of a tenant in a process. That of `default` also stands for the member, and lists the others.
//!
//! It has one state. It is *loading* until its groups are open and formed, and *ready* from then on.

#[path = "../member/tenants.rs"]
mod tenancy;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use quorate_common::acl::Users;
use quorate_common::config::{Id, Settings};
use quorate_common::env::Env;
use quorate_common::hub::Hub;
use quorate_common::metrics::Metrics;
use quorate_common::stop::Stop;
use quorate_common::tls::Tls;
use quorate_keyspace::{View, level};
use quorate_raft::{GroupClock, GroupStatus, LoadProgress, Member};

use crate::executor::{LongReads, Router};
use crate::roster::{Listed, Roster};
pub use tenancy::{OtherTenants, Seed, Tenancy};

/// See the module's documentation.
pub struct ProcessCx {
    /// `None` for `default`.
    pub tenant: Option<Tenancy>,
    /// Empty except for `default`.
    pub tenants: OtherTenants,
    /// Settings.
    pub settings: Settings,
    /// Wall clock and randomness.
    pub env: Arc<dyn Env>,
    /// Counters, the slow log and the latency monitor.
    pub metrics: Arc<Metrics>,
    /// Who may connect.
    pub users: Arc<Users>,
    /// Delivers notices to listening clients.
    pub hub: Arc<Hub>,
    /// Encrypts connections; `None` in the simulator.
    pub tls: Option<Arc<dyn Tls>>,
    /// The request to stop.
    pub stop: Arc<Stop>,
    /// Group time, by which keys expire.
    pub clock: Arc<GroupClock>,
    /// Threads and memory for long reads.
    pub long_reads: Arc<LongReads>,
    /// What the members say about themselves.
    pub roster: Roster,
    /// How much of the data is loaded.
    pub progress: Arc<LoadProgress>,
    /// Whether a leader removes expired keys in the background (DEBUG SET-ACTIVE-EXPIRE).
    pub active_expire: AtomicBool,
    /// Held while the keyspace gets its seed, level, settings and users, which takes several entries.
    pub(crate) initializing: tokio::sync::Mutex<()>,
    /// The values of the group settings in the configuration. The group's replace them in the settings.
    pub(crate) configured: Vec<(&'static str, String)>,
    facts: Mutex<Arc<ServerFacts>>,
    router: OnceLock<Router>,
    is_ready: AtomicBool,
}

impl ProcessCx {
    /// A process that is loading. `commands` are the full names of all commands, for their statistics.
    pub fn new(
        settings: Settings,
        env: Arc<dyn Env>,
        tls: Option<Arc<dyn Tls>>,
        stop: Arc<Stop>,
        commands: Vec<String>,
    ) -> Arc<Self> {
        Arc::new(Self::with_metrics(settings, env, tls, stop, Metrics::new(commands)))
    }

    fn with_metrics(
        settings: Settings,
        env: Arc<dyn Env>,
        tls: Option<Arc<dyn Tls>>,
        stop: Arc<Stop>,
        metrics: Metrics,
    ) -> Self {
        let metrics = Arc::new(metrics);
        metrics.note_start();
        metrics.last_checkpoint_s.set(env.wall_ms() / 1000);
        let (limits, wall) = (Arc::downgrade(&metrics), env.clone());
        let ids = [Id::SlowlogLogSlowerThan, Id::SlowlogMaxLen, Id::Maxmemory, Id::LatencyMonitorThreshold];
        settings.follow(&ids, move |settings| {
            let Some(limits) = limits.upgrade() else { return };
            let threshold = settings.slowlog_log_slower_than().map_or(-1, |time| time.as_micros() as i64);
            limits.slowlog.configure(threshold, settings.slowlog_max_len() as u64);
            limits.memory_limit.set(settings.maxmemory());
            limits.latency.configure(settings.latency_monitor_threshold_ms());
        });
        Self {
            tenant: None,
            tenants: OtherTenants::default(),
            facts: Mutex::new(Arc::new(ServerFacts::at_start(&settings, &*env))),
            users: Arc::new(Users::new(settings.clone())),
            configured: settings.replicated(),
            hub: Arc::new(Hub::new(settings.clone())),
            clock: Arc::new(GroupClock::new(move || wall.wall_us())),
            long_reads: Arc::default(),
            roster: Roster::new(settings.clone()),
            progress: Arc::default(),
            active_expire: AtomicBool::new(true),
            initializing: tokio::sync::Mutex::default(),
            router: OnceLock::new(),
            is_ready: AtomicBool::new(false),
            settings,
            env,
            metrics,
            tls,
            stop,
        }
    }

    /// A context for the Sentinel port, with its own password, channels and statistics. It never gets a group, so its clients
    /// cannot reach any data.
    pub fn without_data(&self, commands: Vec<String>) -> Arc<Self> {
        let (settings, metrics) = (self.settings.clone(), Metrics::new(commands));
        let users = Arc::new(Users::with_password(settings.clone(), Id::SentinelRequirepass));
        Arc::new(Self {
            users,
            ..Self::with_metrics(settings, self.env.clone(), self.tls.clone(), Arc::default(), metrics)
        })
    }

    /// The members in a status of the main group, with their profiles.
    pub fn members(&self, status: &GroupStatus) -> Vec<Listed> {
        self.router().map_or_else(Vec::new, |router| self.roster.list(router.main(), status))
    }

    /// Warnings about settings of this member that have no effect, because the group existed before them, and about
    /// tenants that it cannot open.
    pub fn unapplied_settings(&self) -> Vec<String> {
        let Some(view) = self.router().map(|router| router.main().engine().known(View::clone)).filter(View::is_created)
        else {
            return Vec::new();
        };
        let mut warnings = self.tenants.problems();
        let evicts = self.configured.iter().find(|(name, text)| *name == "maxmemory-policy" && text != "noeviction");
        if let Some((_, policy)) = evicts.filter(|_| view.settings().policy().is_none()) {
            warnings.push(format!(
                "the group evicts no keys, although this member's configuration has maxmemory-policy {policy}: to start \
                 evicting, run CONFIG SET maxmemory-policy {policy}"
            ));
        }
        if !view.users().were_loaded && (self.settings.aclfile().is_some() || self.settings.user_lines().is_some()) {
            warnings.push(
                "the users in this member's configuration were never loaded, so their passwords and rules do not apply: to \
                 replace the group's users with them, run ACL LOAD on this member"
                    .to_owned(),
            );
        }
        let is_callable = |name: &String| view.settings().disabled_commands().all(|disabled| disabled != name);
        let callable: Vec<String> = self.settings.disabled_commands().into_iter().filter(is_callable).collect();
        if !callable.is_empty() {
            warnings.push(format!(
                "scripts can still call {}, because they obey the leader's rename-command: give all members the same lines, \
                 and version {}",
                callable.join(", "),
                level::required_version(level::DISABLED_COMMANDS)
            ));
        }
        if self.tenant.is_none() && self.settings.requirepass().is_some() && self.users.initial().is_some() {
            warnings.push(
                "clients need no password, although 'requirepass' is set, because the group's user 'default' has 'nopass': \
                 to require the password on all members, run CONFIG SET requirepass PASSWORD"
                    .to_owned(),
            );
        }
        warnings
    }

    /// The groups, once they are open. The admin service and other members use them before clients may.
    #[inline]
    pub fn router(&self) -> Option<&Router> {
        self.router.get()
    }

    /// The groups, once clients may use them.
    #[inline]
    pub fn ready(&self) -> Option<&Router> {
        self.router().filter(|_| self.is_ready.load(Ordering::Relaxed))
    }

    /// Ends the loading.
    pub fn set_ready(&self) {
        self.is_ready.store(true, Ordering::Relaxed);
    }

    pub(crate) fn register(&self, router: Router) {
        assert!(self.router.set(router).is_ok(), "a process has one group");
    }

    /// Facts about the process. They name no group and no member before [`ProcessCx::identify`].
    pub fn facts(&self) -> Arc<ServerFacts> {
        self.facts.lock().clone()
    }

    /// Records which member of which group this process is.
    pub fn identify(&self, group: String, member: u64) {
        let facts = ServerFacts { node_id: node_id(&group, member), group, member, ..(*self.facts()).clone() };
        *self.facts.lock() = Arc::new(facts);
    }

    /// The addresses under which others reach this member.
    pub fn addresses(&self) -> Member {
        Member {
            peer: self.settings.advertise_peer(),
            client: self.settings.advertise_client(),
            admin: self.settings.advertise_admin(),
            ..Member::default()
        }
    }
}

/// Facts about a process.
#[derive(Clone, Debug)]
pub struct ServerFacts {
    /// 40 hex digits, different at every start.
    pub run_id: String,
    /// The [`node_id`] of this member.
    pub node_id: String,
    /// When the process started.
    pub started: Instant,
    /// The group's UUID.
    pub group: String,
    /// This member's id.
    pub member: u64,
    /// Port that clients connect to.
    pub port: u16,
    /// The data directory.
    pub dir: String,
    /// Path of the binary.
    pub executable: String,
    /// Path of the configuration file, empty if there is none.
    pub config_file: String,
}

impl ServerFacts {
    fn at_start(settings: &Settings, env: &dyn Env) -> Self {
        let dir = settings.dir();
        Self {
            node_id: node_id("", 0),
            run_id: format!("{:016x}{:016x}{:08x}", env.random(), env.random(), env.random() >> 32),
            started: Instant::now(),
            group: String::new(),
            member: 0,
            port: settings.client_port(),
            dir: dir.canonicalize().unwrap_or(dir).display().to_string(),
            executable: std::env::current_exe().map(|path| path.display().to_string()).unwrap_or_default(),
            config_file: settings.file().map(|path| path.display().to_string()).unwrap_or_default(),
        }
    }
}

/// The id of a member in the format of a Redis node id: 40 hex digits, the same on every member and after restarts.
pub fn node_id(group: &str, member: u64) -> String {
    let group: String = group.chars().filter(char::is_ascii_hexdigit).collect();
    format!("{:0>24}{member:016x}", &group[..group.len().min(24)])
}
