//! Connects the entries, checkpoints and snapshots of a replica with its member's [headroom](quorate_common::memory).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use quorate_common::memory::{Frees, Pressure, Relief};
use quorate_common::metrics::Metrics;
use quorate_keyspace::{Restore, Setting, level};
use quorate_raft::{ApplyError, Arrival, BoxFuture, MemoryLimit, Residency, Staging, View};
use tokio::time::timeout;

use super::Engine;
use super::pace::EntryPace;
use super::sizes::DataSize;
use super::spill::spilling;
use super::staging::StagedChunks;
use super::views::failed;

/// A snapshot is built in memory if this many copies of the present data fit, because the data may have grown.
const SNAPSHOT_COPIES: u64 = 2;
/// Under high pressure, entries are applied at the rate at which they would fill the free memory in this time.
const FREE_MEMORY_LASTS_MS: u64 = 4000;
/// Unloading a smaller replica would not save its member.
const LEAST_UNLOADED_BYTES: u64 = 1 << 20;

/// A checkpoint or a digest.
struct ViewRelief {
    metrics: Arc<Metrics>,
    pace: Arc<EntryPace>,
    _relief: Relief,
}

impl quorate_raft::Relief for ViewRelief {
    fn is_urgent(&self) -> bool {
        let delays_others = self.pace.is_limited() || self.metrics.local.headroom().has_waiters();
        delays_others || self.metrics.pressure_on_views() > Pressure::Low
    }

    fn note_time_left(&self, time_left: Duration) {
        self.pace.note_checkpoint(time_left);
    }
}

#[inline]
fn is_short_of(metrics: &Metrics, bytes: usize) -> bool {
    !metrics.local.has_headroom_for(bytes) || metrics.pressure_on_views() == Pressure::Critical
}

/// Whether an entry whose rate is limited may continue beyond the critical mark. It leaves half a share before the
/// memory is exhausted, which a pass of defragmenting takes.
fn fits_reserve(metrics: &Metrics, bytes: usize) -> bool {
    let headroom = metrics.local.headroom();
    // An entry needs about three times its size while it runs.
    (3 * bytes + headroom.share() / 2) as u64 <= headroom.last_bytes()
}

/// A member that is always near its limit must not stop its writes for each checkpoint. But even a view that keeps
/// nothing delays the defragmenting. The simulator does not measure what views keep.
pub(in crate::shard) fn views_matter(metrics: &Metrics) -> bool {
    let headroom = metrics.local.headroom();
    cfg!(madsim) || metrics.held_bytes() > headroom.share() as u64 / 2 || headroom.is_exhausted()
}

/// Slows large entries down under high pressure. So the free memory lasts longer, and small writes continue until a
/// relief ends.
#[inline]
fn delay_for(metrics: &Metrics, bytes: usize) -> Duration {
    let headroom = metrics.local.headroom();
    if headroom.pressure() != Pressure::High {
        return Duration::ZERO;
    }
    Duration::from_millis(bytes as u64 * FREE_MEMORY_LASTS_MS / headroom.free_bytes().max(1))
}

async fn await_reliefs(metrics: Arc<Metrics>, pace: Arc<EntryPace>, bytes: usize) {
    let headroom = metrics.local.headroom();
    let helps = |frees: Frees| frees == Frees::Other || views_matter(&metrics);

    let delay = delay_for(&metrics, bytes);
    if pace.is_limited() {
        pace.admit(bytes).await;
    } else if !delay.is_zero() {
        let _ =
            timeout(delay, headroom.until_relieved(|frees| headroom.pressure() > Pressure::Low && helps(frees))).await;
    }

    let must_stop = || is_short_of(&metrics, bytes) && !(pace.is_limited() && fits_reserve(&metrics, bytes));
    headroom.until_relieved(|frees| must_stop() && helps(frees)).await;
}

