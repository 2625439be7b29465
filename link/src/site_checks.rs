//! Checks that warn an operator in time: whether a site fits into memory, and whether its own addresses work.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::metrics::Fit;
use quorate_common::metrics::process::format_size;
use quorate_keyspace::ALL_BUCKETS;
use quorate_keyspace::sites::Sites;
use quorate_raft::MemberId;
use quorate_shard::shard::executor::Executor;
use tokio::time::timeout;

use crate::error::{Error, Result, shown};
use crate::links::Links;
use crate::peer::Peer;

/// How long an own address may take to answer.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

impl Links {
    /// Estimates the tenant as a site. Returns a warning if keys will be evicted.
    ///
    /// # Errors
    /// If it cannot fit, and nothing can be evicted.
    pub(crate) async fn check_room(&self) -> Result<Option<String>> {
        if !self.tenant.metrics.has_any_limit() {
            return Ok(None);
        }
        let shards = self.router.owners(ALL_BUCKETS);
        let parts = join_all(Vec::from_iter(shards.iter().map(|shard| self.growth_of(shard)))).await;
        let Some(parts) = parts.into_iter().collect::<Option<Vec<_>>>() else {
            return Ok(Some("not every shard has estimated its growth: watch the tenant's memory".into()));
        };

        let (mut before, mut added, mut added_here) = (0, 0, 0);
        for (shard, [stored, more_stored, more_heap]) in shards.iter().zip(parts) {
            (before, added) = (before + stored, added + more_stored);
            added_here += if shard.engine().is_fed() { 0 } else { more_heap };
        }
        let has_policy = |shard: &Arc<Executor>| shard.engine().known(|view| view.policy_covers_keys());
        let growth =
            format!("as a site, the data grows from {} to about {}", format_size(before), format_size(before + added));

        match self.tenant.metrics.fit_of(before + added, added_here, shards.iter().any(has_policy)) {
            Fit::Evicts(bytes) if added > 0 => Ok(Some(format!(
                "{growth}, which exceeds its memory limit by {}. Keys are evicted until the limit is raised",
                format_size(bytes)
            ))),
            Fit::Exceeds(bytes) if added > 0 => Err(Error::Fatal(format!(
                "{growth}, which exceeds its memory limit by {}; nothing was changed. Raise the quota or maxmemory, delete keys, \
                 or set an eviction policy",
                format_size(bytes)
            ))),
            _ => Ok(None),
        }
    }

    /// Connects to each own address as a peer would. Returns the member that answers there, if it says so.
    async fn try_addresses(&self, sites: &Sites) -> Vec<Result<Option<MemberId>>> {
        let (credentials, mut attempts) = (self.site_credentials().await.unwrap_or_default(), Vec::new());
        for address in sites.get(sites.own()).into_iter().flat_map(|own| &own.addresses) {
            let (credentials, name) = (&credentials, shown(address.as_bytes()));
            let ask = async move { Peer::open(address, credentials, sites.token()).await?.time().await };
            attempts.push(async move {
                match timeout(ADDRESS_TIMEOUT, ask).await {
                    Err(_) => Err(Error::Temporary(format!("{name} does not respond"))),
                    Ok(Ok(Some(other))) if other.site != sites.own() => {
                        Err(Error::Fatal(format!("{name} is another site")))
                    }
                    Ok(answer) => answer.map(|answerer| answerer.map(|answerer| answerer.member)),
                }
            });
        }
        join_all(attempts).await
    }

    /// A warning for each own address that does not work. It is no error, because peers may see another network.
    pub(crate) async fn check_addresses(&self) -> Vec<String> {
        let Some(sites) = self.sites() else { return Vec::new() };
        let warning = |error: Error| {
            format!(
                "a URL of this site does not work from here: {error}. If other sites cannot use it either, run 'quorate site set'"
            )
        };
        self.try_addresses(&sites).await.into_iter().filter_map(Result::err).map(warning).collect()
    }

    /// A warning if the other sites could not reach this one without a member.
    pub async fn warn_of_removal(&self, member: MemberId) -> Option<String> {
        let sites = self.sites().filter(|sites| !sites.is_removed())?;
        let has_other = self.try_addresses(&sites).await.iter().flatten().any(|answered| *answered != Some(member));
        (!has_other).then(|| {
            format!(
                "no other member answers at the URLs of the site of the tenant {}, so the other sites may no longer reach it: \
                 run 'quorate site set' with the URLs of the remaining members",
                self.tenant.name()
            )
        })
    }
}
