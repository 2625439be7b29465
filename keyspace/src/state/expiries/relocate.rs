//! Defragments the index of expiries ([`crate::base::relocate`]). Its nodes would otherwise keep the pages of small
//! keys in use.
//!
//! `BTreeSet` hides its nodes. But entries with adjacent addresses are in one leaf, and a run of entries gets new nodes
//! if it is removed and inserted again. Only the gain depends on these assumptions.

use std::collections::BTreeSet;

use super::{Due, Expiries};
use crate::base::relocate::{Allocation, Census, Mover};

/// The entries of one piece.
const RUN_ENTRIES: usize = 256;
/// A leaf of the standard library has a head, and room for eleven entries.
const LEAF_BYTES: usize = 16 + 11 * size_of::<Due>();

/// The beginning of a piece of the index.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExpiryRun {
    bucket: usize,
    first: Due,
    /// The runs that the pass may still visit in this bucket, once it has begun there. New entries must not prolong it
    /// without end.
    runs_left: Option<usize>,
}

impl ExpiryRun {
    fn entries(self, set: &BTreeSet<Due>) -> impl Iterator<Item = &Due> {
        set.range(self.first..).take(RUN_ENTRIES)
    }

    fn leaves(self, set: &BTreeSet<Due>) -> Vec<Allocation> {
        let addresses = Vec::from_iter(self.entries(set).map(|due| std::ptr::from_ref(due).addr()));
        let nodes = addresses.chunk_by(|one, next| one + size_of::<Due>() == *next);
        // The single entry between two leaves is in a branch.
        nodes.filter(|node| node.len() > 1).map(|leaf| Allocation::new(leaf[0], LEAF_BYTES)).collect()
    }

    fn following(self, set: &BTreeSet<Due>) -> Self {
        let runs_left = self.runs_left.unwrap_or(set.len() / RUN_ENTRIES);
        match set.range(self.first..).nth(RUN_ENTRIES) {
            Some(first) if runs_left > 0 => Self { first: *first, runs_left: Some(runs_left - 1), ..self },
            _ => Self { bucket: self.bucket + 1, ..Self::default() },
        }
    }
}

impl Expiries {
    /// Reports the leaves of a run, and returns the next run.
    pub(crate) fn survey(&self, run: ExpiryRun, census: &mut Census<'_>) -> Option<ExpiryRun> {
        let set = self.0.get(run.bucket)?;
        run.leaves(set).into_iter().for_each(census);
        Some(run.following(set))
    }

    /// Rebuilds a run if the plan includes one of its leaves, and returns the next run.
    pub(crate) fn relocate(&mut self, run: ExpiryRun, mover: &mut Mover<'_>) -> Option<ExpiryRun> {
        let set = self.0.get_mut(run.bucket)?;
        if run.leaves(set).into_iter().any(|leaf| mover.wants(leaf)) {
            let entries = Vec::from_iter(run.entries(set).copied());
            for due in &entries {
                set.remove(due);
            }
            // An empty set would keep its root.
            if set.is_empty() {
                *set = BTreeSet::new();
            }
            set.extend(entries);

            // The leaves at both ends can be old ones, which the plan must not take for copies.
            let leaves = run.leaves(set);
            leaves.iter().skip(1).rev().skip(1).for_each(|leaf| mover.moved(*leaf));
        }
        Some(run.following(set))
    }
}
