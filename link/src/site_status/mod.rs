//! The state of a site, for operators and for load balancers.
//!
//! The leader of each shard knows a *part* of it: the shard's counts, and the state of its senders. The leader of the
//! primary shard adds the parts up.
//!
//! | module | contents |
//! |---|---|
//! | `view` | the state, and how parts are computed and added |
//! | `leaders` | the requests to the leaders of shards |
//! | `health` | whether a balancer may send clients to this member |

mod health;
mod leaders;
mod view;

use std::sync::Arc;

use futures_util::future::join_all;
use quorate_keyspace::{ALL_BUCKETS, View};
use quorate_shard::shard::executor::Executor;

pub use self::health::Counted;
pub use self::view::{BACKLOG_KEYS, PeerView, SiteView};
use crate::links::Links;
use crate::peer_status::SenderStatus;

impl Links {
    /// The state of the site, if the tenant is one. Only the leader knows the state of the connections, and counts the
    /// backlog.
    pub async fn site(&self) -> Option<SiteView> {
        if !self.primary.group().is_leader() {
            return self.site_without_backlog();
        }
        if !self.knows_site() {
            return None;
        }

        let shards = self.router.owners(ALL_BUCKETS);
        let requests = Vec::from_iter(shards.iter().map(|shard| self.part_of(shard)));
        let mut parts = join_all(requests).await.into_iter();
        let mut site = parts.next()??;
        for part in parts {
            site.add(part?);
        }

        // A primary shard without buckets keeps its count of conflicts from the time when it had some.
        let includes_primary = shards.iter().any(|shard| Arc::ptr_eq(shard, &self.primary));
        if !includes_primary {
            site.conflicts += self.primary.engine().known(View::site_counts).conflicts;
        }

        self.add_measurements(&mut site.peers);
        Some(site)
    }

    /// The part of [`Links::site`] that any member knows at once. The states of the peers are `unknown`.
    pub fn site_without_backlog(&self) -> Option<SiteView> {
        if !self.knows_site() {
            return None;
        }

        let mut site =
            SiteView::of(&self.router.totals(), self.primary.engine().now_ms(), |_| SenderStatus::default())?;
        for peer in site.peers.iter_mut().filter(|peer| !peer.is_rolled_back()) {
            peer.state = "unknown".to_owned();
            peer.error = None;
        }
        Some(site)
    }

    /// Returns whether the tenant is a site, as far as this member has applied the primary shard's log.
    fn knows_site(&self) -> bool {
        self.primary.engine().known(|view| view.sites().is_some())
    }

    /// Returns the part of a shard: from its leader, or else as far as this member knows it.
    async fn part_of(&self, shard: &Executor) -> Option<SiteView> {
        let now_ms = shard.engine().now_ms();
        if let Some(part) = self.ask_for_part(shard).await {
            return Some(part);
        }

        let error =
            format!("the leader of shard {} does not report its state: see 'quorate status'", shard.group().id());
        let sender = SenderStatus { error: Some(error), ..SenderStatus::default() };
        let local_part = |shard: &Executor| shard.engine().known(|view| SiteView::of(view, now_ms, |_| sender.clone()));

        // A new shard learns of the site with its first buckets. Until then, its part is an empty one.
        local_part(shard).or_else(|| {
            let primary = local_part(&self.primary)?;
            Some(SiteView { recorded_keys: 0, shadow_bytes: 0, tombstones: 0, conflicts: 0, ..primary })
        })
    }

    /// Fills in the traffic and the clocks that this member has measured, and forgets the traffic of former peers.
    fn add_measurements(&self, peers: &mut [PeerView]) {
        let mut traffic = self.traffic.lock();
        traffic.retain(|id, _| peers.iter().any(|peer| peer.id == *id));

        for peer in peers {
            peer.sent_bytes = traffic.get(&peer.id).map_or(0, |traffic| traffic.total_bytes);
            let measured = self.contacts.lock().get(&peer.id).and_then(|contact| contact.clock_skew_ms);
            peer.clock_skew_ms = measured.or(peer.clock_skew_ms);
        }
    }
}
