//! Distances between vectors, with the widest vector instructions that the processor has.
//!
//! Invariant: every processor gets the same result. So the sums run in a fixed number of lanes, and without fused
//! multiplication.

use multiversion::multiversion;
use quorate_keyspace::schema::Metric;

/// Enough independent sums for four AVX2 registers, which hides the latency of an addition.
const LANES: usize = 32;

/// The distance between two vectors of one length. For the cosine, both must have been
/// [prepared](super::elements::prepare).
#[multiversion(targets("x86_64+avx+avx2"))]
pub(super) fn between(metric: Metric, one: &[f32], other: &[f32]) -> f32 {
    match metric {
        Metric::L2 => sum(one, other, |one, other| (one - other) * (one - other)),
        Metric::InnerProduct | Metric::Cosine => 1.0 - sum(one, other, |one, other| one * other),
    }
}

/// The sum of `term` over the pairs of elements. It is inlined, so that it is compiled for its caller's instructions.
#[inline(always)]
fn sum(one: &[f32], other: &[f32], term: impl Fn(f32, f32) -> f32) -> f32 {
    let (one_blocks, one_rest) = one.as_chunks::<LANES>();
    let (other_blocks, other_rest) = other.as_chunks::<LANES>();

    let mut lanes = [0.0; LANES];
    for (one, other) in one_blocks.iter().zip(other_blocks) {
        for lane in 0..LANES {
            lanes[lane] += term(one[lane], other[lane]);
        }
    }

    let eighths: [f32; 8] = std::array::from_fn(|at| (lanes[at] + lanes[at + 8]) + (lanes[at + 16] + lanes[at + 24]));
    let quarters: [f32; 4] = std::array::from_fn(|at| eighths[at] + eighths[at + 4]);
    let blocks = (quarters[0] + quarters[2]) + (quarters[1] + quarters[3]);
    one_rest.iter().zip(other_rest).fold(blocks, |sum, (one, other)| sum + term(*one, *other))
}
