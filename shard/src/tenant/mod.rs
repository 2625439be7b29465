//! One database: what its clients share on this member, and the shards that hold its keys. `default` is a tenant like
//! the others.
//!
//! | module | contents |
//! |---|---|
//! | `open` | opens and closes a shard of the tenant |
//! | `init` | gives a new shard its seed, level, settings and users |
//! | `router` | maps keys to shards |
//! | `cross_shard` | transactions and reads on several shards, and changes of the metadata |
//! | `watches` | serves WATCH, and releases the marks of missing keys |
//! | `search` | runs a search query on all shards |
//! | `moves` | gets the buckets of a move to their new shard |
//! | `record_transfer` | merges the changes of all shards into the change log |
//! | `event_streams` | sends the events of each shard to their streams |
//! | `users`, `quota`, `subscribers`, `pops` | keep these consistent across shards and members |
//! | `read_view`, `fences` | show all shards at one instant to listings and queries |
//! | `large_slots` | remembers which slots have large values, to choose the coordinator of a transaction |
//! | `sites`, `site_queries` | route the steps and the queries of a site |
//! | `configuration` | applies the lines of the member's configuration that have changed |
//! | `facts`, `warnings` | how the server identifies itself, and which settings have no effect |
//! | `flash` | checks and changes `flash-ram` |
//! | [`export`] | RDB files of the tenant's data |
//!
//! The *metadata* are the users, the settings, the pause, the link and the list of sites. Every shard with buckets has
//! a copy. The *primary* shard has one even without buckets, and publishes it.

mod configuration;
pub(crate) mod cross_shard;
mod event_streams;
pub mod export;
mod facts;
mod fences;
mod flash;
mod init;
mod large_slots;
mod moves;
mod open;
pub(crate) mod pops;
mod quota;
mod read_view;
mod record_transfer;
pub(crate) mod router;
mod search;
mod site_queries;
mod sites;
pub(crate) mod subscribers;
mod users;
mod warnings;
mod watches;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use quorate_common::acl::Users;
use quorate_common::config::{Id, Settings};
use quorate_common::env::Env;
use quorate_common::hub::Hub;
use quorate_common::metrics::Metrics;
use quorate_common::pauses::Pauses;
use quorate_common::rates::RateCaps;
use quorate_raft::{GroupClock, GroupId, GroupStatus, LoadProgress, MemberId, Signal};

pub use self::configuration::Configuration;
pub use self::cross_shard::{
    Caller, CrossShardReply, CrossShardRequest, CrossSlotCall, LinkCommands, LinkOutcome, RuleChange,
};
pub use self::facts::{ServerFacts, node_id};
pub use self::open::OpenShard;
pub use self::read_view::ReadView;
use self::router::OpenGroups;
pub use self::router::{Retries, Router, Routes};
pub use self::search::SearchResult;
pub use self::users::NewUsers;
pub use self::watches::HeldMarks;
use crate::attachments::Attachments;
use crate::catalog::{Sharding, TenantRecord};
use crate::shard::Shard;
use crate::shard::executor::{Executor, LongReads};
use crate::shard::flash::{FlashDevice, TenantFlash};
use crate::shard::log_share::LogShare;
use crate::shard::roster::{Listed, Roster};

