//! What WATCH needs to know beyond the revision of a key.
//!
//! **A missing key** has no revision, and a record of all deleted keys would grow without bound. So WATCH leaves a
//! *mark* for such a key, through the log (`watches.rs`). The mark ends when the key appears, and EXEC requires that it
//! is still there. So it does not matter how the key disappears again, or what happens to other keys.
//!
//! Invariant: a key has been missing ever since the revision of its mark. So it is always safe to drop a mark: its
//! transactions return nil, and their clients retry.
//!
//! The clients that watch one key share its mark, which counts them. Their members release it afterwards. A member that
//! dies releases nothing, so the number of marks has a limit.
//!
//! **A key that exists** can leave with its database and return with its old revision. So the shard also keeps the
//! revision at which each database was last *replaced*, by SWAPDB or an import.

use crate::base::buckets::{Buckets, bucket_of};
use crate::base::hasher::{Hasher, SLOTS};
use crate::base::mutant;
use crate::item::Item;
use crate::trie::{Keyed, Trie};

/// The most marks that a shard keeps. Each takes about 60 bytes. Part of the replicated rules.
pub const MOST_WATCH_MARKS: usize = 1 << 18;

/// Stands for a key of any length: its database, its slot and its hash. Keys that agree in all three share a mark,
/// which can only end it early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MarkName(pub(crate) u64);

impl MarkName {
    pub(crate) fn new(db: u16, slot: u16, hash: u32) -> Self {
        Self(u64::from(db) << 48 | u64::from(slot) << 32 | u64::from(hash))
    }

    /// `None` for the item of a replaced database, whose key is shorter.
    pub(super) fn of_item(item: &Item) -> Option<Self> {
        item.key().try_into().ok().map(u64::from_be_bytes).map(Self)
    }

    pub(super) fn db(self) -> u16 {
        (self.0 >> 48) as u16
    }

    pub(crate) fn slot(self) -> u16 {
        (self.0 >> 32) as u16 % SLOTS as u16
    }

    pub(super) fn hash(self) -> u32 {
        self.0 as u32
    }

    pub(super) fn is_in(self, buckets: Buckets) -> bool {
        bucket_of(self.slot()) & buckets != 0
    }

    pub(super) fn key(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

/// The value of a mark's item.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    /// The revision at which its first client has left it. A later mark of the same key has a higher one.
    pub(super) since: u64,
    pub(super) watchers: u64,
}

/// The marks of a shard, and the revisions at which its databases were replaced. Most shards have neither.
#[derive(Clone, Default)]
pub(crate) struct WatchMarks {
    pub(crate) items: Trie<Vec<Item>>,
}

impl WatchMarks {
    pub(super) fn item(&self, hasher: &Hasher, key: &[u8]) -> Option<&Item> {
        if self.items.is_empty() { None } else { self.items.get(hasher.hash(key), key) }
    }

    pub(super) fn mark(&self, hasher: &Hasher, name: MarkName) -> Option<Mark> {
        let value = self.item(hasher, &name.key())?.as_str()?.whole();
        let ([since, watchers], []) = value.as_chunks() else { return None };
        Some(Mark { since: u64::from_le_bytes(*since), watchers: u64::from_le_bytes(*watchers) })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = MarkName> {
        self.items.iter().filter_map(|(_, item)| MarkName::of_item(item))
    }

    pub(super) fn insert(&mut self, hasher: &Hasher, item: &Item, revision: u64) {
        self.items.stamp(revision);
        self.items.insert(hasher.hash(item.key()), item.key(), item.clone());
    }

    pub(super) fn remove(&mut self, hasher: &Hasher, name: MarkName, revision: u64) {
        let key = name.key();
        let tag = hasher.hash(&key);

        // A miss must not count as a change.
        if self.items.get(tag, &key).is_some() {
            self.items.stamp(revision);
            self.items.remove(tag, &key);
        }
    }
}

/// The marks of one database, for the code that stores its keys.
pub(crate) struct MarksOfDatabase<'a> {
    pub(super) marks: &'a mut WatchMarks,
    pub(super) hasher: &'a Hasher,
    pub(super) db: u16,
}

impl MarksOfDatabase<'_> {
    /// Ends the mark of a key that has appeared at this revision.
    #[inline(never)]
    pub(crate) fn end(&mut self, slot: u16, hash: u32, revision: u64) {
        if !mutant!(MarkOutlivesCreation) {
            self.marks.remove(self.hasher, MarkName::new(self.db, slot, hash), revision);
        }
    }
}
