//! Questions about a site that concern all its shards. They follow the buckets while the tenant reshards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_keyspace::Buckets;
use quorate_keyspace::base::buckets::BUCKET_SLOTS;
use quorate_keyspace::sites::compare::{Answer, Digest, Query};
use tokio::time::{Instant, sleep_until, timeout};

use super::router::{Retries, Router};
use crate::shard::executor::{ExecError, Executor, Receipt};

/// How long a request follows buckets that move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leaders may take to answer after a wait has ended.
const GRACE: Duration = Duration::from_millis(500);
/// The pause while each shard has enough peers, but not the same ones.
const PAUSE: Duration = Duration::from_millis(20);

impl Router {
    /// Groups things by the shards that own their slots.
    fn by_shard<T>(&self, things: impl Iterator<Item = (u16, T)>) -> Vec<(Arc<Executor>, Vec<T>)> {
        let (routes, mut parts) = (self.routes(), BTreeMap::new());
        for (slot, thing) in things {
            let shard = routes.as_ref().map_or(self.primary(), |routes| routes.of_slot(slot));
            parts.entry(shard.group().id()).or_insert_with(|| (shard.clone(), Vec::new())).1.push(thing);
        }
        parts.into_values().collect()
    }

    /// Whether a request has failed only because buckets have left one of these shards.
    fn has_moved<T>(&self, error: &ExecError, parts: &[(Arc<Executor>, T)]) -> bool {
        *error == ExecError::MOVED || parts.iter().any(|(shard, _)| self.group(shard.group().id()).is_none())
    }

    /// Waits until `wanted` other sites have all writes that this site has acknowledged so far, or until a time. Returns
    /// how many have them.
    ///
    /// # Errors
    /// If the tenant is no site, or a shard has no leader for `write-timeout`.
    pub async fn wait_for_sites(&self, wanted: u8, until: Instant) -> Result<usize, ExecError> {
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
            if all.peers.len() >= wanted.into() || Instant::now() >= until {
                return Ok(all.peers.len());
            }
            sleep_until(until.min(began + PAUSE)).await;
        }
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
