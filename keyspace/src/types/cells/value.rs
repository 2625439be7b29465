//! The cells of one key: a sequence with the live cells in the order of their paths, and then the tombstones.
//!
//! A *path* is a kind and a name. The visible type comes first, so the position of a list's cell is the index of its element.

use std::borrow::Cow;
use std::ops::Range;

use super::cell::{Cell, Kind};
use crate::base::buffer;
use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::sequence::{PAGE_WEIGHT, Page, Sequence, StoredPage};

/// Added to the kind of a tombstone.
const DEAD: u8 = 0x80;

/// An encoded cell with its path.
#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    tag: u8,
    pub(crate) name: &'a [u8],
    body: &'a [u8],
}

impl<'a> Record<'a> {
    pub(crate) fn kind(self) -> Kind {
        Kind::of_code(self.tag & !DEAD).expect("invariant: a stored cell is valid")
    }

    pub(crate) fn is_live(self) -> bool {
        self.tag < DEAD
    }

    pub(crate) fn cell(self) -> Cell {
        Cell::read(self.body).expect("invariant: a stored cell is valid")
    }

    /// See [`Cell::changed`].
    pub(crate) fn changed(self) -> u64 {
        wire::u64_at(self.body, 0).0
    }

    /// See [`Cell::source`].
    pub(crate) fn source(self) -> u16 {
        wire::u64_at(self.body, wire::u64_at(self.body, 0).1).0 as u16
    }

    fn order(self) -> (u8, &'a [u8]) {
        (self.tag, self.name)
    }
}

/// A number that ascends with the order of the records.
fn sort_key((tag, name): (u8, &[u8])) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| if at == 0 { tag } else { name.get(at - 1).copied().unwrap_or(0) }))
}

/// A page of records. Each is its tag, and then its name and its cell with their lengths.
#[derive(Clone, Default)]
pub(crate) struct CellPage {
    pub(super) bytes: Vec<u8>,
    pub(super) len: usize,
}

/// Iterates over the records of a page.
#[derive(Clone)]
pub(crate) struct Records<'a> {
    bytes: &'a [u8],
    len: usize,
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        self.len = self.len.checked_sub(1)?;
        let (name, at) = wire::bytes_at(self.bytes, 1);
        let (body, end) = wire::bytes_at(self.bytes, at);
        let tag = self.bytes[0];
        self.bytes = &self.bytes[end..];
        Some(Record { tag, name, body })
    }
}

impl DoubleEndedIterator for Records<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let last = self.clone().nth(self.len.checked_sub(1)?)?;
        self.len -= 1;
        Some(last)
    }
}

impl CellPage {
    fn offset(&self, at: usize) -> usize {
        let mut rest = self.iter();
        (0..at).for_each(|_| _ = rest.next());
        self.bytes.len() - rest.bytes.len()
    }
}

impl Page for CellPage {
    type Element<'a> = Record<'a>;
    type Iter<'a> = Records<'a>;

    /// Small, because each search reads a page from its start.
    const MAX_WEIGHT: usize = PAGE_WEIGHT / 4;

    fn len(&self) -> usize {
        self.len
    }

    fn weight(&self) -> usize {
        self.bytes.len()
    }

    fn weight_of(record: Record<'_>) -> usize {
        let with_length = |bytes: &[u8]| bytes.len() + bytes.len().max(1).ilog2() as usize / 7 + 1;
        1 + with_length(record.name) + with_length(record.body)
    }

    fn iter(&self) -> Records<'_> {
        Records { bytes: &self.bytes, len: self.len }
    }

    fn insert(&mut self, at: usize, record: Record<'_>) {
        let (offset, size) = (self.offset(at), Self::weight_of(record));
        buffer::reserve(&mut self.bytes, size);
        self.bytes.push(record.tag);
        wire::put_bytes(&mut self.bytes, record.name);
        wire::put_bytes(&mut self.bytes, record.body);
        self.bytes[offset..].rotate_right(size);
        self.len += 1;
    }

    fn remove(&mut self, at: usize) {
        self.bytes.drain(self.offset(at)..self.offset(at + 1));
        self.len -= 1;
    }

    fn split_off(&mut self, at: usize) -> Self {
        let rest = Self { bytes: self.bytes.split_off(self.offset(at)), len: self.len - at };
        self.bytes.shrink_to_fit();
        self.len = at;
        rest
    }

    fn append(&mut self, next: &Self) {
        self.bytes.extend_from_slice(&next.bytes);
        self.len += next.len;
    }

    fn first_key(&self) -> u64 {
        self.iter().next().map_or(0, |first| sort_key(first.order()))
    }
}

