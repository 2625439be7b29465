//! The keyspace as the group's state machine, with its lock, its clock and the random seeds of its entries.
//!
//! Applying an entry needs no clock, because the entry contains the time. This module uses no socket or file.
//!
//! The lock is held only briefly, except for a long entry. A separate thread applies such an entry, and reads see the
//! previous state, or that before one of its scripts, until it is done. This is linearizable, because no client has received a reply to the entry yet.

mod calls;
mod feed;
mod freeing;
mod history;
#[cfg(not(madsim))]
mod loader;
mod scripts;
#[cfg(test)]
mod tests;
mod uses;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, RwLock};
use quorate_common::acl::Users;
use quorate_common::env::Env;
use quorate_common::hub::Hub;
use quorate_common::metrics::Metrics;
use quorate_keyspace::effects::event;
use quorate_keyspace::entry::{Stamp, encode_entry_at, without_unit};
use quorate_keyspace::snapshot as keyspace_view;
use quorate_keyspace::work::EntryWork;
use quorate_keyspace::{
    ApplyOptions, Budget, CallOwner, Corrupt, Effect, Event, Evictor, Interests, Keyspace, Level, LocalFailure, Moment,
    ShowView,
};
use quorate_raft::{ApplyError, Applying, Change, GroupClock, Restore, Signal, StateMachine, View};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

pub use self::calls::{CallOutcome, Calls, Fate, SentWrite, Step, Ticket, UndeliveredReply};
use self::feed::Feed;
pub(crate) use self::feed::{Summary, Update, is_urgent, share_of};
use self::freeing::FreedInBackground;
pub(crate) use self::history::{KEPT_FOR, Position};
pub use self::scripts::RunningScripts;
pub use self::uses::Uses;
use crate::changes::ChangeLog;

fn failed(error: Corrupt) -> ApplyError {
    ApplyError { words: error.to_string(), of_other_version: error.is_of_other_version(), panicked: false }
}

/// An entry estimated to take longer is not applied on the consensus thread, which also sends heartbeats.
const LONG_ENTRY: Duration = Duration::from_millis(3);
/// A read estimated to take longer does not run under the lock.
const LONG_READ: Duration = Duration::from_micros(250);
/// Nor does a read with a longer reply.
const LONG_REPLY: usize = 1 << 20;
/// How long the consensus thread or a session waits for the lock before it uses an alternative.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1);
/// Cost of an argument, and of a kilobyte of an entry, in addition to the estimated steps.
const ARGUMENT_NS: u64 = 170;
const KILOBYTE_NS: u64 = 100;

/// The keyspace and its lock.
pub struct Engine {
    keyspace: RwLock<Keyspace>,
    /// The state before a long entry, while that is applied.
    before: Arc<Mutex<Option<keyspace_view::View>>>,
    /// Sets `before`.
    show: ShowView,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
    clock: Arc<GroupClock>,
    /// The group's feature level, readable without the lock.
    level: AtomicU8,
    /// See [`Engine::applied`].
    applied: AtomicU64,
    progress: Signal,
    /// The highest level that this member supports.
    known_level: Level,
    /// The listeners on this member, once the log is replayed.
    hub: OnceLock<Arc<Hub>>,
    users: Option<Arc<Users>>,
    has_policy: AtomicBool,
    uses: Uses,
    calls: Arc<Calls>,
    scripts: RunningScripts,
    applying: Arc<Applying>,
    changes: Arc<ChangeLog>,
    /// See [`Engine::lacks_data`].
    lacks_data: AtomicBool,
    /// Changes when a link begins, stops, resumes or ends.
    link_state: AtomicU64,
    reconfigured: Signal,
    feed: Feed,
}

