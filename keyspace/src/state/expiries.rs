//! The index of the keys that expire, or of which an element does. It is derived from the keys, and no part of a view.

mod relocate;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

pub(crate) use self::relocate::ExpiryRun;
use crate::base::buckets::{BUCKET_SLOTS, Buckets};
use crate::trie::FreeInSteps;

/// The time at which a key or the next of its elements expires, with slot and hash of the key. Keys with the same hash
/// share an entry.
pub(super) type Due = (u64, u16, u32);

/// The index of a database: a set for each bucket, so that it moves with that.
#[derive(Default)]
pub(crate) struct Expiries(Vec<BTreeSet<Due>>);

impl Expiries {
    /// The memory of an entry, with its share of the tree.
    pub(crate) const ENTRY_BYTES: u64 = 28;

    #[inline]
    pub(super) fn of_slot(&mut self, slot: u16) -> &mut BTreeSet<Due> {
        let bucket = usize::from(slot / BUCKET_SLOTS);
        if self.0.len() <= bucket {
            self.0.resize_with(bucket + 1, BTreeSet::new);
        }
        &mut self.0[bucket]
    }

    /// Whether no key of the database has ever had an expiry. Not part of the state: it must not change a result.
    pub(crate) fn was_never_used(&self) -> bool {
        self.0.is_empty()
    }

    /// The entries from one time up to another, the earliest first.
    pub(super) fn between(&self, from_ms: u64, to_ms: u64) -> impl Iterator<Item = Due> + '_ {
        let is_due = move |set: &&BTreeSet<Due>| set.first().is_some_and(|(at, ..)| *at <= to_ms);
        let sets = self.0.iter().filter(is_due);
        let mut rests: Vec<_> = sets.map(|set| set.range((from_ms, 0, 0)..=(to_ms, u16::MAX, u32::MAX))).collect();
        let mut firsts: BinaryHeap<_> =
            rests.iter_mut().enumerate().filter_map(|(at, rest)| Some(Reverse((*rest.next()?, at)))).collect();
        std::iter::from_fn(move || {
            let Reverse((due, at)) = firsts.pop()?;
            firsts.extend(rests[at].next().map(|next| Reverse((*next, at))));
            Some(due)
        })
    }

    /// The entries of each bucket up to its own limit.
    pub(super) fn up_to(&self, limit: impl Fn(usize) -> u64) -> impl Iterator<Item = Due> {
        let sets = self.0.iter().enumerate().filter(|(_, set)| !set.is_empty());
        sets.flat_map(move |(bucket, set)| set.range(..=(limit(bucket), u16::MAX, u32::MAX)).copied())
    }

    /// Takes out the entries of some buckets.
    pub(crate) fn take_buckets(&mut self, buckets: Buckets) -> Self {
        let take = |(at, set)| if buckets >> at & 1 == 1 { std::mem::take(set) } else { BTreeSet::new() };
        Self(self.0.iter_mut().enumerate().map(take).collect())
    }

    /// Adds the entries of other buckets.
    pub(crate) fn put_buckets(&mut self, other: Self) {
        for (bucket, set) in (0..).zip(other.0).filter(|(_, set)| !set.is_empty()) {
            *self.of_slot(bucket * BUCKET_SLOTS) = set;
        }
    }
}

impl FreeInSteps for Expiries {
    fn free(&mut self, items: usize, _nested: &mut Vec<Box<dyn FreeInSteps>>) -> usize {
        self.0.iter_mut().flat_map(|set| std::iter::from_fn(|| set.pop_first())).take(items).count()
    }
}
