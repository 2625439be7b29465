//! The cells of one key that a peer lacks, in the format of a page.
//!
//! They follow each other by *section* and name. The sections are the kinds of live cells, of tombstones, and then both
//! again for the cells of a deleted generation.

use std::collections::VecDeque;

use triomphe::Arc;

use super::bookmarks::{CellPlace, Chain, Starts};
use super::page::{JSON, JSON_PATH, PAGE_BYTES, PARTIAL, Version, checksum_of};
use crate::base::{mutant, wire};
use crate::item::Item;
use crate::sequence::Page as _;
use crate::state::sites::held::PartId;
use crate::state::sites::shadow::complete_cell;
use crate::state::sites::shadows::cells_of;
use crate::trie::Keyed;
use crate::types::cells::document::is_whole_document;
use crate::types::cells::{Cell, CellPage, Cells, Deletion, Kind, Record, Share, put_shares};

/// A field with a longer name travels without its TTL, or its page could exceed a unit.
const PAIRED_NAME_BYTES: usize = 1 << 20;
/// The removal of more cells takes several pages anyway, unless their names are tiny.
const COUNTLESS: usize = PAGE_BYTES / 16;
/// A cell takes at most this many bytes more in a page than in its key and its shadow, unless it has many shares.
const CELL_OVERHEAD: u64 = 128;

/// Cells that must share a page.
pub(super) struct Piece {
    pub(super) place: CellPlace,
    pub(super) bytes: Vec<u8>,
}

/// See the module's documentation.
pub(super) struct Changes {
    cells: Cells,
    visible: Option<Item>,
    deletion: Option<Deletion>,
    starts: Starts,
    peer: u16,
    version: Version,
    /// Whether the peer must hold back the pages of this key until it has the last one.
    pub(super) is_held: bool,
    has_field_ttls: bool,
    /// Whether the head has the key's TTL. It lacks one that has only shares which the peer cannot read.
    has_ttl_in_head: bool,
    /// What precedes the first piece in each page.
    pub(super) head: Vec<u8>,
    pages: std::vec::IntoIter<Arc<CellPage>>,
    /// The changed cells from the current page, and the pieces of the current cell.
    paths: VecDeque<(Kind, CellPlace)>,
    pub(super) pieces: VecDeque<Piece>,
}

impl Changes {
    pub(super) fn new(
        db: u16,
        shadow: &Item,
        visible: Option<Item>,
        mut starts: Starts,
        peer: u16,
        version: Version,
    ) -> Self {
        let cells = cells_of(Some(shadow));
        let (deletion, mut head) = (cells.deletion(), Vec::with_capacity(shadow.key().len() + 48));
        wire::put_u64(&mut head, db.into());
        wire::put_bytes(&mut head, shadow.key());
        let mut has_ttl_in_head = false;
        if version >= Version::Two {
            let ttl = in_version(version, Kind::Expiry, cells.cell(Kind::Expiry, &[]));
            has_ttl_in_head = !ttl.shares.is_empty();
            wire::put_u64(&mut head, visible.as_ref().map_or(0, |item| item.last_element_expiry().wrapping_add(2)));
            put_cell(Kind::Expiry as u8, &[], &ttl.shares, &mut head);
        }

        // Each interrupted round adds the cells that have changed again. This bounds what the peer holds.
        let stored_bytes = shadow.stored_bytes() + visible.as_ref().map_or(0, Item::stored_bytes);
        let most_held_bytes = 2 * (stored_bytes + CELL_OVERHEAD * cells.records().len() as u64);
        if version < Version::Four || starts.chain.is_some_and(|chain| chain.bytes > most_held_bytes) {
            starts.abandon_chain();
        }
        let may_show_parts = starts.chain.is_none() && is_only_removal(&cells, starts.lowest, peer);
        let is_held = version >= Version::Four && !may_show_parts && !mutant!(PartsNotHeld);

        let is_deleted_since = deletion.is_some_and(|deletion| deletion.revision > starts.lowest);
        let pages = cells.records().changed_pages(if is_deleted_since { 0 } else { starts.lowest }).into_iter();
        let has_field_ttls = version >= Version::Two && cells.has_field_ttls();
        let (paths, pieces) = Default::default();
        Self {
            cells,
            visible,
            deletion,
            starts,
            peer,
            version,
            is_held,
            has_field_ttls,
            has_ttl_in_head,
            head,
            pages,
            paths,
            pieces,
        }
    }

    /// Whether this is the removal of a key that takes several pages anyway, each of which the peer merges at once.
    pub(super) fn is_huge_removal(&self) -> bool {
        !self.is_held && is_huge_removal(&self.cells)
    }

    /// The pages of this key that the peer holds back so far.
    pub(super) fn chain(&self) -> Option<Chain> {
        self.starts.chain
    }

    /// Adds a page with this many bytes of cells to the chain.
    pub(super) fn add_part(&mut self, page: &[u8], cell_bytes: usize) {
        let (earlier, checksum) = (self.starts.chain, checksum_of(page));
        self.starts.chain = Some(Chain {
            first: earlier.map_or(checksum, |chain| chain.first),
            last: PartId { index: earlier.map_or(0, |chain| chain.last.index + 1), checksum },
            bytes: earlier.map_or(0, |chain| chain.bytes) + cell_bytes as u64,
        });
    }

