//! The sweep moves keys to flash and empties caches ([`crate::flash`]). It visits the leaves of all databases in a circle.
//!
//! Each batch has three steps, so that no IO happens under the keyspace's lock: [`Sweeper::plan`] needs read access,
//! [`SweepPlan::run`] none, and [`Keyspace::install`] write access.
//!
//! Invariant: the sweep changes no revision, no chunk and no stored size.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::mem::take;

use crate::base::buckets::BUCKET_SLOTS;
use crate::base::mutant;
use crate::flash::account::Account;
use crate::flash::store::WINDOW;
use crate::flash::{Flash, Misses, without_io};
use crate::item::Item;
use crate::keyspace::Keyspace;
use crate::state::db::Expiries;
use crate::state::flash::unload::{self, Unload, Written};
use crate::state::hidden::SHADOWS;
use crate::state::keys::{Key, KeyItems};
use crate::state::view::View;
use crate::trie::{Keyed, SharedLeaf};

/// A plan ends after it has looked at this many leaves, or has this many bytes of split values.
const VISITED_LEAVES: usize = 1024;
const VALUE_BYTES: u64 = 16 << 20;
/// The least budget of a replica.
pub const MIN_FLASH_BUDGET: u64 = 16 << 20;

/// The estimated memory of a replica, in bytes. Not part of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlashUsage {
    /// Tags, stubs and handles, the tables of slots, and the index of expiries.
    pub index: u64,
    /// Data that is only in memory.
    pub resident: u64,
    /// The part of `resident` that never moves to flash: shadows, idempotency records, scripts, users and waiting calls.
    pub fixed: u64,
    /// Data on flash that is in memory, too.
    pub cached: u64,
    /// Data on flash, as a quota counts it but without the gaps of sparse strings. The store needs more, for whole pages and
    /// outdated keys.
    pub on_flash: u64,
}

impl FlashUsage {
    /// What counts towards a budget.
    pub fn memory(&self) -> u64 {
        self.index + self.resident + self.cached
    }

    /// Whether entries should wait for the sweep: memory exceeds 125% of the budget, and the sweep can free a quarter of it.
    pub fn needs_backpressure(&self, budget: u64) -> bool {
        self.memory() > budget.saturating_add(budget / 4) && self.resident - self.fixed + self.cached > budget / 4
    }
}

impl View {
    /// Where the data is. It leaves out buckets that the shard has released.
    pub fn flash_usage(&self) -> FlashUsage {
        let mut usage = FlashUsage { index: self.table_bytes(), fixed: self.stored_bytes(), ..FlashUsage::default() };
        for slots in self.dbs.iter().chain(&self.staged) {
            let tiers = slots.tiers();
            usage.index += tiers.index + Expiries::ENTRY_BYTES * slots.expires();
            usage.resident += tiers.resident;
            usage.fixed -= slots.stored_bytes();
            usage.cached += tiers.cached;
            usage.on_flash += tiers.unloaded;
        }
        FlashUsage { resident: usage.resident + usage.fixed, ..usage }
    }
}

/// What a sweep does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepGoal {
    /// Unloads what was not used since its last visit. Without any use, three circles unload everything.
    UnloadUnused,
    /// Unloads everything.
    UnloadAll,
    /// Makes everything resident, after `flash-ram` was set to 0.
    LoadAll,
}

/// The position of a replica's sweep.
pub struct Sweeper {
    flash: Flash,
    /// The number of a database, and a cursor in it.
    db: u16,
    cursor: u64,
    /// The current database and bucket, and the revision at which the sweep has entered it the time before.
    bucket: Option<(u16, u16)>,
    since: u64,
    /// The revision at which the sweep has last entered each bucket.
    entered: BTreeMap<(u16, u16), u64>,
}

struct Visit {
    db: u16,
    slot: u16,
    leaf: SharedLeaf<KeyItems>,
    /// `None` to load the leaf.
    unload: Option<Unload>,
}

/// The leaves that the next batch changes.
pub struct SweepPlan {
    flash: Flash,
    visits: Vec<Visit>,
    misses: Misses,
    ends_circle: bool,
}

/// A batch whose IO is done. It keeps the replaced leaves, so drop it after releasing the lock.
pub struct SweepBatch {
    visits: Vec<Visit>,
    written: Vec<Written>,
}

impl Sweeper {
    /// A sweep that begins with the first key.
    pub fn new(flash: Flash) -> Self {
        Self { flash, db: 0, cursor: 0, bucket: None, since: 0, entered: BTreeMap::new() }
    }

    /// Chooses the next leaves: at most 64, among about a thousand. It does no IO.
    pub fn plan(&mut self, view: &View, goal: SweepGoal) -> SweepPlan {
        let mut plan =
            SweepPlan { flash: self.flash.clone(), visits: Vec::new(), misses: Misses::default(), ends_circle: false };
        plan.ends_circle = self.advance(view, goal, &mut plan.visits);
        if goal == SweepGoal::LoadAll {
            let keys = plan.visits.iter().flat_map(|visit| visit.leaf.items().keys());
            plan.misses = without_io(|| keys.filter_map(Key::item).for_each(|item| _ = item.value())).1;
        }
        plan
    }

