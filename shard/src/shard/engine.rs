//! The keyspace as the group's state machine, with its lock, its clock and the random seeds of its entries.
//!
//! Applying an entry needs no clock, because the entry contains the time. This module uses no socket.
//!
//! An entry holds the lock only briefly, unless it is long. A separate thread applies such an entry, and reads see the
//! previous state, or that before one of its scripts, until it is done. This is linearizable, because no client has
//! received a reply to the entry yet.

mod announcements;
mod apply;
mod colocation;
mod damage;
#[cfg(not(madsim))]
mod defrag;
mod entry_changes;
mod flash;
mod freeing;
mod index_changes;
#[cfg(not(madsim))]
mod loader;
mod memory_limit;
mod moves;
mod pace;
mod pins;
mod script_room;
mod scripts;
mod site_eviction;
mod sizes;
pub(crate) mod spill;
mod staging;
mod state_machine;
#[cfg(test)]
mod tests;
mod uses;
mod views;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_common::acl::Users;
use quorate_common::env::Env;
use quorate_common::hub::Hub;
use quorate_common::memory::Hold;
use quorate_common::memory::local::{Charge, Purpose};
use quorate_common::metrics::Metrics;
use quorate_common::pauses::Pauses;
use quorate_keyspace::effects::event;
use quorate_keyspace::snapshot as keyspace_view;
use quorate_keyspace::{
    Budget, CallOwner, Effect, Event, Evictor, Interests, Keyspace, Level, Moment, ShardTime, ShowView,
};
use quorate_raft::{Applying, GroupClock, GroupTime, Integrity, Signal};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

pub(super) use self::entry_changes::OldState;
pub(crate) use self::freeing::hurry_under_pressure;
use self::index_changes::IndexWatch;
pub(super) use self::index_changes::TakenChanges;
pub(super) use self::memory_limit::views_matter;
pub(crate) use self::pins::PinWatch;
use self::pins::Pins;
pub use self::pins::{until_revoked, until_too_costly};
pub use self::scripts::RunningScripts;
use self::site_eviction::SiteEviction;
use self::sizes::DataSize;
pub use self::spill::keys_by_database;
pub(super) use self::uses::USES_AT_ONCE;
pub use self::uses::Uses;
pub use self::views::{keyspace_of, state_of};
use super::calls::Calls;
use super::changes::ChangeLog;
use super::feed::{Feed, Position};
use super::log_share::LogShare;

/// A read estimated to take longer does not run under the lock.
const LONG_READ: Duration = Duration::from_micros(250);
/// Nor does a read with a longer reply.
const LONG_REPLY: usize = 1 << 20;
/// How long the consensus thread or a session waits for the lock before it uses an alternative.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1);

/// Why a request cannot use a feature level.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LevelError {
    /// This member does not know the level yet. The request is early, and should be repeated.
    Loading,
    /// Some member needs an upgrade.
    TooOld,
}

/// The keyspace and its lock.
pub struct Engine {
    keyspace: RwLock<Keyspace>,
    /// The state before a long entry, while that is applied.
    before: Arc<Mutex<Option<keyspace_view::View>>>,
    /// Sets `before`.
    show: ShowView,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
    /// Accounts for the data. Each shard has its own, and shares the other metrics.
    pub(super) memory: Arc<Metrics>,
    pins: Arc<Pins>,
    pace: Arc<pace::EntryPace>,
    /// Whether a pass of defragmenting is moving the data of the member.
    is_defragmenting: AtomicBool,
    site_eviction: Mutex<SiteEviction>,
    outbox_charge: Charge,
    /// Covers the keys that it has released to another shard, and keeps until that has them.
    released: Mutex<Option<Hold>>,
    /// The tenant's share of the member's log, and this engine for the threads of that. Empty outside a member.
    log_share: OnceLock<(Arc<LogShare>, Weak<Self>)>,
    is_primary: bool,
    moves: moves::Moves,
    colocation: colocation::KnownRules,
    pub(super) clock: Arc<GroupClock>,
    /// The group's feature level, readable without the lock.
    pub(super) level: AtomicU8,
    /// See [`Engine::applied`].
    pub(super) applied: AtomicU64,
    pub(super) progress: Signal,
    /// The highest level that this member supports.
    known_level: Level,
    /// The listeners on this member, once the log is replayed.
    pub(super) hub: OnceLock<Arc<Hub>>,
    users: Option<Arc<Users>>,
    pauses: Option<Arc<Pauses>>,
    has_policy: AtomicBool,
    uses: Uses,
    pub(super) calls: Arc<Calls>,
    scripts: RunningScripts,
    applying: Arc<Applying>,
    /// The index in the log of the entry that is applied.
    entry_index: AtomicU64,
    changes: Arc<ChangeLog>,
    /// See [`Engine::floor`].
    floor: Arc<AtomicU64>,
    /// See [`Engine::lacks_data`].
    lacks_data: AtomicBool,
    /// Whether the tenant is a site.
    is_site: AtomicBool,
    /// Changes when a link begins, stops, resumes or ends, when a site begins, ends or gets other credentials, and with
    /// the outbox.
    link_state: AtomicU64,
    pub(super) reconfigured: Signal,
    pub(super) feed: Feed,
    integrity: Arc<Integrity>,
    index_watch: IndexWatch,
    /// `None` if all keys stay in memory, whatever the settings.
    tier: Option<flash::Tier>,
    /// The tenant's settings on this member, for its `appendfsync`. `None` outside a member.
    tenant_settings: Option<quorate_common::config::Settings>,
    /// Only a [twin](quorate_raft::Repairable::twin) has one. It covers its memory, so that this causes no eviction.
    twin_hold: Option<Hold>,
}

