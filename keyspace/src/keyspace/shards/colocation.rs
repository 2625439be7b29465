//! Changes a tenant's colocation rules, and moves its keys to their new slots.
//!
//! With several shards, that is a transaction on all of them. While they are locked, each stages its departing keys at
//! their next shards (`departures.rs`). A shard without buckets gets the rules with its first ones.
//!
//! Invariant: the rules change only while no other lock, and no hidden database, depends on a slot.
//!
//! Keys keep their revisions, so WATCH notices nothing. Waiting calls stay, unless their keys leave the shard. An
//! idempotency record does not know its key, so it keeps its slot, and the next split waits until it has expired.

use crate::base::buckets::{Obstacle, bucket_of};
use crate::base::colocation::Colocation;
use crate::base::error::{CmdError, Corrupt};
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::entry::Unit;
use crate::item::Item;
use crate::keyspace::flash::sweep::{SweepGoal, Sweeper};
use crate::keyspace::shards::departures::unpack;
use crate::keyspace::shards::moves::HAS_LINK;
use crate::keyspace::sites::steps::HAS_SITES;
use crate::state::db::{Database, Place};
use crate::state::flash::scan::scan;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::TransactionId;
use crate::state::view::View;
use crate::steps::Step;
use crate::trie::Keyed;

const IS_LOADING: CmdError = CmdError::fixed("ERR it imports data or copies its source");
const IS_MOVING: CmdError = CmdError::fixed("ERR buckets are still moving");
const HAS_RECORDS: CmdError = CmdError::fixed(
    "ERR it has idempotency keys, which cannot change shards ('quorate tenant clear-idempotency-keys' removes them)",
);

/// The new rules, if this part of a transaction changes them.
pub(super) fn rules_of<'p>(part: &'p Unit<'_>) -> Option<&'p [String]> {
    let Unit::Step(step) = part else { return None };
    if let Step::Colocate(rules) = &**step { Some(rules) } else { None }
}

impl View {
    /// Whether this transaction has locked the shard to change its rules.
    pub fn changes_rules(&self, id: TransactionId) -> bool {
        self.locks.whole == Some(id)
            && self.is_lock(id, |lock| Unit::read(lock.part).is_ok_and(|part| rules_of(&part).is_some()))
    }

    /// Why one of several shards cannot take other rules now.
    pub(super) fn why_rules_stay(&self) -> Option<CmdError> {
        let reasons = [
            (self.sites.is_some(), HAS_SITES),
            (!self.may_evict(), HAS_LINK),
            (self.layout.outgoing.is_some(), IS_MOVING),
            (self.records.iter().any(|record| !record.is_expired(self.now_ms)), HAS_RECORDS),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }
}

impl KeyspaceState {
    /// This shard's part of a change of rules in several shards.
    pub(super) fn commit_rules(&mut self, rules: Vec<String>, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        self.set_rules(rules, 0);

        for arrived in unpack(self.take_pieces()) {
            let arrived = arrived?;
            self.revision = self.revision.max(arrived.revision) + 1;
            for (db, item) in arrived.items() {
                let place = self.place(item.key());
                if db >= self.databases() || bucket_of(place.slot) & self.layout.buckets == 0 {
                    return Err(Corrupt::Bytes { what: "staged key", why: "it belongs to another shard" });
                }
                self.put_moved(db.into(), place, item.clone());
            }
        }

        // Clients that track a key may not listen to its next shard.
        self.effects.database_changed(0);
        out.ok();
        self.dismiss_calls()
    }

    pub(super) fn colocate(&mut self, rules: Vec<String>, out: &mut ReplyBuf) {
        if rules == self.colocation.rules() {
            out.ok();
        } else if self.layout.is_sharded() || self.layout.outgoing.is_some() || !self.layout.is_home {
            out.fail(&Colocation::HAS_SHARDS);
        } else if self.sites.is_some() {
            out.fail(&HAS_SITES);
        } else if self.link().is_some_and(|link| link.is_loading) {
            out.fail(&IS_LOADING);
        } else if !self.locks.is_empty() {
            Obstacle::Locked.put(out);
        } else {
            let last_expiry = self.records.iter().filter_map(Item::expire_at).max();
            self.set_rules(rules, last_expiry.unwrap_or(0));
            out.ok();
        }
    }

    fn set_rules(&mut self, rules: Vec<String>, old_records_until_ms: u64) {
        self.view.colocation = self.colocation.changed_to(rules, old_records_until_ms);
        self.revision += 1;

        for db in 0..self.dbs.len() {
            let keys = self.dbs[db].len();
            self.move_keys(db);
            debug_assert!(
                self.layout.is_sharded() || self.dbs[db].len() == keys,
                "invariant: the only shard keeps all its keys under new rules ({} of {keys})",
                self.dbs[db].len()
            );
        }
    }

    /// Without a frequency, a move does not count as a use of the keys.
    fn uncounted(&mut self, db: usize) -> Database<'_> {
        Database::plain(&mut self.view.dbs[db], &mut self.due[db])
    }

    fn put_moved(&mut self, db: usize, place: Place<'_>, item: Item) {
        let (revision, is_split, mut database) = (self.revision, item.is_split(), self.uncounted(db));
        database.upsert(place, revision, |_| Some(item));
        if is_split {
            // The chunks of its value have new ids, but old revisions.
            database.slots.moved_bucket(place.slot, revision);
        }
    }

    fn move_keys(&mut self, db: usize) {
        let (before, revision, colocation) = (self.dbs[db].clone(), self.revision, self.colocation.clone());
        // Each sweep can rewrite all blocks, so as many keys as possible share one.
        let (most_loaded, mut loaded) = (self.settings.limit(Setting::FlashRam) as u64 / 2, 0);
        let keys = before.keys().map(|((slot, hash), key)| ((slot, hash, key.stub()), key));
        for ((slot, hash, stub), item) in scan(keys) {
            let new = Place { key: item.key(), slot: colocation.slot_of(item.key()), hash };
            if new.slot == slot {
                continue;
            }

            // A load would read the block again, and fill a cache that `before` keeps.
            self.view.dbs[db].make_resident(Place { slot, ..new }, Some(&item));
            let moved = self.uncounted(db).remove(Place { slot, ..new }, revision);
            let Some(moved) = moved.filter(|_| bucket_of(new.slot) & self.layout.buckets != 0) else { continue };
            self.put_moved(db, new, moved);

            let Some(stub) = stub.filter(|_| most_loaded > 0) else { continue };
            loaded += item.tier_bytes();
            if loaded > most_loaded {
                self.view.run_sweep(&mut Sweeper::new(stub.block.extent().flash().clone()), SweepGoal::UnloadAll);
                loaded = 0;
            }
        }
    }
}
