//! Pages of records: the bytes of a stream's entries, and of its consumer groups.
//!
//! A record is written as the difference from the one before it in the page. An entry repeats neither the milliseconds
//! nor the field names of the entry before, so one with a short value takes about five bytes in addition to the value.
//!
//! Invariant: removing a record never makes the others longer than all of them were before. So no page outgrows its
//! limit except by an insertion, which the sequence checks.

use std::borrow::Cow;
use std::ops::Range;

use super::id::Id;
use crate::base::relocate::relocate_field;
use crate::base::{buffer, wire};
use crate::sequence::{Page, StoredPage};

/// A kind of records. `groups` describes those with a group; all entries have [`RecordKind::ENTRIES`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordKind {
    pub group: u64,
    pub part: u64,
}

impl RecordKind {
    /// The entries come last, because a sequence grows best at its end.
    pub const ENTRIES: Self = Self { group: u64::MAX, part: 0 };
}

/// The key of a record: its place in the stream's sequence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub kind: RecordKind,
    pub id: Id,
}

impl Key {
    /// A number that ascends with the keys, for [`Page::first_key`]: one bit for entries, then the milliseconds; else
    /// 11 bits of the group, 8 of the part, and 44 of the milliseconds.
    pub fn number(&self) -> u64 {
        const ENTRY: u64 = 1 << 63;
        if self.kind == RecordKind::ENTRIES {
            return ENTRY | self.id.ms.min(ENTRY - 1);
        }
        let (mut number, mut left) = (0, 63);
        for (value, bits) in [(self.kind.group, 11), (self.kind.part, 8), (self.id.ms, 44)] {
            let most = (1 << bits) - 1;
            left -= bits;
            if value >= most {
                // What follows must not matter for numbers that share this one.
                return (((number << bits | most) + 1) << left) - 1;
            }
            number = number << bits | value;
        }
        number
    }
}

/// A record. `names` and `values` are strings with their lengths ([`put_string`]); only entries have names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    pub key: Key,
    pub names: &'a [u8],
    pub values: &'a [u8],
}

impl<'a> Record<'a> {
    /// The names and values of an entry, in turn.
    pub(super) fn fields(&self) -> Vec<&'a [u8]> {
        strings(self.names).zip(strings(self.values)).flat_map(<[_; 2]>::from).collect()
    }

    /// Whether an entry has fields, and each a value.
    pub(super) fn is_sound(&self) -> bool {
        if self.key.kind != RecordKind::ENTRIES {
            return self.names.is_empty();
        }
        let (mut names, mut values) = (self.names, self.values);
        while !names.is_empty() {
            if string(&mut names).is_none() || string(&mut values).is_none() {
                return false;
            }
        }
        values.is_empty() && !self.names.is_empty()
    }
}

/// Appends a string with its length.
pub fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    wire::put_bytes(out, string);
}

/// Takes a number that [`wire::put_u64`] wrote.
pub fn number(bytes: &mut &[u8]) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    loop {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(number);
        }
        shift += 7;
        if shift > 63 {
            return None;
        }
    }
}

/// Takes a string that [`put_string`] wrote.
pub fn string<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(number(bytes)?).ok()?;
    let (string, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(string)
}

/// Iterates over strings that [`put_string`] wrote.
pub fn strings(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || string(&mut bytes))
}

/// Flags in the first byte of a record. The other six bits are the milliseconds since the record before.
const NEW_KIND: u8 = 1;
const NEW_NAMES: u8 = 2;
/// The milliseconds do not fit in that byte: the rest follows.
const MORE_MS: u64 = 63;

/// Writes a record after the one with the key `before`.
fn put(out: &mut Vec<u8>, before: Key, new_names: bool, record: Record<'_>) {
    let Key { kind, id } = record.key;
    let new_kind = kind != before.kind;
    let from = if new_kind { Id::MIN } else { before.id };
    let ms = id.ms - from.ms;
    let flags = if new_kind { NEW_KIND } else { 0 } | if new_names { NEW_NAMES } else { 0 };
    out.push(flags | (ms.min(MORE_MS) as u8) << 2);
    if new_kind {
        // The entries' kind takes one byte.
        wire::put_u64(out, kind.group.wrapping_add(1));
        wire::put_u64(out, kind.part);
    }
    if ms >= MORE_MS {
        wire::put_u64(out, ms - MORE_MS);
    }
    wire::put_u64(out, if ms == 0 { id.seq - from.seq } else { id.seq });
    if new_names {
        put_string(out, record.names);
    }
    put_string(out, record.values);
}

