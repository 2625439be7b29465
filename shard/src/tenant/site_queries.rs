//! Answers the queries about a site that concern all its shards: whether other sites (its *peers*) have its writes, and
//! whether their data is equal. It also passes on which keys the clients of peers have read.
//!
//! Each query is divided among the shards by slot. If buckets move meanwhile, it is divided again.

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

    /// Waits until `wanted` peers have all acknowledged writes, the `required` ones among them, or until a time.
    /// Returns how many peers have them.
    async fn wait_for_acks(&self, wanted: u8, required: &[u16], until: Instant) -> Result<usize, ExecError> {
        // The first request asks for all writes so far. Its answers name the last write of each bucket, and later
        // requests repeat those. So newer writes do not prolong the wait.
        let writes = (0..Buckets::BITS as u8).map(|bucket| (bucket, 0)).collect();
        let mut receipt = Receipt { writes, ..Receipt::default() };
        let mut retries = Retries::default();

        loop {
            let with_slot = |&(bucket, revision): &(u8, u64)| (u16::from(bucket) * BUCKET_SLOTS, (bucket, revision));
            let parts = self.by_shard(receipt.writes.iter().map(with_slot));

            let began = Instant::now();
            let wait = until.saturating_duration_since(began);
            let mut requests = Vec::new();
            for (shard, writes) in &parts {
                let request = Receipt { site: receipt.site, writes: writes.clone(), peers: Vec::new() };
                requests.push(async move { shard.receipt(&request, wanted, wait).await });
            }

            let limit = (until + GRACE).saturating_duration_since(began);
            let Ok(answers) = timeout(limit, try_join_all(requests)).await else { return Ok(receipt.peers.len()) };
            receipt = match answers {
                Ok(receipts) => receipts.into_iter().reduce(join_receipts).unwrap_or_default(),
                Err(error) if self.has_moved(&error, &parts) && retries.pause(MOVE_TIMEOUT).await => continue,
                Err(error) => return Err(error),
            };
            retries.end();

            let peers = &receipt.peers;
            let has_enough = peers.len() >= wanted.into() && required.iter().all(|peer| peers.contains(peer));
            if has_enough || Instant::now() >= until {
                return Ok(peers.len());
            }
            sleep_until(until.min(began + PAUSE)).await;
        }
    }

    /// Tells the replicas which keys the clients of another site have read, so that eviction counts those uses. It
    /// needs no log entry.
    pub async fn merge_reads(&self, reads: &[Read<'_>]) {
        let colocation = self.colocation();
        let parts = self.by_shard(reads.iter().map(|&read| {
            let (_db, key, _count) = read;
            (colocation.slot_of(key), read)
        }));

        let mut merges = Vec::new();
        for (shard, reads) in &parts {
            let outline = shard.engine().known(View::outline);
            let now_ms = shard.engine().now_ms();
            let uses = Vec::from_iter(reads.iter().map(|read| outline.use_at_other_site(*read, now_ms)));

            // This member's replica gets them directly, and the others by a message.
            merges.push(async move { join(shard.engine().merge_uses(&uses), shard.send_uses(&uses)).await });
        }
        join_all(merges).await;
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
        let colocation = self.colocation();
        let mut retries = Retries::default();
        loop {
            // A scan continues in one shard. For digests, each shard gets the indexes of its segments.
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

/// The receipt for the writes of both. Only a peer that has acknowledged both counts.
fn join_receipts(mut joined: Receipt, other: Receipt) -> Receipt {
    joined.peers.retain(|peer| other.peers.contains(peer));
    joined.writes.extend(other.writes);
    joined
}

/// Sends each shard the segments with these indexes, and joins the answers.
async fn ask_each(query: &Query, parts: &[(Arc<Executor>, Vec<usize>)]) -> Result<Answer, ExecError> {
    let &Query::Digests { peer, in_detail, ref segments } = query else {
        let (only_shard, _) = &parts[0];
        return only_shard.compare(query).await;
    };

    let mut requests = Vec::new();
    for (shard, indexes) in parts {
        let segments = indexes.iter().map(|index| segments[*index].clone()).collect();
        requests.push(async move { shard.compare(&Query::Digests { peer, in_detail, segments }).await });
    }
    let answers = try_join_all(requests).await?;

    // The digests return to the order of the segments.
    let mut digests = vec![Digest::default(); segments.len()];
    for (answer, (_, indexes)) in answers.into_iter().zip(parts) {
        for (index, digest) in indexes.iter().zip(answer.digests) {
            digests[*index] = digest;
        }
    }
    Ok(Answer { digests, ..Answer::default() })
}
