//! The histogram of all metrics. It is in this crate because the log needs one, too.
//!
//! Recording costs two relaxed additions and never allocates, so every command may do it.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Values from `2^TOP` on share the last bucket. In nanoseconds that is 18 minutes.
const TOP: u32 = 40;

/// Four buckets per power of two, so a percentile is at most 25 % too high.
static QUARTERS: [u64; TOP as usize * 4 - 4] = {
    let (mut bounds, mut at) = ([0; _], 0);
    while at < bounds.len() {
        bounds[at] = if at < 4 { at as u64 } else { ((at as u64 % 4 + 5) << (at / 4 - 1)) - 1 };
        at += 1;
    }
    bounds
};

/// Counts values in buckets.
#[derive(Debug)]
pub struct Histogram {
    /// Inclusive upper bounds. The last bucket has none.
    bounds: &'static [u64],
    counts: Box<[AtomicU64]>,
    sum: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self::new()
    }
}

impl Histogram {
    /// An empty histogram with four buckets per power of two (1.3 KB).
    pub fn new() -> Self {
        Self::with_bounds(&QUARTERS)
    }

    /// An empty histogram with these inclusive upper bounds, in ascending order.
    pub fn with_bounds(bounds: &'static [u64]) -> Self {
        Self { bounds, counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(), sum: AtomicU64::new(0) }
    }

    /// Counts one value.
    pub fn record(&self, value: u64) {
        self.record_many(value, 1);
    }

    /// Counts `n` events of `value` each, at the cost of one.
    pub fn record_many(&self, value: u64, n: u64) {
        let bucket = if std::ptr::eq(self.bounds, &QUARTERS[..]) {
            let shift = (value | 4).ilog2() - 2;
            (4 * shift as usize + (value >> shift) as usize).min(QUARTERS.len())
        } else {
            self.bounds.partition_point(|bound| *bound < value)
        };
        debug_assert_eq!(bucket, self.bounds.partition_point(|bound| *bound < value));
        self.counts[bucket].fetch_add(n, Relaxed);
        self.sum.fetch_add(value.saturating_mul(n), Relaxed);
    }

    /// Number of values.
    pub fn count(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Their sum.
    pub fn sum(&self) -> u64 {
        self.sum.load(Relaxed)
    }

    /// The quantile for a share between 0 and 1, rounded up to the bound of its bucket; 0 if empty.
    pub fn quantile(&self, share: f64) -> u64 {
        let buckets = self.buckets();
        rank(&buckets.counts, share).map_or(0, |at| self.bounds.get(at).or(self.bounds.last()).copied().unwrap_or(0))
    }

    /// Number of values below `2^exponent`.
    pub fn below_power(&self, exponent: u32) -> u64 {
        let end = self.bounds.partition_point(|bound| bound >> exponent == 0) + usize::from(exponent > TOP);
        self.counts[..end].iter().map(|count| count.load(Relaxed)).sum()
    }

    /// The current counts.
    pub fn buckets(&self) -> Buckets {
        let counts = self.counts.iter().map(|count| count.load(Relaxed)).collect();
        Buckets { bounds: self.bounds, counts, sum: self.sum() }
    }

    /// The current counts, added up by powers of two.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let mut buckets = vec![0; TOP as usize];
        for (bound, count) in self.bounds.iter().chain(&[u64::MAX]).zip(&self.counts) {
            buckets[(u64::BITS - bound.leading_zeros()).min(TOP - 1) as usize] += count.load(Relaxed);
        }
        HistogramSnapshot { count: buckets.iter().sum(), sum: self.sum(), buckets }
    }

    /// Removes all values.
    pub fn reset(&self) {
        self.counts.iter().chain([&self.sum]).for_each(|count| count.store(0, Relaxed));
    }
}

/// The bucket in which the given share of the values is reached.
fn rank(counts: &[u64], share: f64) -> Option<usize> {
    let wanted = (counts.iter().sum::<u64>() as f64 * share).ceil().max(1.0) as u64;
    let mut seen = 0;
    counts.iter().position(|count| {
        seen += count;
        seen >= wanted
    })
}

/// A snapshot of a histogram. `counts` has one more element than `bounds` and is not cumulative.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Buckets {
    /// Inclusive upper bounds.
    pub bounds: &'static [u64],
    /// Number of values in each bucket.
    pub counts: Vec<u64>,
    /// Sum of all values.
    pub sum: u64,
}

impl Buckets {
    /// Number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

/// A histogram at one moment: `buckets[i]` counts values in `[2^(i-1), 2^i)`, `buckets[0]` zeros.
#[derive(Clone, Debug, Default)]
pub struct HistogramSnapshot {
    /// Counts, not cumulated.
    pub buckets: Vec<u64>,
    /// All values counted.
    pub count: u64,
    /// Their sum.
    pub sum: u64,
}

impl HistogramSnapshot {
    /// An upper bound for the given share (0.0 to 1.0) of the values.
    pub fn quantile(&self, share: f64) -> u64 {
        rank(&self.buckets, share).map_or(0, |power| 1 << power)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive() {
        let histogram = Histogram::with_bounds(&[10, 20]);
        [0, 10, 11, 20, 21, u64::MAX / 2].into_iter().for_each(|value| histogram.record(value));
        assert_eq!(histogram.buckets().counts, [2, 2, 2]);
    }

    #[test]
    fn quantiles_are_within_a_quarter() {
        let histogram = Histogram::new();
        assert_eq!(histogram.quantile(0.5), 0);
        (1..=10_000u64).for_each(|v| histogram.record(v * 1000));
        for share in [0.5, 0.9, 0.99] {
            let exact = share * 10_000_000.0;
            let got = histogram.quantile(share) as f64;
            assert!(got >= exact && got <= exact * 1.26, "{share}: {got} against {exact}");
        }
    }

    #[test]
    fn powers_count_what_is_below_them() {
        let histogram = Histogram::new();
        for value in [0, 1, 2, 3, 4, 7, 8, 1023, 1024] {
            histogram.record(value);
        }
        let below: Vec<u64> = [0, 1, 2, 3, 4, 10, 11].map(|e| histogram.below_power(e)).to_vec();
        assert_eq!(below, [1, 2, 4, 6, 7, 8, 9]);
        assert_eq!(histogram.below_power(63), 9);
        assert_eq!(histogram.snapshot().buckets[..12], [1, 1, 2, 2, 1, 0, 0, 0, 0, 0, 1, 1]);
    }
}
