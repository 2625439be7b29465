//! The interface of command handlers to the keyspace, at one moment of group time.
//!
//! A handler never sees a session, a clock or a socket, nor an expired key: reads skip such keys, and writes remove
//! them.

mod definitions;
mod event_rules;
pub(crate) mod memory;
mod probe;
mod read;
pub(crate) mod read_replies;
mod scripts;
mod touches;

pub(crate) use self::probe::PROBE;
pub use self::probe::Probe;
pub use self::read::{Moment, ReadCx, ScriptSwitch};
pub(crate) use self::touches::{NOT_FOR_SITES, TOO_LARGE_FOR_SITES};
use crate::base::dialect::Dialect;
use crate::base::error::CmdError;
use crate::base::eviction::Frequency;
use crate::base::hasher::Rng;
use crate::base::level;
use crate::base::settings::Settings;
use crate::chunking::Elements;
use crate::effects::Event;
use crate::item::{Head, Item, NEVER};
pub use crate::state::blocking::waiters::Wait;
use crate::state::db::{Database, Place};
use crate::state::keyspace_state::KeyspaceState;
pub(crate) use crate::state::sites::touches::Touch;
use crate::state::users::StoredUser;
use crate::trie::{FreeInSteps, Keyed};
use crate::types::string::{LONG, RAW, Str, StringValue, TEXT};
use crate::types::traits::{GroupState, ValueType};
use crate::types::value::{Value, Variant};

/// The expiry of a key whose value is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not expire.
    Clear,
    /// The expiry stays as it was.
    Keep,
    /// The key expires at this time, in milliseconds since 1970.
    At(u64),
}

impl Ttl {
    /// The new expiry; `before` is the old one.
    fn end(self, before: u64) -> u64 {
        match self {
            Ttl::Clear => NEVER,
            Ttl::Keep => before,
            Ttl::At(at) => at,
        }
    }
}

const DELETED: Event = Event::generic("del");

/// The state of a key before a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Before {
    Missing,
    Expired,
    Live,
    /// Live, with a value of this class that the change replaces.
    Overwritten(u16),
}

/// The keyspace, for a command that may change it.
///
/// Each change reports its effects ([`crate::effects`]). Methods that serve several commands take the [`Event`] that
/// Redis announces for the command.
pub struct WriteCx<'a> {
    state: &'a mut KeyspaceState,
    now_ms: u64,
    /// See [`WriteCx::cutoff_ms`].
    cutoff_ms: u64,
    db: u16,
    /// The revision of this command: every key that it changes gets it.
    revision: u64,
    /// The place of the command's first key, which most handlers need several times.
    known: Option<Place<'a>>,
}

impl<'a> WriteCx<'a> {
    pub(crate) fn new(state: &'a mut KeyspaceState, now_ms: u64, db: u16) -> Self {
        state.revision += 1;
        let (revision, cutoff_ms) = (state.revision, if state.in_link { 0 } else { now_ms });
        Self { state, now_ms, cutoff_ms, db, revision, known: None }
    }

    /// Like [`WriteCx::new`], with the place of a key that the command uses.
    pub(crate) fn knowing(self, known: Option<Place<'a>>) -> Self {
        Self { known, ..self }
    }

