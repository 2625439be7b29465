//! The replicated state machine: applies log entries and returns replies, with the same result on all members.
//!
//! All changes go through `apply`. It depends only on the entry's bytes: time and randomness are part of the entry, and
//! time never goes back. Reads hide expired keys at once; only entries remove them.

mod blocking;
mod defrag;
mod eviction;
mod flash;
mod idempotency;
pub mod link;
mod scripts;
mod shards;
mod sites;
mod units;
mod users;

use std::any::Any;
use std::cell::RefCell;
use std::ops::Deref;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

pub use self::defrag::DefragCursor;
pub use self::eviction::{EvictionSample, Evictor};
pub use self::flash::sweep::{FlashUsage, MIN_FLASH_BUDGET, SweepBatch, SweepGoal, SweepPlan, Sweeper};
pub use self::shards::claims::Claim;
pub use self::shards::departures::Departures;
pub use self::shards::moves::Parcel;
use self::units::Sender;
use crate::base::admission::{Admission, USERS_CHANGED};
use crate::base::args::Args;
use crate::base::ceiling::Room;
use crate::base::entry_budget::{EntryBudget, NO_HEADROOM, OnExcess};
use crate::base::error::{CmdError, Corrupt};
use crate::base::hasher::{Hasher, Rng};
use crate::base::level::{self, Level};
use crate::base::reply::{self, Proto, ReplyBuf};
use crate::base::settings::Setting;
use crate::commands;
use crate::cx::{ReadCx, Ttl, WriteCx};
use crate::effects::{Effect, Effects, Event, Interests, Recorder};
use crate::entry::{CallReply, Entry, KeyList, Origin, Unit};
use crate::flash::misses;
use crate::item::Item;
use crate::panics;
use crate::scripts::End;
use crate::spec::{Command, Handler, flag, keys_of};
use crate::state::blocking::waiters::CallOwner;
use crate::state::db::{Expiries, Place, Slots};
use crate::state::garbage::Garbage;
use crate::state::hidden::{SHADOWS, is_shadow};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::records::RECORDS;
use crate::state::view::{ShowView, View};
use crate::trie::Keyed;
use crate::work::EntryWork;

/// The state machine; see the module's documentation. [`View`] has the methods for reads.
pub struct Keyspace {
    state: KeyspaceState,
    /// The highest feature level that this member supports.
    known_level: Level,
    /// The unused part of the last reply buffer.
    replies: BytesMut,
}

/// Options for applying an entry. They do not influence the state.
#[derive(Clone, Copy, Default)]
pub struct ApplyOptions<'a> {
    /// Whether to create the replies.
    pub replies: bool,
    /// Which effects to collect.
    pub effects: Interests,
    /// Whether to roll back units that panic. Costs a view per unit.
    pub guard: bool,
    /// The incarnation of this member: the effects contain the outcomes of its blocking calls.
    pub owner: Option<u128>,
    /// Whether a client waits for the reply to the unit that this member has sent under this number ([`Origin::once`]). The
    /// effects contain these replies.
    pub awaits: Option<&'a dyn Fn(u64) -> bool>,
    /// Shows readers the state before a long script, until the entry is applied. Called once at most.
    pub show: Option<&'a ShowView>,
    /// Called with the position of each unit in the entry, before it runs.
    pub before_unit: Option<&'a dyn Fn(usize)>,
    /// Shows the simulator's oracles the state after each unit.
    #[cfg(madsim)]
    pub after_unit: Option<&'a dyn Fn(&View)>,
    /// The entry's index in the log. Unlike the other options, it is part of the state while the change log is on.
    pub index: u64,
}

impl ApplyOptions<'_> {
    /// The number of a unit if a client may wait for its reply.
    pub(crate) fn awaited(&self, origin: Option<Origin>) -> Option<u64> {
        let (owner, (_, number)) = (origin?.owner, origin?.once?);
        let is_awaited = || self.owner == Some(owner) && self.awaits.is_some_and(|awaits| awaits(number));
        (self.effects.meets(Interests::ALL_OWNERS) || is_awaited()).then_some(number)
    }
}

/// The result of applying an entry.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// One buffer per unit, with the replies of its commands in order.
    pub replies: Vec<Bytes>,
    /// In the order in which they occurred.
    pub effects: Vec<Effect>,
    /// Number of units that panicked. They changed nothing, and all their replies are errors.
    pub panicked: usize,
    /// While the change log is on: the changes as Redis commands, in RESP.
    pub changes: Bytes,
}

