//! Applies entries and installs snapshots.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::RwLockWriteGuard;
use quorate_common::metrics::allocator::ThreadMeter;
use quorate_common::metrics::memory::Hold;
use quorate_keyspace::entry::{EntryLimits, Stamp, encode_entry_within, extend_last_unit, has_steps, without_unit};
use quorate_keyspace::work::EntryWork;
use quorate_keyspace::{Applied, ApplyOptions, ChangePosition, Corrupt, Effect, Interests, Keyspace, Settings};
use quorate_raft::{ApplyError, BoxFuture, Chain, MemoryLimit, Repairable, Restore, StateMachine, View};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

use super::freeing::{self, FreedInBackground};
use super::sizes::DataSize;
use super::views::{KeyspaceRestore, KeyspaceView, failed};
use super::{Engine, LOCK_TIMEOUT};
use crate::shard::feed::{Position, share_of};
use crate::shard::log_share::LONG_SCRIPTS;

/// An entry estimated to take longer is not applied on the consensus thread, which also sends heartbeats.
const LONG_ENTRY: Duration = Duration::from_millis(3);
/// Cost of an argument, in addition to the estimated steps.
const ARGUMENT_NS: u64 = 170;
/// Cost of a kilobyte of an entry. It may be part of a key, which a command hashes several times.
const KILOBYTE_NS: u64 = 8000;
/// An entry may record one of this many parts of what its tenant's change log can hold.
const RECORD_PARTS: u64 = 2;

fn time_of_bytes(entry: &[u8]) -> Duration {
    Duration::from_nanos(entry.len() as u64 / 1024 * KILOBYTE_NS)
}

/// The estimated duration of applying an entry.
struct Estimate {
    whole: Duration,
    /// At least one command takes long enough to delay other clients.
    long_command: bool,
}

/// The thread that applies an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Thread {
    /// It also sends heartbeats, so it takes no long entry and does not wait for the lock.
    Consensus,
    /// It may take long.
    Blocking,
    /// The same, and it may stand still meanwhile: the entry needs keys that are on flash, or the thread has a low priority.
    Slow,
}

/// What the keyspace was before an entry, as far as the engine follows its changes.
struct Before {
    allocated: ThreadMeter,
    data_bytes: u64,
    writes: u64,
    recorded: ChangePosition,
    expired_keys: u64,
    expired_fields: u64,
    evicted_keys: u64,
    is_created: bool,
    settings: Settings,
    users: u64,
    rules: u64,
    moves: u64,
    unlocks: u64,
    had_released: bool,
}

impl Before {
    fn of(keyspace: &Keyspace, data_bytes: u64) -> Self {
        Self {
            allocated: ThreadMeter::start(),
            data_bytes,
            writes: keyspace.writes(),
            recorded: keyspace.change_position(),
            expired_keys: keyspace.expired_keys(),
            expired_fields: keyspace.expired_fields(),
            evicted_keys: keyspace.evicted_keys(),
            is_created: keyspace.is_created(),
            settings: keyspace.settings().clone(),
            users: keyspace.users().version,
            rules: keyspace.colocation().version(),
            moves: keyspace.layout().moves,
            unlocks: keyspace.unlocks(),
            had_released: keyspace.layout().released().is_some(),
        }
    }

    fn has_same_settings(&self, keyspace: &Keyspace) -> bool {
        self.is_created == keyspace.is_created()
            && self.settings == *keyspace.settings()
            && self.users == keyspace.users().version
            && self.rules == keyspace.colocation().version()
    }
}

/// What an entry has changed, for the steps after the lock is released.
struct Changed {
    position: Position,
    /// The number of the shard's last move, if that is new.
    moves: Option<u64>,
    has_new_settings: bool,
    has_new_link: bool,
    has_unlocked: bool,
    size: DataSize,
    /// Whether views keep some of the earlier states.
    is_pinned: bool,
}

impl Engine {
    fn estimate(&self, entry: &[u8], work: EntryWork) -> Estimate {
        let arguments = |count: u64| Duration::from_nanos(count.saturating_mul(ARGUMENT_NS));
        let steps = self.time_of(work.steps);
        let scripts = if work.runs_script { Duration::MAX } else { Duration::ZERO };
        let bytes = time_of_bytes(entry);
        Estimate {
            whole: steps.saturating_add(arguments(work.arguments)).saturating_add(bytes).saturating_add(scripts),
            long_command: steps.max(arguments(work.most_arguments)) > LONG_ENTRY,
        }
    }

