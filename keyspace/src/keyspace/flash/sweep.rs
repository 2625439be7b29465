//! The sweep moves keys to flash and empties caches ([`crate::flash`]). It visits the leaves of all databases in a
//! circle.
//!
//! Each batch has three steps, so that no IO happens under the keyspace's lock: [`Sweeper::plan`] needs read access,
//! [`SweepPlan::run`] none, and [`Keyspace::install`] write access.
//!
//! Invariant: the sweep changes no revision, no chunk and no stored size.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::base::buckets::BUCKET_SLOTS;
use crate::flash::store::WINDOW;
use crate::flash::{Flash, Misses, without_io};
use crate::item::Item;
use crate::keyspace::Keyspace;
use crate::state::db::Expiries;
pub use crate::state::flash::batch::SweepBatch;
use crate::state::flash::batch::Visit;
use crate::state::flash::policy::{Policy, Unload};
use crate::state::flash::unload::{self, Scope};
use crate::state::hidden::SHADOWS;
use crate::state::view::View;
use crate::trie::Keyed;

/// A plan ends after it has looked at this many leaves or pages, or has this many bytes of split values.
const VISITED_LEAVES: usize = 1024;
const VALUE_BYTES: u64 = 16 << 20;
/// A visit moves at most this many pages of a value.
const PAGES: usize = 4096;
/// The least budget of a replica.
pub const MIN_FLASH_BUDGET: u64 = 16 << 20;

/// The estimated memory of a replica, in bytes. Not part of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlashUsage {
    /// Tags, stubs and handles, the tables of slots, and the index of expiries.
    pub index: u64,
    /// Data that is only in memory, and all of `large`.
    pub resident: u64,
    /// The part of `resident` that does not move to flash: shadows, idempotency records, scripts, users, waiting calls,
    /// and `large`.
    pub fixed: u64,
    /// Values above 16 MB in memory, except lists and streams. The sweep moves them only if
    /// [`Sweeper::take_large_values`] allows it.
    pub large: u64,
    /// Data on flash that is in memory, too, without `large`.
    pub cached: u64,
    /// Data on flash, as a quota counts it but without the gaps of sparse strings. The store needs more, for whole
    /// pages and outdated keys.
    pub on_flash: u64,
}

impl FlashUsage {
    /// What counts towards a budget.
    pub fn memory(&self) -> u64 {
        self.index + self.resident + self.cached
    }

    /// Whether entries should wait for the sweep: memory exceeds the budget by a thirty-second, and the sweep can free
    /// an eighth of it.
    pub fn needs_backpressure(&self, budget: u64) -> bool {
        self.memory() > budget.saturating_add(budget / 32) && self.resident - self.fixed + self.cached > budget / 8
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
            usage.large += tiers.large;
            usage.cached += tiers.cached;
            usage.on_flash += tiers.unloaded;
        }
        FlashUsage { resident: usage.resident + usage.fixed, fixed: usage.fixed + usage.large, ..usage }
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

/// Which values a sweep moves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Values {
    Small,
    All,
    /// It visits only the leaves with [large values](FlashUsage::large).
    Large,
}

/// The position of a replica's sweep.
pub struct Sweeper {
    flash: Flash,
    values: Values,
    /// The number of a database, and a cursor in it.
    db: u16,
    cursor: u64,
    /// The current database and bucket, and the revision at which the sweep has entered it the time before.
    bucket: Option<(u16, u16)>,
    since: u64,
    /// The revision at which the sweep has last entered each bucket.
    entered: BTreeMap<(u16, u16), u64>,
}

/// The leaves that the next batch changes.
pub struct SweepPlan {
    flash: Flash,
    visits: Vec<Visit>,
    misses: Misses,
    ends_circle: bool,
}

impl Sweeper {
    /// A sweep that begins with the first key.
    pub fn new(flash: Flash) -> Self {
        Self { flash, values: Values::Small, db: 0, cursor: 0, bucket: None, since: 0, entered: BTreeMap::new() }
    }

    /// A sweep that visits only the leaves with [large values](FlashUsage::large).
    pub fn of_large_values(flash: Flash) -> Self {
        Self { values: Values::Large, ..Self::new(flash) }
    }

    /// Writes to this store from now on.
    pub fn set_flash(&mut self, flash: Flash) {
        self.flash = flash;
    }

    /// Sets whether [large values](FlashUsage::large) move, too.
    pub fn take_large_values(&mut self, takes: bool) {
        self.values = if takes { Values::All } else { Values::Small };
    }

