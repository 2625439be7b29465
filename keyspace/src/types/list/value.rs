//! The data structure of a list: a sequence of strings, and the name of the encoding that Redis would have chosen.

use std::ops::{Range, RangeBounds};

use super::small::{self, Small};
use crate::base::relocate::relocate_field;
use crate::base::settings::Setting;
use crate::sequence::{self, Sequence, Strings, Text};
use crate::types::traits::{GroupState, STEP_BYTES};

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The head, with index 0.
    Left,
    /// The tail.
    Right,
}

/// The largest list that Redis keeps in one listpack: the meaning of `list-max-listpack-size`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListLimits {
    bytes: usize,
    elements: usize,
}

/// A listpack without elements has this size.
const EMPTY_LISTPACK: usize = 7;

impl ListLimits {
    pub(crate) fn new(group: GroupState<'_>) -> Self {
        match group.settings.get(Setting::ListMaxListpackSize) {
            // A size class: -1 stands for 4 KB, -5 for 64 KB.
            class @ ..0 => Self { bytes: 2048 << class.unsigned_abs().min(5), elements: usize::MAX },
            // A number of elements. Redis limits their size, too.
            count => Self { bytes: 8192, elements: usize::try_from(count).unwrap_or(usize::MAX - 1).max(1) },
        }
    }

    /// The limits below which a list becomes a listpack again: half as high, so that the encoding does not change
    /// often.
    fn of_shrunk(self) -> Self {
        match self.elements {
            usize::MAX => Self { bytes: self.bytes / 2, ..self },
            elements => Self { elements: elements / 2, ..self },
        }
    }

    fn fit(self, bytes: usize, elements: usize) -> bool {
        bytes <= self.bytes && elements <= self.elements
    }
}

/// The elements of a list.
#[derive(Clone)]
pub struct List(Box<Large>);

relocate_field!(List: Self(large) => large);

#[derive(Clone)]
struct Large {
    elements: Sequence<Strings>,
    /// The encoding in Redis' terms. It depends on earlier sizes and settings, so it is part of the state. How the
    /// elements are stored does not depend on it.
    is_quicklist: bool,
}

relocate_field!(Large: Self { elements, .. } => elements);

/// A read-only reference to a list.
#[derive(Clone, Copy)]
pub(crate) struct ListRef<'a> {
    repr: ReprRef<'a>,
    is_quicklist: bool,
}

#[derive(Clone, Copy)]
enum ReprRef<'a> {
    /// Behind the key.
    Small(Small<'a>),
    Large(&'a Sequence<Strings>),
}

impl Default for List {
    fn default() -> Self {
        Self::of(Sequence::new(0), false)
    }
}

impl<'a> ListRef<'a> {
    pub(super) fn of_small(small: Small<'a>, is_quicklist: bool) -> Self {
        Self { repr: ReprRef::Small(small), is_quicklist }
    }

    /// A copy, which shares its elements until one of them changes.
    pub(super) fn to_list(self) -> List {
        let elements = match self.repr {
            ReprRef::Small(small) => Sequence::of_page(small.to_page(), 0),
            ReprRef::Large(elements) => elements.clone(),
        };
        List::of(elements, self.is_quicklist)
    }

    /// The elements, unless the list is small.
    pub(super) fn sequence(self) -> Option<&'a Sequence<Strings>> {
        if let ReprRef::Large(elements) = self.repr { Some(elements) } else { None }
    }

    pub(super) fn small(self) -> Option<Small<'a>> {
        if let ReprRef::Small(small) = self.repr { Some(small) } else { None }
    }

    /// Whether Redis would keep it in a quicklist.
    pub(super) fn is_quicklist(self) -> bool {
        self.is_quicklist
    }

    /// The number of elements.
    pub(crate) fn len(self) -> usize {
        match self.repr {
            ReprRef::Small(small) => small.len(),
            ReprRef::Large(elements) => elements.len(),
        }
    }

    /// The element at a position.
    pub(crate) fn get(self, position: usize) -> Option<Text<'a>> {
        self.range(position..).next()
    }

    /// The elements at these positions.
    pub(crate) fn range(self, positions: impl RangeBounds<usize>) -> Elements<'a> {
        match self.repr {
            ReprRef::Small(small) => Elements::Small(small.range(positions)),
            ReprRef::Large(elements) => Elements::Large(elements.range(positions)),
        }
    }

    /// Bytes that the elements at these positions take.
    pub(crate) fn bytes_of(self, positions: impl RangeBounds<usize>) -> usize {
        match self.repr {
            ReprRef::Small(small) => small.range(positions).map(Text::size).sum(),
            ReprRef::Large(elements) => elements.weight_of(positions),
        }
    }

    /// The steps of work (`spec::Work`) to visit the elements at these positions.
    pub(super) fn steps_at(self, positions: Range<usize>) -> u64 {
        /// Elements that a step visits: their bytes are next to each other.
        const ELEMENTS: usize = 4;
        (positions.len() / ELEMENTS + self.bytes_of(positions) / STEP_BYTES) as u64
    }

    /// The first or last `count` positions, or all if the list is shorter.
    pub(super) fn positions_at(self, end: End, count: usize) -> Range<usize> {
        let len = self.len();
        match end {
            End::Left => 0..count.min(len),
            End::Right => len.saturating_sub(count)..len,
        }
    }

    /// Position of an index that counts from the end if it is negative. It may be behind the last element.
    pub(crate) fn position(self, index: i64) -> Option<usize> {
        let from_start = if index < 0 { index.checked_add_unsigned(self.len() as u64)? } else { index };
        usize::try_from(from_start).ok()
    }

    /// The positions from one index to another, both included.
    pub(crate) fn positions(self, first: i64, last: i64) -> Range<usize> {
        let first = self.position(first).unwrap_or(0);
        let end = self.position(last).map_or(0, |last| last.saturating_add(1).min(self.len()));
        if first < end { first..end } else { 0..0 }
    }
}

