//! The items of a trie, and the summaries that its branches store about them.

/// Maximum weight of the items of one part (see [`super::parts`]). A checkpoint stores a part in rows of about 8 KB;
/// most parts weigh between a quarter of this and all of it.
pub const PART_WEIGHT: usize = 16_000;

/// An item of a trie.
pub trait Keyed: Clone {
    /// The summary that branches store about the items below them; `()` if their number and weight are enough.
    type Summary: Summary;

    /// The key. It must not change while the item is in a trie.
    fn key(&self) -> &[u8];

    /// Approximate size of the encoded item in bytes. It must be cheap, and depend on the contents alone.
    fn weight(&self) -> usize;

    /// Whether most of the item is stored in parts of its own.
    fn is_split(&self) -> bool {
        false
    }

    /// Takes out the elements of a large value, to be freed in steps. Call it only on an item that is about to be
    /// dropped.
    fn take_content(&mut self) -> Option<Box<dyn FreeInSteps>> {
        None
    }

    /// The summary of this item alone.
    fn summary(&self) -> Self::Summary {
        Self::Summary::EMPTY
    }
}

impl<T: Keyed> Keyed for &T {
    type Summary = T::Summary;

    fn key(&self) -> &[u8] {
        T::key(self)
    }

    fn weight(&self) -> usize {
        T::weight(self)
    }

    fn is_split(&self) -> bool {
        T::is_split(self)
    }

    fn summary(&self) -> T::Summary {
        T::summary(self)
    }
}

/// Removed state that can be freed in steps.
pub trait FreeInSteps: Send + Sync {
    /// Frees up to about `items` items and returns how many it freed: 0 when nothing is left. Appends to `nested` the
    /// values that are large themselves.
    fn free(&mut self, items: usize, nested: &mut Vec<Box<dyn FreeInSteps>>) -> usize;
}

/// The summary of the items below a branch, in addition to their number and weight.
pub trait Summary: Copy + Send + Sync + 'static {
    /// The summary of no items.
    const EMPTY: Self;

    /// Adds the summary of items that follow these.
    fn add(&mut self, next: Self);

    /// Subtracts the summary of items that were removed.
    fn subtract(&mut self, removed: Self);

    /// Runs after each change, for what depends on the first item: `first` returns a summary that begins with it.
    fn start_with(&mut self, _first: impl FnOnce() -> Self) {}

    /// Runs after each change, for what cannot be subtracted: `parts` are the summaries of all items or subtrees below.
    fn settle(&mut self, _parts: impl Iterator<Item = Self>) {}
}

impl Summary for () {
    const EMPTY: Self = ();
    fn add(&mut self, (): Self) {}
    fn subtract(&mut self, (): Self) {}
}

/// The data about a node that its parent stores.
#[derive(Clone, Copy)]
pub(super) struct Totals<S> {
    pub(super) weight: u64,
    /// The moment of the last change below, as [`super::Trie::stamp`] set it.
    pub(super) changed_at: u64,
    /// Number of items. 32 bits suffice: four billion items need more memory than a machine has.
    pub(super) len: u32,
    /// Number of items that are split.
    pub(super) split: u32,
    /// Takes no space where it is `()`.
    pub(super) summary: S,
}

impl<S: Summary> Totals<S> {
    pub(super) const NONE: Self = Self::none_since(0);

    pub(super) const fn none_since(changed_at: u64) -> Self {
        Self { weight: 0, changed_at, len: 0, split: 0, summary: S::EMPTY }
    }

    #[inline]
    pub(super) fn add_item(&mut self, item: impl Keyed<Summary = S>) {
        self.len += 1;
        self.weight += item.weight() as u64;
        self.split += u32::from(item.is_split());
        self.summary.add(item.summary());
    }

    #[inline]
    pub(super) fn remove_item(&mut self, item: impl Keyed<Summary = S>) {
        self.len -= 1;
        self.weight -= item.weight() as u64;
        self.split -= u32::from(item.is_split());
        self.summary.subtract(item.summary());
    }

    /// Replaces what a child contributed.
    pub(super) fn replace_child(&mut self, before: Self, after: Self) {
        self.len = self.len - before.len + after.len;
        self.weight = self.weight - before.weight + after.weight;
        self.split = self.split - before.split + after.split;
        self.summary.subtract(before.summary);
        self.summary.add(after.summary);
    }

    /// Whether all items fit in one part.
    pub(super) fn fits_in_part(&self) -> bool {
        self.weight <= PART_WEIGHT as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each branch holds four of them, and a database of many keys has many branches.
    #[test]
    fn a_trie_of_keys_has_no_memory_for_summaries() {
        assert_eq!(size_of::<Totals<()>>(), 24);
    }
}
