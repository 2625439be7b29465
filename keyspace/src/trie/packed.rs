//! Leaves of many small items: one allocation holds the bytes of all of them.
//!
//! An allocation for each item would take 24 bytes more: a pointer, a reference count and a length. A change moves the
//! bytes after the item, usually less than 2 KB.

use std::borrow::Cow;
use std::marker::PhantomData;
use std::ops::Range;

use triomphe::ThinArc;

use super::items::{self, Items};
use super::map::Trie;
use super::totals::{Keyed, Summary};
use crate::base::buffer;
use crate::base::relocate::{Allocation, Census, Mover, Position, Relocate, relocate_field};

/// How items are written in a packed leaf.
pub trait Packing: 'static {
    /// The summary that branches store about the items below them.
    type Summary: Summary;

    /// An item that refers to its bytes.
    type Item<'a>: Keyed<Summary = Self::Summary> + Copy;

    /// See [`Items::LEAF_MAX`].
    const LEAF_MAX: usize = items::LEAF_MAX;

    /// The bytes of an item.
    fn bytes(item: Self::Item<'_>) -> Cow<'_, [u8]>;

    /// The item with these bytes.
    fn item(bytes: &[u8]) -> Self::Item<'_>;
}

/// Items with more bytes have an allocation of their own. Copies of a leaf share it, and changes of other items do not
/// move it.
const LONG: usize = 1024;

/// An item that is too large for the bytes of its leaf, or empty.
pub type Lone = ThinArc<(), u8>;

/// The items of a leaf as bytes.
pub struct Packed<P> {
    /// The end of each item in `bytes`. An item without bytes there is in `long`.
    ends: Vec<u16>,
    bytes: Vec<u8>,
    /// Long items and empty ones, in order. Most leaves have none, so this is one word.
    long: Option<Box<Long>>,
    packing: PhantomData<P>,
}

#[derive(Clone, Default)]
struct Long(Vec<Lone>);

relocate_field!(Long: Self(items) => items);

impl<P> Default for Packed<P> {
    fn default() -> Self {
        Self { ends: Vec::new(), bytes: Vec::new(), long: None, packing: PhantomData }
    }
}

impl<P> Clone for Packed<P> {
    fn clone(&self) -> Self {
        let Self { ends, bytes, long, packing } = self;
        Self { ends: ends.clone(), bytes: bytes.clone(), long: long.clone(), packing: *packing }
    }
}

impl<P> Packed<P> {
    fn range(&self, at: usize) -> Range<usize> {
        let start = if at == 0 { 0 } else { self.ends[at - 1] };
        start.into()..self.ends[at].into()
    }

    /// The number of items in `long` before a position.
    fn long_before(&self, at: usize) -> usize {
        let Some(long) = &self.long else { return 0 };
        if at == self.ends.len() {
            return long.0.len();
        }
        (0..at).filter(|at| self.range(*at).is_empty()).count()
    }

    #[inline(always)]
    fn bytes_of(&self, at: usize) -> &[u8] {
        let range = self.range(at);
        match &self.long {
            Some(long) if range.is_empty() => &long.0[self.long_before(at)].slice,
            _ => &self.bytes[range],
        }
    }

    /// Whether an item of `new` bytes can replace one of `old` bytes.
    fn fits(&self, new: usize, old: usize) -> bool {
        (1..=LONG).contains(&new) && self.bytes.len() - old + new <= u16::MAX.into()
    }

    /// Replaces the bytes of the item at a position by others that fit.
    fn set_bytes(&mut self, at: usize, new: &[u8]) {
        let (old, len) = (self.range(at), self.bytes.len());
        let end = old.start + new.len();
        if end != old.end {
            buffer::reserve(&mut self.bytes, new.len().saturating_sub(old.len()));
            self.bytes.resize(len.max(len - old.len() + new.len()), 0);
            self.bytes.copy_within(old.end..len, end);
            self.bytes.truncate(len - old.len() + new.len());
            // Invariant: all ends fit, see `fits`. So the sums are right, though a difference may be negative.
            let change = (end as u16).wrapping_sub(old.end as u16);
            self.ends[at..].iter_mut().for_each(|end| *end = end.wrapping_add(change));
        }
        self.bytes[old.start..end].copy_from_slice(new);
    }