/// Number of bytes that a number takes.
fn size(number: u64) -> usize {
    (number.max(1).ilog2() / 7 + 1) as usize
}

pub(super) fn string_size(string: &[u8]) -> usize {
    size(string.len() as u64) + string.len()
}

/// Reads records from the start of a page.
#[derive(Clone, Default)]
struct Cursor<'a> {
    rest: &'a [u8],
    key: Key,
    names: &'a [u8],
    /// The bytes that were left behind these names.
    behind_names: usize,
}

impl<'a> Iterator for Cursor<'a> {
    type Item = Record<'a>;

    /// Returns `None` at the end, and for bytes that [`put`] never writes.
    fn next(&mut self) -> Option<Record<'a>> {
        let (flags, rest) = self.rest.split_first()?;
        self.rest = rest;
        if flags & NEW_KIND != 0 {
            let group = number(&mut self.rest)?.wrapping_sub(1);
            let kind = RecordKind { group, part: number(&mut self.rest)? };
            (self.key, self.names) = (Key { kind, id: Id::MIN }, &[]);
        }
        let mut ms = u64::from(flags >> 2);
        if ms == MORE_MS {
            ms = number(&mut self.rest)?.checked_add(ms)?;
        }
        let seq = number(&mut self.rest)?;
        let id = self.key.id;
        self.key.id = match ms {
            0 => Id { seq: id.seq.checked_add(seq)?, ..id },
            _ => Id { ms: id.ms.checked_add(ms)?, seq },
        };
        if flags & NEW_NAMES != 0 {
            self.names = string(&mut self.rest)?;
            self.behind_names = self.rest.len();
        }
        let values = string(&mut self.rest)?;
        Some(Record { key: self.key, names: self.names, values })
    }
}

impl Cursor<'_> {
    /// Whether a record that follows has to bring its names.
    fn needs_names(&self, record: &Record<'_>) -> bool {
        let names = if record.key.kind == self.key.kind { self.names } else { &[] };
        record.names != names
    }
}

/// A page of records.
#[derive(Clone, Default)]
pub struct Records {
    bytes: Vec<u8>,
    len: u32,
    /// The key of the last record, and where its names are, so that appending does not read the page.
    last: Key,
    names: Range<usize>,
}

relocate_field!(Records: Self { bytes, .. } => bytes);

impl Records {
    fn cursor(&self) -> Cursor<'_> {
        Cursor { rest: &self.bytes, ..Cursor::default() }
    }

    /// A cursor after the first `count` records.
    fn cursor_at(&self, count: usize) -> Cursor<'_> {
        let mut ahead = self.cursor();
        (0..count).for_each(|_| _ = ahead.next());
        ahead
    }

    fn push(&mut self, record: Record<'_>) {
        buffer::reserve(&mut self.bytes, Self::weight_of(record));
        let same_kind = record.key.kind == self.last.kind;
        let names = if same_kind { self.names.clone() } else { 0..0 };
        let new_names = self.bytes[names.clone()] != *record.names;
        put(&mut self.bytes, self.last, new_names, record);
        let end = self.bytes.len() - string_size(record.values);
        self.names = if new_names { end - record.names.len()..end } else { names };
        self.last = record.key;
        self.len += 1;
    }

    /// Finds the last record again after the page has changed elsewhere than at its end.
    fn find_last(&mut self) {
        let mut ahead = self.cursor();
        while ahead.next().is_some() {}
        let end = self.bytes.len() - ahead.behind_names;
        let names = if ahead.names.is_empty() { 0..0 } else { end - ahead.names.len()..end };
        (self.last, self.names) = (ahead.key, names);
    }

    /// Replaces up to one record at a position by up to one other.
    fn replace(&mut self, at: usize, removed: bool, new: Option<Record<'_>>) {
        let mut ahead = self.cursor_at(at);
        let mut before = ahead.clone();
        let from = self.bytes.len() - ahead.rest.len();
        if removed {
            ahead.next();
        }
        // The record after the change is written as the difference from the new one.
        let next = ahead.next();
        let to = self.bytes.len() - ahead.rest.len();
        let mut bytes = Vec::with_capacity(new.map_or(0, Self::weight_of) + to - from);
        for record in new.into_iter().chain(next) {
            put(&mut bytes, before.key, before.needs_names(&record), record);
            (before.key, before.names) = (record.key, record.names);
        }
        // Without names, nothing but its key is known of the last record.
        let same_last = next.is_some() && self.names.is_empty();
        buffer::reserve(&mut self.bytes, bytes.len().saturating_sub(to - from));
        self.bytes.splice(from..to, bytes);
        self.len = self.len + u32::from(new.is_some()) - u32::from(removed);
        if !same_last {
            self.find_last();
        }
    }
}

