//! Leaves whose blocks are written, on their way into the live keyspace.

use crate::flash::account::Account;
use crate::flash::store::Flash;
use crate::state::flash::policy::Policy;
use crate::state::flash::unload::{self, Scope, Written};
use crate::state::hidden::SHADOWS;
use crate::state::keys::KeyItems;
use crate::state::view::View;
use crate::trie::SharedLeaf;

/// A leaf as it was when its visit was planned.
pub(crate) struct Visit {
    pub(crate) db: u16,
    pub(crate) slot: u16,
    pub(crate) leaf: SharedLeaf<KeyItems>,
    /// `None` to load the leaf.
    pub(crate) unload: Option<(Scope, Policy)>,
}

/// A batch whose IO is done. It keeps the replaced leaves, so drop it after releasing the lock.
pub struct SweepBatch {
    pub(crate) visits: Vec<Visit>,
    /// One for each visit that unloads. `None` after a failure.
    pub(crate) written: Option<Vec<Written>>,
}

impl SweepBatch {
    /// Writes the blocks of these visits. It waits for the store.
    pub(crate) fn write(flash: &Flash, visits: Vec<Visit>) -> Self {
        let unloading = visits.iter().filter_map(|visit| Some((visit.leaf.items(), visit.unload.as_ref()?)));
        let leaves = Vec::from_iter(unloading.map(|(leaf, (scope, policy))| (leaf, *scope, policy)));
        Self { written: unload::write(flash, &leaves), visits }
    }

    /// Whether it has anything that was written.
    pub fn has_blocks(&self) -> bool {
        self.written.iter().flatten().any(|written| !written.is_empty())
    }

    /// Whether the store has rejected a block. The keys of the batch then stay in memory.
    pub fn has_failed(&self) -> bool {
        self.written.is_none()
    }
}

impl View {
    pub(crate) fn install_batch(&mut self, batch: &SweepBatch) {
        let (hasher, nothing, mut written) = (self.hasher, Written::default(), batch.written.iter().flatten());
        for Visit { db, slot, leaf, unload } in &batch.visits {
            let (tag, written) = (leaf.tags()[0], written.next().unwrap_or(&nothing));
            let Some(slots) = self.slots_mut(*db).filter(|_| *db < SHADOWS) else { continue };
            let Some(now) = slots.slot(*slot).and_then(|keys| keys.leaf_from(tag)) else { continue };

            let new = match unload {
                Some((_, policy)) if policy.trims() || !written.is_empty() => {
                    let account = slots.account(*slot, || Account::new(hasher));
                    unload::swapped((now.tags(), now.items()), (leaf.tags(), leaf.items()), written, &account, policy)
                }
                // Otherwise it might wait for the store.
                None if now.is(leaf) => unload::loaded(leaf.items()),
                _ => continue,
            };
            slots.rearrange(*slot, now.tags()[0], |_, items| *items = new);
        }
    }
}