    /// Applies an entry. Of `asked`, only `replies` and `guard` count. Returns `None` and changes nothing if the entry would
    /// delay the consensus thread.
    fn apply_within(
        &self,
        thread: Thread,
        entry: &Bytes,
        asked: ApplyOptions<'_>,
    ) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let began = Instant::now();
        let mut keyspace = match thread {
            // The estimate hashes keys, too.
            Thread::Consensus if time_of_bytes(entry) > LONG_ENTRY || self.uses_flash() => return None,
            Thread::Consensus => self.keyspace.try_write_for(LOCK_TIMEOUT).filter(|_| !self.uses_flash())?,
            Thread::Blocking | Thread::Slow => self.keyspace.write(),
        };

        let wanted = self.interests();
        let awaits = |number| self.calls.awaits(number);
        let mut options = ApplyOptions {
            effects: wanted.and(self.collected()),
            owner: self.calls.owner(),
            awaits: Some(&awaits),
            show: Some(&self.show),
            index: self.applying.index(),
            ..asked
        };

        // While a long entry holds the lock, reads see the state before it. Even the estimate may wait for flash.
        if thread == Thread::Slow {
            Self::show_readers(&mut keyspace, &mut options);
        }
        let work = match self.catching_failures(|| self.plan_entry(&mut keyspace, entry, options)) {
            Ok(work) => work,
            Err(error) => return Some(Err(self.abandon_entry(keyspace, error))),
        };
        let estimate = self.estimate(entry, work);
        if thread == Thread::Consensus && estimate.whole > LONG_ENTRY {
            return None;
        }
        if estimate.long_command || work.runs_script && self.uses_flash() {
            Self::show_readers(&mut keyspace, &mut options);
        }

        let before = Before::of(&keyspace, self.memory.own_data());
        // What the entry records gets its charge only afterwards.
        let _recording = (before.recorded.id != 0 && estimate.whole > LONG_ENTRY).then(Hold::default);
        let applied = match self.run_entry(&mut keyspace, entry, options, work) {
            Ok(applied) => applied,
            Err(error) => return Some(Err(self.abandon_entry(keyspace, error))),
        };

        let changed = self.note_changes(&mut keyspace, &before, applied.as_ref().ok(), options.index);
        self.release(keyspace, &changed);
        if let Some(applied) = applied.as_ref().ok().filter(|_| changed.is_pinned) {
            self.charge_views(&before, applied);
        }
        if thread == Thread::Consensus {
            self.worked(work.steps);
        }
        self.metrics.apply.record(began.elapsed().as_nanos() as u64);

