//! What the sessions of a tenant share, in addition to the tenant itself.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_common::acl::{Login, Proof, User};
use quorate_common::config::Id;
use quorate_common::metrics::usage::{ClientKind, LISTED};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::{LEVEL, Level, View};
use quorate_shard::member::Descriptor;
use quorate_shard::shard::engine::LevelError;
use quorate_shard::tenant::{Router, Tenant};

use crate::connection::memory::CONNECTION_BYTES;
use crate::connection::pool::Pools;
use crate::connection::registry::{Client, Clients};
use crate::cursors::Cursors;
use crate::masters::Masters;
use crate::pubsub::PubSub;
use crate::remote::{Arrivals, Relays};

/// Redis' error for commands that need data while it is loading.
pub const LOADING: CmdError = CmdError::fixed("LOADING Redis is loading the dataset in memory");

/// The time that closed connections get to free their memory, before all connections are measured again.
const EVICTION_PAUSE: Duration = Duration::from_millis(5);
/// A connection with only small requests and replies takes less.
const ORDINARY_BYTES: usize = 32 << 10;

/// What the ports of some sessions lead to.
pub(crate) enum Port {
    /// The member's own ports lead to `default`, and AUTH can select any other tenant.
    Member,
    /// A tenant's own port leads to no other tenant.
    Tenant,
    /// The Sentinel port leads to no data. It also accepts the users of this tenant, which is `default`.
    Sentinel(Arc<Tenant>),
}

/// State shared by all sessions of a tenant. Dereferences to the tenant, and is attached to it.
pub struct Shared {
    tenant: Arc<Tenant>,
    /// All connections.
    pub clients: Clients,
    /// Sends invalidations to clients of other members.
    pub(crate) relays: Relays,
    /// Receives those of other members.
    pub(crate) arrivals: Arrivals,
    /// Publishes messages.
    pub pubsub: PubSub,
    /// What this member returns as a master.
    pub masters: Arc<Masters>,
    /// Scripts that need the log.
    pub writing_scripts: WritingScripts,
    pub(crate) pools: Pools,
    pub(crate) cursors: Cursors,
    pub(crate) port: Port,
    /// The commands that `rename-command` disables. It does not apply to the Sentinel port.
    disabled: Vec<String>,
    #[doc(hidden)]
    #[deprecated = "use `Tenant::member`"]
    pub watched: Option<Arc<Tenant>>,
    #[doc(hidden)]
    #[deprecated = "use `Member::tenants` and `Shared::of`"]
    #[allow(deprecated)]
    pub other_tenants: quorate_shard::tenants::Registry<Shared>,
}

impl std::ops::Deref for Shared {
    type Target = Tenant;

    fn deref(&self) -> &Tenant {
        &self.tenant
    }
}

impl Shared {
    /// The state before the first connection.
    pub fn new(tenant: Arc<Tenant>) -> Arc<Self> {
        let port = if tenant.controls_member() { Port::Member } else { Port::Tenant };
        Self::on_port(tenant.settings.disabled_commands(), tenant, port)
    }

    #[allow(deprecated, reason = "fills the fields of earlier releases")]
    pub(crate) fn on_port(disabled: Vec<String>, tenant: Arc<Tenant>, port: Port) -> Arc<Self> {
        let shared = Arc::new(Self {
            clients: Clients::new(tenant.metrics.local.clone(), tenant.env.random()),
            relays: Relays::default(),
            arrivals: Arrivals::default(),
            pubsub: PubSub::of_process(tenant.clone()),
            masters: Masters::new(tenant.clone()),
            writing_scripts: WritingScripts::default(),
            pools: Pools::default(),
            cursors: Cursors::default(),
            watched: if let Port::Sentinel(default) = &port { Some(default.clone()) } else { None },
            other_tenants: quorate_shard::tenants::Registry::beside(Some(&tenant)),
            tenant,
            port,
            disabled,
        });
        shared.attachments.insert(&shared);

        let sessions = Arc::downgrade(&shared);
        shared.settings.follow(&[Id::Timeout], move |_| {
            let clients = sessions.upgrade().map(|shared| shared.clients.list());
            clients.into_iter().flatten().for_each(|client| client.mailbox.wake());
        });

        let sessions = Arc::downgrade(&shared);
        let kinds = move || sessions.upgrade().map(|shared| shared.client_kinds()).unwrap_or_default();
        shared.metrics.usage.clients.get_or_init(|| Box::new(kinds));
        shared
    }

