//! The interface of read handlers to the keyspace.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell, RefCell};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate_lua::cache::{CodeCache, Scope};

use super::Probe;
use crate::base::buckets::{BUCKET_SLOTS, Obstacle};
use crate::base::colocation::Colocation;
use crate::base::error::CmdError;
use crate::base::hasher::{Hasher, Rng, SLOTS};
#[cfg(madsim)]
use crate::base::mutants::{self, Mutant};
use crate::base::read_keys::ReadKeys;
use crate::base::reply::{Grant, Mark, ReplyBuf};
use crate::base::settings::Settings;
use crate::effects::ScriptCalls;
use crate::item::Item;
use crate::state::blocking::waiters::Wait;
use crate::state::db::{Place, Slots};
use crate::state::flash::scan::scan;
use crate::state::users::StoredUser;
use crate::state::uses::KeyUse;
use crate::state::view::View;
use crate::types::string::Str;
use crate::types::traits::GroupState;
use crate::types::value::Variant;

/// Lets the member stop the script that a sequence of reads runs: from another thread, or for lack of memory.
#[derive(Debug, Default)]
pub struct ScriptSwitch {
    is_running: AtomicBool,
    is_stopped: AtomicBool,
    pub(crate) room: Option<Grant>,
}

// Earlier releases had these traits. A panic leaves the grant's figures consistent, because a guard owns them.
impl UnwindSafe for ScriptSwitch {}
impl RefUnwindSafe for ScriptSwitch {}

impl ScriptSwitch {
    /// A switch whose scripts ask before they take more than a few megabytes. `room` gets the total that the running
    /// script is about to hold, and 0 at its end. It must allow any decrease.
    #[doc(hidden)]
    pub fn with_room(room: Grant) -> Self {
        Self { room: Some(room), ..Self::default() }
    }

    /// Stops the script. Returns whether one is running.
    pub fn stop(&self) -> bool {
        let is_running = self.is_running.load(Ordering::SeqCst);
        self.is_stopped.store(is_running, Ordering::SeqCst);
        is_running
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    pub(crate) fn set_running(&self, is_running: bool) {
        self.is_running.store(is_running, Ordering::SeqCst);
    }
}

/// The time at which reads see the keyspace, and counts of the keys that they looked up.
#[derive(Debug)]
pub struct Moment {
    /// Milliseconds since 1970.
    pub now_ms: u64,
    /// Seed of the random choices.
    pub seed: u64,
    pub(crate) switch: Option<Arc<ScriptSwitch>>,
    code: Option<Arc<CodeCache>>,
    hits: Cell<u64>,
    misses: Cell<u64>,
    hidden: Cell<u64>,
    steps: Cell<u64>,
    /// The missing keys that were read, if the caller collects them.
    missed: Option<RefCell<Vec<(u16, Bytes)>>>,
    scripts: RefCell<Vec<ScriptCalls>>,
    is_monitored: bool,
    /// The user of the reads, if that has restrictions.
    pub(crate) user: OnceCell<Arc<StoredUser>>,
    /// CLIENT NO-TOUCH.
    pub(crate) no_touch: Cell<bool>,
    uses: RefCell<Vec<KeyUse>>,
    /// The first obstacle that the reads have met. Then their replies are wrong.
    pub(crate) obstacle: Cell<Option<Obstacle>>,
    /// Set if the reads are one shard's part of a read across shards.
    pub(crate) probe: Cell<Option<Probe>>,
    /// Set while a unit runs that asks for the keys that it reads.
    pub(crate) read_keys: RefCell<Option<Box<ReadKeys>>>,
}

impl Moment {
    /// All counts begin at 0.
    pub fn new(now_ms: u64, seed: u64) -> Self {
        let [hits, misses, hidden, steps] = [const { Cell::new(0) }; 4];
        let (switch, missed, scripts) = (None, None, RefCell::default());
        let (user, no_touch, uses, obstacle, probe) = Default::default();
        Self {
            now_ms,
            seed,
            switch,
            code: None,
            hits,
            misses,
            hidden,
            steps,
            missed,
            scripts,
            is_monitored: false,
            user,
            no_touch,
            uses,
            obstacle,
            probe,
            read_keys: RefCell::default(),
        }
    }

