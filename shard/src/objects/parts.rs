//! Chooses the size of an upload's parts. The uploader holds one part in memory.
//!
//! A store allows 10,000 parts, and R2 requires one size for all but the last. So the size follows from an estimate of
//! the whole object. If that was far too low, the last 2,000 parts grow, which other stores accept.

const MB: u64 = 1 << 20;
const LEAST_BYTES: u64 = 8 * MB;
const MOST_BYTES: u64 = 5 << 30;
/// This many parts have the same size.
const EQUAL_PARTS: u64 = 8000;
/// The equal parts hold this many times the estimate.
const MARGIN: u64 = 2;
/// After the equal parts, the size doubles with this period. So even an object without an estimate can reach 1 TB.
const DOUBLE_EVERY: u64 = 250;
const MAX_DOUBLINGS: u64 = 8;

/// The sizes of the parts of one upload.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartSizes {
    equal_bytes: u64,
}

impl PartSizes {
    /// For an object of about this size.
    pub(super) fn for_object(estimated_bytes: u64) -> Self {
        let needed_bytes = (estimated_bytes / EQUAL_PARTS * MARGIN).next_multiple_of(MB);
        Self { equal_bytes: needed_bytes.clamp(LEAST_BYTES, MOST_BYTES) }
    }

    /// With a size that an operator has chosen.
    pub(super) fn of(equal_bytes: u64) -> Self {
        Self { equal_bytes }
    }

    /// The size of the part that follows this many others.
    pub(super) fn bytes_after(self, parts: usize) -> usize {
        let doublings = (parts as u64).checked_sub(EQUAL_PARTS).map_or(0, |late| 1 + late / DOUBLE_EVERY);
        let bytes = (self.equal_bytes << doublings.min(MAX_DOUBLINGS)).min(MOST_BYTES);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(estimated_bytes: u64) -> impl Iterator<Item = u64> {
        (0..10_000).map(move |parts| PartSizes::for_object(estimated_bytes).bytes_after(parts) as u64)
    }

    #[test]
    fn parts_of_one_size_hold_twice_the_estimate() {
        for estimated_bytes in [0, 31 << 30, 33 << 30, 100 << 30, 2 << 40] {
            let first = sizes(estimated_bytes).next().unwrap();
            let equal_bytes: u64 = sizes(estimated_bytes).take_while(|bytes| *bytes == first).sum();

            assert!(equal_bytes >= 2 * estimated_bytes, "{estimated_bytes}");
            assert!(first <= LEAST_BYTES.max(estimated_bytes / 3000), "{estimated_bytes}");
        }
    }

    #[test]
    fn an_object_without_an_estimate_can_reach_a_terabyte() {
        assert!(sizes(0).sum::<u64>() >= 1 << 40);
        assert!(sizes(u64::MAX).all(|bytes| bytes == MOST_BYTES));
    }
}