    /// Returns a context for another database.
    pub fn in_db(&mut self, db: u16) -> WriteCx<'_> {
        let Self { now_ms, cutoff_ms, revision, known, .. } = *self;
        WriteCx { state: self.state, now_ms, cutoff_ms, db, revision, known }
    }

    /// Returns a context for which nothing has expired.
    pub(crate) fn with_expired(&mut self) -> WriteCx<'_> {
        WriteCx { cutoff_ms: 0, ..self.in_db(self.db) }
    }

    /// The group's time, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Keys and fields that expire up to this time are gone. It is the group's time, except for the commands of a link:
    /// its source may have renewed a key with a command that is still on its way.
    pub(crate) fn cutoff_ms(&self) -> u64 {
        self.cutoff_ms
    }

    /// Whether the command comes from the source of a link.
    pub(crate) fn in_link(&self) -> bool {
        self.state.in_link
    }

    /// How the source of a link has run the command. `None` for a client's command, and below [`level::DIALECTS`].
    pub(crate) fn dialect(&self) -> Option<Dialect> {
        self.state.dialect.filter(|_| self.state.level >= level::DIALECTS)
    }

    /// Whether the change log is on.
    pub(crate) fn is_recording(&self) -> bool {
        self.state.effects.recorder.is_on()
    }

    /// Adds a command to the change log, in place of the running one.
    pub(crate) fn record(&mut self, args: &[&[u8]]) {
        self.state.effects.recorder.replacement(self.db, args);
    }

    /// Removes the key if it has expired, and otherwise its expired elements.
    pub(crate) fn drop_due(&mut self, key: &[u8]) {
        let place = self.place(key);
        match self.due(key).map(|item| item.is_expired(self.cutoff_ms)) {
            Some(true) => _ = self.state.remove_expired(self.db, place),
            Some(false) => self.state.remove_expired_elements(self.db, place, self.now_ms, usize::MAX),
            None => {}
        }
    }

    /// Removes a key, and reports that it has expired.
    pub(crate) fn remove_as_expired(&mut self, key: &[u8]) {
        self.state.remove_expired(self.db, self.place(key));
    }

    /// Whether the command has changed something, and has not recorded anything in its place.
    pub(crate) fn is_unrecorded(&mut self) -> bool {
        !self.state.effects.recorder.take_replaced() && self.state.changed
    }

    /// The command's database.
    pub fn db(&self) -> u16 {
        self.db
    }

    /// The number of databases.
    pub fn databases(&self) -> u16 {
        self.state.dbs.len() as u16
    }

    /// The number of [marks of watched keys](crate::state::watch_marks), which a swap of databases visits.
    pub(crate) fn watch_marks(&self) -> usize {
        self.state.watch_marks()
    }

    /// Whether a script calls the command.
    pub(crate) fn in_script(&self) -> bool {
        self.state.account.in_script
    }

    /// The client's user, if it has restrictions.
    pub(crate) fn user(&self) -> Option<&StoredUser> {
        self.state.account.user.as_deref()
    }

    /// The random numbers of this entry: the same on all members.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.state.rng
    }

    /// The replicated settings.
    pub fn settings(&self) -> &Settings {
        &self.state.settings
    }

    /// The replicated settings and the revision that a value needs when it changes.
    pub(crate) fn group(&self) -> GroupState<'_> {
        GroupState {
            settings: &self.state.settings,
            level: self.state.level,
            hasher: self.state.hasher,
            revision: self.revision,
        }
    }

    fn database(&mut self) -> Database<'_> {
        self.state.database(self.db)
    }

    #[inline]
    fn place<'k>(&self, key: &'k [u8]) -> Place<'k> {
        self.state.place_unless(self.known, key)
    }

    /// Like [`Database::upsert`], and frees the replaced item.
    fn upsert(&mut self, place: Place<'_>, event: Event, edit: impl FnOnce(Option<&mut Item>) -> Option<Item>) {
        let revision = self.revision;
        let before = self.state.is_observed().then(|| self.before(place, event));
        let old = self.database().upsert(place, revision, edit);
        self.state.changed = true;
        self.state.garbage.item(old);
        if let Some(before) = before {
            self.report(place, before, event);
        }
        self.state.waiters.signal(self.db, place.key);
    }

    fn remove_at(&mut self, place: Place<'_>) -> Option<Item> {
        let revision = self.revision;
        self.database().remove(place, revision)
    }

    #[cold]
    fn before(&mut self, place: Place<'_>, event: Event) -> Before {
        match self.state.dbs[usize::from(self.db)].get(place) {
            None => Before::Missing,
            Some(item) if item.is_expired(self.cutoff_ms) => {
                self.state.capture_replaced_expiry(self.db, place);
                Before::Expired
            }
            Some(item) if event.overwrites() => Before::Overwritten(item.event_class()),
            Some(_) => Before::Live,
        }
    }

    /// Reports a change of a key that exists now.
    #[cold]
    fn report(&mut self, place: Place<'_>, before: Before, event: Event) {
        if let Before::Overwritten(old) = before {
            self.notify_overwritten(place.key, Some(old));
        }
        if before == Before::Expired {
            self.state.effects.expired(self.db, place.key);
        }
        if matches!(before, Before::Missing | Before::Expired) {
            self.notify(place.key, Event::CREATED);
        }
        self.state.effects.changed(self.db, place.key);
        self.notify(place.key, event);
    }

    /// Reports an event that no change reports by itself.
    pub fn notify(&mut self, key: &[u8], event: Event) {
        self.state.announce(self.db, key, event);
    }

    /// The class of a key's value, for [`WriteCx::notify_overwritten`]. `None` if nobody listens.
    pub(crate) fn class_before(&self, key: &[u8]) -> Option<u16> {
        self.state.effects.any_wanted().then(|| self.get(key))?.map(Item::event_class)
    }

    /// Reports that the key's value has replaced one of the class `old`, if there was one.
    pub(crate) fn notify_overwritten(&mut self, key: &[u8], old: Option<u16>) {
        if let Some(old) = old
            && let Some(new) = self.get(key).map(Item::event_class)
        {
            self.state.effects.overwritten(self.db, key, old, new);
        }
    }

    /// Publishes a message once the entry is applied: every member delivers it to its own subscribers. Returns the
    /// number of receivers that the members have reported, or 1 in a group of builds that report none.
    pub fn publish(&mut self, sharded: bool, channel: &[u8], payload: &[u8]) -> u64 {
        self.state.effects.message(sharded, channel, payload);
        if self.state.level >= level::COUNTED_RECEIVERS { self.state.receivers(sharded, channel) } else { 1 }
    }

    /// Registers a blocking command that has found no element. Write the reply for MULTI, where no command waits, to
    /// `out` as well. The caller discards that reply if the client can wait, and runs the command again when one of its
    /// keys is ready.
    pub fn wait(&mut self, wait: Wait) {
        self.state.wait = Some(wait);
    }

    /// Removes the key if it has expired.
    fn drop_expired(&mut self, place: Place<'_>) {
        let cutoff_ms = self.cutoff_ms;
        if self.database().slots.get(place).is_some_and(|item| item.is_expired(cutoff_ms)) {
            self.state.remove_expired(self.db, place);
        }
    }

    /// The item of a key.
    pub fn get(&self, key: &[u8]) -> Option<&Item> {
        self.get_at(self.place(key))
    }

    fn get_at(&self, place: Place<'_>) -> Option<&Item> {
        let item = self.state.dbs[usize::from(self.db)].get(place)?;
        (!item.is_expired(self.cutoff_ms)).then_some(item)
    }

    /// Whether a key exists.
    pub fn exists(&self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }

    /// A string. Returns an error if the key holds another type.
    pub fn string(&self, key: &[u8]) -> Result<Option<Str<'_>>, CmdError> {
        let string = self.get(key).map(|item| item.as_str().ok_or(CmdError::WRONG_TYPE)).transpose()?;
        if self.is_bounded() { string.map(Str::readable).transpose() } else { Ok(string) }
    }

    /// A collection, read-only. Returns an error if the key holds another type.
    pub(crate) fn collection<T: Variant>(&self, key: &[u8]) -> Result<Option<T::Ref<'_>>, CmdError> {
        self.get(key).map(|item| T::from_ref(item.value()).ok_or(CmdError::WRONG_TYPE)).transpose()
    }

    /// Sets a string and overwrites any previous value.
    pub fn set_string(&mut self, key: &[u8], value: &[u8], ttl: Ttl, event: Event) {
        self.set_string_as(key, value, ttl, 0, event);
    }

    /// Like [`WriteCx::set_string`], for a result of INCRBYFLOAT: OBJECT ENCODING never returns `int` for it.
    pub(crate) fn set_text(&mut self, key: &[u8], value: &[u8], ttl: Ttl, event: Event) {
        self.set_string_as(key, value, ttl, TEXT, event);
    }

    fn set_string_as(&mut self, key: &[u8], value: &[u8], ttl: Ttl, flags: u32, event: Event) {
        let place = self.place(key);
        if self.keeps_expired() {
            self.drop_expired(place);
        }
        let (revision, now_ms, cutoff_ms) = (self.revision, self.now_ms, self.cutoff_ms);
        let mut expired = 0;
        self.upsert(place, event, |found| {
            let old = found.as_ref().filter(|item| !item.is_expired(cutoff_ms));
            expired = u64::from(found.is_some() && old.is_none());
            let expire_at = ttl.end(old.and_then(|item| item.expire_at()).unwrap_or(NEVER));
            let head = Head::new(key, revision, expire_at, flags, now_ms);
            let in_place = found.is_some_and(|item| item.set_in_place(head, value));
            (!in_place).then(|| Item::string(head, key, value))
        });
        self.state.expired += expired;
        self.note_replaced(key, ttl != Ttl::Keep);
    }

    /// Writes bytes into a string at a position, and creates the key if it is missing and there are bytes. Zeros fill a
    /// gap after the end. OBJECT ENCODING returns `raw` from then on. The caller has checked the type.
    pub(crate) fn write_string(&mut self, key: &[u8], at: usize, bytes: &[u8], event: Event) {
        let place = self.place(key);
        if !bytes.is_empty() || !self.keeps_expired() {
            self.drop_expired(place);
        }
        let (revision, now_ms) = (self.revision, self.now_ms);
        if bytes.is_empty() && self.get_at(place).is_none() {
            return;
        }
        self.note_replaced(key, false);
        self.upsert(place, event, |found| match found {
            Some(item) => {
                item.write(at, bytes, revision, now_ms);
                None
            }
            None => {
                let head = Head::new(key, revision, NEVER, RAW, now_ms);
                let mut new = Item::object(head, key, StringValue::Flat(Vec::new()).into());
                new.write(at, bytes, revision, now_ms);
                Some(new)
            }
        });
    }

    /// Sets a string that OBJECT ENCODING calls `raw`.
    pub(crate) fn set_grown(&mut self, key: &[u8], bytes: Vec<u8>, ttl: Ttl, event: Event) {
        if bytes.len() > LONG {
            return self.set_string_as(key, &bytes, ttl, RAW, event);
        }
        self.set_value_as(key, StringValue::Flat(bytes).into(), ttl, RAW, event);
    }

    /// Sets a value and overwrites any previous one.
    pub(crate) fn set_value(&mut self, key: &[u8], value: impl Into<Value>, ttl: Ttl, event: Event) {
        self.set_value_as(key, value.into(), ttl, 0, event);
    }

    fn set_value_as(&mut self, key: &[u8], value: Value, ttl: Ttl, flags: u32, event: Event) {
        let place = self.place(key);
        self.drop_expired(place);
        let (revision, now_ms) = (self.revision, self.now_ms);
        self.upsert(place, event, |found| {
            let expire_at = ttl.end(found.map_or(NEVER, |item| item.head().expire_at));
            Some(Item::object(Head::new(key, revision, expire_at, flags, now_ms), key, value))
        });
        self.note_replaced(key, ttl != Ttl::Keep);
    }

    /// Changes a collection in place, and removes the key if the collection is empty afterwards (see
    /// [`Collection::is_gone`](crate::types::traits::Collection::is_gone)). Returns `None` if the key does not exist,
    /// and an error if it holds another type.
    ///
    /// This always marks the value as changed and copies what a view shares. Check with [`WriteCx::collection`] first
    /// whether there is anything to change.
    pub(crate) fn edit<T: Variant, R>(
        &mut self,
        key: &[u8],
        event: Event,
        edit: impl FnOnce(&mut T) -> R,
    ) -> Result<Option<R>, CmdError> {
        let place = self.place(key);
        if self.holds::<T>(place)? {
            return self.edit_at(place, event, edit).map(Some);
        }
        if !self.keeps_expired() {
            self.drop_expired(place);
        }
        Ok(None)
    }

    /// Whether a key holds a collection. Returns an error if it holds another type.
    fn holds<T: Variant>(&self, place: Place<'_>) -> Result<bool, CmdError> {
        let Some(item) = self.get_at(place) else { return Ok(false) };
        T::from_ref(item.value()).map(|_| true).ok_or(CmdError::WRONG_TYPE)
    }

    /// Like [`WriteCx::edit`], for a key that holds such a collection.
    fn edit_at<T: Variant, R>(
        &mut self,
        place: Place<'_>,
        event: Event,
        edit: impl FnOnce(&mut T) -> R,
    ) -> Result<R, CmdError> {
        let (key, revision, now_ms) = (place.key, self.revision, self.now_ms);
        let cutoff_ms = if self.keeps_expired() { 0 } else { self.cutoff_ms };
        let edited = self.database().edit(place, revision, |item| {
            item.edit(revision, now_ms, |value| {
                let collection = T::from_mut(value)?;
                let result = edit(collection);
                // Only elements that have expired may be left.
                Some((collection.is_gone() || collection.get_ref().last_expiry() <= cutoff_ms, result))
            })
        });
        let (gone, result) = edited.flatten().ok_or(CmdError::WRONG_TYPE)?;
        self.note(key, |touched| touched.is_edited = true);
        self.state.changed = true;
        if gone {
            self.notify(key, event);
            let item = self.take_at(place, DELETED);
            self.state.garbage.item(item);
            return Ok(result);
        }
        if self.state.is_observed() {
            self.report(place, Before::Live, event);
        }
        if event.wakes_readers() {
            self.state.waiters.signal(self.db, key);
        }
        self.state.waiters.notifiers.signal(self.db, key);
        Ok(result)
    }

    /// Like [`WriteCx::edit`], but creates a missing key, unless the collection would be empty.
    pub(crate) fn edit_or_create<T: Variant, R>(
        &mut self,
        key: &[u8],
        event: Event,
        edit: impl FnOnce(&mut T) -> R,
    ) -> Result<R, CmdError> {
        let place = self.place(key);
        if self.holds::<T>(place)? {
            return self.edit_at(place, event, edit);
        }
        let mut value = T::default();
        let result = edit(&mut value);
        if !value.is_gone() {
            self.set_value(key, value, Ttl::Clear, event);
        }
        Ok(result)
    }

    /// Frees elements that were removed from a collection, on another thread if they are many.
    pub(crate) fn discard(&mut self, mut removed: impl Elements) {
        self.discard_content(removed.work_to_free(), removed.take_content());
    }

    /// Like [`WriteCx::discard`], for elements that take `work` steps to free.
    pub(crate) fn discard_content(&mut self, work: usize, removed: Box<dyn FreeInSteps>) {
        self.state.garbage.pieces(work, removed);
    }

    /// Removes a key. Returns whether it existed.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        self.remove_with(key, DELETED)
    }

    /// Like [`Self::remove`], but reports this event.
    pub(crate) fn remove_with(&mut self, key: &[u8], event: Event) -> bool {
        let item = self.take(key, event);
        self.state.garbage.item(item)
    }

    /// Removes a key and returns its item.
    pub fn take(&mut self, key: &[u8], event: Event) -> Option<Item> {
        let place = self.place(key);
        if self.keeps_expired() {
            self.get_at(place)?;
        }
        self.take_at(place, event)
    }

    fn take_at(&mut self, place: Place<'_>, event: Event) -> Option<Item> {
        let key = place.key;
        let item = self.remove_at(place)?;
        self.note_replaced(key, false);
        self.state.waiters.signal_removal(self.db, key);
        if item.is_expired(self.cutoff_ms) {
            self.state.expired += 1;
            self.state.announce_expiry(self.db, &item);
            self.state.garbage.item(Some(item));
            return None;
        }
        self.state.changed = true;
        self.state.effects.changed(self.db, key);
        self.state.announce_removal(self.db, &item, event);
        Some(item)
    }

    /// Sets the expiry of a key. A time in the past removes the key. Returns whether the key existed.
    pub fn expire(&mut self, key: &[u8], at_ms: u64) -> bool {
        if !self.exists(key) {
            return false;
        }
        if at_ms <= self.cutoff_ms {
            return self.remove(key);
        }
        self.set_end(key, at_ms, Event::generic("expire"));
        true
    }

    /// Removes the expiry of a key. Returns whether it had one.
    pub fn persist(&mut self, key: &[u8]) -> bool {
        let had = self.get(key).is_some_and(|item| item.expire_at().is_some());
        if had {
            self.set_end(key, NEVER, Event::generic("persist"));
        }
        had
    }

    fn set_end(&mut self, key: &[u8], at_ms: u64, event: Event) {
        let place = self.place(key);
        let (revision, now_ms) = (self.revision, self.now_ms);
        self.upsert(place, event, |found| {
            if let Some(item) = found {
                item.set_expire(at_ms, revision, now_ms);
            }
            None
        });
        self.note(key, |touched| touched.has_expiry = true);
    }

    /// Sets the idle time of a key (RESTORE ... IDLETIME).
    pub fn set_idle(&mut self, key: &[u8], seconds: u64) {
        let place = self.place(key);
        let now_ms = self.now_ms;
        self.upsert(place, Event::NONE, |found| {
            if let Some(item) = found {
                item.set_idle(seconds, now_ms);
            }
            None
        });
    }

    /// Sets the count of a key's uses, if the eviction policy has one (RESTORE ... FREQ).
    pub(crate) fn set_frequency(&mut self, key: &[u8], count: u8) {
        if let Some((item, frequency)) = self.get(key).zip(Frequency::of(self.settings(), self.now_ms)) {
            item.set_access(frequency.counted(count));
        }
    }

    /// Stores the value of another item under this key and overwrites any previous value (RENAME, MOVE, COPY).
    ///
    /// The key always counts as a new one. The caller announces the event of its command.
    pub fn put(&mut self, key: &[u8], item: &Item, ttl: Ttl) {
        let place = self.place(key);
        self.drop_expired(place);
        if self.exists(key) {
            self.notify(key, Event::CREATED);
        }
        let (revision, now_ms) = (self.revision, self.now_ms);
        let mut item = item.rekeyed(key, revision, ttl.end(item.head().expire_at), now_ms);
        if self.keeps_expired() && item.due_at() <= self.cutoff_ms {
            // As new writes, expired fields could win against those of another site.
            item.drop_expired(revision, self.cutoff_ms, usize::MAX);
        }
        self.upsert(place, Event::NONE, |_| Some(item));
        self.note_replaced(key, true);
    }

    /// Renames a key and overwrites the destination. Returns whether the key existed.
    pub fn rename(&mut self, from: &[u8], to: &[u8]) -> bool {
        let Some(item) = self.take(from, Event::NONE) else {
            return false;
        };
        debug_assert_eq!(item.key(), from);
        let old = self.class_before(to);
        self.put(to, &item, Ttl::Keep);
        self.notify(from, Event::generic("rename_from"));
        self.notify(to, Event::generic("rename_to"));
        self.notify_overwritten(to, old);
        true
    }

    /// Removes all keys of the database but its event streams. As in Redis, the search indexes go with database 0.
    pub fn flush_db(&mut self) {
        // A load flushes only its staged databases.
        let is_staged = self.state.in_link && self.state.link().is_some_and(|link| link.is_loading);
        if self.db == 0 && !is_staged {
            self.state.remove_all_definitions();
        }

        let kept = self.streams_to_keep();
        self.state.flush(self.db);
        self.restore_kept_keys(kept, &[self.db], "flushdb");
        self.state.record_database(self.db);
        self.state.changed = true;
        self.state.effects.database_changed(self.db);
        self.state.waiters.signal_database(self.db);
    }

    /// Swaps two databases. Their event streams stay.
    pub fn swap_dbs(&mut self, one: u16, other: u16) {
        let kept = self.keys_to_keep(&[one, other]);
        self.state.swap(one, other);
        self.restore_kept_keys(kept, &[one, other], "swapdb");
        self.state.changed = true;
        for db in [one, other] {
            self.state.record_database(db);
            self.state.effects.database_changed(db);
            self.state.waiters.signal_database(db);
        }
    }
}