impl List {
    pub(super) fn of(elements: Sequence<Strings>, is_quicklist: bool) -> Self {
        Self(Box::new(Large { elements, is_quicklist }))
    }

    /// A read-only reference to the list.
    pub(crate) fn get_ref(&self) -> ListRef<'_> {
        ListRef { repr: ReprRef::Large(&self.0.elements), is_quicklist: self.0.is_quicklist }
    }

    pub(super) fn sequence_mut(&mut self) -> &mut Sequence<Strings> {
        &mut self.0.elements
    }

    /// The number of elements.
    pub(crate) fn len(&self) -> usize {
        self.0.elements.len()
    }

    /// Bytes that all elements take.
    fn bytes(&self) -> usize {
        self.0.elements.total_weight()
    }

    /// Changes the elements.
    fn edit<R>(&mut self, edit: impl FnOnce(&mut Sequence<Strings>) -> R) -> R {
        edit(&mut self.0.elements)
    }

    /// Call it before elements with these many bytes come in.
    fn grow(&mut self, elements: usize, bytes: usize, limits: ListLimits) {
        let fits = limits.fit(EMPTY_LISTPACK + self.bytes() + bytes, self.len() + elements);
        self.0.is_quicklist |= !fits;
    }

    /// Call it after elements were removed or replaced.
    fn shrink(&mut self, limits: ListLimits) {
        let fits = limits.of_shrunk().fit(EMPTY_LISTPACK + self.bytes(), self.len());
        self.0.is_quicklist &= !fits;
    }

    /// Chooses the encoding for a list that was built at once.
    pub(crate) fn settle(&mut self, limits: ListLimits) {
        let fits = limits.fit(EMPTY_LISTPACK + self.bytes(), self.len());
        self.0.is_quicklist = !fits;
    }

    /// Pushes elements to an end, one after another.
    pub(crate) fn push(&mut self, end: End, elements: &[&[u8]], limits: ListLimits) {
        self.grow(elements.len(), elements.iter().map(|element| element.len()).sum(), limits);
        let texts = elements.iter().map(|element| Text::new(element));
        self.edit(|list| match end {
            End::Left => texts.for_each(|text| list.push_front(text)),
            End::Right => list.extend(texts),
        });
    }

    /// Appends an element to a list that is being built. [`List::settle`] completes it.
    pub(crate) fn append(&mut self, element: Text<'_>) {
        self.edit(|list| list.push_back(element));
    }

    /// Removes an element from an end, and returns the result of `read` for it.
    pub(crate) fn pop<R>(&mut self, end: End, limits: ListLimits, read: impl FnOnce(Text<'_>) -> R) -> Option<R> {
        let result = self.edit(|list| match end {
            End::Left => list.pop_front(read),
            End::Right => list.pop_back(read),
        });
        self.shrink(limits);
        result
    }

    /// Removes the elements at these positions, and returns them.
    pub(crate) fn take(&mut self, positions: Range<usize>, limits: ListLimits) -> Sequence<Strings> {
        let taken = self.edit(|list| list.remove_range(positions));
        self.shrink(limits);
        taken
    }

    /// Moves an element from one end to the other, or leaves it where it is.
    pub(crate) fn rotate(&mut self, from: End, to: End) {
        self.edit(|list| {
            let element = match from {
                _ if from == to => return,
                End::Left => list.pop_front(|text| text.to_vec()),
                End::Right => list.pop_back(|text| text.to_vec()),
            };
            let element = element.unwrap_or_default();
            match to {
                End::Left => list.push_front(Text::new(&element)),
                End::Right => list.push_back(Text::new(&element)),
            }
        });
    }

    /// Inserts an element before the one at a position.
    pub(crate) fn insert(&mut self, position: usize, element: &[u8], limits: ListLimits) {
        self.grow(1, element.len(), limits);
        self.edit(|list| list.insert(position, Text::new(element)));
    }

    /// Replaces the element at a position.
    pub(crate) fn set(&mut self, position: usize, element: &[u8], limits: ListLimits) {
        self.grow(1, element.len(), limits);
        self.edit(|list| list.set(position, Text::new(element)));
        self.shrink(limits);
    }

    /// Removes the elements at these positions that are equal to one.
    pub(crate) fn remove_equal(&mut self, positions: Range<usize>, to: Text<'_>, limits: ListLimits) {
        self.edit(|list| list.remove_where(positions, |element| element == to));
        self.shrink(limits);
    }
}

/// An iterator over elements.
pub(crate) enum Elements<'a> {
    Small(small::Iter<'a>),
    Large(sequence::Range<'a, Strings>),
}

impl<'a> Iterator for Elements<'a> {
    type Item = Text<'a>;

    fn next(&mut self) -> Option<Text<'a>> {
        match self {
            Self::Small(elements) => elements.next(),
            Self::Large(elements) => elements.next(),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match self {
            Self::Small(elements) => elements.size_hint(),
            Self::Large(elements) => elements.size_hint(),
        }
    }
}

impl DoubleEndedIterator for Elements<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        match self {
            Self::Small(elements) => elements.next_back(),
            Self::Large(elements) => elements.next_back(),
        }
    }
}