    /// Adds a switch that stops scripts.
    #[must_use]
    pub fn with_switch(self, switch: Arc<ScriptSwitch>) -> Self {
        Self { switch: Some(switch), ..self }
    }

    /// Keeps compiled scripts in this cache, instead of the thread's.
    #[must_use]
    pub fn with_code(self, cache: Arc<CodeCache>) -> Self {
        Self { code: Some(cache), ..self }
    }

    pub(crate) fn enter_code_cache(&self) -> Option<Scope> {
        self.code.as_ref().map(CodeCache::enter)
    }

    /// Also collects the missing keys that are read.
    #[must_use]
    pub fn with_misses(self) -> Self {
        Self { missed: Some(RefCell::default()), ..self }
    }

    /// Also collects the commands that scripts call.
    #[must_use]
    pub fn with_monitor(self) -> Self {
        Self { is_monitored: true, ..self }
    }

    pub(crate) fn begin_script(&self) -> ScriptCalls {
        ScriptCalls::new(true, self.is_monitored)
    }

    pub(crate) fn end_script(&self, mut calls: ScriptCalls) {
        if !calls.is_empty() {
            calls.finish();
            self.scripts.borrow_mut().push(calls);
        }
    }

    /// Takes the statistics about commands that scripts have called.
    pub fn take_scripts(&self) -> Vec<ScriptCalls> {
        self.scripts.take()
    }

    /// Takes the reads that other members should know of ([`View::merge_use`]).
    pub fn take_uses(&self) -> Vec<KeyUse> {
        self.uses.take()
    }

    /// Takes the keys that were missed, each with its database, if they are collected.
    pub fn take_missed(&self) -> Vec<(u16, Bytes)> {
        self.missed.as_ref().map(RefCell::take).unwrap_or_default()
    }

    /// Call this after reads that began at `mark`. If they have met an obstacle, replaces their replies with it.
    #[inline]
    pub fn is_obstructed(&self, mark: Mark, out: &mut ReplyBuf) -> bool {
        let Some(obstacle) = self.obstacle.take() else { return false };
        self.reset([0; 3]);
        out.truncate(mark);
        obstacle.put(out);
        true
    }

    /// The obstacle that a look at keys has met, if any.
    pub fn obstacle(&self) -> Option<Obstacle> {
        self.obstacle.get()
    }

    /// The number of look-ups that found a key.
    pub fn hits(&self) -> u64 {
        self.hits.get()
    }

    /// The number of look-ups that found no key.
    pub fn misses(&self) -> u64 {
        self.misses.get()
    }

    /// The number of keys and fields that the reads skipped because they expired after the last entry's time. The clock
    /// of another leader may be behind and show them again, so the reply must wait until the group's time has passed
    /// this moment.
    pub fn hidden(&self) -> u64 {
        self.hidden.get()
    }

    /// The estimated steps of work of these reads ([`crate::work`]).
    pub fn steps(&self) -> u64 {
        self.steps.get()
    }

    pub(crate) fn add_steps(&self, steps: u64) {
        self.steps.set(self.steps.get().saturating_add(steps));
    }

    /// The counts so far, for [`Moment::reset`].
    pub(crate) fn counts(&self) -> [u64; 3] {
        [self.hits.get(), self.misses.get(), self.hidden.get()]
    }

    /// Restores earlier counts.
    pub(crate) fn reset(&self, [hits, misses, hidden]: [u64; 3]) {
        self.hits.set(hits);
        self.misses.set(misses);
        self.hidden.set(hidden);
        if let Some(missed) = &self.missed {
            missed.borrow_mut().truncate(misses as usize);
        }
    }

    fn count(&self, db: u16, key: &[u8], found: bool) {
        let counter = if found { &self.hits } else { &self.misses };
        counter.set(counter.get() + 1);
        if let Some(missed) = self.missed.as_ref().filter(|_| !found) {
            missed.borrow_mut().push((db, Bytes::copy_from_slice(key)));
        }
    }
}

/// The keyspace or a view of it, read-only.
#[derive(Clone, Copy)]
pub struct ReadCx<'a> {
    pub(super) view: &'a View,
    pub(super) moment: Option<&'a Moment>,
    /// Receives the registration of a blocking command that has found no element.
    waits: Option<&'a RefCell<Option<Wait>>>,
    now_ms: u64,
    seed: u64,
    db: u16,
    in_script: bool,
    user: Option<&'a StoredUser>,
    /// Whether a look-up counts as a use of the key.
    touches: bool,
    /// The place of the command's first key, if the caller has it.
    known: Option<Place<'a>>,
}

