//! The engine's part in the flash tier: it sweeps keys to flash, and loads them on threads that may wait.
//!
//! Invariant: [`Engine::uses_flash`] holds before any reader can see a stub. Only code that holds the keyspace's lock
//! changes it.

mod checkpoints;
mod cleaning;
mod large_values;
mod loads;
mod relief;
#[cfg(test)]
mod tests;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use quorate_common::allocator;
use quorate_common::memory::local::{Charge, Purpose};
use quorate_common::memory::{Pressure, SWEEP_PERCENT};
use quorate_keyspace::flash::{Flash, Misses, loaded_bytes, try_without_io, without_io};
use quorate_keyspace::{
    Evictor, FlashUsage, Level, LocalFailure, Moment, Setting, Settings, SweepBatch, SweepGoal, Sweeper, View, level,
};
use quorate_raft::{ApplyError, blocking};
use tokio::sync::{Notify, Semaphore};

use self::checkpoints::Durable;
use self::relief::SweepRelief;
use super::Engine;
use crate::shard::flash::{FlashStats, TenantFlash, budget};

/// The keys in use may take one of this many parts of the budget, however much cannot move. Otherwise each write would
/// unload its key.
const WORKING_PARTS: u64 = 8;
/// One of this many parts of the budget is left for the allocator's unused space, and for buffers.
const SPARE_PARTS: u64 = 8;
/// So is this part of the index. Its small blocks keep changing their sizes, and leave more gaps than keys do.
const INDEX_SPARE_PARTS: u64 = 5;
/// While a view exists, the sweep begins later by this part of the budget. It cannot free what the view has, so it
/// would empty the cache.
const VIEW_PARTS: u64 = 16;
/// An entry or a load waits at most this long for a checkpoint to make room. The simulator has no other thread
/// meanwhile.
const CHECKPOINT_WAIT: Duration = Duration::from_millis(if cfg!(madsim) { 0 } else { 50 });
/// Maximum number of batches that an entry or a load waits for.
const BACKPRESSURE_BATCHES: usize = 64;
/// Entries wait for the sweep above this percentage of `maxmemory`.
const BACKPRESSURE_PERCENT: u64 = 95;
/// After this many circles that have freed nothing, all keys are in use, so the sweep unloads them regardless.
const IDLE_CIRCLES: u8 = 4;
/// A sweep must be able to free one of this many parts of the budget, or [`LEAST_GAIN_BYTES`] if that is less.
const LEAST_GAIN_PARTS: u64 = 64;
const LEAST_GAIN_BYTES: u64 = 16 << 20;
/// Idle shards check their share of `flash-ram` when the tenant's data passes a multiple of this size.
const SHARE_STEP_BYTES: u64 = 4 << 20;
/// The pause after a batch of the sweep has failed, or a whole circle has loaded no key. Nothing signals that the disk
/// works again.
const NO_PROGRESS_PAUSE: Duration = Duration::from_secs(1);

/// The flash tier of one replica.
pub(super) struct Tier {
    tenant: Arc<TenantFlash>,
    is_used: AtomicBool,
    /// This shard's parts of [`TenantFlash::data`] and [`TenantFlash::buckets`].
    data: AtomicU64,
    buckets: AtomicU64,
    /// Taken before the keyspace's lock.
    sweeper: Mutex<Sweeper>,
    /// Taken after the keyspace's lock.
    state: Mutex<TierState>,
    /// `None` without a replica.
    durable: Mutex<Option<Arc<Durable>>>,
    /// Signals that a checkpoint has made room.
    saved: Condvar,
    /// Wakes the cleaning.
    has_changed: Notify,
    /// The cached keys above the budget, while the sweep is removing them.
    excess: Charge,
    wake: Notify,
    /// Wakes the sweep of large values.
    has_large_values: Notify,
    /// The room for the loads of quick reads, in [parts](loads::ROOM_PARTS).
    load_room: Arc<Semaphore>,
    /// Held while keys load that other members' clients have read.
    warming: tokio::sync::Mutex<()>,
}

