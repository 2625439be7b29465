//! The effects of a replica's latest entries, for members that have no replica.
//!
//! Every replica keeps them by log index, so such a member continues on another one without a gap. Invariant: the
//! records hold all collected effects of the entries after `since`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use quorate_common::memory::Headroom;
use quorate_keyspace::{Effect, Interests, Outcome};
use tokio::time::Instant;

/// How long a record stays.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(10);
/// Maximum size of the records of all groups in a process, unless its headroom is small. Recent ones may take as much
/// again.
const PROCESS_BYTES: usize = 64 << 20;
/// A member that is connected has fetched a record after this time.
const RECENT: Duration = Duration::from_secs(2);
/// A group keeps this much in any case, so that a busy one cannot take all.
const OWN_BYTES: usize = 1 << 20;
/// A longer reply is left out. It matters only if the leader's response is lost, and then the write gets `-UNKNOWN`.
const REPLY_BYTES: usize = 1 << 20;

/// A position in the log, with the revision of the keyspace there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The index of the last entry.
    pub index: u64,
    /// The revision after it.
    pub revision: u64,
}

/// The effects of one entry. A reply without bytes was too long.
pub(crate) struct Record {
    pub(crate) at: Position,
    pub(crate) effects: Vec<Effect>,
    /// The entry has changed users or settings.
    pub(crate) redefines: bool,
    applied_at: Instant,
    /// The size of all earlier records, and of this one.
    bytes: std::ops::Range<usize>,
}

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct History {
    records: VecDeque<Arc<Record>>,
    since: u64,
    /// The entries after this index have all reported their changed keys.
    changes_since: u64,
    pub(crate) last: Position,
    process_bytes: Arc<AtomicUsize>,
    headroom: Option<Arc<Headroom>>,
}

impl History {
    pub(crate) fn share_limit(&mut self, process_bytes: Arc<AtomicUsize>, headroom: Arc<Headroom>) {
        debug_assert!(self.records.is_empty(), "invariant: all records of a history count towards the same sum");
        self.headroom = Some(headroom);
        self.process_bytes = process_bytes;
    }

    /// Begins anew after this position.
    pub(crate) fn restart(&mut self, at: Position) {
        self.trim(|_, _| true);
        (self.since, self.changes_since, self.last) = (at.index, at.index, at);
    }

    /// Adds an entry for which `collected` was asked.
    pub(crate) fn add(&mut self, at: Position, collected: Interests, effects: &[Effect], redefines: bool) {
        if !collected.meets(Interests::ALL_OWNERS) {
            return self.restart(at);
        }
        debug_assert!(
            self.records.back().is_none_or(|last| last.at.index <= at.index && last.at.revision <= at.revision),
            "invariant: the indexes and revisions of a history never fall ({at:?})"
        );

        self.last = at;
        if !collected.meets(Interests::CHANGES) {
            self.changes_since = at.index;
        }
        if effects.is_empty() && !redefines {
            return;
        }
        let effects: Vec<Effect> = effects.iter().map(kept).collect();
        let (start, bytes) = (self.end(), size_of::<Record>() + effects.iter().map(weight).sum::<usize>());
        let (applied_at, bytes) = (Instant::now(), start..start + bytes);
        self.process_bytes.fetch_add(bytes.len(), Relaxed);
        self.records.push_back(Arc::new(Record { at, effects, redefines, applied_at, bytes }));
        self.trim_at(applied_at);
    }

    fn trim_at(&mut self, now: Instant) {
        let most = self.headroom.as_ref().map_or(PROCESS_BYTES, |headroom| PROCESS_BYTES.min(headroom.share() / 2));
        self.trim(|history, oldest| {
            let (age, own, all) = (now - oldest.applied_at, history.bytes(), history.process_bytes.load(Relaxed));
            let limit = if age < RECENT && own < most { 2 * most } else { most };
            own > OWN_BYTES && all > limit || age > KEPT_FOR
        });
    }

    /// Drops old records of a group that has become idle. Returns whether some are left.
    pub(crate) fn expire(&mut self) -> bool {
        self.trim_at(Instant::now());
        if self.records.is_empty() {
            self.records = VecDeque::new();
        }
        !self.records.is_empty()
    }

    fn trim(&mut self, goes: impl Fn(&Self, &Record) -> bool) {
        while let Some(oldest) = self.records.front().filter(|oldest| goes(self, oldest)) {
            let of_process = self.process_bytes.fetch_sub(oldest.bytes.len(), Relaxed);
            debug_assert!(
                of_process >= oldest.bytes.len() || std::thread::panicking(),
                "invariant: the sum of all histories includes each record"
            );
            self.since = oldest.at.index;
            self.records.pop_front();
        }
    }

