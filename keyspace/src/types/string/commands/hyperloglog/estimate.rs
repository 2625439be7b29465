//! The hash of an element, and the estimate of a cardinality.
//!
//! The estimator is that of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017). It
//! needs only basic arithmetic and square roots, which IEEE 754 defines exactly. So all platforms get the same result.

use super::REGISTERS;

/// The bits of a hash that select the register.
const INDEX_BITS: u32 = REGISTERS.trailing_zeros();
/// The other bits, whose trailing zeros count.
const RANK_BITS: u32 = u64::BITS - INDEX_BITS;

/// How many registers have each value.
pub(super) type Histogram = [u32; 64];

/// Redis' seed for the hashes of elements.
const SEED: u64 = 0xadc8_3b19;

/// The register of an element, and the value that the element raises it to.
pub(super) fn register_of(element: &[u8]) -> (usize, u8) {
    let hash = crate::base::hasher::murmur(element, SEED);
    let index = hash as usize & (REGISTERS - 1);
    // The additional bit ends the run of zeros.
    let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() + 1;
    (index, rank as u8)
}

/// The estimated number of distinct elements.
pub(super) fn estimate(histogram: &Histogram) -> i64 {
    /// The limit of the estimator's bias correction for many registers: 1 / (2 ln 2).
    const ALPHA: f64 = 0.5 * std::f64::consts::LOG2_E;
    let registers = REGISTERS as f64;
    let highest = RANK_BITS as usize + 1;
    let full = registers - f64::from(histogram[highest]);
    let mut sum = registers * tau(full / registers);
    for count in histogram[1..highest].iter().rev() {
        sum = (sum + f64::from(*count)) * 0.5;
    }
    sum += registers * sigma(f64::from(histogram[0]) / registers);
    (ALPHA * registers * registers / sum).round() as i64
}

/// Like [`estimate`], for registers of one byte each.
pub(super) fn of_registers(registers: &[u8; REGISTERS]) -> i64 {
    let mut histogram = [0; 64];
    registers.iter().for_each(|value| histogram[usize::from(*value)] += 1);
    estimate(&histogram)
}

/// The correction for registers that are 0.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut sum, mut factor) = (x, 1.0);
    loop {
        let before = sum;
        x *= x;
        sum += x * factor;
        factor += factor;
        if sum == before {
            return sum;
        }
    }
}

/// The correction for registers that have the highest value.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut sum, mut factor) = (1.0 - x, 1.0);
    loop {
        let before = sum;
        x = x.sqrt();
        factor *= 0.5;
        sum -= (1.0 - x) * (1.0 - x) * factor;
        if sum == before {
            return sum / 3.0;
        }
    }
}
