//! [`Links`] is a member's state for the link and the site of one tenant. The tasks of this crate share it, and the
//! requests of operators are its methods.
//!
//! | module | contents |
//! |---|---|
//! | `control` | starting, resuming and cancelling a link that follows a source |
//! | `import` | the steps of an import |
//! | `view` | the state of the link, for operators |
//! | `catch_up` | waiting until the link has the changes of its source |
//!
//! Of the requests that change a link, only [`Links::import`] works on a follower. [`crate::sites`] has those for
//! sites.

mod catch_up;
mod control;
mod import;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_keyspace::sites::Sites;
use quorate_keyspace::{Link, level};
use quorate_raft::GroupId;
use quorate_raft::services::CREDENTIALS;
use quorate_shard::shard::engine::LevelError;
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::{Router, Tenant};

pub(crate) use self::catch_up::{ScanGoal, ScanOutcome, ScanRequest};
pub use self::control::{Origin, Resume};
pub use self::import::ImportStep;
pub(crate) use self::view::FollowStatus;
pub use self::view::{LinkView, ScanView};
use crate::address::Credentials;
use crate::credentials::CredentialStore;
use crate::description::Description;
use crate::error::{Error, Result};
use crate::peer_status::{Contact, SenderStatus, Traffic};

/// This member's state for the link and the site of a tenant. The replicated state of both is in the keyspace.
pub struct Links {
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) router: Router,
    /// The tenant's primary shard.
    pub(crate) primary: Arc<Executor>,
    pub(crate) credentials: Arc<CredentialStore>,
    pub(crate) follow_status: Mutex<FollowStatus>,
    /// The status of this member's senders, by the id of their shard and of their peer.
    pub(crate) senders: Mutex<BTreeMap<(GroupId, u16), SenderStatus>>,
    /// The bytes that all shards have sent, by the id of the peer.
    pub(crate) traffic: Mutex<BTreeMap<u16, Traffic>>,
    /// What this member has measured of each peer, by its id. The leader of the primary shard keeps in contact with all
    /// peers, and another member with those that lag.
    pub(crate) contacts: Mutex<BTreeMap<u16, Contact>>,
    /// Held while the first site records its keys, so that `create` sees a failure itself. Take it before
    /// `change_lock`.
    pub(crate) recording_lock: tokio::sync::Mutex<()>,
    /// Held while an operator changes the link or the site, or this member its credentials.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
}

impl Links {
    /// Creates the state, and starts to serve the credentials to other members. The caller starts the tasks, such as
    /// [`crate::follow::run`] and [`crate::sender::run`]. `executor` is the primary shard of the tenant, which must be
    /// open.
    pub fn new(tenant: Arc<Tenant>, executor: Arc<Executor>) -> Arc<Self> {
        let credentials = CredentialStore::open(tenant.settings.dir().join("link-credentials"));
        executor.node().serve(executor.group().service(CREDENTIALS), credentials.clone());

        let router = tenant.router().expect("the primary shard is open").clone();
        Arc::new(Self {
            tenant,
            router,
            primary: executor,
            credentials,
            follow_status: Mutex::default(),
            senders: Mutex::default(),
            traffic: Mutex::default(),
            contacts: Mutex::default(),
            recording_lock: Default::default(),
            change_lock: Default::default(),
        })
    }

    /// The tenant that this belongs to.
    pub fn tenant(&self) -> &Arc<Tenant> {
        &self.tenant
    }

    /// Returns the link as this member has applied it. A load that has met a moving key does not count as stopped.
    pub(crate) fn link(&self) -> Option<Link> {
        let mut link = self.primary.engine().known(|view| view.link().cloned())?;
        if !link.error.is_empty() && Description::of(&link).is_caused_by_move(&link.error) {
            link.error.clear();
        }
        Some(link)
    }

    /// Returns the link if it follows a source or imports. The link of an import remains for a while after its commit.
    pub(crate) fn active_link(&self) -> Option<Link> {
        self.link().filter(|link| link.follows || link.is_loading)
    }

    /// Returns the link with all committed changes. Fails unless it follows a source.
    pub(crate) async fn following(&self) -> Result<Link> {
        self.primary.latest_revision().await?;
        self.link().filter(|link| link.follows).ok_or_else(|| Error::Fatal("the tenant follows no source".into()))
    }

    /// Returns the credentials with which a link logs in at its source.
    pub(crate) async fn credentials_of(&self, link: &Link) -> Result<Credentials> {
        let description = Description::of(link);
        if !description.has_credentials {
            return Ok(Credentials::default());
        }

        let if_lost = "no member has the credentials of the source: run 'quorate follow resume' with its URL";
        let credentials = self.credentials.fetch(link.id, &self.primary, if_lost).await?;
        Ok(credentials.for_sources(&description.sources))
    }

    /// Returns the sites as this member has applied them.
    pub(crate) fn sites(&self) -> Option<Sites> {
        self.primary.engine().known(|view| view.sites().cloned())
    }

    /// Returns the id of the site's credentials, if it has any.
    pub(crate) fn site_credentials_id(&self) -> Option<u64> {
        self.primary.engine().known(|view| view.sites().map(Sites::credentials)).filter(|id| *id != 0)
    }

    /// Returns whether [`Links::site_credentials`] would return the credentials that these sites name.
    pub(crate) fn has_credentials_of(&self, sites: &Sites) -> bool {
        self.site_credentials_id().unwrap_or(0) == sites.credentials()
    }

    /// Returns the credentials with which this site logs in at its peers. The caller must not hold
    /// [`Links::change_lock`].
    pub(crate) async fn site_credentials(&self) -> Result<Credentials> {
        let Some(id) = self.site_credentials_id() else { return Ok(Credentials::default()) };
        if let Some(credentials) = self.credentials.get(id) {
            return Ok(credentials);
        }

        // Fetching must not replace credentials that an operator is about to commit. The id may change during the wait.
        let _changing = self.change_lock.lock().await;
        let Some(id) = self.site_credentials_id() else { return Ok(Credentials::default()) };
        let if_lost = "no member has the credentials for the other sites: run 'quorate site set' with this site's URLs";
        self.credentials.fetch(id, &self.primary, if_lost).await
    }

    /// Fails unless the primary shard has this feature level.
    pub(crate) fn check_level(&self, needed: level::Level) -> Result<()> {
        if self.primary.engine().level() >= needed { Ok(()) } else { Err(self.level_error("this")) }
    }

    /// Returns the error for a feature that the level of some shard does not allow.
    pub(crate) fn level_error(&self, feature: &str) -> Error {
        match self.router.level_error() {
            LevelError::Loading => Error::Temporary("this member is still loading its data".into()),
            LevelError::TooOld => {
                Error::Fatal(format!("not all members run a version that supports {feature}: upgrade them"))
            }
        }
    }
}

fn already_linked() -> Error {
    Error::Fatal("the tenant already imports or follows: wait, or run 'quorate follow cancel'".into())
}
