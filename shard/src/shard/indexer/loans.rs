//! Lends indexes to queries, which read them without the indexer's lock.
//!
//! A lent index never changes. If the indexer has to change it, it waits briefly for the queries to end, and then
//! continues with a copy (`reclaim.rs`). So each *version* of an index has one of these standings:
//!
//! | standing | meaning | its queries are cancelled |
//! |---|---|---|
//! | `Current` | the indexer has it too | only for their views |
//! | `Replaced` | only its queries keep it, and the tenant's account is charged for it | if the member lacks memory |
//! | `Awaited` | the indexer needs it, and has no memory for a copy | after [`LONGEST_HOLD`], or for an eviction |
//!
//! A query also has a view, which keeps the data that entries replace. A member that is short of memory lets its
//! entries wait for such views. So the query is cancelled then, whatever the standing of its index is.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::memory::Pressure;
use quorate_common::memory::local::{Charge, Purpose};
use quorate_common::metrics::Metrics;
use quorate_keyspace::CmdError;
use quorate_raft::Signal;
use quorate_search::{Indexes, SharedIndex};
use tokio::time::{Instant, sleep};

use crate::shard::engine::views_matter;

/// Without memory for a copy, a query may keep the indexer from its work for this long.
const LONGEST_HOLD: Duration = Duration::from_secs(2);
/// A query may keep an outdated version for this long in any case: while writes wait for its memory, or while it waits
/// for a thread.
const SHORT_HOLD: Duration = Duration::from_millis(100);

const HELD_UP_INDEXER: CmdError = CmdError::fixed(
    "TRYAGAIN The query was cancelled, because it kept the index from following writes for 2 seconds, and there is no memory \
     for a copy of the index (memory-limit, index-memory). Narrow the query, or retry when there are fewer writes",
);
const HELD_UP_WRITES: CmdError = CmdError::fixed(
    "TRYAGAIN The query was cancelled, because writes wait for an eviction, which has to shrink the index. Narrow the query, or \
     retry",
);
const HELD_MEMORY: CmdError = CmdError::fixed(
    "TRYAGAIN The query was cancelled, because the member needs the memory of its copy of the index (memory-limit). Narrow the \
     query, or retry when there are fewer writes",
);
const HELD_OLD_DATA: CmdError = CmdError::fixed(
    "TRYAGAIN The query was cancelled, because it keeps data that writes have replaced, and the member needs that memory \
     (memory-limit). Narrow the query, or retry when there are fewer writes",
);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Current,
    Replaced,
    Awaited { since: Instant },
}

/// What the loans of one version of an index share. It ends with the last of them.
pub(in crate::shard) struct Version {
    /// The statistics of the replica that has the index.
    metrics: Arc<Metrics>,
    standing: Mutex<Standing>,
    outdated: Signal,
    /// Signals the end of each loan.
    pub(super) returned: Signal,
    charge: Charge,
}