/// How much memory a replica's keys use and may use, and how far the sweep has got.
#[derive(Default)]
struct TierState {
    usage: FlashUsage,
    /// `None` while flash is off.
    budget: Option<u64>,
    /// The old data that views keep.
    pinned_bytes: u64,
    /// The part of [`movable`] that stayed after a circle that unloaded everything, such as the keys of very small
    /// leaves.
    stuck_bytes: u64,
    /// What reads have loaded since `usage` was recorded. It grows while a long entry holds the lock.
    unrecorded_bytes: u64,
    idle_circles: u8,
    /// Whether the current circle has made progress.
    has_progress: bool,
    is_paused: bool,
    /// Whether a checkpoint is writing the keys.
    is_saving: bool,
}

/// The memory that a sweep may free.
fn movable(usage: &FlashUsage) -> u64 {
    usage.resident - usage.fixed + usage.cached
}

impl TierState {
    /// The part of the budget that the data and the views may fill.
    fn usable(&self, budget: u64) -> u64 {
        (budget - budget / SPARE_PARTS).saturating_sub(self.usage.index / INDEX_SPARE_PARTS)
    }

    /// The memory above which the sweep works.
    fn target(&self, budget: u64) -> u64 {
        let least = self.usage.index + self.usage.fixed + self.stuck_bytes + budget / WORKING_PARTS;
        self.usable(budget).saturating_sub(self.pinned_bytes).max(least)
    }

    /// Whether the sweep is behind.
    fn is_full(&self) -> bool {
        self.budget.is_some_and(|budget| self.usage.needs_backpressure(self.target(budget)))
    }

    /// What the sweep should do now. `is_short`: see [`Engine::is_short`].
    fn goal(&self, is_short: bool) -> Option<SweepGoal> {
        match self.budget {
            _ if self.is_paused => None,
            None => (self.usage.on_flash > 0 && !is_short).then_some(SweepGoal::LoadAll),
            // Each entry unloads all keys itself.
            Some(0) => None,
            Some(budget) => {
                let movable = movable(&self.usage) + if is_short { self.usage.large } else { 0 };
                let gains = movable > self.stuck_bytes + LEAST_GAIN_BYTES.min(budget / LEAST_GAIN_PARTS);
                let goal =
                    if self.idle_circles < IDLE_CIRCLES { SweepGoal::UnloadUnused } else { SweepGoal::UnloadAll };
                let most = match () {
                    () if self.is_saving => self.target(budget).max(self.usable(budget)) + budget / VIEW_PARTS,
                    () if self.pinned_bytes > 0 => self.target(budget) + budget / VIEW_PARTS,
                    () => self.target(budget),
                };
                (gains && (is_short || self.usage.memory() > most)).then_some(goal)
            }
        }
    }

    fn end_circle(&mut self, goal: SweepGoal) {
        match goal {
            _ if std::mem::take(&mut self.has_progress) => self.idle_circles = 0,
            SweepGoal::UnloadUnused => self.idle_circles = self.idle_circles.saturating_add(1),
            SweepGoal::UnloadAll => (self.stuck_bytes, self.idle_circles) = (movable(&self.usage), 0),
            SweepGoal::LoadAll => self.is_paused = self.usage.on_flash > 0,
        }
    }
}

impl Tier {
    fn durable(&self) -> Option<Arc<Durable>> {
        self.durable.lock().clone()
    }

    /// Where a state at this feature level puts its blocks.
    fn flash_at(&self, level: Level) -> Flash {
        let durable =
            self.durable().filter(|durable| level >= level::DESCRIPTORS && !durable.home.segments().is_closed());
        durable.map_or_else(|| self.tenant.flash.clone(), |durable| durable.home.flash.clone())
    }

