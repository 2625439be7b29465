//! The revisions of keys as clients see them. [`Minimums`](super::minimums::Minimums) has the promise.

use crate::base::buckets::{ALL_BUCKETS, bucket_of};
use crate::base::level;
use crate::base::mutant;
use crate::item::Item;
use crate::state::view::View;
use crate::trie::Keyed;

/// A wrong clock raises a revision at most to this value. Lua and JavaScript keep twice as much exactly.
const HIGHEST_JUMP: u64 = 1 << 52;

impl View {
    /// The revision that OBJECT REVISION returns for an item of this database.
    pub(crate) fn shown_revision(&self, db: u16, item: &Item) -> u64 {
        item.revision().max(self.minimums.get(db, self.slot_of(item.key())))
    }

    /// Whether an item is the changed copy of another shard's key. Its owner will give it another revision.
    pub(crate) fn is_changed_copy(&self, item: &Item) -> bool {
        let is_changed = self.has_copies_since.is_some_and(|since| item.revision() > since);
        is_changed && self.layout.buckets & bucket_of(self.slot_of(item.key())) == 0
    }

    /// Shows all keys of a database with the present revision. Call this when keys have arrived with older ones.
    pub(crate) fn raise_minimum(&mut self, db: u16) {
        if self.level >= level::REVISIONS && self.dbsize(db) > 0 && !mutant!(MinimumNotRaised) {
            self.minimums.set(db, self.layout.buckets, self.revision);
        }
    }

    /// Like [`View::raise_minimum`], for all databases.
    pub(crate) fn raise_minimums(&mut self) {
        for db in 0..self.databases() {
            self.raise_minimum(db);
        }
    }

    /// The target of a move may have lost the keys that it had adopted and changed. It then adopts these again.
    fn raise_minimums_of_released_keys(&mut self) {
        let Some(outgoing) = self.layout.released().filter(|_| self.level >= level::REVISIONS) else { return };
        for db in 0..self.databases() {
            if self.released.get(usize::from(db)).is_some_and(|keys| keys.len() > 0) {
                self.minimums.set(db, outgoing.buckets, self.revision);
            }
        }
    }

    /// The state for a restored or recovered group. Clients may have seen later revisions in the history that is now
    /// abandoned, so this one continues at the time in microseconds. No shard makes a change in each microsecond.
    #[doc(hidden)]
    #[must_use]
    pub fn after_lost_history(mut self, now_ms: u64) -> Self {
        // The first unit of a group counts only at revision 0.
        if !self.is_created() {
            return self;
        }

        let now_us = now_ms.max(self.now_ms).saturating_mul(1000);
        self.revision = self.revision.max(now_us.min(HIGHEST_JUMP)) + 1;
        // Eras count in one history, and a time from wrong clocks must not expire the keys of other tenants.
        self.era = 0;
        self.now_ms = self.now_ms.min(now_ms);
        self.script_us = self.script_us.min(now_ms.saturating_mul(1000));

        self.raise_minimums();
        self.raise_minimums_of_released_keys();
        self.end_marks_in(ALL_BUCKETS);
        self.announce_lost_history();

        // A backup may have been taken during CLIENT PAUSE, which concerns only the clients of that time.
        self.settings.set_pause(None);
        self
    }
}
