//! How a leaf stores its items.

use super::totals::{FreeInSteps, Keyed, Summary, Totals};

/// Leaves and similar lists grow by this many items.
const STEP: usize = 8;

/// The default of [`Items::LEAF_MAX`].
pub(super) const LEAF_MAX: usize = 64;

/// Capacity of a leaf with `len` items. Few distinct sizes let one leaf reuse the memory of another; doubling
/// throughout would waste a third on average.
pub(super) fn capacity_for(len: usize) -> usize {
    if len <= 8 { len.next_power_of_two() } else { len.next_multiple_of(STEP) }
}

/// Inserts into a list whose capacity follows [`capacity_for`].
pub(crate) fn insert<T>(list: &mut Vec<T>, at: usize, new: T) {
    if list.len() == list.capacity() {
        list.reserve_exact(capacity_for(list.len() + 1) - list.len());
    }
    list.insert(at, new);
}

/// Releases memory that a list no longer needs after items were removed.
pub(super) fn shrink<T>(list: &mut Vec<T>) {
    let wanted = capacity_for(list.len());
    if list.capacity() > wanted + STEP {
        list.shrink_to(wanted);
    }
}

/// Splits a list, and leaves the capacity of the first part as it is.
pub(super) fn split_off<T>(list: &mut Vec<T>, at: usize) -> Vec<T> {
    let mut rest = Vec::with_capacity(capacity_for(list.len() - at));
    rest.extend(list.drain(at..));
    rest
}

/// The items of a leaf, in order: a vector of them, or [`Packed`](super::Packed) for many small ones.
pub trait Items: Clone + Default {
    /// The summary that branches store about the items below them.
    type Summary: Summary;

    /// A read-only reference to an item.
    type Ref<'a>: Keyed<Summary = Self::Summary> + Copy
    where
        Self: 'a;

    /// What a removal returns.
    type Removed;

    /// A leaf with more items splits, unless its tag bits are used up. Neither order nor chunks depend on it.
    const LEAF_MAX: usize = LEAF_MAX;

    /// Their number.
    fn len(&self) -> usize;

    /// Whether there are none.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The item at a position, which must exist.
    fn at(&self, at: usize) -> Self::Ref<'_>;

    /// All items from a position on.
    fn iter_from(&self, from: usize) -> impl Iterator<Item = Self::Ref<'_>> {
        (from..self.len()).map(|at| self.at(at))
    }

    /// Removes the item at a position, which must exist.
    fn remove(&mut self, at: usize) -> Self::Removed;

    /// Removes and returns the items from a position on.
    fn split_off(&mut self, at: usize) -> Self;

    /// Adds copies of all items of another leaf after these.
    fn append(&mut self, next: &Self);

    /// Releases memory that is no longer needed after items were removed.
    fn shrink(&mut self);

    /// Takes out the elements of large values (see [`Keyed::take_content`]).
    fn take_content(&mut self, _nested: &mut Vec<Box<dyn FreeInSteps>>) {}
}

/// The totals of all items from a position on.
pub(super) fn totals<I: Items>(items: &I, from: usize, changed_at: u64) -> Totals<I::Summary> {
    let mut totals = Totals::none_since(changed_at);
    items.iter_from(from).for_each(|item| totals.add_item(item));
    totals.summary.start_with(|| items.iter_from(from).next().map_or(I::Summary::EMPTY, |first| first.summary()));
    totals
}

impl<T: Keyed + Clone> Items for Vec<T> {
    type Summary = T::Summary;
    type Ref<'a>
        = &'a T
    where
        T: 'a;
    type Removed = T;

    fn len(&self) -> usize {
        self.len()
    }

    fn at(&self, at: usize) -> &T {
        &self[at]
    }

    fn remove(&mut self, at: usize) -> T {
        self.remove(at)
    }

    fn split_off(&mut self, at: usize) -> Self {
        split_off(self, at)
    }

    fn append(&mut self, next: &Self) {
        self.extend_from_slice(next);
    }

    fn shrink(&mut self) {
        shrink(self);
    }

    fn take_content(&mut self, nested: &mut Vec<Box<dyn FreeInSteps>>) {
        nested.extend(self.iter_mut().filter_map(Keyed::take_content));
    }
}
