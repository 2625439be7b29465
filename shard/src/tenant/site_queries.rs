//! Questions about a site that concern all its shards. They follow the buckets while the tenant reshards.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all, try_join_all};
use quorate_keyspace::base::buckets::BUCKET_SLOTS;
use quorate_keyspace::sites::compare::{Answer, Digest, Query};
use quorate_keyspace::sites::reads::Read;
use quorate_keyspace::{Buckets, View};
use tokio::time::{Instant, sleep_until, timeout};

use super::router::{Retries, Router, Routes};
use crate::shard::executor::{ExecError, Executor, Receipt};

/// How long a request follows buckets that move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leaders may take to answer after a wait has ended.
const GRACE: Duration = Duration::from_millis(500);
/// Minimum time between two requests to the shards while each has enough peers with the writes, but not the same ones.
/// A shard then answers at once, so its own wait does not pace the requests.
const PAUSE: Duration = Duration::from_millis(20);

impl Router {
    /// Whether a request has failed only because buckets have left one of these shards.
    fn has_moved<T>(&self, error: &ExecError, parts: &[(Arc<Executor>, T)]) -> bool {
        *error == ExecError::MOVED || parts.iter().any(|(shard, _)| self.group(shard.group().id()).is_none())
    }

    /// Waits until `wanted` other sites have all writes that this site has acknowledged so far, or until a time.
    /// Returns how many have them.
    ///
    /// # Errors
    /// If the tenant is no site, or a shard has no leader for `write-timeout`.
    pub async fn wait_for_sites(&self, wanted: u8, until: Instant) -> Result<usize, ExecError> {
        self.wait_for_acks(wanted, &[], until).await
    }

    /// Like [`Router::wait_for_sites`], for the peer with this id.
    ///
    /// # Errors
    /// Like [`Router::wait_for_sites`].
    pub async fn wait_for_site(&self, peer: u16, until: Instant) -> Result<(), ExecError> {
        self.wait_for_acks(1, &[peer], until).await.map(drop)
    }

    async fn wait_for_acks(&self, wanted: u8, required: &[u16], until: Instant) -> Result<usize, ExecError> {
        let writes = (0..Buckets::BITS as u8).map(|bucket| (bucket, 0)).collect();
        let (mut all, mut retries) = (Receipt { writes, ..Receipt::default() }, Retries::default());
        loop {
            let parts = self.by_shard(all.writes.iter().map(|write| (u16::from(write.0) * BUCKET_SLOTS, *write)));
            let (site, began, mut requests) = (all.site, Instant::now(), Vec::new());
            for (shard, writes) in &parts {
                let part = Receipt { site, writes: writes.clone(), peers: Vec::new() };
                requests
                    .push(async move { shard.receipt(&part, wanted, until.saturating_duration_since(began)).await });
            }
            let receipts = match timeout((until + GRACE).saturating_duration_since(began), try_join_all(requests)).await
            {
                Err(_) => return Ok(all.peers.len()),
                Ok(Err(error)) if self.has_moved(&error, &parts) && retries.pause(MOVE_TIMEOUT).await => continue,
                Ok(receipts) => receipts?,
            };
            retries.end();
            let both = |mut all: Receipt, part: Receipt| {
                all.peers.retain(|peer| part.peers.contains(peer));
                all.writes.extend(part.writes);
                all
            };
            all = receipts.into_iter().reduce(both).unwrap_or_default();
            let has_enough = all.peers.len() >= wanted.into() && required.iter().all(|peer| all.peers.contains(peer));
            if has_enough || Instant::now() >= until {
                return Ok(all.peers.len());
            }
            sleep_until(until.min(began + PAUSE)).await;
        }
    }

    /// Tells the replicas which keys the clients of another site have read. It needs no log entry.
    pub async fn merge_reads(&self, reads: &[Read<'_>]) {
        let colocation = self.colocation();
        let parts = self.by_shard(reads.iter().map(|read| (colocation.slot_of(read.1), *read)));
        let mut tasks = Vec::new();
        for (shard, reads) in &parts {
            let (outline, now_ms) = (shard.engine().known(View::outline), shard.engine().now_ms());
            let uses = Vec::from_iter(reads.iter().map(|read| outline.use_at_other_site(*read, now_ms)));
            tasks.push(async move { join(shard.engine().merge_uses(&uses), shard.send_uses(&uses)).await });
        }
        join_all(tasks).await;
    }

    /// Whether the tenant has joined other sites, and this member does not know of a complete first copy.
    #[inline]
    pub fn is_joining(&self) -> bool {
        let lacks_data = |routes: Arc<Routes>| routes.any(|shard| shard.engine().lacks_data());
        let primary = self.primary().engine();
        primary.is_site() && self.routes().map_or_else(|| primary.lacks_data(), lacks_data)
    }

    /// Answers a query of a comparison between sites.
    ///
    /// # Errors
    /// If the tenant is no site, or a shard has no leader for `write-timeout`.
    pub async fn compare(&self, query: &Query) -> Result<Answer, ExecError> {
        let (mut retries, colocation) = (Retries::default(), self.colocation());
        loop {
            let parts = match query {
                Query::Scan(at) => vec![(self.of_slot(at.slot()), Vec::new())],
                Query::Digests { segments, .. } => {
                    self.by_shard(segments.iter().map(|segment| colocation.slot_of(&segment.key)).zip(0..))
                }
            };
            match ask_each(query, &parts).await {
                Err(error) if self.has_moved(&error, &parts) && retries.pause(MOVE_TIMEOUT).await => {}
                answer => return answer,
            }
        }
    }
}

/// Sends each shard the segments with these indexes, and joins the answers.
async fn ask_each(query: &Query, parts: &[(Arc<Executor>, Vec<usize>)]) -> Result<Answer, ExecError> {
    let &Query::Digests { peer, in_detail, ref segments } = query else { return parts[0].0.compare(query).await };
    let (mut digests, mut requests) = (vec![Digest::default(); segments.len()], Vec::new());
    for (shard, indexes) in parts {
        let segments = indexes.iter().map(|index| segments[*index].clone()).collect();
        requests.push(async move { shard.compare(&Query::Digests { peer, in_detail, segments }).await });
    }
    for (answer, (_, indexes)) in try_join_all(requests).await?.into_iter().zip(parts) {
        indexes.iter().zip(answer.digests).for_each(|(index, digest)| digests[*index] = digest);
    }
    Ok(Answer { digests, ..Answer::default() })
}
