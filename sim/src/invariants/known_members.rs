//! Members that have committed the same entries know the same membership: a configuration is a log entry like any
//! other, and a snapshot contains the latest one (Raft paper, sections 6 and 7).
//!
//! Checks members whose latest configuration is committed, so that it depends only on their commit index. The first one
//! seen for an index is the reference for the others.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_raft::GroupStatus;

use crate::record::trace::Trace;

pub const NAME: &str = "all members agree on the membership";

/// Ids, and whether they vote.
type Members = Vec<(u64, bool)>;

#[derive(Default)]
pub struct CommittedMembers(Mutex<BTreeMap<u64, Members>>);

impl CommittedMembers {
    pub fn look(&self, machine: usize, status: &GroupStatus, trace: &Trace) {
        let Some(committed) = status.committed.filter(|_| !status.membership_changing) else { return };
        let here: Members = status.members.iter().map(|member| (member.id, member.voter)).collect();
        let mut all = self.0.lock();
        let known = all.entry(committed).or_insert_with(|| here.clone());
        if *known != here {
            let text = format!(
                "machine {machine} has committed up to {committed} and knows the members {here:?}; another one knew {known:?}"
            );
            trace.violation(NAME, text);
        }
    }
}
