//! Records the comparisons of one replica: those that run, the last result, and those that others wait for.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;

use crate::codec::comparison::Digest;
use crate::runtime::Instant;
use crate::types::MemberId;

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Comparisons(Mutex<Record>);

#[derive(Default)]
struct Record {
    running: usize,
    /// The completed comparison with the highest index.
    last: Option<Completed>,
    /// A copy waits for a comparison after this entry.
    wanted_after: Option<u64>,
    /// A removal waits for a comparison, so that does not rest.
    is_urgent: bool,
    /// The index of the last comparison that has outvoted this replica, and the right digest there.
    outvoted_by: Option<(u64, Digest)>,
    /// The replica from which the last repair has copied.
    last_source: Option<MemberId>,
    /// The last source before this replica was outvoted.
    suspect_source: Option<MemberId>,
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
        self.0.0.lock().running -= 1;
    }
}

impl Comparisons {
    pub(super) fn begin(&self) -> Running<'_> {
        self.0.lock().running += 1;
        Running(self)
    }

    pub(super) fn complete(&self, index: u64, examined: BTreeSet<MemberId>) {
        let mut record = self.0.lock();
        record.is_urgent = false;
        record.wanted_after.take_if(|after| *after < index);
        if record.last.as_ref().is_none_or(|last| last.index < index) {
            record.last = Some(Completed { index, ended: Instant::now(), examined });
        }
    }

    /// Notes that a copy waits for a comparison after this entry.
    pub(super) fn schedule(&self, after: u64) {
        let mut record = self.0.lock();
        record.wanted_after = record.wanted_after.max(Some(after));
    }

    /// Notes that a removal waits for a comparison.
    pub(super) fn schedule_urgently(&self) {
        self.0.lock().is_urgent = true;
    }

    /// Returns whether a replica has taken part in a comparison after this entry.
    pub(super) fn has_compared(&self, id: MemberId, after: u64) -> bool {
        self.0.lock().last.as_ref().is_some_and(|last| last.index > after && last.examined.contains(&id))
    }

    pub(super) fn note_outvoted(&self, index: u64, right: Digest) {
        let mut record = self.0.lock();
        record.outvoted_by = Some((index, right));
        record.suspect_source = record.last_source;
    }

    pub(crate) fn note_source(&self, id: MemberId) {
        self.0.lock().last_source = Some(id);
    }

    /// The replica that may have passed silent damage on to this one. It can have had the right digest all the same,
    /// because a comparison reads only a part of the unchanged chunks again.
    pub(crate) fn suspect_source(&self) -> Option<MemberId> {
        self.0.lock().suspect_source
    }

    pub(super) fn outvoted_by(&self) -> Option<(u64, Digest)> {
        self.0.lock().outvoted_by
    }

    /// Returns why a comparison is due, if one is. `regular_at` is the time of the next regular one.
    pub(super) fn occasion(&self, regular_at: Instant, rest: Duration) -> Option<Occasion> {
        let record = self.0.lock();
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
