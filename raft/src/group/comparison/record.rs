//! Records the comparisons of one replica: those that run, the last result, and those that others wait for.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;

use crate::codec::comparison::Digest;
use crate::runtime::Instant;
use crate::types::MemberId;

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Comparisons {
    record: Mutex<Record>,
    /// Held while the leader opens or ends a dispute.
    pub(super) arbitrating: tokio::sync::Mutex<()>,
    /// Held from the check of a ruling or a removal until its entry is applied. Together, the two could give up all
    /// states: the removal that of the winner, and the ruling those of the others.
    pub(crate) giving_up_states: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Record {
    running: usize,
    /// The completed comparison with the highest index.
    last: Option<Completed>,
    /// A copy or a disputed replica waits for a comparison after this entry.
    wanted_after: Option<u64>,
    /// A removal waits for a comparison, so that does not rest.
    is_urgent: bool,
    /// The index of the last comparison that has outvoted this replica, and the right digest there.
    outvoted_by: Option<(u64, Digest)>,
    /// The replica from which the last repair has copied.
    last_source: Option<MemberId>,
    /// The last source before this replica was outvoted.
    suspect_source: Option<MemberId>,
    /// The latest replay for a dispute, with the position of its comparison.
    replay: Option<(u64, Replayed)>,
}

/// How far a replay of the checkpoint and the log has got.
#[derive(Clone, Copy)]
pub(super) enum Replayed {
    Running,
    Done(Digest),
    Failed,
}

struct Completed {
    index: u64,
    ended: Instant,
    /// The replicas that have got their verdict, or that apply no entries.
    examined: BTreeSet<MemberId>,
}

/// Counts a comparison as running until it is dropped.
pub(super) struct Running<'a>(&'a Comparisons);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.record.lock().running -= 1;
    }
}

impl Comparisons {
    pub(super) fn begin(&self) -> Running<'_> {
        self.record.lock().running += 1;
        Running(self)
    }

    pub(super) fn complete(&self, index: u64, examined: BTreeSet<MemberId>) {
        let mut record = self.record.lock();
        record.is_urgent = false;
        record.wanted_after.take_if(|after| *after < index);
        if record.last.as_ref().is_none_or(|last| last.index < index) {
            record.last = Some(Completed { index, ended: Instant::now(), examined });
        }
    }

    /// Notes that a copy waits for a comparison after this entry.
    pub(super) fn schedule(&self, after: u64) {
        let mut record = self.record.lock();
        record.wanted_after = record.wanted_after.max(Some(after));
    }

    /// Notes that a removal waits for a comparison.
    pub(super) fn schedule_urgently(&self) {
        self.record.lock().is_urgent = true;
    }

    /// Returns whether a replica has taken part in a comparison after this entry.
    pub(super) fn has_compared(&self, id: MemberId, after: u64) -> bool {
        self.record.lock().last.as_ref().is_some_and(|last| last.index > after && last.examined.contains(&id))
    }

    pub(super) fn note_outvoted(&self, index: u64, right: Digest) {
        let mut record = self.record.lock();
        record.outvoted_by = Some((index, right));
        record.suspect_source = record.last_source;
    }

    pub(crate) fn note_source(&self, id: MemberId) {
        self.record.lock().last_source = Some(id);
    }

    /// The replica that may have passed silent damage on to this one. It can have had the right digest all the same,
    /// because a comparison reads only a part of the unchanged chunks again.
    pub(crate) fn suspect_source(&self) -> Option<MemberId> {
        self.record.lock().suspect_source
    }

    pub(super) fn outvoted_by(&self) -> Option<(u64, Digest)> {
        self.record.lock().outvoted_by
    }

    /// Returns the replay for the comparison at `index`. `None` means that the caller has to begin it.
    pub(super) fn replay_of(&self, index: u64) -> Option<Replayed> {
        let mut record = self.record.lock();
        match record.replay {
            Some((at, replayed)) if at == index => Some(replayed),
            Some((at, _)) if at > index => Some(Replayed::Failed),
            _ => {
                record.replay = Some((index, Replayed::Running));
                None
            }
        }
    }

    pub(super) fn end_replay(&self, index: u64, result: Replayed) {
        if let Some((_, replayed)) = self.record.lock().replay.as_mut().filter(|(at, _)| *at == index) {
            *replayed = result;
        }
    }

    /// Returns why a comparison is due, if one is. `regular_at` is the time of the next regular one.
    pub(super) fn occasion(&self, regular_at: Instant, rest: Duration) -> Option<Occasion> {
        let record = self.record.lock();
        // A later comparison voids the digests that replicas still compute for an earlier one.
        if record.running > 0 {
            return None;
        }

        let has_rested = record.last.as_ref().is_none_or(|last| last.ended.elapsed() >= rest);
        if record.is_urgent {
            Some(Occasion::Removal)
        } else if Instant::now() >= regular_at {
            Some(Occasion::Regular)
        } else {
            (record.wanted_after.is_some() && has_rested).then_some(Occasion::Copy)
        }
    }
}

/// Why a comparison is due.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    Regular,
    Copy,
    Removal,
}