impl Engine {
    /// Creates the engine.
    ///
    /// `keyspace` has a new secret hash seed; a member that joins or restarts takes the group's seed from a snapshot.
    pub fn new(mut keyspace: Keyspace, env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Self {
        let (wall, level, known_level) = (env.clone(), AtomicU8::new(keyspace.level()), keyspace.known_level());
        let clock = Arc::new(GroupClock::new(move || wall.wall_us()));
        let applied = AtomicU64::new(keyspace.revision());
        let pins = Pins::new(metrics.clone());
        pins.attach(&mut keyspace);
        let keyspace = RwLock::new(keyspace);
        let before = Arc::<Mutex<_>>::default();
        let shown = before.clone();
        Self {
            keyspace,
            before,
            show: Arc::new(move |view| *shown.lock() = Some(view)),
            env,
            memory: metrics.clone(),
            pins,
            pace: Arc::default(),
            is_defragmenting: AtomicBool::new(false),
            site_eviction: Mutex::default(),
            released: Mutex::default(),
            outbox_charge: metrics.local.work_charge(Purpose::Changes),
            log_share: OnceLock::new(),
            changes: Arc::new(ChangeLog::of(metrics.clone())),
            metrics,
            is_primary: true,
            moves: moves::Moves::default(),
            colocation: colocation::KnownRules::default(),
            clock,
            level,
            applied,
            progress: Signal::default(),
            known_level,
            hub: OnceLock::new(),
            users: None,
            pauses: None,
            has_policy: AtomicBool::new(false),
            uses: Uses::default(),
            calls: Arc::default(),
            scripts: RunningScripts::default(),
            applying: Arc::default(),
            entry_index: AtomicU64::new(0),
            floor: Arc::default(),
            lacks_data: AtomicBool::new(false),
            is_site: AtomicBool::new(false),
            link_state: AtomicU64::new(0),
            reconfigured: Signal::default(),
            feed: Feed::default(),
            integrity: Arc::default(),
            index_watch: IndexWatch::default(),
            tier: None,
            tenant_settings: None,
            twin_hold: None,
        }
    }

    /// Uses the clock and the record of the running unit that the node has.
    #[must_use]
    pub fn sharing(self, clock: Arc<GroupClock>, applying: Arc<Applying>) -> Self {
        Self { clock, applying, ..self }
    }

    /// Makes this the engine of a shard that owns nothing at first, and publishes no users or settings. The primary
    /// shard does.
    #[must_use]
    pub(crate) fn without_buckets(self, memory: Arc<Metrics>) -> Self {
        Self { keyspace: RwLock::new(self.keyspace.into_inner().without_buckets()), memory, is_primary: false, ..self }
    }

    /// Marks and syncs entries as the tenant's own `appendfsync` says.
    #[must_use]
    pub(crate) fn syncing_as(self, settings: quorate_common::config::Settings) -> Self {
        Self { tenant_settings: Some(settings), ..self }
    }

    /// Uses the floor of the tenant's other shards.
    #[must_use]
    pub(crate) fn sharing_floor(self, floor: Arc<AtomicU64>) -> Self {
        Self { floor, ..self }
    }

    /// Makes the replica take turns with those of other tenants.
    pub(crate) fn share_log(self: &Arc<Self>, share: Arc<LogShare>) {
        self.log_share.get_or_init(|| (share, Arc::downgrade(self)));
    }

    pub(super) fn log_share(&self) -> Option<&LogShare> {
        self.log_share.get().map(|(share, _)| &**share)
    }

    /// Call this before a client can see a revision, so that the change log has its later writes after it.
    #[inline]
    pub(super) fn raise_floor(&self, revision: u64) {
        if revision >= quorate_keyspace::record_transfer::CLOCK_START {
            self.floor.fetch_max(revision, Ordering::Relaxed);
        }
    }

    /// The revision that a new unit must follow, unless the shard has reached it.
    #[inline]
    pub(super) fn floor(&self) -> Option<u64> {
        Some(self.floor.load(Ordering::Relaxed)).filter(|floor| *floor > self.applied())
    }

    /// The metrics that account for the group's data.
    pub fn memory(&self) -> &Arc<Metrics> {
        &self.memory
    }

    /// Whether this is a primary shard: one that began with all buckets, and publishes its users and settings to the
    /// process.
    pub fn is_primary(&self) -> bool {
        self.is_primary
    }

    /// Adapts a keyspace that this engine is about to use.
    fn adapt(&self, keyspace: Keyspace) -> Keyspace {
        let keyspace = keyspace.with_known_level(self.known_level);
        if self.is_primary || keyspace.is_created() { keyspace } else { keyspace.without_buckets() }
    }

    /// Tells the hub that it has all effects up to a revision. It counts only those of the primary shard.
    pub(super) fn skip_to(&self, revision: u64) {
        self.hub.get().filter(|_| self.is_primary).inspect(|hub| hub.skip(revision));
    }

    pub(crate) fn random(&self) -> u64 {
        self.env.random()
    }

    /// Copies the group's users to these, from [`Engine::report_to`] on.
    #[must_use]
    pub fn with_users(self, users: Arc<Users>) -> Self {
        Self { users: Some(users), ..self }
    }

    /// Copies the tenant's pause to these, from [`Engine::report_to`] on.
    #[must_use]
    pub(crate) fn with_pauses(self, pauses: Arc<Pauses>) -> Self {
        Self { pauses: Some(pauses), ..self }
    }

    /// Whether CLIENT PAUSE keeps the shard's keys unchanged, as far as this member knows.
    pub(crate) fn is_paused(&self) -> bool {
        self.known(|view| view.settings().is_paused_at(self.now_ms()))
    }

    /// Reports the effects of entries from now on: to the hub, and the outcomes of this member's blocking calls to
    /// [`Engine::calls`]. `incarnation` is this member's.
    pub fn report_to(&self, hub: Arc<Hub>, incarnation: u128) {
        self.calls.begin(incarnation);
        self.hub.get_or_init(|| hub);
        // Without this, PUBLISH would wait for the effects of a transaction from before the restart.
        self.skip_to(self.with(keyspace_view::View::revision));
        self.share_settings(true);
    }

    /// Waits until listeners have got the effects of all writes up to a revision, at most for `timeout`.
    pub async fn reported(&self, revision: u64, timeout: Duration) {
        if let Some(hub) = self.hub.get().filter(|hub| hub.delivered() < revision) {
            self.ask_for(revision);
            let _ = tokio::time::timeout(timeout, hub.until_delivered(revision)).await;
        }
    }

    /// Copies replicated state into the process, before any reply to the entry that has changed it. Until the keyspace
    /// is created, the process keeps its own settings, because they may become those of the group.
    pub(super) fn share_settings(&self, is_snapshot: bool) {
        let Some(hub) = self.hub.get().filter(|_| self.is_primary && self.is_informed()) else { return };
        self.known(|keyspace| {
            if keyspace.is_created() {
                hub.adopt_settings(keyspace);
                self.users.as_ref().inspect(|users| users.adopt(keyspace.users(), is_snapshot));
                self.pauses.as_ref().inspect(|pauses| pauses.adopt(keyspace.settings().pause()));
            }
        });
    }

    /// Whether the group has an eviction policy.
    pub fn has_policy(&self) -> bool {
        self.has_policy.load(Ordering::Relaxed)
    }

    /// A unit that evicts about this many bytes. `None` while a long entry is applied. It may wait for flash.
    pub fn choose_evictions(&self, evictor: &mut Evictor, bytes: u64) -> Option<Bytes> {
        self.unless_busy(|keyspace| evictor.choose(keyspace, self.now_ms(), bytes))?
    }

    /// This member's copy of the change log.
    pub fn changes(&self) -> &Arc<ChangeLog> {
        &self.changes
    }

    /// Whether the group follows a source or has joined other sites, and has not loaded its data yet.
    #[inline]
    pub fn lacks_data(&self) -> bool {
        self.lacks_data.load(Ordering::Relaxed)
    }

    /// Whether the tenant is a site.
    #[inline]
    pub fn is_site(&self) -> bool {
        self.is_site.load(Ordering::Relaxed)
    }

    /// Follows the view of this member's replica, or else the outline.
    pub(super) fn note_origin(&self, view: &keyspace_view::View) {
        self.lacks_data.store(lacks_data(view), Ordering::Relaxed);
        self.is_site.store(view.sites().is_some(), Ordering::Relaxed);
    }

    /// Returns whether to signal [`Engine::reconfigured`] once readers see the view.
    pub(super) fn note_link(&self, view: &keyspace_view::View) -> bool {
        if !self.is_fed() {
            self.note_origin(view);
        }
        let state = view.link().map_or(0, |link| link.id << 1 | u64::from(link.error.is_empty()));
        let state = state ^ view.sites().map_or(0, |sites| sites.credentials() << 16 | u64::from(sites.own()));
        let state = if view.has_outbox() { !state } else { state };
        self.link_state.swap(state, Ordering::Relaxed) != state
    }

    /// Signals that the eviction policy, the outbox or the use of event streams has begun or ended, that a link has
    /// begun, stopped, resumed or ended, or that a site has begun, ended or got other credentials. Unlike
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

    /// Reads the keyspace between two entries. `None` while a long entry is applied, or the state is damaged.
    fn unless_busy<T>(&self, look: impl FnOnce(&Keyspace) -> T) -> Option<T> {
        if self.integrity.is_damaged() {
            return None;
        }

        // On a saturated shard, one short entry follows another. Expiry and eviction must still get their turn, so this
        // outwaits an entry unless that is known to be long.
        let is_long_entry = self.before.lock().is_some();
        let timeout = if is_long_entry { LOCK_TIMEOUT } else { LOCK_TIMEOUT + apply::LONG_ENTRY };
        let keyspace = self.keyspace.try_read_for(timeout)?;

        // The entry that held the lock may have found damage.
        (!self.integrity.is_damaged()).then(|| look(&keyspace))
    }

    /// The members with blocking calls. `None` while a long entry is applied.
    pub fn call_owners(&self) -> Option<Vec<CallOwner>> {
        self.unless_busy(Keyspace::call_owners)
    }

    /// See [`Keyspace::closed_call_owners`]. Empty while a long entry is applied.
    pub fn closed_call_owners(&self) -> Vec<u128> {
        self.unless_busy(Keyspace::closed_call_owners).unwrap_or_default()
    }

    /// A view that, unlike [`Engine::current`], never contains a part of an entry. `None` while a long entry is
    /// applied.
    pub fn between_entries(&self) -> Option<keyspace_view::View> {
        self.unless_busy(Keyspace::view)
    }

    /// The group's feature level, or 0 while that is [unknown](Engine::is_level_known). That is enough to choose an
    /// older protocol.
    pub fn level(&self) -> Level {
        self.level.load(Ordering::Relaxed)
    }

    /// Whether this process has seen any state of the group, in its replica or in a feed. A member that has joined, or
    /// that has started damaged, has none at first. It keeps the level when it drops its replica later.
    ///
    /// To reject a request for the level, use [`Engine::require_level`].
    #[doc(hidden)]
    pub fn is_level_known(&self) -> bool {
        self.level() > 0 || self.known(keyspace_view::View::is_created)
    }

    /// Checks that the group has reached a feature level.
    #[doc(hidden)]
    pub fn require_level(&self, needed: Level) -> Result<(), LevelError> {
        // In this order, a level that arrives meanwhile cannot make the former 0 pass for an old level.
        let error = if self.is_level_known() { LevelError::TooOld } else { LevelError::Loading };
        if self.level() >= needed { Ok(()) } else { Err(error) }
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

    /// A view of the latest state. Reading it blocks nothing. An owner that can take long should follow
    /// [`until_revoked`].
    pub fn current(&self) -> keyspace_view::View {
        self.with(keyspace_view::View::clone)
    }

    /// Drops a view: in the background if it may be the last one to keep old data.
    pub(super) fn free_view(&self, view: keyspace_view::View) {
        if view.revision() != self.applied() {
            freeing::free_replaced(view);
        }
    }

    /// Expired keys for an expire unit, about `limit` at most. `None` while a long entry is applied. It may wait for
    /// flash.
    pub fn due(&self, now_ms: u64, limit: usize) -> Option<Vec<(u16, Bytes)>> {
        #[cfg(madsim)]
        if mutants::on(Mutant::FollowerExpires) {
            return self.unless_busy(|keyspace| keyspace.due_in(keyspace.databases(), now_ms, limit));
        }
        self.unless_busy(|keyspace| keyspace.due(now_ms, limit))
    }

    /// The time until the next key or element expires, if one has a TTL. Zero while a long entry is applied, or
    /// while the shard's time has to go back.
    pub(super) fn time_until_due(&self) -> Option<Duration> {
        if self.is_in_earlier_era() {
            return Some(Duration::ZERO);
        }
        let due_ms = self.unless_busy(Keyspace::next_due_ms).unwrap_or(Some(0))?;
        Some(Duration::from_millis(due_ms.saturating_sub(self.now_ms())))
    }

    /// Whether `pipeline-order` is `strict`. Ask the engine of a tenant's primary shard.
    pub fn has_strict_pipelines(&self) -> bool {
        self.known(|view| view.settings().get(quorate_keyspace::Setting::PipelineOrder)) == 0
    }

    /// Whether `maxmemory` lets this member's clients call commands that need memory.
    pub fn has_memory(&self) -> bool {
        !self.memory.is_memory_used_up()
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
        self.close_blocks();
        let engine = self.clone();
        // A long entry may still hold the lock.
        let _ = quorate_raft::blocking(move || {
            engine.replace(engine.empty_keyspace());
            drop(engine.restart_history(Position::default()));
            engine.note_data(DataSize::default());
            engine.memory.note_excess(0);
            engine.changes.close();
        })
        .await;
    }

    fn empty_keyspace(&self) -> Keyspace {
        self.adapt(Keyspace::new(self.with(keyspace_view::View::databases), [0, 0]))
    }

    /// Frees the old keyspace in the background, because that takes a while for millions of keys.
    fn replace(&self, new: Keyspace) {
        let _hold = Hold::default();
        freeing::free(self.exchange(new));
    }

    /// Replaces the keyspace, and returns the old one.
    fn exchange(&self, new: Keyspace) -> Keyspace {
        self.exchange_locked(&mut self.keyspace.write(), new)
    }

    fn exchange_locked(&self, keyspace: &mut Keyspace, mut new: Keyspace) -> Keyspace {
        self.pins.attach(&mut new);
        let size = self.memory.own_data();
        if self.pins.renew(keyspace, size) {
            self.pins.add(size.cast_signed());
        }

        let old = std::mem::replace(keyspace, new);
        self.hold_released(keyspace);
        self.note_flash(keyspace, true);
        if self.note_index_changes(keyspace) {
            self.indexer_wakeup().notify();
        }
        old
    }

    /// See [`Keyspace::damage`]. It may wait for flash.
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

    /// Moves this member's time on to that of a state.
    #[inline]
    pub(super) fn observe_time(&self, view: &keyspace_view::View) {
        let ShardTime { era, ms } = view.time();
        self.clock.observe(GroupTime { era, ms });
    }

    /// The era for an entry at this time. The shard stays in its own era until the clocks have agreed in the new one.
    fn era_of_stamp(&self, now: GroupTime) -> u16 {
        let is_agreed = now.era == 0 || self.clock.agreed_era() == Some(now.era);
        if is_agreed { now.era } else { now.era.min(self.with(keyspace_view::View::time).era) }
    }

    /// Whether the shard's time has yet to follow this member's into a new era. That takes an expire unit.
    pub(super) fn is_in_earlier_era(&self) -> bool {
        let Some(era) = self.clock.agreed_era().filter(|era| *era > 0) else { return false };
        self.level() >= quorate_keyspace::level::ERAS && self.with(keyspace_view::View::time).era < era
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
        if let Some(cache) = self.metrics.code_cache() {
            moment = moment.with_code(cache.clone());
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

/// [`Engine::lacks_data`] for one view.
#[inline]
pub(crate) fn lacks_data(view: &keyspace_view::View) -> bool {
    view.link().is_some_and(|link| link.follows && !link.has_loaded)
        || view.sites().is_some_and(|sites| sites.is_joining())
}
