//! Eviction. The leader chooses keys by its own records of their use, and an entry removes them on all members.
//!
//! A read records its access in the item itself, and members exchange these records outside the log. Invariant: they
//! are in no chunk, and never influence the result of an entry.

use std::borrow::Cow;

use bytes::Bytes;

use crate::base::error::Corrupt;
use crate::base::eviction::{Frequency, Order, Policy};
use crate::base::hasher::{Rng, SLOTS};
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::effects::Event;
use crate::entry::{KeyList, encode_evict_unit};
use crate::item::{Item, Sizes};
use crate::keyspace::Keyspace;
use crate::state::db::Slots;
use crate::state::events::rules::Rules;
use crate::state::flash::block::OwnedStub;
use crate::state::flash::scan::scan;
use crate::state::keys::Key;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;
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
/// The length of a run with flash, where each run costs a read: about the keys of a block.
const RUN_ON_FLASH: usize = 32;

/// What an eviction has to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excess {
    /// Any keys, with about this many bytes of [`View::footprint`].
    Bytes(u64),
    /// This many documents of search indexes. Other keys would not make the indexes smaller.
    Documents(u64),
}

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

    /// A unit that evicts about this many bytes of [`View::footprint`], or a part of them. `None`
    /// if it finds no key that the policy allows to evict. It waits for keys on flash; [`Evictor::sample`] does not.
    pub fn choose(&mut self, keyspace: &Keyspace, now_ms: u64, bytes: u64) -> Option<Bytes> {
        let (ranking, keys) = self.begin(keyspace, now_ms, bytes)?;
        ranking.unit(keys.into_iter())
    }

    /// The part of [`Evictor::choose`] that needs the keyspace. It does no IO.
    pub fn sample(&mut self, keyspace: &Keyspace, now_ms: u64, bytes: u64) -> Option<EvictionSample> {
        let (ranking, keys) = self.begin(keyspace, now_ms, bytes)?;
        let (mut items, mut stubs) = (Vec::new(), Vec::new());
        for (db, key) in keys {
            match key {
                Key::Resident(item) => items.push((db, item.clone())),
                Key::Stub(stub) => stubs.push((db, stub.owned())),
            }
        }
        Some(EvictionSample { ranking, items, stubs })
    }

    /// A unit that evicts this many documents of search indexes, or a part of them. It waits for keys on flash.
    ///
    /// Documents may be rare among the keys, so the indexes supply the candidates: for each random number, `draw`
    /// returns the key of a document that the policy may evict.
    pub fn choose_documents<K: AsRef<[u8]>>(
        &mut self,
        view: &View,
        now_ms: u64,
        count: u64,
        draw: impl FnOnce(Policy, &[u64]) -> Vec<K>,
    ) -> Option<Bytes> {
        let policy =
            view.settings.policy().filter(|_| view.has_evictable_keys() && !view.settings.is_paused_at(now_ms))?;
        let numbers: Vec<u64> = (0..sample_size(view, count)).map(|_| self.rng.next_u64()).collect();
        let keys = draw(policy, &numbers);

        let with_same_tag = keys.iter().map(K::as_ref).flat_map(|key| {
            let place = view.place(key);
            view.dbs[0].with_tag(place.slot, place.hash).map(move |candidate| (key, candidate))
        });
        let sample = scan(with_same_tag).filter(|(key, item)| item.key() == *key).map(|(_, item)| (0, item));
        self.ranking(view, policy, now_ms, Excess::Documents(count)).unit_of_items(&Vec::from_iter(sample))
    }

    fn begin<'s>(&mut self, keyspace: &'s Keyspace, now_ms: u64, bytes: u64) -> Option<(Ranking, Vec<(u16, Key<'s>)>)> {
        let state = &keyspace.state;
        let policy =
            state.settings.policy().filter(|_| state.has_evictable_keys() && !state.settings.is_paused_at(now_ms))?;
        let wanted = bytes.div_ceil((state.footprint() / state.keys()).max(1));

        let keys = self.candidates(state, policy, sample_size(state, wanted));
        Some((self.ranking(state, policy, now_ms, Excess::Bytes(bytes)), keys))
    }

    fn ranking(&mut self, view: &View, policy: Policy, now_ms: u64, excess: Excess) -> Ranking {
        let now_ms = now_ms.max(view.now_ms);
        Ranking {
            order: policy.order,
            frequency: Frequency::of(&view.settings, now_ms),
            now_ms,
            seed: self.rng.next_u64(),
            samples: samples_per_key(view),
            excess,
            revision: view.revision,
            event_rules: view.stored_event_rules(),
        }
    }

    /// About `size` keys that the policy may evict, each with its database. Some may be repeated.
    fn candidates<'s>(&mut self, state: &'s KeyspaceState, policy: Policy, size: usize) -> Vec<(u16, Key<'s>)> {
        let run = if state.dbs.iter().any(Slots::has_unloaded) { RUN_ON_FLASH } else { RUN };
        let mut found = Vec::with_capacity(size + run);
        let may_go = |key: Key<'_>| !policy.is_volatile || key.has_ttl();
        let keys = state.keys();
        for _ in 0..(*SAMPLE.end()).min(16 * size) / run {
            if found.len() >= size {
                break;
            }
            let mut nth = self.rng.below(keys);
            for (slots, db) in state.dbs.iter().zip(0..) {
                if let Some((cursor, _)) = slots.nth(nth) {
                    slots.keys_before(SLOTS, cursor, run, |key| found.extend(may_go(key).then_some((db, key))));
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
                let rest = due.starting(slots, from, share, |key| found.extend(may_go(key).then_some((db, key))));
                next = next.min(rest.map_or(u64::MAX, |rest| rest.max(from + 1)));
            }
            self.next_expiry = if next == u64::MAX { 0 } else { next };
        }
        found
    }
}

