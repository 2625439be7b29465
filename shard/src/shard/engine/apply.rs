//! Applies a committed entry to the keyspace. Consensus calls this through `state_machine.rs`, for one entry at a time.
//!
//! Unless the member's apply threads are active, the consensus thread tries first, which saves waking another thread.
//! It also sends heartbeats, so it gives up on a *long* entry before anything has changed, and a thread that may block
//! takes over. [`Engine::apply_within`] has the steps:
//!
//! 1. Lock the keyspace, and estimate the work.
//! 2. If reads would wait long for the lock, *show* them a view of the state before the entry.
//! 3. Run the entry's units.
//! 4. Update the engine's copies of the state, and release the lock (`entry_changes.rs`).
//! 5. Pass the entry's effects on to listeners (`announcements.rs`). Only then do the replies leave.
//!
//! Invariant: no read sees the state of an entry that has failed halfway.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLockWriteGuard;
use quorate_common::memory::Hold;
use quorate_keyspace::work::EntryWork;
use quorate_keyspace::{Applied, ApplyOptions, Corrupt, Keyspace, level};
use quorate_raft::ApplyError;
use tokio::time::Instant;

use super::entry_changes::Before;
use super::views::failed;
use super::{Engine, LOCK_TIMEOUT};

/// An entry estimated to take longer is not applied on the consensus thread, which also sends heartbeats.
pub(super) const LONG_ENTRY: Duration = Duration::from_millis(3);
/// Cost of an argument, in addition to the estimated steps.
const ARGUMENT_NS: u64 = 170;
/// Cost of a kilobyte of an entry. It may be part of a key, which a command hashes several times.
const KILOBYTE_NS: u64 = 8000;

/// The thread that applies an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Thread {
    /// The thread that also sends heartbeats. It takes no long entry, and waits only briefly for the lock.
    Consensus,
    /// A thread that may take long, such as an apply thread.
    Blocking,
    /// A thread that may take long, and may even stand still while it holds the lock: the entry needs keys that are on
    /// flash, or the thread has a low priority.
    Slow,
}

/// What the estimated duration of an entry means for other work.
struct Estimate {
    /// The whole entry would delay heartbeats.
    is_long: bool,
    /// At least one command takes long enough to delay the reads of other clients.
    has_long_command: bool,
}

/// The time that an entry takes for its size alone.
fn time_of_bytes(entry: &[u8]) -> Duration {
    Duration::from_nanos(entry.len() as u64 / 1024 * KILOBYTE_NS)
}

/// The time that commands take for the number of their arguments alone.
fn time_of_arguments(count: u64) -> Duration {
    Duration::from_nanos(count.saturating_mul(ARGUMENT_NS))
}

impl Engine {
    /// Applies an entry on the present thread, and returns the reply to each unit if `asked.replies` is set. Of the
    /// other options in `asked`, only `guard` counts, which rolls back a unit that panics.
    ///
    /// On the consensus thread, returns `None` and changes nothing if the entry would delay that thread.
    pub(super) fn apply_within(
        &self,
        thread: Thread,
        entry: &Bytes,
        asked: ApplyOptions<'_>,
    ) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let began = Instant::now();
        let mut keyspace = self.lock_for_entry(thread, entry)?;
        keyspace.set_room_for_reads(self.room_for_reads());

        // The keyspace collects only the effects that have listeners: on this member, or on members that this replica
        // feeds. (`and` is the union of two sets.) The effects also include the replies that this member's numbered
        // writes await.
        let wanted_here = self.interests();
        let awaits = |number| self.calls.awaits(number);
        let mut options = ApplyOptions {
            effects: wanted_here.and(self.collected()),
            owner: self.calls.owner(),
            awaits: Some(&awaits),
            show: Some(&self.show),
            index: self.entry_index.load(Relaxed),
            ..asked
        };

        // On a slow thread, even the estimate may wait for flash.
        if thread == Thread::Slow {
            Self::show_readers(&mut keyspace, &mut options);
        }

        // `plan_entry` estimates the work without changing the data.
        let work = match self.catching_failures(|| self.plan_entry(&mut keyspace, entry, options)) {
            Ok(work) => work,
            Err(error) => return Some(Err(self.abandon_entry(keyspace, error))),
        };
        let estimate = self.estimate(entry, work);
        if thread == Thread::Consensus && estimate.is_long {
            return None;
        }