        Some(applied.map_err(failed).map(|applied| {
            self.announce(&applied, &changed, wanted, options);
            applied.replies
        }))
    }

    /// Keeps readers from a half-applied state.
    #[cold]
    fn abandon_entry(&self, keyspace: RwLockWriteGuard<'_, Keyspace>, error: ApplyError) -> ApplyError {
        if error.is_damaged_state() {
            self.drop_half_applied(keyspace);
        } else {
            // The lock is never released: the process is about to end.
            std::mem::forget(keyspace);
        }
        error
    }

    /// Lets reads see the present state until the entry is applied, unless they do already.
    fn show_readers(keyspace: &mut Keyspace, options: &mut ApplyOptions<'_>) {
        if let Some(show) = options.show.take() {
            show(keyspace.for_readers());
        }
    }

    /// Runs the units of an entry. The outer error means that they have unwound, and left the state half changed.
    fn run_entry(
        &self,
        keyspace: &mut Keyspace,
        entry: &Bytes,
        options: ApplyOptions<'_>,
        work: EntryWork,
    ) -> Result<Result<Applied, Corrupt>, ApplyError> {
        let before_unit = |unit| {
            self.applying.begin_unit(unit);
            #[cfg(madsim)]
            if work.runs_script {
                self.env.map_script_memory();
            }
        };
        let options = ApplyOptions { before_unit: Some(&before_unit), ..options };

        let _writing = work.runs_script.then(|| self.scripts.write());
        let scope = self.metrics.code_cache().map(|cache| cache.enter());
        let applied = catch_unwind(AssertUnwindSafe(|| keyspace.apply_with(entry, options)));
        drop(scope);
        self.applying.end_entry(matches!(applied, Ok(Ok(_))));

        applied.map_err(|panic| match panic.downcast_ref() {
            Some(failure) => self.handle_failure(failure),
            None => ApplyError::panicked(),
        })
    }

    /// Updates what the engine knows about the keyspace. Invariant: this happens under the lock, before reads see the entry.
    fn note_changes(&self, keyspace: &mut Keyspace, before: &Before, applied: Option<&Applied>, index: u64) -> Changed {
        let changed = Changed {
            is_pinned: self.pins.renew(keyspace, before.data_bytes),
            size: self.measure(keyspace),
            position: Position { index, revision: keyspace.revision() },
            moves: Some(keyspace.layout().moves).filter(|moves| *moves != before.moves),
            has_new_settings: !before.has_same_settings(keyspace),
            has_new_link: self.note_link(keyspace),
            has_unlocked: keyspace.unlocks() != before.unlocks,
        };

        if let Some(applied) = applied.filter(|_| keyspace.change_position() != before.recorded) {
            self.changes.add(keyspace.change_position(), keyspace.change_time_ms(), applied.changes.clone());
        }
        self.clock.observe(keyspace.now_ms());
        self.level.fetch_max(keyspace.level(), Ordering::Relaxed);
        self.note_colocation(keyspace.colocation());
        self.raise_floor(keyspace.revision());
        if let Some(share) = self.log_share().filter(|_| keyspace.writes() != before.writes) {
            share.note_write(keyspace.now_ms());
        }
        if let Some(share) = self.log_share().filter(|_| keyspace.script_work() >= LONG_SCRIPTS) {
            share.note_long_scripts(self.now_ms());
        }

        self.metrics.evicted_keys.add(keyspace.evicted_keys().saturating_sub(before.evicted_keys));
        self.metrics.expired_keys.add(keyspace.expired_keys().saturating_sub(before.expired_keys));
        self.metrics.expired_fields.add(keyspace.expired_fields().saturating_sub(before.expired_fields));

        if changed.moves.is_some() {
            self.note_moved_at(index);
        }
        if before.had_released != keyspace.layout().released().is_some() {
            self.hold_released(keyspace);
        }
        if before.had_released && keyspace.layout().released().is_none() {
            self.note_dropped_at(index);
        }
        if !self.is_fed() {
            self.note_size(keyspace);
        }
        self.note_flash(keyspace, changed.moves.is_some());
        changed
    }

    /// Releases the lock after an entry, frees what the entry has removed, and wakes the tasks that follow its changes.
    fn release(&self, mut keyspace: RwLockWriteGuard<'_, Keyspace>, changed: &Changed) {
        let garbage = keyspace.take_garbage();

        // Reads must stop seeing the old state before the lock is released, and before any client gets a reply to the entry.
        let shown = self.before.lock().take();
        drop(keyspace);
        if let Some(shown) = shown {
            freeing::free_replaced(shown);
        }

        if changed.has_unlocked {
            self.note_unlock();
        }
        if let Some(moves) = changed.moves {
            self.note_moves(moves);
        }
        if changed.has_new_link || changed.moves.is_some() {
            self.reconfigured.notify();
        }

        if let Some(garbage) = garbage {
            freeing::free_values(garbage, self.metrics.clone());
        }
        self.note_data(changed.size);
    }

    /// Charges views for what an entry has allocated besides its results and the growth of the data.
    fn charge_views(&self, before: &Before, applied: &Applied) {
        let replies: usize = applied.replies.iter().map(|reply| size_of::<Bytes>() + reply.len()).sum();
        let growth = self.memory.own_data().cast_signed() - before.data_bytes.cast_signed();
        self.pins.add(before.allocated.bytes() - (replies + applied.changes.len()) as i64 - growth);
    }

    /// Passes the effects of an entry on to the feeds of other members, and those that are `wanted` to this member's listeners.
    fn announce(&self, applied: &Applied, changed: &Changed, wanted: Interests, options: ApplyOptions<'_>) {
        let redefines = changed.has_new_settings || changed.moves.is_some();
        let source = self.record(changed.position, options.effects, &applied.effects, redefines);
        if !self.is_fed() {
            if changed.has_new_settings {
                self.share_settings(false);
            }
            let for_all = options.effects.meets(Interests::ALL_OWNERS).then_some(options.replies);
            self.report(&applied.effects, wanted, for_all, changed.position.revision);
            if changed.moves.is_some() {
                self.report_move();
            }
        }
        drop(source);

        // Only the member that has proposed an entry gets its replies, so no message leaves twice.
        if let Some(hub) = self.hub.get().filter(|_| options.replies) {
            let messages = applied.effects.iter().filter_map(|effect| match effect {
                Effect::Message { sharded, channel, payload } => Some((*sharded, channel, payload)),
                _ => None,
            });
            self.metrics.messages_lost.add(hub.send_to_sites(messages) as u64);
        }

        if applied.panicked > 0 {
            self.metrics.panics.add(applied.panicked as u64);
            tracing::error!(
                units = applied.panicked,
                "commands that caused a panic were not applied: please report this bug"
            );
        }
        self.progress.notify();
    }

    /// Applies an entry with a low priority, if the tenant's scripts keep the processors from other tenants.
    #[cfg(not(madsim))]
    fn apply_in_background(&self, entry: &Bytes, replies: bool) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let (share, engine) = self.log_share.get().filter(|(share, _)| share.must_yield(self.now_ms()))?;
        let (engine, entry) = (engine.upgrade()?, entry.clone());
        let apply =
            move || engine.apply_blocking(Thread::Slow, &entry, ApplyOptions { replies, ..ApplyOptions::default() });
        Some(share.in_background(apply).unwrap_or_else(|| Err(ApplyError::panicked())))
    }

    /// Applies an entry on a thread that may wait.
    fn apply_blocking(&self, thread: Thread, entry: &Bytes, asked: ApplyOptions<'_>) -> Result<Vec<Bytes>, ApplyError> {
        let may_wait = self.catching_failures(|| self.load_entry(entry))?;
        let thread = if may_wait { Thread::Slow } else { thread };
        let replies = self.apply_within(thread, entry, asked).expect("it does not give up")?;
        // The entry is applied, whatever this finds.
        let _ = self.catching_failures(|| self.unload_for_test());
        Ok(replies)
    }

    /// Hands the effects of an entry to the listeners, once reads see the entry and before any reply leaves. `for_all`: they
    /// include those for other members, and whether this one leads.
    fn report(&self, effects: &[Effect], wanted: Interests, for_all: Option<bool>, revision: u64) {
        if let Some(leads) = for_all {
            let mut own = share_of(effects, self.calls.owner().unwrap_or_default(), wanted);
            if leads {
                // The leader counts the calls of all scripts.
                let is_script = |effect: &Effect| matches!(effect, Effect::Script(_));
                own.retain(|effect| !is_script(effect));
                own.extend(effects.iter().filter(|effect| is_script(effect)).cloned());
            }
            self.tell_listeners(&own, wanted, revision);
        } else {
            self.tell_listeners(effects, wanted, revision);
        }
        self.applied.store(revision, Ordering::Release);
    }

    pub(in crate::shard) fn tell_listeners(&self, effects: &[Effect], wanted: Interests, revision: u64) {
        for effect in effects {
            if let Effect::Script(script) = effect {
                self.report_script(script);
            }
        }
        if let Some(hub) = self.hub.get() {
            self.calls.apply(effects, revision);
            hub.invalidate_changes(effects, wanted, revision);
            let (revision, leader) =
                (if self.is_primary { revision } else { 0 }, effects.first().map(|_| self.author()));
            self.metrics.messages_lost.add(hub.announce_from(effects, revision, leader) as u64);
        }
    }
}

