//! Eviction. The leader chooses keys by its own records of their use, and an entry removes them on all members.
//!
//! A read records its access in the item itself, and members exchange these records outside the log. Invariant: they are in no chunk,
//! and never influence the result of an entry.

use bytes::Bytes;

use crate::base::error::Corrupt;
use crate::base::eviction::{Frequency, Order, Policy};
use crate::base::hasher::Rng;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::effects::Event;
use crate::entry::{KeyList, encode_evict_unit};
use crate::item::Item;
use crate::keyspace::Keyspace;
use crate::state::db::Place;
use crate::state::keyspace_state::KeyspaceState;
use crate::trie::Keyed;

/// Maximum number of keys in a unit, and of the bytes of all but the last.
const UNIT_KEYS: usize = 1024;
const UNIT_BYTES: usize = 1 << 20;
/// Limits of a sample. Entries wait while it is taken.
const SAMPLE: std::ops::RangeInclusive<usize> = 64..=8192;
/// A larger `maxmemory-samples` would leave too few keys for a unit.
const MAX_SAMPLES: usize = 32;
/// A sample consists of runs of this many adjacent keys, which are cheaper to find than single ones.
const RUN: usize = 8;

/// Chooses the keys to evict. The leader keeps one.
pub struct Evictor {
    rng: Rng,
    /// The expiry at which to continue among the keys with a TTL, if samples find too few of them.
    next_expiry: u64,
}

impl Evictor {
    /// Creates an evictor with this seed.
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::new(seed), next_expiry: 0 }
    }

    /// A unit that evicts about this many bytes of [`View::footprint`](crate::View::footprint), or a part of them. `None`
    /// if it finds no key that the policy allows to evict.
    pub fn choose(&mut self, keyspace: &Keyspace, now_ms: u64, bytes: u64) -> Option<Bytes> {
        let (state, now_ms) = (&keyspace.state, now_ms.max(keyspace.now_ms));
        let policy = state.settings.policy().filter(|_| state.has_evictable_keys())?;
        let wanted = bytes.div_ceil((state.footprint() / state.keys()).max(1)).min(UNIT_KEYS as u64) as usize;
        // Redis keeps the best candidates for its next round. Twice its samples make up for that.
        let samples = 2 * state.settings.limit(Setting::MaxmemorySamples).clamp(1, MAX_SAMPLES);
        let size = wanted.saturating_mul(samples).clamp(*SAMPLE.start(), *SAMPLE.end());
        let (sample, frequency) = (self.sample(state, policy, size), Frequency::of(&state.settings, now_ms));
        let seed = self.rng.next_u64();
        let worth = |item: &Item| match (frequency, policy.order) {
            (Some(frequency), _) => (u64::from(item.frequency(frequency)), !item.unused_seconds(now_ms)),
            (None, Order::Ttl) => (item.due_at(), 0),
            (None, Order::Random) => (Rng::new(seed ^ item.revision()).next_u64(), 0),
            (None, _) => (!item.unused_seconds(now_ms), 0),
        };
        let mut ranked: Vec<_> =
            sample.iter().map(|(db, item)| (worth(item), item.revision(), *db, item.key(), *item)).collect();
        ranked.sort_unstable_by_key(|(worth, revision, db, key, _)| (*worth, *revision, *db, *key));
        ranked.dedup_by_key(|(_, _, db, key, _)| (*db, *key));
        let (mut keys, mut freed, mut unit_bytes) = (Vec::new(), 0, 0);
        for (_, _, db, key, item) in ranked.iter().take(ranked.len().div_ceil(samples).min(UNIT_KEYS)) {
            keys.push((*db, *key));
            let (footprint, stored) = item.sizes();
            (freed, unit_bytes) = (freed + footprint.max(stored), unit_bytes + key.len());
            if freed >= bytes || unit_bytes >= UNIT_BYTES {
                break;
            }
        }
        (!keys.is_empty()).then(|| encode_evict_unit(state.revision, keys.into_iter()))
    }

    /// About `size` keys that the policy may evict, each with its database. Some may be repeated.
    fn sample<'s>(&mut self, state: &'s KeyspaceState, policy: Policy, size: usize) -> Vec<(u16, &'s Item)> {
        let mut found = Vec::with_capacity(size + RUN);
        let may_go = |item: &Item| !policy.is_volatile || item.expire_at().is_some();
        let keys = state.keys();
        for _ in 0..(*SAMPLE.end()).min(16 * size) / RUN {
            if found.len() >= size {
                break;
            }
            let mut nth = self.rng.below(keys);
            for (slots, db) in state.dbs.iter().zip(0..) {
                if let Some(first) = slots.nth(nth) {
                    let Place { slot, hash, .. } = state.place(first.key());
                    let cursor = u64::from(slot) << 32 | u64::from(hash);
                    slots.scan_page(cursor, RUN, |item| found.extend(may_go(item).then_some((db, item))));
                    break;
                }
                nth -= slots.len();
            }
        }
        if policy.is_volatile && (found.len() < size || policy.order == Order::Ttl) {
            // For `volatile-ttl`, the index has the best candidates at its start.
            let from = if policy.order == Order::Ttl && !found.is_empty() { 0 } else { self.next_expiry };
            let mut next = u64::MAX;
            let timed = state.dbs.iter().zip(&state.due).zip(0..).filter(|((slots, _), _)| slots.expires() > 0);
            let share = (size / timed.clone().count().max(1)).max(RUN);
            for ((slots, due), db) in timed {
                let rest = due.starting(slots, from, share, |item| found.extend(may_go(item).then_some((db, item))));
                next = next.min(rest.map_or(u64::MAX, |rest| rest.max(from + 1)));
            }
            self.next_expiry = if next == u64::MAX { 0 } else { next };
        }
        found
    }
}

impl KeyspaceState {
    /// Evicts keys that were chosen at a revision, except for those that were written since.
    pub(super) fn run_evict(
        &mut self,
        chosen_at: u64,
        mut keys: KeyList<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        self.revision += 1;
        let (policy, revision) = (self.settings.policy().filter(|_| self.may_evict()), self.revision);
        while let Some((db, key)) = keys.next_key()? {
            let place = self.place(key);
            let item = self.dbs.get(usize::from(db)).and_then(|slots| slots.get(place));
            // The policy may have changed, too.
            let may_go = |item: &Item| policy.is_some_and(|policy| !policy.is_volatile || item.expire_at().is_some());
            if !item.is_some_and(|item| item.revision() <= chosen_at && may_go(item)) || self.locks.cover(place.slot) {
                continue;
            }
            let item = self.database(db).remove(place, revision);
            self.garbage.item(item);
            self.record_removal(db, place);
            self.evicted += 1;
            self.effects.recorder.command(db, &[b"DEL", key]);
            self.effects.changed(db, key);
            self.effects.event(db, key, Event::EVICTED);
            self.waiters.signal_removal(db, key);
        }
        out.ok();
        self.serve_ready()
    }
}