        // While a view shares the data, the entry must copy each part that it changes. So readers get a view only if
        // they could wait long. With flash, any script may wait for the disk. Without flash, the keyspace calls `show`
        // itself once a script turns out to be long.
        let may_delay_reads = estimate.has_long_command || (work.runs_script && self.uses_flash());
        if may_delay_reads {
            Self::show_readers(&mut keyspace, &mut options);
        }

        // The records for the change log get their charge only after the entry. Until then, those of a long entry would
        // count as unexplained memory, and cause eviction. While a `Hold` exists, such growth is attributed to
        // temporary work instead.
        let before = Before::of(&keyspace, self.memory.own_data());
        let may_record_much = before.has_change_log() && estimate.is_long;
        let _recording = if may_record_much { Some(Hold::default()) } else { None };

        let applied = match self.run_entry(&mut keyspace, entry, options, work) {
            Ok(applied) => applied,
            Err(error) => return Some(Err(self.abandon_entry(keyspace, error))),
        };

        let changed = self.note_changes(&mut keyspace, &before, applied.as_ref().ok(), options.index);
        let old_state = self.release(keyspace, &changed);

        if changed.is_pinned
            && let Ok(applied) = &applied
        {
            self.charge_views(&before, applied);
        }
        // The simulator has no real durations, and pauses the member for the time that heartbeats would have waited.
        if thread == Thread::Consensus {
            self.worked(work.steps);
        }
        self.metrics.apply.record(began.elapsed().as_nanos() as u64);

