//! Chunking: splits large collections into chunks of bounded size. Checkpoints write chunks, snapshots send them, and
//! digests cover them.
//!
//! One rule covers all of them. The keys of a slot, the fields of a large hash and the pages of a long string are
//! elements of a trie ([`Chunked`]). A trie is cut into parts ([`crate::trie::parts`]), and each part is a chunk. A
//! small value is stored in the chunk of its key. A value that weighs more than one part is *split*: its key only
//! stores the number of elements, and the parts of its trie are chunks of their own. So a change of one element
//! rewrites two chunks, however large the value is.
//!
//! Invariant: ids and boundaries of chunks depend only on the contents, because members compare them.

use std::any::Any;
use std::ops::RangeInclusive;

use crate::base::error::Corrupt;
use crate::base::hasher::{Hasher, SLOTS};
use crate::base::relocate::{Census, Mover, Position, Relocate};
use crate::base::wire::{self, Reader};
use crate::flash::pages::Paged;
use crate::trie::parts::{DiffRange, PART_WEIGHT, Part, Subtree};
use crate::trie::{FreeInSteps, Items, Iter, Keyed, Trie};

/// Format version of a chunk.
pub(crate) const VERSION: u8 = 2;

/// Kind of the elements of a chunk: keys. The types of values have kinds of their own.
pub(crate) const KEYS: u8 = 0;

/// The position of a chunk. Its id consists of these fields in this order, so the chunks of a slot follow each other,
/// and those of its keys come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    pub(crate) db: u16,
    pub(crate) slot: u16,
    /// The hash of the key whose value the chunk belongs to; `None` for a part of the slot's keys.
    pub(crate) value: Option<u64>,
    /// The first hash in the chunk.
    pub(crate) start: u32,
}

impl Address {
    pub(crate) fn id(self) -> u128 {
        let of_value = u128::from(self.value.is_some());
        u128::from(self.db) << 112
            | (u128::from(self.slot) << 1 | of_value) << 96
            | u128::from(self.value.unwrap_or(0)) << 32
            | u128::from(self.start)
    }

    pub(crate) fn of(id: u128) -> Option<Self> {
        let (slot, value, of_value) = ((id >> 97) as u16 & 0x7fff, (id >> 32) as u64, id >> 96 & 1 == 1);
        if usize::from(slot) >= SLOTS || !of_value && value != 0 {
            return None;
        }
        Some(Self { db: (id >> 112) as u16, slot, value: of_value.then_some(value), start: id as u32 })
    }
}

/// A range of ids in which chunks may have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The range.
    pub ids: RangeInclusive<u128>,
    /// All chunks that are in it now: ids and the revisions of their last change.
    pub chunks: Vec<(u128, u64)>,
}

/// Collects the changes in a range of ids, in ascending order.
pub(crate) struct ChangeCollector {
    /// The address of the trie whose parts are reported next.
    pub(crate) address: Address,
    /// Parts with an earlier revision count as changed at this one.
    pub(crate) floor: u64,
    next: u128,
    chunks: Vec<(u128, u64)>,
    done: Vec<Change>,
}

impl ChangeCollector {
    /// Collects the changes of a slot.
    pub(crate) fn of_slot(db: u16, slot: u16, floor: u64) -> Self {
        let address = Address { db, slot, value: None, start: 0 };
        Self { address, floor, next: address.id(), chunks: Vec::new(), done: Vec::new() }
    }

    /// Adds the parts of a trie that have changed.
    pub(crate) fn parts<I: Items>(&mut self, trie: &Trie<I>, since: Option<u64>, at_least: u64) {
        let at_least = at_least.max(self.floor);
        let address = self.address;
        let id = |start| Address { start, ..address }.id();
        // If everything changed at once, no range is unchanged.
        for range in trie.changes(since.filter(|since| at_least <= *since)) {
            match range {
                DiffRange::Changed(part) => self.chunks.push((id(part.start()), part.changed_at().max(at_least))),
                DiffRange::Same(first, last) => {
                    let (first, last) = (id(first), id(last));
                    self.close(first);
                    self.next = last + 1;
                }
            }
        }
    }

    /// Adds all parts of a value by their starts and revisions, unless it has not changed.
    pub(crate) fn whole(&mut self, parts: &[(u32, u64)], changed_at: u64, since: Option<u64>) {
        let (address, floor) = (self.address, self.floor);
        let id = |start| Address { start, ..address }.id();
        if since.is_some_and(|since| changed_at.max(floor) <= since) {
            self.close(id(0));
            self.next = id(u32::MAX) + 1;
        } else {
            self.chunks.extend(parts.iter().map(|(start, revision)| (id(*start), floor.max(*revision))));
        }
    }

    fn close(&mut self, before: u128) {
        if self.next < before {
            self.done.push(Change { ids: self.next..=before - 1, chunks: std::mem::take(&mut self.chunks) });
        }
    }

    /// Completes the list with the remaining ids of the slot.
    pub(crate) fn finish(mut self) -> Vec<Change> {
        let last = Address { value: Some(u64::MAX), start: u32::MAX, ..self.address }.id();
        // The slot's last id may be the last id of all.
        if self.next <= last {
            self.done.push(Change { ids: self.next..=last, chunks: self.chunks });
        }
        self.done
    }
}

