//! A consistent view of the keyspace at one moment: everything that commands read.

use std::any::Any;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use crate::base::buckets::{Obstacle, bucket_of};
use crate::base::colocation::Colocation;
use crate::base::error::CmdError;
use crate::base::hasher::{Hasher, SLOTS};
use crate::base::level::Level;
#[cfg(madsim)]
use crate::base::mutants::{self, Mutant};
use crate::base::settings::{Setting, Settings};
use crate::base::time::ShardTime;
use crate::effects::ChangePosition;
use crate::item::Item;
use crate::state::db::{Place, Slot, Slots};
use crate::state::events::rules::EventCounts;
use crate::state::link::Link;
use crate::state::minimums::Minimums;
use crate::state::shards::layout::Layout;
use crate::state::shards::locks::Locks;
use crate::state::shards::outbox::Outbox;
use crate::state::shards::tallies::Tallies;
use crate::state::sites::held::HeldParts;
use crate::state::sites::peers::{ShadowState, Sites};
use crate::state::users::StoredUsers;
use crate::state::watch_marks::WatchMarks;
use crate::types::value::ValueRef;

/// The whole keyspace at one moment. A clone costs a few pointers and never changes. The live keyspace dereferences to
/// a view, so commands read both in the same way.
#[derive(Clone)]
pub struct View {
    pub(crate) dbs: Vec<Slots>,
    /// Blocking calls that wait, and the members that hold their clients ([`crate::state::blocking::waiters`]).
    pub(crate) waiting: Slot,
    /// Cached scripts and function libraries ([`crate::state::scripts::cache`]).
    pub(crate) scripts: Slot,
    /// The subscribers of channels, and of patterns ([`crate::state::subscribers`]).
    pub(crate) channels: Slot,
    pub(crate) patterns: Slot,
    /// The users ([`crate::state::users`]): their items, and the content of those.
    pub(crate) user_items: Slot,
    pub(crate) users: Arc<StoredUsers>,
    /// The records of idempotency keys ([`crate::state::records`]).
    pub(crate) records: Slots,
    /// The events that wait for their streams ([`crate::state::events::queues`]).
    pub(crate) events: Slots,
    /// In an outline, which lacks those events: their figures. Not part of the state.
    pub(crate) outlined_events: Option<Arc<[EventCounts]>>,
    /// The link, the bytes that it has put aside, and the databases that it loads ([`crate::state::link`]).
    pub(crate) link: Option<Arc<Link>>,
    pub(crate) link_items: Slot,
    pub(crate) staged: Vec<Slots>,
    /// The state of a site, and the cells of its keys ([`crate::state::sites::peers`],
    /// [`crate::state::sites::shadows`]).
    pub(crate) sites: Option<Arc<Sites>>,
    pub(crate) shadows: Vec<Slots>,
    pub(crate) shadow_state: ShadowState,
    /// Pages of other sites that wait for the rest of their key ([`crate::state::sites::held`]).
    pub(crate) held: HeldParts,
    /// What this shard owns, and the keys and then the records that it has released ([`crate::state::shards::layout`]).
    pub(crate) layout: Layout,
    pub(crate) released: Vec<Slots>,
    /// Shadows on their way to another shard: those of the released keys, or those of copies. They do not depend on
    /// `sites`.
    pub(crate) outgoing_shadows: Vec<Slots>,
    /// Locks and decisions ([`crate::state::shards::locks`]): their items, and the index of those.
    pub(crate) lock_items: Slot,
    pub(crate) locks: Arc<Locks>,
    /// The revision at which this process has loaded the state. It cannot tell when an empty slot has changed before.
    pub(crate) loaded_at: u64,
    pub(crate) change_position: ChangePosition,
    /// Changes on their way to the change log ([`crate::state::shards::outbox`]).
    pub(crate) outbox: Option<Outbox>,
    pub(crate) outbox_items: Slot,
    pub(crate) hasher: Hasher,
    pub(crate) tallies: Tallies,
    pub(crate) colocation: Colocation,
    pub(crate) settings: Settings,
    pub(crate) level: Level,
    pub(crate) revision: u64,
    pub(crate) minimums: Minimums,
    pub(crate) watch_marks: WatchMarks,
    /// While a transaction runs on copies of other shards' keys: the revision before it. Not part of the state.
    pub(crate) has_copies_since: Option<u64>,
    pub(crate) now_ms: u64,
    /// The era of `now_ms` ([`ShardTime`]).
    pub(crate) era: u16,
    /// The time that TIME returned to the last script in the log, in microseconds since 1970.
    pub(crate) script_us: u64,
    /// See [`View::writes`].
    pub(crate) writes: u64,
    /// The part of [`View::stored_bytes`] that the totals of the databases lack, after the last entry. Derived.
    pub(crate) other_bytes: u64,
    /// See [`View::pin`]. It comes last, so that it outlives the data.
    pub(crate) pin: Option<Arc<dyn Any + Send + Sync + RefUnwindSafe>>,
}

