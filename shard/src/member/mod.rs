//! The process: what all tenants share, and the only registry of them.
//!
//! This is also the only place that knows how `default` differs from the other tenants. It uses the member's own
//! settings, statistics and identity, and its users control the member.

mod background;
mod caps;
#[cfg(not(madsim))]
mod defrag;
mod descriptors;
mod peer_limits;
mod tenants;

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_common::acl::Users;
use quorate_common::config::{Id, Settings};
use quorate_common::env::Env;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::histogram::Counter;
use quorate_common::stop::Stop;
use quorate_common::tls::Tls;
use quorate_keyspace::settings::DEFAULT_REPORTED_VERSION;
use quorate_raft::{GroupClock, GroupId, MemberId};
use tokio::sync::Notify;
use uuid::Uuid;

pub use self::descriptors::Descriptor;
pub(crate) use self::tenants::Planted;
pub use self::tenants::{Seed, Tenants};
use crate::catalog::{DEFAULT_TENANT, TenantRecord};
use crate::shard::engine::hurry_under_pressure;
use crate::shard::executor::{Executor, LongReads};
use crate::shard::flash::FlashDevice;
use crate::shard::log_share::{LogShare, Writers};
use crate::shard::roster::Roster;
use crate::tenant::{MetaGroup, Provision, ServerFacts, SharedFacts, Tenant};

/// See the module's documentation.
pub struct Member {
    /// Its settings.
    pub settings: Settings,
    /// Wall clock and randomness.
    pub env: Arc<dyn Env>,
    /// Encrypts connections; `None` in the simulator.
    pub tls: Option<Arc<dyn Tls>>,
    /// Group time, by which keys expire.
    pub clock: Arc<GroupClock>,
    /// The request to stop.
    pub stop: Arc<Stop>,
    /// The memory budget of the process, to which the statistics of all tenants and shards report.
    pub metrics: Arc<Metrics>,
    /// What the members of the cluster say about themselves.
    pub roster: Arc<Roster>,
    /// The flash file, which all tenants share.
    pub flash: Arc<FlashDevice>,
    /// Its tenants.
    pub tenants: Tenants,
    /// Counts the completed rounds in which the node samples its memory and all tenants.
    #[doc(hidden)]
    pub samples: Counter,
    /// All tenants share its memory for replies.
    long_reads: Arc<LongReads>,
    writers: Arc<Writers>,
    facts: SharedFacts,
    meta: MetaGroup,
    /// A tenant may exceed a cap.
    caps_changed: Arc<Notify>,
}

impl Member {
    /// A member without identity and tenants. `commands` are the full names of all commands, for their statistics.
    pub fn new(
        settings: Settings,
        env: Arc<dyn Env>,
        tls: Option<Arc<dyn Tls>>,
        stop: Arc<Stop>,
        commands: Vec<String>,
    ) -> Arc<Self> {
        let (wall, metrics) = (env.clone(), Arc::new(Metrics::new(commands)));

        hurry_under_pressure(&metrics);
        let limited = Arc::downgrade(&metrics);
        settings.follow(&[Id::MemoryLimit, Id::Maxmemory], move |settings| {
            if let Some(metrics) = limited.upgrade() {
                metrics.set_process_limit(settings.memory_limit(), settings.maxmemory());
            }
        });

        Arc::new(Self {
            clock: Arc::new(GroupClock::new(move || wall.wall_us())),
            flash: FlashDevice::of_member(&settings, env.clone(), metrics.clone()),
            metrics,
            roster: Arc::new(Roster::new(settings.clone())),
            tenants: Tenants::default(),
            samples: Counter::default(),
            long_reads: Arc::default(),
            writers: Arc::default(),
            facts: Arc::new(Mutex::new(Arc::new(ServerFacts::at_start(&settings, &*env)))),
            meta: MetaGroup::default(),
            caps_changed: Arc::default(),
            settings,
            env,
            tls,
            stop,
        })
    }

    /// Records which member of which cluster this process is. Call it before any tenant but `default` is added.
    pub fn identify(&self, cluster: String, id: MemberId) {
        Arc::make_mut(&mut self.facts.lock()).identify(cluster, id);
    }

    /// Its id; 0 before it has one.
    pub fn id(&self) -> MemberId {
        self.facts.lock().member
    }

    /// The executor of the meta group, once that is open. It has the catalog, and is the primary shard of `default`.
    pub fn meta(&self) -> Option<&Arc<Executor>> {
        self.meta.get()
    }

    /// Whether clients need a password for the data of some tenant, or may need one once that is loaded.
    pub fn has_passwords(&self) -> bool {
        let is_guarded = |tenant: &Arc<Tenant>| tenant.users.is_unknown() || tenant.users.initial().is_none();
        self.settings.requirepass().is_some() || self.tenants.all().iter().any(is_guarded)
    }

    /// Adds a tenant whose primary shard will have the id `group`. It is loading.
    pub fn add_tenant(self: &Arc<Self>, group: GroupId, record: TenantRecord) -> Arc<Tenant> {
        let provision =
            if record.name == DEFAULT_TENANT { self.for_default() } else { self.for_other(group, &record.name) };
        let tenant = Tenant::with(record.clone(), provision);
        self.apply_record(&tenant, record);
        self.tenants.insert(&tenant);
        if !tenant.controls_member() {
            self.watch_caps(&tenant.settings);
        }
        tenant
    }

