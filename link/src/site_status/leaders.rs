//! Asks the leader of a shard for what only it knows: its part of the site's state, or an estimate of its growth.
//!
//! A request is the id of the shard, followed by [`ESTIMATE`] for the estimate. The response is JSON, and `null` if the
//! member does not lead that shard.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_raft::services::{SENDERS, service_fn};
use quorate_raft::{GroupId, MemberId, blocking};
use quorate_shard::shard::executor::Executor;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::view::{BACKLOG_KEYS, SiteView};
use crate::links::Links;

/// How long the leader of a shard may take to report its part.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it may take to estimate its growth.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Follows the id of a shard in a request for that estimate.
const ESTIMATE: u8 = 1;

/// By how much a shard would grow as part of a site. See [`quorate_keyspace::sites::Growth`] for the fields.
pub(crate) struct ShardGrowth {
    pub(crate) stored_bytes: u64,
    pub(crate) added_stored_bytes: u64,
    pub(crate) added_heap_bytes: u64,
}

impl ShardGrowth {
    /// Estimates the growth of a shard, if this member leads it.
    async fn estimate(shard: &Executor) -> Option<Self> {
        let view = shard.group().is_leader().then(|| shard.engine().current())?;
        let growth = timeout(ESTIMATE_TIMEOUT, blocking(move || view.growth_as_site())).await.ok()?.ok()?;
        Some(Self {
            stored_bytes: growth.stored_bytes,
            added_stored_bytes: growth.added_stored_bytes,
            added_heap_bytes: growth.added_heap_bytes,
        })
    }

    /// Returns the array that a response contains.
    fn into_wire(self) -> [u64; 3] {
        [self.stored_bytes, self.added_stored_bytes, self.added_heap_bytes]
    }

    fn from_wire([stored_bytes, added_stored_bytes, added_heap_bytes]: [u64; 3]) -> Self {
        Self { stored_bytes, added_stored_bytes, added_heap_bytes }
    }
}

impl Links {
    /// Starts to answer other members' requests about the shards that this member leads.
    pub fn serve_status(self: &Arc<Self>) {
        let links = Arc::downgrade(self);
        let service = service_fn(move |_, request| {
            let response = answer(links.upgrade(), request);
            async move { vec![response.await.unwrap_or_else(|| "null".into()).into()] }
        });
        self.primary.node().serve(self.primary.group().service(SENDERS), service);
    }

    /// Asks the leader of a shard for an estimate of its growth.
    pub(crate) async fn ask_for_growth(&self, shard: &Executor) -> Option<ShardGrowth> {
        let (leader, _) = shard.group().leader()?;
        if leader == shard.group().member_id() {
            return ShardGrowth::estimate(shard).await;
        }

        let request = [&shard.group().id().to_be_bytes()[..], &[ESTIMATE]].concat();
        self.call_leader(shard, leader, request, ESTIMATE_TIMEOUT).await.map(ShardGrowth::from_wire)
    }

    /// Asks the leader of a shard for its part, and adds its traffic to the totals.
    pub(super) async fn ask_for_part(&self, shard: &Executor) -> Option<SiteView> {
        let id = shard.group().id();
        let (leader, _) = shard.group().leader()?;
        let part: SiteView = if leader == shard.group().member_id() {
            self.own_part(shard).await?
        } else {
            self.call_leader(shard, leader, id.to_be_bytes().to_vec(), REPORT_TIMEOUT).await?
        };

        for peer in &part.peers {
            self.traffic.lock().entry(peer.id).or_default().observe(id, leader, peer.sent_bytes);
        }
        Some(part)
    }

    /// Sends a request to another member, and decodes its response.
    async fn call_leader<T: DeserializeOwned>(
        &self,
        shard: &Executor,
        leader: MemberId,
        request: Vec<u8>,
        limit: Duration,
    ) -> Option<T> {
        let service = self.primary.group().service(SENDERS);
        let response = shard.node().call(leader, service, request.into(), limit).await.ok()?;
        serde_json::from_slice(&response).ok()
    }

    /// Returns the part of a shard, if this member leads it.
    async fn own_part(&self, shard: &Executor) -> Option<SiteView> {
        let id = shard.group().id();
        let view = shard.group().is_leader().then(|| shard.engine().current())?;
        let sender_to = |peer| self.senders.lock().get(&(id, peer)).cloned().unwrap_or_default();
        let mut part = SiteView::of(&view, shard.engine().now_ms(), sender_to)?;

        // After a restart, this can visit all keys.
        let count_backlog = move || {
            for peer in &mut part.peers {
                peer.backlog_keys = view.backlog(peer.id, BACKLOG_KEYS) as u64;
            }
            part
        };
        blocking(count_backlog).await.ok()
    }
}

/// Returns the response to another member's request. `links` is `None` if the tenant was closed.
async fn answer(links: Option<Arc<Links>>, request: Bytes) -> Option<Vec<u8>> {
    let links = links?;
    let (id, rest) = request.split_first_chunk()?;
    let shard = links.router.group(GroupId::from_be_bytes(*id))?;
    match rest {
        [ESTIMATE] => serde_json::to_vec(&ShardGrowth::estimate(&shard).await?.into_wire()).ok(),
        _ => serde_json::to_vec(&links.own_part(&shard).await?).ok(),
    }
}
