//! The state before a script, for [`undo`](super::undo).

use crate::base::entry_budget::EntryBudget;
use crate::effects::EffectsMark;
use crate::state::db::{Expiries, Slot, Slots};
use crate::state::minimums::Minimums;
use crate::state::rollback::former_keys::FormerKeys;
use crate::state::rollback::tally::Tally;
use crate::state::sites::peers::ShadowState;
use crate::state::watch_marks::WatchMarks;

/// The state before a script, as far as the script has changed it.
pub(crate) struct RollbackPoint {
    pub(super) dbs: Vec<FormerDatabase>,
    pub(super) revision: u64,
    pub(super) minimums: Minimums,
    pub(super) watch_marks: WatchMarks,
    pub(super) writes: u64,
    pub(super) effects: EffectsMark,
    pub(super) ready: usize,
    pub(super) memory_left: u64,
    pub(super) entry_budget: EntryBudget,
    /// The size of all keys, if there is a ceiling.
    pub(in crate::state) key_bytes: u64,
    pub(super) expired: [u64; 2],
    pub(super) shadow_state: ShadowState,
    /// The items with the definitions of search indexes, once the script has changed those.
    pub(in crate::state) scripts: Option<Slot>,
}

/// A database that a script has changed. It can be a shadow.
pub(super) struct FormerDatabase {
    /// Its number before the script.
    pub(super) number: u16,
    /// Its present number.
    pub(super) now: u16,
    /// See [`Slots::floor`].
    pub(super) floor: u64,
    pub(super) keys: FormerKeys,
    /// Everything that was in it when the script flushed it for the first time. Later changes need not be kept.
    pub(super) flushed: Option<(Slots, Expiries)>,
}

impl RollbackPoint {
    /// `slots` are those of the database.
    pub(super) fn database(&mut self, now: u16, slots: &Slots) -> &mut FormerDatabase {
        let at = self.dbs.iter().position(|former| former.now == now).unwrap_or_else(|| {
            let (keys, floor) = (FormerKeys::new(self.revision), slots.floor());
            // Most scripts change one database. Room for four, as `push` would make, is too large for the allocator's
            // fast path.
            self.dbs.reserve_exact(1);
            self.dbs.push(FormerDatabase { number: now, now, floor, keys, flushed: None });
            self.dbs.len() - 1
        });
        &mut self.dbs[at]
    }

    /// Keeps only the handles of the former values that are on flash.
    pub(in crate::state) fn drop_caches(&mut self) {
        self.dbs.iter_mut().for_each(|former| former.keys.drop_caches());
    }

    /// Where to keep the keys of a database before they change.
    pub(in crate::state) fn keys(&mut self, db: u16, slots: &Slots) -> &mut FormerKeys {
        &mut self.database(db, slots).keys
    }

    /// The keys that were missing at this point and have been written since, each with its database or shadow.
    pub(crate) fn created_keys(&self) -> impl Iterator<Item = (u16, &[u8])> {
        self.dbs.iter().flat_map(|former| former.keys.created().map(|key| (former.now, key)))
    }

    /// The changes since this point, in all databases.
    #[inline]
    pub(crate) fn tally(&self) -> Tally {
        self.dbs.iter().fold(Tally::default(), |sum, former| sum + former.keys.tally)
    }
}
