//! One request of a comparison with one peer: it scans keys, and then checks the segments that have differed again.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use futures_util::future::try_join;
use quorate_keyspace::sites::Site;
use quorate_keyspace::sites::compare::{Answer, BATCH_WEIGHT, Digest, Position, Query, Segment};
use tokio::time::sleep;

use super::suspect::{Digests, Suspect, Verdict};
use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::Peer;

/// A request stops scanning when the segments to check again have this weight.
const SUSPECTS_WEIGHT: u64 = 4 * BATCH_WEIGHT;
/// The pause before each comparison of the segments that have differed. Writes may still be on their way, and only
/// another request shows that they have reached the other site.
const RECHECK_PAUSE: Duration = Duration::from_millis(250);
/// How long the sites may take to catch up once.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// How much a digest says about the cells of its segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    /// The sum of their hashes.
    Sum,
    /// The hash of each.
    EachCell,
}

/// The problem of each key that differs, by its database and its name.
type Problems = BTreeMap<(u16, Vec<u8>), String>;

/// The state of one request.
pub(super) struct Comparison<'a> {
    links: &'a Links,
    connection: Peer,
    own: &'a Site,
    peer: &'a Site,
    /// The number of compared keys.
    pub(super) keys: u64,
    /// The segments whose first digests have differed.
    differing: Vec<Segment>,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(links: &'a Links, connection: Peer, own: &'a Site, peer: &'a Site) -> Self {
        Self { links, connection, own, peer, keys: 0, differing: Vec::new() }
    }

    /// Compares the next keys of this site once. Returns the next position of the scan.
    pub(super) async fn scan_own(&mut self, position: Position) -> Result<Option<Position>> {
        let Answer { next, segments, .. } = self.links.router.compare(&Query::Scan(position)).await?;
        self.compare_once(segments).await?;
        Ok(next)
    }

    /// Compares those of the peer's next keys that are missing here. Returns the next position of the scan.
    pub(super) async fn scan_peer(&mut self, position: Position) -> Result<Option<Position>> {
        let Answer { next, mut segments, .. } = self.connection.compare(self.peer.id, &Query::Scan(position)).await?;
        // One segment is enough to name a key that is missing here.
        segments.retain(Segment::is_first);

        // The digest of an empty segment only says whether its key exists.
        let emptied = segments.iter().map(Segment::emptied).collect();
        let query = Query::Digests { peer: self.peer.id, in_detail: false, segments: emptied };
        let mut own_digests = self.links.router.compare(&query).await?.digests.into_iter();
        segments.retain(|_| own_digests.next().is_some_and(|digest| !digest.exists));

        self.compare_once(segments).await?;
        Ok(next)
    }

    /// Returns whether the request should stop scanning, because its recheck has enough work.
    pub(super) fn has_enough_suspects(&self) -> bool {
        count_up_to_weight(&self.differing, SUSPECTS_WEIGHT) < self.differing.len()
    }

    /// Compares segments by their sums, and keeps those that differ for the recheck.
    async fn compare_once(&mut self, segments: Vec<Segment>) -> Result<()> {
        self.keys += segments.iter().filter(|segment| segment.is_first()).count() as u64;
        let all_digests = self.digests(&segments, Detail::Sum).await?;
        for (segment, Digests { own, peer }) in segments.into_iter().zip(all_digests) {
            if own.hashes != peer.hashes || own.is_damaged || peer.is_damaged {
                self.differing.push(segment);
            }
        }
        Ok(())
    }

    /// Compares the segments that have differed until each has a verdict. Returns the keys that really differ.
    pub(super) async fn recheck(&mut self) -> Result<Problems> {
        // The two lists have the same order.
        let mut segments = take(&mut self.differing);
        let first_digests = self.digests(&segments, Detail::EachCell).await?;
        let mut suspects = Vec::from_iter(first_digests.iter().map(Suspect::new));

        let mut problems = Problems::new();
        while !segments.is_empty() {
            sleep(RECHECK_PAUSE).await;
            let all_digests = self.digests(&segments, Detail::EachCell).await?;

            let undecided = take(&mut segments).into_iter().zip(take(&mut suspects));
            for ((segment, mut suspect), digests) in undecided.zip(all_digests) {
                if let Some(site) = self.site_where(&digests, |digest| digest.is_damaged) {
                    problems.insert((segment.db, segment.key), format!("is damaged at {site}"));
                    continue;
                }

                match suspect.judge(&digests) {
                    Verdict::Equal => {}
                    Verdict::Different => {
                        let lacking_site = self.site_where(&digests, |digest| !digest.exists);
                        let problem = lacking_site.map_or("differs".into(), |site| format!("is missing at {site}"));
                        problems.insert((segment.db, segment.key), problem);
                    }
                    Verdict::Undecided if suspect.waits_since.elapsed() > CATCH_UP_TIMEOUT => {
                        return Err(Error::Temporary(format!(
                            "this site and {} do not catch up with each other: see 'quorate site status'",
                            self.peer.name
                        )));
                    }
                    Verdict::Undecided => {
                        segments.push(segment);
                        suspects.push(suspect);
                    }
                }
            }
        }
        Ok(problems)
    }

    /// Returns the name of the site whose digest passes a test. If both do, that is this site.
    fn site_where(&self, digests: &Digests, test: fn(&Digest) -> bool) -> Option<&'a str> {
        if test(&digests.own) {
            Some(&self.own.name)
        } else if test(&digests.peer) {
            Some(&self.peer.name)
        } else {
            None
        }
    }

    /// Asks both sites for the digests of segments, in batches.
    async fn digests(&mut self, mut segments: &[Segment], detail: Detail) -> Result<Vec<Digests>> {
        let router = &self.links.router;
        let in_detail = detail == Detail::EachCell;
        let mut all = Vec::new();
        while !segments.is_empty() {
            let (batch, rest) = segments.split_at(count_up_to_weight(segments, BATCH_WEIGHT));
            segments = rest;

            // Each query names the other site of the comparison.
            let own_query = Query::Digests { peer: self.peer.id, in_detail, segments: batch.to_vec() };
            let peer_query = Query::Digests { peer: self.own.id, in_detail, segments: batch.to_vec() };
            let ask_own = async { Ok(router.compare(&own_query).await?) };
            let (own, peer) = try_join(ask_own, self.connection.compare(self.peer.id, &peer_query)).await?;

            if peer.digests.len() != batch.len() {
                return Err(Error::Fatal(format!("the site {} returns too few digests", self.peer.name)));
            }
            all.extend(own.digests.into_iter().zip(peer.digests).map(|(own, peer)| Digests { own, peer }));
        }
        Ok(all)
    }
}

/// Returns how many of the first segments it takes to reach a weight, or the number of all if they weigh less.
fn count_up_to_weight(segments: &[Segment], weight: u64) -> usize {
    let mut weight_left = weight;
    let mut count = 0;
    while weight_left > 0 && count < segments.len() {
        weight_left = weight_left.saturating_sub(segments[count].weight);
        count += 1;
    }
    count
}