impl Engine {
    /// Creates the engine.
    ///
    /// `keyspace` has a new secret hash seed; a member that joins or restarts takes the group's seed from a snapshot.
    pub fn new(keyspace: Keyspace, env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Self {
        let (wall, level, known_level) = (env.clone(), AtomicU8::new(keyspace.level()), keyspace.known_level());
        let clock = Arc::new(GroupClock::new(move || wall.wall_us()));
        let applied = AtomicU64::new(keyspace.revision());
        let keyspace = RwLock::new(keyspace);
        let before = Arc::<Mutex<_>>::default();
        let shown = before.clone();
        Self {
            keyspace,
            before,
            show: Arc::new(move |view| *shown.lock() = Some(view)),
            env,
            metrics,
            clock,
            level,
            applied,
            progress: Signal::default(),
            known_level,
            hub: OnceLock::new(),
            users: None,
            has_policy: AtomicBool::new(false),
            uses: Uses::default(),
            calls: Arc::default(),
            scripts: RunningScripts::default(),
            applying: Arc::default(),
            changes: Arc::default(),
            lacks_data: AtomicBool::new(false),
            link_state: AtomicU64::new(0),
            reconfigured: Signal::default(),
            feed: Feed::default(),
        }
    }

    /// Uses the clock and the record of the running unit that the node has.
    #[must_use]
    pub fn sharing(self, clock: Arc<GroupClock>, applying: Arc<Applying>) -> Self {
        Self { clock, applying, ..self }
    }

    /// Copies the group's users to these, from [`Engine::report_to`] on.
    #[must_use]
    pub fn with_users(self, users: Arc<Users>) -> Self {
        Self { users: Some(users), ..self }
    }

    /// Reports the effects of entries from now on: to the hub, and the outcomes of this member's blocking calls to
    /// [`Engine::calls`]. `incarnation` is this member's.
    pub fn report_to(&self, hub: Arc<Hub>, incarnation: u128) {
        self.calls.begin(incarnation);
        let hub = self.hub.get_or_init(|| hub);
        // Without this, PUBLISH would wait for the effects of a transaction from before the restart.
        hub.skip(self.with(keyspace_view::View::revision));
        self.share_settings(true);
    }

    /// Waits until listeners have got the effects of all writes up to a revision, at most for `timeout`.
    pub async fn reported(&self, revision: u64, timeout: Duration) {
        if let Some(hub) = self.hub.get().filter(|hub| hub.delivered() < revision) {
            self.ask_for(revision);
            let _ = tokio::time::timeout(timeout, hub.until_delivered(revision)).await;
        }
    }

    /// Copies replicated state into the process, before any reply to the entry that has changed it. Until the keyspace is
    /// created, the process keeps its own settings, because they may become those of the group.
    fn share_settings(&self, is_snapshot: bool) {
        let Some(hub) = self.hub.get().filter(|_| self.is_informed()) else { return };
        self.known(|keyspace| {
            if keyspace.is_created() {
                hub.adopt_settings(keyspace);
                self.users.as_ref().inspect(|users| users.adopt(keyspace.users(), is_snapshot));
            }
        });
    }

    /// Records the size of the data, and whether keys can be evicted. Invariant: see [`Metrics::note_data`].
    fn note_data(&self, (footprint, has_policy, has_evictable_keys): (u64, bool, bool)) {
        self.metrics.note_data(footprint);
        self.metrics.note_evictable(has_evictable_keys);
        if self.has_policy.swap(has_policy, Ordering::Relaxed) != has_policy {
            self.metrics.overhead.set(if has_policy { self.metrics.fixed_overhead.get() } else { 0 });
            if !self.metrics.is_of_tenant() {
                quorate_common::metrics::allocator::count_finely(has_policy);
            }
            self.reconfigured.notify();
        }
    }

    /// Whether the group has an eviction policy.
    pub fn has_policy(&self) -> bool {
        self.has_policy.load(Ordering::Relaxed)
    }

    /// A unit that evicts about this many bytes. `None` while a long entry is applied.
    pub fn choose_evictions(&self, evictor: &mut Evictor, bytes: u64) -> Option<Bytes> {
        self.unless_busy(|keyspace| evictor.choose(keyspace, self.now_ms(), bytes))?
    }

    /// This member's copy of the change log.
    pub fn changes(&self) -> &Arc<ChangeLog> {
        &self.changes
    }

    /// Whether the group follows a source, and has not loaded its data yet.
    #[inline]
    pub fn lacks_data(&self) -> bool {
        self.lacks_data.load(Ordering::Relaxed)
    }

    /// Returns whether to signal [`Engine::reconfigured`] once readers see the view.
    fn note_link(&self, view: &keyspace_view::View) -> bool {
        if !self.is_fed() {
            self.lacks_data.store(lacks_data(view), Ordering::Relaxed);
        }
        let state = view.link().map_or(0, |link| link.id << 1 | u64::from(link.error.is_empty()));
        self.link_state.swap(state, Ordering::Relaxed) != state
    }

    /// Signals that the eviction policy has begun or ended, or that a link has begun, stopped, resumed or ended. Unlike
    /// [`Engine::progress`], it wakes nobody for each entry.
    pub fn reconfigured(&self) -> &Signal {
        &self.reconfigured
    }

    /// The reads that other members do not know of yet.
    pub fn uses(&self) -> &Uses {
        &self.uses
    }

    /// Signals that an entry was applied or a snapshot installed.
    pub fn progress(&self) -> &Signal {
        &self.progress
    }

    /// The latest revision that reads see, and whose invalidations are in the clients' mailboxes.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// The blocking calls of this member's clients.
    pub fn calls(&self) -> &Arc<Calls> {
        &self.calls
    }

    /// The scripts that run on this member.
    pub fn scripts(&self) -> &RunningScripts {
        &self.scripts
    }

    /// The unit that is being applied.
    pub fn applying(&self) -> &Arc<Applying> {
        &self.applying
    }

    /// Reads the keyspace between two entries. `None` while a long entry is applied.
    fn unless_busy<T>(&self, look: impl FnOnce(&Keyspace) -> T) -> Option<T> {
        Some(look(&*self.keyspace.try_read_for(LOCK_TIMEOUT)?))
    }

    /// The members with blocking calls. `None` while a long entry is applied.
    pub fn call_owners(&self) -> Option<Vec<CallOwner>> {
        self.unless_busy(Keyspace::call_owners)
    }

    /// See [`Keyspace::closed_call_owners`]. Empty while a long entry is applied.
    pub fn closed_call_owners(&self) -> Vec<u128> {
        self.unless_busy(Keyspace::closed_call_owners).unwrap_or_default()
    }

    /// A view that, unlike [`Engine::current`], never contains a part of an entry. `None` while a long entry is applied.
    pub fn between_entries(&self) -> Option<keyspace_view::View> {
        self.unless_busy(Keyspace::view)
    }

    /// The group's feature level.
    pub fn level(&self) -> Level {
        self.level.load(Ordering::Relaxed)
    }

    /// The highest feature level that this member supports.
    pub fn known_level(&self) -> Level {
        self.known_level
    }

    /// Reads the latest state that is visible to clients, usually under the shared lock. `look` must be short, because
    /// it delays entries. Never waits for a long entry.
    pub fn with<T>(&self, look: impl FnOnce(&keyspace_view::View) -> T) -> T {
        if let Some(keyspace) = self.keyspace.try_read() {
            return look(&keyspace);
        }
        loop {
            let before = self.before.lock().clone();
            if let Some(view) = before {
                return look(&view);
            }
            if let Some(keyspace) = self.keyspace.try_read_for(LOCK_TIMEOUT) {
                return look(&keyspace);
            }
        }
    }

    /// A view of the latest state. Reading it blocks nothing.
    pub fn current(&self) -> keyspace_view::View {
        self.with(keyspace_view::View::clone)
    }

    /// Expired keys for an expire unit, about `limit` at most. `None` while a long entry is applied.
    pub fn due(&self, now_ms: u64, limit: usize) -> Option<Vec<(u16, Bytes)>> {
        #[cfg(madsim)]
        if mutants::on(Mutant::FollowerExpires) {
            return self.unless_busy(|keyspace| keyspace.due_in(keyspace.databases(), now_ms, limit));
        }
        self.unless_busy(|keyspace| keyspace.due(now_ms, limit))
    }

    /// Whether `maxmemory` lets this member's clients call commands that need memory.
    pub fn has_memory(&self) -> bool {
        !self.metrics.is_memory_used_up()
    }

    /// The budget of reads that run together under the lock, with about `bytes` bytes of replies.
    pub fn quick(&self, bytes: usize, may_need_memory: bool) -> Budget {
        let steps = LONG_READ.as_nanos() as u64 / self.env.step_ns();
        let budget = Budget { steps, bytes, first_bytes: LONG_REPLY, must: false, may_need_memory };
        #[cfg(madsim)]
        if mutants::on(Mutant::SlowWorkInline) {
            return Budget { steps: u64::MAX, first_bytes: usize::MAX, must: true, ..budget };
        }
        budget
    }

    /// Reports the duration of blocking work to the environment.
    pub fn worked(&self, steps: u64) {
        if steps > 0 {
            self.env.was_busy(self.time_of(steps));
        }
    }

    /// The approximate duration of this many steps.
    pub fn time_of(&self, steps: u64) -> Duration {
        Duration::from_nanos(steps.saturating_mul(self.env.step_ns()))
    }

    /// Frees the data of a replica that has stopped. The engine can then begin another one.
    pub async fn discard(self: &Arc<Self>) {
        let engine = self.clone();
        // A long entry may still hold the lock.
        let _ = quorate_raft::blocking(move || {
            let empty = Keyspace::new(engine.with(keyspace_view::View::databases), [0, 0]);
            freeing::free(std::mem::replace(&mut *engine.keyspace.write(), empty.with_known_level(engine.known_level)));
            drop(engine.restart_history(Position::default()));
            engine.note_data((0, false, false));
            engine.changes.close();
        })
        .await;
    }

    /// See [`Keyspace::damage`].
    pub fn damage(&self, db: u16, key: &[u8]) -> bool {
        self.keyspace.write().damage(db, key)
    }

    /// Group time. Consensus needs the same clock, and adjusts it.
    pub fn clock(&self) -> &Arc<GroupClock> {
        &self.clock
    }

    /// Group time in milliseconds since 1970: the time of reads and of new entries.
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Allocates the next epoch of this member's blocking calls. It is greater than all earlier ones, including those
    /// of the previous process. Also returns whether calls that already wait keep waiting.
    pub fn next_epoch(&self) -> (u64, bool) {
        let applied = self.own_epoch().map(|own| own.epoch + 1);
        let now = self.now_ms() << 20 | self.env.random() >> 44;
        self.calls.next_epoch(now.max(applied.unwrap_or(0)))
    }

    /// The time and randomness for a batch of reads.
    pub fn moment(&self) -> Moment {
        self.at(self.now_ms())
    }

    /// Like [`Engine::moment`], but with the time of the last applied entry: keys expired by then stay expired under
    /// any later leader.
    pub fn applied_moment(&self) -> Moment {
        self.at(0)
    }

    fn at(&self, now_ms: u64) -> Moment {
        let mut moment = Moment::new(now_ms, self.env.random());
        let interests = self.interests();
        if interests.meets(Interests::events(event::MISS)) {
            moment = moment.with_misses();
        }
        if interests.meets(Interests::SCRIPT_CALLS) {
            moment = moment.with_monitor();
        }
        moment
    }

    /// Publishes `keymiss` events for reads, and counts the commands that scripts have called.
    pub fn report_reads(&self, moment: &Moment) {
        moment.take_scripts().iter().for_each(|script| self.report_script(script));
        self.uses.add(moment.take_uses());
        let missed = moment.take_missed();
        if let Some(hub) = self.hub.get().filter(|_| !missed.is_empty()) {
            let events = missed.into_iter().map(|(db, key)| Effect::Event { db, key, event: Event::MISSED });
            self.metrics.messages_lost.add(hub.announce(&events.collect::<Vec<_>>(), 0) as u64);
        }
    }
}

/// A view of the keyspace as the state of a group.
pub fn state_of(view: keyspace_view::View) -> Arc<dyn View> {
    Arc::new(KeyspaceView(FreedInBackground::new(view), None))
}

/// The argument of [`Engine::note_data`].
fn data_of(keyspace: &Keyspace) -> (u64, bool, bool) {
    (keyspace.footprint(), keyspace.settings().policy().is_some(), keyspace.has_evictable_keys())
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
        let bytes = Duration::from_nanos(entry.len() as u64 / 1024 * KILOBYTE_NS);
        Estimate {
            whole: steps.saturating_add(arguments(work.arguments)).saturating_add(bytes).saturating_add(scripts),
            long_command: steps.max(arguments(work.most_arguments)) > LONG_ENTRY,
        }
    }

