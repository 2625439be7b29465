//! Removes expired keys through the log.
//!
//! The leader sleeps until [`Keyspace::next_due_ms`], lists keys with [`Keyspace::due`], and proposes them as an
//! *expire unit*. Every replica then checks each key again, because an entry in between may have changed it.
//!
//! A key is *due* if it has expired, or if some of its elements have, such as the fields of a hash. An expire unit also
//! cleans two kinds of hidden databases: the records of idempotency keys, and the *shadows*, which hold a site's merge
//! state and its tombstones.
//!
//! The *horizon* is the time up to which keys may be removed. Without sites it is the present. A site stays at the time
//! up to which it has all writes of the other sites, because a late write may still extend a TTL.

use bytes::Bytes;

use super::Keyspace;
use crate::base::error::Corrupt;
use crate::base::reply::ReplyBuf;
use crate::entry::KeyList;
use crate::state::db::{Expiries, Slots};
use crate::state::hidden::{SHADOWS, is_shadow};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::records::RECORDS;
use crate::trie::Keyed;

/// The number of elements that each mention of a key in an expire unit removes. Part of the replicated rules: members
/// that removed more or fewer would diverge.
const EXPIRE_ELEMENTS: usize = 128;

impl Keyspace {
    /// Keys for an expire unit, with their databases, about `limit` at most. A key is repeated if one mention cannot
    /// remove all its expired elements. While a link follows a live Redis, only that source expires keys, so this lists
    /// only the items of hidden databases.
    pub fn due(&self, now_ms: u64, limit: usize) -> Vec<(u16, Bytes)> {
        let databases = if self.follows() { 0 } else { self.databases() };
        self.due_in(databases, now_ms, limit)
    }

    /// Like [`Keyspace::due`], for the first `databases` databases, even while a link follows a source. The simulator
    /// calls this to check that its tests notice a group that expires its source's keys.
    pub fn due_in(&self, databases: u16, now_ms: u64, limit: usize) -> Vec<(u16, Bytes)> {
        let state = &self.state;
        // Reads never use a time before that of the last entry, and this must find everything that a read hides.
        let now_ms = now_ms.max(state.now_ms);
        let horizon_ms = self.horizon_ms(now_ms);
        let mut found = Vec::new();

        for ((slots, expiries), db) in state.dbs.iter().zip(&state.due).zip(0..databases) {
            list_due(db, slots, expiries, horizon_ms, limit, &mut found);
        }

        // Other sites do not write idempotency records, so these need not wait for the horizon.
        list_due(RECORDS, &state.records, &state.record_index.due, now_ms, limit, &mut found);

        let shadows = state.collectable(limit.saturating_sub(found.len()));
        found.extend(shadows.into_iter().map(|(db, shadow)| (db, Bytes::copy_from_slice(shadow.key()))));
        found
    }

    /// The earliest time at which [`Keyspace::due`] finds a key, unless the keyspace changes.
    pub fn next_due_ms(&self) -> Option<u64> {
        let state = &self.state;

        // With a start of 0 and a limit of 0, `starting` visits no key, and only returns the first time in the index.
        let first_due_ms = |slots: &Slots, expiries: &Expiries| expiries.starting(slots, 0, 0, |_| ());

        let of_keys = if self.follows() {
            None
        } else {
            state.dbs.iter().zip(&state.due).filter_map(|(slots, expiries)| first_due_ms(slots, expiries)).min()
        };
        // Time alone does not move the horizon past the writes that have arrived from other sites; only an entry does.
        // So a key that is due after the furthest possible horizon needs no timer.
        let of_keys = of_keys.filter(|due_ms| *due_ms <= self.horizon_ms(u64::MAX));

        // For the same reason, a tombstone is due at once or not at all.
        let has_tombstones_to_collect = !state.collectable(1).is_empty();
        let of_shadows = has_tombstones_to_collect.then_some(0);

        let of_records = first_due_ms(&state.records, &state.record_index.due);
        [of_keys, of_shadows, of_records].into_iter().flatten().min()
    }
}

/// Adds the keys of one database that are due by `until_ms` to `found`, until that has about `limit` mentions.
fn list_due(db: u16, slots: &Slots, expiries: &Expiries, until_ms: u64, limit: usize, found: &mut Vec<(u16, Bytes)>) {
    let most_keys = limit.saturating_sub(found.len());
    expiries.due(slots, until_ms, most_keys, |item| {
        // One mention removes a whole key, but only a batch of elements.
        let most_mentions = limit.saturating_sub(found.len()).max(1);
        let elements =
            if item.is_expired(until_ms) { 0 } else { item.expired(until_ms, most_mentions * EXPIRE_ELEMENTS) };
        let mentions = elements.div_ceil(EXPIRE_ELEMENTS).max(1);

        let key = Bytes::copy_from_slice(item.key());
        found.extend(std::iter::repeat_n((db, key), mentions));
    });
}

impl KeyspaceState {
    /// Applies an expire unit. Its reply is the number of keys that it has removed.
    pub(super) fn run_expire(&mut self, mut keys: KeyList<'_>, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        self.revision += 1;
        let horizon_ms = self.horizon_ms(self.now_ms);
        let mut removed = 0;

        while let Some((db, key)) = keys.next_key()? {
            // The numbers of hidden databases lie above those of clients.
            if db == RECORDS {
                // The look-up removes the record if it has expired.
                self.live_record(key);
            }
            if is_shadow(db) {
                self.collect(db - SHADOWS, key);
            }
            if db >= self.databases() {
                continue;
            }

            // The look-up may load the key from flash, which counts against the entry's limit of loaded data.
            self.prepare_key(db, key);

            // The key may have been deleted, or have got a later TTL, since the leader listed it.
            let place = self.place(key);
            let Some(item) = self.dbs[usize::from(db)].get(place).filter(|item| item.due_at() <= horizon_ms) else {
                continue;
            };
            // A cross-shard transaction relies on its locked keys staying as they are. A later unit removes the key.
            if self.locks.cover(place.slot) {
                continue;
            }

            if item.is_expired(horizon_ms) {
                removed += i64::from(self.remove_expired(db, place));
            } else {
                self.remove_expired_elements(db, place, horizon_ms, EXPIRE_ELEMENTS);
            }
        }

        out.int(removed);
        // A removal ends some blocking calls, such as XREADGROUP.
        self.serve_ready()
    }
}