impl<'a> ReadCx<'a> {
    pub(crate) fn new(view: &'a View, now_ms: u64, seed: u64, db: u16) -> Self {
        Self {
            view,
            moment: None,
            waits: None,
            now_ms,
            seed,
            db,
            in_script: false,
            user: None,
            touches: false,
            known: None,
        }
    }

    pub(crate) fn at(view: &'a View, moment: &'a Moment, seed: u64, db: u16) -> Self {
        Self { moment: Some(moment), ..Self::new(view, moment.now_ms.max(view.now_ms), seed, db) }
    }

    /// Like [`ReadCx::new`], for a client. `user`: if it has restrictions.
    pub(crate) fn of_client(self, user: Option<&'a StoredUser>, touches: bool) -> Self {
        Self { user, touches, ..self }
    }

    /// The client's user, if it has restrictions.
    pub(crate) fn user(&self) -> Option<&'a StoredUser> {
        self.user
    }

    /// The moment of a read outside the log.
    #[inline]
    pub(crate) fn moment(&self) -> Option<&'a Moment> {
        self.moment
    }

    /// The same keys at the same time, for look-ups that count neither in statistics nor as uses.
    pub(crate) fn uncounted(&self) -> Self {
        Self { moment: None, touches: false, ..*self }
    }

    /// Whether the reply may depend on this member. Inside a log entry it must not, because the reply can become part
    /// of the state.
    pub(crate) fn is_local(&self) -> bool {
        self.moment.is_some()
    }

    /// Like [`ReadCx::new`], with the place of a key that the command uses.
    pub(crate) fn knowing(self, known: Option<Place<'a>>) -> Self {
        Self { known, ..self }
    }

    /// Like [`ReadCx::new`], for a command that may wait.
    pub(crate) fn waiting(self, waits: &'a RefCell<Option<Wait>>) -> Self {
        Self { waits: Some(waits), ..self }
    }

    /// Like [`ReadCx::new`], for a command that a script calls, or not.
    pub(crate) fn called_by_script(self, in_script: bool) -> Self {
        Self { in_script, ..self }
    }

    /// Whether a script calls the command.
    pub(crate) fn in_script(&self) -> bool {
        self.in_script
    }

    /// Like [`WriteCx::wait`](super::WriteCx::wait). Call it even if `out.is_muted()`.
    pub fn wait(&self, wait: Wait) {
        if let Some(waits) = self.waits {
            waits.replace(Some(wait));
        }
    }

    /// The time of the read, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The command's database.
    pub fn db(&self) -> u16 {
        self.db
    }

    /// The number of databases.
    pub fn databases(&self) -> u16 {
        self.view.dbs.len() as u16
    }

    /// Returns a context for another database.
    pub fn in_db(&self, db: u16) -> Self {
        Self { db, ..*self }
    }

    /// Random numbers for this command. Each call returns the same sequence.
    pub fn rng(&self) -> Rng {
        Rng::new(self.seed)
    }

    /// The hash that orders the elements of large collections.
    pub(crate) fn hasher(&self) -> &'a Hasher {
        &self.view.hasher
    }

    /// The tenant's colocation rules.
    pub(crate) fn colocation(&self) -> &'a Colocation {
        &self.view.colocation
    }

    /// The replicated settings.
    pub fn settings(&self) -> &'a Settings {
        &self.view.settings
    }

    /// The part of the group's state that determines the encoding of a value.
    pub(crate) fn group(&self) -> GroupState<'a> {
        let View { settings, level, hasher, revision, .. } = self.view;
        GroupState { settings, level: *level, hasher: *hasher, revision: *revision }
    }

    fn slots(&self) -> &'a Slots {
        &self.view.dbs[usize::from(self.db)]
    }

    /// Whether a read may show the item. Invariant: every item that leaves this context has passed this check, so no
    /// read can omit an expired key without counting it in [`Moment::hidden`].
    fn shows(&self, item: &Item) -> bool {
        let expired = item.is_expired(self.now_ms);
        if expired && !item.is_expired(self.view.now_ms) {
            self.hide(|_| true);
        }
        !expired
    }

    /// Records that a read omits something that has expired, unless only a source can remove it. See
    /// [`Moment::hidden`].
    ///
    /// The removal may have to wait for the horizon of sites, or for the end of CLIENT PAUSE. An entry then helps only
    /// if it advances the group's time past the expiry. `was_live` returns whether the omitted data was still live at
    /// the time of the last entry.
    pub(crate) fn hide(&self, was_live: impl FnOnce(u64) -> bool) {
        let removes_at_once = self.view.sites.is_none() && self.view.settings.pause().is_none();
        let needs_entry = !self.view.follows() && (removes_at_once || was_live(self.view.now_ms));
        if let Some(moment) = self.moment.filter(|_| needs_entry) {
            moment.hidden.set(moment.hidden.get() + 1);
        }
    }

    /// Records that a read omits the expired elements of an item, if it has any.
    pub(crate) fn hide_elements(&self, item: &Item) {
        if item.due_at() <= self.now_ms {
            self.hide(|then_ms| item.expired(then_ms, usize::MAX) < item.expired(self.now_ms, usize::MAX));
        }
    }

    /// Invariant: each look at a slot passes here or [`ReadCx::enter_all`], so no read outside the log can miss an
    /// obstacle.
    #[inline]
    fn enter(&self, slot: u16, item: Option<&Item>) {
        if let Some(moment) = self.moment.filter(|moment| self.view.has_obstacles() || moment.probe.get().is_some()) {
            moment.obstacle.update(|first| first.or_else(|| self.view.obstacle_at(slot)));
            #[cfg(madsim)]
            if mutants::on(Mutant::ReadsIgnoreLocks) {
                moment.obstacle.update(|first| first.filter(|obstacle| *obstacle != Obstacle::Locked));
            }
            moment.probe.update(|probe| {
                let (probe, slots) = (probe?, self.slots());
                let changed_at = slots.slot(slot).map_or(0, |keys| keys.changed_at()).max(slots.floor_of(slot));
                let due_ms = item.filter(|item| !item.is_expired(self.now_ms)).map_or(u64::MAX, Item::due_at);
                Some(Probe { changed_at: probe.changed_at.max(changed_at), due_ms: probe.due_ms.min(due_ms), ..probe })
            });
        }
    }

    /// Call this before a look at the whole database. Under a probe, the look ignores locks, because a busy shard
    /// always has some. The member then takes care of them: it reads a view that it has checked, or at least waits for
    /// the locks that exist when the read arrives ([`SlotClaim::is_listing`](crate::SlotClaim::is_listing)).
    pub(crate) fn enter_all(&self) {
        if let Some(moment) = self.moment.filter(|moment| self.view.has_obstacles() && moment.probe.get().is_none()) {
            moment.obstacle.update(|first| first.or_else(|| self.view.obstacle_to_all()));
        }
    }

    /// The revision that clients see for an item. `None` if it is not known yet ([`View::is_changed_copy`]).
    pub(crate) fn revision_of(&self, item: &Item) -> Option<u64> {
        (!self.view.is_changed_copy(item)).then(|| self.view.shown_revision(self.db, item))
    }

    /// The item of a key, without counting a hit or a miss.
    pub(crate) fn peek(&self, key: &[u8]) -> Option<&'a Item> {
        let place = self.view.place(key);
        let item = self.slots().get(place);
        self.enter(place.slot, item);
        item.filter(|item| self.shows(item))
    }

    /// The item of a key. An expired key always counts as hidden: as in Redis, an access removes it.
    pub fn get(&self, key: &[u8]) -> Option<&'a Item> {
        let place = self.view.place_unless(self.known, key);
        self.access(place, self.slots().get(place))
    }

    /// Counts a look-up that has found this item. Returns it unless it has expired.
    #[inline(always)]
    fn access<'i>(&self, place: Place<'_>, item: Option<&'i Item>) -> Option<&'i Item> {
        self.enter(place.slot, item);
        let expired = item.is_some_and(|item| item.is_expired(self.now_ms));
        if expired {
            self.hide(|then_ms| item.is_some_and(|item| !item.is_expired(then_ms)));
        }
        let item = item.filter(|_| !expired);
        let touched = item.filter(|_| self.touches);
        let read = touched.and_then(|item| self.view.touch(self.db, place, item, self.now_ms, self.seed));
        if let Some(moment) = self.moment {
            moment.count(self.db, place.key, item.is_some());
            read.inspect(|read| moment.uses.borrow_mut().push(*read));
        }
        item
    }

    /// Whether a key exists. A command can name very many, so it caches those on flash only to count their use.
    pub fn exists(&self, key: &[u8]) -> bool {
        if self.touches || !self.slots().has_unloaded() {
            return self.get(key).is_some();
        }
        let place = self.view.place(key);
        self.access(place, self.slots().peek(place).as_deref()).is_some()
    }

    /// A string. Returns an error if the key holds another type.
    pub fn string(&self, key: &[u8]) -> Result<Option<Str<'a>>, CmdError> {
        self.get(key).map(|item| item.as_str().ok_or(CmdError::WRONG_TYPE)?.readable()).transpose()
    }

    /// A collection. Returns an error if the key holds another type.
    pub(crate) fn collection<T: Variant>(&self, key: &[u8]) -> Result<Option<T::Ref<'a>>, CmdError> {
        self.get(key).map(|item| T::from_ref(item.value()).ok_or(CmdError::WRONG_TYPE)).transpose()
    }

    /// The number of keys in the database, including expired ones that were not removed yet.
    pub fn len(&self) -> u64 {
        self.slots().len()
    }

    /// The number of keys in one slot, including expired ones that were not removed yet.
    pub(crate) fn len_of_slot(&self, slot: u16) -> usize {
        self.slots().slot(slot).map_or(0, |keys| keys.len())
    }

    /// Whether the database has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The n-th item (below [`ReadCx::len`]) in the group's order; `None` if it has expired.
    pub fn nth(&self, n: u64) -> Option<&'a Item> {
        self.enter_all();
        self.slots().nth(n)?.1.item().filter(|item| self.shows(item))
    }

    /// All items that have not expired, in the group's order. Items on flash are returned as copies.
    pub fn items(&self) -> impl Iterator<Item = Cow<'a, Item>> + use<'a> {
        self.enter_all();
        let cx = *self;
        self.slots().scan().filter(move |item| cx.shows(item))
    }

    /// Like [`Self::items`], for one slot.
    pub fn items_of_slot(&self, slot: u16) -> impl Iterator<Item = Cow<'a, Item>> + use<'a> {
        let cx = *self;
        self.enter(slot, None);
        let keys = self.slots().slot(slot).map(|slot| slot.iter());
        scan(keys.into_iter().flatten()).map(|(_, item)| item).filter(move |item| cx.shows(item))
    }

    /// Passes about `count` items from `cursor` on to `each`, and returns the next cursor, 0 at the end. A scan finds
    /// every key that exists from its beginning to its end.
    pub(crate) fn scan_page(&self, cursor: u64, count: usize, mut each: impl FnMut(Cow<'a, Item>)) -> u64 {
        let Some(slot) = u16::try_from(cursor >> 32).ok().filter(|slot| usize::from(*slot) < SLOTS) else { return 0 };
        self.enter(slot, None);
        if !self.view.layout.is_sharded() {
            // A lock can outlast the merge of the last two shards.
            self.enter_all();
        }

        // Another shard continues at the first bucket that this one does not own.
        let bucket = u32::from(slot / BUCKET_SLOTS);
        let end = (bucket + (self.view.layout.buckets >> bucket).trailing_ones()) as usize * usize::from(BUCKET_SLOTS);

        // Other shards may have run their part of the transaction that has locked a slot. So outside the log, a page
        // ends before such a slot, unless a probe can report it. A lock on the first slot is an obstacle.
        let locked = self.moment.and(self.view.locks.first_slot_from(slot + 1)).map(usize::from);
        let locked = locked.filter(|locked| *locked < end);
        let probe = self.moment.map(|moment| &moment.probe).filter(|probe| probe.get().is_some());
        let end = locked.filter(|_| probe.is_none()).unwrap_or(end);

        let next = self.slots().scan_before(end, cursor, count, |item| {
            if self.shows(&item) {
                each(item);
            }
        });

        let has_entered = |locked: usize| next == 0 || next > (locked as u64) << 32;
        if let Some(probe) = probe.filter(|_| locked.is_some_and(has_entered)) {
            probe.update(|probe| Some(Probe { changed_at: Probe::LOCKED, ..probe? }));
        }
        next
    }
}
