//! A page of [records](super::record), as the sequence of a key's cells holds them.

use std::borrow::Cow;
use std::cmp::Reverse;

use super::record::{Order, Record};
use crate::base::buffer;
use crate::base::relocate::relocate_field;
use crate::base::wire::Reader;
use crate::sequence::{PAGE_WEIGHT, Page, StoredPage};

/// A number that ascends with the order of the records. Later generations are rare, and share one.
pub(super) fn sort_key((Reverse(generation), tag, name): Order<'_>) -> u64 {
    let bytes = std::array::from_fn(|at| if at == 0 { tag } else { name.get(at - 1).copied().unwrap_or(0) });
    if generation == 0 { u64::from_be_bytes(bytes) } else { 0 }
}

/// See the module's documentation.
#[derive(Clone, Default)]
pub(crate) struct CellPage {
    pub(super) bytes: Vec<u8>,
    len: usize,
    load: usize,
}

relocate_field!(CellPage: Self { bytes, .. } => bytes);

/// Iterates over the records of a page.
#[derive(Clone)]
pub(crate) struct Records<'a> {
    reader: Reader<'a>,
    len: usize,
    /// The record before the next one.
    last: Record<'a>,
}

impl<'a> Records<'a> {
    fn new(bytes: &'a [u8], len: usize) -> Self {
        Self { reader: Reader::new("page of cells", bytes), len, last: Record::START }
    }

    /// Returns false at the end.
    #[inline]
    fn advance(&mut self) -> bool {
        let Some(len) = self.len.checked_sub(1) else { return false };
        self.len = len;
        self.last.advance(&mut self.reader).expect("invariant: a stored page is valid");
        true
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    #[inline]
    fn next(&mut self) -> Option<Record<'a>> {
        self.advance().then_some(self.last)
    }

    fn nth(&mut self, skipped: usize) -> Option<Record<'a>> {
        (0..=skipped).all(|_| self.advance()).then_some(self.last)
    }
}

impl DoubleEndedIterator for Records<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.nth_back(0)
    }

    fn nth_back(&mut self, skipped: usize) -> Option<Self::Item> {
        let at = self.len.checked_sub(skipped + 1)?;
        let found = self.clone().nth(at);
        self.len = at;
        found
    }
}

impl CellPage {
    /// The page with these valid bytes.
    pub(super) fn of_bytes(bytes: &[u8], len: usize) -> Self {
        Self { bytes: bytes.to_vec(), len, load: Records::new(bytes, len).map(|record| record.load()).sum() }
    }

    /// The page with these records.
    pub(super) fn of<'a>(records: impl IntoIterator<Item = Record<'a>>) -> Self {
        let (mut page, mut last) = (Self::default(), Record::START);
        for record in records {
            record.put(&last, &mut page.bytes);
            (page.len, page.load, last) = (page.len + 1, page.load + record.load(), record);
        }
        page.bytes.shrink_to_fit();
        page
    }

    /// The records from a position on, and the offset of the first.
    fn from(&self, at: usize) -> (Records<'_>, usize) {
        let mut rest = self.iter();
        (0..at).for_each(|_| _ = rest.advance());
        let offset = self.bytes.len() - rest.reader.left();
        (rest, offset)
    }

    /// Removes records at a position, and inserts one. Only the record after them needs a new encoding.
    fn splice(&mut self, at: usize, removed: usize, inserted: Option<Record<'_>>) {
        let (mut rest, start) = self.from(at);
        let (mut before, mut bytes) = (rest.last, Vec::with_capacity(128));
        let removed_load: usize = rest.by_ref().take(removed).map(|record| record.load()).sum();
        for record in inserted.into_iter().chain(rest.next()) {
            record.put(&before, &mut bytes);
            before = record;
        }
        let end = self.bytes.len() - rest.reader.left();

        buffer::reserve(&mut self.bytes, bytes.len().saturating_sub(end - start));
        self.bytes.splice(start..end, bytes);
        self.len = self.len - removed + usize::from(inserted.is_some());
        self.load = self.load - removed_load + inserted.map_or(0, |record| record.load());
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

    fn load(&self) -> usize {
        self.load
    }

    fn weight_of(record: Record<'_>) -> usize {
        record.load()
    }

    fn iter(&self) -> Records<'_> {
        Records::new(&self.bytes, self.len)
    }

    fn insert(&mut self, at: usize, record: Record<'_>) {
        self.splice(at, 0, Some(record));
    }

    fn remove(&mut self, at: usize) {
        self.splice(at, 1, None);
    }

    fn split_off(&mut self, at: usize) -> Self {
        let (records, offset) = self.from(at);
        let rest = Self::of(records);
        self.bytes.truncate(offset);
        self.bytes.shrink_to_fit();
        (self.len, self.load) = (at, self.load - rest.load);
        rest
    }

    fn append(&mut self, next: &Self) {
        *self = Self::of(self.iter().chain(next.iter()));
    }

    /// Lists and streams grow in front of their TTL and their tombstones.
    fn ends_run(&self, at: usize, record: Record<'_>) -> bool {
        record.is_packed() && self.iter().nth(at).is_some_and(|next| next.tag != record.tag)
    }

    fn retain(&mut self, from: usize, mut keep: impl FnMut(Record<'_>) -> bool) {
        let kept = self.iter().enumerate().filter(|(at, record)| *at < from || keep(*record));
        *self = Self::of(kept.map(|(_, record)| record));
    }

    fn first_key(&self) -> u64 {
        self.iter().next().map_or(0, |first| sort_key(first.order()))
    }
}

impl StoredPage for CellPage {
    const KIND: u8 = 7;

    fn bytes(&self) -> Cow<'_, [u8]> {
        Cow::Borrowed(&self.bytes)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut last = Record::START;
        let records = Reader::new("page of cells", bytes).rest(|reader| last.advance(reader).map(|()| last)).ok()?;
        let is_valid =
            records.iter().all(Record::is_valid) && records.is_sorted_by(|one, next| one.order() < next.order());
        Some(Self::of(records)).filter(|page| is_valid && page.bytes == bytes)
    }

    fn may_precede(&self, next: &Self) -> bool {
        self.iter().next_back().as_ref().map(Record::order) < next.iter().next().as_ref().map(Record::order)
    }
}