/// The number of elements that each mention of a key in an expire unit removes. Part of the replicated rules: members that
/// removed more or fewer would diverge.
const EXPIRE_ELEMENTS: usize = 128;

impl From<Keyspace> for Garbage {
    fn from(keyspace: Keyspace) -> Self {
        let KeyspaceState { view, due, staged_due, shadow_due, released_due, record_index, .. } = keyspace.state;
        let due = [due, staged_due, shadow_due, released_due, vec![record_index.due]];
        Garbage::databases(view.into_databases(), due.into_iter().flatten().collect())
    }
}

impl Keyspace {
    /// Creates empty databases. `seed` is a secret of the group: the same on every member, and part of every view's
    /// header.
    pub fn new(databases: u16, seed: [u64; 2]) -> Self {
        Self::from_view(&View::new(usize::from(databases.max(1)), seed))
    }

    /// Limits the supported feature levels, for tests that upgrade a group.
    #[must_use]
    pub fn with_known_level(self, level: Level) -> Self {
        Self { known_level: level, ..self }
    }

    /// Restores the state of a view. Visits all keys to index their expiries, so do not call it under a contended lock.
    pub fn from_view(view: &View) -> Self {
        Self { state: KeyspaceState::of(view), known_level: level::LEVEL, replies: BytesMut::new() }
    }

    /// A consistent, immutable view of everything, created in about a microsecond.
    pub fn view(&self) -> View {
        self.state.view.clone()
    }

    /// Sets the [pin](View::pin) of all later views.
    pub fn set_pin(&mut self, pin: Arc<dyn Any + Send + Sync + RefUnwindSafe>) {
        self.state.view.pin = Some(pin);
    }

    /// Applies a log entry and returns its replies, if requested. See [`Keyspace::apply_with`].
    pub fn apply(&mut self, entry: &[u8], replies: bool) -> Result<Vec<Bytes>, Corrupt> {
        self.apply_with(entry, ApplyOptions { replies, ..ApplyOptions::default() }).map(|applied| applied.replies)
    }

