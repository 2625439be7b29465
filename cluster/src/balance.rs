//! Chooses the buckets that a large shard gives to the smallest one. A pure function of their sizes.

use std::cmp::Reverse;

/// A shard gives buckets away if it exceeds the mean by a quarter, and by this. Simulated tenants are small and
/// short-lived.
const LEAST_EXCESS_BYTES: u64 = if cfg!(madsim) { 256 << 10 } else { 64 << 20 };
/// The time from one plan of a tenant to the next.
pub(crate) const PAUSE_MS: u64 = if cfg!(madsim) { 5_000 } else { 600_000 };

/// Returns the plan after one more move, if any is worth its cost. `plan` has the shard of each bucket, and `sizes` its
/// bytes.
///
/// Invariant: both shards end at least a tenth below the source's size. So moves come to an end, and the source keeps a
/// bucket.
pub(crate) fn improve(plan: &[u8], sizes: &[u64]) -> Option<Vec<u8>> {
    let buckets_of = |shard: u8| (0..plan.len()).filter(move |bucket| plan[*bucket] == shard);
    let size_of = |shard: u8| buckets_of(shard).map(|bucket| sizes[bucket]).sum();
    let mut shards: Vec<(u64, u8)> = (0..=*plan.iter().max()?).map(|shard| (size_of(shard), shard)).collect();
    shards.sort_unstable();
    let (mean, (least, to)) = (sizes.iter().sum::<u64>() / shards.len() as u64, shards[0]);
    // The largest shard may consist of one bucket.
    for (size, from) in shards.into_iter().rev().filter(|(size, _)| *size > mean + LEAST_EXCESS_BYTES.max(mean / 4)) {
        let mut own: Vec<usize> = buckets_of(from).filter(|bucket| sizes[*bucket] > 0).collect();
        own.sort_by_key(|bucket| Reverse(sizes[*bucket]));
        // Half of the difference would be ideal. A bucket that does not fit into it may still come closest.
        let (mut fitting, mut moved, mut best) = (Vec::new(), 0, (size, Vec::new()));
        for bucket in own {
            let more = moved + sizes[bucket];
            let larger = (size - more).max(least + more);
            if larger < best.0 {
                best = (larger, [&fitting[..], &[bucket]].concat());
            }
            if more <= (size - least) / 2 {
                fitting.push(bucket);
                moved = more;
            }
        }
        if best.0 <= size - size / 10 {
            return Some((0..plan.len()).map(|at| if best.1.contains(&at) { to } else { plan[at] }).collect());
        }
    }
    None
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