    /// Returns whether it has passed the last leaf.
    fn advance(&mut self, view: &View, goal: SweepGoal, visits: &mut Vec<Visit>) -> bool {
        let (first, mut visited, mut bytes) = (self.db, 0, 0);
        for (db, slots) in view.numbered().filter(|(db, slots)| (first..SHADOWS).contains(db) && slots.len() > 0) {
            if db > self.db {
                (self.db, self.cursor) = (db, 0);
            }
            while let Some((slot, leaf)) = slots.leaf_from(self.cursor) {
                if visits.len() >= WINDOW || visited >= VISITED_LEAVES || bytes >= VALUE_BYTES {
                    return false;
                }
                visited += 1;
                let (bucket, tiers, items) = (slot / BUCKET_SLOTS, slots.tiers_of_bucket(slot), leaf.items());
                if self.bucket.replace((db, bucket)) != Some((db, bucket)) {
                    self.since = self.entered.insert((db, bucket), view.revision).unwrap_or(0);
                }
                let (unload, is_done) = match goal {
                    SweepGoal::UnloadUnused => (Some(Unload::Unused(self.since)), false),
                    SweepGoal::UnloadAll => (Some(Unload::All), tiers.resident + tiers.cached == 0),
                    SweepGoal::LoadAll => (None, tiers.unloaded == 0),
                };
                if is_done {
                    self.cursor = u64::from((bucket + 1) * BUCKET_SLOTS) << 32;
                    continue;
                }
                self.cursor = (u64::from(slot) << 32) + u64::from(leaf.tags()[leaf.tags().len() - 1]) + 1;
                let has_unloaded =
                    || items.keys().any(|key| key.resident().is_none_or(|item| item.unloaded().is_some()));
                if unload.map_or_else(has_unloaded, |unload| unload.changes(items)) {
                    bytes +=
                        items.resident().iter().filter(|item| Item::is_split(item)).map(Item::tier_bytes).sum::<u64>();
                    visits.push(Visit { db, slot, leaf, unload });
                } else {
                    unload::clear_uses(items);
                }
            }
        }
        (self.db, self.cursor, self.bucket) = (0, 0, None);
        true
    }
}

impl SweepPlan {
    /// Whether it changes nothing. Then the other steps are not necessary.
    pub fn is_empty(&self) -> bool {
        self.visits.is_empty()
    }

    /// Whether the next plan begins with the first key again.
    pub fn ends_circle(&self) -> bool {
        self.ends_circle
    }

    /// Reads and writes the blocks. It waits for the store.
    pub fn run(self) -> SweepBatch {
        self.misses.load(u64::MAX);
        let leaves: Vec<_> = self.visits.iter().filter_map(|visit| Some((visit.leaf.items(), visit.unload?))).collect();
        SweepBatch { written: unload::write(&self.flash, &leaves), visits: self.visits }
    }
}

impl SweepBatch {
    /// Whether the store has rejected a block, whose keys then stay in memory. Call it before [`Keyspace::install`].
    pub fn has_failed(&self) -> bool {
        self.written.iter().any(|written| written.has_failed)
    }
}

impl Keyspace {
    /// Swaps in the leaves of a batch, except for those that have changed since its plan. It does no IO.
    pub fn install(&mut self, batch: &mut SweepBatch) {
        self.state.view.install_batch(batch);
    }

    /// Runs a sweep to the end of its circle, for callers that may hold the keyspace during IO.
    pub fn sweep(&mut self, sweeper: &mut Sweeper, goal: SweepGoal) {
        self.state.view.run_sweep(sweeper, goal);
    }
}

impl View {
    fn install_batch(&mut self, batch: &mut SweepBatch) {
        let (hasher, mut written) = (self.hasher, take(&mut batch.written).into_iter());
        for Visit { db, slot, leaf, unload } in &batch.visits {
            let (tag, written) = (leaf.tags()[0], written.next().unwrap_or_default());
            let Some(slots) = self.slots_mut(*db) else { continue };
            let is_same =
                |now: SharedLeaf<KeyItems>| now.is(leaf) || mutant!(StaleLeafInstalled) && now.tags() == leaf.tags();
            if !slots.slot(*slot).and_then(|keys| keys.leaf_from(tag)).is_some_and(is_same) {
                continue;
            }
            let new = match unload {
                Some(unload) => {
                    unload::swapped(leaf.items(), written, &slots.account(*slot, || Account::new(hasher)), *unload)
                }
                None => unload::loaded(leaf.items()),
            };
            slots.rearrange(*slot, tag, |_, items| *items = new);
        }
    }

    pub(in crate::keyspace) fn run_sweep(&mut self, sweeper: &mut Sweeper, goal: SweepGoal) {
        loop {
            let plan = sweeper.plan(self, goal);
            let is_last = plan.ends_circle();
            self.install_batch(&mut plan.run());
            if is_last {
                return;
            }
        }
    }
}