    /// Inserts an item without bytes here.
    fn insert_end(&mut self, at: usize) {
        let start = if at == 0 { 0 } else { self.ends[at - 1] };
        items::insert(&mut self.ends, at, start);
    }

    fn insert_long(&mut self, at: usize, item: Lone) {
        let place = self.long_before(at);
        items::insert(&mut self.long.get_or_insert_default().0, place, item);
        self.insert_end(at);
    }

    fn insert_bytes(&mut self, at: usize, bytes: &[u8]) {
        if self.fits(bytes.len(), 0) {
            self.insert_end(at);
            self.set_bytes(at, bytes);
        } else {
            self.insert_long(at, ThinArc::from_header_and_slice((), bytes));
        }
    }
}

impl<P: Packing> Packed<P> {
    /// Inserts an item at a position.
    pub fn insert(&mut self, at: usize, item: P::Item<'_>) {
        self.insert_bytes(at, &P::bytes(item));
    }

    /// Adds an item after all others.
    pub fn push(&mut self, item: P::Item<'_>) {
        self.insert(self.ends.len(), item);
    }

    /// Replaces the item at a position, which must exist.
    pub fn replace(&mut self, at: usize, item: P::Item<'_>) {
        let (old, new) = (self.range(at).len(), P::bytes(item));
        if old > 0 && self.fits(new.len(), old) {
            self.set_bytes(at, &new);
        } else {
            self.remove(at);
            self.insert_bytes(at, &new);
        }
    }
}

impl<P: Packing> Items for Packed<P> {
    type Summary = P::Summary;
    type Ref<'a> = P::Item<'a>;
    /// Small items leave nothing to be freed.
    type Removed = Option<Lone>;

    const LEAF_MAX: usize = P::LEAF_MAX;

    fn len(&self) -> usize {
        self.ends.len()
    }

    fn at(&self, at: usize) -> P::Item<'_> {
        P::item(self.bytes_of(at))
    }

    fn remove(&mut self, at: usize) -> Option<Lone> {
        let (range, long) = (self.range(at), self.long_before(at));
        let removed = self.long.as_mut().filter(|_| range.is_empty()).map(|all| all.0.remove(long));
        self.set_bytes(at, &[]);
        self.ends.remove(at);
        removed
    }

    fn split_off(&mut self, at: usize) -> Self {
        let long = self.long_before(at);
        let long = self.long.as_mut().map(|all| Box::new(Long(all.0.split_off(long)))).filter(|all| !all.0.is_empty());
        let start = if at == 0 { 0 } else { self.ends[at - 1] };
        let mut ends = items::split_off(&mut self.ends, at);
        ends.iter_mut().for_each(|end| *end -= start);
        let bytes = self.bytes[start.into()..].to_vec();
        self.bytes.truncate(start.into());
        Self { ends, bytes, long, packing: PhantomData }
    }

    fn append(&mut self, next: &Self) {
        buffer::reserve(&mut self.bytes, next.bytes.len());
        let mut long = next.long.iter().flat_map(|all| &all.0);
        for at in 0..next.ends.len() {
            let range = next.range(at);
            if range.is_empty() {
                long.next().into_iter().for_each(|item| self.insert_long(self.ends.len(), item.clone()));
            } else {
                self.insert_bytes(self.ends.len(), &next.bytes[range]);
            }
        }
    }

    fn shrink(&mut self) {
        items::shrink(&mut self.ends);
        if self.bytes.capacity() / 4 * 3 > self.bytes.len() {
            self.bytes.shrink_to_fit();
        }
        self.long.take_if(|all| all.0.is_empty());
    }
}

