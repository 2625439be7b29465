//! Transactions that *gather*: a command needs the values of several shards, so one shard runs all commands.
//!
//! 1. Each participant returns copies of its keys with its lock.
//! 2. The coordinator adds the copies to its own databases, runs the commands, and removes the copies again. Its
//!    decision has the *changes* to those *foreign* keys.
//! 3. Each participant *installs* the changes to its own keys.
//!
//! Invariant: no read sees a copy, and none outlasts the step.
//!
//! The changes consist of a packed view with the written keys, and then the database and the name of each removed key.
//! A key that the commands have created and removed again is among those, because a client may watch it.
//! At a site, the changed cells of their shadows follow, in the form of a removed key of the database [`SHADOWS`].
//! Their events for event streams come last, as one of the database [`EVENTS`].

use std::collections::{BTreeMap, BTreeSet};

use crate::base::buckets::{Buckets, bucket_of};
use crate::base::entry_budget::OnExcess;
use crate::base::error::Corrupt;
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::base::wire::{self, Reader};
use crate::commands;
use crate::item::Item;
use crate::keyspace::shards::list_ends::{excerpt, is_copy_partial};
use crate::keyspace::shards::parts::ClientUnit;
use crate::state::db::Place;
use crate::state::hidden::{EVENTS, SHADOWS};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{Decision, ShardLock, TransactionId};
use crate::state::sites::stream_shadow::acks_on_copy;
use crate::state::sites::touches::Touched;
use crate::state::view::View;
use crate::steps::GATHERED_BYTES;
use crate::trie::Keyed;

/// What the coordinator knows of the keys of other shards while it runs the commands.
struct ForeignKeys<'e> {
    /// All that the commands name, whether they exist or not.
    names: BTreeSet<&'e [u8]>,
    /// The revision with which each copy has arrived, by its database and name.
    copied: BTreeMap<(u16, Vec<u8>), u64>,
    /// The coordinator's revision before the commands.
    base_revision: u64,
}

/// What the commands have made of the foreign keys so far.
#[derive(Default)]
struct ForeignChanges {
    encoded: Vec<u8>,
    /// The keys without a copy that they have created, each with its database.
    created: BTreeSet<(u16, Vec<u8>)>,
}

/// The decoded changes of a decision.
struct Changes<'a> {
    written: Option<View>,
    removed: Vec<KeyChange<'a>>,
    /// At a site: the encoded cells that have changed.
    cells: Option<&'a [u8]>,
    /// The encoded events of these changes.
    events: &'a [u8],
}

/// What the coordinator has made of one key.
#[derive(Clone, Copy)]
struct KeyChange<'a> {
    db: u16,
    key: &'a [u8],
    /// `None` if the key is removed.
    item: Option<&'a Item>,
}

/// At a site: the consumer groups that have advanced on the copy of a stream.
struct AdvancedGroups<'a> {
    db: u16,
    place: Place<'a>,
    touched: Touched,
}

// The participant's copies.
impl KeyspaceState {
    /// The size of these keys in all databases. It needs no value from flash.
    pub(crate) fn stored_bytes_of_keys(&self, keys: &[&[u8]]) -> u64 {
        keys.iter().flat_map(|key| self.items_named(key)).map(|(_, item)| item.stored_bytes()).sum()
    }

    /// Encodes the copies of these keys, and of their shadows. `None` if they exceed [`GATHERED_BYTES`].
    pub(super) fn pack_copies(&self, id: TransactionId, lock: &ShardLock<'_>, keys: &[&[u8]]) -> Option<Vec<u8>> {
        let list_ends = self.list_ends_of(lock);
        let shadows = self.shadow_copies(keys, list_ends);
        let shadows = shadows.iter().map(|(db, shadow)| (*db, shadow));
        let items = keys.iter().flat_map(|key| self.items_named(key));

        let Some(ends) = list_ends else { return self.pack_keys(items.chain(shadows)) };
        let excerpts = Vec::from_iter(items.map(|(db, item)| (db, excerpt(item, id, ends))));
        self.pack_keys(excerpts.iter().map(|(db, item)| (*db, item)).chain(shadows))
    }

    /// The items of a key in all databases, each with its database. MOVE, COPY and scripts can reach any of them.
    fn items_named<'v>(&'v self, key: &'v [u8]) -> impl Iterator<Item = (u16, &'v Item)> {
        let place = self.place(key);
        (0..).zip(&self.dbs).filter_map(move |(db, slots)| Some((db, slots.get(place)?)))
    }

    /// Encodes items exactly; no bytes if there are none. `None` if they exceed [`GATHERED_BYTES`].
    fn pack_keys<'v>(&self, items: impl Iterator<Item = (u16, &'v Item)>) -> Option<Vec<u8>> {
        let mut items = items.peekable();
        if items.peek().is_none() { Some(Vec::new()) } else { self.with_only(items).pack(GATHERED_BYTES) }
    }

    fn unpack_keys(&self, packed: &[u8]) -> Result<View, Corrupt> {
        let view = View::unpack(packed)?;
        if view.databases() != self.databases() {
            return Err(Corrupt::Bytes { what: "transaction", why: "values of another tenant" });
        }
        Ok(view)
    }
}