    /// A tenant for the Sentinel port, with its own password, channels and statistics. It is not registered and never
    /// gets a shard, so its clients cannot reach any data.
    pub fn sentinel_tenant(self: &Arc<Self>, commands: Vec<String>) -> Arc<Tenant> {
        let provision = Provision {
            users: Users::with_password(self.settings.clone(), Id::SentinelRequirepass),
            metrics: Arc::new(Metrics::new(commands)),
            long_reads: Arc::default(),
            ..self.for_default()
        };
        Tenant::with(TenantRecord::of_default(&Default::default()), provision)
    }

    fn for_default(self: &Arc<Self>) -> Provision {
        Provision {
            settings: self.settings.clone(),
            metrics: self.metrics.clone(),
            users: Users::new(self.settings.clone()),
            long_reads: self.long_reads.clone(),
            flash: self.flash.clone(),
            log_share: LogShare::new(self.writers.clone(), 0),
            roster: self.roster.clone(),
            env: self.env.clone(),
            clock: self.clock.clone(),
            span: tracing::Span::none(),
            controls_member: true,
            facts: self.facts.clone(),
            meta: self.meta.clone(),
            owner: Box::new(self.clone()),
        }
    }

    pub(crate) fn for_other(self: &Arc<Self>, group: GroupId, name: &str) -> Provision {
        let (settings, own) = (self.settings.for_tenant(), self.facts.lock().clone());
        settings.assign(Id::SentinelMasterName, name);
        let mut facts = ServerFacts::at_start(&settings, &*self.env);
        (facts.started, facts.dir, facts.executable) = (own.started, String::new(), String::new());
        // Clients and links tell servers apart by the first digits of their ids.
        let cluster = Uuid::parse_str(&own.group).unwrap_or_default().as_u128();
        facts.identify(Uuid::from_u128(cluster ^ u128::from(group) << 96).to_string(), own.member);
        Provision {
            metrics: Arc::new(self.metrics.for_tenant()),
            users: Users::of_tenant(settings.clone()),
            long_reads: Arc::new(self.long_reads.with_own_threads()),
            flash: self.flash.clone(),
            log_share: LogShare::new(self.writers.clone(), group),
            roster: Arc::new(Roster::new(settings.clone())),
            env: self.env.clone(),
            clock: self.clock.clone(),
            span: tracing::info_span!(parent: None, "tenant", name),
            controls_member: false,
            facts: Arc::new(Mutex::new(Arc::new(facts))),
            meta: self.meta.clone(),
            owner: Box::new(self.clone()),
            settings,
        }
    }

    /// Gives a tenant the limits and the port of its record.
    pub fn apply_record(&self, tenant: &Tenant, record: TenantRecord) {
        // Otherwise its settings are the member's.
        if !tenant.controls_member() {
            let port = record.port_with(self.settings.tenant_port_offset()).unwrap_or(self.settings.client_port());
            let shared = self.settings.advertise_client();
            let own = shared.rsplit_once(':').filter(|_| record.port != 0).map(|(host, _)| format!("{host}:{port}"));
            tenant.metrics.set_limits(record.enforced, record.local_limit().unwrap_or(0));
            tenant.metrics.set_change_log_limit(record.change_log_limit());
            tenant.metrics.set_index_limit(record.index_limit().filter(|_| record.importing.is_none()));
            tenant.rate_caps.requests.set(record.max_requests);
            tenant.rate_caps.written_bytes.set(record.max_write_bytes);
            // The backup of a cache that was full must fit.
            let quota = if record.importing.is_some() { 0 } else { record.maxmemory };
            tenant.settings.assign(Id::Maxmemory, &quota.to_string());
            tenant.settings.assign(Id::Port, &port.to_string());
            tenant.settings.assign(Id::AdvertiseClient, &own.unwrap_or(shared));
            tenant.change_facts(|facts| facts.port = port);
            if tenant.metrics.index_bytes() > 0 {
                tenant.shards().iter().for_each(|shard| shard.executor().want_room());
            }
        }
        tenant.store_record(record);
        self.caps_changed.notify_one();
    }

    /// The version of Redis that its tenants report. Until the cluster's default is known, that counts as the lowest.
    #[doc(hidden)]
    pub fn reported_version(&self) -> &'static str {
        let stored =
            self.meta().and_then(|meta| meta.engine().known(|view| view.get_setting(DEFAULT_REPORTED_VERSION)));
        self.settings.reported_version_or(stored.unwrap_or(0))
    }

    /// Passes changes of the member's settings on to its tenants.
    pub fn share_settings(&self) {
        for tenant in self.tenants.all().iter().filter(|tenant| !tenant.controls_member()) {
            tenant.settings.inherit(&self.settings);
        }
    }

    /// A tenant's own port on a member of the cluster, if it has one.
    pub fn port_of(&self, tenant: &Tenant, id: MemberId) -> Option<u16> {
        let offset =
            if id == self.id() { self.settings.tenant_port_offset() } else { self.roster.tenant_port_offset(id) };
        tenant.port_with(offset)
    }

    /// Whether the cluster may have a tenant or a shard of this name, although this member does not serve it.
    pub fn may_have_tenant(&self, name: &str) -> bool {
        let is_ready = self.tenants.get(DEFAULT_TENANT).is_some_and(|default| default.ready().is_some());
        let Some(meta) = self.meta().filter(|_| is_ready) else { return true };
        let is_listed = |catalog| TenantRecord::all(catalog).values().any(|tenant| tenant.name == name);
        let catalog = meta.group().catalog();
        self.tenants.get(name).is_some() || !self.tenants.match_all_of(&catalog) && is_listed(&catalog)
    }
}

impl Tenant {
    /// The member on which it is open.
    pub fn member(&self) -> &Arc<Member> {
        self.owner.downcast_ref().expect("only a member creates tenants")
    }
}
