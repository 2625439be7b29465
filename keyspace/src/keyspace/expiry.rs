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
//!
//! Only an expire unit lets the shard's time go back to that of a new era, and only once no key is due.

use bytes::Bytes;

use super::Keyspace;
use crate::base::buckets::ALL_BUCKETS;
use crate::base::error::Corrupt;
use crate::base::reply::ReplyBuf;
use crate::base::time::ShardTime;
use crate::entry::KeyList;
use crate::state::db::{Expiries, Slots};
use crate::state::hidden::{SHADOWS, is_shadow};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::records::RECORDS;
use crate::trie::Keyed;

/// The number of elements that each mention of a key in an expire unit removes. Part of the replicated rules: members
/// that removed more or fewer would diverge.
const EXPIRE_ELEMENTS: usize = 128;
/// Before the time goes back, an expire unit removes up to this many keys that it does not list. A move or a
/// transaction may still bring due keys, so the leader's list alone may be incomplete. Part of the replicated rules.
const UNLISTED_KEYS: usize = 1000;

impl Keyspace {
    /// Keys for an expire unit, with their databases, about `limit` at most. A key is repeated if one mention cannot
    /// remove all its expired elements. While a link follows a live Redis, only that source expires keys, so this lists
    /// only the items of hidden databases. So it does during CLIENT PAUSE.
    pub fn due(&self, now_ms: u64, limit: usize) -> Vec<(u16, Bytes)> {
        let keeps_keys = self.follows() || self.state.pause_keeps_keys_at(now_ms);
        let databases = if keeps_keys { 0 } else { self.databases() };
        self.due_in(databases, now_ms, limit)
    }

    /// Like [`Keyspace::due`], for the first `databases` databases, even while a link follows a source. The simulator
    /// calls this to check that its tests notice a group that expires its source's keys.
    pub fn due_in(&self, databases: u16, now_ms: u64, limit: usize) -> Vec<(u16, Bytes)> {
        let state = &self.state;
        // Reads never use a time before that of the last entry, and this must find everything that a read hides.
        let now_ms = now_ms.max(state.now_ms);
        let mut found = state.expired_keys_in(databases, now_ms, limit);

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
        let pause_end_ms = state.settings.pause().map_or(0, |pause| pause.end_ms);
        let of_keys = of_keys.map(|due_ms| due_ms.max(pause_end_ms));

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
    /// Moves the shard's time on to that of an entry. A new leader's clock may be behind, but a key that has expired
    /// must not come back.
    #[inline]
    pub(super) fn follow_stamp(&mut self, stamped: ShardTime) {
        self.stamped = stamped;
        if stamped.era >= self.era && stamped.ms >= self.now_ms {
            self.view.era = stamped.era;
            self.view.now_ms = stamped.ms;
        }
    }

    /// Whether the entry is from a later era, which the shard has not entered yet.
    #[inline]
    pub(super) fn must_go_back(&self) -> bool {
        self.stamped.era > self.era
    }

    /// The due keys of the first `databases` databases, and the due records of idempotency keys. See [`Keyspace::due`].
    fn expired_keys_in(&self, databases: u16, now_ms: u64, limit: usize) -> Vec<(u16, Bytes)> {
        let horizon_ms = self.horizon_ms(now_ms);
        let mut found = Vec::new();

        for ((slots, expiries), db) in self.dbs.iter().zip(&self.due).zip(0..databases) {
            list_due(db, slots, expiries, horizon_ms, limit, &mut found);
        }

        // Other sites do not write idempotency records, so these need not wait for the horizon.
        list_due(RECORDS, &self.records, &self.record_index.due, now_ms, limit, &mut found);
        found
    }

    /// Removes a key or some of its elements, if they are due. Returns whether it has removed a key of a client.
    fn expire_key(&mut self, db: u16, key: &[u8], horizon_ms: u64) -> bool {
        // The numbers of hidden databases lie above those of clients.
        if db == RECORDS {
            // The look-up removes the record if it has expired.
            self.live_record(key);
        }
        if is_shadow(db) {
            self.collect(db - SHADOWS, key);
        }
        // A pause may have begun since the leader listed the key.
        if db >= self.databases() || self.pause_keeps_keys() {
            return false;
        }

        // The look-up may load the key from flash, which counts against the entry's limit of loaded data.
        self.prepare_key(db, key);

        // The key may have been deleted, or have got a later TTL, since the leader listed it.
        let place = self.place(key);
        let Some(item) = self.dbs[usize::from(db)].get(place).filter(|item| item.due_at() <= horizon_ms) else {
            return false;
        };
        // A cross-shard transaction relies on its locked keys staying as they are. A later unit removes the key.
        if self.locks.cover(place.slot) {
            return false;
        }

        if item.is_expired(horizon_ms) {
            return self.remove_expired(db, place);
        }
        self.remove_expired_elements(db, place, horizon_ms, EXPIRE_ELEMENTS);
        false
    }

    /// Removes the last due keys, and goes back to the time of the entry's era unless some remain.
    fn enter_stamped_era(&mut self, horizon_ms: u64) {
        let databases = if self.follows() { 0 } else { self.databases() };
        let mut unlisted = self.expired_keys_in(databases, self.now_ms, UNLISTED_KEYS);
        if unlisted.len() >= UNLISTED_KEYS {
            return;
        }

        // The order of the index is not part of the state.
        unlisted.sort_unstable();
        for (db, key) in unlisted {
            self.expire_key(db, &key, horizon_ms);
        }

        if self.expired_keys_in(databases, self.now_ms, 1).is_empty() {
            self.move_pause_back(self.stamped.ms);
            self.view.era = self.stamped.era;
            self.view.now_ms = self.stamped.ms;
            self.view.script_us = 0;

            // Retained keys now exist again without a write.
            if self.retains_expired_keys() {
                self.end_marks_in(ALL_BUCKETS);
                for db in 0..self.databases() {
                    self.effects.database_changed(db);
                }
            }
        }
    }

    /// Applies an expire unit. Its reply is the number of listed keys that it has removed.
    pub(super) fn run_expire(&mut self, mut keys: KeyList<'_>, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        self.revision += 1;
        let horizon_ms = self.horizon_ms(self.now_ms);
        let mut removed = 0;

        while let Some((db, key)) = keys.next_key()? {
            removed += i64::from(self.expire_key(db, key, horizon_ms));
        }
        if self.must_go_back() {
            self.enter_stamped_era(horizon_ms);
        }

        out.int(removed);
        // A removal ends some blocking calls, such as XREADGROUP.
        self.serve_ready()
    }
}
