//! What the sessions of a process share, in addition to the context of the process.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_common::acl::{Login, Proof, User, Users};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::{LEVEL, Level, View};
use quorate_shard::executor::Router;
use quorate_shard::process::ProcessCx;
use quorate_shard::tenants::Registry;

use crate::connection::registry::{Client, Clients};
use crate::pubsub::PubSub;

/// Redis' error for commands that need data while it is loading.
pub const LOADING: CmdError = CmdError::fixed("LOADING Redis is loading the dataset in memory");

/// State shared by all sessions of a tenant, or of the Sentinel port. Dereferences to the context of the process.
pub struct Shared {
    process: Arc<ProcessCx>,
    /// All connections.
    pub clients: Clients,
    /// Publishes messages.
    pub pubsub: PubSub,
    /// Scripts that need the log.
    pub writing_scripts: WritingScripts,
    /// On the Sentinel port: the context of the member that it describes.
    pub watched: Option<Arc<ProcessCx>>,
    /// For `default`: the same for the other tenants.
    pub other_tenants: Registry<Shared>,
    /// The commands that `rename-command` disables. It does not apply to the Sentinel port.
    disabled: Vec<String>,
}

impl std::ops::Deref for Shared {
    type Target = ProcessCx;

    fn deref(&self) -> &ProcessCx {
        &self.process
    }
}

impl Shared {
    /// The state before the first connection.
    pub fn new(process: Arc<ProcessCx>) -> Arc<Self> {
        Self::watching(process, None)
    }

    pub(crate) fn watching(process: Arc<ProcessCx>, watched: Option<Arc<ProcessCx>>) -> Arc<Self> {
        let pubsub = PubSub::of_process(process.clone());
        Arc::new(Self {
            disabled: if watched.is_some() { Vec::new() } else { process.settings.disabled_commands() },
            process,
            clients: Clients::default(),
            pubsub,
            writing_scripts: WritingScripts::default(),
            watched,
            other_tenants: Registry::default(),
        })
    }

    /// Whether clients must find no command of this name.
    #[inline]
    pub(crate) fn disables(&self, command: &[u8]) -> bool {
        self.disabled.iter().any(|name| command.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// The users that can change while their clients are connected. On the Sentinel port, these are the member's.
    pub(crate) fn accounts(&self) -> &Users {
        self.watched.as_ref().map_or(&self.users, |member| &member.users)
    }

    /// Whether this is the Sentinel port, and the client got in without a password.
    pub(crate) fn is_anonymous(&self, client: &Client) -> bool {
        self.watched.is_some()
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

    /// Closes the connections with the largest buffers while all together exceed `maxmemory-clients`. Returns whether
    /// it did.
    pub fn evict_clients(&self) -> bool {
        let closed = self.settings.maxmemory_clients().map_or(0, |limit| self.clients.evict(limit));
        if closed > 0 {
            self.metrics.evicted_clients.add(closed);
            tracing::warn!(closed, "closed the connections with the largest buffers, because of maxmemory-clients");
        }
        closed > 0
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.ready().is_some()
    }

    /// The group's feature level. While the data is loading, no command can run that depends on it.
    pub(crate) fn level(&self) -> Level {
        self.ready().map_or(LEVEL, Router::level)
    }

    /// Returns the router. Panics while the data is loading: commands that need it are rejected before.
    pub(crate) fn groups(&self) -> &Router {
        self.router().expect("only what may run while data is loaded runs then")
    }

    /// The number of databases. A new member learns it from the group.
    pub(crate) fn databases(&self) -> u16 {
        self.ready().map_or_else(|| self.settings.databases(), |router| router.main().engine().known(View::databases))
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
