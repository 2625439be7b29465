//! Gets an index back from the queries that have borrowed it (`loans.rs`), before the task changes it.
//!
//! Most queries end soon, so the task first waits for a time in proportion to the cost of a copy. That bounds its
//! loss, however slow a query is. Only without memory for the copy does it wait for the queries themselves.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::memory::Reservation;
use quorate_search::Indexes;
use tokio::time::{Instant, timeout};

use super::loans::Version;
use super::{Indexer, SHORTAGE_CHECK};

/// The assumed speed of copying an index. It is on the low side, because a copy also takes memory, and has to be freed.
const COPIED_BYTES_PER_MS: u64 = 500_000;
const SHORTEST_WAIT: Duration = Duration::from_millis(10);

/// Whether the task's work justifies the cancellation of queries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    Always,
    /// Only while changes or other queries wait behind the work.
    WhileAwaited,
}

/// The right to replace a lent index by a copy.
pub(super) struct CopyPermit {
    name: Vec<u8>,
    _reservation: Reservation,
    _version: Arc<Version>,
}

impl CopyPermit {
    /// Copies the index. Call it on a background thread.
    pub(super) fn copy(self, indexes: &mut Indexes) {
        indexes.unshare(&self.name);
    }
}

impl Indexer {
    /// Waits until no query has an index of this size, or until it may be copied. Call it under the exclusive lock.
    pub(super) async fn reclaim(
        &self,
        indexes: &Indexes,
        name: Vec<u8>,
        bytes: u64,
        urgency: Urgency,
    ) -> Option<CopyPermit> {
        let version = self.loans.close(&name)?;
        let began = Instant::now();

        let mut patience = Duration::from_millis(bytes / COPIED_BYTES_PER_MS).max(SHORTEST_WAIT);
        loop {
            let is_returned = timeout(patience, version.returned.until(|| !indexes.is_shared(&name))).await.is_ok();
            if is_returned {
                return None;
            }

            if let Some(reservation) = self.account.reserve_copy(bytes) {
                version.mark_replaced(bytes);
                return Some(CopyPermit { name, _reservation: reservation, _version: version });
            }

            if urgency == Urgency::Always || self.has_changes_or_waiters() {
                version.mark_awaited(began);
            }
            patience = SHORTAGE_CHECK;
        }
    }
}
