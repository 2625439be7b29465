//! Compares this site with each peer, while all accept writes.
//!
//! It scans this site's keys, and then the peer's for those that are missing here. A cell that only one site has is
//! usually on its way. After the sites have caught up with each other, the second has that cell or a newer one. After
//! they have caught up again, the first has the newer one too. So a cell that still is only at the first site is a real
//! difference, however busy its key is.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use futures_util::future::try_join;
use quorate_keyspace::sites::compare::{Answer, BATCH_WEIGHT, Digest, Position, Query, Segment};
use quorate_keyspace::sites::{Site, Sites};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::Peer;

/// A request stops scanning after this time, or when the segments to check again have this weight.
const SCAN_FOR: Duration = Duration::from_secs(5);
const SUSPECTS_WEIGHT: u64 = 4 * BATCH_WEIGHT;
/// The pause before each comparison of the segments that have differed. Writes may still be on their way, and only
/// another request shows that they have reached the other site.
const RECHECK_PAUSE: Duration = Duration::from_millis(250);
/// How long the sites may take to catch up once.
const CATCH_UP: Duration = Duration::from_secs(30);
/// A report names at most this many keys, each with at most this many bytes.
const NAMED_KEYS: usize = 1000;
const NAMED_BYTES: usize = 256;

/// How far a comparison has come. It starts with the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cursor {
    /// The peers with lower ids are done.
    peer: u16,
    /// Whether the scan of this site is done.
    at_peer: bool,
    db: u16,
    scan: u64,
}

/// The result of a part of a comparison.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// Where to continue; null at the end.
    pub next: Option<Cursor>,
    /// The peer that this part has compared.
    pub peer: String,
    /// The number of compared keys.
    pub keys: u64,
    /// The number of those that differ.
    pub different: u64,
    /// The first of these.
    pub examples: Vec<DifferentKey>,
}

impl Report {
    /// Adds the next part for the same peer.
    pub fn add(&mut self, part: Self) {
        (self.keys, self.different) = (self.keys + part.keys, self.different + part.different);
        self.examples.extend(part.examples);
        self.examples.truncate(NAMED_KEYS);
    }
}

/// A key that differs between two sites.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DifferentKey {
    /// Its database.
    pub db: u16,
    /// Its name, with escapes for bytes that are not printable.
    pub key: String,
    /// `differs`, `is missing at SITE` or `is damaged at SITE`.
    pub problem: String,
}

impl Links {
    /// Compares keys with one peer for some seconds. A request that has failed may be repeated.
    ///
    /// # Errors
    /// If the tenant has no peer, or that is unreachable or does not catch up.
    pub async fn verify_site(&self, mut at: Cursor) -> Result<Report> {
        let alone = "the tenant is not a site, or has no peer to compare with: see 'quorate site status'";
        let sites = self.sites().filter(|sites| sites.peers().next().is_some()).ok_or(Error::Fatal(alone.into()))?;
        let removed = || Error::Fatal("a site was removed during the comparison: start it again".into());
        let other = sites.peers().find(|site| at == Cursor::default() || site.id == at.peer).ok_or_else(removed)?;
        let own = sites.get(sites.own()).ok_or_else(removed)?;
        let peer = self.open_peer(&sites, other).await?;
        let mut comparison = Comparison { links: self, peer, sites: [own, other], keys: 0, suspects: Vec::new() };
        let began = Instant::now();
        let next = loop {
            at = match comparison.scan(at).await? {
                Some(Position { db, cursor }) => Cursor { peer: other.id, db, scan: cursor, ..at },
                None if !at.at_peer => Cursor { peer: other.id, at_peer: true, ..Cursor::default() },
                None => {
                    let next = sites.peers().find(|site| site.id > other.id);
                    break next.map(|site| Cursor { peer: site.id, ..Cursor::default() });
                }
            };
            if began.elapsed() > SCAN_FOR || fitting(&comparison.suspects, SUSPECTS_WEIGHT) < comparison.suspects.len()
            {
                break Some(at);
            }
        };
        let found = comparison.recheck().await?;
        let different = found.len() as u64;
        let examples = found.into_iter().take(NAMED_KEYS).map(|((db, key), problem)| {
            let rest = if key.len() > NAMED_BYTES { "..." } else { "" };
            DifferentKey { db, key: format!("{}{rest}", key[..key.len().min(NAMED_BYTES)].escape_ascii()), problem }
        });
        Ok(Report { next, peer: other.name.clone(), keys: comparison.keys, different, examples: examples.collect() })
    }