// The coordinator's run.
impl KeyspaceState {
    /// Runs transactions on this shard's keys and on the copies in `values`. Each unit has its buffer in `replies`.
    /// Writes the changes to foreign keys into `decision`, with the revision after them.
    pub(super) fn run_on_copies(
        &mut self,
        lock: &ShardLock<'_>,
        units: &[ClientUnit<'_>],
        values: &[&[u8]],
        decision: &mut Decision,
        replies: &mut [ReplyBuf],
    ) -> Result<(), Corrupt> {
        let mut args = Vec::new();
        let names = self.foreign_names(lock, units, &mut args)?;
        let foreign = self.add_copies(names, values)?;
        self.has_copies_since = Some(foreign.base_revision);

        // Each unit encodes the changes of all units so far, while it can still be rolled back for their size.
        let mut changes = ForeignChanges::default();
        let mut encode_changes = |state: &Self| state.encode_changes(&foreign, &mut changes);
        for (unit, out) in units.iter().zip(replies) {
            self.begin_locked_unit(&unit.commands, out);
            self.account.gathers = true;

            // No other shard has run anything yet, so the budget can roll all of it back.
            if self.level >= level::CHARGED_READS {
                self.entry_budget.begin_unit(OnExcess::Fail);
            }
            self.run_transaction(&unit.commands, unit.sender, &mut args, out, &mut encode_changes)?;
            self.entry_budget.on_excess = OnExcess::Run;
            self.account.gathers = false;

            if lock.is_batch {
                self.serve_ready()?;
            }
        }

        self.has_copies_since = None;
        self.remove_foreign_keys(&foreign);
        decision.changes = changes.encoded.into();
        decision.revision = self.revision;
        Ok(())
    }

    /// The keys that the units name outside the coordinator's lock. `args` is only a buffer.
    fn foreign_names<'e>(
        &self,
        lock: &ShardLock<'_>,
        units: &[ClientUnit<'e>],
        args: &mut Vec<&'e [u8]>,
    ) -> Result<BTreeSet<&'e [u8]>, Corrupt> {
        let mut names = BTreeSet::new();
        for unit in units {
            let mut remaining = unit.commands.clone();
            while remaining.next_command(args)?.is_some() {
                let Ok((command, _)) = commands::lookup_full(args) else { continue };
                let keys = self.colocation.keys(command, args);
                names.extend(keys.into_iter().filter(|key| !lock.covers(self.slot_of(key))));
            }
        }
        Ok(names)
    }

    /// Adds the copies that the participants have returned to this shard's databases.
    fn add_copies<'e>(&mut self, names: BTreeSet<&'e [u8]>, values: &[&[u8]]) -> Result<ForeignKeys<'e>, Corrupt> {
        let own_bytes = self.key_bytes();
        let mut foreign = ForeignKeys { names, copied: BTreeMap::new(), base_revision: self.revision };

        for packed in values.iter().filter(|packed| !packed.is_empty()) {
            let copies = self.unpack_keys(packed)?;
            self.add_shadow_copies(&copies);

            let mut buckets: Buckets = 0;
            for (db, item) in copies.items() {
                let place = self.place(item.key());
                let revision = self.revision;
                self.database(db).upsert(place, revision, |_| Some(item.clone()));
                foreign.copied.insert((db, item.key().to_vec()), item.revision());
                buckets |= bucket_of(place.slot);
            }

            // OBJECT REVISION must return for a copy what its owner would.
            let foreign_buckets = buckets & !self.layout.buckets;
            self.minimums.adopt(foreign_buckets, &copies.minimums);
        }

        // The quota has counted these keys in their own shards.
        self.raise_ceiling(self.key_bytes().saturating_sub(own_bytes));
        Ok(foreign)
    }

    /// Replaces `changes` with the changes to the foreign keys so far. Returns false, and leaves `changes` as they are,
    /// if they exceed [`GATHERED_BYTES`].
    fn encode_changes(&self, foreign: &ForeignKeys<'_>, changes: &mut ForeignChanges) -> bool {
        let is_written =
            |(db, item): &(u16, &Item)| foreign.copied.get(&(*db, item.key().to_vec())) != Some(&item.revision());
        let written = foreign.names.iter().flat_map(|key| self.items_named(key)).filter(is_written);
        let Some(written) = self.pack_keys(written) else { return false };

        let cells = self.sites().map(|_| self.changed_cells(foreign.names.iter().copied(), foreign.base_revision));
        let events = self.encode_foreign_events();
        let other_bytes = cells.as_ref().map_or(0, Vec::len) + events.len();
        if written.len() + other_bytes > GATHERED_BYTES {
            return false;
        }

        let ForeignChanges { encoded: changes, created } = changes;
        if let Some(point) = self.rollback.as_ref().filter(|_| self.level >= level::EXACT_WATCHES) {
            let is_foreign = |(db, key): &(u16, &[u8])| *db < self.databases() && foreign.names.contains(key);
            let new = point.created_keys().filter(is_foreign).map(|(db, key)| (db, key.to_vec()));
            created.extend(new.filter(|name| !foreign.copied.contains_key(name)));
        }

        changes.clear();
        wire::put_bytes(changes, &written);
        for (db, key) in foreign.copied.keys().chain(created.iter()) {
            let is_removed = self.value(*db, key).is_none();
            if is_removed {
                wire::put_u64(changes, u64::from(*db));
                wire::put_bytes(changes, key);
            }
        }
        if let Some(cells) = cells {
            wire::put_u64(changes, SHADOWS.into());
            wire::put_bytes(changes, &cells);
        }
        if !events.is_empty() {
            wire::put_u64(changes, EVENTS.into());
            wire::put_bytes(changes, &events);
        }
        true
    }

    /// Removes the copies, and the keys that the commands have created for other shards.
    fn remove_foreign_keys(&mut self, foreign: &ForeignKeys<'_>) {
        for key in &foreign.names {
            let place = self.place(key);
            let revision = self.revision;
            for db in 0..self.databases() {
                let item = self.database(db).remove(place, revision);
                self.garbage.item(item);

                if self.sites.is_some() {
                    let shadow = self.shadow_database(db).remove(place, revision);
                    self.garbage.item(shadow);
                }
            }
        }
    }
}