    fn set_used(&self, is_used: bool) {
        // Only then does the sweep's task follow the other shards and the member's memory.
        if !self.is_used.swap(is_used, Relaxed) && is_used {
            allocator::share_pages();
            self.wake.notify_one();
        }
    }

    /// Records the size of the shard. Returns whether the other shards should check their budgets.
    fn note_data(&self, bytes: u64, buckets: u64) -> bool {
        let more = buckets.wrapping_sub(self.buckets.swap(buckets, Relaxed));
        self.tenant.buckets.fetch_add(more, Relaxed);
        let change = bytes.wrapping_sub(self.data.swap(bytes, Relaxed));
        let before = self.tenant.data.fetch_add(change, Relaxed);
        more != 0 || before / SHARE_STEP_BYTES != before.wrapping_add(change) / SHARE_STEP_BYTES
    }
}

impl Drop for Tier {
    fn drop(&mut self) {
        self.note_data(0, 0);
    }
}

/// A batch of the sweep whose IO is done.
struct Swept {
    goal: SweepGoal,
    /// `None` if it changes nothing.
    batch: Option<SweepBatch>,
    ends_circle: bool,
}

impl Engine {
    /// Lets the replica move keys to the tenant's flash.
    #[must_use]
    pub(crate) fn with_flash(self, tenant: Arc<TenantFlash>) -> Self {
        let tier = Tier {
            sweeper: Mutex::new(Sweeper::new(tenant.flash.clone())),
            tenant,
            is_used: AtomicBool::new(false),
            data: AtomicU64::new(0),
            buckets: AtomicU64::new(0),
            state: Mutex::default(),
            durable: Mutex::default(),
            saved: Condvar::new(),
            has_changed: Notify::new(),
            excess: self.metrics.local.work_charge(Purpose::Flash),
            wake: Notify::new(),
            has_large_values: Notify::new(),
            load_room: Arc::new(Semaphore::new(loads::ROOM_PARTS as usize)),
            warming: tokio::sync::Mutex::new(()),
        };
        Self { tier: Some(tier), ..self }
    }

    /// For an engine outside a member: if its state has `flash-ram`, keys go to a nameless file in `dir`.
    #[must_use]
    pub fn with_scratch_flash(self, dir: &Path) -> Self {
        self.with_flash(TenantFlash::scratch(dir))
    }

    /// Whether the replica may have keys on flash. Then any look at a key outside [`without_io`] may wait for the disk.
    #[inline]
    pub fn uses_flash(&self) -> bool {
        self.tier.as_ref().is_some_and(|tier| tier.is_used.load(Relaxed))
    }

    /// Where the replica's data is. All 0 unless it [uses flash](Engine::uses_flash).
    pub fn flash_stats(&self) -> FlashStats {
        let Some(tier) = self.used_tier() else { return FlashStats::default() };
        let state = tier.state.lock();
        let FlashUsage { index, resident, fixed, cached, on_flash, .. } = state.usage;
        FlashStats {
            budget: state.budget.unwrap_or(0),
            index,
            resident,
            fixed: fixed + state.stuck_bytes.min(resident - fixed),
            cached,
            on_flash,
        }
    }

    fn is_pressed(&self) -> bool {
        self.metrics.local.headroom().pressure() > Pressure::Low
    }

    /// Whether the member exceeds this percentage of `maxmemory`, or is near its `memory-limit`.
    fn is_short(&self, percent: u64) -> bool {
        self.memory.member_exceeds(percent) || self.is_pressed()
    }

    fn used_tier(&self) -> Option<&Tier> {
        self.tier.as_ref().filter(|_| self.uses_flash())
    }

    /// The tier, if a state with these settings moves keys to flash.
    fn tier_for(&self, settings: &Settings) -> Option<&Tier> {
        self.tier.as_ref().filter(|tier| tier.tenant.is_on(settings))
    }

    /// Where a copy of this shard's keys from another member puts them.
    pub(crate) fn flash_for_copy(&self) -> Option<Flash> {
        self.known(|view| self.tier_for(view.settings())).map(|tier| tier.tenant.flash.clone())
    }