    /// Applies a log entry. An error means that the bytes are damaged, and the member must stop.
    ///
    /// # Panics
    /// If a command panics without a guard. The state may then be half changed and must not be used: load it again, and
    /// apply the entry with [`ApplyOptions::guard`].
    pub fn apply_with(&mut self, entry: &[u8], options: ApplyOptions<'_>) -> Result<Applied, Corrupt> {
        const KEPT_REPLY_BYTES: usize = 1 << 20;
        misses::assert_may_wait();
        let want_replies = options.replies;
        let mut panicked = 0;
        let (entry_bytes, mut entry) = (entry.len(), Entry::open(entry, self.known_level)?);
        let state = &mut self.state;
        // The caller did not take it, so free it here.
        (state.garbage, state.room) = (Garbage::default(), Room::default());
        state.entry_budget = EntryBudget::new(entry.budget, entry_bytes);
        let mut share_buckets = state.layout.buckets;
        state.withhold_room(entry.ceiling, entry_bytes);
        state.effects = Effects::new(options.effects, options.owner);
        state.effects.recorder = Recorder::new(state.change_position.id != 0).with_limit(entry.record_limit);
        state.guard = options.guard;
        (state.show, state.script_work) = (options.show.cloned(), 0);
        state.now_ms = state.now_ms.max(entry.stamp.time_ms);
        state.rng = Rng::new(entry.stamp.seed);
        let mut out = ReplyBuf::over(std::mem::take(&mut self.replies), Proto::Resp2);
        let mut replies = Vec::with_capacity(if want_replies { entry.len() } else { 0 });
        let mut args = Vec::with_capacity(16);
        for position in 0.. {
            let Some((origin, unit)) = entry.next_unit()? else { break };
            if entry.floor > 0 || state.has_outbox() {
                state.order_unit(entry.floor, matches!(unit, Unit::Step(_)), entry_bytes);
            }
            let answers = unit.replies();
            let run = |state: &mut KeyspaceState, sender, args: &mut _, out: &mut ReplyBuf| {
                options.before_unit.inspect(|before_unit| before_unit(position));
                state.run(unit, sender, args, out)
            };
            let sender = origin.and_then(|origin| Some((origin.owner, origin.client?)));
            let is_stale = origin.is_some_and(|origin| state.is_stale(origin));
            let awaited = options.awaited(origin).filter(|_| !is_stale);
            // The last unit has adopted buckets. Their keys would use up the share that the shard had without them.
            if state.layout.buckets & !share_buckets != 0 && state.level >= level::ADOPTED_ROOM {
                share_buckets = state.layout.buckets;
                state.withhold_room(entry.ceiling, entry_bytes);
            }
            state.room.begin_unit(state.room.share_of(entry.ceiling));
            state.effects.begin_unit(origin.map(|origin| origin.owner));
            out.mute(!want_replies && awaited.is_none());
            if is_stale {
                out.bound(usize::MAX);
                out.raw(&CallReply::Stale.encode());
            } else if options.guard {
                if state.guarded(|state| run(state, sender, &mut args, &mut out))? {
                    panicked += 1;
                    out.clear();
                    (0..answers).for_each(|_| out.fail(&CmdError::PANICKED));
                }
            } else {
                run(state, sender, &mut args, &mut out)?;
            }
            #[cfg(madsim)]
            options.after_unit.inspect(|after_unit| after_unit(&state.view));
            if want_replies || awaited.is_some() {
                let is_large = out.capacity() > KEPT_REPLY_BYTES;
                let reply = out.take();
                if is_large {
                    // The rest of the buffer would keep all of it in memory.
                    out = ReplyBuf::new(out.proto());
                }
                if let Some(number) = awaited {
                    state.effects.reply(number, reply.clone());
                }
                if want_replies {
                    replies.push(reply);
                }
            }
        }
        self.replies = out.into_inner();
        state.rounds = None;
        if state.effects.recorder.has_cuts() {
            // Before the shard loses buckets: a record counts those in which its commands have run.
            state.store_records();
        }
        state.release_if_free()?;
        state.notify_calls();
        state.note_other_bytes();
        let is_on = state.settings.get(Setting::ChangeLog) != 0 && state.layout.is_home;
        let recorded = std::mem::take(&mut state.effects.recorder);
        let changes = state.change_position.advance(recorded, is_on, options.index, entry.stamp.seed);
        let effects = std::mem::take(&mut state.effects).into_found();
        Ok(Applied { replies, effects, panicked, changes })
    }

    /// Keys for an expire unit, about `limit` at most: they have expired, or elements of them have. A key is repeated
    /// if one mention cannot remove all these elements. As for reads, `now_ms` is never earlier than group time: this
    /// must find everything that a read hides. With sites, it finds only what has expired by the horizon, and also the
    /// shadows with tombstones to collect.
    pub fn due(&self, now_ms: u64, limit: usize) -> Vec<(u16, Bytes)> {
        self.due_in(if self.follows() { 0 } else { self.databases() }, now_ms, limit)
    }

    /// The earliest time at which [`Keyspace::due`] finds a key, unless the keyspace changes.
    pub fn next_due_ms(&self) -> Option<u64> {
        let state = &self.state;
        let first = |(slots, due): (&Slots, &Expiries)| due.starting(slots, 0, 0, |_| ());
        let keys = state.dbs.iter().zip(&state.due).filter(|_| !self.follows()).filter_map(first).min();
        // Only an entry advances the peers' part of the horizon, or the stable revision.
        let keys = keys.filter(|at_ms| *at_ms <= self.horizon_ms(u64::MAX));
        let collection = state.collectable(1).first().map(|_| 0);
        [keys, collection, first((&state.records, &state.record_index.due))].into_iter().flatten().min()
    }