impl Page for Records {
    type Element<'a> = Record<'a>;
    type Iter<'a> = Iter<'a>;

    fn len(&self) -> usize {
        self.len as usize
    }

    fn weight(&self) -> usize {
        self.bytes.len()
    }

    /// The size of the record at the start of a page, where it is longest.
    fn weight_of(record: Record<'_>) -> usize {
        let Key { kind, id } = record.key;
        let kind = if kind == RecordKind::default() { 0 } else { size(kind.group.wrapping_add(1)) + size(kind.part) };
        let ms = if id.ms < MORE_MS { 0 } else { size(id.ms - MORE_MS) };
        let names = if record.names.is_empty() { 0 } else { string_size(record.names) };
        1 + kind + ms + size(id.seq) + names + string_size(record.values)
    }

    fn iter(&self) -> Iter<'_> {
        Iter { ahead: self.cursor(), decoded: None }
    }

    fn insert(&mut self, at: usize, record: Record<'_>) {
        if at == self.len() {
            return self.push(record);
        }
        self.replace(at, false, Some(record));
    }

    fn remove(&mut self, at: usize) {
        self.replace(at, true, None);
    }

    fn split_off(&mut self, at: usize) -> Self {
        let mut ahead = self.cursor_at(at);
        let (cut, mut rest) = (self.bytes.len() - ahead.rest.len(), Self::default());
        if let Some(first) = ahead.next() {
            rest.push(first);
            rest.bytes.extend_from_slice(ahead.rest);
            rest.len = self.len - at as u32;
            rest.find_last();
        }
        self.bytes.truncate(cut);
        self.bytes.shrink_to_fit();
        self.len = at as u32;
        self.find_last();
        rest
    }

    fn append(&mut self, next: &Self) {
        let mut ahead = next.cursor();
        if let Some(first) = ahead.next() {
            self.push(first);
            buffer::reserve(&mut self.bytes, ahead.rest.len());
            self.bytes.extend_from_slice(ahead.rest);
            self.len += next.len - 1;
            self.find_last();
        }
    }

    fn first_key(&self) -> u64 {
        self.cursor().next().map_or(0, |first| first.key.number())
    }
}

impl StoredPage for Records {
    const KIND: u8 = 6;

    fn bytes(&self) -> Cow<'_, [u8]> {
        Cow::Borrowed(&self.bytes)
    }

    /// Writes the records again: only then are the bytes certainly those that [`put`] writes.
    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut page = Self { bytes: Vec::with_capacity(bytes.len()), ..Self::default() };
        for record in (Cursor { rest: bytes, ..Cursor::default() }) {
            if page.len > 0 && record.key <= page.last || !record.is_sound() {
                return None;
            }
            page.push(record);
        }
        (page.bytes == bytes).then_some(page)
    }

    fn may_precede(&self, next: &Self) -> bool {
        next.cursor().next().is_some_and(|first| self.last < first.key)
    }
}

/// An iterator over the records of a page.
#[derive(Clone)]
pub struct Iter<'a> {
    ahead: Cursor<'a>,
    /// The records that are left, once an iteration has begun at the end: a page can only be read forwards.
    decoded: Option<std::vec::IntoIter<Record<'a>>>,
}

impl<'a> Iterator for Iter<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        match &mut self.decoded {
            None => self.ahead.next(),
            Some(decoded) => decoded.next(),
        }
    }
}

impl<'a> DoubleEndedIterator for Iter<'a> {
    fn next_back(&mut self) -> Option<Record<'a>> {
        let Self { ahead, decoded } = self;
        decoded.get_or_insert_with(|| ahead.collect::<Vec<_>>().into_iter()).next_back()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A record that owns its bytes.
    type Owned = (Key, Vec<u8>, Vec<u8>);

