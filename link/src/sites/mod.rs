//! What operators do with a site. All of it runs on the leader of the primary shard.
//!
//! Every shard keeps the list of sites. So a request changes it with a [`Step`], which one transaction commits in all
//! shards. This file has the helpers that all requests share.
//!
//! | module | contents |
//! |---|---|
//! | `requests` | the requests, and the checks of their fields |
//! | `create`, `room` | becoming the first site, and whether that fits into memory |
//! | `join` | joining existing sites |
//! | `change` | new addresses and credentials, finding a peer again, and removing one |
//! | `leave` | becoming an ordinary tenant |
//! | `addresses` | whether the site's own addresses work |

mod addresses;
mod change;
mod create;
mod join;
mod leave;
mod requests;
mod room;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_keyspace::sites::{Reply, Site, Sites, Step};
use quorate_keyspace::{ALL_BUCKETS, View, level};
use quorate_shard::shard::executor::{ExecError, Executor};
use tokio::time::timeout;

pub use self::requests::{Created, Leave, NewSite, Reach, Reconnect, RemoveSite, SiteRequest, Token};
use crate::address::Credentials;
use crate::credentials::StoredCredentials;
use crate::error::{Error, Result, shown};
use crate::links::Links;
pub use crate::site_status::{BACKLOG_KEYS, Counted, PeerView, SiteView};
use crate::state::link_id;

/// How long a new group may take to reach its feature level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a tenant can become a given site.
enum Readiness {
    /// It is an ordinary tenant, and nothing prevents the change.
    Ready,
    /// An earlier attempt of the same request has made it that site, among these sites.
    AlreadyDone(Box<Sites>),
}

impl Links {
    /// Commits a step in all shards. A refusal becomes an error.
    pub(crate) async fn site_step(&self, step: Step<'_>) -> Result<Reply> {
        decode_step_reply(&self.router.change_site(&step).await?)
    }

    /// Returns whether the tenant is the first site, and no other has joined it yet.
    pub(crate) fn is_only_site(&self) -> bool {
        self.sites().is_some_and(|sites| sites.list().len() == 1)
    }

    /// Stores credentials, and commits the step that `step_for` builds from their id. The id 0 stands for none.
    async fn step_with_credentials<'a>(
        &self,
        credentials: &Credentials,
        step_for: impl FnOnce(u64) -> Step<'a>,
    ) -> Result<()> {
        if *credentials == Credentials::default() {
            return self.site_step(step_for(0)).await.map(drop);
        }

        // The credentials come first, so that no member finds an id that nobody has.
        let id = link_id(self.tenant.env.random());
        let former = self.credentials.stored();
        self.credentials.set(Some(StoredCredentials { id, credentials: credentials.clone() })).await?;

        let outcome = match self.router.change_site(&step_for(id)).await {
            Ok(reply) => decode_step_reply(&reply),
            Err(error @ ExecError::NotDone(_)) => Err(error.into()),
            // The step may still take effect, and then needs the new credentials.
            Err(error @ ExecError::Unknown(_)) => return Err(error.into()),
        };
        if outcome.is_err() {
            self.credentials.set(former).await?;
        }
        outcome.map(drop)
    }

    /// Returns the shards with buckets, once this member knows their committed changes.
    async fn latest_shards(&self) -> Result<Vec<Arc<Executor>>> {
        async fn catch_up(shard: Arc<Executor>) -> Result<Arc<Executor>> {
            let latest = shard.catch_up().await?;
            if shard.engine().known(View::revision) < latest {
                return Err(Error::Temporary(format!(
                    "this member lags behind shard {}: try again",
                    shard.group().id()
                )));
            }
            Ok(shard)
        }
        try_join_all(self.router.owners(ALL_BUCKETS).into_iter().map(catch_up)).await
    }

    /// Returns the sites with all committed changes.
    async fn latest_sites(&self) -> Result<Option<Sites>> {
        self.primary.catch_up().await?;
        Ok(self.sites())
    }

    /// Checks that the tenant can become this site, or has become it already.
    async fn check_ready_for(&self, new: &NewSite) -> Result<Readiness> {
        new.check()?;
        for shard in self.router.owners(ALL_BUCKETS).iter().chain([&self.primary]) {
            let engine = shard.engine();
            if timeout(LEVEL_TIMEOUT, engine.progress().until(|| engine.level() >= level::SITES)).await.is_err() {
                return Err(self.level_error("sites"));
            }
        }

        match self.latest_sites().await? {
            Some(sites) if new.describes(&sites) => Ok(Readiness::AlreadyDone(Box::new(sites))),
            Some(_) => {
                refused("the tenant is a site already: change it with 'quorate site set', or run 'quorate site leave'")
            }
            None if self.active_link().is_some() => refused(
                "the tenant imports data or follows a source: finish the import, or run 'quorate follow promote'",
            ),
            None => Ok(Readiness::Ready),
        }
    }

    /// Returns the entry of a new site for the list of sites, with a random id other than 0.
    fn new_entry(&self, new: &NewSite) -> Site {
        let id = (self.tenant.env.random() % u64::from(u16::MAX)) as u16 + 1;
        Site { id, name: new.name.clone(), addresses: new.addresses.clone(), ..Site::default() }
    }

    /// Returns the site with warnings about its addresses. The caller must not hold [`Links::change_lock`].
    async fn site_with_warnings(&self) -> Result<SiteView> {
        let warnings = self.address_warnings().await;
        Ok(SiteView { warnings, ..self.site().await.ok_or_else(no_site)? })
    }
}

/// Returns whether a view has the same list of sites, and the same credentials, as `sites`. Cursors may differ.
pub(crate) fn has_same_setup(view: &View, sites: &Sites) -> bool {
    view.sites().is_some_and(|present| present.list() == sites.list() && present.credentials() == sites.credentials())
}

/// Returns whether the shards whose state passes a test own all buckets together.
fn holds_for_all_buckets(shards: &[Arc<Executor>], test: fn(&View) -> bool) -> bool {
    let buckets_if_passed = |view: &View| if test(view) { view.layout().buckets } else { 0 };
    shards.iter().fold(0, |all, shard| all | shard.engine().known(buckets_if_passed)) == ALL_BUCKETS
}

/// Decodes the reply to a [`Step`]. A refusal becomes an error.
fn decode_step_reply(reply: &[u8]) -> Result<Reply> {
    match Reply::decode(reply) {
        Some(Reply::Refused(error)) => refused(error.reason()),
        Some(reply) => Ok(reply),
        None => Err(Error::Temporary(shown(reply))),
    }
}

/// Rejects a request. Repeating it would not help.
fn refused<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Fatal(text.into()))
}

fn no_site() -> Error {
    Error::Fatal("the tenant is not a site: run 'quorate site create' or 'quorate site join'".into())
}