    /// The same as [`Keyspace::due`] for this number of databases, even if only a source should remove their keys.
    pub fn due_in(&self, databases: u16, now_ms: u64, limit: usize) -> Vec<(u16, Bytes)> {
        let (state, now_ms) = (&self.state, now_ms.max(self.state.now_ms));
        let (horizon_ms, mut found) = (self.horizon_ms(now_ms), Vec::new());
        let keys = state.dbs.iter().zip(&state.due).zip(0..databases).map(|database| (database, horizon_ms));
        let records = (((&state.records, &state.record_index.due), RECORDS), now_ms);
        for (((slots, due), number), upto) in keys.chain([records]) {
            let left = limit.saturating_sub(found.len());
            due.due(slots, upto, left, |item| {
                let left = limit.saturating_sub(found.len()).max(1);
                let elements = if item.is_expired(upto) { 0 } else { item.expired(upto, left * EXPIRE_ELEMENTS) };
                let mentions = elements.div_ceil(EXPIRE_ELEMENTS).max(1);
                let key = Bytes::copy_from_slice(item.key());
                found.extend(std::iter::repeat_n((number, key), mentions));
            });
        }
        let shadows = state.collectable(limit.saturating_sub(found.len()));
        found.extend(shadows.into_iter().map(|(number, shadow)| (number, Bytes::copy_from_slice(shadow.key()))));
        found
    }

    /// The estimated work of applying an entry with these options. Reads in it run only if their replies are wanted. The
    /// estimate also prefetches the keys of short units, because the entry is applied next.
    pub fn work_of_entry(&self, entry: &[u8], options: ApplyOptions<'_>) -> Result<EntryWork, Corrupt> {
        self.state.work_of_entry(entry, &|origin| options.replies || options.awaited(origin).is_some())
    }

    /// The members with blocking calls.
    pub fn call_owners(&self) -> Vec<CallOwner> {
        self.state.waiters.owners().collect()
    }

    /// The members without an epoch for which the group keeps outcomes of blocking calls.
    pub fn closed_call_owners(&self) -> Vec<u128> {
        let waiters = &self.state.waiters;
        waiters.outcomes.owners().filter(|owner| waiters.epoch(*owner).is_none()).collect()
    }

    /// The highest feature level that this member supports.
    pub fn known_level(&self) -> Level {
        self.known_level
    }

    /// Number of expired keys removed since the process started.
    pub fn expired_keys(&self) -> u64 {
        self.state.expired
    }

    /// Changes when an [`Obstacle`](crate::Obstacle) may have ended.
    pub fn unlocks(&self) -> u64 {
        self.state.unlocks
    }

    /// Number of keys evicted since the process started.
    pub fn evicted_keys(&self) -> u64 {
        self.state.evicted
    }

    /// How much the merges of other sites' pages have changed [`View::stored_bytes`] since the last call.
    pub fn take_merged_bytes(&mut self) -> i64 {
        std::mem::take(&mut self.state.merged_bytes)
    }

    /// The work of the last entry's scripts. A unit of it takes about a microsecond.
    pub fn script_work(&self) -> u64 {
        self.state.script_work
    }

    /// Number of expired fields of hashes removed since the process started.
    pub fn expired_fields(&self) -> u64 {
        self.state.expired_elements
    }

    /// Flips a byte of a string without recording a change, like faulty memory, for tests of the detection. Returns
    /// false if the string does not exist or is empty.
    pub fn damage(&mut self, db: u16, key: &[u8]) -> bool {
        let place = self.state.place(key);
        if db >= self.databases() {
            return false;
        }
        let mut db = self.state.database(db);
        let Some(changed_at) = db.slots.slot(place.slot).map(|slot| slot.changed_at()) else { return false };
        let value = db.slots.get(place).and_then(|item| Some(item.as_str()?.whole().into_owned()));
        let Some(mut value) = value else { return false };
        let Some(byte) = value.first_mut() else { return false };
        *byte ^= 1;
        let damaged = db.edit(place, changed_at, |item| {
            let head = item.head();
            *item = Item::string(head, key, &value);
        });
        damaged.is_some()
    }

    /// Takes the removed data, to free it on another thread. Otherwise the next `apply` frees it. `None` if it was
    /// small enough to free at once.
    pub fn take_garbage(&mut self) -> Option<Garbage> {
        let garbage = std::mem::take(&mut self.state.garbage);
        garbage.is_heavy().then_some(garbage)
    }
}

impl Deref for Keyspace {
    type Target = View;

    fn deref(&self) -> &View {
        &self.state.view
    }
}

/// Whether a command may change keys or functions. The others publish, or manage cached scripts.
#[cold]
fn changes_data(command: &Command<Handler>) -> bool {
    command.flags() & flag::WRITE != 0
}