// The participant's commit.
impl KeyspaceState {
    /// Applies the changes that the coordinator has made to this shard's keys. The coordinator has announced their
    /// events to its listeners.
    pub(super) fn install_changes(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        encoded: &[u8],
    ) -> Result<(), Corrupt> {
        // The coordinator has rolled all commands back.
        if encoded.is_empty() {
            return Ok(());
        }

        let Changes { written, removed, cells, events } = self.decode_changes(encoded)?;
        let events = self.decode_foreign_events(lock, events)?;
        let written = written.iter().flat_map(View::items);
        let written = written.map(|(db, item)| KeyChange { db, key: item.key(), item: Some(item) });
        self.revision += 1;

        let mut advanced = Vec::new();
        for change in written.chain(removed) {
            advanced.extend(self.install_change(id, lock, change));
        }

        self.capture_foreign_events(events);

        if let Some(cells) = cells {
            self.install_cells(lock, cells)?;
        }

        // The coordinator lacks the cursors of these streams, so it could not record what their groups have read.
        for AdvancedGroups { db, place, touched } in advanced {
            self.revision += 1;
            self.record_key(db, place, &touched);
        }
        Ok(())
    }

    fn decode_changes<'a>(&self, encoded: &'a [u8]) -> Result<Changes<'a>, Corrupt> {
        let mut reader = Reader::new("decision", encoded);
        let packed = reader.bytes()?;
        let written = if packed.is_empty() { None } else { Some(self.unpack_keys(packed)?) };

        let mut removed =
            reader.rest(|reader| Ok(KeyChange { db: reader.u16()?, key: reader.bytes()?, item: None }))?;
        let events = removed.pop_if(|last| last.db == EVENTS).map_or(&[][..], |last| last.key);
        let cells = removed.pop_if(|last| last.db == SHADOWS).map(|last| last.key);
        Ok(Changes { written, removed, cells, events })
    }

    /// Stores or removes one key, if the lock covers it. The decision has the keys of all participants.
    fn install_change<'a>(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        change: KeyChange<'a>,
    ) -> Option<AdvancedGroups<'a>> {
        let KeyChange { db, key, item } = change;
        let place = self.place(key);
        if db >= self.databases() || !lock.covers(place.slot) {
            return None;
        }

        // An excerpt replaces only the ends of its list.
        let list_ends = self.list_ends_of(lock);
        if let Some(item) = item
            && let Some(ends) = list_ends
            && self.install_ends(db, item, id, ends)
        {
            return None;
        }

        // The item has a revision of the coordinator, and needs one of this shard.
        let revision = self.revision;
        let old = match item {
            Some(item) => {
                let new = item.rekeyed(key, revision, item.head().expire_at, self.now_ms);
                self.database(db).upsert(place, revision, |_| Some(new))
            }
            None => {
                // The key may have existed only on the coordinator.
                self.end_mark(place.mark_name(db));
                self.database(db).remove(place, revision)
            }
        };

        let mut advanced = None;
        if self.sites.is_some() {
            // A key with a partial copy is replaced only if it has expired. The coordinator has then cancelled only the
            // cells that it had.
            if old.as_ref().zip(list_ends).is_some_and(|(old, ends)| is_copy_partial(old, ends)) {
                self.record_item(db, place, None, &Touched::WHOLE);
            }
            let touched = acks_on_copy(&self.hasher, old.as_ref(), item);
            advanced = touched.map(|touched| AdvancedGroups { db, place, touched });
        }

        self.garbage.item(old);
        self.effects.changed(db, key);
        match item {
            Some(_) => self.waiters.signal(db, key),
            None => self.waiters.signal_removal(db, key),
        }
        advanced
    }
}