    /// The most frequent kinds of clients, with their numbers.
    fn client_kinds(&self) -> Vec<(ClientKind, usize)> {
        let mut counts = std::collections::BTreeMap::new();
        for client in self.clients.list() {
            let kind = client.update(|view| ClientKind {
                host: client.addr.ip().to_string(),
                user: format!("{:.100}", view.user),
                name: format!("{:.100}", if view.name.is_empty() { &view.lib_name } else { &view.name }),
            });
            *counts.entry(kind).or_default() += 1;
        }

        let mut kinds = Vec::from_iter(counts);
        kinds.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        kinds.truncate(LISTED);
        kinds
    }

    /// The sessions of a tenant.
    pub fn of(tenant: &Tenant) -> Option<Arc<Self>> {
        tenant.attachments.get()
    }

    /// Their tenant.
    pub fn tenant(&self) -> &Arc<Tenant> {
        &self.tenant
    }

    /// Whether clients must find no command of this name.
    #[inline]
    pub(crate) fn disables(&self, command: &[u8]) -> bool {
        self.disabled.iter().any(|name| command.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Whether a plain client sees this member as a master.
    pub(crate) fn is_master_for(&self, client: Option<&Client>, leads: bool) -> bool {
        self.settings.is_master(leads) || client.is_some_and(Client::needs_master) && !self.redirects(client)
    }

    /// Whether these are the sessions of the Sentinel port.
    #[inline]
    pub(crate) fn is_on_sentinel_port(&self) -> bool {
        matches!(self.port, Port::Sentinel(_))
    }

    /// The tenant whose users can change while their clients are connected.
    pub(crate) fn accounts(&self) -> &Arc<Tenant> {
        if let Port::Sentinel(default) = &self.port { default } else { &self.tenant }
    }

    /// Whether this is the Sentinel port, and the client got in without a password.
    pub(crate) fn is_anonymous(&self, client: &Client) -> bool {
        self.is_on_sentinel_port()
            && !self.users.has_password()
            && client.login().is_none_or(|login| Arc::ptr_eq(&login.user, self.users.default_user()))
    }

    /// Authenticates a client as a user, if the proof suffices.
    pub(crate) fn login(&self, user: Arc<User>, proof: Proof) -> Option<Login> {
        self.users.login(user, proof, self.clock.now_ms())
    }

    /// The login of a client that has sent no password, if `default` needs none.
    pub(crate) fn default_login(&self) -> Option<Login> {
        self.login(self.users.default_user().clone(), Proof::None)
    }

    /// Closes the largest connections while all together exceed `maxmemory-clients`, or their part of the local
    /// account. Returns whether it did.
    pub fn evict_clients(&self) -> bool {
        let beside_cache =
            || self.metrics.client_limit_beside_cache().filter(|limit| self.metrics.local_bytes() > *limit);
        let closed =
            self.settings.maxmemory_clients().or_else(beside_cache).map_or(0, |limit| self.clients.evict(limit));
        if closed > 0 {
            self.metrics.evicted_clients.add(closed);
            if self.metrics.client_lines.admits() {
                tracing::warn!(closed, "closed the connections with the largest buffers, because of maxmemory-clients");
            }
        }
        let over_budget = self.clients.evict_for_account();
        self.report_local_limit(over_budget);
        closed + over_budget > 0
    }

    /// Closes the largest connections of some tenants, until the large ones take at most this much, and so do the
    /// ordinary ones.
    pub fn close_largest(tenants: &[Arc<Self>], most_bytes: usize) {
        let open = tenants.iter().flat_map(|tenant| tenant.clients.list()).filter(|client| !client.is_killed());
        let mut sizes = Vec::from_iter(open.map(|client| (client.charged_bytes().with_shared, client)));
        sizes.sort_by_key(|(bytes, _)| *bytes);

        // Closing a connection that is idle, or waits for memory, frees next to nothing.
        let needs_every_byte = tenants.iter().any(|tenant| tenant.metrics.local.headroom().is_past_last_mark());
        if !needs_every_byte {
            sizes.retain(|(bytes, _)| *bytes > 2 * CONNECTION_BYTES);
        }

        // Each class has a limit of its own, so that a few large connections cannot make the member close ordinary
        // ones.
        let (ordinary, large) = sizes.split_at(sizes.partition_point(|(bytes, _)| *bytes <= ORDINARY_BYTES));
        for class in [ordinary, large] {
            let mut total = 0;
            for (bytes, client) in class {
                total += bytes;
                if total > most_bytes {
                    client.close_for_memory();
                }
            }
        }
    }

    /// Counts and logs connections that were closed because of the local account, or of the member's limit.
    pub(crate) fn report_local_limit(&self, closed: u64) {
        self.metrics.evicted_clients.add(closed);
        if closed > 0 && self.metrics.client_lines.admits() {
            tracing::warn!(
                tenant = self.name(),
                closed,
                limit = self.metrics.local_limit(),
                "closed the largest connections, because the tenant has reached its limit of local memory, or the member its \
                 memory-limit"
            );
        }
    }

    /// Closes connections as soon as the local account needs that. Runs until the task is aborted.
    pub async fn enforce_local_limit(self: Arc<Self>) {
        loop {
            self.metrics.local.exceeded().await;
            self.evict_clients();
            tokio::time::sleep(EVICTION_PAUSE).await;
        }
    }

    /// `maxclients`, or fewer: idle connections may take half of the local account.
    pub(crate) fn max_connections(&self) -> u64 {
        let fitting = self.metrics.local.limit().map_or(usize::MAX, |limit| limit / 2 / CONNECTION_BYTES);
        self.settings.maxclients().min(fitting as u64)
    }

    /// Whether the member has a file descriptor for another connection of this tenant. Counts and logs a refusal.
    pub(crate) fn may_keep(&self, descriptor: Descriptor) -> bool {
        let may_keep = self.member().may_keep(descriptor, self.clients.count());
        if !may_keep {
            self.count_rejected();
            if self.metrics.client_lines.admits() {
                tracing::warn!(
                    tenant = self.name(),
                    "rejected a connection, because the member needs its remaining file descriptors: raise its limit (ulimit -n)"
                );
            }
        }
        may_keep
    }

    pub(crate) fn count_rejected(&self) {
        self.clients.rejected.fetch_add(1, Ordering::Relaxed);
        self.metrics.connections_rejected.inc();
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.ready().is_some()
    }

    /// See [`Router::is_joining`].
    #[inline]
    pub(crate) fn is_joining(&self) -> bool {
        self.ready().is_some_and(Router::is_joining)
    }

    /// The group's feature level. While the data is loading, no command can run that depends on it.
    pub(crate) fn level(&self) -> Level {
        self.ready().map_or(LEVEL, Router::level)
    }

    /// Fails with `-LOADING` while this member serves clients, but does not know the [level](Shared::level) yet.
    pub(crate) fn check_level_known(&self) -> Result<(), CmdError> {
        let is_known = self.ready().is_none_or(|router| router.primary().engine().is_level_known());
        if is_known { Ok(()) } else { Err(LOADING) }
    }

    /// Checks that the primary group has reached a feature level. Fails with `-LOADING` while its level is unknown, and
    /// with `too_old` if a member needs an upgrade.
    pub(crate) fn require_level(&self, needed: Level, too_old: CmdError) -> Result<(), CmdError> {
        let Some(router) = self.ready() else { return Ok(()) };
        router.primary().engine().require_level(needed).map_err(|error| match error {
            LevelError::Loading => LOADING,
            LevelError::TooOld => too_old,
        })
    }

    /// The router, for a command that involves the other members from a feature level on. `None` if the command
    /// concerns only this member: below that level, and on the Sentinel port. Fails with `-LOADING` while the level is
    /// unknown.
    pub(crate) fn router_at(&self, level: Level) -> Result<Option<&Router>, CmdError> {
        if self.is_on_sentinel_port() {
            return Ok(None);
        }

        let router = self.ready().ok_or(LOADING)?;
        match router.require_level(level) {
            Ok(()) => Ok(Some(router)),
            Err(LevelError::TooOld) => Ok(None),
            Err(LevelError::Loading) => Err(LOADING),
        }
    }

    /// Returns the router. Panics while the data is loading: commands that need it are rejected before.
    pub(crate) fn groups(&self) -> &Router {
        self.router().expect("only what may run while data is loaded runs then")
    }

    /// The number of databases. A new member learns it from the group.
    pub(crate) fn databases(&self) -> u16 {
        self.ready()
            .map_or_else(|| self.settings.databases(), |router| router.primary().engine().known(View::databases))
    }
}

/// The scripts that are known to write. A new script can evict another, which then runs as a read again the next time.
pub struct WritingScripts([AtomicU64; 1024]);

impl Default for WritingScripts {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; 1024])
    }
}

impl WritingScripts {
    fn place(&self, script: &[u8]) -> (&AtomicU64, u64) {
        let mut hasher = DefaultHasher::new();
        script.hash(&mut hasher);
        let hash = hasher.finish();
        (&self.0[(hash % self.0.len() as u64) as usize], hash)
    }

    pub(crate) fn contains(&self, script: &[u8]) -> bool {
        let (place, hash) = self.place(script);
        place.load(Ordering::Relaxed) == hash
    }

    pub(crate) fn add(&self, script: &[u8]) {
        let (place, hash) = self.place(script);
        place.store(hash, Ordering::Relaxed);
    }
}