    /// Connects to the first member of a peer that answers a query.
    async fn open_peer(&self, sites: &Sites, other: &Site) -> Result<Peer> {
        let (credentials, mut why) = (self.site_credentials().await?, "it has no address".to_owned());
        let nothing = Query::Digests { peer: sites.own(), in_detail: false, segments: Vec::new() };
        for address in &other.addresses {
            let attempt = async {
                let mut peer = Peer::open(address, &credentials, sites.token()).await?;
                peer.compare(other.id, &nothing).await.map(|_| peer)
            };
            match attempt.await {
                Ok(peer) => return Ok(peer),
                Err(error) => why = error.to_string(),
            }
        }
        Err(Error::Temporary(format!("cannot compare with the site {}: {why}", other.name)))
    }
}

/// How many of the first segments reach a weight.
fn fitting(segments: &[Segment], mut weight: u64) -> usize {
    let has_room = |segment: &&Segment| {
        let before = weight;
        weight = weight.saturating_sub(segment.weight);
        before > 0
    };
    segments.iter().take_while(has_room).count()
}

struct Comparison<'a> {
    links: &'a Links,
    peer: Peer,
    /// This site and the peer. All pairs have this order.
    sites: [&'a Site; 2],
    keys: u64,
    /// The segments whose first digests have differed.
    suspects: Vec<Segment>,
}

impl Comparison<'_> {
    /// Compares the next keys of one site once.
    async fn scan(&mut self, at: Cursor) -> Result<Option<Position>> {
        let (router, peer) = (&self.links.router, self.sites[1].id);
        let query = Query::Scan(Position { db: at.db, cursor: at.scan });
        let Answer { next, mut segments, .. } =
            if at.at_peer { self.peer.compare(peer, &query).await? } else { router.compare(&query).await? };
        if at.at_peer {
            // One segment is enough to name a key that is missing here.
            segments.retain(Segment::is_first);
            let query =
                Query::Digests { peer, in_detail: false, segments: segments.iter().map(Segment::emptied).collect() };
            let mut own = router.compare(&query).await?.digests.into_iter();
            segments.retain(|_| own.next().is_some_and(|digest| !digest.exists));
        }
        self.keys += segments.iter().filter(|segment| segment.is_first()).count() as u64;
        for ([own, other], segment) in self.digests(&segments, false).await?.into_iter().zip(segments) {
            if own.hashes != other.hashes || own.is_damaged || other.is_damaged {
                self.suspects.push(segment);
            }
        }
        Ok(next)
    }

    async fn digests(&mut self, mut rest: &[Segment], in_detail: bool) -> Result<Vec<[Digest; 2]>> {
        let (router, [own, other], mut all) = (&self.links.router, self.sites.map(|site| site.id), Vec::new());
        while !rest.is_empty() {
            let batch;
            (batch, rest) = rest.split_at(fitting(rest, BATCH_WEIGHT));
            let [here, there] = [other, own].map(|peer| Query::Digests { peer, in_detail, segments: batch.to_vec() });
            let here = async { Ok(router.compare(&here).await?) };
            let (here, there) = try_join(here, self.peer.compare(other, &there)).await?;
            if there.digests.len() != batch.len() {
                return Err(Error::Fatal(format!("the site {} returns too few digests", self.sites[1].name)));
            }
            all.extend(here.digests.into_iter().zip(there.digests).map(<[_; 2]>::from));
        }
        Ok(all)
    }

    /// Decides about all suspects. Returns the keys that differ, each with its problem.
    async fn recheck(&mut self) -> Result<BTreeMap<(u16, Vec<u8>), String>> {
        let (mut segments, mut found) = (take(&mut self.suspects), BTreeMap::new());
        let mut suspects = Vec::from_iter(self.digests(&segments, true).await?.iter().map(Suspect::new));
        while !segments.is_empty() {
            sleep(RECHECK_PAUSE).await;
            let digests = self.digests(&segments, true).await?;
            for ((segment, mut suspect), pair) in take(&mut segments).into_iter().zip(take(&mut suspects)).zip(digests)
            {
                let site_that = |is: fn(&Digest) -> bool| pair.iter().position(is).map(|at| &self.sites[at].name);
                let problem = match (site_that(|digest| digest.is_damaged), suspect.is_different(&pair)) {
                    (Some(site), _) => format!("is damaged at {site}"),
                    (None, Some(false)) => continue,
                    (None, Some(true)) => site_that(|digest| !digest.exists)
                        .map_or("differs".into(), |site| format!("is missing at {site}")),
                    (None, None) if suspect.since.elapsed() > CATCH_UP => {
                        return Err(Error::Temporary(format!(
                            "this site and {} do not catch up with each other: see 'quorate site status'",
                            self.sites[1].name
                        )));
                    }
                    (None, None) => {
                        segments.push(segment);
                        suspects.push(suspect);
                        continue;
                    }
                };
                found.insert((segment.db, segment.key), problem);
            }
        }
        Ok(found)
    }
}

