//! Rebuilds the log's state in memory, by applying the records of the batches that count in their order.
//!
//! Entries stay on disk; the state has only their places. Records with valid checksums can still contradict each other,
//! if a segment was replaced or lost. That is corruption too. Nothing is written here.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use super::plan::RecoveryPlan;
use super::scan::RecordInfo;
use super::{Opened, Recovered, corrupt};
use crate::wal::driver::{Live, Position};
use crate::wal::format::{BLOCK_BYTES, Kind};
use crate::wal::state::{GroupState, LogState, Releases, Slot};
use crate::wal::{WalConfig, WalError, segment};

/// Returns the state after the last batch of the plan, and the position at which the driver continues.
pub(in crate::wal) fn replay(plan: &RecoveryPlan, config: &WalConfig, salt: u64) -> Result<Opened, WalError> {
    let mut groups: BTreeMap<u64, GroupState> = BTreeMap::new();
    let mut state = LogState::new(config.cache_bytes);
    // The segments from the base on, each with its used bytes and the number of its entries that are still in the log.
    let mut live = BTreeMap::new();
    let mut recovered = Recovered::default();
    // The number and the checksum of the last batch, which the next one continues.
    let mut number = 0;
    let mut chain = 0;

    for (seq, scan) in plan.scans.range(..=plan.end.segment) {
        let count = if *seq == plan.end.segment { plan.end.batches } else { scan.batches.len() };
        let batches = &scan.batches[..count];
        for batch in batches {
            for record in &batch.records {
                apply(&mut groups, *seq, record)
                    .map_err(|what| corrupt(&scan.segment.path, u64::from(record.offset), what))?;
            }
            number = batch.header.numbers.number;
            chain = batch.header.crc;
        }

        let used = batches.last().map_or(BLOCK_BYTES, |last| last.offset + last.header.batch_bytes());
        live.insert(*seq, Live { segment: Arc::clone(&scan.segment), entries: 0, used });
        state.segments.insert(*seq, Arc::clone(&scan.segment));
        recovered.bytes += used;
        recovered.batches += count as u64;
    }

    // The driver goes on writing in the last of these segments.
    let Some(last) = live.get(&plan.end.segment) else {
        return Err(corrupt(Path::new(&segment::file_name(plan.end.segment)), 0, "the segment is missing"));
    };
    let active = Arc::clone(&last.segment);
    let end = last.used;

    for (id, group) in &mut groups {
        group.discard_copies();

        // Only now are all purge marks known. An entry that is neither purged nor present was in a segment that is
        // gone.
        if let (Some(first), Some((upto, _))) = (group.first_index(), &group.marks.purged)
            && first > upto + 1
        {
            let what = format!("group {id} was purged up to entry {upto}, but its next entry is {first}");
            return Err(corrupt(&active.path, end, what));
        }

        // A segment can be reused once it has no live entries.
        for slot in group.slots() {
            if let Some(live) = live.get_mut(&slot.segment) {
                live.entries += 1;
            }
        }
        recovered.groups.insert(*id, group.recovered());
    }
    if plan.end.torn {
        recovered.cut = Some((segment::file_name(active.seq), end));
    }

    let marks = groups.iter().map(|(id, group)| (*id, group.marks.clone())).collect();
    state.groups = groups;
    let free = VecDeque::new();
    let position = Position { live, active, end, next: None, free, marks, number, base: plan.base, chain };
    Ok(Opened { state, position, recovered, salt })
}

/// Applies one record of a segment to its group. Fails if an entry does not continue the group's log.
pub(in crate::wal) fn apply(
    groups: &mut BTreeMap<u64, GroupState>,
    segment: u64,
    record: &RecordInfo,
) -> Result<(), String> {
    let group = groups.entry(record.group).or_default();
    // No operation of this process has written the record, so `op` is 0.
    let slot = Slot { op: 0, segment, offset: record.offset, bytes: record.bytes };

    match record.kind {
        Kind::Entry => {
            // The first entry may follow entries in a removed segment. The purge mark that removed them comes later in
            // the log; the end of the replay checks that they match.
            let fits = match (group.last_index(), &group.marks.purged) {
                (Some(last), _) => record.index == last + 1,
                (None, Some((upto, _))) => record.index > *upto,
                (None, None) => true,
            };
            if !fits {
                let next = group.next_index().unwrap_or(0);
                return Err(format!("found entry {} of group {}, expected entry {next}", record.index, record.group));
            }
            group.push_on_disk(record.index, slot);
        }
        Kind::Copy => group.push_copy(record.index, slot),
        Kind::UseCopies => {
            group.use_copies(record.index, &mut Releases::new());
        }
        // `Releases` tell a running driver which segments have lost entries. `replay` counts the entries at its end
        // instead.
        Kind::Truncate => {
            group.truncate(record.index, &mut Releases::new());
        }
        Kind::Vote => group.marks.vote = Some(record.payload.clone()),
        Kind::Committed => group.marks.committed = Some(record.payload.clone()),
        Kind::Purge => {
            group.purge(record.index, record.payload.clone(), &mut Releases::new());
        }
    }
    Ok(())
}
