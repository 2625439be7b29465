//! A tenant's share of the member's log and processors. It limits nothing unless another tenant has written lately.
//!
//! * A leader has at most [`WINDOW_BYTES`] of the tenant's large units in flight. The others wait in the tenant's own
//!   queue, and not in front of other tenants' entries in the log.
//! * A replica applies long scripts with a low priority.

use std::sync::Arc;
#[cfg(not(madsim))]
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
#[cfg(not(madsim))]
use quorate_common::background::BackgroundThreads;
use quorate_raft::GroupId;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

/// A tenant counts as writing for this long.
const WRITING_MS: u64 = 10_000;
/// Smaller units need no turn.
pub(super) const LARGE_UNIT_BYTES: usize = 4 << 10;
/// A larger unit is in flight alone.
const WINDOW_BYTES: usize = 1 << 20;
/// After a unit that takes most of the window, the tenant's next large unit pauses for as long as that unit took, but
/// at most for this time. The pause waits for no event: it leaves the log to the other tenants.
const LONGEST_PAUSE: Duration = Duration::from_millis(20);
/// The scripts of an entry are long from this work on: about 10 ms.
pub(super) const LONG_SCRIPTS: u64 = 10_000;
/// The priority stays low for this long after them.
const YIELDING_MS: u64 = 1000;

/// When a member's tenants have last written, in group time. Races only blur the times.
#[derive(Default)]
pub(crate) struct Writers {
    /// The last writer, by its primary group, and its time.
    last: AtomicU64,
    last_ms: AtomicU64,
    /// The time of the writer before it.
    other_ms: AtomicU64,
}

/// See the module's documentation. The shards of a tenant share it.
pub(crate) struct LogShare {
    writers: Arc<Writers>,
    tenant: GroupId,
    window: Semaphore,
    paused_until: Mutex<Option<Instant>>,
    long_scripts_ms: AtomicU64,
    #[cfg(not(madsim))]
    threads: OnceLock<BackgroundThreads>,
}

/// A unit's part of the window, until this is dropped.
pub(crate) struct Turn<'a> {
    share: &'a LogShare,
    began: Instant,
    bytes: SemaphorePermit<'a>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if self.bytes.num_permits() > WINDOW_BYTES / 2 {
            *self.share.paused_until.lock() = Some(Instant::now() + self.began.elapsed().min(LONGEST_PAUSE));
        }
    }
}

impl LogShare {
    pub(crate) fn new(writers: Arc<Writers>, tenant: GroupId) -> Arc<Self> {
        Arc::new(Self {
            writers,
            tenant,
            window: Semaphore::new(WINDOW_BYTES),
            paused_until: Mutex::default(),
            long_scripts_ms: AtomicU64::new(0),
            #[cfg(not(madsim))]
            threads: OnceLock::new(),
        })
    }

    /// Records that a replica has applied a write.
    #[inline]
    pub(super) fn note_write(&self, now_ms: u64) {
        let Writers { last, last_ms, other_ms } = &*self.writers;
        if last.load(Relaxed) != self.tenant {
            last.store(self.tenant, Relaxed);
            other_ms.store(last_ms.load(Relaxed), Relaxed);
        }
        last_ms.store(now_ms, Relaxed);
    }

    /// Records that a replica has applied an entry with [`LONG_SCRIPTS`].
    pub(super) fn note_long_scripts(&self, now_ms: u64) {
        self.long_scripts_ms.store(now_ms, Relaxed);
    }

    /// Whether another tenant has written lately.
    pub(super) fn is_contended(&self, now_ms: u64) -> bool {
        let Writers { last, last_ms, other_ms } = &*self.writers;
        let written_ms = if last.load(Relaxed) == self.tenant { other_ms } else { last_ms };
        // Group time may have gone back since.
        now_ms.abs_diff(written_ms.load(Relaxed)) < WRITING_MS
    }

    /// Whether the next long entry gets a low priority.
    #[cfg_attr(madsim, allow(dead_code, reason = "the simulator has only one thread"))]
    pub(super) fn must_yield(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.long_scripts_ms.load(Relaxed)) < YIELDING_MS && self.is_contended(now_ms)
    }

    /// Waits until a unit of this size may be proposed. Units continue in their order.
    pub(super) async fn turn(&self, unit_bytes: usize) -> Option<Turn<'_>> {
        let bytes = self.window.acquire_many(unit_bytes.min(WINDOW_BYTES) as u32).await.ok()?;
        let paused_until = *self.paused_until.lock();
        if let Some(end) = paused_until.filter(|end| *end > Instant::now()) {
            sleep_until(end).await;
        }
        Some(Turn { share: self, began: Instant::now(), bytes })
    }

    /// Runs work with a low priority, and blocks until it is done. `None` if it has panicked.
    #[cfg(not(madsim))]
    pub(super) fn in_background<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let start = || BackgroundThreads::new("scripts", std::thread::available_parallelism().map_or(1, usize::from));
        let (done, result) = std::sync::mpsc::sync_channel(1);
        self.threads.get_or_init(start).spawn(move || _ = done.send(work()));
        result.recv().ok()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const NOW_MS: u64 = 1 << 40;

    #[test]
    fn only_the_recent_writes_of_another_tenant_make_a_tenant_yield() {
        let writers = Arc::<Writers>::default();
        let [flood, neighbour] = [2, 3].map(|tenant| LogShare::new(Arc::clone(&writers), tenant));
        flood.note_write(NOW_MS);
        flood.note_long_scripts(NOW_MS);
        assert!(!flood.must_yield(NOW_MS) && neighbour.is_contended(NOW_MS));

        neighbour.note_write(NOW_MS + 1);
        flood.note_write(NOW_MS + 2);
        assert!(flood.must_yield(NOW_MS + 2) && !neighbour.must_yield(NOW_MS + 2));
        flood.note_write(NOW_MS + WRITING_MS);
        assert!(flood.is_contended(NOW_MS + WRITING_MS) && !flood.is_contended(NOW_MS + WRITING_MS + 1));
    }

    #[tokio::test]
    async fn large_units_wait_for_those_of_their_own_tenant() {
        let writers = Arc::<Writers>::default();
        let [flood, neighbour] = [2, 3].map(|tenant| LogShare::new(Arc::clone(&writers), tenant));
        let small = [flood.turn(WINDOW_BYTES / 4).await, flood.turn(WINDOW_BYTES / 4).await];
        assert!(flood.turn(60 * WINDOW_BYTES).now_or_never().is_none());
        assert!(neighbour.turn(60 * WINDOW_BYTES).now_or_never().is_some());

        drop(small);
        assert!(flood.turn(60 * WINDOW_BYTES).now_or_never().is_some());
    }
}