impl View {
    /// Empty databases at feature level 0.
    pub(crate) fn new(databases: usize, seed: [u64; 2]) -> Self {
        Self {
            dbs: vec![Slots::default(); databases],
            waiting: Slot::default(),
            scripts: Slot::default(),
            channels: Slot::default(),
            patterns: Slot::default(),
            user_items: Slot::default(),
            users: Arc::default(),
            records: Slots::default(),
            events: Slots::default(),
            outlined_events: None,
            link: None,
            link_items: Slot::default(),
            staged: Vec::new(),
            sites: None,
            shadows: Vec::new(),
            shadow_state: ShadowState::default(),
            held: HeldParts::default(),
            layout: Layout::default(),
            released: Vec::new(),
            outgoing_shadows: Vec::new(),
            lock_items: Slot::default(),
            locks: Arc::default(),
            loaded_at: 0,
            change_position: ChangePosition::default(),
            outbox: None,
            outbox_items: Slot::default(),
            hasher: Hasher::new(seed),
            tallies: Tallies::default(),
            colocation: Colocation::NONE,
            settings: Settings::default(),
            level: 0,
            revision: 0,
            minimums: Minimums::default(),
            watch_marks: WatchMarks::default(),
            has_copies_since: None,
            now_ms: 0,
            era: 0,
            script_us: 0,
            writes: 0,
            other_bytes: 0,
            pin: None,
        }
    }

    /// What the owner of the keyspace has attached with [`Keyspace::set_pin`](crate::Keyspace::set_pin). Every clone
    /// shares it, so the owner knows of each view, and can account for the old data that it keeps in memory.
    #[inline]
    pub fn pin(&self) -> Option<&Arc<dyn Any + Send + Sync + RefUnwindSafe>> {
        self.pin.as_ref()
    }

    /// The number of idempotency keys, including expired ones that were not removed yet.
    pub fn idempotency_keys(&self) -> u64 {
        self.records.len()
    }

    /// The tenant's colocation rules. A shard that owns buckets always has the current ones.
    #[inline]
    pub fn colocation(&self) -> &Colocation {
        &self.colocation
    }

    /// The slot of a key under these rules.
    #[inline]
    pub fn slot_of(&self, key: &[u8]) -> u16 {
        self.colocation.slot_of(key)
    }

