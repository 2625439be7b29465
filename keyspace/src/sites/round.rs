//! Rounds: the cells that have changed since a peer's cursors, all from one view, as pages.
//!
//! A round skips unchanged buckets, slots and parts by their revisions, so its work depends on the changes and not on
//! the number of keys. Only the first round after a restart can visit all keys, because loaded parts count as changed.

use std::mem::take;

use bytes::Bytes;

use super::bookmarks::{Bookmark, Bookmarks, Receipt};
use super::changes::Changes;
use super::page::{END, Head, PAGE_BYTES, Version};
use super::progress::Progress;
use crate::base::buckets::Buckets;
use crate::base::mutant;
use crate::flash::store::WINDOW;
use crate::item::Item;
use crate::state::prefetch::Prefetch;
use crate::state::sites::held::PartId;
use crate::state::sites::peers::{BUCKETS, Sites, indexes};
use crate::state::view::View;
use crate::trie::Keyed;

/// A page holds this many cells of a huge removal. The peer's other writes wait while it merges them.
const REMOVED_CELLS: usize = 512;

/// A page for `SITE MERGE`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Page {
    /// Its bytes.
    pub bytes: Bytes,
    /// It completes a bucket that has earlier pages in this round. Send it only after the peer has accepted all of
    /// those.
    pub must_wait: bool,
    /// How many of the bytes are keys and cells.
    pub changed_bytes: usize,
    /// It is one of many that cost the peer much time for their size. Keep few of them in flight.
    pub is_heavy: bool,
    /// For [`Bookmarks`].
    pub receipt: Receipt,
}

/// The pages of a round: at least one for each shard of the peer that it covers. It holds its view, and encodes each
/// page on demand.
pub struct Round {
    view: View,
    peer: u16,
    since: Progress,
    page_bytes: usize,
    /// The buckets that it covers, those that it has yet to encode, and the encoded ones that no page has completed
    /// yet.
    covered: Buckets,
    left: Buckets,
    finished: Buckets,
    /// Whether one of these has earlier pages.
    has_parts: bool,
    /// The changed shadows of the next bucket with their databases, once they are known, and how many were sent.
    keys: Option<Vec<(u16, Item)>>,
    sent_keys: usize,
    /// The key within which the last page has ended.
    open: Option<Changes>,
    /// The part that precedes the first key of the page that is being filled.
    follows: Option<PartId>,
    bookmarks: Bookmarks,
}

impl View {
    /// A page that the peer always answers with [`Reply::Resume`](super::Reply::Resume). `None` if that is no peer.
    pub fn probe(&self, peer: u16) -> Option<Bytes> {
        let sites = self.sites().filter(|sites| sites.cursors(peer).is_some())?;
        let (buckets, rows) = (self.layout.buckets, [[0; 2]; BUCKETS]);
        // Every peer reads version 1. The time offers a newer one.
        let version = Version::One;
        let time_ms = match Version::at(self.level) {
            Version::One => 0,
            newer => newer as u64,
        };
        let head = Head {
            version,
            is_joining: false,
            buckets,
            is_last: false,
            elsewhere: 0,
            revision: 0,
            time_ms,
            rows,
            follows: None,
            is_part: false,
        };
        Some(self.encode_page(sites, peer, &head, &[]).into())
    }

    /// The changes that a peer lacks, in pages of about `page_bytes` and at most [`PAGE_BYTES`]. `None` if that is no
    /// peer.
    pub fn round(&self, peer: u16, since: &Progress, page_bytes: usize) -> Option<Round> {
        self.sites()?.cursors(peer)?;
        #[cfg(madsim)]
        let page_bytes = page_bytes.min(crate::base::mutants::page_limit());
        let released = self.layout.released().filter(|_| mutant!(ReleasedBucketSent)).map_or(0, |open| open.buckets);
        let covered = since.buckets() & (self.layout.buckets | released);
        Some(Round {
            view: self.clone(),
            peer,
            since: since.clone(),
            page_bytes: page_bytes.min(PAGE_BYTES),
            covered,
            left: covered,
            finished: 0,
            has_parts: false,
            keys: None,
            sent_keys: 0,
            open: None,
            follows: None,
            bookmarks: Bookmarks::default(),
        })
    }