    /// Chooses the next leaves: at most 64, among about a thousand. It does no IO.
    pub fn plan(&mut self, view: &View, goal: SweepGoal) -> SweepPlan {
        let mut plan = match goal {
            SweepGoal::UnloadUnused => self.plan_for(view, Some(Unload::Unused(self.since))),
            SweepGoal::UnloadAll => self.plan_for(view, Some(Unload::All)),
            SweepGoal::LoadAll => self.plan_for(view, None),
        };
        if goal == SweepGoal::LoadAll {
            plan.misses = without_io(|| plan.visits.iter().for_each(|visit| unload::look_at_all(visit.leaf.items()))).1;
        }
        plan
    }

    /// Like [`Self::plan`], for *cleaning*. It rewrites the blocks that are
    /// [leaving](crate::flash::BlockStore::leaving), those of other stores, and those with many outdated keys. Nothing
    /// enters or leaves memory.
    pub fn plan_cleaning(&mut self, view: &View) -> SweepPlan {
        self.plan_for(view, Some(Unload::Clean))
    }

    fn plan_for(&mut self, view: &View, unload: Option<Unload>) -> SweepPlan {
        let policy = unload.map(|unload| Policy::new(self.flash.clone(), unload, view.now_ms));
        let policy =
            policy.map(|policy| if self.values == Values::Small { policy } else { policy.with_large_values() });
        let mut visits = Vec::new();
        let ends_circle = self.advance(view, policy, &mut visits);
        SweepPlan { flash: self.flash.clone(), visits, misses: Misses::default(), ends_circle }
    }

    /// Returns whether it has passed the last leaf. Without a policy, it chooses leaves to load.
    fn advance(&mut self, view: &View, mut policy: Option<Policy>, visits: &mut Vec<Visit>) -> bool {
        let (first, mut visited, mut bytes) = (self.db, 0, 0);
        for (db, slots) in view.numbered().filter(|(db, slots)| (first..SHADOWS).contains(db) && slots.len() > 0) {
            if db > self.db {
                (self.db, self.cursor) = (db, 0);
            }
            while let Some((slot, leaf)) = slots.leaf_from(self.cursor) {
                if visits.len() >= WINDOW || visited >= VISITED_LEAVES || bytes >= VALUE_BYTES {
                    return false;
                }
                let (bucket, tiers, items) = (slot / BUCKET_SLOTS, slots.tiers_of_bucket(slot), leaf.items());
                if self.bucket.replace((db, bucket)) != Some((db, bucket)) {
                    self.since = self.entered.insert((db, bucket), view.revision).unwrap_or(0);
                }
                let is_done = match policy.as_mut().map(|policy| &mut policy.unload) {
                    Some(Unload::Unused(since)) => {
                        *since = self.since;
                        self.values == Values::Large && tiers.large == 0
                    }
                    Some(Unload::All) => tiers.resident + tiers.cached == 0,
                    _ => tiers.unloaded == 0,
                };
                if is_done {
                    self.cursor = u64::from((bucket + 1) * BUCKET_SLOTS) << 32;
                    continue;
                }

                self.cursor = (u64::from(slot) << 32) + u64::from(leaf.tags()[leaf.tags().len() - 1]) + 1;
                let values = || items.resident().iter().filter(|item| Item::is_split(item));
                visited += 1 + values()
                    .filter(|item| item.paged().is_some())
                    .map(|item| item.stored_bytes() >> 14)
                    .sum::<u64>() as usize;
                if self.values == Values::Large && !values().any(Item::is_large_in_memory) {
                    continue;
                }

                if policy.as_ref().map_or_else(|| unload::has_unloaded(items), |policy| policy.changes(items)) {
                    bytes += values().map(Item::tier_bytes).sum::<u64>();
                    let unload = policy.clone().map(|policy| (Scope::Leaf { pages: PAGES }, policy));
                    visits.push(Visit { db, slot, leaf, unload });
                } else if let Some(policy) = policy.as_ref().filter(|policy| policy.trims()) {
                    unload::clear_uses(items, policy);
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
        SweepBatch::write(&self.flash, self.visits)
    }
}

impl Keyspace {
    /// Swaps in the keys of a batch, except for those that have changed since its plan. It does no IO.
    pub fn install(&mut self, batch: &mut SweepBatch) {
        self.state.view.install_batch(batch);
    }

    /// Runs a sweep to the end of its circle, for callers that may hold the keyspace during IO.
    pub fn sweep(&mut self, sweeper: &mut Sweeper, goal: SweepGoal) {
        self.state.view.run_sweep(sweeper, goal);
    }
}

impl View {
    pub(in crate::keyspace) fn run_sweep(&mut self, sweeper: &mut Sweeper, goal: SweepGoal) {
        loop {
            let plan = sweeper.plan(self, goal);
            let is_last = plan.ends_circle();
            self.install_batch(&plan.run());
            if is_last {
                return;
            }
        }
    }
}