    /// Records the shard's part of the tenant's data, for the budgets.
    #[inline]
    pub(super) fn note_share(&self, view: &View) {
        let has_ram = view.settings().get(Setting::FlashRam) > 0;
        let bytes = if has_ram { view.data_bytes() } else { 0 };
        let buckets = if has_ram { view.layout().buckets.count_ones().into() } else { 0 };

        let is_new = |tier: &Tier| tier.data.load(Relaxed) != bytes || tier.buckets.load(Relaxed) != buckets;
        if self.tier.as_ref().is_some_and(|tier| is_new(tier) && tier.note_data(bytes, buckets)) {
            self.memory.memory_pressure().notify();
        }
    }

    /// Records where the data is, and wakes the sweep if it has work. The caller holds the lock of `keyspace`.
    /// `may_be_new`: it may have got stubs from elsewhere.
    #[inline]
    pub(super) fn note_flash(&self, keyspace: &View, may_be_new: bool) {
        if let Some(tier) = &self.tier
            && (may_be_new || self.uses_flash() || tier.tenant.is_on(keyspace.settings()))
        {
            self.note_usage(tier, keyspace);
        }
    }

    fn note_usage(&self, tier: &Tier, keyspace: &View) {
        let (usage, data, ram) =
            (keyspace.flash_usage(), keyspace.data_bytes(), keyspace.settings().get(Setting::FlashRam));
        // A feed knows the size better than a replica that still replays its log.
        if !self.is_fed() || !self.is_informed() {
            self.note_share(keyspace);
        }
        let share = (ram > 0).then(|| budget(ram.unsigned_abs(), data, tier.tenant.whole_data()));
        let budget = tier.tenant.test_budget().or(share);
        // Released buckets keep their stubs, and the usage leaves them out.
        let is_used =
            budget.is_some() || usage.on_flash > 0 || self.uses_flash() && keyspace.layout().released().is_some();
        tier.set_used(is_used);
        self.memory.note_flash_data(if is_used { data } else { 0 });

        let mut state = tier.state.lock();
        (state.usage, state.budget, state.stuck_bytes) = (usage, budget, state.stuck_bytes.min(movable(&usage)));
        state.unrecorded_bytes = 0;
        state.pinned_bytes = self.bytes_kept_by_views();
        let above =
            budget.filter(|_| state.goal(false).is_some()).map_or(0, |budget| usage.memory().saturating_sub(budget));
        let excess = above.min(usage.cached);
        tier.excess.set(excess as usize);
        self.memory.note_data(self.memory_with(keyspace, is_used.then_some(usage)).saturating_sub(excess));

        tier.has_changed.notify_one();
        if state.has_excess_large_values() {
            tier.has_large_values.notify_one();
        }
        let is_short = self.is_short(SWEEP_PERCENT);
        if state.goal(is_short).is_some() {
            tier.wake.notify_one();
        } else {
            state.idle_circles = 0;
        }
    }

    /// The old data that views keep. A view frees what it has passed, which only the allocator knows.
    fn bytes_kept_by_views(&self) -> u64 {
        match self.pins.bytes() {
            0 => 0,
            charged_bytes => charged_bytes.min(self.metrics.held_bytes()),
        }
    }

    /// Keeps the next entry off the consensus thread: it adopts buckets that may have stubs, and the first ones also
    /// bring `flash-ram`. The caller holds the lock of the keyspace.
    pub(super) fn expect_stubs(&self) {
        if let Some(tier) = self.tier.as_ref().filter(|tier| tier.tenant.buckets.load(Relaxed) > 0) {
            tier.set_used(true);
        }
    }

    /// Call this after reads may have filled caches. An entry that holds the lock records the usage itself.
    fn note_loads(&self) {
        if let Some(keyspace) = self.keyspace.try_read() {
            self.note_flash(&keyspace, false);
        }
    }