/// The number of candidates for each evicted key.
fn samples_per_key(view: &View) -> usize {
    // Redis keeps the best candidates for its next round. Twice its samples make up for that.
    2 * view.settings.limit(Setting::MaxmemorySamples).clamp(1, MAX_SAMPLES)
}

/// The number of candidates for a unit that should evict this many keys.
fn sample_size(view: &View, wanted: u64) -> usize {
    let wanted = wanted.min(UNIT_KEYS as u64) as usize;
    (wanted * samples_per_key(view)).clamp(*SAMPLE.start(), *SAMPLE.end())
}

/// Candidates for eviction, some of which may be on flash.
pub struct EvictionSample {
    ranking: Ranking,
    items: Vec<(u16, Item)>,
    stubs: Vec<(u16, OwnedStub)>,
}

impl EvictionSample {
    /// The rest of [`Evictor::choose`]. It waits for the store, caches nothing, and needs no lock.
    pub fn choose(&self) -> Option<Bytes> {
        let items = self.items.iter().map(|(db, item)| (*db, Key::Resident(item)));
        self.ranking.unit(items.chain(self.stubs.iter().map(|(db, stub)| (*db, Key::Stub(stub.stub())))))
    }
}

/// How to choose among candidates.
struct Ranking {
    order: Order,
    frequency: Option<Frequency>,
    now_ms: u64,
    seed: u64,
    /// The number of candidates for each evicted key.
    samples: usize,
    excess: Excess,
    /// The revision of the sample.
    revision: u64,
    /// Their streams are never evicted.
    event_rules: Rules,
}

impl Ranking {
    fn unit<'s>(&self, candidates: impl Iterator<Item = (u16, Key<'s>)>) -> Option<Bytes> {
        self.unit_of_items(&Vec::from_iter(scan(candidates)))
    }

    fn unit_of_items(&self, sample: &[(u16, Cow<'_, Item>)]) -> Option<Bytes> {
        let now_ms = self.now_ms;
        let worth = |item: &Item| match (self.frequency, self.order) {
            (Some(frequency), _) => (u64::from(item.frequency(frequency)), !item.unused_seconds(now_ms)),
            (None, Order::Ttl) => (item.due_at(), 0),
            (None, Order::Random) => (Rng::new(self.seed ^ item.revision()).next_u64(), 0),
            (None, _) => (!item.unused_seconds(now_ms), 0),
        };
        let mut ranked: Vec<_> =
            sample.iter().map(|(db, item)| (worth(item), item.revision(), *db, item.key(), &**item)).collect();
        ranked.retain(|(_, _, db, key, _)| self.event_rules.of_stream(*db, key).is_none());
        ranked.sort_unstable_by_key(|(worth, revision, db, key, _)| (*worth, *revision, *db, *key));
        ranked.dedup_by_key(|(_, _, db, key, _)| (*db, *key));
        let (mut keys, mut freed, mut unit_bytes) = (Vec::new(), 0, 0);
        for (_, _, db, key, item) in ranked.iter().take(ranked.len().div_ceil(self.samples).min(UNIT_KEYS)) {
            keys.push((*db, *key));
            let Sizes { footprint, stored, .. } = item.sizes();
            (freed, unit_bytes) = (freed + footprint.max(stored), unit_bytes + key.len());
            let is_enough = match self.excess {
                Excess::Bytes(bytes) => freed >= bytes,
                Excess::Documents(count) => keys.len() as u64 >= count,
            };
            if is_enough || unit_bytes >= UNIT_BYTES {
                break;
            }
        }
        (!keys.is_empty()).then(|| encode_evict_unit(self.revision, keys.into_iter()))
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
        let revision = self.revision;
        let policy = self.settings.policy().filter(|_| self.may_evict() && self.settings.pause().is_none());
        while let Some((db, key)) = keys.next_key()? {
            let place = self.place(key);
            let item = self.dbs.get(usize::from(db)).and_then(|slots| slots.get(place));
            // The policy may have changed, too.
            let may_go = |item: &Item| policy.is_some_and(|policy| !policy.is_volatile || item.expire_at().is_some());
            let must_stay = self.locks.cover(place.slot) || self.event_rules().of_stream(db, key).is_some();
            if must_stay || !item.is_some_and(|item| item.revision() <= chosen_at && may_go(item)) {
                continue;
            }
            let Some(item) = self.database(db).remove(place, revision) else { continue };
            self.record_removal(db, place);
            self.evicted += 1;
            self.effects.recorder.command(db, &[b"DEL", key]);
            self.effects.changed(db, key);
            self.announce_removal(db, &item, Event::EVICTED);
            self.garbage.item(Some(item));
            self.waiters.signal_removal(db, key);
        }
        self.capture_eviction();
        out.ok();
        self.serve_ready()
    }
}
