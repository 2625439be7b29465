//! The health check with which a load balancer chooses between sites. Any member answers it from its own state.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_keyspace::ALL_BUCKETS;
use quorate_keyspace::sites::Cursor;
use quorate_shard::shard::executor::Executor;
use tokio::time::timeout;

use super::view::{PeerView, age_ms};
use crate::links::Links;

/// How long this member may take to catch up with the leaders of all shards.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const NO_SITE: &str = "the tenant is not a site";

/// Which peers count for [`Links::check_site`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// All peers.
    All,
    /// Only the peers that are not down. Clients must be able to fail over to the last site.
    Reachable,
}

impl Links {
    /// Whether a balancer may send the tenant's clients to this member.
    ///
    /// # Errors
    /// The reason why it may not. That names no site, because the caller needs no token.
    pub async fn check_site(&self, max_lag_ms: Option<u64>, counted: Counted) -> Result<(), &'static str> {
        if !self.primary.engine().is_site() {
            return Err(NO_SITE);
        }

        let shards = self.router.owners(ALL_BUCKETS);
        let catch_ups = Vec::from_iter(shards.iter().map(|shard| shard.catch_up()));
        let has_caught_up = matches!(timeout(CATCH_UP_TIMEOUT, try_join_all(catch_ups)).await, Ok(Ok(_)));
        if !has_caught_up {
            return Err("a shard has no leader");
        }

        let site = self.site_without_backlog().ok_or(NO_SITE)?;
        if site.is_joining {
            return Err("the site lacks its first copy");
        }
        match &site.state[..] {
            "rolled-back" => return Err("the site was rolled back"),
            "leaving" | "removed" => return Err("the site rejects writes"),
            _ => {}
        }

        let Some(max_lag_ms) = max_lag_ms else { return Ok(()) };
        let lags = site.peers.iter().any(|peer| self.exceeds_lag(peer.id, max_lag_ms) && self.counts(peer, counted));
        if lags { Err("the site lags") } else { Ok(()) }
    }

    /// Returns whether the changes of a peer arrive later than this.
    fn exceeds_lag(&self, peer: u16, max_lag_ms: u64) -> bool {
        // A site that has just joined must not make all others fail.
        let is_new = self.cursors_of(peer).any(|cursor| cursor.revision == 0);
        !is_new && self.lag_ms(peer).is_none_or(|lag| lag > max_lag_ms)
    }

    /// Returns whether the lag of a peer counts for the check.
    fn counts(&self, peer: &PeerView, counted: Counted) -> bool {
        match counted {
            Counted::All => true,
            Counted::Reachable if peer.is_rolled_back() => false,
            Counted::Reachable => {
                let is_excused =
                    self.contacts.lock().get(&peer.id).is_some_and(|contact| contact.condition.excuses_lag());
                !is_excused
            }
        }
    }

    /// Returns the lag of a peer in the worst shard, or `None` before its first round. Also records the time of that
    /// round in the peer's contact.
    pub(crate) fn lag_ms(&self, peer: u16) -> Option<u64> {
        let round_ms = self.cursors_of(peer).map(|cursor| cursor.time_ms).min()?;
        let mut contacts = self.contacts.lock();
        let contact = contacts.entry(peer).or_default();
        contact.last_round_ms = contact.last_round_ms.max(round_ms);
        age_ms(contact.last_round_ms, self.primary.engine().now_ms())
    }

    /// Returns the cursors of a peer in all shards, as far as this member knows them.
    fn cursors_of(&self, peer: u16) -> impl Iterator<Item = Cursor> {
        let cursor = move |shard: Arc<Executor>| shard.engine().known(|view| view.sites()?.cursor(peer));
        self.router.owners(ALL_BUCKETS).into_iter().map(cursor).map(Option::unwrap_or_default)
    }
}