impl<P: Packing> Trie<Packed<P>> {
    /// Looks up and changes or inserts in one descent. `edit` gets the item of the key, if there is one, and may return
    /// an item of the same key to store. Returns whether an item was added.
    pub fn upsert_packed<'n>(
        &mut self,
        tag: u32,
        key: &[u8],
        edit: impl FnOnce(Option<P::Item<'_>>) -> Option<P::Item<'n>>,
    ) -> bool {
        self.change(tag, key, |items, place| {
            let new = edit(place.ok().map(|at| items.at(at)));
            debug_assert!(new.is_none_or(|new| new.key() == key));
            match (new, place) {
                (Some(new), Ok(at)) => items.replace(at, new),
                (Some(new), Err(at)) => {
                    items.insert(at, new);
                    return true;
                }
                (None, _) => {}
            }
            false
        })
    }
}

impl<P> Relocate for Packed<P> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_vec(&self.ends));
        census(Allocation::of_vec(&self.bytes));
        self.long.as_ref()?.survey(at, census)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.vec(&mut self.ends);
        mover.vec(&mut self.bytes);
        self.long.as_mut()?.relocate(at, mover)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Word<'a>(&'a [u8]);

    impl Keyed for Word<'_> {
        type Summary = ();

        fn key(&self) -> &[u8] {
            self.0
        }

        fn weight(&self) -> usize {
            self.0.len()
        }
    }

    enum Words {}

    impl Packing for Words {
        type Summary = ();
        type Item<'a> = Word<'a>;

        fn bytes(word: Self::Item<'_>) -> Cow<'_, [u8]> {
            word.0.into()
        }

        fn item(bytes: &[u8]) -> Word<'_> {
            Word(bytes)
        }
    }

    fn all(items: &Packed<Words>) -> Vec<Vec<u8>> {
        items.iter_from(0).map(|word| word.0.to_vec()).collect()
    }

    #[derive(Clone, Debug)]
    enum Step {
        Insert(usize, Vec<u8>),
        Replace(usize, Vec<u8>),
        Remove(usize),
        /// Splits, and joins the parts in the other order.
        Turn(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let len = prop_oneof![4 => 0..20_usize, 1 => 900..1100_usize, 1 => Just(0), 1 => Just(70_000)];
        let word = (len, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]);
        prop_oneof![
            6 => (any::<usize>(), word.clone()).prop_map(|(at, word)| Step::Insert(at, word)),
            3 => (any::<usize>(), word).prop_map(|(at, word)| Step::Replace(at, word)),
            2 => any::<usize>().prop_map(Step::Remove),
            1 => any::<usize>().prop_map(Step::Turn),
        ]
    }

    proptest! {
        /// Some runs have more bytes than an end can state.
        #[test]
        fn packed_items_behave_like_a_vector(steps in prop::collection::vec(step(), 0..400)) {
            let (mut items, mut model) = (Packed::<Words>::default(), Vec::<Vec<u8>>::new());
            for step in steps {
                match step {
                    Step::Insert(at, word) => {
                        let at = at % (model.len() + 1);
                        items.insert(at, Word(&word));
                        model.insert(at, word);
                    }
                    Step::Replace(at, word) if !model.is_empty() => {
                        let at = at % model.len();
                        items.replace(at, Word(&word));
                        model[at] = word;
                    }
                    Step::Remove(at) if !model.is_empty() => {
                        let at = at % model.len();
                        items.remove(at);
                        items.shrink();
                        model.remove(at);
                    }
                    Step::Replace(..) | Step::Remove(_) => {}
                    Step::Turn(at) => {
                        let at = at % (model.len() + 1);
                        let view = items.clone();
                        let mut turned = items.split_off(at);
                        turned.append(&items);
                        items = turned;
                        prop_assert_eq!(all(&view), &model[..]);
                        model.rotate_left(at);
                    }
                }
            }
            prop_assert_eq!(all(&items), model);
        }
    }

    #[test]
    fn copies_of_a_long_item_share_its_bytes() {
        let mut items = Packed::<Words>::default();
        items.push(Word(&[7; LONG + 1]));
        items.push(Word(&[7; LONG]));
        let shares: Vec<bool> =
            items.iter_from(0).zip(items.clone().iter_from(0)).map(|(one, copy)| std::ptr::eq(one.0, copy.0)).collect();
        assert_eq!(shares, [true, false]);
    }
}
