//! The new numbers of the documents, or of the nodes of vectors, that survive a compaction. Their order stays the same.

use roaring::RoaringBitmap;

/// In place of a number that does not exist.
pub(crate) const NONE: u32 = u32::MAX;

/// Maps old numbers to new ones.
pub(crate) struct Renumbering(Vec<u32>);

impl Renumbering {
    /// Of the numbers below `end`, only those in `kept` survive.
    pub(crate) fn keeping(kept: &RoaringBitmap, end: usize) -> Self {
        let mut numbers = vec![NONE; end];
        for (new, old) in (0..).zip(kept) {
            numbers[old as usize] = new;
        }
        Self(numbers)
    }

    pub(crate) fn get(&self, old: u32) -> Option<u32> {
        self.0.get(old as usize).copied().filter(|new| *new != NONE)
    }

    /// The number of survivors below an old number.
    pub(crate) fn count_below(&self, old: u32) -> u32 {
        self.0[..old as usize].iter().rfind(|new| **new != NONE).map_or(0, |new| new + 1)
    }

    /// Replaces each number in a list, by [`NONE`] if it does not survive.
    pub(crate) fn apply_to_values(&self, numbers: &mut [u32]) {
        for number in numbers {
            *number = self.get(*number).unwrap_or(NONE);
        }
    }

    pub(crate) fn apply_to_set(&self, set: &mut RoaringBitmap) {
        let survivors = set.iter().filter_map(|old| self.get(old));
        *set = RoaringBitmap::from_sorted_iter(survivors).expect("the order stays the same");
    }

    /// Removes the elements of a vector that has one for each number, or for the first numbers.
    pub(crate) fn apply_to_column<T>(&self, column: &mut Vec<T>) {
        let mut numbers = self.0.iter();
        column.retain(|_| numbers.next().is_some_and(|new| *new != NONE));
        column.shrink_to_fit();
    }
}
