//! The steps in which the member defragments a replica. Each holds the keyspace's lock briefly.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::{RwLockReadGuard, RwLockWriteGuard};
use quorate_keyspace::{Allocation, DefragCursor, MoveCounts, MovePlan};

use super::Engine;
use super::pace::EntryPace;

/// Less than [`super::LOCK_TIMEOUT`], so that others do not take a step for a long entry.
const STEP: Duration = Duration::from_micros(200);
/// A walk leaves out the rest of a replica if an entry holds its lock for this long.
const PATIENCE: Duration = Duration::from_secs(1);

/// Visits pieces for the time of a step.
fn step(mut cursor: DefragCursor, mut visit: impl FnMut(DefragCursor) -> Option<DefragCursor>) -> Option<DefragCursor> {
    let start = Instant::now();
    loop {
        cursor = visit(cursor)?;
        if start.elapsed() >= STEP {
            return Some(cursor);
        }
    }
}

impl Engine {
    /// The rate of the replica's entries, which the member limits while they leave gaps too quickly.
    pub(crate) fn pace(&self) -> &EntryPace {
        &self.pace
    }

    /// Records whether a pass is moving data, which a checkpoint should not interrupt.
    pub(crate) fn set_defragmenting(&self, is_defragmenting: bool) {
        self.is_defragmenting.store(is_defragmenting, Relaxed);
    }

    /// Whether a view shares the replica's data. It does not wait for the lock, because an entry opens the pin of such
    /// a view.
    pub(crate) fn has_views(&self) -> bool {
        let owners = self.keyspace.try_read().and_then(|keyspace| keyspace.pin().map(Arc::strong_count));
        owners.is_some_and(|owners| owners > 1) || self.pins.has_open()
    }

    /// Reports some allocations, and returns where to continue. It blocks the thread.
    pub(crate) fn survey(&self, cursor: DefragCursor, census: &mut dyn FnMut(Allocation)) -> Option<DefragCursor> {
        let keyspace = self.keyspace.try_read_for(PATIENCE)?;
        let next = step(cursor, |cursor| keyspace.survey(cursor, census));
        RwLockReadGuard::unlock_fair(keyspace);
        next
    }

    /// Moves some allocations, and returns where to continue. It blocks the thread.
    pub(crate) fn defragment(
        &self,
        cursor: DefragCursor,
        plan: &mut dyn MovePlan,
        counts: &mut MoveCounts,
    ) -> Option<DefragCursor> {
        // A writer that waits keeps new readers out, so each attempt is as short as a step.
        let start = Instant::now();
        let mut keyspace = loop {
            match self.keyspace.try_write_for(STEP) {
                Some(keyspace) => break keyspace,
                None if start.elapsed() >= PATIENCE => return None,
                None => std::thread::sleep(STEP),
            }
        };

        let next = step(cursor, |cursor| keyspace.defragment(cursor, plan, counts));
        // At full speed, the next step would otherwise overtake the waiting requests.
        RwLockWriteGuard::unlock_fair(keyspace);
        next
    }
}