    fn record((key, names, values): &Owned) -> Record<'_> {
        Record { key: *key, names, values }
    }

    fn contents(page: &Records) -> Vec<Owned> {
        page.iter().map(|record| (record.key, record.names.to_vec(), record.values.to_vec())).collect()
    }

    /// The page that appending these records makes.
    fn appended(records: &[Owned]) -> Records {
        let mut page = Records::default();
        records.iter().for_each(|one| page.insert(page.len(), record(one)));
        page
    }

    /// A page must not depend on how it came about, and must know its end.
    fn check(page: &Records, records: &[Owned]) {
        assert_eq!(contents(page), records);
        let fresh = appended(records);
        assert_eq!(page.bytes(), fresh.bytes());
        assert_eq!((page.last, page.names.clone()), (fresh.last, fresh.names));
        assert_eq!(page.len(), records.len());
        let backwards: Vec<_> = page.iter().rev().map(|record| record.key).collect();
        assert!(backwards.iter().rev().eq(records.iter().map(|(key, ..)| key)));
        if !records.is_empty() {
            let restored = Records::from_bytes(&page.bytes()).expect("our own bytes");
            assert_eq!(contents(&restored), records);
        }
    }

    fn any_record() -> impl Strategy<Value = Owned> {
        let number = || prop_oneof![0..4u64, 0..200u64, Just(1 << 41), Just(u64::MAX)];
        let names = prop_oneof![Just("f"), Just("longer"), Just("other")];
        (0..4u64, 0..3u64, number(), number(), names, 0..100usize).prop_map(|(group, part, ms, seq, name, len)| {
            let id = Id { ms, seq };
            let (mut names, mut values) = (Vec::new(), Vec::new());
            if group == 3 {
                put_string(&mut names, name.as_bytes());
                put_string(&mut values, &vec![b'v'; len]);
                return (Key { kind: RecordKind::ENTRIES, id }, names, values);
            }
            (Key { kind: RecordKind { group, part }, id }, names, vec![b'v'; len])
        })
    }

    /// Sorted records without duplicates.
    fn any_records() -> impl Strategy<Value = Vec<Owned>> {
        prop::collection::vec(any_record(), 0..40).prop_map(|mut records| {
            records.sort();
            records.dedup_by_key(|(key, ..)| *key);
            records
        })
    }

    proptest! {
        #[test]
        fn pages_change_as_a_list_does(mut records in any_records(), changes in prop::collection::vec((0..5u8, 0..40usize, any_record()), 0..20)) {
            let mut page = appended(&records);
            check(&page, &records);
            for (what, at, new) in changes {
                let weight = page.weight();
                match what {
                    0..=1 if at < records.len() => {
                        page.remove(at);
                        records.remove(at);
                        prop_assert!(page.weight() < weight);
                    }
                    2 => if let Err(at) = records.binary_search_by_key(&new.0, |(key, ..)| *key) {
                        page.insert(at, record(&new));
                        records.insert(at, new.clone());
                        // The next entry may need its names again.
                        let names = records.get(at + 1).filter(|_| !new.1.is_empty()).map_or(0, |next| string_size(&next.1));
                        prop_assert!(page.weight() <= weight + names + Records::weight_of(record(&new)));
                    },
                    3 if at <= records.len() => {
                        let rest = page.split_off(at);
                        check(&page, &records[..at]);
                        check(&rest, &records[at..]);
                        prop_assert!(rest.weight() <= weight);
                        let both = page.weight() + rest.weight();
                        page.append(&rest);
                        prop_assert!(page.weight() <= both);
                    }
                    _ => {}
                }
                check(&page, &records);
            }
        }

        #[test]
        fn numbers_ascend_with_the_keys(one in any_record(), other in any_record()) {
            let (one, other) = (one.0.min(other.0), one.0.max(other.0));
            prop_assert!(one.number() <= other.number(), "{one:?} {other:?}");
        }

        #[test]
        fn damaged_pages_are_rejected_or_valid(records in any_records(), at in 0..1000usize, value in 0u8..) {
            let mut bytes = appended(&records).bytes().to_vec();
            if !bytes.is_empty() {
                let at = at % bytes.len();
                bytes[at] = value;
            }
            if let Some(page) = Records::from_bytes(&bytes) {
                prop_assert_eq!(&*page.bytes(), &bytes);
                check(&page, &contents(&page));
            }
        }
    }

    #[test]
    fn a_record_is_longest_at_the_start_of_a_page() {
        for id in [Id::MIN, Id { ms: 62, seq: 1 }, Id { ms: 63, seq: 200 }, Id::MAX] {
            for kind in [RecordKind::default(), RecordKind { group: 1, part: 2 }, RecordKind::ENTRIES] {
                let record = Record { key: Key { kind, id }, names: b"\x01f", values: &[1; 200] };
                let mut page = Records::default();
                page.insert(0, record);
                assert_eq!(page.weight(), Records::weight_of(record), "{id:?} {kind:?}");
            }
        }
    }
}