fn read_record<'a>(reader: &mut Reader<'a>) -> Result<Record<'a>, Corrupt> {
    let record = Record { tag: reader.u8()?, name: reader.bytes()?, body: reader.bytes()? };
    let cell = Cell::read(record.body)?;
    let is_valid = Kind::of_code(record.tag & !DEAD).is_some_and(|kind| kind.allows(record.name, &cell.shares));
    if is_valid && cell.is_live() == record.is_live() { Ok(record) } else { Err(reader.corrupt("cell")) }
}

impl StoredPage for CellPage {
    const KIND: u8 = 7;

    fn bytes(&self) -> Cow<'_, [u8]> {
        Cow::Borrowed(&self.bytes)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let records = Reader::new("page of cells", bytes).rest(read_record).ok()?;
        let is_sorted = records.is_sorted_by(|one, next| one.order() < next.order());
        is_sorted.then(|| Self { bytes: bytes.to_vec(), len: records.len() })
    }

    fn may_precede(&self, next: &Self) -> bool {
        self.iter().next_back().map(Record::order) < next.iter().next().map(Record::order)
    }
}

/// The cells of a key.
#[derive(Clone)]
pub(crate) struct Cells(pub(super) Sequence<CellPage>);

impl Default for Cells {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Cells {
    pub(crate) fn new(revision: u64) -> Self {
        Self(Sequence::new(revision))
    }

    /// All records, in order.
    pub(crate) fn records(&self) -> &Sequence<CellPage> {
        &self.0
    }

    fn position(&self, order: (u8, &[u8])) -> usize {
        self.0.partition_point(sort_key(order), |record| record.order() < order)
    }

    /// The number of live cells before a path.
    pub(crate) fn rank(&self, kind: Kind, name: &[u8]) -> usize {
        self.position((kind as u8, name))
    }

    /// The same for a path that begins with the code of its kind.
    pub(crate) fn rank_of_path(&self, path: &[u8]) -> usize {
        path.split_first().map_or(0, |(code, name)| self.position((*code, name)))
    }

    /// The positions of the live cells of a kind.
    pub(crate) fn positions(&self, kind: Kind) -> Range<usize> {
        self.rank(kind, &[])..self.position((kind as u8 + 1, &[]))
    }

    /// The positions of the tombstones.
    pub(crate) fn tombstones(&self) -> Range<usize> {
        self.position((DEAD, &[]))..self.0.len()
    }

    /// The positions of the tombstones of a kind.
    pub(crate) fn tombstones_of(&self, kind: Kind) -> Range<usize> {
        self.position((DEAD + kind as u8, &[]))..self.position((DEAD + kind as u8 + 1, &[]))
    }

    /// The type that the visible key has.
    pub(crate) fn visible_kind(&self) -> Option<Kind> {
        self.0.get(0).filter(|first| first.tag < Kind::Expiry as u8).map(Record::kind)
    }

    fn find_tagged(&self, order: (u8, &[u8])) -> Option<(usize, Record<'_>)> {
        let position = self.position(order);
        self.0.get(position).filter(|record| record.order() == order).map(|record| (position, record))
    }

    /// The live cell of a path.
    pub(crate) fn find_live(&self, kind: Kind, name: &[u8]) -> Option<Record<'_>> {
        self.find_tagged((kind as u8, name)).map(|(_, record)| record)
    }

    /// The cell of a path, with its position.
    pub(crate) fn find(&self, kind: Kind, name: &[u8]) -> Option<(usize, Record<'_>)> {
        self.find_tagged((kind as u8, name)).or_else(|| self.find_tagged((kind as u8 | DEAD, name)))
    }

    /// Stores the cell of a path. `old` is the position of the one that it replaces, and whether that is live.
    pub(crate) fn put(&mut self, kind: Kind, name: &[u8], cell: &Cell, old: Option<(usize, bool)>) {
        let mut body = Vec::with_capacity(64);
        cell.put(&mut body);
        let record = Record { tag: kind as u8 | if cell.is_live() { 0 } else { DEAD }, name, body: &body };
        match old {
            Some((position, was_live)) if was_live == record.is_live() => {
                self.0.set(position, record);
                return;
            }
            Some((position, _)) => _ = self.0.remove(position, |_| ()),
            None => {}
        }
        let order = record.order();
        self.0.insert_sorted(sort_key(order), |other| other.order() < order, record);
    }

    /// Turns the live cells at these positions into tombstones.
    pub(crate) fn cancel(&mut self, positions: Range<usize>, revision: u64) {
        for record in self.0.remove_range(positions).iter() {
            let mut cell = record.cell();
            cell.cancel(revision);
            self.put(record.kind(), record.name, &cell, None);
        }
    }

    /// Removes some of the cells at these positions, and returns how many.
    pub(crate) fn remove_where(&mut self, positions: Range<usize>, unwanted: impl Fn(Record<'_>) -> bool) -> usize {
        self.0.remove_where(positions, unwanted)
    }
}
