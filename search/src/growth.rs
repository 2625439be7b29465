//! How the long vectors of an index grow.
//!
//! Their capacity counts towards the limit of the indexes. If it doubled, a cache would evict up to half of its
//! documents to make room for one more.

/// A full vector grows by one of this many parts, and at least by this many elements.
const GROWTH_PARTS: usize = 8;
const LEAST_GROWTH: usize = 8;

/// Makes sure that a vector has the capacity for `len` elements.
#[inline]
pub(crate) fn reserve<T>(vector: &mut Vec<T>, len: usize) {
    if vector.capacity() < len {
        let capacity = len.max(vector.len() + LEAST_GROWTH.max(vector.len() / GROWTH_PARTS));
        vector.reserve_exact(capacity - vector.len());
    }
}

#[inline]
pub(crate) fn push<T>(vector: &mut Vec<T>, element: T) {
    reserve(vector, vector.len() + 1);
    vector.push(element);
}

/// Appends the element of the newest document to a column. Earlier documents that have none get `missing`.
pub(crate) fn push_at<T: Clone>(column: &mut Vec<T>, document: u32, element: T, missing: T) {
    reserve(column, document as usize + 1);
    column.resize(document as usize, missing);
    column.push(element);
}

/// Copies a vector with its capacity.
pub(crate) fn copy<T: Clone>(vector: &Vec<T>) -> Vec<T> {
    let mut copy = Vec::with_capacity(vector.capacity());
    copy.extend_from_slice(vector);
    copy
}
