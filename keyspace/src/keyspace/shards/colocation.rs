//! Changes a tenant's colocation rules, and moves its keys to their new slots.
//!
//! With several shards, that is a transaction on all of them. While they are locked, each stages its departing keys at
//! their next shards (`departures.rs`). A shard without buckets gets the rules with its first ones.
//!
//! Invariant: the rules change only while no other lock, and no hidden database, depends on a slot.
//!
//! Keys keep their revisions, so WATCH notices nothing, but the marks of missing keys end: a mark does not know its
//! key, and so cannot follow it to another slot. All minimums of the revisions rise, because a key's new bucket may
//! have a lower one than its old bucket. Waiting calls stay, unless their keys leave the shard. An idempotency record
//! does not know its key, so it keeps its slot, and the next split waits until it has expired.

use crate::base::buckets::{ALL_BUCKETS, Obstacle, bucket_of};
use crate::base::colocation::Colocation;
use crate::base::error::{CmdError, Corrupt};
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::entry::Unit;
use crate::item::Item;
use crate::keyspace::flash::sweep::{SweepGoal, Sweeper};
use crate::keyspace::shards::departures::unpack_shipments;
use crate::keyspace::shards::moves::HAS_LINK;
use crate::keyspace::shards::parts::rules_of;
use crate::keyspace::sites::steps::HAS_SITES;
use crate::state::db::{Database, Place};
use crate::state::flash::scan::scan;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{ShardLock, TransactionId};
use crate::state::view::View;
use crate::trie::Keyed;

const IS_LOADING: CmdError = CmdError::fixed("ERR it imports data or copies its source");
const IS_MOVING: CmdError = CmdError::fixed("ERR buckets are still moving");
const HAS_RECORDS: CmdError = CmdError::fixed(
    "ERR it has idempotency keys, which cannot change shards ('quorate tenant clear-idempotency-keys' removes them)",
);

impl View {
    /// Whether this transaction has locked the shard to change its rules.
    pub fn changes_rules(&self, id: TransactionId) -> bool {
        let has_rules = |lock: &ShardLock<'_>| Unit::read(lock.part).is_ok_and(|part| rules_of(&part).is_some());
        self.locks.whole == Some(id) && self.has_lock_where(id, has_rules)
    }

    /// Why one of several shards cannot take other rules now.
    pub(super) fn refusal_of_new_rules(&self) -> Option<CmdError> {
        if self.sites.is_some() {
            return Some(HAS_SITES);
        }
        if self.has_active_link() {
            return Some(HAS_LINK);
        }
        if self.layout.outgoing.is_some() {
            return Some(IS_MOVING);
        }

        let has_live_records = self.records.iter().any(|record| !record.is_expired(self.now_ms));
        has_live_records.then_some(HAS_RECORDS).or_else(|| self.refusal_for_waiting_events())
    }
}

impl KeyspaceState {
    /// Runs this shard's part of a change of rules in several shards: removes the keys that leave, and stores those
    /// that other shards have staged here.
    pub(super) fn commit_rules(&mut self, rules: Vec<String>, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        // The lock has checked that all idempotency records have expired.
        self.set_rules(rules, 0);

        for shipment in unpack_shipments(self.take_pieces()) {
            self.store_shipment(&shipment?)?;
        }
        self.raise_minimums();

        // Clients that track a key may not listen to its next shard.
        self.effects.database_changed(0);
        out.ok();
        self.dismiss_calls()
    }

    fn store_shipment(&mut self, shipment: &View) -> Result<(), Corrupt> {
        // The keys keep their revisions, so this shard must continue after those of their last one.
        self.revision = self.revision.max(shipment.revision) + 1;

        for (db, item) in shipment.items() {
            let place = self.place(item.key());
            if db >= self.databases() || !self.owns_slot(place.slot) {
                return Err(Corrupt::Bytes { what: "staged key", why: "it belongs to another shard" });
            }
            self.put_moved(db.into(), place, item.clone());
        }
        Ok(())
    }

    fn owns_slot(&self, slot: u16) -> bool {
        bucket_of(slot) & self.layout.buckets != 0
    }