/// An element that has its own memory, in a trie that is cut into chunks.
pub(crate) trait Element: Keyed<Summary: Send + Sync> + Send + Sync + 'static {
    /// The kind of these elements in a chunk; `docs/internals/formats.md` lists all kinds.
    const KIND: u8;
    /// Writes the element.
    fn put(&self, tag: u32, out: &mut Vec<u8>);
    /// Reads a few bytes of the memory that [`Element::put`] will need, to prefetch it.
    fn touch(&self) -> u8 {
        0
    }
    /// Reads an element and returns it with its hash.
    fn read(reader: &mut Reader<'_>, hasher: &Hasher) -> Result<(u32, Self), Corrupt>;
}

/// The elements of one leaf of such a trie.
pub(crate) trait ElementItems: Items<Summary: Send + Sync> + Send + Sync + 'static {
    /// See [`Element::KIND`].
    const KIND: u8;
    /// See [`Element::put`].
    fn put(element: Self::Ref<'_>, tag: u32, out: &mut Vec<u8>);
    /// See [`Element::touch`].
    fn touch(element: Self::Ref<'_>) -> u8;
    /// Reads an element, adds it after the others and returns its hash.
    fn read(&mut self, reader: &mut Reader<'_>, hasher: &Hasher) -> Result<u32, Corrupt>;
}

impl<T: Element> ElementItems for Vec<T> {
    const KIND: u8 = T::KIND;

    fn put(element: &T, tag: u32, out: &mut Vec<u8>) {
        element.put(tag, out);
    }

    fn touch(element: &T) -> u8 {
        element.touch()
    }

    fn read(&mut self, reader: &mut Reader<'_>, hasher: &Hasher) -> Result<u32, Corrupt> {
        let (tag, element) = T::read(reader, hasher)?;
        self.push(element);
        Ok(tag)
    }
}

/// Writes a part of a trie as a chunk.
pub(crate) fn put_part<I: ElementItems>(part: &Part<'_, I>, out: &mut Vec<u8>) {
    out.extend_from_slice(&[VERSION, I::KIND, part.depth()]);
    // The elements are scattered in memory. These reads are independent, so the processor fetches many elements in
    // parallel.
    std::hint::black_box(part.iter().fold(0, |seen, (_, element)| seen ^ I::touch(element)));
    put_elements(part.items(), part.iter(), out);
}

fn put_elements<'a, I: ElementItems>(count: usize, elements: Iter<'a, I>, out: &mut Vec<u8>) {
    wire::put_len(out, count);
    elements.for_each(|(tag, element)| I::put(element, tag, out));
}

fn read_elements<I: ElementItems>(reader: &mut Reader<'_>, hasher: &Hasher) -> Result<(Vec<u32>, I), Corrupt> {
    let count = reader.count(1)?;
    let (mut tags, mut elements) = (Vec::with_capacity(count), I::default());
    for _ in 0..count {
        tags.push(elements.read(reader, hasher)?);
    }
    Ok((tags, elements))
}

/// A part of a split value of any type.
pub(crate) type AnyPart = Box<dyn Any + Send>;

/// Reads the elements of a chunk after their kind. All of them count as changed at the revision `at`.
pub(crate) fn read_subtree<I: ElementItems>(
    reader: Reader<'_>,
    address: Address,
    hasher: &Hasher,
    at: u64,
) -> Result<Subtree<I>, Corrupt> {
    read_subtree_as::<I, I>(reader, address, hasher, at)
}

/// Like [`read_subtree`], but converts the leaves to another type.
pub(crate) fn read_subtree_as<I: ElementItems, L: Items + From<I>>(
    mut reader: Reader<'_>,
    address: Address,
    hasher: &Hasher,
    at: u64,
) -> Result<Subtree<L>, Corrupt> {
    let depth = reader.u8()?;
    let (tags, elements) = read_elements::<I>(&mut reader, hasher)?;
    reader.end()?;
    let part = Subtree::new(address.start, depth, &tags, L::from(elements), at);
    part.ok_or(reader.corrupt("elements out of order, or not of this chunk"))
}

/// Reads the parts of split values that consist of one kind of elements.
pub(crate) struct PartReader {
    pub(crate) kind: u8,
    pub(crate) read: fn(Reader<'_>, Address, &Hasher, u64) -> Result<AnyPart, Corrupt>,
}

impl PartReader {
    pub(crate) const fn of<I: ElementItems>() -> Self {
        Self {
            kind: I::KIND,
            read: |reader, address, hasher, at| Ok(Box::new(read_subtree::<I>(reader, address, hasher, at)?)),
        }
    }
}

/// The elements of a value that may become large.
#[derive(Clone)]
pub(crate) struct Chunked<I: Items> {
    trie: Trie<I>,
    /// The revision at which the value was stored under its key. Every element counts as changed then, or later.
    since: u64,
}

impl<I: Items> Chunked<I> {
    /// An empty collection, created at a revision.
    pub(crate) fn new(at: u64) -> Self {
        let mut trie = Trie::new();
        trie.stamp(at);
        Self::of(trie)
    }

    pub(crate) fn of(trie: Trie<I>) -> Self {
        Self { trie, since: 0 }
    }

    pub(crate) fn trie(&self) -> &Trie<I> {
        &self.trie
    }

    pub(crate) fn trie_mut(&mut self) -> &mut Trie<I> {
        &mut self.trie
    }
}

/// The elements of a value of any type.
pub(crate) trait Elements {
    /// Whether the elements are too large for the chunk of their key, and are stored in separate chunks.
    fn is_split(&self) -> bool;
    /// Weight of what [`Elements::put`] writes.
    fn weight(&self) -> usize;
    /// Weight of all elements, also if they are split.
    fn full_weight(&self) -> usize;
    /// The part of that weight that takes no memory, now and after a load. Not part of the state.
    fn saved_bytes(&self) -> usize {
        0
    }
    /// Writes what is stored with the key: the number of elements, and the elements unless they are split.
    fn put(&self, out: &mut Vec<u8>);
    /// Reads what [`Elements::put`] wrote. Split elements are complete once [`Elements::fill`] has run.
    fn read(reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt>
    where
        Self: Sized;
    /// Sets the revision of the changes that follow.
    fn stamp(&mut self, at: u64);
    /// Records that the value was stored under its key at this revision.
    fn moved(&mut self, at: u64);
    /// The work to free them: one step for each element, and one for each 4 KB.
    fn work_to_free(&self) -> usize;
    /// Reports each part with the revision of its last change. Skips ranges without a change since the revision
    /// `since`.
    fn parts(&self, since: Option<u64>, out: &mut ChangeCollector);
    /// Writes the part that begins at `start`, if there is one.
    fn put_part(&self, start: u32, out: &mut Vec<u8>);
    /// Empties it and returns the elements, to be freed in steps.
    fn take_content(&mut self) -> Box<dyn FreeInSteps>;
    /// Whether the elements of a split value were not added yet.
    fn is_unfilled(&self) -> bool;
    /// Adds all parts of a split value that is being loaded. Returns false if they do not belong together.
    fn fill(&mut self, parts: Vec<AnyPart>, at: u64) -> bool;
    /// The pages, if they can move to flash one by one.
    fn paged(&self) -> Option<&dyn Paged> {
        None
    }
    /// Like [`Self::paged`], with the access that moving the pages needs.
    fn paged_mut(&mut self) -> Option<&mut dyn Paged> {
        None
    }
}

impl<I: ElementItems> Elements for Chunked<I> {
    fn is_split(&self) -> bool {
        self.trie.weight() > PART_WEIGHT
    }

    fn weight(&self) -> usize {
        if self.is_split() { 16 } else { self.trie.weight() }
    }

    fn full_weight(&self) -> usize {
        self.trie.weight()
    }

    fn put(&self, out: &mut Vec<u8>) {
        if self.is_split() {
            wire::put_len(out, self.trie.len());
        } else {
            put_elements(self.trie.len(), self.trie.iter(), out);
        }
    }

    fn read(reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        if split {
            let count = reader.u64()?;
            let count = u32::try_from(count).ok().filter(|count| *count > 0);
            return Ok(Self::of(Trie::unfilled(count.ok_or(reader.corrupt("number of elements"))?)));
        }
        let (tags, elements) = read_elements(reader, hasher)?;
        let trie = Trie::from_sorted(tags, elements, at).filter(|trie| trie.weight() <= PART_WEIGHT);
        trie.map(Self::of).ok_or(reader.corrupt("elements out of order, or too many for their key's chunk"))
    }

    fn stamp(&mut self, at: u64) {
        self.trie.stamp(at);
    }

    fn moved(&mut self, at: u64) {
        self.since = at;
    }

    fn work_to_free(&self) -> usize {
        self.trie.len() + self.trie.weight() / 4096
    }

    fn parts(&self, since: Option<u64>, out: &mut ChangeCollector) {
        out.parts(&self.trie, since, self.since);
    }

    fn put_part(&self, start: u32, out: &mut Vec<u8>) {
        if let Some(part) = self.trie.part(start) {
            put_part(&part, out);
        }
    }

    fn take_content(&mut self) -> Box<dyn FreeInSteps> {
        self.trie.take_content()
    }

    fn is_unfilled(&self) -> bool {
        self.trie.is_unfilled()
    }

    fn fill(&mut self, parts: Vec<AnyPart>, at: u64) -> bool {
        let parts: Option<Vec<Subtree<I>>> =
            parts.into_iter().map(|part| part.downcast().ok().map(|part| *part)).collect();
        let expected = self.trie.len();
        let Some(trie) = parts.and_then(|parts| Trie::assemble(parts, at)) else { return false };
        let whole = self.trie.is_unfilled() && trie.len() == expected && trie.weight() > PART_WEIGHT;
        if whole {
            self.trie = trie;
        }
        whole
    }
}

impl<I: Items + Relocate> Relocate for Chunked<I> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        self.trie.survey(at, census)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        self.trie.relocate(at, mover)
    }
}
