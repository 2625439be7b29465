//! Chooses the buckets that a large shard gives to the smallest one. A pure function of their sizes, which the
//! resharder calls for tenants that are balanced by size.
//!
//! A *plan* has the shard of each bucket. It names shards by their positions, from 0 up.

use std::cmp::Reverse;

/// A shard gives buckets away if it exceeds the mean by a quarter, and by this. Simulated tenants are small and
/// short-lived.
const LEAST_EXCESS_BYTES: u64 = if cfg!(madsim) { 256 << 10 } else { 64 << 20 };
/// The time from one plan of a tenant to the next.
pub(crate) const PAUSE_MS: u64 = if cfg!(madsim) { 5_000 } else { 600_000 };

/// A shard of a plan. Sorts by size.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SizedShard {
    bytes: u64,
    position: u8,
}

/// The buckets that a source could give to a target.
struct Transfer {
    buckets: Vec<usize>,
    /// The size of the larger of the two shards afterwards.
    larger_bytes: u64,
}

/// Returns the plan after one more move, if any is worth its cost. `sizes` has the bytes of each bucket.
///
/// Invariant: both shards end at least a tenth below the source's size. So moves come to an end, and the source keeps a
/// bucket.
pub(crate) fn improve(plan: &[u8], sizes: &[u64]) -> Option<Vec<u8>> {
    let last_position = *plan.iter().max()?;
    let sized = |position| SizedShard { bytes: buckets_of(plan, position).map(|bucket| sizes[bucket]).sum(), position };
    let mut shards: Vec<SizedShard> = (0..=last_position).map(sized).collect();
    shards.sort_unstable();

    let target = shards[0];
    let mean_bytes = sizes.iter().sum::<u64>() / shards.len() as u64;
    let most_bytes = mean_bytes + LEAST_EXCESS_BYTES.max(mean_bytes / 4);

    // The largest shard may consist of one bucket, which no move can split. So the next largest are tried too.
    for source in shards.into_iter().rev().filter(|shard| shard.bytes > most_bytes) {
        let transfer = best_transfer(plan, sizes, source, target);
        let is_worth_moving = transfer.larger_bytes <= source.bytes - source.bytes / 10;
        if is_worth_moving {
            let mut improved = plan.to_vec();
            for bucket in transfer.buckets {
                improved[bucket] = target.position;
            }
            return Some(improved);
        }
    }
    None
}

/// Chooses buckets that bring two shards close to equal sizes. The search is greedy, from the largest bucket down.
fn best_transfer(plan: &[u8], sizes: &[u64], source: SizedShard, target: SizedShard) -> Transfer {
    let mut candidates: Vec<usize> = buckets_of(plan, source.position).filter(|bucket| sizes[*bucket] > 0).collect();
    candidates.sort_by_key(|bucket| Reverse(sizes[*bucket]));

    let ideal_bytes = (source.bytes - target.bytes) / 2;
    let mut best = Transfer { buckets: Vec::new(), larger_bytes: source.bytes };
    let mut taken = Vec::new();
    let mut taken_bytes = 0;
    for bucket in candidates {
        let moved_bytes = taken_bytes + sizes[bucket];

        // A bucket that overshoots the ideal may still come closest to it.
        let larger_bytes = (source.bytes - moved_bytes).max(target.bytes + moved_bytes);
        if larger_bytes < best.larger_bytes {
            best = Transfer { buckets: [&taken[..], &[bucket]].concat(), larger_bytes };
        }

        if moved_bytes <= ideal_bytes {
            taken.push(bucket);
            taken_bytes = moved_bytes;
        }
    }
    best
}

fn buckets_of(plan: &[u8], position: u8) -> impl Iterator<Item = usize> {
    (0..plan.len()).filter(move |bucket| plan[*bucket] == position)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_large_excess_and_a_large_gain_cause_a_move() {
        let improved = |megabytes: [u64; 3]| improve(&[0, 0, 1], &megabytes.map(|size| size << 20));
        assert_eq!(improved([70, 60, 0]), Some(vec![1, 0, 1]));
        assert_eq!([[64, 64, 0], [1000, 250, 750], [910, 90, 0]].map(improved), [None, None, None]);
    }

    proptest! {
        #[test]
        fn any_sizes_converge_and_then_stay(
            shards in prop_oneof![2..9usize, 2..=128usize],
            weights in prop::collection::vec((0..1u64 << 36, 0..40u32), 128),
            (skew, filled) in (1..40u32, 1..=128usize),
        ) {
            let mut sizes: Vec<u64> = weights.iter().map(|(size, shift)| size >> (shift % skew)).collect();
            sizes[filled..].fill(0);
            let totals = |plan: &[u8]| {
                let mut totals = vec![0; shards];
                plan.iter().zip(&sizes).for_each(|(shard, size)| totals[usize::from(*shard)] += size);
                totals.sort_by_key(|total| Reverse(*total));
                totals
            };
            let (mut plan, mut moves) = (Vec::from_iter((0..128).map(|bucket| (bucket * shards / 128) as u8)), 0);
            while let Some(next) = improve(&plan, &sizes) {
                prop_assert!(totals(&next) < totals(&plan) && moves < 4 * shards);
                prop_assert!((0..shards).all(|shard| next.contains(&(shard as u8))));
                (plan, moves) = (next, moves + 1);
            }
            let (mean, bucket) = (sizes.iter().sum::<u64>() / shards as u64, sizes.iter().max().unwrap());
            prop_assert!(totals(&plan)[0] <= (mean + bucket) / 4 * 5 + LEAST_EXCESS_BYTES);
        }
    }
}
