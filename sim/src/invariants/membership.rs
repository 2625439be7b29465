//! Membership changes are safe: at most one is in progress, the majorities before and after each step overlap, and
//! removed members have no influence (Raft paper, section 6; Ongaro's dissertation, section 4.1, and its later
//! correction: no change before the leader has committed an entry of its own term).
//!
//! * Adjacent committed configurations differ by one step: by one voter, after an entry of the same leader; into a
//!   joint configuration that changes one voter, or out of it (or on to the next one over the shared set); or not in
//!   their voters.
//! * A leader's log never holds more than one uncommitted configuration of its own term.
//! * Once a member's removal is committed, it is never elected in a later term, and no entry of it is committed there.
//!   A tenant may add it again with a new replica.
//!
//! The steps are checked at the end, in log order, from the committed entries seen on any member.

use std::collections::{BTreeMap, BTreeSet};

use crate::record::trace::Trace;

use super::election_safety::LeaderId;

pub const NAME: &str = "membership";

/// The entry kind of a configuration (`raft/src/codec/entry.rs`), and the offset of its payload.
const CONFIGURATION: u8 = 3;
const HEAD: usize = 26;

/// The voters and all members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// One set of voters, or the two of a joint configuration.
    pub voters: Vec<BTreeSet<u64>>,
    pub members: BTreeSet<u64>,
}

struct Bytes<'a>(&'a [u8]);

impl<'a> Bytes<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (head, tail) = self.0.split_at_checked(count)?;
        self.0 = tail;
        Some(head)
    }

    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    fn u64(&mut self) -> Option<u64> {
        Some(u64::from_be_bytes(self.take(8)?.try_into().ok()?))
    }
}

/// Decodes the configuration in an entry, if it holds one (`raft/src/codec/wire.rs`).
pub fn configuration(entry: &[u8]) -> Option<Configuration> {
    if entry.get(1) != Some(&CONFIGURATION) {
        return None;
    }
    let mut bytes = Bytes(entry.get(HEAD..)?);
    let mut voters = Vec::new();
    for _ in 0..bytes.u32()? {
        let count = bytes.u32()?;
        voters.push((0..count).map(|_| bytes.u64()).collect::<Option<BTreeSet<u64>>>()?);
    }
    let mut members = BTreeSet::new();
    for _ in 0..bytes.u32()? {
        members.insert(bytes.u64()?);
        // Skip three addresses, the wish for a vote, and the incarnation.
        for _ in 0..3 {
            let length = bytes.u32()? as usize;
            bytes.take(length)?;
        }
        bytes.take(1 + 16)?;
    }
    bytes.0.is_empty().then_some(Configuration { voters, members })
}

/// All committed entries seen: their leader and, if any, their configuration.
#[derive(Default)]
pub struct Members {
    /// Whether a removed member can be added again.
    pub may_return: bool,
    committed: BTreeMap<u64, (LeaderId, Option<Configuration>)>,
    /// For each configuration, the last leader at the time when it was first seen to be committed.
    leader_at_commit: BTreeMap<u64, LeaderId>,
}

impl Members {
    pub fn committed(&mut self, index: u64, leader_id: LeaderId, bytes: &[u8]) {
        self.committed.entry(index).or_insert_with(|| (leader_id, configuration(bytes)));
    }

    /// Records the last elected leader when a configuration is seen to be committed. A later leader may commit an
    /// entry, and until then the member that it removes can still be elected.
    pub fn committed_under(&mut self, index: u64, leader: impl FnOnce() -> Option<LeaderId>) {
        if let Some((author, Some(_))) = self.committed.get(&index) {
            self.leader_at_commit.entry(index).or_insert_with(|| leader().unwrap_or(*author));
        }
    }

    /// Checks a leader's log. It must have been read before the commit index.
    pub fn under_way(
        &self,
        machine: usize,
        log: &[(u64, LeaderId)],
        committed: u64,
        leader_id: LeaderId,
        trace: &Trace,
    ) {
        let open: Vec<u64> =
            log.iter().filter(|(at, by)| *at > committed && *by == leader_id).map(|(at, _)| *at).collect();
        if open.len() > 1 {
            let text = format!("machine {machine} leads as {leader_id:?} with changes under way at {open:?}");
            trace.violation(NAME, text);
        }
    }

    /// Checks each step between configurations, and that removed members have no influence.
    pub fn check(&self, elected: &BTreeSet<LeaderId>, trace: &Trace) {
        if let Err(text) = self.judge(elected) {
            trace.violation(NAME, text);
        }
    }

    pub fn judge(&self, elected: &BTreeSet<LeaderId>) -> Result<(), String> {
        let mut before: Option<&Configuration> = None;
        let mut removed: BTreeMap<u64, (u64, LeaderId)> = BTreeMap::new();
        let (mut last, mut last_leader) = (None, None);
        for (index, (leader_id, found)) in &self.committed {
            if last.is_some_and(|last| last + 1 != *index) {
                // Some entries were purged before they were seen.
                before = None;
                removed.retain(|_, _| !self.may_return);
            }
            last = Some(*index);
            let follows_own = last_leader.replace(leader_id) == Some(leader_id);
            if let Some((at, by)) = removed.get(&leader_id.1)
                && leader_id > by
            {
                return Err(format!("entry {index} is of {leader_id:?}, and that member was removed at {at}"));
            }
            let Some(now) = found else { continue };
            if let Some(before) = before {
                step(before, now, follows_own)
                    .map_err(|why| format!("entry {index}: {why}: {before:?}, then {now:?}"))?;
                for id in before.members.difference(&now.members) {
                    removed.insert(*id, (*index, *leader_id));
                }
            }
            removed.retain(|id, _| !(self.may_return && now.members.contains(id)));
            before = Some(now);
        }
        for leader_id in elected {
            if let Some((at, by)) = removed.get(&leader_id.1)
                && leader_id > by
                && self.leader_at_commit.get(at).is_none_or(|then| leader_id > then)
            {
                return Err(format!("{leader_id:?} was elected, and that member was removed at {at} by {by:?}"));
            }
        }
        Ok(())
    }
}

/// Checks the step from one configuration to the next. `follows_own`: its leader has written the entry before it too.
fn step(before: &Configuration, after: &Configuration, follows_own: bool) -> Result<(), &'static str> {
    let one_apart = |a: &BTreeSet<u64>, b: &BTreeSet<u64>| a.symmetric_difference(b).count() <= 1;
    match (&before.voters[..], &after.voters[..]) {
        (a, b) if a == b => Ok(()),
        ([a], [b]) if one_apart(a, b) => follows_own.then_some(()).ok_or("this is its leader's first entry"),
        // A new leader that finds an unfinished change may go from one joint configuration directly to another:
        // majorities before and after both need a majority of the shared set.
        ([a] | [_, a], [b, c]) if a == b => {
            if one_apart(b, c) {
                Ok(())
            } else {
                Err("more than one voter changes")
            }
        }
        ([_, b], [c]) if b == c => Ok(()),
        _ => Err("this is more than one step"),
    }
}