impl StateMachine for Engine {
    fn encode_batch(&self, units: &[Bytes], out: &mut BytesMut) {
        let stamp = Stamp { time_ms: self.now_ms(), seed: self.env.random() };
        let record_limit = || self.memory.change_log_limit().map_or(0, |limit| limit / RECORD_PARTS);
        let quota = self.memory.ceiling().map(|ceiling| (ceiling, record_limit()));
        let limits = EntryLimits::new(quota, self.metrics.local.headroom().entry_budget());
        encode_entry_within(self.level(), stamp, limits, units, out);
    }

    fn encode_chain(&self, unit: &Chain, out: &mut BytesMut) {
        self.encode_batch(std::slice::from_ref(&unit.first), out);
        extend_last_unit(out, &unit.first, &unit.rest);
    }

    fn apply(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        #[cfg(not(madsim))]
        if let Some(applied) = self.apply_in_background(entry, want_replies) {
            return applied;
        }
        self.apply_blocking(Thread::Blocking, entry, ApplyOptions { replies: want_replies, ..ApplyOptions::default() })
    }

    fn apply_quickly(&self, entry: &Bytes, want_replies: bool) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let options = ApplyOptions { replies: want_replies, ..ApplyOptions::default() };
        #[cfg(madsim)]
        if mutants::on(Mutant::SlowWorkInline) {
            let work = self.keyspace.read().work_of_entry(entry, options).unwrap_or_default();
            self.worked(work.steps);
            return Some(self.apply(entry, want_replies));
        }
        self.apply_within(Thread::Consensus, entry, options)
    }

    fn apply_guarded(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        let options = ApplyOptions { replies: want_replies, guard: true, ..ApplyOptions::default() };
        self.apply_blocking(Thread::Blocking, entry, options)
    }

    fn prepare(&self, entry: &Bytes) -> Option<BoxFuture<()>> {
        self.parcel_for(entry)
    }

    fn must_sync(&self, entry: &Bytes) -> bool {
        has_steps(entry)
    }

    fn without_unit(&self, entry: &Bytes, unit: usize) -> Bytes {
        // Damaged bytes are reported when they are applied.
        without_unit(entry, unit).unwrap_or_else(|_| entry.clone())
    }

    fn paged_bytes(&self) -> u64 {
        self.memory.own_flash_data()
    }

    fn view(&self) -> Arc<dyn View> {
        // No entry is being applied: consensus does one thing after the other.
        let keyspace = self.keyspace.read();
        Arc::new(KeyspaceView::of_replica(keyspace.view(), self.changes.clone(), self.uses_flash()))
    }

    fn file_bytes(&self) -> u64 {
        self.block_bytes()
    }

    fn for_checkpoint(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        self.saved(view)
    }

    fn wants_checkpoint(&self) -> bool {
        self.wastes_disk()
    }

    fn restore(&self, header: &[u8], fast: bool) -> Result<Box<dyn Restore>, ApplyError> {
        let (restore, has_flash) = self.begin_restore(header).map_err(failed)?;
        // The simulator has only one thread.
        #[cfg(not(madsim))]
        if fast || has_flash {
            return super::loader::restore(restore);
        }
        let _ = fast;
        Ok(Box::new(KeyspaceRestore(FreedInBackground::new(restore), has_flash)))
    }

    fn memory_limit(&self) -> Option<&dyn MemoryLimit> {
        Some(self)
    }

    fn repairable(&self) -> Option<&dyn Repairable> {
        Some(self)
    }

    fn install(&self, view: Arc<dyn View>) {
        self.install_at(0, view);
    }

    fn install_at(&self, index: u64, view: Arc<dyn View>) {
        let view = view.as_any().downcast_ref::<KeyspaceView>().expect("a view that this engine restored");
        let mut keyspace = self.adapt(Keyspace::from_view(&view.0));
        self.note_moved_at(index);
        self.clock.observe(keyspace.now_ms());
        let data = self.measure(&mut keyspace);
        if !self.is_fed() {
            self.note_size(&keyspace);
        }
        self.note_link(&keyspace);
        self.note_colocation(keyspace.colocation());
        self.changes.add(keyspace.change_position(), 0, Bytes::new());
        self.raise_floor(keyspace.revision());
        self.replace(keyspace);
        self.note_install();
        self.note_data(data);
        let source = self.restart_history(Position { index, revision: view.0.revision() });
        let level = self.level.fetch_max(view.0.level(), Ordering::Relaxed);
        if !self.is_fed() {
            // The former level shows whether the skipped entries have kept their outcomes.
            self.calls.replaced(&view.0, level);
            self.hub.get().inspect(|hub| hub.everything_changed());
            self.skip_to(view.0.revision());
            self.share_settings(true);
            self.applied.store(view.0.revision(), Ordering::Release);
        }
        drop(source);
        self.note_moves(view.0.layout().moves);
        self.reconfigured.notify();
        self.progress.notify();
    }
}
