//! Waiting calls that only *notify*: they take nothing, and report that a key has something for their client.
//!
//! A command with keys of several slots leaves one in each of its shards, and its member then takes the element. At the
//! end of an entry, each key that has changed, or has gained or lost a call, notifies its first calls: as many as it
//! has elements.
//!
//! Invariant: a notification is only an effect. A call stays in its place until its member cancels it, so it needs no
//! state.

use std::collections::{BTreeMap, BTreeSet};

use crate::item::Item;
use crate::state::view::View;
use crate::types::value::ValueRef;

/// The first byte of a *condition*, the argument after each key of a notifying call.
pub(crate) mod condition {
    /// The key is a list.
    pub(crate) const LIST: u8 = b'l';
    /// The key is a sorted set.
    pub(crate) const SORTED_SET: u8 = b'z';
    /// The key is a stream with an entry after the id that follows.
    pub(crate) const AFTER_ID: u8 = b'i';
    /// The consumer group whose name follows has undelivered entries, or no longer exists.
    pub(crate) const GROUP: u8 = b'g';
}

/// The calls that wait for a key: for each condition, their positions in the order of arrival.
type Queues = BTreeMap<Box<[u8]>, BTreeSet<u64>>;

/// The notifying calls by database and key. Derived from their items.
#[derive(Default)]
pub(crate) struct Notifiers {
    keys: BTreeMap<u16, BTreeMap<Box<[u8]>, Queues>>,
    /// The keys to check at the end of the entry.
    changed: BTreeSet<(u16, Box<[u8]>)>,
}

impl Notifiers {
    pub(super) fn add<'a>(&mut self, db: u16, conditions: impl Iterator<Item = (&'a [u8], &'a [u8])>, order: u64) {
        for (key, condition) in conditions {
            let queues = self.keys.entry(db).or_default().entry(key.into()).or_default();
            queues.entry(condition.into()).or_default().insert(order);
            self.changed.insert((db, key.into()));
        }
    }

    pub(super) fn remove<'a>(&mut self, db: u16, conditions: impl Iterator<Item = (&'a [u8], &'a [u8])>, order: u64) {
        let Some(keys) = self.keys.get_mut(&db) else { return };
        for (key, condition) in conditions {
            let Some(queues) = keys.get_mut(key) else { continue };
            if queues.get_mut(condition).is_some_and(|queue| queue.remove(&order) && queue.is_empty()) {
                queues.remove(condition);
            }
            if queues.is_empty() {
                keys.remove(key);
                continue;
            }
            #[cfg(madsim)]
            if crate::base::mutants::on(crate::base::mutants::Mutant::NoCheckAfterCancel) {
                continue;
            }
            // Its client may have left an element for which it was notified.
            self.changed.insert((db, key.into()));
        }
        if keys.is_empty() {
            self.keys.remove(&db);
        }
    }

    /// A key has changed.
    #[inline]
    pub(crate) fn signal(&mut self, db: u16, key: &[u8]) {
        if self.keys.get(&db).is_some_and(|keys| keys.contains_key(key)) {
            self.changed.insert((db, key.into()));
        }
    }

    /// Any key of a database may have changed.
    pub(super) fn signal_database(&mut self, db: u16) {
        self.changed.extend(self.keys.get(&db).into_iter().flat_map(BTreeMap::keys).map(|key| (db, key.clone())));
    }

    /// Whether any key has to be checked.
    #[inline]
    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Returns the positions of the calls to notify.
    pub(super) fn take_ready(&mut self, view: &View) -> BTreeSet<u64> {
        let mut ready = BTreeSet::new();
        for (db, key) in std::mem::take(&mut self.changed) {
            for (condition, queue) in self.keys.get(&db).and_then(|keys| keys.get(&key)).into_iter().flatten() {
                let available = view.available(db, &key, condition);
                #[cfg(madsim)]
                let available = match crate::base::mutants::on(crate::base::mutants::Mutant::OnlyOneCallNotified) {
                    true => available.min(1),
                    false => available,
                };
                ready.extend(queue.iter().take(available));
            }
        }
        ready
    }
}

impl View {
    /// The number of calls with this condition that a key can serve.
    pub(super) fn available(&self, db: u16, key: &[u8], condition: &[u8]) -> usize {
        let item = self.dbs.get(usize::from(db)).and_then(|slots| slots.get(self.place(key)));
        match (condition, item.filter(|item| !item.is_expired(self.now_ms)).map(Item::value)) {
            ([condition::LIST], Some(ValueRef::List(list))) => list.len(),
            ([condition::SORTED_SET], Some(ValueRef::ZSet(set))) => set.len(),
            ([condition::AFTER_ID, id @ ..], Some(ValueRef::Stream(stream))) if stream.has_entry_after(id) => {
                usize::MAX
            }
            ([condition::GROUP, name @ ..], Some(ValueRef::Stream(stream))) => {
                let late = if self.sites.is_some() { stream.count_late(&self.hasher, name) } else { 0 };
                stream.undelivered(&self.hasher, name).map_or(usize::MAX, |new| new + late)
            }
            ([condition::GROUP, ..], _) => usize::MAX,
            _ => 0,
        }
    }
}
