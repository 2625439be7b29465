//! What a sender knows about a peer: its shards, and where the next round starts.

use super::page::Version;
use crate::base::buckets::Buckets;
use crate::base::error::Corrupt;
use crate::base::level::Level;
use crate::base::wire::Reader;
use crate::state::sites::peers::{BUCKETS, Sites, indexes, put_runs, read_runs};

/// Some shards of a peer, and for each of their buckets the revision of the sender up to which the peer has all
/// changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The buckets of each shard. Invariant: the sets are disjoint, and none is empty.
    pub(super) shards: Vec<Buckets>,
    pub(super) revisions: [u64; BUCKETS],
    /// The version of pages that all these shards merge.
    pub(super) version: Version,
}

impl Default for Progress {
    fn default() -> Self {
        Self::of(0, [0; BUCKETS])
    }
}

impl Progress {
    /// The progress of one shard.
    pub(crate) fn of(buckets: Buckets, revisions: [u64; BUCKETS]) -> Self {
        Self { shards: Vec::from_iter((buckets != 0).then_some(buckets)), revisions, version: Version::One }
    }

    pub(crate) fn with_version(self, version: Version) -> Self {
        Self { version, ..self }
    }

    /// Whether both sites use the pages of [`level::SITES_V2`](crate::level::SITES_V2), or newer ones.
    pub fn is_v2(&self) -> bool {
        self.version >= Version::Two
    }

    /// Whether a sender at this level has newer pages than the sites have agreed on. Another probe would offer them.
    pub fn may_upgrade(&self, level: Level) -> bool {
        self.version < Version::at(level)
    }

    /// Whether the peer has lost changes that it has acknowledged. `sites` must be older than the reply to the probe.
    pub fn is_behind_acks(&self, sites: &Sites, peer: u16) -> bool {
        let cursors = sites.cursors(peer);
        cursors.is_some_and(|of| indexes(self.buckets() & sites.buckets).any(|at| self.revisions[at] < of[at].ack))
    }

    /// Whether the peer has changes of these buckets beyond a revision. If that is the present one, this site has lost
    /// them.
    pub fn is_beyond(&self, buckets: Buckets, revision: u64) -> bool {
        indexes(self.buckets() & buckets).any(|bucket| self.revisions[bucket] > revision)
    }

    /// The buckets of all its shards.
    pub fn buckets(&self) -> Buckets {
        self.shards.iter().fold(0, |all, shard| all | shard)
    }

    /// The lowest revision.
    pub fn revision(&self) -> u64 {
        indexes(self.buckets()).map(|bucket| self.revisions[bucket]).min().unwrap_or(0)
    }

    /// Adds other shards. They replace those with which they share a bucket, because that has moved meanwhile.
    pub fn add(&mut self, other: &Self) {
        let buckets = other.buckets();
        if buckets != 0 {
            self.version = if self.shards.is_empty() { other.version } else { self.version.min(other.version) };
        }
        self.shards.retain(|shard| shard & buckets == 0);
        self.shards.extend(&other.shards);
        indexes(buckets).for_each(|bucket| self.revisions[bucket] = other.revisions[bucket]);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_runs(&self.revisions.map(|revision| [revision]), &mut out);
        out.extend(self.shards.iter().flat_map(|shard| shard.to_le_bytes()));
        out.extend(self.is_v2().then_some(self.version as u8));
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("cursors", bytes);
        let (revisions, mut progress) = (read_runs(&mut reader)?.map(|[revision]| revision), Self::default());
        while reader.left() > 1 {
            progress.add(&Self::of(reader.u128_le()?, revisions));
        }
        let version = if reader.left() == 0 { Version::One } else { Version::up_to(reader.u8()?.into()) };
        Ok(progress.with_version(version))
    }
}