    /// Applies an entry. With `timeout`, returns `None` and changes nothing if the entry is long, or if the lock is not
    /// available in time.
    fn apply_within(
        &self,
        entry: &Bytes,
        replies: bool,
        timeout: Option<Duration>,
        guard: bool,
    ) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let began = Instant::now();
        let mut keyspace = match timeout {
            Some(timeout) => self.keyspace.try_write_for(timeout)?,
            None => self.keyspace.write(),
        };
        let (wanted, collected) = (self.interests(), self.feed.collected());
        let effects = wanted.and(collected);
        let awaits = |number| self.calls.awaits(number);
        let (owner, show) = (self.calls.owner(), Some(&self.show));
        let (index, recorded) = (self.applying.index(), keyspace.change_position());
        let options =
            ApplyOptions { replies, effects, guard, owner, awaits: Some(&awaits), show, before_unit: None, index };
        // Damaged bytes are reported when they are applied.
        let work = keyspace.work_of_entry(entry, options).unwrap_or_default();
        let estimate = self.estimate(entry, work);
        if timeout.is_some() && estimate.whole > LONG_ENTRY {
            return None;
        }
        let options = if estimate.long_command {
            (self.show)(keyspace.for_readers());
            ApplyOptions { show: None, ..options }
        } else {
            options
        };
        let (expired_keys, expired_fields) = (keyspace.expired_keys(), keyspace.expired_fields());
        let (evicted_keys, users) = (keyspace.evicted_keys(), keyspace.users().version);
        let settings = (keyspace.is_created(), keyspace.settings().clone());
        let writing = work.runs_script.then(|| self.scripts.write());
        let before_unit = |unit| {
            self.applying.begin_unit(unit);
            #[cfg(madsim)]
            if work.runs_script {
                self.env.map_script_memory();
            }
        };
        let options = ApplyOptions { before_unit: Some(&before_unit), ..options };
        let applied = catch_unwind(AssertUnwindSafe(|| keyspace.apply_with(entry, options)));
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
            self.changes.add(keyspace.change_position(), keyspace.now_ms(), applied.changes.clone());
        }
        self.clock.observe(keyspace.now_ms());
        self.level.fetch_max(keyspace.level(), Ordering::Relaxed);
        let (garbage, revision, data) = (keyspace.take_garbage(), keyspace.revision(), data_of(&keyspace));
        self.metrics.evicted_keys.add(keyspace.evicted_keys().saturating_sub(evicted_keys));
        self.metrics.expired_keys.add(keyspace.expired_keys().saturating_sub(expired_keys));
        self.metrics.expired_fields.add(keyspace.expired_fields().saturating_sub(expired_fields));
        let has_new_settings =
            (settings.0, &settings.1, users) != (keyspace.is_created(), keyspace.settings(), keyspace.users().version);
        // Reads must stop seeing the old state before the lock is released, and before any client gets a reply to the entry.
        let shown = self.before.lock().take();
        drop(keyspace);
        if let Some(shown) = shown {
            freeing::free_replaced(shown);
        }
        if has_new_link {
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
        let source = self.record(Position { index, revision }, effects, &applied.effects, has_new_settings);
        if !self.is_fed() {
            if has_new_settings {
                self.share_settings(false);
            }
            self.report(&applied.effects, wanted, effects.meets(Interests::ALL_OWNERS).then_some(replies), revision);
        }
        drop(source);
        self.progress.notify();
        if applied.panicked > 0 {
            self.metrics.panics.add(applied.panicked as u64);
            tracing::error!(
                units = applied.panicked,
                "commands that caused a panic were not applied: please report this bug"
            );
        }
        Some(Ok(applied.replies))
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

    fn tell_listeners(&self, effects: &[Effect], wanted: Interests, revision: u64) {
        for effect in effects {
            if let Effect::Script(script) = effect {
                self.report_script(script);
            }
        }
        if let Some(hub) = self.hub.get() {
            self.calls.apply(effects, revision);
            self.metrics.messages_lost.add(hub.publish(effects, wanted, revision) as u64);
        }
    }
}