    /// Whether the member exceeds `maxmemory`, and this replica can still unload keys instead of evicting them.
    pub(in crate::shard) fn sweep_makes_room(&self) -> bool {
        self.used_tier().is_some_and(|tier| self.memory.member_exceeds(100) && tier.state.lock().goal(true).is_some())
    }

    /// Whether the sweep has keys to unload or to load.
    pub(crate) fn is_sweeping(&self) -> bool {
        let is_short = self.is_short(SWEEP_PERCENT);
        self.used_tier().is_some_and(|tier| tier.state.lock().goal(is_short).is_some())
    }

    /// Makes the sweep check the settings and the usage.
    pub(in crate::shard) fn wake_sweep(&self) {
        self.tier.as_ref().inspect(|tier| tier.wake.notify_one());
    }

    /// Runs a part of an entry that may read flash. After an error, the replica is being repaired, or the member stops.
    #[inline]
    pub(super) fn catching_failures<T>(&self, work: impl FnOnce() -> T) -> Result<T, ApplyError> {
        catch_failure(work).map_err(|failure| self.handle_failure(&failure))
    }

    /// Like [`Engine::catching_failures`], for work that runs beside the entries. Returns `None` after a failure.
    #[inline]
    pub(in crate::shard) fn unless_flash_fails<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let trust = self.integrity.trust();
        catch_failure(work).inspect_err(|failure| self.handle_late_failure(failure, trust)).ok()
    }

    /// Runs work that may read flash on another thread. `None` if it has panicked or failed.
    pub(in crate::shard) async fn off_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        let engine = self.clone();
        blocking(move || engine.unless_flash_fails(|| work(&engine))).await.ok().flatten()
    }

    /// Like [`Engine::off_thread`], for a client's read, which may fill caches.
    pub(in crate::shard) async fn read_off_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let turn = match &self.tier {
            Some(tier) => tier.tenant.read_turn().await,
            None => None,
        };
        self.off_thread(move |engine| {
            // The thread keeps the turn, also if the client stops waiting.
            let _turn = turn;
            engine.make_room();
            engine.recording_loads(work)
        })
        .await
    }

    /// Loads keys that other members' clients read, unless earlier ones are still loading.
    pub(in crate::shard) async fn warm(self: &Arc<Self>, misses: Misses) {
        let turn = self.tier.as_ref().filter(|_| !misses.is_empty()).and_then(|tier| tier.warming.try_lock().ok());
        if turn.is_some() && self.may_fill_caches() {
            self.load(misses).await;
        }
    }

    /// Repeats `look` until all that it needs is in memory, without blocking this thread. It must read one view, whose
    /// caches only grow, and must not scan. The server does not call this, because its replicas must survive a damaged
    /// block.
    ///
    /// # Panics
    /// If a block is damaged.
    pub async fn when_loaded<T>(self: &Arc<Self>, look: impl FnMut() -> T) -> T {
        self.unless_damaged(look).await.expect("the replica is intact")
    }

    /// Like [`Engine::when_loaded`], but returns `None` if a block is damaged.
    async fn unless_damaged<T>(self: &Arc<Self>, mut look: impl FnMut() -> T) -> Option<T> {
        let trust = self.integrity.trust();
        loop {
            let misses = match try_without_io(&mut look) {
                Ok(found) => return Some(found),
                Err(misses) => misses,
            };
            // Boxed, to keep the future of every session small.
            if !Box::pin(self.load(misses)).await {
                return self.integrity.holds(trust).then(|| self.unless_flash_fails(look))?;
            }
        }
    }

    /// Reads the latest state [once its keys are loaded](Engine::when_loaded). Returns the moment of the last attempt.
    /// A damaged state appears to be empty, so the caller must check the [integrity](Engine::integrity).
    pub(crate) async fn look_at<T>(
        self: &Arc<Self>,
        moment: Moment,
        mut look: impl FnMut(&View, &Moment) -> T,
    ) -> (T, Moment) {
        let (view, now_ms, mut first) = (self.current(), moment.now_ms, Some(moment));
        let mut attempt = move |view: &View| {
            let moment = first.take().unwrap_or_else(|| self.at(now_ms));
            (look(view, &moment), moment)
        };
        let found = self.unless_damaged(|| attempt(&view)).await;
        found.unwrap_or_else(|| attempt(&self.empty_keyspace()))
    }

    /// [`Engine::due`] without blocking this thread. It may leave out keys on flash, which a later call finds.
    pub(in crate::shard) async fn load_due(self: &Arc<Self>, limit: usize) -> Option<Vec<(u16, Bytes)>> {
        let (due, misses) = without_io(|| self.due(self.now_ms(), limit));
        if misses.is_empty() || !Box::pin(self.load(misses)).await {
            return due;
        }
        without_io(|| self.due(self.now_ms(), limit)).0
    }

    /// [`Engine::choose_evictions`] without blocking this thread.
    pub(in crate::shard) async fn load_evictions(self: &Arc<Self>, evictor: &mut Evictor, bytes: u64) -> Option<Bytes> {
        if !self.uses_flash() {
            return self.choose_evictions(evictor, bytes);
        }
        let sample = self.unless_busy(|keyspace| evictor.sample(keyspace, self.now_ms(), bytes))??;
        self.off_thread(move |_| sample.choose()).await?
    }

    /// Helps the sweep while it is behind, which slows whatever fills the memory. It waits for the disk.
    fn make_room(&self) {
        let Some(tier) = self.used_tier() else { return };
        if !CHECKPOINT_WAIT.is_zero() {
            tier.saved.wait_while_for(
                &mut tier.state.lock(),
                |state| state.is_saving && state.is_full(),
                CHECKPOINT_WAIT,
            );
        }

        for _ in 0..BACKPRESSURE_BATCHES {
            let is_short = self.is_short(BACKPRESSURE_PERCENT);
            let state = tier.state.lock();
            let is_behind = is_short && state.budget.is_some() || state.is_full();
            let Some(goal) = state.goal(is_short).filter(|_| is_behind) else { break };
            drop(state);
            self.install_swept(tier, self.sweep_batch(tier, &tier.sweeper, goal));
        }
    }

    /// Makes room for an entry, and loads the keys that it names. Returns whether applying it may still wait for the
    /// disk.
    pub(super) fn load_entry(&self, entry: &[u8]) -> bool {
        if !self.uses_flash() {
            return false;
        }
        // The replay of the log needs the space of the blocks that the last process wrote for the same entries.
        self.end_restore();
        self.make_room();
        let misses = self.keyspace.read().misses_of_entry(entry);
        if misses.is_empty() {
            return false;
        }

        let before = loaded_bytes();
        misses.load(self.bytes_to_load_ahead());
        loads::free_buffers_after(loaded_bytes() - before);
        !self.keyspace.read().misses_of_entry(entry).is_empty()
    }

    /// Unloads every key, if `flash-test-budget` is 0.
    pub(super) fn unload_for_test(&self) {
        let Some(tier) = self.used_tier().filter(|tier| tier.tenant.test_budget() == Some(0)) else { return };
        let (sweeper, mut is_done) = (Mutex::new(Sweeper::new(tier.tenant.flash.clone())), false);
        while !is_done {
            let swept = self.sweep_batch(tier, &sweeper, SweepGoal::UnloadAll);
            is_done = swept.ends_circle;
            self.install_swept(tier, swept);
        }
    }

    /// Plans the next batch, and does its IO without any lock.
    fn sweep_batch(&self, tier: &Tier, sweeper: &Mutex<Sweeper>, goal: SweepGoal) -> Swept {
        let (mut sweeper, keyspace) = (sweeper.lock(), self.keyspace.read());
        sweeper.set_flash(tier.flash_at(keyspace.level()));
        sweeper.take_large_values(self.is_short(SWEEP_PERCENT));
        let plan = sweeper.plan(&keyspace, goal);
        drop((sweeper, keyspace));
        Swept { goal, ends_circle: plan.ends_circle(), batch: (!plan.is_empty()).then(|| plan.run()) }
    }

    /// Returns the usage before and after. The batch frees the old leaves, so it outlives the lock.
    fn install_batch(&self, tier: &Tier, batch: &mut SweepBatch) -> [FlashUsage; 2] {
        let mut keyspace = self.keyspace.write();
        let before = keyspace.flash_usage();
        keyspace.install(batch);
        let after = keyspace.flash_usage();
        if self.pins.renew(&mut keyspace, self.most_bytes_of_view(before.memory())) {
            self.pins.add(before.memory().saturating_sub(after.memory()).cast_signed());
        }
        self.note_usage(tier, &keyspace);
        [before, after]
    }

    fn install_swept(&self, tier: &Tier, Swept { goal, batch, ends_circle }: Swept) {
        let has_failed = batch.as_ref().is_some_and(SweepBatch::has_failed);
        let left =
            |usage: FlashUsage| if goal == SweepGoal::LoadAll { usage.on_flash } else { movable(&usage) + usage.large };
        let usages = batch.map(|mut batch| self.install_batch(tier, &mut batch));
        let has_progress = usages.is_some_and(|[before, after]| left(after) < left(before));

        let mut state = tier.state.lock();
        state.has_progress |= has_progress;
        if has_failed {
            (state.is_paused, state.idle_circles) = (true, 0);
            tier.wake.notify_one();
        } else if ends_circle {
            state.end_circle(goal);
        }
    }

    /// Keeps the replica within its budget, and loads all keys once flash is off. Runs until the shard closes.
    pub(in crate::shard) async fn sweep_flash(self: Arc<Self>) {
        if let Some(tier) = &self.tier {
            futures_util::future::join3(self.keep_budget(tier), self.keep_clean(tier), self.unload_large_values(tier))
                .await;
        }
    }

    async fn keep_budget(self: &Arc<Self>, tier: &Tier) {
        let mut relief = SweepRelief::default();
        loop {
            let pressure = self.memory.memory_pressure().next();
            let is_short = self.uses_flash() && self.is_short(SWEEP_PERCENT);
            let (goal, is_paused) = {
                let state = tier.state.lock();
                (state.goal(is_short), state.is_paused)
            };
            if goal.is_some() && self.is_pressed() {
                relief.before_batch(self.metrics.local.headroom(), self.flash_stats().memory());
            } else {
                relief = SweepRelief::default();
            }

            if let Some(goal) = goal {
                if self.sweep_off_thread(goal).await.is_none() {
                    tier.state.lock().is_paused = true;
                }
                continue;
            }
            if is_paused {
                tokio::time::sleep(NO_PROGRESS_PAUSE).await;
                tier.state.lock().is_paused = false;
            } else {
                tokio::select! {
                    biased;
                    () = tier.wake.notified() => {}
                    () = pressure, if self.uses_flash() => {}
                }
            }
            self.note_loads();
        }
    }

    /// Two steps, so that entries come between them in the simulator, too.
    async fn sweep_off_thread(self: &Arc<Self>, goal: SweepGoal) -> Option<()> {
        let write = move |engine: &Self| engine.tier.as_ref().map(|tier| engine.sweep_batch(tier, &tier.sweeper, goal));
        let swept = self.off_thread(write).await??;
        self.off_thread(move |engine| engine.tier.as_ref().map(|tier| engine.install_swept(tier, swept))).await?
    }
}

/// Catches the unwinding of work that could not read flash. Any other panic goes on.
#[inline]
fn catch_failure<T>(work: impl FnOnce() -> T) -> Result<T, Box<LocalFailure>> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| panic.downcast().unwrap_or_else(|panic| resume_unwind(panic)))
}
