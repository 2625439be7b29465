//! The state that entries change: the view for reads, and the data derived from it.

use std::ops::{Deref, DerefMut};

use crate::base::ceiling::Room;
use crate::base::dialect::Dialect;
use crate::base::entry_budget::EntryBudget;
use crate::base::eviction::Frequency;
use crate::base::hasher::Rng;
use crate::base::level;
use crate::base::time::ShardTime;
use crate::effects::{Effects, Event};
use crate::flash::allowance::EntryRounds;
use crate::item::{Head, Item, NEVER};
use crate::state::blocking::waiters::{Wait, Waiters};
use crate::state::db::{Database, Expiries, Place, Slot};
use crate::state::dirty_keys::DirtyKeys;
use crate::state::garbage::Garbage;
use crate::state::records::RecordIndex;
use crate::state::rollback::point::RollbackPoint;
use crate::state::scripts::account::{ScriptAccount, TRANSACTION_SCRIPTS};
use crate::state::scripts::cache::ScriptUse;
use crate::state::shards::outbox::{self, OutboxIndex};
use crate::state::shards::parcel::Parcel;
use crate::state::sites::touches::{Touch, Touched, Touches};
use crate::state::view::{ShowView, View};
use crate::state::watch_marks::MarksOfDatabase;
use crate::types::value::ValueRef;

/// The replicated state, and what is derived from it.
pub(crate) struct KeyspaceState {
    /// Everything that reads see. A view of the keyspace is a clone of this.
    pub(crate) view: View,
    /// One per database.
    pub(crate) due: Vec<Expiries>,
    pub(crate) staged_due: Vec<Expiries>,
    /// Finds the shadows that have something to collect.
    pub(crate) shadow_due: Vec<Expiries>,
    /// One for each of [`View::released`] and then of their shadows, until the target of the move has taken them.
    pub(crate) released_due: Vec<Expiries>,
    /// The keys of the move that an entry is about to adopt.
    pub(crate) parcel: Option<Parcel>,
    /// The version that a change of the users gets in all shards.
    pub(crate) users_version: Option<u64>,
    /// While the part of a cross-shard transaction runs: the revision of its decision.
    pub(crate) decided_revision: Option<u64>,
    /// While all shards commit a load: which databases have keys in any of them, and which have staged ones.
    pub(crate) use_in_all_shards: Option<Vec<u8>>,
    /// Counts what may have ended an obstacle. No part of the state.
    pub(crate) unlocks: u64,
    pub(crate) record_index: RecordIndex,
    pub(crate) outbox_index: OutboxIndex,
    /// The commands that run are those of a link, or of a merge: they may write, and for them nothing has expired.
    pub(crate) in_link: bool,
    /// The dialect of the source, while the commands of a link run.
    pub(crate) dialect: Option<Dialect>,
    /// The commands that run put popped elements back.
    pub(crate) puts_back: bool,
    pub(crate) touches: Touches,
    pub(crate) rng: Rng,
    /// The time in the stamp of the current entry. Not part of the state.
    pub(crate) stamped: ShardTime,
    /// Bytes that the current unit may still create.
    pub(crate) memory_left: u64,
    /// Bytes that the waiting calls that the unit serves may still create.
    pub(crate) calls_memory_left: u64,
    pub(crate) entry_budget: EntryBudget,
    /// The longest reply to the running call of a script that the entry's budget allows.
    pub(crate) longest_call_reply: usize,
    pub(crate) room: Room,
    /// What the users count towards a quota.
    pub(crate) user_bytes: u64,
    /// What the scripts of the current unit have used.
    pub(crate) account: ScriptAccount,
    /// The number of expired keys that this process has removed: a statistic, no part of the state.
    pub(crate) expired: u64,
    /// The number of expired elements that this process has removed from existing keys.
    pub(crate) expired_elements: u64,
    /// The number of keys that this process has evicted.
    pub(crate) evicted: u64,
    /// See [`Keyspace::take_merged_bytes`](crate::Keyspace::take_merged_bytes).
    pub(crate) merged_bytes: i64,
    pub(crate) garbage: Garbage,
    /// The effects of the current entry. Not part of the state.
    pub(crate) effects: Effects,
    /// The changed keys that search indexes may cover. Not part of the state.
    pub(crate) dirty_keys: DirtyKeys,
    pub(crate) waiters: Waiters,
    pub(crate) script_use: ScriptUse,
    /// Whether the current command has changed something.
    pub(crate) changed: bool,
    /// The keys that the current command waits for, if it is a blocking one that has found no element.
    pub(crate) wait: Option<Wait>,
    /// Whether to roll back units that panic.
    pub(crate) guard: bool,
    /// What the running script or transaction has changed.
    pub(crate) rollback: Option<RollbackPoint>,
    /// Limits what the current entry keeps of its loads from flash. No part of the state.
    pub(crate) rounds: Option<Box<EntryRounds>>,
    /// Shows readers the present state, unless they see an earlier one.
    pub(crate) show: Option<ShowView>,
    /// The work of the current entry's scripts so far.
    pub(crate) script_work: u64,
}

