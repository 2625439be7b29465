//! The cells of one key: a sequence with the live cells in the order of their paths, and then the tombstones.
//!
//! A *path* is a kind and a name. The visible type comes first, so the position of a list's cell is the index of its
//! element.
//!
//! The removal of a large key changes no cell. It begins a new *generation* in front of them, and they count as
//! cancelled.

use std::cmp::Reverse;
use std::ops::Range;

use super::cell::{Cell, Kind, join};
use super::page::{CellPage, sort_key};
use super::record::{DEAD, DELETION, Encoding, Order, Record};
use crate::base::relocate::relocate_field;
use crate::sequence::{Page, Sequence};

/// The cells of a key.
#[derive(Clone)]
pub(crate) struct Cells(pub(super) Sequence<CellPage>);

relocate_field!(Cells: Self(pages) => pages);

/// The record that ends the present generation, if an earlier one follows it.
#[derive(Clone, Copy)]
pub(crate) struct Deletion {
    pub(crate) position: usize,
    pub(crate) revision: u64,
    generation: u64,
}

impl Deletion {
    /// Whether a record belongs to the earlier generation.
    pub(crate) fn covers(self, record: &Record<'_>) -> bool {
        record.generation < self.generation
    }
}

impl Record<'_> {
    /// Whether it is a [`Deletion`], and no cell.
    pub(crate) fn is_deletion(&self) -> bool {
        self.tag == DELETION
    }
}

impl Default for Cells {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Cells {
    pub(crate) fn new(revision: u64) -> Self {
        Self(Sequence::new(revision))
    }

    /// All records, in order. From [`Cells::end`] on, they are deleted.
    pub(crate) fn records(&self) -> &Sequence<CellPage> {
        &self.0
    }

    fn generation(&self) -> u64 {
        self.0.get(0).map_or(0, |first| first.generation)
    }

