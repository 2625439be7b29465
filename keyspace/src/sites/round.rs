//! Rounds: the cells that have changed since a peer's cursors, all from one view, as pages.
//!
//! A round skips unchanged buckets, slots and parts by their revisions, so its work depends on the changes and not on the
//! number of keys. Only the first round after a restart can visit all keys, because loaded parts count as changed.

use std::collections::VecDeque;
use std::mem::take;

use bytes::Bytes;
use triomphe::Arc;

use super::page::{END, Head, PAGE_BYTES};
use super::progress::Progress;
use crate::base::buckets::Buckets;
use crate::base::{mutant, wire};
use crate::flash::store::WINDOW;
use crate::item::Item;
use crate::sequence::Page as _;
use crate::state::prefetch::Prefetch;
use crate::state::sites::peers::{BUCKETS, Sites, indexes};
use crate::state::sites::shadow::complete_cell;
use crate::state::sites::shadows::cells_of;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::cells::{CellPage, Cells, Kind, Share, put_shares};

/// A page for `SITE MERGE`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Page {
    /// Its bytes.
    pub bytes: Bytes,
    /// It completes a bucket that has earlier pages in this round. Send it only after the peer has accepted all of those.
    pub must_wait: bool,
    /// How many of the bytes are keys and cells.
    pub changed_bytes: usize,
}

/// The pages of a round: at least one for each shard of the peer that it covers. It holds its view, and encodes each page on demand.
pub struct Round {
    view: View,
    peer: u16,
    since: Progress,
    page_bytes: usize,
    /// The buckets that it covers, those that it has yet to encode, and the encoded ones that no page has completed yet.
    covered: Buckets,
    left: Buckets,
    finished: Buckets,
    /// Whether one of these has earlier pages.
    has_parts: bool,
    /// The changed shadows of the next bucket with their databases, once they are known, and how many were sent.
    keys: Option<Vec<(u16, Item)>>,
    sent_keys: usize,
    /// The key within which the last page has ended.
    open: Option<OpenKey>,
}

impl View {
    /// A page that the peer always answers with [`Reply::Resume`](super::Reply::Resume). `None` if that is no peer.
    pub fn probe(&self, peer: u16) -> Option<Bytes> {
        let sites = self.sites().filter(|sites| sites.cursors(peer).is_some())?;
        let (buckets, rows) = (self.layout.buckets, [[0; 2]; BUCKETS]);
        let head = Head { buckets, is_last: false, elsewhere: 0, revision: 0, time_ms: 0, rows };
        Some(self.encode_page(sites, peer, &head, &[]).into())
    }