impl Version {
    fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            charge: metrics.local.work_charge(Purpose::Indexing),
            metrics,
            standing: Mutex::new(Standing::Current),
            outdated: Signal::default(),
            returned: Signal::default(),
        }
    }

    fn standing(&self) -> Standing {
        *self.standing.lock()
    }

    /// Records that the indexer continues with a copy, and charges the `bytes` that the queries keep.
    pub(super) fn mark_replaced(&self, bytes: u64) {
        self.charge.set(bytes as usize);
        *self.standing.lock() = Standing::Replaced;
        self.outdated.notify();
    }

    /// Records that the indexer has been waiting for the queries since this time.
    pub(super) fn mark_awaited(&self, since: Instant) {
        *self.standing.lock() = Standing::Awaited { since };
        self.outdated.notify();
    }

    /// Waits until a query that still has no thread should give this version back. Such queries could otherwise keep
    /// any number of versions.
    pub(in crate::shard) async fn until_recalled(&self) {
        self.outdated.until(|| self.standing() != Standing::Current).await;
        sleep(SHORT_HOLD).await;
    }

    /// Waits until a view that keeps this version for later queries has to give it back.
    pub(in crate::shard) async fn until_overdue(&self) {
        self.until_recalled().await;

        let awaited_too_long = async {
            self.outdated.until(|| matches!(self.standing(), Standing::Awaited { .. })).await;
            sleep(if self.do_writes_await_eviction() { Duration::ZERO } else { LONGEST_HOLD }).await;
            self.outdated.until(|| matches!(self.standing(), Standing::Awaited { .. })).await;
        };
        tokio::select! {
            biased;
            () = awaited_too_long => {}
            () = self.metrics.local.headroom().changed().until(|| self.is_memory_needed()) => {}
        }
    }

    /// Fails if a query that has been running since `began` has to end.
    pub(in crate::shard) fn check(&self, began: Instant, now: Instant) -> Result<(), CmdError> {
        if now < began + SHORT_HOLD {
            return Ok(());
        }

        match self.standing() {
            Standing::Replaced if self.is_memory_needed() => Err(HELD_MEMORY),
            Standing::Awaited { .. } if self.do_writes_await_eviction() => Err(HELD_UP_WRITES),
            Standing::Awaited { since } if now >= since + LONGEST_HOLD => Err(HELD_UP_INDEXER),
            _ if self.are_views_awaited() => Err(HELD_OLD_DATA),
            _ => Ok(()),
        }
    }

    fn is_memory_needed(&self) -> bool {
        let headroom = self.metrics.local.headroom();
        match headroom.pressure() {
            Pressure::Low => false,
            Pressure::High => headroom.has_waiters(),
            Pressure::Critical => true,
        }
    }

    /// Whether entries or other work wait for the memory that views keep.
    fn are_views_awaited(&self) -> bool {
        let is_memory_short = self.metrics.pressure_on_views() > Pressure::Low;
        is_memory_short && self.metrics.local.headroom().has_waiters() && views_matter(&self.metrics)
    }

    /// Whether writes wait for an eviction that cannot continue before the next step.
    fn do_writes_await_eviction(&self) -> bool {
        self.metrics.is_eviction_behind() && self.metrics.do_indexes_count_for_eviction()
    }
}

/// An index that one query reads.
#[derive(Clone)]
pub(in crate::shard) struct Loan {
    pub(in crate::shard) index: SharedIndex,
    /// Invariant: this field follows `index`, so that the indexer wakes only after the index is released.
    receipt: Receipt,
}

#[derive(Clone)]
struct Receipt(Arc<Version>);

impl Drop for Receipt {
    fn drop(&mut self) {
        self.0.returned.notify();
    }
}

impl Loan {
    pub(in crate::shard) fn version(&self) -> &Arc<Version> {
        &self.receipt.0
    }
}

/// The versions of a replica's indexes that queries get now.
pub(in crate::shard) struct Loans {
    metrics: Arc<Metrics>,
    by_name: Mutex<BTreeMap<Vec<u8>, Weak<Version>>>,
}

impl Loans {
    /// `metrics` are those of the replica.
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self { metrics, by_name: Mutex::default() }
    }

    /// Lends the index with this name, if it exists. Call it under the indexer's shared lock.
    pub(in crate::shard) fn lend(&self, indexes: &Indexes, name: &[u8]) -> Option<Loan> {
        let index = indexes.share(name)?;

        let mut by_name = self.by_name.lock();
        let version = by_name.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let version = Arc::new(Version::new(self.metrics.clone()));
            by_name.retain(|_, other| other.strong_count() > 0);
            by_name.insert(name.to_vec(), Arc::downgrade(&version));
            version
        });
        Some(Loan { index, receipt: Receipt(version) })
    }

    /// Stops lending the present version of an index, and returns it if any query has it. Call it under the indexer's
    /// exclusive lock.
    pub(super) fn close(&self, name: &[u8]) -> Option<Arc<Version>> {
        self.by_name.lock().remove(name)?.upgrade()
    }
}
