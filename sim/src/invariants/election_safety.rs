//! Election safety: at most one leader can be elected in a given term (Raft paper, figure 3 and section 5.2).
//!
//! The paper's term corresponds to a pair here: openraft's "advanced" leader ids are ordered pairs (term, member). Two
//! members may lead one after the other under the same number if the later one has the greater id; for the paper these
//! are two terms. Since a pair names its member, the oracle checks three things:
//!
//! * No process is elected under a pair that an earlier process of the member used, which would mean that it forgot its
//!   vote.
//! * The vote in a member's log never goes back.
//! * The pairs along the committed log never go back, as they would if majorities had acknowledged two leaders under
//!   one pair or out of order.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use crate::record::trace::Trace;

pub const NAME: &str = "election safety";

/// (term, member).
pub type LeaderId = (u64, u64);

/// A machine and the number of its process.
pub type Process = (usize, u64);

#[derive(Default)]
pub struct Elections {
    leader_ids: Mutex<BTreeMap<LeaderId, Process>>,
    /// The vote in the log of each machine and placement number: term, member, and whether it was elected
    /// (`raft/src/codec/wire.rs`).
    votes: Mutex<BTreeMap<(usize, u32), Vec<u8>>>,
    /// The term in each machine's log when its process started.
    promised: Mutex<BTreeMap<usize, u64>>,
}

impl Elections {
    /// Records that the member leads in that term.
    pub fn leads(&self, leader_id: LeaderId, process: Process, trace: &Trace) {
        let known = *self.leader_ids.lock().entry(leader_id).or_insert(process);
        if known != process {
            let text = format!("machine and process {process:?} lead as {leader_id:?}, and {known:?} did before");
            trace.violation(NAME, text);
        }
    }

    /// Records the vote in a machine's log.
    pub fn voted(&self, machine: usize, vote: &[u8], trace: &Trace) {
        self.replica_voted(machine, 0, vote, trace);
    }

    /// Records the vote in the log of the replica with that placement number. A later replica knows nothing of its
    /// vote.
    pub fn replica_voted(&self, machine: usize, replica: u32, vote: &[u8], trace: &Trace) {
        // The numbers are big endian, so the byte order is the order of votes.
        let before = self.votes.lock().insert((machine, replica), vote.to_vec());
        if let Some(before) = before.filter(|before| &before[..] > vote) {
            trace.violation(NAME, format!("the vote of machine {machine} changed from {before:02x?} to {vote:02x?}"));
        }
    }

    /// Records the start of a process with this vote in its log.
    pub fn wakes(&self, machine: usize, vote: Option<&[u8]>, trace: &Trace) {
        let term = vote.and_then(|vote| vote.first_chunk()).map_or(0, |term| u64::from_be_bytes(*term));
        self.promised.lock().insert(machine, term);
        if let Some(vote) = vote {
            self.voted(machine, vote, trace);
        }
    }

    /// Records the term that a member claims to be in.
    pub fn acts(&self, machine: usize, term: u64, trace: &Trace) {
        let promised = self.promised.lock().get(&machine).copied().unwrap_or(0);
        if term < promised {
            let text =
                format!("machine {machine} takes part in term {term}, and had voted in {promised} before it began");
            trace.violation(NAME, text);
        }
    }

    /// Forgets a machine that gets an empty disk and a new id.
    pub fn forget(&self, machine: usize) {
        self.votes.lock().retain(|(voter, _), _| *voter != machine);
    }

    /// Checks two adjacent committed entries.
    pub fn follows(&self, index: u64, before: LeaderId, after: LeaderId, trace: &Trace) {
        if after < before {
            trace.violation(
                NAME,
                format!("the committed entry {index} is of {after:?}, the one before it of {before:?}"),
            );
        }
    }

    /// All terms in which a leader was elected.
    pub fn leader_ids(&self) -> BTreeSet<LeaderId> {
        self.leader_ids.lock().keys().copied().collect()
    }

    /// Number of elected leaders.
    pub fn count(&self) -> usize {
        self.leader_ids.lock().len()
    }
}
