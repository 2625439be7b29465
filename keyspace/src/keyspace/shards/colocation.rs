//! Changes a tenant's colocation rules, and moves its keys to their new slots.
//!
//! Invariant: the rules change only while the primary shard has all buckets, and no lock or hidden database depends on a slot.
//! Other shards get the rules with their first buckets.
//!
//! Keys keep their revisions, so WATCH notices nothing. Waiting calls are indexed by key, and stay as they are. An idempotency
//! record does not know its key, so it keeps its slot, and the next split waits until it has expired.

use crate::base::buckets::Obstacle;
use crate::base::colocation::Colocation;
use crate::base::error::CmdError;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::item::Item;
use crate::keyspace::flash::sweep::{SweepGoal, Sweeper};
use crate::keyspace::sites::steps::HAS_SITES;
use crate::state::db::{Database, Place};
use crate::state::flash::scan::scan;
use crate::state::keyspace_state::KeyspaceState;
use crate::trie::Keyed;

const IS_LOADING: CmdError = CmdError::fixed("ERR it imports data or copies its source");

impl KeyspaceState {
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
            self.view.colocation = self.colocation.changed_to(rules, last_expiry.unwrap_or(0));
            self.revision += 1;
            (0..self.dbs.len()).for_each(|db| self.move_keys(db));
            out.ok();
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
            // Without a frequency, the move does not count as a use of the keys.
            let mut database =
                Database { slots: &mut self.view.dbs[db], due: &mut self.due[db], former: None, frequency: None };
            // A load would read the block again, and fill a cache that `before` keeps.
            database.slots.make_resident(Place { slot, ..new }, Some(&item));
            let moved = database.remove(Place { slot, ..new }, revision);
            database.upsert(new, revision, |_| moved);
            if item.is_split() {
                // The chunks of its value have new ids, but old revisions.
                database.slots.moved_bucket(new.slot, revision);
            }
            let Some(stub) = stub.filter(|_| most_loaded > 0) else { continue };
            loaded += item.tier_bytes();
            if loaded > most_loaded {
                self.view.run_sweep(&mut Sweeper::new(stub.block.extent().flash().clone()), SweepGoal::UnloadAll);
                loaded = 0;
            }
        }
    }
}