    #[inline(never)]
    pub(crate) fn place<'k>(&self, key: &'k [u8]) -> Place<'k> {
        Place { key, slot: self.slot_of(key), hash: self.hasher.hash(key) }
    }

    /// Like [`View::place`], but reuses a place that this view has computed, if it is that of the key.
    #[inline]
    pub(crate) fn place_unless<'k>(&self, known: Option<Place<'_>>, key: &'k [u8]) -> Place<'k> {
        known.and_then(|known| known.of_same(key)).unwrap_or_else(|| self.place(key))
    }

    /// What this shard owns.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Whether any unit can meet an [`Obstacle`].
    #[inline]
    pub(crate) fn has_obstacles(&self) -> bool {
        self.layout.is_sharded() || self.layout.outgoing.is_some() || !self.lock_items.is_empty()
    }

    /// Why a unit cannot use a slot now.
    pub(crate) fn obstacle_at(&self, slot: u16) -> Option<Obstacle> {
        #[cfg(madsim)]
        if mutants::on(Mutant::OwnershipUnchecked) {
            return self.locks.cover(slot).then_some(Obstacle::Locked);
        }
        if self.layout.buckets & bucket_of(slot) == 0 {
            return Some(Obstacle::Moved(self.layout.moves));
        }
        self.locks.cover(slot).then_some(Obstacle::Locked)
    }

    /// Why a unit cannot use the whole tenant now.
    pub(crate) fn obstacle_to_all(&self) -> Option<Obstacle> {
        if self.layout.is_sharded() {
            return Some(Obstacle::Moved(self.layout.moves));
        }
        (!self.locks.is_empty() || self.layout.closing() != 0).then_some(Obstacle::Locked)
    }

    /// Why no unit of a client can run now: this shard may have other definitions than the tenant.
    pub(crate) fn obstacle_to_any(&self) -> Option<Obstacle> {
        if self.layout.buckets == 0 && !self.layout.is_home {
            return Some(Obstacle::Moved(self.layout.moves));
        }
        self.locks.whole.map(|_| Obstacle::Locked)
    }

    /// Adds the totals of another shard's databases, for statistics.
    pub fn add_totals(&mut self, other: &Self) {
        let (all, others) = (self.dbs.iter_mut().chain([&mut self.records]), other.dbs.iter().chain([&other.records]));
        all.zip(others).chain(self.staged.iter_mut().zip(&other.staged)).for_each(|(own, other)| own.add_totals(other));
        self.other_bytes += other.other_bytes;
        self.add_event_counts(other);
        self.events.add_totals(&other.events);
        if let Some((sites, others)) = self.sites.as_mut().zip(other.sites.as_ref()) {
            Arc::make_mut(sites).add_buckets(others, others.buckets);
            self.shadows.iter_mut().zip(&other.shadows).for_each(|(own, other)| own.add_totals(other));
            let state = &mut self.shadow_state;
            state.add_buckets(&other.shadow_state, others.buckets);
            state.conflicts += other.shadow_state.conflicts;
            state.unrecorded = state.unrecorded.or(other.shadow_state.unrecorded);
        }
    }

    /// The group's link.
    pub fn link(&self) -> Option<&Link> {
        self.link.as_deref()
    }

    /// Whether the group follows a source.
    #[inline]
    pub fn follows(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.follows)
    }

    /// Only a source removes the keys that it has sent, and a load that fails must not have cost any others.
    pub(crate) fn may_evict(&self) -> bool {
        self.link.as_ref().is_none_or(|link| !link.follows && !link.is_loading)
    }

    /// Expire units remove what has expired by this time. With sites, they wait for all writes before it.
    pub(crate) fn horizon_ms(&self, now_ms: u64) -> u64 {
        self.sites.as_ref().map_or(now_ms, |sites| sites.horizon_ms(now_ms))
    }

    /// The number of keys that the link has loaded and not swapped in yet.
    pub fn staged_keys(&self) -> u64 {
        self.staged.iter().map(Slots::len).sum()
    }

    /// A clone with only the totals of the staged databases, so it is of no use for a checkpoint. A load changes nodes
    /// all over these databases, and would have to copy each one that a clone shares.
    #[must_use]
    pub fn for_readers(&self) -> Self {
        Self { staged: self.staged.iter().map(Slots::totals).collect(), ..self.clone() }
    }

    /// This view as if no transaction had a lock. The caller must know that the locked keys stay as they are.
    #[must_use]
    pub fn without_locks(self) -> Self {
        Self { lock_items: Slot::default(), locks: Arc::default(), ..self }
    }

    /// Whether this certainly has the buckets and the keys of an earlier view of the same replica.
    pub fn has_same_keys(&self, earlier: &Self) -> bool {
        // Flash and defragmenting copy nodes without a new revision. Locks and other system items get a revision, but
        // leave the databases alone.
        let shares_databases = || self.dbs.iter().zip(&earlier.dbs).all(|(own, other)| own.is_clone_of(other));
        self.layout.buckets == earlier.layout.buckets && (self.revision == earlier.revision || shares_databases())
    }

    /// The error for writes of clients, if the group rejects them.
    #[inline]
    pub fn read_only(&self) -> Option<CmdError> {
        let is_read_only = self.follows() || self.settings.get(Setting::ReadOnly) != 0;
        let error = is_read_only.then_some(CmdError::fixed("READONLY You can't write against a read only replica."));
        error.or_else(|| self.sites.as_ref()?.refusal(self.level))
    }

    /// The end of the change log.
    pub fn change_position(&self) -> ChangePosition {
        self.change_position
    }

    /// The revision of the last command. Chunks that change later have a greater one.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The number of commands that have changed something since this process loaded the state. Not part of the state.
    pub fn writes(&self) -> u64 {
        self.writes
    }

    /// The group's time when it was taken.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Whether expired keys may stay for later writes of other sites or of a link. They return if the time goes back.
    pub(crate) fn retains_expired_keys(&self) -> bool {
        self.sites.is_some() || self.follows()
    }

    /// The time of the view with its era.
    pub fn time(&self) -> ShardTime {
        ShardTime { era: self.era, ms: self.now_ms }
    }

    /// The number of keys.
    pub fn keys(&self) -> u64 {
        self.dbs.iter().map(Slots::len).sum()
    }

    /// A rough estimate of the memory of all keys and values, in bytes. Not part of the state: members may differ.
    pub fn footprint(&self) -> u64 {
        self.charged().map(Slots::footprint).sum()
    }

    /// The estimated size of all keys and values, in memory or on flash. Unlike the [footprint](View::footprint), it
    /// includes the contents of large hashes, sets and sorted sets. Not part of the state.
    pub fn data_bytes(&self) -> u64 {
        // The stored size includes the gaps of sparse strings, and the occupied size includes the allocator's overhead.
        let occupied_bytes = self.charged().map(Slots::occupied_bytes).sum();
        self.footprint().max(self.key_bytes().min(occupied_bytes))
    }

    /// The memory that the stored data takes after a load, without the [tables](View::table_bytes), if no key is on
    /// flash. The allocator counts up to a quarter more, and less while copies share their values. Not part of the
    /// state.
    pub fn heap_bytes(&self) -> u64 {
        self.charged().map(Slots::heap_bytes).sum::<u64>() + self.records.heap_bytes() + self.other_bytes
    }

    /// The stored bytes of each bucket that this shard owns, by its number. They include keys on flash, and a site's
    /// shadows.
    pub fn bucket_bytes(&self) -> impl Iterator<Item = (u8, u64)> + '_ {
        let owned = (0..128).filter(|bucket| self.layout.buckets >> bucket & 1 == 1);
        owned.map(|bucket| (bucket, self.charged().map(|slots| slots.bucket_bytes(bucket)).sum()))
    }

    /// The size of the tables of slots. Removing keys does not free them.
    pub fn table_bytes(&self) -> u64 {
        self.dbs.iter().chain(&self.shadows).map(Slots::row_bytes).sum()
    }

    /// The number of keys in each database.
    pub fn keys_by_database(&self) -> impl Iterator<Item = u64> + '_ {
        self.dbs.iter().map(Slots::len)
    }

    /// Whether the group's first unit ([`crate::encode_create_unit`]) was applied.
    pub fn is_created(&self) -> bool {
        self.hasher.seed() != [0, 0]
    }

    /// The group's feature level, which every member supports.
    pub fn level(&self) -> Level {
        self.level
    }

    /// The number of databases.
    pub fn databases(&self) -> u16 {
        self.dbs.len() as u16
    }

    /// Visits the keys that store more than `least` bytes, with that size, among the next `count` at a cursor. Returns
    /// the next cursor, or 0. It loads nothing, so it misses the small values on flash.
    pub fn scan_large_keys(
        &self,
        db: u16,
        (cursor, count): (u64, usize),
        least: u64,
        each: &mut dyn FnMut(&[u8], u64),
    ) -> u64 {
        let Some(db) = self.dbs.get(usize::from(db)) else { return 0 };
        db.keys_before(SLOTS, cursor, count, |key| {
            if let Some(item) = key.in_memory().filter(|item| item.stored_bytes() > least) {
                each(crate::trie::Keyed::key(item), item.stored_bytes());
            }
        })
    }

    /// The number of keys in a database.
    pub fn dbsize(&self, db: u16) -> u64 {
        self.dbs.get(usize::from(db)).map_or(0, |db| db.len())
    }

    /// The figures of a database for INFO.
    pub fn keyspace_info(&self, db: u16, now_ms: u64) -> DbInfo {
        let Some(db) = self.dbs.get(usize::from(db)) else {
            return DbInfo { keys: 0, expires: 0, avg_ttl_ms: 0 };
        };
        DbInfo { keys: db.len(), expires: db.expires(), avg_ttl_ms: db.average_ttl_ms(now_ms) }
    }

    /// A group setting by its name in redis.conf.
    pub fn get_setting(&self, name: &str) -> Option<i64> {
        self.settings.by_name(name)
    }

    /// All group settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The value of a key, to estimate the work on it. The key may have expired.
    pub(crate) fn value(&self, db: u16, key: &[u8]) -> Option<ValueRef<'_>> {
        let item = self.dbs.get(usize::from(db)).and_then(|slots| slots.get(self.place(key)));
        item.map(Item::value)
    }

    /// The steps of work to find a key and visit all of its value.
    pub fn steps_of_value(&self, db: u16, key: &[u8]) -> u64 {
        1 + self.value(db, key).map_or(0, |value| value.steps())
    }

    /// The steps of work to skip the elements of a value that have expired.
    pub(crate) fn steps_of_expired(&self, db: u16, key: &[u8]) -> u64 {
        /// From this number of expired elements on, the estimate counts all elements as expired.
        const COUNTED: usize = 256;
        let Some(value) = self.value(db, key) else { return 0 };
        let expired = value.expired(self.now_ms, COUNTED);
        if expired < COUNTED { expired as u64 } else { value.steps() }
    }
}

/// Shows a view to readers.
pub type ShowView = Arc<dyn Fn(View) + Send + Sync>;

/// The figures of a database for INFO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DbInfo {
    /// The number of keys, including expired ones that were not removed yet.
    pub keys: u64,
    /// The number of keys with an expiry.
    pub expires: u64,
    /// The average TTL of these keys.
    pub avg_ttl_ms: u64,
}
