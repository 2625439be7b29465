//! Applies entries and installs snapshots.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::entry::{Stamp, encode_limited_entry, extend_last_unit, has_steps, without_unit};
use quorate_keyspace::snapshot as keyspace_view;
use quorate_keyspace::work::EntryWork;
use quorate_keyspace::{ApplyOptions, Effect, Interests, Keyspace, LocalFailure};
use quorate_raft::{ApplyError, BoxFuture, Chain, Restore, StateMachine, View};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

use super::freeing::{self, FreedInBackground};
use super::views::{KeyspaceRestore, KeyspaceView, failed};
use super::{Engine, LOCK_TIMEOUT};
use crate::shard::feed::{Position, share_of};

/// An entry estimated to take longer is not applied on the consensus thread, which also sends heartbeats.
const LONG_ENTRY: Duration = Duration::from_millis(3);
/// Cost of an argument, in addition to the estimated steps.
const ARGUMENT_NS: u64 = 170;
/// Cost of a kilobyte of an entry. It may be part of a key, which a command hashes several times.
const KILOBYTE_NS: u64 = 8000;

/// The argument of [`Engine::note_data`].
fn data_of(keyspace: &Keyspace) -> (u64, bool, bool) {
    (keyspace.footprint(), keyspace.settings().policy().is_some(), keyspace.has_evictable_keys())
}

fn time_of_bytes(entry: &[u8]) -> Duration {
    Duration::from_nanos(entry.len() as u64 / 1024 * KILOBYTE_NS)
}

/// The estimated duration of applying an entry.
struct Estimate {
    whole: Duration,
    /// At least one command takes long enough to delay other clients.
    long_command: bool,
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

