//! The replicated state machine of one shard: it applies log entries, and returns their replies and effects.
//!
//! A [`Keyspace`] wraps a `KeyspaceState`, which has the [`View`] that reads see, the indexes that are derived from it,
//! and the *scratch data*, which lasts for only one entry, such as its budget and its effects.
//!
//! This file creates a keyspace and reports on it. An entry passes through the submodules in this order:
//!
//! | module | job |
//! |---|---|
//! | `apply` | begins and ends the entry, and collects the reply of each unit |
//! | `unit_kinds` | checks that a unit can run, and passes it to the code for its kind |
//! | `units` | runs the commands of a pipeline or a transaction, and enforces their limits |
//! | `handlers` | calls the handler of one command |
//! | `invariants` | with debug assertions, checks what each entry must preserve |
//!
//! Each of the other submodules implements one feature, such as `expiry` or `blocking`.
//!
//! Invariant: the state after an entry depends only on the state before it and on the entry. The entry supplies the
//! time and the random seed, and time never goes back. Reads hide an expired key at once, but only an entry removes it.

mod apply;
mod blocking;
mod defrag;
mod event_streams;
mod eviction;
mod expiry;
mod flash;
mod handlers;
mod idempotency;
mod index_changes;
mod indexed_prefixes;
#[cfg(debug_assertions)]
mod invariants;
pub mod link;
mod pause;
mod script_memory;
mod scripts;
mod shards;
mod sites;
mod unit_kinds;
mod units;
mod users;

use std::any::Any;
use std::ops::Deref;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use bytes::BytesMut;

pub use self::apply::{Applied, ApplyOptions};
pub use self::defrag::DefragCursor;
pub use self::eviction::{EvictionSample, Evictor, Excess};
pub use self::flash::sweep::{FlashUsage, MIN_FLASH_BUDGET, SweepBatch, SweepGoal, SweepPlan, Sweeper};
pub use self::index_changes::IndexChanges;
#[doc(hidden)]
pub use self::indexed_prefixes::IndexedPrefixes;
// `Claim` and this path of `Parcel` belong to earlier releases.
pub use self::shards::claims::{SlotClaim, SlotClaim as Claim};
pub use self::shards::departures::Departures;
pub use self::units::discarded_by_shard;
use crate::base::level::{self, Level};
use crate::item::Item;
use crate::state::blocking::waiters::CallOwner;
use crate::state::garbage::Garbage;
use crate::state::keyspace_state::KeyspaceState;
pub use crate::state::shards::parcel::Parcel;
use crate::state::view::View;

/// The state machine of one shard. It dereferences to its current [`View`], which has the methods for reads.
pub struct Keyspace {
    state: KeyspaceState,
    /// The highest feature level that this member supports. Entries of a higher level are rejected.
    known_level: Level,
    /// The unused part of the last entry's reply buffer. The next entry continues in it, which saves an allocation.
    replies: BytesMut,
    /// See [`Keyspace::set_room_for_reads`].
    room_for_reads: u64,
    /// See [`Keyspace::take_index_changes`].
    seen_by_indexer: Option<Box<index_changes::Seen>>,
}

/// Lets the caller free the keys and expiry indexes of a discarded keyspace on another thread.
impl From<Keyspace> for Garbage {
    fn from(keyspace: Keyspace) -> Self {
        let KeyspaceState { view, due, staged_due, shadow_due, released_due, record_index, .. } = keyspace.state;

        // Hidden databases have expiry indexes, too: the keys that a link loads, a site's merge state, the keys that a
        // move has released, and the records of idempotency keys.
        let expiry_indexes = [due, staged_due, shadow_due, released_due, vec![record_index.due]];
        Garbage::databases(view.into_databases(), expiry_indexes.into_iter().flatten().collect())
    }
}

impl Keyspace {
    /// Creates empty databases. `seed` keys the hashes of keys. It is a secret of the group, equal on every member, and
    /// part of every view's header.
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
        Self {
            state: KeyspaceState::of(view),
            known_level: level::LEVEL,
            replies: BytesMut::new(),
            room_for_reads: 0,
            seen_by_indexer: None,
        }
    }

    /// A consistent, immutable view of everything, created in about a microsecond. It shares its data with the
    /// keyspace, which copies a shared part before it changes that part.
    pub fn view(&self) -> View {
        self.state.view.clone()
    }

    /// Sets the [pin](View::pin) of all later views. The engine charges to a pin the old data that its views keep
    /// alive.
    pub fn set_pin(&mut self, pin: Arc<dyn Any + Send + Sync + RefUnwindSafe>) {
        self.state.view.pin = Some(pin);
    }

    /// The members that own blocking calls in this shard. A member registers as an owner by opening an *epoch*, a
    /// number that its calls carry. The shard rejects the calls of any other epoch.
    pub fn call_owners(&self) -> Vec<CallOwner> {
        self.state.waiters.owners().collect()
    }

    /// The former owners, whose epoch is closed, for which the group still keeps the outcomes of blocking calls.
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

    /// Number of expired fields of hashes removed since the process started.
    pub fn expired_fields(&self) -> u64 {
        self.state.expired_elements
    }

    /// Number of keys evicted since the process started.
    pub fn evicted_keys(&self) -> u64 {
        self.state.evicted
    }

    /// A counter that changes when an [`Obstacle`](crate::Obstacle), such as a lock, may have ended. Requests that have
    /// met one are then worth a retry.
    pub fn unlocks(&self) -> u64 {
        self.state.unlocks
    }

    /// By how much the changes that were merged from other sites have changed [`View::stored_bytes`] since the last
    /// call. The engine of a site needs this figure to decide when to evict.
    pub fn take_merged_bytes(&mut self) -> i64 {
        std::mem::take(&mut self.state.merged_bytes)
    }

    /// The work of the last entry's scripts, in the units of `script-work-limit`. One unit takes about a microsecond.
    pub fn script_work(&self) -> u64 {
        self.state.script_work
    }

    /// Takes the data that the last entry has removed, to free it on another thread. Otherwise the next entry frees it.
    /// `None` if it was small enough to free at once.
    pub fn take_garbage(&mut self) -> Option<Garbage> {
        let garbage = std::mem::take(&mut self.state.garbage);
        garbage.is_heavy().then_some(garbage)
    }

    /// Flips a bit of a string, as faulty memory would, for tests of the detection of damage. Returns false if the
    /// string does not exist or is empty.
    pub fn damage(&mut self, db: u16, key: &[u8]) -> bool {
        let place = self.state.place(key);
        if db >= self.databases() {
            return false;
        }

        let mut db = self.state.database(db);
        let Some(changed_at) = db.slots.slot(place.slot).map(|slot| slot.changed_at()) else { return false };
        let value = db.slots.get(place).and_then(|item| Some(item.as_str()?.whole().into_owned()));
        let Some(mut value) = value else { return false };
        let Some(first_byte) = value.first_mut() else { return false };
        *first_byte ^= 1;

        // The slot and the key keep their revisions, so that nothing records a change.
        let damaged = db.edit(place, changed_at, |item| {
            let head = item.head();
            *item = Item::string(head, key, &value);
        });
        damaged.is_some()
    }
}

impl Deref for Keyspace {
    type Target = View;

    fn deref(&self) -> &View {
        &self.state.view
    }
}
