//! The last right copy is never given up. Faults may destroy it, but no repair and no removal may.
//!
//! A run with silent damage has a *canary*: a key that no client touches. Its first byte flips in the memory of one
//! machine, once. Repairs and snapshots then spread the wrong value. This oracle follows which replicas have which
//! value, and checks that:
//!
//! * no replica with the right value is outvoted, or loses a dispute;
//! * a replica that gives up its state for a digest keeps that state in a file first;
//! * the last replica with the right value leaves its group only after it has kept its state in a file;
//! * `recover` chooses no state that was marked as wrong (`run/rehearsal.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::record::trace::Trace;

pub const NAME: &str = "the last right copy stays";

pub const KEY: &str = "canary";
pub const RIGHT: &str = "4-canary-value";
pub const WRONG: &str = "5-canary-value";

/// Between the check of a removal and its end, faults may destroy the other copies. No check can prevent that.
pub const REMOVAL_WINDOW: Duration = Duration::from_secs(6);

/// The value of the canary in some state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Canary {
    Right,
    Wrong,
}

impl Canary {
    /// Finds the canary in encoded data, and corrects it there, so that other checks see only other differences.
    pub fn correct(bytes: &mut [u8]) -> Option<Self> {
        let mut found = None;
        for at in 0..bytes.len() {
            if bytes[at..].starts_with(WRONG.as_bytes()) {
                bytes[at] = RIGHT.as_bytes()[0];
                found = Some(Self::Wrong);
            } else if bytes[at..].starts_with(RIGHT.as_bytes()) {
                found = found.or(Some(Self::Right));
            }
        }
        found
    }
}

/// A machine's replica of a shard.
pub type Holder = (usize, String);

/// Which replicas have which value.
#[derive(Default)]
pub struct Copies {
    holders: BTreeMap<Holder, Canary>,
    /// The replicas that have had the wrong value at some time.
    once_wrong: BTreeSet<Holder>,
    /// The operator has chosen a side in a dispute, which also goes against silent replicas.
    pub has_operator_chosen: bool,
    /// When a replica last lost the right value.
    last_loss: Option<Duration>,
    /// The memory of a machine has been damaged.
    pub is_corrupted: bool,
    /// At some time, no replica had the right value. All may have agreed on the wrong one then.
    was_lost: bool,
    /// Some machine has kept the right value in a file.
    pub is_kept: bool,
}

impl Copies {
    pub fn of(&self, holder: &Holder) -> Option<Canary> {
        self.holders.get(holder).copied()
    }

    pub fn holders(&self) -> Vec<Holder> {
        self.holders.keys().cloned().collect()
    }

    pub fn holders_on(&self, machine: usize) -> Vec<Holder> {
        self.holders.keys().filter(|(number, _)| *number == machine).cloned().collect()
    }

    pub fn lose_disk(&mut self, machine: usize, now: Duration) {
        for holder in self.holders_on(machine) {
            self.set(holder, None, now);
        }
    }

    /// Records what a replica has now.
    pub fn set(&mut self, holder: Holder, canary: Option<Canary>, now: Duration) {
        if canary == Some(Canary::Wrong) {
            self.once_wrong.insert(holder.clone());
        }
        let before = match canary {
            Some(canary) => self.holders.insert(holder, canary),
            None => self.holders.remove(&holder),
        };

        if before == Some(Canary::Right) && canary != before {
            self.last_loss = Some(now);
            self.was_lost |= self.is_corrupted && !self.has_right_copy();
        }
    }

    fn has_right_copy(&self) -> bool {
        self.holders.values().any(|canary| *canary == Canary::Right)
    }

    /// Checks a replica whose present state has been outvoted.
    pub fn outvoted(&self, holder: &Holder, trace: &Trace) {
        if self.of(holder) == Some(Canary::Right) && !self.was_lost {
            trace.violation(NAME, format!("machine {} gives up the right state of {}", holder.0, holder.1));
        }
    }

    /// Checks a replica that a ruling names. A restart or a repair may have mended it since the comparison.
    pub fn lost_dispute(&self, holder: &Holder, trace: &Trace) {
        if !self.once_wrong.contains(holder) && !self.has_operator_chosen {
            self.outvoted(holder, trace);
        }
    }

    /// Checks a replica that has left its group. `was_reachable` says that its leader could have compared it before.
    pub fn removed(&mut self, holder: Holder, was_reachable: bool, trace: &Trace) {
        let now = trace.now();
        let others_were_lost_long_ago = self.last_loss.is_none_or(|at| now - at > REMOVAL_WINDOW);
        let was_right = self.of(&holder) == Some(Canary::Right);
        let text = format!("machine {} had the last right state of {}, and was removed", holder.0, holder.1);

        self.set(holder, None, now);
        if was_right && was_reachable && others_were_lost_long_ago && !self.has_right_copy() && !self.is_kept {
            trace.violation(NAME, text);
        }
    }
}