    fn order<'n>(&self, tag: u8, name: &'n [u8]) -> Order<'n> {
        (Reverse(self.generation()), tag, name)
    }

    fn position(&self, tag: u8, name: &[u8]) -> usize {
        self.position_of(self.order(tag, name))
    }

    fn position_of(&self, order: Order<'_>) -> usize {
        self.0.partition_point(sort_key(order), |record| record.order() < order)
    }

    /// The number of live cells before a path.
    pub(crate) fn rank(&self, kind: Kind, name: &[u8]) -> usize {
        self.position(kind as u8, name)
    }

    /// Like [`Self::rank`], for a path that begins with the code of its kind.
    pub(crate) fn rank_of_path(&self, path: &[u8]) -> usize {
        path.split_first().map_or(0, |(code, name)| self.position(*code, name))
    }

    /// The positions of the live cells of a kind.
    pub(crate) fn positions(&self, kind: Kind) -> Range<usize> {
        self.rank(kind, &[])..self.position(kind as u8 + 1, &[])
    }

    /// Whether a type has live cells.
    pub(crate) fn has_kind(&self, kind: Kind) -> bool {
        let first = |visible: Kind| if kind <= visible { self.0.get(0) } else { self.0.get(self.rank(kind, &[])) };
        self.visible_kind().and_then(first).is_some_and(|record| record.tag == kind as u8)
    }

    /// The positions of all records that wait for collection.
    pub(crate) fn tombstones(&self) -> Range<usize> {
        self.position(DEAD, &[])..self.0.len()
    }

    /// The positions of the tombstones of a kind.
    pub(crate) fn tombstones_of(&self, kind: Kind) -> Range<usize> {
        self.position(DEAD + kind as u8, &[])..self.position(DEAD + kind as u8 + 1, &[])
    }

    /// Whether a field has a cell for its TTL, if only a tombstone.
    pub(crate) fn has_field_ttls(&self) -> bool {
        match self.0.lone_page() {
            Some(page) => page.iter().any(|record| record.tag & !DEAD == Kind::FieldExpiry as u8),
            None => !self.positions(Kind::FieldExpiry).is_empty() || !self.tombstones_of(Kind::FieldExpiry).is_empty(),
        }
    }

    /// The position after the cells of the present generation.
    pub(crate) fn end(&self) -> usize {
        self.deletion().map_or(self.0.len(), |deletion| deletion.position)
    }

    pub(crate) fn deletion(&self) -> Option<Deletion> {
        let generation = Some(self.generation()).filter(|generation| *generation > 0)?;
        let (position, record) = self.find_at((Reverse(generation), DELETION, &[]))?;
        Some(Deletion { position, revision: record.changed(), generation })
    }

    /// The type that the visible key has.
    pub(crate) fn visible_kind(&self) -> Option<Kind> {
        self.0.get(0).filter(|first| first.tag < Kind::Expiry as u8).map(|first| first.kind())
    }

    fn find_at(&self, order: Order<'_>) -> Option<(usize, Record<'_>)> {
        self.0
            .last_before(sort_key(order), |record| record.order() <= order)
            .filter(|(_, found)| found.order() == order)
    }

    fn find_in(&self, generation: u64, kind: Kind, name: &[u8]) -> Option<(usize, Record<'_>)> {
        [0, DEAD].into_iter().find_map(|mark| self.find_at((Reverse(generation), kind as u8 | mark, name)))
    }

    /// The live cell of a path.
    pub(crate) fn find_live(&self, kind: Kind, name: &[u8]) -> Option<Record<'_>> {
        self.find_at(self.order(kind as u8, name)).map(|(_, record)| record)
    }

    /// The cell of a path in the present generation, with its position.
    pub(crate) fn find(&self, kind: Kind, name: &[u8]) -> Option<(usize, Record<'_>)> {
        self.find_in(self.generation(), kind, name)
    }

    /// The cell of a path in the deleted generation.
    pub(crate) fn find_deleted(&self, kind: Kind, name: &[u8]) -> Option<Record<'_>> {
        let earlier = self.generation().checked_sub(1).filter(|_| kind != Kind::Expiry)?;
        self.find_in(earlier, kind, name).map(|(_, record)| record)
    }

    /// The cells of a kind in the deleted generation whose names are in a range.
    pub(crate) fn deleted_in(&self, kind: Kind, names: Range<&[u8]>) -> impl Iterator<Item = Record<'_>> {
        let positions = |(earlier, mark): (u64, u8)| {
            let [start, end] = [names.start, names.end].map(|name| (Reverse(earlier), kind as u8 | mark, name));
            self.position_of(start)..self.position_of(end)
        };
        let sections = self.generation().checked_sub(1).into_iter().flat_map(|earlier| [(earlier, 0), (earlier, DEAD)]);
        Vec::from_iter(sections.map(positions)).into_iter().flat_map(|positions| self.0.range(positions))
    }

    /// All that this site knows about a path, from both generations.
    pub(crate) fn cell(&self, kind: Kind, name: &[u8]) -> Cell {
        let mut cell = self.find(kind, name).map(|(_, record)| record.cell()).unwrap_or_default();
        if let Some(mut deleted) = self.find_deleted(kind, name).map(|record| record.cell()) {
            deleted.cancel(0);
            cell.shares = join(&cell.shares, &deleted.shares);
        }
        cell
    }

    /// Stores the cell of a path. `old` is the position of the one that it replaces, and whether that is live.
    pub(crate) fn put(&mut self, kind: Kind, name: &[u8], cell: &Cell, old: Option<(usize, bool)>, how: Encoding) {
        let (order, mut buffer) = (self.order(tag_of(kind, cell), name), Vec::with_capacity(64));
        // Only a packed record has a generation.
        let record = Record::of(order, cell, if order.0.0 > 0 { Encoding::Packed } else { how }, &mut buffer);
        match old {
            Some((position, was_live)) if was_live == record.is_live() => {
                self.0.set(position, record);
                return;
            }
            Some((position, _)) => _ = self.0.remove(position, |_| ()),
            None => {}
        }
        self.0.insert_sorted(sort_key(order), |other| other.order() < order, record);
    }

    /// Stores live cells that precede all present ones, in full pages. Their names must ascend.
    pub(crate) fn prepend<'n>(&mut self, kind: Kind, cells: impl DoubleEndedIterator<Item = (&'n [u8], Cell)>) {
        /// Enough for many pages, so that few are left half empty.
        const BATCH: usize = 1024;
        let (generation, mut rest) = (Reverse(self.generation()), cells.rev());
        let mut buffers = Vec::new();
        while let batch @ [_, ..] = &Vec::from_iter(rest.by_ref().take(BATCH))[..] {
            buffers.resize_with(batch.len(), Vec::new);
            let records = Vec::from_iter(batch.iter().zip(&mut buffers).map(|((name, cell), buffer)| {
                buffer.clear();
                Record::of((generation, kind as u8, name), cell, Encoding::Packed, buffer)
            }));

            let mut records = &records[..];
            while !records.is_empty() {
                let mut load = 0;
                let fitting = records.iter().take_while(|record| {
                    load += record.load();
                    load <= CellPage::MAX_WEIGHT
                });
                let (page, earlier) = records.split_at(fitting.count().max(1));
                self.0.insert_page(0, CellPage::of(page.iter().rev().copied()));
                records = earlier;
            }
        }
    }

    /// Turns the live cells at these positions into tombstones.
    pub(crate) fn cancel(&mut self, positions: Range<usize>, revision: u64, how: Encoding) {
        for record in self.0.remove_range(positions).iter() {
            let mut cell = record.cell();
            cell.cancel(revision);
            self.put(record.kind(), &record.name, &cell, None, how);
        }
    }

    /// Cancels all cells but the key's TTL, in O(log n). There must be no [`Deletion`] yet.
    pub(crate) fn delete_all(&mut self, revision: u64) {
        let expiry = self.find(Kind::Expiry, &[]).map(|(_, record)| record.cell());
        let (order, cell) =
            ((Reverse(self.generation() + 1), DELETION, &[][..]), Cell { changed: revision, ..Cell::default() });
        self.0.push_front(Record::of(order, &cell, Encoding::Packed, &mut Vec::new()));
        if let Some(expiry) = expiry {
            self.put(Kind::Expiry, &[], &expiry, None, Encoding::Packed);
        }
    }

    /// Removes a deletion with its cells, and returns the number of these records.
    pub(crate) fn remove_deleted(&mut self, deletion: Deletion) -> usize {
        self.0.remove_range(deletion.position..).len()
    }

    /// Removes some of the cells at these positions, and returns how many.
    pub(crate) fn remove_where(&mut self, positions: Range<usize>, unwanted: impl Fn(Record<'_>) -> bool) -> usize {
        self.0.remove_where(positions, unwanted)
    }
}

fn tag_of(kind: Kind, cell: &Cell) -> u8 {
    kind as u8 | if cell.is_live() { 0 } else { DEAD }
}