/// A tenant on this member. It is *loading* until its primary shard is open and has its users, and *ready* from then
/// on.
pub struct Tenant {
    /// Its own settings, and copies of the member's.
    pub settings: Settings,
    /// Counters, the slow log and the latency monitor. They also account for the data of the primary shard.
    pub metrics: Arc<Metrics>,
    /// Who may connect.
    pub users: Arc<Users>,
    /// Delivers notices to listening clients.
    pub hub: Arc<Hub>,
    /// Threads and memory for long reads.
    pub long_reads: Arc<LongReads>,
    /// Its access to the member's flash file.
    pub flash: Arc<TenantFlash>,
    /// The operator's caps on its clients.
    pub rate_caps: RateCaps,
    /// What delays its clients after CLIENT PAUSE.
    pub pauses: Arc<Pauses>,
    /// Its turns at the log, which it shares with the other tenants.
    log_share: Arc<LogShare>,
    /// Whether a leader removes expired keys in the background (DEBUG SET-ACTIVE-EXPIRE).
    pub active_expire: Arc<AtomicBool>,
    /// See [`Resources::floor`](crate::shard::Resources::floor).
    floor: Arc<AtomicU64>,
    /// Starts a round that passes the shards' change records on to the primary shard.
    round_wanted: Arc<tokio::sync::Notify>,
    /// The roster of the primary shard.
    pub roster: Arc<Roster>,
    /// How much of the primary shard is loaded.
    pub progress: Arc<LoadProgress>,
    /// The member's wall clock and randomness.
    pub env: Arc<dyn Env>,
    /// The member's group time, by which keys expire.
    pub clock: Arc<GroupClock>,
    /// Adds the tenant's name to log lines.
    pub span: tracing::Span,
    /// What higher crates keep for this tenant: its sessions and its admin service.
    pub attachments: Attachments,
    /// Only `default` has it.
    pub configuration: OnceLock<Configuration>,
    name: String,
    record: Mutex<TenantRecord>,
    controls_member: bool,
    /// The replicated settings as this member's configuration has them. In `settings`, the replicated values replace
    /// them.
    configured: Vec<(&'static str, String)>,
    shards: RwLock<BTreeMap<GroupId, Arc<Shard>>>,
    shards_changed: Signal,
    /// Set when the primary shard opens.
    router: OnceLock<Router>,
    is_ready: AtomicBool,
    became_ready: Signal,
    facts: SharedFacts,
    meta: MetaGroup,
    /// The member. It is opaque, so that only higher layers can use it.
    pub(crate) owner: Box<dyn Any + Send + Sync>,
    /// Only for `compat.rs`.
    pub(crate) released_fields: OnceLock<Box<dyn Any + Send + Sync>>,
}

/// The facts about the server, which all tenants of a member share.
pub(crate) type SharedFacts = Arc<Mutex<Arc<ServerFacts>>>;
/// The executor of the meta group, once that is open. All other shards take its feature level.
pub(crate) type MetaGroup = Arc<OnceLock<Arc<Executor>>>;

/// What a tenant gets from its member. See the fields of [`Tenant`].
pub(crate) struct Provision {
    pub(crate) settings: Settings,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) users: Users,
    pub(crate) long_reads: Arc<LongReads>,
    pub(crate) flash: Arc<FlashDevice>,
    pub(crate) log_share: Arc<LogShare>,
    pub(crate) roster: Arc<Roster>,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) clock: Arc<GroupClock>,
    pub(crate) span: tracing::Span,
    pub(crate) controls_member: bool,
    pub(crate) facts: SharedFacts,
    pub(crate) meta: MetaGroup,
    pub(crate) owner: Box<dyn Any + Send + Sync>,
}