impl StateMachine for Engine {
    fn encode_batch(&self, units: &[Bytes], out: &mut BytesMut) {
        let stamp = Stamp { time_ms: self.now_ms(), seed: self.env.random() };
        encode_entry_at(self.level(), stamp, units, out);
    }

    fn apply(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        self.apply_within(entry, want_replies, None, false).expect("it does not give up")
    }

    fn apply_quickly(&self, entry: &Bytes, want_replies: bool) -> Option<Result<Vec<Bytes>, ApplyError>> {
        #[cfg(madsim)]
        if mutants::on(Mutant::SlowWorkInline) {
            let options = ApplyOptions { replies: want_replies, ..ApplyOptions::default() };
            let work = self.keyspace.read().work_of_entry(entry, options).unwrap_or_default();
            self.worked(work.steps);
            return Some(self.apply(entry, want_replies));
        }
        self.apply_within(entry, want_replies, Some(LOCK_TIMEOUT), false)
    }

    fn apply_guarded(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        self.apply_within(entry, want_replies, None, true).expect("it does not give up")
    }

    fn without_unit(&self, entry: &Bytes, unit: usize) -> Bytes {
        // Damaged bytes are reported when they are applied.
        without_unit(entry, unit).unwrap_or_else(|_| entry.clone())
    }