impl MemoryLimit for Engine {
    fn wait_for(&self, bytes: usize) -> Option<BoxFuture<()>> {
        let is_slowed = self.pace.is_limited() || !delay_for(&self.metrics, bytes).is_zero();
        let may_wait = is_slowed || is_short_of(&self.metrics, bytes);
        may_wait.then(|| -> BoxFuture<()> { Box::pin(await_reliefs(self.metrics.clone(), self.pace.clone(), bytes)) })
    }

    fn most_queued_bytes(&self) -> Option<usize> {
        let headroom = self.metrics.local.headroom();
        (headroom.pressure() == Pressure::Critical).then(|| headroom.share())
    }

    fn entries_in_flight(&self) -> &AtomicU32 {
        self.metrics.local.headroom().entries_in_flight()
    }

    fn begin_relief(&self) -> Box<dyn quorate_raft::Relief> {
        Box::new(ViewRelief {
            metrics: self.metrics.clone(),
            pace: self.pace.clone(),
            _relief: self.metrics.local.headroom().begin_view_relief(),
        })
    }

    fn is_bad_time_for_view(&self) -> bool {
        self.is_defragmenting.load(Relaxed)
    }

    fn store_turn(&self) -> BoxFuture<Box<dyn Send>> {
        let headroom = self.metrics.local.headroom().clone();
        Box::pin(async move { Box::new(headroom.reserve_store().await) as Box<dyn Send> })
    }

    fn for_slow_reader(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        spilling(view)
    }

    fn needs_staging(&self, progress: Arrival) -> bool {
        let headroom = self.metrics.local.headroom();
        let is_short = match progress {
            Arrival::Beginning => !self.has_room_for_second_state(),
            Arrival::Partial => headroom.pressure() == Pressure::Critical,
        };

        // A member is fed while it has no state, and an older leader cannot feed it. A new member has nothing to free.
        let can_vacate = self.level() >= level::TENANTS || self.is_empty();
        is_short && can_vacate && headroom.scratch_dir().is_some()
    }

    fn stage(&self, header: &[u8]) -> Result<Box<dyn Staging>, ApplyError> {
        let restore = Restore::with_known_level(self.known_level, header).map_err(failed)?;
        Ok(Box::new(StagedChunks::new(&restore, self.memory.clone())?))
    }

    fn vacate(&self) {
        if !self.is_empty() {
            self.free_state();
        }
    }

    fn can_hold(&self, state: Residency) -> bool {
        let headroom = self.metrics.local.headroom();
        match state {
            // A replica with flash makes room by itself.
            Residency::Loaded if self.uses_flash() || self.memory.own_data() < LEAST_UNLOADED_BYTES => true,
            // Work may have caused the overflow.
            Residency::Loaded => !headroom.overflows() || headroom.can_hold(self.memory.member_data()),
            Residency::Loading(bytes) => bytes < LEAST_UNLOADED_BYTES || !headroom.overflows(),
            Residency::Unloaded => headroom.can_hold(self.memory.member_data() + self.replica_bytes()),
        }
    }
}

impl Engine {
    /// The memory that a replica of this shard needs, even if this member has none.
    pub(crate) fn replica_bytes(&self) -> u64 {
        if !self.is_fed() {
            return self.memory.own_data();
        }

        // A replica with flash makes room by itself.
        self.known(|outline| if outline.settings().get(Setting::FlashRam) > 0 { 0 } else { outline.data_bytes() })
    }

    /// Whether another state of the shard may be built beside the present one.
    pub(super) fn has_room_for_second_state(&self) -> bool {
        self.metrics.local.headroom().free_bytes() >= SNAPSHOT_COPIES * self.memory.own_data()
    }

    /// Continues with a feed until another state is installed.
    pub(super) fn free_state(&self) {
        self.begin_vacancy();
        // Not in the background, because the next state needs this memory now.
        drop(self.exchange(self.empty_keyspace()));
        self.note_data(DataSize::default());
    }

    /// Whether the replica has applied nothing yet.
    fn is_empty(&self) -> bool {
        self.with(|view| view.revision() == 0)
    }
}