    /// Changes the rules of a tenant with one shard, which needs no transaction.
    pub(super) fn colocate(&mut self, rules: Vec<String>, out: &mut ReplyBuf) {
        let is_only_shard = self.has_whole_tenant() && self.layout.outgoing.is_none();

        if rules == self.colocation.rules() {
            out.ok();
        } else if !is_only_shard {
            out.fail(&Colocation::HAS_SHARDS);
        } else if self.sites.is_some() {
            out.fail(&HAS_SITES);
        } else if self.link().is_some_and(|link| link.is_loading) {
            out.fail(&IS_LOADING);
        } else if !self.locks.is_empty() {
            Obstacle::Locked.put(out);
        } else {
            let last_record_expiry_ms = self.records.iter().filter_map(Item::expire_at).max();
            let receipts = self.take_all_receipts();
            self.set_rules(rules, last_record_expiry_ms.unwrap_or(0));
            self.put_all_receipts(receipts);
            self.raise_minimums();
            out.ok();
        }
    }

    /// Replaces the rules, and moves all keys to their new slots. Idempotency records with slots of the old rules live
    /// until `old_records_until_ms`.
    fn set_rules(&mut self, rules: Vec<String>, old_records_until_ms: u64) {
        self.view.colocation = self.colocation.changed_to(rules, old_records_until_ms);
        self.revision += 1;
        self.end_marks_in(ALL_BUCKETS);

        for db in 0..self.dbs.len() {
            let keys_before = self.dbs[db].len();
            self.move_keys(db);
            debug_assert!(
                self.layout.is_sharded() || self.dbs[db].len() == keys_before,
                "invariant: the only shard keeps all its keys under new rules ({} of {keys_before})",
                self.dbs[db].len()
            );
        }
    }

    /// Write access to a database that does not count as a use of its keys, so that eviction does not favour them.
    fn database_without_use(&mut self, db: usize) -> Database<'_> {
        Database::plain(&mut self.view.dbs[db], &mut self.due[db])
    }

    /// Stores an item in its new slot, with the revision that it has.
    fn put_moved(&mut self, db: usize, place: Place<'_>, item: Item) {
        let revision = self.revision;
        let is_split = item.is_split();
        let mut database = self.database_without_use(db);
        database.upsert(place, revision, |_| Some(item));

        // The chunks of a split value have new ids now, but old revisions. The next checkpoint must write them anyway.
        if is_split {
            database.slots.moved_bucket(place.slot, revision);
        }
    }

    /// Moves the keys of a database to their slots under the present rules. Removes those that belong to other shards.
    fn move_keys(&mut self, db: usize) {
        let before = self.dbs[db].clone();
        let revision = self.revision;

        // A key on flash is loaded for its move, and a sweep unloads it again. Each sweep can rewrite all blocks, so as
        // many keys as possible share one.
        let max_loaded_bytes = self.settings.limit(Setting::FlashRam) as u64 / 2;
        let mut loaded_bytes = 0;

        // The scan yields only the items, so each key's label also says whether it was on flash.
        let labelled_keys = before.keys().map(|((slot, hash), key)| ((slot, hash, key.stub()), key));
        for ((old_slot, hash, stub), item) in scan(labelled_keys) {
            let old_place = Place { key: item.key(), slot: old_slot, hash };
            let new_place = Place { slot: self.colocation.slot_of(item.key()), ..old_place };
            if new_place.slot == old_slot {
                continue;
            }

            // The scan has read the item. A load by `remove` would read its block again, and fill a cache that `before`
            // keeps.
            self.view.dbs[db].make_resident(old_place, Some(&item));
            let Some(removed) = self.database_without_use(db).remove(old_place, revision) else { continue };
            if !self.owns_slot(new_place.slot) {
                continue;
            }
            self.put_moved(db, new_place, removed);

            if let Some(stub) = stub
                && max_loaded_bytes > 0
            {
                loaded_bytes += item.tier_bytes();
                if loaded_bytes > max_loaded_bytes {
                    let mut sweeper = Sweeper::new(stub.block.extent().flash().clone());
                    self.view.run_sweep(&mut sweeper, SweepGoal::UnloadAll);
                    loaded_bytes = 0;
                }
            }
        }
    }
}