    /// The section of a record, if the peer lacks its cell.
    fn section_if_changed(&self, record: &Record<'_>) -> Option<u16> {
        let deletion = self.deletion.filter(|deletion| deletion.covers(record));
        let section = u16::from(deletion.is_some()) << 9 | u16::from(!record.is_live()) << 8 | record.kind() as u16;
        let (changed, source) = match deletion {
            Some(deletion) if record.is_live() => (deletion.revision, 0),
            _ => (record.changed(), record.source()),
        };

        // The peer has the cells that still equal what it has sent.
        let is_known = source == self.peer || mutant!(NoRelay) && source != 0;
        let is_replaced = || deletion.is_some() && self.cells.find(record.kind(), &record.name).is_some();
        (changed > self.starts.at(section, &record.name) && !is_known && !is_replaced()).then_some(section)
    }

    fn next_path(&mut self) -> Option<(Kind, CellPlace)> {
        while self.paths.is_empty() {
            for record in self.pages.next()?.iter().filter(|record| !record.is_deletion()) {
                if let Some(section) = self.section_if_changed(&record) {
                    self.paths.push_back((record.kind(), CellPlace { section, name: record.name.to_vec() }));
                }
            }
        }
        self.paths.pop_front()
    }

    pub(super) fn next_piece(&mut self) -> Option<Piece> {
        while self.pieces.is_empty() {
            match self.next_path()? {
                (Kind::Expiry, place) if self.has_ttl_in_head => {
                    return Some(Piece { place, bytes: Vec::new() });
                }
                (kind @ (Kind::Hash | Kind::FieldExpiry), place) if self.has_field_ttls => self.add_field(kind, place),
                (kind, place) => self.add_cell(kind, 0, place),
            }
        }
        self.pieces.pop_front()
    }

    /// Adds a field together with its TTL, at the first of their places that has changed.
    fn add_field(&mut self, kind: Kind, place: CellPlace) {
        if place.name.len() > PAIRED_NAME_BYTES {
            return self.add_cell(kind, PARTIAL, place);
        }
        let other = if kind == Kind::Hash { Kind::FieldExpiry } else { Kind::Hash };
        let found = self.cells.find(other, &place.name).map(|(_, record)| record);
        let found = found.or_else(|| self.cells.find_deleted(other, &place.name));
        if found.and_then(|record| self.section_if_changed(&record)).is_some_and(|section| section < place.section) {
            return;
        }

        let mut ttl = Vec::new();
        put_cell(
            Kind::FieldExpiry as u8,
            &place.name,
            &self.cells.cell(Kind::FieldExpiry, &place.name).shares,
            &mut ttl,
        );
        self.add_cell(Kind::Hash, 0, place.clone());
        match self.pieces.back_mut() {
            Some(last) => last.bytes.append(&mut ttl),
            None => self.pieces.extend((!ttl.is_empty()).then_some(Piece { place, bytes: ttl })),
        }
    }

    /// Adds a cell as one piece, or as one for each share if it exceeds a page.
    fn add_cell(&mut self, kind: Kind, mark: u8, place: CellPlace) {
        let (cell, _) = complete_cell(&self.cells, self.visible.as_ref(), kind, &place.name);
        let cell = in_version(self.version, kind, cell);
        let code = match kind {
            Kind::Json if is_whole_document(&place.name, &cell.shares) => JSON,
            Kind::Json => JSON_PATH,
            kind => kind as u8,
        };
        let encode = |mark: u8, shares: &[Share]| {
            let mut bytes = Vec::new();
            put_cell(mark | code, &place.name, shares, &mut bytes);
            bytes
        };

        let whole = encode(mark, &cell.shares);
        let ttl_bytes = if self.has_field_ttls { place.name.len() + 1024 } else { 0 };
        if cell.shares.len() > 1 && self.head.len() + whole.len() + ttl_bytes >= PAGE_BYTES {
            let mark = if self.version >= Version::Two { PARTIAL } else { 0 };
            let pieces = cell.shares.chunks(1).map(|share| Piece { place: place.clone(), bytes: encode(mark, share) });
            self.pieces.extend(pieces);
        } else if !whole.is_empty() {
            self.pieces.push_back(Piece { place, bytes: whole });
        }
    }
}

fn is_huge_removal(cells: &Cells) -> bool {
    cells.records().len() > COUNTLESS && cells.visible_kind().is_none()
}

/// Whether the removal of a huge key is the only change that a peer lacks, which has those up to `since`. One change
/// has no order to keep, so the peer can merge it in short steps. Each page has the key's TTL anyway. Only the cells of
/// a document depend on each other.
fn is_only_removal(cells: &Cells, since: u64, peer: u16) -> bool {
    let is_known = |record: Record<'_>| {
        record.is_deletion() || record.kind() == Kind::Expiry || record.changed() <= since || record.source() == peer
    };
    let has_no_other_change = || cells.records().changed_pages(since).iter().all(|page| page.iter().all(is_known));
    let has_document = || cells.records().iter().any(|record| !record.is_deletion() && record.kind() == Kind::Json);
    is_huge_removal(cells) && has_no_other_change() && !has_document()
}

/// What a page of this version can hold of a cell.
fn in_version(version: Version, kind: Kind, cell: Cell) -> Cell {
    if version >= Version::Three { cell } else { cell.without_times(kind) }
}

/// A cell without shares is never sent.
fn put_cell(code: u8, name: &[u8], shares: &[Share], out: &mut Vec<u8>) {
    if !shares.is_empty() {
        let mut bytes = Vec::with_capacity(256);
        put_shares(shares, &mut bytes);
        out.reserve(16 + name.len() + bytes.len());
        out.push(code);
        wire::put_bytes(out, name);
        wire::put_bytes(out, &bytes);
    }
}
