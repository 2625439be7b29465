//! Log matching: if two logs contain an entry with the same index and term, they are identical up to it (Raft paper,
//! figure 3 and section 5.3). Leader completeness: a committed entry is in the logs of all later leaders (section 5.4).
//!
//! Regularly reads the log of every running member. The first committed entry seen at an index is the reference: no
//! member may ever have other bytes there. For uncommitted entries, the same index and leader must always give the same
//! entry.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_keyspace::snapshot::digest_of;
use quorate_storage::memdisk::MemDisk;
use quorate_storage::wal::GroupLog;

use crate::record::trace::Trace;

use super::election_safety::{Elections, LeaderId};
use super::membership::{Members, configuration};

pub const NAME: &str = "log matching";
pub const COMPLETENESS: &str = "leader completeness";

#[derive(Default)]
pub struct Logs {
    /// Digest and leader of every committed entry seen, by index.
    committed: BTreeMap<u64, (u128, LeaderId)>,
    /// The latest leader at the moment when each of these was first seen. It may have committed the entry of an earlier
    /// one, which a leader in between need not have.
    committed_under: BTreeMap<u64, LeaderId>,
    /// Digest of every entry seen, committed or not.
    seen: BTreeMap<(u64, LeaderId), u128>,
    /// The first index of a member's log that was not compared yet, by machine, process and replica.
    compared: BTreeMap<(usize, u64, u32), u64>,
}

/// Reads term and leader from an encoded entry (`raft/src/codec/entry.rs`).
fn leader_id_of(bytes: &[u8]) -> Option<LeaderId> {
    let number = |at: usize| Some(u64::from_be_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
    Some((number(2)?, number(10)?))
}

/// The log of a running member.
pub struct MemberLog {
    pub machine: usize,
    /// The number of the process on that machine.
    pub life: u64,
    /// The placement number.
    pub replica: u32,
    pub log: GroupLog,
    pub disk: MemDisk,
}

impl MemberLog {
    /// Reads entries without triggering the faults planned for the member's own reads.
    fn read(&self, range: RangeInclusive<u64>) -> io::Result<Vec<(u64, Bytes)>> {
        self.disk.without_faults(|| self.log.read(range))
    }
}

impl Logs {
    /// The configurations in the part of a member's log that was not compared yet.
    pub fn changes(&self, member: &MemberLog) -> Vec<(u64, LeaderId)> {
        let MemberLog { machine, life, replica, log, .. } = member;
        let from = self.compared.get(&(*machine, *life, *replica)).copied().unwrap_or(0);
        let Some(last) = log.last_index().filter(|last| *last >= from) else { return Vec::new() };
        let entries = member.read(from..=last).unwrap_or_default();
        let changes = entries.iter().filter(|(_, bytes)| configuration(bytes).is_some());
        changes.filter_map(|(index, bytes)| Some((*index, leader_id_of(bytes)?))).collect()
    }

    /// Compares the entries committed since the last call.
    pub fn look(
        &mut self,
        member: &MemberLog,
        committed: u64,
        elections: &Elections,
        members: &mut Members,
        trace: &Trace,
    ) {
        let MemberLog { machine, life, replica, log, .. } = member;
        let from = self.compared.get(&(*machine, *life, *replica)).copied().unwrap_or(0);
        let last = log.last_index().unwrap_or(committed).max(committed);
        // While a snapshot is being installed, its index already counts as committed, but the log may still hold an
        // uncommitted tail below it.
        let installs = log.last_index() < Some(committed);
        let Ok(entries) = member.read(from..=last) else { return };
        for (index, bytes) in entries {
            let digest = digest_of(&bytes);
            let Some(leader_id) = leader_id_of(&bytes) else { continue };
            if *self.seen.entry((index, leader_id)).or_insert(digest) != digest {
                trace.violation(NAME, format!("machine {machine} has another entry {index} of {leader_id:?}"));
            }
            if index > committed || installs {
                continue;
            }
            if let Some((_, before)) = index.checked_sub(1).and_then(|before| self.committed.get(&before)) {
                elections.follows(index, *before, leader_id, trace);
            }
            members.committed(index, leader_id, &bytes);
            let latest_leader = || elections.leader_ids().pop_last();
            members.committed_under(index, latest_leader);
            self.committed_under.entry(index).or_insert_with(|| latest_leader().unwrap_or(leader_id).max(leader_id));
            let (known, _) = *self.committed.entry(index).or_insert((digest, leader_id));
            if known != digest {
                trace.violation(NAME, format!("machine {machine} has another entry at committed index {index}"));
            }
            self.compared.insert((*machine, *life, *replica), index + 1);
        }
    }

    /// Checks that the log of a new leader holds everything committed under earlier ones.
    pub fn leads(&self, member: &MemberLog, leader_id: LeaderId, trace: &Trace) {
        let MemberLog { machine, log, .. } = member;
        let first = log.first_index().unwrap_or(u64::MAX).max(1);
        let newest = self.committed_under.iter().rfind(|(_, under)| **under < leader_id);
        let Some((newest, _)) = newest else { return };
        let last = log.last_index().or(log.purged().map(|(upto, _)| upto)).unwrap_or(0);
        if last < *newest {
            let text =
                format!("machine {machine} leads as {leader_id:?} with a log up to {last}; {newest} is committed");
            trace.violation(COMPLETENESS, text);
            return;
        }
        let from = first.max(newest.saturating_sub(50));
        let Ok(entries) = member.read(from..=*newest) else { return };
        for (index, bytes) in entries {
            if self.committed.get(&index).is_some_and(|(known, _)| *known != digest_of(&bytes)) {
                let text = format!("machine {machine} leads as {leader_id:?} without the committed entry {index}");
                trace.violation(COMPLETENESS, text);
                return;
            }
        }
    }
}