    /// The changes that a peer lacks, in pages of about `page_bytes` and at most [`PAGE_BYTES`]. `None` if that is no peer.
    pub fn round(&self, peer: u16, since: &Progress, page_bytes: usize) -> Option<Round> {
        self.sites()?.cursors(peer)?;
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
        })
    }

    /// The number of keys with changes that a peer has not acknowledged, counted up to `most`. It can be too high, because
    /// collection also changes shadows.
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
    /// Omits the peer's shards for which nothing has changed, because each page costs a log entry. Call it before the first page.
    #[must_use]
    pub fn without_idle_shards(self) -> Self {
        let has_changed = |bucket: usize| self.view.bucket_changed_at(bucket) > self.since.revisions[bucket];
        let parts = self.since.shards.iter().map(|shard| shard & self.covered);
        let covered = parts.filter(|part| indexes(*part).any(has_changed)).fold(0, |all, part| all | part);
        Self { covered, left: covered, ..self }
    }

    /// Where the next round starts if the peer accepts all pages of this one.
    pub fn progress(&self) -> Progress {
        let mut progress = self.since.clone();
        indexes(self.covered).for_each(|bucket| progress.revisions[bucket] = self.view.revision);
        progress
    }

    /// `shard` has all buckets of the receiving shard.
    fn page(&self, sites: &Sites, (buckets, shard): (Buckets, Buckets), is_last: bool, body: &[u8]) -> Option<Page> {
        let (view, cursors) = (&self.view, sites.cursors(self.peer)?);
        let mut time_ms = view.locks.earliest_ms().unwrap_or(view.now_ms);
        if mutant!(HorizonFromHybridClock) {
            time_ms =
                sites.peers().filter_map(|peer| sites.cursor(peer.id)).fold(time_ms, |all, of| all.max(of.time_ms));
        }
        let mut rows = [[0; 2]; BUCKETS];
        indexes(buckets).for_each(|bucket| rows[bucket] = [self.since.revisions[bucket], cursors[bucket].revision]);
        let head =
            Head { buckets, is_last, elsewhere: shard.count_zeros().into(), revision: view.revision, time_ms, rows };
        Some(Page {
            bytes: view.encode_page(sites, self.peer, &head, body).into(),
            must_wait: is_last && self.has_parts,
            changed_bytes: body.len(),
        })
    }

    /// Appends the next keys of the bucket. Returns whether all of them fit. Only the first key of a page is ever cut.
    fn fill(&mut self, bucket: usize, body: &mut Vec<u8>) -> bool {
        let (view, since) = (&self.view, self.since.revisions[bucket]);
        let changed = || Vec::from_iter(view.changed_shadows(bucket, since).map(|(db, item)| (db, item.clone())));
        let keys = &self.keys.get_or_insert_with(changed)[self.sent_keys..];
        let with_items = keys.chunks(WINDOW).flat_map(|batch| {
            let (names, mut ahead) = (batch.iter().map(|(db, shadow)| (*db, shadow.key())), Prefetch::new(view));
            names.clone().for_each(|(db, key)| ahead.add(db, key));
            ahead.fetch();
            batch.iter().zip(view.visible_items(names))
        });
        for ((db, shadow), visible) in with_items {
            let mut key = self.open.take().unwrap_or_else(|| OpenKey::new(shadow, visible, since));
            let start = body.len();
            wire::put_u64(body, (*db).into());
            wire::put_bytes(body, shadow.key());
            let first_cell = body.len();
            while let Some(cell) = key.next_cell(since, self.peer, first_cell - start) {
                let is_full = body.len() + cell.len() >= self.page_bytes;
                if is_full && start > 0 {
                    body.truncate(start);
                    return false;
                }
                if is_full && body.len() > first_cell {
                    body.push(END);
                    key.encoded.push_front(cell);
                    self.open = Some(key);
                    return false;
                }
                body.extend_from_slice(&cell);
            }
            if body.len() == first_cell {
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
        let shard = *self.since.shards.iter().find(|shard| *shard & (self.left | self.finished) != 0)?;
        for bucket in indexes(shard & self.left) {
            // An earlier round has stopped here, perhaps at a full peer. That peer needs the acks of the buckets before this
            // one to collect them, so they must not share a page that it rejects again.
            let since = &self.since.revisions;
            if self.finished.checked_ilog2().is_some_and(|last| since[bucket] < since[last as usize]) {
                break;
            }
            let (bit, start): (Buckets, _) = (1 << bucket, body.len());
            if !self.fill(bucket, &mut body) {
                if start == 0 {
                    self.has_parts = true;
                    return self.page(&sites, (bit, shard), false, &body);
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
        let page = self.page(&sites, (buckets, shard), true, &body);
        self.has_parts = false;
        page
    }
}

/// The changed cells of a key that were not sent yet.
struct OpenKey {
    cells: Cells,
    visible: Option<Item>,
    pages: std::vec::IntoIter<Arc<CellPage>>,
    /// The paths from the current page, and the pieces of the current cell.
    paths: VecDeque<(Kind, Vec<u8>)>,
    encoded: VecDeque<Vec<u8>>,
}

impl OpenKey {
    fn new(shadow: &Item, visible: Option<Item>, since: u64) -> Self {
        let cells = cells_of(Some(shadow));
        let pages = cells.records().changed_pages(since).into_iter();
        Self { cells, visible, pages, paths: VecDeque::new(), encoded: VecDeque::new() }
    }

    /// The next cell in the format of a page. `key_bytes` is the size of what precedes the first one.
    fn next_cell(&mut self, since: u64, peer: u16, key_bytes: usize) -> Option<Vec<u8>> {
        while self.encoded.is_empty() {
            let Some((kind, name)) = self.paths.pop_front() else {
                let page = self.pages.next()?;
                // The peer has the cells that still equal what it has sent.
                let is_known = |source: u16| source == peer || mutant!(NoRelay) && source != 0;
                let changed = page.iter().filter(|record| record.changed() > since && !is_known(record.source()));
                self.paths.extend(changed.map(|record| (record.kind(), record.name.to_vec())));
                continue;
            };
            let (cell, _) = complete_cell(&self.cells, self.visible.as_ref(), kind, &name);
            let encode = |shares: &[Share]| {
                let mut bytes = Vec::with_capacity(256);
                put_shares(shares, &mut bytes);
                let mut out = Vec::with_capacity(16 + name.len() + bytes.len());
                out.push(kind as u8);
                wire::put_bytes(&mut out, &name);
                wire::put_bytes(&mut out, &bytes);
                out
            };
            match encode(&cell.shares) {
                _ if cell.shares.is_empty() => {}
                whole if cell.shares.len() == 1 || key_bytes + whole.len() < PAGE_BYTES => {
                    self.encoded.push_back(whole)
                }
                _ => self.encoded.extend(cell.shares.chunks(1).map(encode)),
            }
        }
        self.encoded.pop_front()
    }
}