    /// The number of keys with changes that a peer has not acknowledged, counted up to `most`. It can be too high,
    /// because collection also changes shadows.
    pub fn backlog(&self, peer: u16, most: usize) -> usize {
        let cursors = self.sites().and_then(|sites| sites.cursors(peer)).into_iter().flatten();
        let unacknowledged = cursors.enumerate().filter(|(_, cursor)| cursor.ack < self.shadow_state.changed_at);
        unacknowledged.flat_map(|(bucket, cursor)| self.changed_shadows(bucket, cursor.ack)).take(most).count()
    }

    fn changed_shadows(&self, bucket: usize, since: u64) -> impl Iterator<Item = (u16, &Item)> {
        let databases = self.shadows.iter().zip(0..);
        databases.flat_map(move |(slots, db)| slots.changed_in_bucket(bucket, since).map(move |item| (db, item)))
    }
}

impl Round {
    /// Omits the peer's shards for which nothing has changed, because each page costs a log entry. Call it before the
    /// first page.
    #[must_use]
    pub fn without_idle_shards(self) -> Self {
        let has_changed = |bucket: usize| self.view.bucket_changed_at(bucket) > self.since.revisions[bucket];
        let parts = self.since.shards.iter().map(|shard| shard & self.covered);
        let covered = parts.filter(|part| indexes(*part).any(has_changed)).fold(0, |all, part| all | part);
        Self { covered, left: covered, ..self }
    }

    /// Omits what earlier rounds have delivered before they were interrupted. Call it before the first page.
    #[must_use]
    pub fn after(self, bookmarks: &Bookmarks) -> Self {
        Self { bookmarks: bookmarks.clone(), ..self }
    }

    /// Where the next round starts if the peer accepts all pages of this one.
    pub fn progress(&self) -> Progress {
        let mut progress = self.since.clone();
        indexes(self.covered).for_each(|bucket| progress.revisions[bucket] = self.view.revision);
        progress
    }

    /// `shard` has all buckets of the receiving shard.
    fn page(&mut self, sites: &Sites, buckets: Buckets, shard: Buckets, is_last: bool, body: &[u8]) -> Option<Page> {
        let (view, cursors) = (&self.view, sites.cursors(self.peer)?);
        let mut time_ms = view.locks.earliest_ms().unwrap_or(view.now_ms);
        if mutant!(HorizonFromHybridClock) {
            time_ms =
                sites.peers().filter_map(|peer| sites.cursor(peer.id)).fold(time_ms, |all, of| all.max(of.time_ms));
        }
        let mut rows = [[0; 2]; BUCKETS];
        indexes(buckets).for_each(|bucket| rows[bucket] = [self.since.revisions[bucket], cursors[bucket].revision]);
        let (version, is_joining, elsewhere) =
            (self.since.version, sites.uncopied & buckets != 0, shard.count_zeros().into());
        let (revision, follows) = (view.revision, self.follows.take());
        let held_key = self.open.as_mut().filter(|key| key.is_held);
        let is_part = held_key.is_some();
        let head = Head { version, is_joining, buckets, is_last, elsewhere, revision, time_ms, rows, follows, is_part };

        let bytes = view.encode_page(sites, self.peer, &head, body);
        if let Some(key) = held_key {
            key.add_part(&bytes, body.len() - key.head.len());
        }
        Some(Page {
            bytes: bytes.into(),
            must_wait: is_last && self.has_parts,
            changed_bytes: body.len(),
            is_heavy: self.open.as_ref().is_some_and(Changes::is_huge_removal),
            receipt: Receipt {
                buckets,
                is_last,
                is_large: !is_last || body.len() > self.page_bytes,
                follows_parts: follows.is_some(),
                end: self.bookmark().filter(|_| !is_last && version >= Version::Two),
            },
        })
    }