    fn end(&self) -> usize {
        self.records.back().map_or(0, |last| last.bytes.end)
    }

    fn bytes(&self) -> usize {
        self.records.front().map_or(0, |first| self.end() - first.bytes.start)
    }

    /// The records after an index. `None` if some are missing.
    pub(crate) fn after(&self, index: u64) -> Option<Vec<Arc<Record>>> {
        let first = self.records.partition_point(|record| record.at.index <= index);
        (index >= self.since).then(|| self.records.range(first..).cloned().collect())
    }

    /// Whether all entries after an index have reported their changed keys.
    pub(crate) fn has_changes_after(&self, index: u64) -> bool {
        index >= self.changes_since
    }

    /// Whether the records after an index are most of a large history, so that they may be dropped soon.
    pub(crate) fn is_crowded_after(&self, index: u64) -> bool {
        let first = self.records.get(self.records.partition_point(|record| record.at.index <= index));
        first.is_some_and(|first| self.end() - first.bytes.start > self.bytes().max(OWN_BYTES) / 2)
    }

    /// Whether the last record has passed a multiple of a size that a member should not let wait.
    pub(crate) fn has_grown(&self) -> bool {
        let step = OWN_BYTES / 4;
        self.records.back().is_some_and(|last| last.at == self.last && last.bytes.start / step != last.bytes.end / step)
    }
}

impl Drop for History {
    fn drop(&mut self) {
        self.trim(|_, _| true);
    }
}

/// Copies a reply, because its buffer may be much larger.
fn kept(effect: &Effect) -> Effect {
    match effect {
        Effect::Reply { number, reply } => {
            let reply = if reply.len() > REPLY_BYTES { Bytes::new() } else { Bytes::copy_from_slice(reply) };
            Effect::Reply { number: *number, reply }
        }
        // A long reply fills its buffer.
        Effect::Call { number, outcome: Outcome::Done { reply, call } } if reply.len() <= REPLY_BYTES => {
            let outcome = Outcome::Done { reply: Bytes::copy_from_slice(reply), call: call.clone() };
            Effect::Call { number: *number, outcome }
        }
        effect => effect.clone(),
    }
}

fn weight(effect: &Effect) -> usize {
    let own = match effect {
        Effect::Changed { key, .. } | Effect::Read { key: Some(key), .. } | Effect::Event { key, .. } => key.len(),
        Effect::Message { channel, payload, .. } => channel.len() + payload.len(),
        Effect::Call { outcome: Outcome::Done { reply, call }, .. } => reply.len() + call.len(),
        Effect::Call { outcome: Outcome::Waiting { call, .. }, .. } => call.len(),
        Effect::Reply { reply, .. } => reply.len(),
        Effect::Script(calls) => calls.bytes(),
        _ => 0,
    };
    size_of::<Effect>() + own
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(history: &mut History, index: u64, bytes: usize) {
        let message = Effect::Message { sharded: false, channel: Bytes::new(), payload: vec![0; bytes].into() };
        history.add(Position { index, revision: index }, Interests::ALL_OWNERS, &[message], false);
    }

    #[test]
    fn a_busy_group_loses_its_oldest_records_and_leaves_those_of_others() {
        let (mut busy, mut calm, shared) = (History::default(), History::default(), Arc::<AtomicUsize>::default());
        busy.share_limit(shared.clone(), Arc::default());
        calm.share_limit(shared.clone(), Arc::default());
        (1..=100).for_each(|index| add(&mut busy, index, 1 << 20));
        (1..=100).for_each(|index| add(&mut calm, index, 1000));
        add(&mut calm, 101, 2 << 20);
        assert!(busy.after(30).is_none() && busy.is_crowded_after(50) && !busy.is_crowded_after(90));
        assert_eq!((busy.after(40).unwrap().len(), calm.after(0).unwrap().len()), (60, 101));
        drop((busy, calm));
        assert_eq!(shared.load(Relaxed), 0);
    }

    #[test]
    fn an_entry_that_was_not_collected_is_a_gap() {
        let mut history = History::default();
        add(&mut history, 1, 1);
        history.add(Position { index: 2, revision: 2 }, Interests::CHANGES, &[], false);
        add(&mut history, 3, 1);
        assert!(history.after(1).is_none() && !history.has_changes_after(2));
        assert_eq!(history.after(2).unwrap().len(), 1);
    }
}