    fn view(&self) -> Arc<dyn View> {
        // No entry is being applied: consensus does one thing after the other.
        Arc::new(KeyspaceView(FreedInBackground::new(self.keyspace.read().view()), Some(self.changes.clone())))
    }

    fn restore(&self, header: &[u8], fast: bool) -> Result<Box<dyn Restore>, ApplyError> {
        let restore = keyspace_view::Restore::with_known_level(self.known_level, header).map_err(failed)?;
        // The simulator has only one thread.
        #[cfg(not(madsim))]
        if fast {
            return loader::restore(restore);
        }
        let _ = fast;
        Ok(Box::new(KeyspaceRestore(FreedInBackground::new(restore))))
    }

    fn install(&self, view: Arc<dyn View>) {
        self.install_at(0, view);
    }

    fn install_at(&self, index: u64, view: Arc<dyn View>) {
        let view = view.as_any().downcast_ref::<KeyspaceView>().expect("a view that this engine restored");
        let keyspace = Keyspace::from_view(&view.0).with_known_level(self.known_level);
        self.clock.observe(keyspace.now_ms());
        self.note_data(data_of(&keyspace));
        self.note_link(&keyspace);
        self.changes.add(keyspace.change_position(), 0, Bytes::new());
        // Freeing millions of keys takes a while.
        let old = std::mem::replace(&mut *self.keyspace.write(), keyspace);
        freeing::free(old);
        let source = self.restart_history(Position { index, revision: view.0.revision() });
        let level = self.level.fetch_max(view.0.level(), Ordering::Relaxed);
        if !self.is_fed() {
            // The former level shows whether the skipped entries have kept their outcomes.
            self.calls.replaced(&view.0, level);
            if let Some(hub) = self.hub.get() {
                hub.everything_changed();
                hub.skip(view.0.revision());
            }
            self.share_settings(true);
            self.applied.store(view.0.revision(), Ordering::Release);
        }
        drop(source);
        self.reconfigured.notify();
        self.progress.notify();
    }
}