/// What happens to the writes of a unit that exceed the entry's budget.
#[inline]
fn on_excess(unit: &Unit<'_>) -> OnExcess {
    match unit {
        Unit::Commands(commands) if !commands.transaction && commands.admission.idempotency_key.is_none() => {
            OnExcess::Defer
        }
        // A member puts back what was popped for a client that has gone.
        Unit::Call(_, commands) if commands.admission.user.is_none() => OnExcess::Run,
        Unit::Commands(_) | Unit::Call(..) => OnExcess::Fail,
        _ => OnExcess::Run,
    }
}

/// The reply to a unit that was admitted under other users.
#[cold]
fn reject(out: &mut ReplyBuf) {
    out.bound(usize::MAX);
    out.raw(USERS_CHANGED);
}

impl KeyspaceState {
    /// Applies the group's first unit. Ignored if anything else was applied before, because keys stored under another
    /// seed could not be found.
    fn create(&mut self, databases: u16, seed: [u64; 2]) {
        if self.is_created() || self.revision > 0 {
            return;
        }
        self.revision = 1;
        self.hasher = Hasher::new(seed);
        self.dbs = vec![Slots::default(); usize::from(databases.max(1))];
        self.due = self.dbs.iter().map(|_| Expiries::default()).collect();
    }

    fn raise_level(&mut self, new: Level) {
        if self.level < level::ONLY_OWN_KEYS && new >= level::ONLY_OWN_KEYS {
            self.drop_foreign_keys();
        }
        self.level = self.level.max(new);
    }

    /// Whether the member that has sent a unit has opened a later epoch. Then it may have sent the unit again.
    fn is_stale(&self, origin: Origin) -> bool {
        origin.once.is_some_and(|(epoch, _)| self.waiters.epoch(origin.owner) != Some(epoch))
    }

