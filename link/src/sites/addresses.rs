//! Checks whether the site's own addresses work, by connecting to each as a peer would.
//!
//! A failure causes only a warning, because the peers may see another network than this member.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::sites::Sites;
use quorate_raft::MemberId;
use tokio::time::timeout;

use crate::address::Credentials;
use crate::error::{Error, Result, shown};
use crate::links::Links;
use crate::peer::Peer;

/// How long an own address may take to answer.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

impl Links {
    /// Returns a warning for each own address that does not work.
    pub(super) async fn address_warnings(&self) -> Vec<String> {
        let Some(sites) = self.sites() else { return Vec::new() };
        let warning = |error: Error| {
            format!(
                "a URL of this site does not work from here: {error}. If other sites cannot use it either, run \
                 'quorate site set'"
            )
        };
        self.try_addresses(&sites).await.into_iter().filter_map(Result::err).map(warning).collect()
    }

    /// A warning if the other sites could not reach this one without this member.
    pub async fn warn_of_removal(&self, member: MemberId) -> Option<String> {
        let sites = self.sites().filter(|sites| !sites.is_removed())?;
        let answers = self.try_addresses(&sites).await;
        let has_other_member = answers.iter().flatten().any(|answered| *answered != Some(member));
        (!has_other_member).then(|| {
            format!(
                "no other member answers at the URLs of the site of the tenant {}, so the other sites may no longer \
                 reach it: run 'quorate site set' with the URLs of the remaining members",
                self.tenant.name()
            )
        })
    }

    /// Tries all own addresses at once. Returns the result of [`try_address`] for each.
    async fn try_addresses(&self, sites: &Sites) -> Vec<Result<Option<MemberId>>> {
        let credentials = self.site_credentials().await.unwrap_or_default();
        let mut attempts = Vec::new();
        if let Some(own) = sites.get(sites.own()) {
            for address in &own.addresses {
                attempts.push(try_address(address, &credentials, sites));
            }
        }
        join_all(attempts).await
    }
}

/// Returns the member of this site that answers at an address, or `None` if it is too old to tell its id.
async fn try_address(address: &str, credentials: &Credentials, sites: &Sites) -> Result<Option<MemberId>> {
    let name = shown(address.as_bytes());
    let ask = async { Peer::open(address, credentials, sites.token()).await?.time().await };
    let answer = timeout(ADDRESS_TIMEOUT, ask).await;

    match answer.map_err(|_| Error::Temporary(format!("{name} does not respond")))?? {
        Some(reply) if reply.site != sites.own() => Err(Error::Fatal(format!("{name} is another site"))),
        reply => Ok(reply.map(|reply| reply.member)),
    }
}
