//! The keys of a database that a script has changed, as they were before.

use std::collections::BTreeMap;
use std::mem::take;

use crate::item::Item;
use crate::state::rollback::tally::{Change, Tally};
use crate::trie::Keyed;

/// This many existing keys are kept without an allocation. Most scripts change no more.
const FEW: usize = 4;

/// See the module's documentation.
pub(crate) struct FormerKeys {
    /// The revision before the script.
    since: u64,
    /// The first keys that existed.
    few: [Option<Item>; FEW],
    /// The other keys. `None` if the key did not exist.
    items: BTreeMap<Box<[u8]>, Option<Item>>,
    /// The script has flushed the database, which keeps all of it. Later changes are only counted.
    pub(super) is_flushed: bool,
    /// The running change has added its key.
    is_first_change: bool,
    pub(super) tally: Tally,
}

impl FormerKeys {
    pub(super) fn new(since: u64) -> Self {
        Self {
            since,
            few: [const { None }; FEW],
            items: BTreeMap::new(),
            is_flushed: false,
            is_first_change: false,
            tally: Tally::default(),
        }
    }

    /// Call it before a key changes. An item that is in here is shared, so the change copies it.
    pub(in crate::state) fn keep(&mut self, key: &[u8], item: Option<&Item>) {
        // Invariant: the script has changed every later item, so the former one is here.
        let is_new = item.is_some_and(|item| item.revision() > self.since);
        let is_kept = || self.few.iter().flatten().any(|kept| kept.key() == key) || self.items.contains_key(key);
        if is_new || self.is_flushed || is_kept() {
            return;
        }

        self.is_first_change = true;
        match self.few.iter_mut().find(|kept| kept.is_none()).filter(|_| item.is_some()) {
            Some(free) => *free = item.cloned(),
            None => _ = self.items.insert(key.into(), item.cloned()),
        }
    }

    /// Call it after the key has changed.
    #[inline(never)]
    pub(in crate::state) fn count(&mut self, change: Change) {
        self.tally.count(change);
        if take(&mut self.is_first_change) {
            self.tally.count_kept(change);
        }
    }

    /// The keys that did not exist.
    pub(super) fn created(&self) -> impl Iterator<Item = &[u8]> {
        self.items.iter().filter(|(_, item)| item.is_none()).map(|(key, _)| &**key)
    }

    /// See [`Item::drop_caches`].
    pub(super) fn drop_caches(&mut self) {
        self.few.iter_mut().chain(self.items.values_mut()).flatten().for_each(Item::drop_caches);
    }

    /// In the order of the keys.
    pub(super) fn into_items(mut self) -> impl Iterator<Item = (Box<[u8]>, Option<Item>)> {
        self.items.extend(self.few.into_iter().flatten().map(|item| (item.key().into(), Some(item))));
        self.items.into_iter()
    }
}