impl Deref for KeyspaceState {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl DerefMut for KeyspaceState {
    fn deref_mut(&mut self) -> &mut View {
        &mut self.view
    }
}

impl KeyspaceState {
    /// Restores the state of a view. Visits all keys to index their expiries.
    pub(crate) fn of(view: &View) -> Self {
        let mut view = view.clone();
        let due = view.dbs.iter_mut().map(Expiries::of).collect();
        let staged_due = view.staged.iter_mut().map(Expiries::of).collect();
        let shadow_due = view.shadows.iter_mut().map(Expiries::of).collect();
        let released_due = view.released.iter_mut().chain(&mut view.outgoing_shadows).map(Expiries::of).collect();
        view.loaded_at = view.revision;
        let record_index = RecordIndex::of(&mut view.records, &view.hasher);
        // `Restore` has checked the items of a view from elsewhere.
        let waiters = Waiters::of(&view.waiting).unwrap_or_default();
        let script_use = ScriptUse::of(&view.scripts).unwrap_or_default();
        let user_bytes = view.users.stored_bytes();
        let mut state = Self {
            outbox_index: outbox::index_of(&view.outbox_items),
            view,
            due,
            staged_due,
            shadow_due,
            released_due,
            parcel: None,
            users_version: None,
            decided_revision: None,
            use_in_all_shards: None,
            unlocks: 0,
            record_index,
            in_link: false,
            dialect: None,
            puts_back: false,
            touches: Touches::default(),
            rng: Rng::new(0),
            memory_left: 0,
            calls_memory_left: 0,
            entry_budget: EntryBudget::default(),
            longest_call_reply: usize::MAX,
            room: Room::default(),
            user_bytes,
            account: ScriptAccount::default(),
            expired: 0,
            expired_elements: 0,
            evicted: 0,
            merged_bytes: 0,
            garbage: Garbage::default(),
            effects: Effects::default(),
            dirty_keys: DirtyKeys::default(),
            waiters,
            script_use,
            changed: false,
            wait: None,
            guard: false,
            rollback: None,
            rounds: None,
            show: None,
            script_work: 0,
            stamped: ShardTime::default(),
        };
        state.note_other_bytes();
        state
    }

    /// The work of the current unit's scripts and libraries.
    pub(crate) fn unit_work(&self) -> u64 {
        let loads = if self.level >= level::MEASURED_WORK { self.account.loads.work } else { 0 };
        self.account.work.saturating_add(loads)
    }

    /// The work that the current command may still spend on scripts and libraries.
    pub(crate) fn work_left(&self) -> u64 {
        let scripts = if self.account.is_atomic || self.account.was_tried { TRANSACTION_SCRIPTS } else { 1 };
        (scripts * self.work_of_one_script()).saturating_sub(self.unit_work() - self.account.earlier_work)
    }

    /// The most work that one script of the current unit may do.
    pub(crate) fn work_of_one_script(&self) -> u64 {
        self.script_work_limit() * self.account.margin()
    }

    /// Removes a key that has expired. Returns whether it existed.
    pub(crate) fn remove_expired(&mut self, db: u16, place: Place<'_>) -> bool {
        let revision = self.revision;
        let Some(item) = self.database(db).remove(place, revision) else { return false };
        self.announce_expiry(db, &item);
        self.effects.recorder.command(db, &[b"DEL", place.key]);
        self.waiters.signal_removal(db, place.key);
        self.record_removal(db, place);
        self.expired += 1;
        self.garbage.item(Some(item))
    }

    /// Removes up to `most` elements that have expired by this time, of a key that has others, too.
    pub(crate) fn remove_expired_elements(&mut self, db: u16, place: Place<'_>, now_ms: u64, most: usize) {
        let (revision, mut names) = (self.revision, Vec::new());
        if (self.effects.recorder.is_on() || self.records_cells())
            && let Some(ValueRef::Hash(hash)) = self.view.value(db, place.key)
        {
            names = hash.expired_names(now_ms, most);
            let command: Vec<&[u8]> = [b"HDEL", place.key].into_iter().chain(names.iter().map(Vec::as_slice)).collect();
            self.effects.recorder.command(db, &command);
        }
        let dropped = self.database(db).edit(place, revision, |item| item.drop_expired(revision, now_ms, most));
        self.expired_elements += dropped.unwrap_or(0) as u64;
        if self.records_cells() {
            let touches = names.into_iter().map(Touch::Element).collect();
            self.record_key(db, place, &Touched { touches, ..Touched::default() });
        }
        self.effects.changed(db, place.key);
        self.announce(db, place.key, Event::ELEMENTS_EXPIRED);
    }

    /// Stores an item that is no key of a database. Returns it.
    pub(crate) fn put_system_item(&mut self, of: fn(&mut View) -> &mut Slot, key: &[u8], value: &[u8]) -> Item {
        self.view.revision += 1;
        let revision = self.view.revision;
        let item = Item::string(Head::new(key, revision, NEVER, 0, self.view.now_ms), key, value);
        let tag = self.view.hasher.hash(key);
        let slot = of(&mut self.view);
        slot.stamp(revision);
        slot.insert(tag, key, item.clone());
        item
    }

    /// Removes such an item.
    pub(crate) fn take_system_item(&mut self, of: fn(&mut View) -> &mut Slot, key: &[u8]) -> Option<Item> {
        let tag = self.view.hasher.hash(key);
        of(&mut self.view).get(tag, key)?;
        self.view.revision += 1;
        let revision = self.view.revision;
        let slot = of(&mut self.view);
        slot.stamp(revision);
        slot.remove(tag, key)
    }

    /// Write access to a database, which must exist.
    #[inline]
    pub(crate) fn database(&mut self, db: u16) -> Database<'_> {
        let frequency = Frequency::of(&self.view.settings, self.view.now_ms);
        let slots = &mut self.view.dbs[usize::from(db)];
        let former = self.rollback.as_mut().map(|point| point.keys(db, slots));
        let dirty_keys = (self.dirty_keys.is_watching() && db == 0).then_some(&mut self.dirty_keys);
        let has_marks = !self.view.watch_marks.items.is_empty();
        let marks =
            has_marks.then_some(MarksOfDatabase { marks: &mut self.view.watch_marks, hasher: &self.view.hasher, db });
        Database { slots, due: &mut self.due[usize::from(db)], former, frequency, dirty_keys, marks }
    }
}