    /// Applies an entry. With `timeout`, returns `None` and changes nothing if the entry is long, or if the lock is not
    /// available in time. `may_wait`: it needs keys that are still on flash.
    fn apply_within(
        &self,
        entry: &Bytes,
        replies: bool,
        timeout: Option<Duration>,
        guard: bool,
        may_wait: bool,
    ) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let began = Instant::now();
        let mut keyspace = match timeout {
            // The estimate hashes keys, too.
            Some(_) if time_of_bytes(entry) > LONG_ENTRY || self.uses_flash() => return None,
            Some(timeout) => self.keyspace.try_write_for(timeout).filter(|_| !self.uses_flash())?,
            None => self.keyspace.write(),
        };
        let (wanted, collected) = (self.interests(), self.collected());
        let effects = wanted.and(collected);
        let awaits = |number| self.calls.awaits(number);
        let (owner, show) = (self.calls.owner(), Some(&self.show));
        let (index, recorded) = (self.applying.index(), keyspace.change_position());
        let options =
            ApplyOptions { replies, effects, guard, owner, awaits: Some(&awaits), show, index, ..Default::default() };
        if may_wait {
            (self.show)(keyspace.for_readers());
        }
        // Damaged bytes are reported when they are applied.
        let work = keyspace.work_of_entry(entry, options).unwrap_or_default();
        let estimate = self.estimate(entry, work);
        if timeout.is_some() && estimate.whole > LONG_ENTRY {
            return None;
        }
        let is_long = estimate.long_command || work.runs_script && self.uses_flash();
        if is_long && !may_wait {
            (self.show)(keyspace.for_readers());
        }
        let options = if is_long || may_wait { ApplyOptions { show: None, ..options } } else { options };
        let (expired_keys, expired_fields) = (keyspace.expired_keys(), keyspace.expired_fields());
        let (evicted_keys, users) = (keyspace.evicted_keys(), keyspace.users().version);
        let settings = (keyspace.is_created(), keyspace.settings().clone());
        let (moves, unlocks) = (keyspace.layout().moves, keyspace.unlocks());
        let rules = keyspace.colocation().version();
        let had_released = keyspace.layout().released().is_some();
        let writing = work.runs_script.then(|| self.scripts.write());
        let before_unit = |unit| {
            self.applying.begin_unit(unit);
            #[cfg(madsim)]
            if work.runs_script {
                self.env.map_script_memory();
            }
        };
        let options = ApplyOptions { before_unit: Some(&before_unit), ..options };
        let scope = self.metrics.code_cache().map(|cache| cache.enter());
        let applied = catch_unwind(AssertUnwindSafe(|| keyspace.apply_with(entry, options)));
        drop(scope);
        self.applying.end_entry(matches!(applied, Ok(Ok(_))));
        let applied = match applied {
            Ok(applied) => applied,
            Err(panic) => {
                // Never release the lock of a half-applied state: the process is about to end.
                std::mem::forget(keyspace);
                if let Some(LocalFailure(reason)) = panic.downcast_ref() {
                    self.env.stop(reason);
                    return Some(Err(ApplyError::new(reason)));
                }
                return Some(Err(ApplyError::panicked()));
            }
        };
        drop(writing);
        let has_new_link = self.note_link(&keyspace);
        if let Some(applied) = applied.as_ref().ok().filter(|_| keyspace.change_position() != recorded) {
            self.changes.add(keyspace.change_position(), keyspace.change_time_ms(), applied.changes.clone());
        }
        self.clock.observe(keyspace.now_ms());
        self.level.fetch_max(keyspace.level(), Ordering::Relaxed);
        self.note_colocation(keyspace.colocation());
        let (garbage, revision, data) = (keyspace.take_garbage(), keyspace.revision(), data_of(&keyspace));
        self.raise_floor(revision);
        self.metrics.evicted_keys.add(keyspace.evicted_keys().saturating_sub(evicted_keys));
        self.metrics.expired_keys.add(keyspace.expired_keys().saturating_sub(expired_keys));
        self.metrics.expired_fields.add(keyspace.expired_fields().saturating_sub(expired_fields));
        let has_new_settings = rules != keyspace.colocation().version()
            || (settings.0, &settings.1, users)
                != (keyspace.is_created(), keyspace.settings(), keyspace.users().version);
        let (new_moves, has_unlocked) =
            (Some(keyspace.layout().moves).filter(|now| *now != moves), keyspace.unlocks() != unlocks);
        new_moves.inspect(|_| self.note_moved_at(index));
        if had_released && keyspace.layout().released().is_none() {
            self.note_dropped_at(index);
        }
        if !self.is_fed() {
            self.note_size(&keyspace);
        }
        self.note_flash(&keyspace, new_moves.is_some());
        // Reads must stop seeing the old state before the lock is released, and before any client gets a reply to the entry.
        let shown = self.before.lock().take();
        drop(keyspace);
        if let Some(shown) = shown {
            freeing::free_replaced(shown);
        }
        if has_unlocked {
            self.note_unlock();
        }
        new_moves.inspect(|moves| self.note_moves(*moves));
        if has_new_link || new_moves.is_some() {
            self.reconfigured.notify();
        }
        if let Some(garbage) = garbage {
            freeing::free_values(garbage, self.metrics.clone());
        }
        self.note_data(data);
        if timeout.is_some() {
            self.worked(work.steps);
        }
        self.metrics.apply.record(began.elapsed().as_nanos() as u64);
        let applied = match applied {
            Ok(applied) => applied,
            Err(error) => return Some(Err(failed(error))),
        };
        let source = self.record(
            Position { index, revision },
            effects,
            &applied.effects,
            has_new_settings || new_moves.is_some(),
        );
        if !self.is_fed() {
            if has_new_settings {
                self.share_settings(false);
            }
            self.report(&applied.effects, wanted, effects.meets(Interests::ALL_OWNERS).then_some(replies), revision);
            new_moves.inspect(|_| self.report_move());
        }
        drop(source);
        if applied.panicked > 0 {
            self.metrics.panics.add(applied.panicked as u64);
            tracing::error!(
                units = applied.panicked,
                "commands that caused a panic were not applied: please report this bug"
            );
        }
        self.progress.notify();
        Some(Ok(applied.replies))
    }

    /// Applies an entry on a thread that may wait.
    fn apply_blocking(&self, entry: &Bytes, replies: bool, guard: bool) -> Result<Vec<Bytes>, ApplyError> {
        let stopped = || ApplyError::new("cannot read the flash file");
        let may_wait = self.or_stop(|| self.load_entry(entry)).ok_or_else(stopped)?;
        let replies = self.apply_within(entry, replies, None, guard, may_wait).expect("it does not give up")?;
        self.or_stop(|| self.unload_for_test()).ok_or_else(stopped)?;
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
        encode_limited_entry(self.level(), stamp, self.memory.ceiling(), units, out);
    }

    fn encode_chain(&self, unit: &Chain, out: &mut BytesMut) {
        self.encode_batch(std::slice::from_ref(&unit.first), out);
        extend_last_unit(out, &unit.first, &unit.rest);
    }

    fn apply(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        self.apply_blocking(entry, want_replies, false)
    }

    fn apply_quickly(&self, entry: &Bytes, want_replies: bool) -> Option<Result<Vec<Bytes>, ApplyError>> {
        #[cfg(madsim)]
        if mutants::on(Mutant::SlowWorkInline) {
            let options = ApplyOptions { replies: want_replies, ..ApplyOptions::default() };
            let work = self.keyspace.read().work_of_entry(entry, options).unwrap_or_default();
            self.worked(work.steps);
            return Some(self.apply(entry, want_replies));
        }
        self.apply_within(entry, want_replies, Some(LOCK_TIMEOUT), false, false)
    }

    fn apply_guarded(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        self.apply_blocking(entry, want_replies, true)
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

    fn restore(&self, header: &[u8], fast: bool) -> Result<Box<dyn Restore>, ApplyError> {
        let mut restore = keyspace_view::Restore::with_known_level(self.known_level, header).map_err(failed)?;
        let flash = self.flash_for(restore.settings());
        let has_flash = flash.is_some();
        if let Some(flash) = flash {
            restore = restore.with_flash(flash);
        }
        // The simulator has only one thread.
        #[cfg(not(madsim))]
        if fast || has_flash {
            return super::loader::restore(restore);
        }
        let _ = fast;
        Ok(Box::new(KeyspaceRestore(FreedInBackground::new(restore), has_flash)))
    }

    fn install(&self, view: Arc<dyn View>) {
        self.install_at(0, view);
    }

    fn install_at(&self, index: u64, view: Arc<dyn View>) {
        let view = view.as_any().downcast_ref::<KeyspaceView>().expect("a view that this engine restored");
        let keyspace = self.adapt(Keyspace::from_view(&view.0));
        self.note_moved_at(index);
        self.clock.observe(keyspace.now_ms());
        let data = data_of(&keyspace);
        if !self.is_fed() {
            self.note_size(&keyspace);
        }
        self.note_link(&keyspace);
        self.note_colocation(keyspace.colocation());
        self.changes.add(keyspace.change_position(), 0, Bytes::new());
        self.raise_floor(keyspace.revision());
        self.replace(keyspace);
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