    /// The place of the next cell in the present bucket.
    fn bookmark(&self) -> Option<Bookmark> {
        let (db, shadow) = self.keys.as_ref()?.get(self.sent_keys)?;
        let cell = self.open.as_ref().and_then(|key| key.pieces.front()).map(|piece| piece.place.clone());
        Some(Bookmark {
            db: *db,
            key: shadow.key().to_vec(),
            cell: cell.unwrap_or_default(),
            revision: self.view.revision,
            chain: self.open.as_ref().and_then(Changes::chain),
        })
    }

    /// Appends the next keys of the bucket. Returns whether all of them fit. Only the first key of a page is ever cut.
    fn fill(&mut self, bucket: usize, body: &mut Vec<u8>) -> bool {
        let (view, since) = (&self.view, self.since.revisions[bucket]);
        let version = self.since.version;
        let changed = || {
            let mut keys = Vec::from_iter(view.changed_shadows(bucket, since).map(|(db, item)| (db, item.clone())));
            if version >= Version::Two {
                keys.sort_unstable_by(|(db, one), (other_db, other)| (db, one.key()).cmp(&(other_db, other.key())));
            }
            keys
        };
        let keys = &self.keys.get_or_insert_with(changed)[self.sent_keys..];
        let with_items = keys.chunks(WINDOW).flat_map(|batch| {
            let (names, mut ahead) = (batch.iter().map(|(db, shadow)| (*db, shadow.key())), Prefetch::new(view));
            names.clone().for_each(|(db, key)| ahead.add(db, key));
            ahead.fetch();
            batch.iter().zip(view.visible_items(names))
        });
        for ((db, shadow), visible) in with_items {
            let mut key = self.open.take().unwrap_or_else(|| {
                let starts = self.bookmarks.starts(bucket, *db, shadow.key(), since);
                Changes::new(*db, shadow, visible, starts, self.peer, version)
            });
            let (start, mut pieces) = (body.len(), 0);
            // Only the first key of a page can continue a chain.
            let last_part = key.chain().map(|chain| chain.last);
            if start == 0 {
                self.follows = last_part;
            } else if last_part.is_some() {
                return false;
            }

            let most_pieces = if key.is_huge_removal() { REMOVED_CELLS } else { usize::MAX };
            body.extend_from_slice(&key.head);

            while let Some(piece) = key.next_piece() {
                let is_full = body.len() + piece.bytes.len() >= self.page_bytes || pieces == most_pieces;
                if is_full && start > 0 {
                    body.truncate(start);
                    return false;
                }
                if is_full && pieces > 0 {
                    body.push(END);
                    key.pieces.push_front(piece);
                    self.open = Some(key);
                    return false;
                }
                body.extend_from_slice(&piece.bytes);
                pieces += 1;
            }

            if pieces == 0 && last_part.is_none() {
                body.truncate(start)
            } else {
                body.push(END)
            }
            self.sent_keys += 1;
        }
        true
    }
}

impl Iterator for Round {
    type Item = Page;

    fn next(&mut self) -> Option<Page> {
        let (sites, mut body) = (self.view.sites.clone()?, Vec::new());
        let next = self.bookmarks.first_of(self.left);
        let shard = *self.since.shards.iter().find(|shard| *shard & (next | self.finished) != 0)?;
        for bucket in indexes(shard & next) {
            // An earlier round has stopped here, perhaps at a full peer. That peer needs the acks of the buckets before
            // this one to collect them, so they must not share a page that it rejects again.
            let since = &self.since.revisions;
            if self.finished.checked_ilog2().is_some_and(|last| since[bucket] < since[last as usize]) {
                break;
            }
            let (bit, start): (Buckets, _) = (1 << bucket, body.len());
            if !self.fill(bucket, &mut body) {
                if start == 0 {
                    self.has_parts = true;
                    return self.page(&sites, bit, shard, false, &body);
                }
                // The bucket begins again on a page of its own.
                body.truncate(start);
                self.sent_keys = 0;
                break;
            }
            self.finished |= bit;
            (self.left, self.keys, self.sent_keys) = (self.left & !bit, None, 0);
        }
        let buckets = Some(take(&mut self.finished)).filter(|buckets| *buckets != 0)?;
        let page = self.page(&sites, buckets, shard, true, &body);
        self.has_parts = false;
        page
    }
}