/// The number of keys in each database of an engine's view.
pub fn keys_by_database(view: &dyn View) -> Vec<u64> {
    keyspace_of(view).map_or_else(Vec::new, |view| view.keys_by_database().collect())
}

/// [`Engine::lacks_data`] for one view.
#[inline]
pub(crate) fn lacks_data(view: &keyspace_view::View) -> bool {
    view.link().is_some_and(|link| link.follows && !link.has_loaded)
}

/// The keyspace in an engine's view.
pub(crate) fn keyspace_of(view: &dyn View) -> Option<&keyspace_view::View> {
    view.as_any().downcast_ref::<KeyspaceView>().map(|view| &*view.0)
}

/// A view in the form that consensus uses.
pub(crate) struct KeyspaceView(pub(crate) FreedInBackground<keyspace_view::View>, Option<Arc<ChangeLog>>);

impl KeyspaceView {
    pub(crate) fn new(view: keyspace_view::View) -> Self {
        Self(FreedInBackground::new(view), None)
    }
}

impl View for KeyspaceView {
    fn header(&self) -> Vec<u8> {
        self.0.header()
    }

    fn chunks(&self) -> Box<dyn Iterator<Item = (u128, u64)> + '_> {
        Box::new(self.0.chunks())
    }

    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn writes(&self) -> u64 {
        self.0.writes()
    }

    fn changes(&self, since: u64) -> Box<dyn Iterator<Item = Change> + '_> {
        Box::new(self.0.changes(since).map(|change| Change { ids: change.ids, chunks: change.chunks }))
    }

    fn encode(&self, chunk: u128, out: &mut Vec<u8>) {
        self.0.encode(chunk, out);
    }

    fn digest(&self, chunk: u128, buffer: &mut Vec<u8>) -> u128 {
        self.0.encode(chunk, buffer);
        keyspace_view::digest_of(buffer)
    }

    fn before_checkpoint(&self) {
        self.1.as_ref().inspect(|changes| changes.flush(true));
    }

    fn release(&mut self, upto: u128) {
        self.0.release(upto);
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

struct KeyspaceRestore(FreedInBackground<keyspace_view::Restore>);

impl Restore for KeyspaceRestore {
    fn add(&mut self, chunk: u128, bytes: &[u8]) -> Result<(), ApplyError> {
        self.0.add(chunk, bytes).map_err(failed)
    }

    fn finish(self: Box<Self>) -> Result<Arc<dyn View>, ApplyError> {
        let view = self.0.into_inner().finish().map_err(failed)?;
        Ok(Arc::new(KeyspaceView::new(view)))
    }
}