        match applied {
            Ok(applied) => {
                self.announce(&applied, &changed, wanted_here, options, old_state);
                Some(Ok(applied.replies))
            }
            Err(corrupt) => Some(Err(failed(corrupt))),
        }
    }

    /// The memory for the replies of those reads in an entry that other replicas skip.
    #[inline]
    fn room_for_reads(&self) -> u64 {
        // Below that level, these include the reads of transactions. Their writes commit in any case, so the reply has
        // to be built.
        let headroom = self.metrics.local.headroom();
        if self.level() < level::CHARGED_READS { headroom.last_bytes() } else { headroom.room_for_reads() }
    }

    /// Locks the keyspace for an entry. Returns `None` if the consensus thread must leave the entry to another thread.
    #[inline]
    fn lock_for_entry(&self, thread: Thread, entry: &[u8]) -> Option<RwLockWriteGuard<'_, Keyspace>> {
        if thread != Thread::Consensus {
            return Some(self.keyspace.write());
        }

        // Even the estimate could take too long: it hashes the keys of the entry, and may read flash.
        if time_of_bytes(entry) > LONG_ENTRY || self.uses_flash() {
            return None;
        }

        // Flash may have been turned on during the wait for the lock.
        let keyspace = self.keyspace.try_write_for(LOCK_TIMEOUT)?;
        if self.uses_flash() { None } else { Some(keyspace) }
    }

    /// Converts the work that the keyspace expects of an entry to time, and judges that.
    fn estimate(&self, entry: &[u8], work: EntryWork) -> Estimate {
        let steps = self.time_of(work.steps);
        let whole = steps.saturating_add(time_of_arguments(work.arguments)).saturating_add(time_of_bytes(entry));

        // The steps are known only as a sum, so they count as if one command took them all.
        let longest_command = steps.max(time_of_arguments(work.most_arguments));

        // Nothing predicts how long a script runs.
        Estimate { is_long: work.runs_script || whole > LONG_ENTRY, has_long_command: longest_command > LONG_ENTRY }
    }

    /// Lets reads see the present state until the entry is applied, unless they do already.
    fn show_readers(keyspace: &mut Keyspace, options: &mut ApplyOptions<'_>) {
        if let Some(show) = options.show.take() {
            show(keyspace.for_readers());
        }
    }

    /// Runs the units of an entry. The inner error means that the entry's bytes are malformed. The outer error means
    /// that a unit has unwound, and has left the state half changed.
    fn run_entry(
        &self,
        keyspace: &mut Keyspace,
        entry: &Bytes,
        options: ApplyOptions<'_>,
        work: EntryWork,
    ) -> Result<Result<Applied, Corrupt>, ApplyError> {
        // `applying` records which unit runs, so that a unit that crashes or hangs the member can be named.
        let before_unit = |unit| {
            self.applying.begin_unit(unit);
            #[cfg(madsim)]
            if work.runs_script {
                self.env.map_script_memory();
            }
        };
        let options = ApplyOptions { before_unit: Some(&before_unit), ..options };

        // While this guard exists, SCRIPT KILL knows that a script runs which it cannot stop.
        let _writing = if work.runs_script { Some(self.scripts.write()) } else { None };
        // Within this scope, scripts find their compiled code in the tenant's cache.
        let code_scope = self.metrics.code_cache().map(|cache| cache.enter());
        let applied = catch_unwind(AssertUnwindSafe(|| keyspace.apply_with(entry, options)));
        drop(code_scope);

        let has_succeeded = matches!(applied, Ok(Ok(_)));
        self.applying.end_entry(has_succeeded);

        #[cfg(madsim)]
        let applied = applied.map_err(pass_on_assertion);

        // A failed read of flash unwinds like a panic, with the failure as its payload.
        applied.map_err(|payload| match payload.downcast_ref() {
            Some(failure) => self.handle_failure(failure),
            None => ApplyError::panicked(),
        })
    }

    /// Keeps readers from the half-applied state after an entry has failed. Returns the error.
    #[cold]
    fn abandon_entry(&self, keyspace: RwLockWriteGuard<'_, Keyspace>, error: ApplyError) -> ApplyError {
        if error.is_damaged_state() {
            // The replica repairs itself from another one.
            self.drop_half_applied(keyspace);
        } else {
            // The lock is never released: the process is about to end.
            std::mem::forget(keyspace);
        }
        error
    }

    /// Applies an entry on a thread of low priority, and waits for it. Returns `None` and changes nothing unless the
    /// tenant's scripts keep the processors from other tenants. Even then, a short entry keeps its priority, and is
    /// applied on this thread.
    #[cfg(not(madsim))]
    pub(super) fn apply_in_background(&self, entry: &Bytes, replies: bool) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let (share, this) = self.log_share.get()?;
        if !share.must_yield(self.now_ms()) {
            return None;
        }

        // An apply thread gets all entries, not only those that the consensus thread has declined. So this asks as that
        // thread does.
        let options = move || ApplyOptions { replies, ..ApplyOptions::default() };
        if let Some(applied) = self.apply_within(Thread::Consensus, entry, options()) {
            return Some(applied);
        }

        let engine = this.upgrade()?;
        let entry = entry.clone();
        let apply = move || engine.apply_blocking(Thread::Slow, &entry, options());
        Some(share.in_background(apply).unwrap_or_else(|| Err(ApplyError::panicked())))
    }

    /// Applies an entry on a thread that may wait, so never on [`Thread::Consensus`].
    pub(super) fn apply_blocking(
        &self,
        thread: Thread,
        entry: &Bytes,
        asked: ApplyOptions<'_>,
    ) -> Result<Vec<Bytes>, ApplyError> {
        // The keys that the entry names are loaded from flash before the lock is taken, so that reads do not wait for
        // the disk.
        let may_wait_for_disk = self.catching_failures(|| self.load_entry(entry))?;
        let thread = if may_wait_for_disk { Thread::Slow } else { thread };
        let replies = self.apply_within(thread, entry, asked).expect("it does not give up")?;

        // With `flash-test-budget`, keys move to flash after each entry. The entry is applied, even if that fails.
        let _ = self.catching_failures(|| self.unload_for_test());
        Ok(replies)
    }
}

/// Lets a failed assertion unwind further, which ends the simulated run. [`Engine::abandon_entry`] would never release
/// the keyspace's lock, and the next task to take it would block the simulator's only thread.
#[cfg(madsim)]
fn pass_on_assertion(payload: Box<dyn std::any::Any + Send>) -> Box<dyn std::any::Any + Send> {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or_else(|| payload.downcast_ref::<&str>().copied());
    if message.is_some_and(|message| message.contains("invariant: ")) {
        std::panic::resume_unwind(payload);
    }
    payload
}