/// What is known about a segment that may differ.
struct Suspect {
    /// The hashes that only one site has had in all digests so far, each with that site.
    lone: BTreeSet<(usize, u64)>,
    /// The revisions that the sites must receive from each other next, and since when.
    revisions: [u64; 2],
    since: Instant,
    catch_ups: usize,
}

impl Suspect {
    fn new(pair: &[Digest; 2]) -> Self {
        let mut lone = BTreeSet::new();
        for at in (0..2).filter(|at| !pair[1 - at].is_partial) {
            let hashes = pair[at].hashes.iter().filter(|hash| pair[1 - at].hashes.binary_search(hash).is_err());
            lone.extend(hashes.map(|hash| (at, *hash)));
        }
        Self { lone, revisions: pair.each_ref().map(|digest| digest.revision), since: Instant::now(), catch_ups: 0 }
    }

    /// Takes later digests. `None` until they decide.
    fn is_different(&mut self, pair: &[Digest; 2]) -> Option<bool> {
        let now = Self::new(pair);
        self.lone.retain(|hash| now.lone.contains(hash));
        if pair[0].received >= self.revisions[1] && pair[1].received >= self.revisions[0] {
            (self.revisions, self.since, self.catch_ups) = (now.revisions, now.since, self.catch_ups + 1);
        }
        if self.lone.is_empty() { Some(false) } else { (self.catch_ups >= 2).then_some(true) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cell_that_outlasts_two_exchanges_is_a_difference() {
        // The hashes at both sites in three digests, how far the sites lag, and the verdict.
        let cases: [([[&[u64]; 2]; 3], u64, _); 4] = [
            ([[&[1], &[2]], [&[3], &[4]], [&[5], &[6]]], 1, Some(false)),
            ([[&[1], &[]], [&[1], &[]], [&[], &[]]], 1, Some(false)),
            ([[&[1, 9], &[2]], [&[3, 9], &[4]], [&[5, 9], &[6]]], 1, Some(true)),
            ([[&[1], &[]]; 3], 2, None),
        ];
        for (hashes, lag, verdict) in cases {
            let pair = |nth: usize| {
                let (revision, received) = (10 + nth as u64, 10 + nth as u64 - lag);
                hashes[nth].map(|hashes| Digest { revision, received, hashes: hashes.to_vec(), ..Digest::default() })
            };
            let mut suspect = Suspect::new(&pair(0));
            assert_eq!((1..3).find_map(|nth| suspect.is_different(&pair(nth))), verdict, "{hashes:?}");
        }
    }
}