    /// Runs a unit. `sender`: the member and the client that have sent it, if the log names them.
    fn run<'e>(
        &mut self,
        unit: Unit<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        (self.account.user, self.account.no_touch, self.account.has_no_memory) = (None, false, false);
        self.open_account();
        self.entry_budget.begin_unit(on_excess(&unit));
        if self.has_obstacles()
            && let Some(obstacle) = self.obstacle(&unit, args)?
        {
            obstacle.put(out);
            return Ok(());
        }
        self.run_permitted(unit, sender, args, out)
    }

    /// The same for a unit that has met no obstacle.
    fn run_permitted<'e>(
        &mut self,
        unit: Unit<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        match unit {
            Unit::Step(step) => return self.run_step(*step, sender, out).map(|()| self.begin_record()),
            Unit::Commands(commands) => {
                return match commands.admission.idempotency_key {
                    _ if !self.admit(&commands.admission, out) => Ok(()),
                    Some(key) => self.run_once(key, commands, sender, args, out),
                    None => self.run_unit(commands, sender, args, out),
                };
            }
            Unit::Users(admission, change) => {
                if let Err(error) = self.check_room_for_users(&admission, &change) {
                    out.bound(usize::MAX);
                    out.fail(&error);
                    return Ok(());
                }
                if self.restricted_user(&admission).is_err() || !self.change_users(&change)? {
                    reject(out);
                    return Ok(());
                }
            }
            Unit::Evict(chosen_at, keys) => return self.run_evict(chosen_at, keys, out),
            Unit::Call(id, commands) => return self.run_call(id, commands, args, out),
            Unit::Notify(id, call) => return self.add_notifying_call(id, &call, out),
            Unit::Expire(keys) => return self.run_expire(keys, out),
            Unit::Open { owner, epoch, keep } => self.run_open(owner, epoch, keep)?,
            Unit::Cancel { owner, numbers } => self.cancel_calls(owner, &numbers)?,
            Unit::Close { owner, epoch } => self.run_close(owner, epoch)?,
            Unit::Acknowledge { owner, revision } => self.acknowledge(owner, revision)?,
            Unit::Suspend { owner, epoch, suspended } => {
                self.suspend_calls(owner, epoch, suspended);
                self.serve_ready()?;
            }
            Unit::Link { id, version, step } => {
                // Its source has run the commands already. The link stops at the quota instead.
                self.room.ceiling = None;
                return self.run_link(id, version, step, out);
            }
            Unit::Site(step) => return self.run_site_step(*step, out),
            Unit::Ping => self.effects.recorder.ping(),
            Unit::Script(source) => self.keep_script(source),
            Unit::Subscribers(report) => {
                let is_applied = self.report_subscribers(&report);
                out.int(if is_applied { self.revision as i64 } else { -1 });
                return Ok(());
            }
            Unit::Setting(name, value) => {
                self.settings.set(name, value)?;
                self.follow_change_log(self.users_version.map_or(self.revision, |version| version - 1));
            }
            Unit::Create(databases, seed) => self.create(databases, seed),
            Unit::Level(level) => self.raise_level(level),
            Unit::Bug(bug, key) => {
                WriteCx::new(self, self.now_ms, 0).set_string(key, b"half done", Ttl::Clear, Event::NONE);
                panics::trigger(bug);
            }
        }
        out.ok();
        Ok(())
    }

    /// Begins the commands of a client. Returns false, with the reply, if its user has changed since their admission.
    #[inline]
    fn admit(&mut self, admission: &Admission<'_>, out: &mut ReplyBuf) -> bool {
        let Ok(user) = self.view.restricted_user(admission) else {
            reject(out);
            return false;
        };
        (self.account.user, self.account.no_touch) = (user.cloned(), admission.no_touch);
        self.account.has_no_memory = admission.has_no_memory;
        true
    }

    /// Runs a command and writes its reply, or writes and returns its error. See [`KeyspaceState::run_command`].
    #[inline(always)]
    fn answer(
        &mut self,
        db: u16,
        args: &[&[u8]],
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
        may_wait: bool,
    ) -> Result<Option<CmdError>, Corrupt> {
        let (mark, start) = (out.mark(), self.effects.recorder.begin_atomic());
        let done = self.run_command(db, args, known, out, may_wait);
        self.effects.recorder.end_atomic(start);
        if done.is_err() && self.level >= level::BOUNDED && !commands::is_known(args) {
            // Members that know the command have executed it, so this one must stop.
            return Err(Corrupt::Unknown { what: "command" });
        }
        let error = self.with_overflow(done, out, may_wait).err().map(|error| self.name_memory_limit(error));
        Ok(error.inspect(|error| out.replace(mark, error)))
    }

    /// Handlers and scripts know only that memory is short. Names the entry's budget if that is the tighter limit.
    #[cold]
    fn name_memory_limit(&self, error: CmdError) -> CmdError {
        let budget = &self.entry_budget;
        let unit_limit = self.settings.limit(Setting::WriteMemoryLimit) as u64;
        let has_stopped_command = error == CmdError::TOO_MUCH_MEMORY && budget.may_have_failed(unit_limit);
        // The interpreter has a limit of its own.
        let has_stopped_script = error == End::Memory.into() && (budget.has_refused || budget.is_shared());

        if has_stopped_command || has_stopped_script { NO_HEADROOM } else { error }
    }

    /// The result of a command, or an error if its reply did not fit.
    #[inline]
    fn with_overflow(&self, done: Result<(), CmdError>, out: &mut ReplyBuf, may_wait: bool) -> Result<(), CmdError> {
        match out.take_overflow() {
            Some(_) => done.and(Err(CmdError::reply_too_large(self.longest_reply(may_wait)))),
            None => done,
        }
    }

    /// Runs a command. `may_wait`: its caller needs [`KeyspaceState::wait`], so a read runs even if its reply is not
    /// needed. `known`: the place of an argument, if a prefetch has computed it.
    #[inline]
    fn run_command(
        &mut self,
        db: u16,
        args: &[&[u8]],
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
        may_wait: bool,
    ) -> Result<(), CmdError> {
        if usize::from(db) >= self.dbs.len() {
            return Err(CmdError::DB_RANGE);
        }
        let (command, at) = commands::lookup_full(args)?;
        self.run_handler(db, command, &mut Args::new(args, at), known, out, may_wait)
    }

    fn run_handler(
        &mut self,
        db: u16,
        command: &Command<Handler>,
        args: &mut Args<'_>,
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
        may_wait: bool,
    ) -> Result<(), CmdError> {
        // A script has prepared its call before it has computed the price.
        if self.rounds.is_some() && !self.account.in_script {
            self.prepare_command(db, command, args.all());
        }

        match command.handler {
            Handler::Write(run) | Handler::Publish(run) => {
                // The unit's account covers the reply, except in a group of earlier builds.
                out.bound(2 * reply::LARGEST);
                let is_exempt = || self.in_link || self.puts_back && self.sites.is_some();
                if let Some(refusal) = self.read_only().filter(|_| !is_exempt() && changes_data(command)) {
                    return Err(refusal);
                }
                self.changed = false;
                let flags = command.meta.flags;
                let size = self.room.ceiling.is_some().then(|| self.begin_write(db, flags, args.all()));
                let done = if self.records_cells() {
                    self.write_with_sites(db, &command.meta, run, args, out)
                } else {
                    let known = known.or_else(|| Some(self.place(commands::only_key(command, args.all())?)));
                    let cx = &mut WriteCx::new(self, self.now_ms, db).knowing(known);
                    match cx.is_recording() {
                        true => commands::record::run(cx, &command.meta, run, args, out),
                        false => run(cx, args, out),
                    }
                };
                self.writes += u64::from(self.changed);
                match size {
                    Some(size) => self.end_write((db, size), flags, done),
                    None => done,
                }
            }
            Handler::Read(run) => {
                let seed = self.rng.next_u64();
                if let Some(client) = self.effects.reader() {
                    let keys = keys_of(&command.meta, args.all()).unwrap_or_default();
                    keys.iter().for_each(|(at, _)| self.effects.read(client, db, args.all()[*at]));
                }
                let wait = RefCell::new(None);
                let touches = !self.account.no_touch && command.meta.flags & flag::NO_TOUCH == 0;
                let cx = ReadCx::new(self, self.now_ms, seed, db).of_client(self.account.user.as_deref(), touches);
                let cx = cx.waiting(&wait).called_by_script(self.account.in_script).knowing(known);
                // Without replies, a read only draws its seed and counts as a use of its keys.
                if out.is_muted() && !may_wait {
                    if touches && self.settings.ranks_by_use() {
                        let keys = keys_of(&command.meta, args.all()).unwrap_or_default();
                        keys.iter().for_each(|(at, _)| _ = cx.get(args.all()[*at]));
                    }
                    return Ok(());
                }

                // A script's reads run on all members, so what only this member has used must not limit them.
                let is_for_client = !self.account.in_script;
                let start = out.written();
                let allowed = if is_for_client { self.entry_budget.bound_for_read(start) } else { usize::MAX };
                let longest = self.longest_reply(may_wait);
                out.bound(longest.min(allowed));
                let done = panics::read(run, &cx, args, out);
                out.bound(longest);
                if may_wait {
                    self.wait = wait.into_inner();
                }

                if allowed < longest && out.take_overflow().is_some() {
                    return done.and(Err(CmdError::NO_MEMORY_FOR_REPLY));
                }
                if is_for_client {
                    self.entry_budget.note_read(out.written().saturating_sub(start));
                }
                done
            }
            Handler::Script(script) => self.run_script(script, db, args, known, out),
            Handler::Container => Err(CmdError::SYNTAX),
        }
    }

    /// Maximum size of a unit's replies if it contains reads. One limit applies to all blocking calls of an entry, because
    /// a single write can serve any number of them.
    fn longest_reply(&self, of_call: bool) -> usize {
        /// Room for everything around the longest value.
        const HEAD: usize = 1024;
        let longest = self.settings.limit(Setting::WriteMemoryLimit).saturating_add(HEAD).min(reply::LARGEST);
        if of_call { longest.saturating_sub(self.effects.call_bytes()) } else { longest }
    }

    fn run_expire(&mut self, mut keys: KeyList<'_>, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        self.revision += 1;
        let (mut removed, now_ms) = (0, self.horizon_ms(self.now_ms));
        while let Some((db, key)) = keys.next_key()? {
            if db == RECORDS {
                self.live_record(key);
            }
            if is_shadow(db) {
                self.collect(db - SHADOWS, key);
            }
            if db >= self.databases() {
                continue;
            }
            self.prepare_key(db, key);
            let place = self.place(key);
            let Some(item) = self.dbs[usize::from(db)].get(place).filter(|item| item.due_at() <= now_ms) else {
                continue;
            };
            if self.locks.cover(place.slot) {
                continue;
            }
            if item.is_expired(now_ms) {
                removed += i64::from(self.remove_expired(db, place));
            } else {
                self.remove_expired_elements(db, place, now_ms, EXPIRE_ELEMENTS);
            }
        }
        out.int(removed);
        self.serve_ready()
    }
}