impl Tenant {
    /// A tenant without shards.
    pub(crate) fn with(record: TenantRecord, given: Provision) -> Arc<Self> {
        begin_metrics(&given.metrics, &given.settings, &*given.env);
        Arc::new(Self {
            hub: Arc::new(Hub::charging(given.settings.clone(), &given.metrics.local)),
            configured: given.settings.replicated(),
            flash: TenantFlash::new(given.flash, given.settings.clone()),
            settings: given.settings,
            metrics: given.metrics,
            users: Arc::new(given.users),
            long_reads: given.long_reads,
            rate_caps: RateCaps::default(),
            pauses: Arc::new(Pauses::new(given.clock.clone())),
            log_share: given.log_share,
            active_expire: Arc::new(AtomicBool::new(true)),
            floor: Arc::default(),
            round_wanted: Arc::default(),
            roster: given.roster,
            progress: Arc::default(),
            env: given.env,
            clock: given.clock,
            span: given.span,
            attachments: Attachments::default(),
            configuration: OnceLock::new(),
            name: record.name.clone(),
            record: Mutex::new(record),
            controls_member: given.controls_member,
            shards: RwLock::default(),
            shards_changed: Signal::default(),
            router: OnceLock::new(),
            is_ready: AtomicBool::new(false),
            became_ready: Signal::default(),
            facts: given.facts,
            meta: given.meta,
            owner: given.owner,
            released_fields: OnceLock::new(),
        })
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its record in the catalog.
    pub fn record(&self) -> TenantRecord {
        self.record.lock().clone()
    }

    pub(crate) fn store_record(&self, record: TenantRecord) {
        *self.record.lock() = record;
    }

    /// Its own port on a member with this `tenant-port-offset`, if it has one.
    pub fn port_with(&self, offset: i32) -> Option<u16> {
        self.record.lock().port_with(offset)
    }

    /// Whether its users may control the member: change its settings, use its files, and stop it. The users of
    /// `default` may.
    #[inline]
    pub fn controls_member(&self) -> bool {
        self.controls_member
    }

    /// The router, once the primary shard is open. The admin service and other members use it before clients may.
    #[inline]
    pub fn router(&self) -> Option<&Router> {
        self.router.get()
    }

    pub(crate) fn set_router(&self, router: Router) {
        let weak_router = router.downgrade();
        assert!(self.router.set(router).is_ok(), "a tenant has one primary shard");

        // A move changes the routes before the catalog records its end, so the hub asks at each flush.
        self.hub.count_shards_with(move || {
            let routes = weak_router.upgrade().and_then(|router| router.routes());
            routes.map_or(1, |routes| routes.with_metadata().len())
        });
    }

    /// The router, once clients may use it.
    #[inline]
    pub fn ready(&self) -> Option<&Router> {
        self.router().filter(|_| self.is_ready.load(Ordering::Relaxed))
    }

    /// Ends the loading.
    pub fn set_ready(&self) {
        self.is_ready.store(true, Ordering::Relaxed);
        self.became_ready.notify();
    }

    /// Signals the end of the loading.
    pub fn became_ready(&self) -> &Signal {
        &self.became_ready
    }

    /// Whether its groups sleep while they are idle. Then a request that only confirms something wakes them, so avoid
    /// it.
    pub fn may_sleep(&self) -> bool {
        self.router().is_some_and(|router| router.primary().group().is_dependent())
    }

    /// An open shard.
    pub fn shard(&self, id: GroupId) -> Option<Arc<Shard>> {
        self.shards.read().get(&id).cloned()
    }

    /// All open shards in the order of their ids, so the primary one first. Some may own no bucket.
    pub fn shards(&self) -> Vec<Arc<Shard>> {
        self.shards.read().values().cloned().collect()
    }

    /// Routes requests as the catalog says. `listed` are the tenant's shards in the catalog, without the primary one.
    /// `next_group` is the id that the catalog will give its next group.
    pub fn follow_routes(&self, sharding: &Sharding, listed: &[GroupId], next_group: GroupId) {
        let Some(router) = self.router() else { return };
        let open = listed.iter().filter_map(|id| Some(self.shard(*id)?.executor().clone())).collect();
        let open_groups = match listed.iter().find(|id| self.shard(**id).is_none()) {
            Some(missing) => OpenGroups::Before(*missing),
            None => OpenGroups::All { next_group },
        };

        router.follow_open(sharding, open, open_groups);
        self.shards_changed.notify();
    }

    /// Signals that a shard was opened or closed, or that the routes may have changed.
    pub fn shards_changed(&self) -> &Signal {
        &self.shards_changed
    }

    /// The members in a status of the primary shard, with their profiles.
    pub fn members(&self, status: &GroupStatus) -> Vec<Listed> {
        self.router().map_or_else(Vec::new, |router| self.roster.list(router.primary(), status))
    }

    /// The members whose replicas of the primary shard are witnesses. No client is sent to them.
    #[doc(hidden)]
    pub fn witnesses(&self) -> BTreeSet<MemberId> {
        self.router().map(|router| router.primary().group().witnesses()).unwrap_or_default()
    }

    /// Facts about the server. They name no group and no member before it has an identity.
    pub fn facts(&self) -> Arc<ServerFacts> {
        self.facts.lock().clone()
    }

    pub(crate) fn change_facts(&self, change: impl FnOnce(&mut ServerFacts)) {
        change(Arc::make_mut(&mut self.facts.lock()));
    }

    /// The addresses of this member, with the one that the tenant's clients use.
    pub fn addresses(&self) -> quorate_raft::Member {
        quorate_raft::Member {
            peer: self.settings.advertise_peer(),
            client: self.settings.advertise_client(),
            admin: self.settings.advertise_admin(),
            ..quorate_raft::Member::default()
        }
    }
}

/// Starts the statistics of a tenant or a shard, and keeps their limits equal to the settings.
fn begin_metrics(metrics: &Arc<Metrics>, settings: &Settings, env: &dyn Env) {
    metrics.note_start();
    metrics.last_checkpoint_s.set(env.wall_ms() / 1000);

    // The settings outlive a shard, and must not keep its statistics alive.
    let metrics = Arc::downgrade(metrics);
    let ids = [
        Id::SlowlogLogSlowerThan,
        Id::SlowlogMaxLen,
        Id::CommandlogRequestLargerThan,
        Id::CommandlogReplyLargerThan,
        Id::CommandlogLargeRequestMaxLen,
        Id::CommandlogLargeReplyMaxLen,
        Id::Maxmemory,
        Id::LatencyMonitorThreshold,
    ];
    settings.follow(&ids, move |settings| {
        if let Some(metrics) = metrics.upgrade() {
            copy_limits(settings, &metrics);
        }
    });
}

/// Gives the command logs, the memory account and the latency monitor their limits.
fn copy_limits(settings: &Settings, metrics: &Metrics) {
    // -1 turns the slow log off, as in Redis.
    let threshold_us = settings.slowlog_log_slower_than().map_or(-1, |time| time.as_micros() as i64);
    metrics.slowlog.configure(threshold_us, settings.slowlog_max_len() as u64);

    let logs = [&metrics.large_requests, &metrics.large_replies];
    for (log, (threshold_bytes, entries)) in logs.into_iter().zip(settings.large_command_logs()) {
        log.configure(threshold_bytes, entries);
    }

    metrics.memory_limit.set(settings.maxmemory());
    metrics.latency.configure(settings.latency_monitor_threshold_ms());
}
