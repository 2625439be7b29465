//! The size of a tenant's data in all its shards, as far as this member knows it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use quorate_keyspace::{Buckets, Layout};

#[derive(Debug, Default)]
struct Sizes {
    shards: Mutex<Vec<Size>>,
    total: AtomicU64,
    last_id: AtomicU64,
}

#[derive(Debug)]
struct Size {
    id: u64,
    bytes: u64,
    buckets: Buckets,
    moves: u64,
}

/// One shard's access to the sizes of all. Dropping it removes that shard's size.
#[derive(Debug, Default)]
pub struct ShardSizes {
    all: Arc<Sizes>,
    id: u64,
    own: AtomicU64,
}

impl ShardSizes {
    /// The access of another shard of the same tenant.
    pub(super) fn for_sibling(&self) -> Self {
        Self { all: self.all.clone(), id: self.all.last_id.fetch_add(1, Relaxed) + 1, own: AtomicU64::new(0) }
    }

    /// The sum of all shards.
    pub fn total(&self) -> u64 {
        self.all.total.load(Relaxed)
    }

    /// The size of this shard.
    pub fn own(&self) -> u64 {
        self.own.load(Relaxed)
    }

    /// The sum of the other shards.
    pub(super) fn of_others(&self) -> u64 {
        // Both numbers change under this lock.
        let _shards = self.all.shards.lock();
        self.total().saturating_sub(self.own())
    }

    /// The number of shards that own buckets, at least 1.
    pub(super) fn owners(&self) -> u64 {
        self.all.shards.lock().iter().filter(|shard| shard.buckets != 0).count().max(1) as u64
    }

    /// Records the size of this shard, and the buckets that it includes.
    pub fn note(&self, bytes: u64, layout: Layout) {
        self.replace(Some(Size { id: self.id, bytes, buckets: layout.buckets, moves: layout.moves }));
    }

    fn replace(&self, size: Option<Size>) {
        let mut shards = self.all.shards.lock();
        self.own.store(size.as_ref().map_or(0, |size| size.bytes), Relaxed);
        shards.retain(|shard| shard.id != self.id);
        shards.extend(size);
        shards.sort_by_key(|shard| Reverse(shard.moves));
        // News of a move's target may come before that of its source. To count the buckets twice would evict keys.
        let mut owned = 0;
        let current = shards.iter().filter(|shard| {
            let is_current = owned & shard.buckets == 0;
            owned |= shard.buckets;
            is_current
        });
        self.all.total.store(current.map(|shard| shard.bytes).sum(), Relaxed);
    }
}

impl Drop for ShardSizes {
    fn drop(&mut self) {
        self.replace(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(buckets: Buckets, moves: u64) -> Layout {
        let mut layout = Layout::default();
        (layout.buckets, layout.moves) = (buckets, moves);
        layout
    }

    #[test]
    fn buckets_that_move_and_shards_that_close_are_not_counted_twice() {
        let source = ShardSizes::default();
        let (target, other) = (source.for_sibling(), source.for_sibling());
        source.note(300, layout(0b0011, 1));
        target.note(20, layout(0b0100, 2));
        other.note(1, layout(0b1000, 3));
        assert_eq!(source.total(), 321);
        target.note(120, layout(0b0110, 4));
        assert_eq!(source.total(), 121);
        source.note(200, layout(0b0001, 4));
        assert_eq!(source.total(), 321);
        drop(other);
        assert_eq!(target.total(), 320);
    }
}
