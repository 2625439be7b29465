//! A witness that votes lacks only entries that two copies of the data have on their disks
//! (`docs/internals/witness.md`). So the loss of one disk loses nothing.
//!
//! The oracle keeps the last entry that each copy had when it was last seen. A copy that has lost entries in a power
//! failure counts with fewer once it runs again. One whose disk is lost, or that was removed, keeps counting: the rule
//! is about what the witness gives up, and not about later faults.

use std::collections::BTreeMap;

use crate::record::trace::Trace;

pub const NAME: &str = "the log of a witness";

/// One replica with data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopyId {
    pub member: u64,
    /// The placement number.
    pub number: u32,
}

/// What a witness that votes has purged.
pub struct Witness {
    pub machine: usize,
    pub group: u64,
    pub purged: u64,
    /// The members whose copies vote, as far as it knows.
    pub copies: Vec<u64>,
}

/// The last entry of each copy, by its group.
#[derive(Default)]
pub struct LastEntries(BTreeMap<u64, BTreeMap<CopyId, u64>>);

impl LastEntries {
    pub fn saw(&mut self, group: u64, copy: CopyId, last: u64) {
        self.0.entry(group).or_default().insert(copy, last);
    }

    /// Notes that a member may get entries while the oracle cannot see it, which is so during its start.
    pub fn lose_sight_of(&mut self, member: u64) {
        let own = self.0.values_mut().flatten().filter(|(copy, _)| copy.member == member);
        own.for_each(|(_, last)| *last = u64::MAX);
    }

    /// Raises the last entries of a member's copies. `end_of_log` returns where the log of a group's copy ends.
    pub fn saw_closed_logs(&mut self, member: u64, end_of_log: impl Fn(u64, CopyId) -> Option<u64>) {
        for (group, copies) in &mut self.0 {
            for (copy, last) in copies.iter_mut().filter(|(copy, _)| copy.member == member) {
                *last = end_of_log(*group, *copy).unwrap_or(0).max(*last);
            }
        }
    }

    pub fn check(&self, witness: &Witness, trace: &Trace) {
        let Witness { machine, group, purged, copies } = witness;
        let Some(seen) = self.0.get(group) else { return };

        let holders = seen.values().filter(|last| *last >= purged).count();
        let unseen = copies.iter().filter(|id| seen.keys().all(|copy| copy.member != **id)).count();
        if holders + unseen < copies.len().min(2) {
            let text =
                format!("machine {machine} votes in group {group} without entry {purged}; the copies have {seen:?}");
            trace.violation(NAME, text);
        }
    }
}
