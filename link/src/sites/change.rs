//! Changes an existing site: its own addresses and credentials, and its list of peers.
//!
//! These requests commit the change only here. The senders then pass the new list on to the other sites.

use quorate_keyspace::sites::{Reply, Sites, Step};

use super::requests::{Reach, Reconnect, RemoveSite, check_address_list};
use super::{no_site, refused};
use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::Peer;
use crate::site_status::SiteView;

impl Links {
    /// Replaces the addresses and the credentials of this site.
    ///
    /// # Errors
    /// If the tenant is not a site.
    pub async fn set_site(&self, Reach { addresses, credentials }: Reach) -> Result<SiteView> {
        check_address_list(&addresses, "a site")?;

        let changing = self.change_lock.lock().await;
        self.latest_sites().await?.ok_or_else(no_site)?;
        self.step_with_credentials(&credentials, |credentials| Step::Set { addresses, credentials }).await?;
        tracing::info!("replaced the addresses and the credentials of the site");
        drop(changing);

        self.site_with_warnings().await
    }

    /// Exchanges the lists of sites with the peers at these addresses. If two sites have moved, neither finds the other
    /// by itself.
    ///
    /// # Errors
    /// If no peer answers at one of them.
    pub async fn reconnect_sites(&self, Reconnect { via }: Reconnect) -> Result<SiteView> {
        check_address_list(&via, "'via'")?;
        let credentials = self.site_credentials().await?;

        for address in &via {
            let sites = self.latest_sites().await?.ok_or_else(no_site)?;
            let mut peer = Peer::open(address, &credentials, sites.token()).await?;
            let merge_lists = exchange_lists(&mut peer, &sites).await?;
            self.site_step(merge_lists).await?;
        }
        self.site().await.ok_or_else(no_site)
    }

    /// Removes another site permanently.
    ///
    /// # Errors
    /// If no other site has this name.
    pub async fn remove_site(&self, RemoveSite { name }: RemoveSite) -> Result<SiteView> {
        let _changing = self.change_lock.lock().await;
        let sites = self.latest_sites().await?.ok_or_else(no_site)?;
        if sites.is_removed() {
            return refused("this site was removed itself: run the command at another site");
        }

        if let Some(id) = peer_to_remove(&sites, &name)? {
            self.site_step(Step::Remove(id)).await?;
        }
        tracing::info!(site = %name, "removed a site");
        self.site().await.ok_or_else(no_site)
    }
}

/// Sends the list of sites to a member of any peer. Returns the step that merges that peer's list here.
async fn exchange_lists(peer: &mut Peer, sites: &Sites) -> Result<Step<'static>> {
    // The request names its receiver, and only the site with that id accepts it. So each id is tried.
    let mut last_error = Error::Fatal("this site has no peers".into());
    for site in sites.peers() {
        match peer.hello(sites.own(), site.id, sites.list()).await? {
            Reply::List(list) => return Ok(Step::Hello { from: site.id, list }),
            other => last_error = peer.unexpected(&other),
        }
    }
    Err(last_error)
}

/// Returns the id of the peer with this name, or `None` if it was removed already.
fn peer_to_remove(sites: &Sites, name: &str) -> Result<Option<u16>> {
    // Two sites have the same name if they have joined through different sites at once.
    let named = Vec::from_iter(sites.list().iter().filter(|site| site.name == name));
    if named.is_empty() {
        return refused("no site has this name: 'quorate site status' lists them");
    }

    if let Some(peer) = named.iter().find(|site| !site.is_removed && site.id != sites.own()) {
        return Ok(Some(peer.id));
    }
    if named.iter().any(|site| site.id == sites.own()) {
        return refused("a site cannot remove itself: run 'quorate site leave'");
    }
    Ok(None)
}
