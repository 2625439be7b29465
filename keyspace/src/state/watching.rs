//! Reads and changes a shard's [marks of watched keys](super::watch_marks).

use crate::base::buckets::Buckets;
use crate::base::{level, mutant};
use crate::item::{Head, Item, NEVER};
use crate::state::view::View;
use crate::state::watch_marks::{MOST_WATCH_MARKS, Mark, MarkName, WatchMarks};
use crate::trie::Keyed;

/// At the limit, the oldest of this many marks ends. Part of the replicated rules.
const SAMPLED_MARKS: usize = 8;

impl View {
    /// The number of missing keys that clients watch, and of databases that were replaced.
    pub fn watch_marks(&self) -> usize {
        self.watch_marks.items.len()
    }

    /// The revision of a key's mark, if it has one.
    pub(crate) fn missing_since(&self, db: u16, key: &[u8]) -> Option<u64> {
        self.watch_marks.mark(&self.hasher, self.place(key).mark_name(db)).map(|mark| mark.since)
    }

    /// The revision at which a database was last replaced; 0 if it never was.
    pub(crate) fn replaced_at(&self, db: u16) -> u64 {
        self.watch_marks.item(&self.hasher, &db.to_be_bytes()).map_or(0, Item::revision)
    }

    /// Adds a watcher to the mark of a missing key, and returns the mark's revision.
    pub(crate) fn hold_mark(&mut self, name: MarkName) -> u64 {
        let mark = self.watch_marks.mark(&self.hasher, name).unwrap_or_else(|| {
            self.make_room_for_mark(&name.key());
            Mark { since: self.revision, watchers: 0 }
        });
        self.put_mark(name, Mark { watchers: mark.watchers.saturating_add(1), ..mark });
        mark.since
    }

    /// Takes a watcher from the mark of that revision, which ends with its last one.
    pub(crate) fn release_mark(&mut self, name: MarkName, since: u64) {
        match self.watch_marks.mark(&self.hasher, name).filter(|mark| mark.since == since) {
            Some(Mark { watchers: ..=1, .. }) => self.end_mark(name),
            Some(mark) => self.put_mark(name, Mark { watchers: mark.watchers - 1, ..mark }),
            None => {}
        }
    }

    /// Ends a mark, whatever the number of its watchers.
    pub(crate) fn end_mark(&mut self, name: MarkName) {
        self.watch_marks.remove(&self.hasher, name, self.revision);
    }

    /// Ends all marks in these buckets.
    pub(crate) fn end_marks_in(&mut self, buckets: Buckets) {
        let names = Vec::from_iter(self.watch_marks.names().filter(|name| name.is_in(buckets)));
        names.into_iter().for_each(|name| self.end_mark(name));
    }

    /// Call this after a database has got other keys all at once. That changes each key that it has now, and each that
    /// it had before.
    pub(crate) fn note_replaced_database(&mut self, db: u16) {
        if self.level < level::EXACT_WATCHES || mutant!(SwapUnnoticed) {
            return;
        }
        self.put_watch_item(&db.to_be_bytes(), b"");

        // The hash and the TTL are known without loading a key from flash.
        let has_appeared = |name: &MarkName| {
            let mut keys = self.dbs[usize::from(db)].with_tag(name.slot(), name.hash());
            keys.any(|key| key.expire_at().is_none_or(|at_ms| at_ms > self.now_ms))
        };
        let names = Vec::from_iter(self.watch_marks.names().filter(|name| name.db() == db).filter(has_appeared));
        names.into_iter().for_each(|name| self.end_mark(name));
    }

    /// What the next owner of these buckets needs.
    pub(crate) fn watch_marks_in(&self, buckets: Buckets) -> WatchMarks {
        let mut marks = WatchMarks::default();
        for (_, item) in self.watch_marks.items.iter() {
            if MarkName::of_item(item).is_none_or(|name| name.is_in(buckets)) {
                marks.insert(&self.hasher, item, self.revision);
            }
        }
        marks
    }

    /// Takes over the result of the former owner's [`View::watch_marks_in`].
    pub(crate) fn adopt_watch_marks(&mut self, adopted: &WatchMarks) {
        if self.level < level::EXACT_WATCHES {
            return;
        }

        for (_, item) in adopted.items.iter() {
            // Both shards have an item for a database that was replaced, and the later one counts.
            let own = self.watch_marks.item(&self.hasher, item.key());
            if own.is_none_or(|own| own.revision() < item.revision()) {
                self.make_room_for_mark(item.key());
                self.watch_marks.insert(&self.hasher, item, self.revision);
            }
        }
    }

    /// At the limit, ends an old mark near the item with this key. So the marks that dead members have left go first.
    fn make_room_for_mark(&mut self, key: &[u8]) {
        let items = &self.watch_marks.items;
        if items.len() < MOST_WATCH_MARKS {
            return;
        }

        let nearby = items.iter_from(self.hasher.hash(key)).chain(items.iter());
        let samples = nearby.filter_map(|(_, item)| MarkName::of_item(item)).take(SAMPLED_MARKS);
        let oldest = samples.min_by_key(|name| self.watch_marks.mark(&self.hasher, *name).map(|mark| mark.since));
        if let Some(victim) = oldest {
            self.end_mark(victim);
        }
    }

    fn put_mark(&mut self, name: MarkName, Mark { since, watchers }: Mark) {
        self.put_watch_item(&name.key(), [since, watchers].map(u64::to_le_bytes).as_flattened());
    }

    fn put_watch_item(&mut self, key: &[u8], value: &[u8]) {
        let item = Item::string(Head::new(key, self.revision, NEVER, 0, 0), key, value);
        self.watch_marks.insert(&self.hasher, &item, self.revision);
    }
}
