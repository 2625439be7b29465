//! Sites: tenants of several clusters that all accept writes, and converge by CRDTs.
//!
//! Handlers work on the ordinary databases. Hidden *shadow* databases hold each key's *cells*, which are both the CRDT
//! state and the backlog. Invariant: a key's visible value is a function of its cells ([`View::check_shadow`]).
//!
//! | to | use |
//! |---|---|
//! | create, join, change or leave sites | propose [`Step::encode`], and decode the [`Reply`] |
//! | send changes to a peer | [`View::probe`], then [`View::round`]; the peer proposes [`Step::Merge`] for each page |
//! | collect tombstones, and expire keys | ordinary expire units: [`Keyspace::due`](crate::Keyspace::due) finds both |
//! | compare keys with a peer | [`View::compare`] |
//! | report the state | [`View::sites`], [`View::site_counts`], [`View::backlog`] |
//!
//! A site's revisions must never go back. So a round may use only a view whose entries a majority has synced, and a
//! restored tenant has no sites ([`View::without_sites`]).

mod bookmarks;
mod changes;
mod check;
pub mod compare;
mod estimate;
mod membership;
pub(crate) mod page;
mod progress;
pub mod reads;
mod round;
mod step;
#[cfg(test)]
mod tests;

pub use self::bookmarks::{Bookmarks, Receipt};
pub use self::check::Contents;
pub use self::estimate::Growth;
pub use self::page::{CellAddress, Destination, PAGE_BYTES, needs_sync};
pub use self::progress::Progress;
pub use self::round::{Page, Round};
pub(crate) use self::step::SITE;
pub use self::step::{MAX_SITES, Reply, Step};
pub use crate::state::sites::peers::{Cursor, Site, Sites};
pub use crate::types::cells::Kind;

use crate::state::db::Slots;
use crate::state::view::View;
use crate::types::cells::Cell;
use crate::types::string::commands::hyperloglog;

/// Figures of a site, for its status and for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Keys with a shadow, including deleted ones that wait for collection.
    pub shadows: u64,
    /// The estimated memory of the shadows.
    pub shadow_bytes: u64,
    /// Cancelled cells that wait for collection.
    pub tombstones: u64,
    /// Concurrent writes to one element, or of different types to one key, that merges have found since the site began.
    pub conflicts: u64,
    /// Whether the first site still records the keys that it had before ([`Step::Record`]).
    pub is_recording: bool,
}

impl View {
    /// The state of this site, if the tenant has sites.
    pub fn sites(&self) -> Option<&Sites> {
        self.sites.as_deref()
    }

    /// The state of this site in a word, for operators.
    pub fn site_state(&self) -> &'static str {
        match self.sites() {
            Some(sites) if sites.is_removed() => "removed",
            Some(sites) if sites.is_paused() => "leaving",
            Some(sites) if sites.is_rolled_back(sites.own()) => "rolled-back",
            Some(sites) if sites.is_joining() => "joining",
            _ if self.shadow_state.unrecorded.is_some() => "recording",
            _ => "active",
        }
    }

    /// The figures of this shard.
    pub fn site_counts(&self) -> Counts {
        Counts {
            shadows: self.shadows.iter().map(Slots::len).sum(),
            shadow_bytes: self.shadows.iter().map(Slots::footprint).sum(),
            tombstones: self.sites().map_or(0, |sites| self.shadow_state.tombstones(sites.buckets)),
            conflicts: self.shadow_state.conflicts,
            is_recording: self.shadow_state.unrecorded.is_some(),
        }
    }

    /// No cell has changed after this revision. A sender starts a round when it exceeds the revision of the last one.
    pub fn cells_changed_at(&self) -> u64 {
        self.shadow_state.changed_at
    }

    /// No cell in the bucket with this number has changed after this revision. An outline does not know it.
    pub fn bucket_changed_at(&self, bucket: usize) -> u64 {
        self.shadows.iter().map(|shadows| shadows.bucket_changed_at(bucket)).max().unwrap_or(0)
    }

    /// This site has written no key of a bucket after this revision. Merges do not count, because peers acknowledge
    /// them late.
    pub fn bucket_written_at(&self, bucket: u8) -> u64 {
        self.shadows.iter().map(|slots| slots.written_at(bucket.into())).max().unwrap_or(0)
    }

    /// The peers that have acknowledged each of these buckets up to its revision.
    pub fn peers_with(&self, writes: &[(u8, u64)]) -> Vec<u16> {
        let Some(sites) = self.sites() else { return Vec::new() };
        let has_all = |peer: &u16| {
            sites.cursors(*peer).is_some_and(|of| writes.iter().all(|(bucket, at)| of[usize::from(*bucket)].ack >= *at))
        };
        sites.sound_peers().map(|peer| peer.id).filter(has_all).collect()
    }

    /// The state without sites and shadows, for a new group: a restored or a recovered one.
    #[must_use]
    pub fn without_sites(mut self) -> Self {
        // Otherwise this shard alone could still become a site.
        self.discard_whole_lock(SITE);
        self.outgoing_shadows.clear();
        self.held = Default::default();
        Self { sites: None, shadows: Vec::new(), shadow_state: Default::default(), ..self }
    }
}

/// The bytes of the visible element that a cell defines. `None` for a tombstone. The cell must omit nothing.
pub(crate) fn value_of(kind: Kind, cell: &Cell) -> Option<Vec<u8>> {
    if kind == Kind::String
        && cell.writes().count() > 1
        && let Some(union) = hyperloglog::union(cell.writes())
    {
        return Some(union);
    }
    cell.sum(kind).or_else(|| cell.latest().map(<[u8]>::to_vec))
}
