//! Turns a site into an ordinary tenant:
//!
//! 1. It pauses its writes, and waits until a peer has them all.
//! 2. It marks itself as removed, and sends that list to the other sites.
//! 3. It drops its state as a site, and accepts writes again.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::View;
use quorate_keyspace::sites::{Reply, Site, Sites, Step};
use tokio::time::{sleep, timeout};

use super::requests::Leave;
use super::{holds_for_all_buckets, no_site};
use crate::address::Credentials;
use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::{Peer, REPLY_TIMEOUT};

/// How long `leave` waits until a peer has all writes.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause between two checks of that delivery. Each check needs the latest state of all shards, whose leaders may be
/// other members.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

impl Links {
    /// Makes the tenant an ordinary one, which keeps its keys. Returns warnings.
    ///
    /// # Errors
    /// If no peer confirms the last writes in time. The site then accepts writes again.
    pub async fn leave_sites(&self, Leave { force }: Leave) -> Result<Vec<String>> {
        // The senders cannot fetch credentials while the lock is held.
        let credentials = self.site_credentials().await.unwrap_or_default();
        let _changing = self.change_lock.lock().await;

        let mut sites = self.latest_sites().await?.ok_or_else(no_site)?;
        if !sites.is_removed() {
            if !force {
                self.deliver_last_writes().await?;
            }
            self.site_step(Step::Remove(sites.own())).await?;
            sites = self.sites().ok_or_else(no_site)?;
        }

        let is_announced = announce_removal(sites.own(), sites.list(), sites.token(), &credentials).await;
        self.site_step(Step::Leave).await?;
        let name = sites.get(sites.own()).map_or("", |own| &own.name);
        tracing::info!(site = name, "the tenant has left its sites");

        if is_announced {
            return Ok(Vec::new());
        }
        Ok(vec![format!("no other site has confirmed the removal: run 'quorate site remove {name}' at one of them")])
    }

    /// Pauses writes, and waits until a peer has them all. After a timeout, it ends the pause.
    async fn deliver_last_writes(&self) -> Result<()> {
        self.site_step(Step::Pause(true)).await?;
        if timeout(DELIVERY_TIMEOUT, self.until_delivered()).await.is_ok() {
            return Ok(());
        }

        self.site_step(Step::Pause(false)).await?;
        Err(Error::Temporary(format!(
            "no peer has confirmed this site's last writes within {} s. The site stays, and accepts writes again. See \
             'quorate site status'; with --force, the site leaves without sending them",
            DELIVERY_TIMEOUT.as_secs()
        )))
    }

    /// Waits until each shard has delivered its writes to a peer.
    async fn until_delivered(&self) {
        let has_delivered = |view: &View| view.sites().is_some_and(Sites::has_delivered);
        // The latest state is needed, because an older one could show the delivery during an earlier pause.
        while !self.latest_shards().await.is_ok_and(|shards| holds_for_all_buckets(&shards, has_delivered)) {
            sleep(CHECK_PAUSE).await;
        }
    }
}

/// Sends a list in which the site `own` is removed to all other sites. Returns whether one of them has confirmed that,
/// or there are none.
pub(super) async fn announce_removal(own: u16, list: &[Site], token: &[u8], credentials: &Credentials) -> bool {
    let mut requests = Vec::new();
    for site in list.iter().filter(|site| !site.is_removed) {
        for address in &site.addresses {
            let hello = async move { Peer::open(address, credentials, token).await?.hello(own, site.id, list).await };
            requests.push(timeout(REPLY_TIMEOUT, hello));
        }
    }

    let answers = join_all(requests).await;
    answers.is_empty() || answers.iter().any(|answer| matches!(answer, Ok(Ok(Reply::List(_) | Reply::Removed))))
}
