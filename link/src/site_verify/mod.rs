//! Compares this site with each peer, while all accept writes.
//!
//! It scans this site's keys, and then the peer's for those that are missing here. A key consists of *segments*, each a
//! range of its cells, and the sites compare a *digest* of each segment (`comparison.rs`). Where the digests differ,
//! `suspect.rs` tells a change that is still on its way from a real difference.

mod comparison;
mod suspect;

use std::time::Duration;

use quorate_keyspace::sites::compare::{Position, Query};
use quorate_keyspace::sites::{Site, Sites};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::comparison::Comparison;
use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::Peer;

/// A request stops scanning after this time.
const SCAN_FOR: Duration = Duration::from_secs(5);
/// A report names at most this many keys, each with at most this many bytes.
const NAMED_KEYS: usize = 1000;
const NAMED_BYTES: usize = 256;

/// How far a comparison has come. It starts with the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cursor {
    /// The peers with lower ids are done.
    peer: u16,
    /// Whether the scan of this site is done, and that of the peer runs.
    at_peer: bool,
    /// The position of that scan.
    db: u16,
    scan: u64,
}

impl Cursor {
    /// Returns where to continue after a scan step for `peer`, which has returned the position `next`.
    fn advance(self, next: Option<Position>, peer: &Site, sites: &Sites) -> Continuation {
        match next {
            Some(Position { db, cursor }) => Continuation::SamePeer(Self { peer: peer.id, db, scan: cursor, ..self }),
            None if !self.at_peer => Continuation::SamePeer(Self { peer: peer.id, at_peer: true, ..Self::default() }),
            None => {
                let next_peer = sites.peers().find(|site| site.id > peer.id);
                Continuation::PeerDone(next_peer.map(|site| Self { peer: site.id, ..Self::default() }))
            }
        }
    }
}

/// Where a comparison continues after a scan step.
enum Continuation {
    SamePeer(Cursor),
    /// Both scans for this peer are complete. The cursor begins the next peer, if there is one.
    PeerDone(Option<Cursor>),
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
    /// The number of keys that differ.
    pub different: u64,
    /// The first keys that differ.
    pub examples: Vec<DifferentKey>,
}

impl Report {
    /// Adds the next part for the same peer.
    pub fn add(&mut self, part: Self) {
        self.keys += part.keys;
        self.different += part.different;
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

impl DifferentKey {
    fn new(db: u16, key: &[u8], problem: String) -> Self {
        let start = key[..key.len().min(NAMED_BYTES)].escape_ascii();
        let ellipsis = if key.len() > NAMED_BYTES { "..." } else { "" };
        Self { db, key: format!("{start}{ellipsis}"), problem }
    }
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

        let connection = self.open_peer(&sites, other).await?;
        let mut comparison = Comparison::new(self, connection, own, other);
        let began = Instant::now();
        let next = loop {
            let position = Position { db: at.db, cursor: at.scan };
            let next_position =
                if at.at_peer { comparison.scan_peer(position).await? } else { comparison.scan_own(position).await? };
            match at.advance(next_position, other, &sites) {
                Continuation::SamePeer(cursor) => at = cursor,
                Continuation::PeerDone(cursor) => break cursor,
            }

            if began.elapsed() > SCAN_FOR || comparison.has_enough_suspects() {
                break Some(at);
            }
        };

        let problems = comparison.recheck().await?;
        let different = problems.len() as u64;
        let examples =
            problems.into_iter().take(NAMED_KEYS).map(|((db, key), problem)| DifferentKey::new(db, &key, problem));
        Ok(Report { next, peer: other.name.clone(), keys: comparison.keys, different, examples: examples.collect() })
    }

    /// Connects to the first member of a peer that answers a query.
    async fn open_peer(&self, sites: &Sites, other: &Site) -> Result<Peer> {
        let credentials = self.site_credentials().await?;
        let empty_query = Query::Digests { peer: sites.own(), in_detail: false, segments: Vec::new() };

        let mut why = "it has no address".to_owned();
        for address in &other.addresses {
            let attempt = async {
                let mut peer = Peer::open(address, &credentials, sites.token()).await?;
                peer.compare(other.id, &empty_query).await.map(|_| peer)
            };
            match attempt.await {
                Ok(peer) => return Ok(peer),
                Err(error) => why = error.to_string(),
            }
        }
        Err(Error::Temporary(format!("cannot compare with the site {}: {why}", other.name)))
    }
}
