//! The types and functions of earlier releases. New code does not use them.

use crate::cx::ReadCx;
use crate::item::Item;
use crate::state::shards::locks::ShardLock;
use crate::trie::Keyed;

/// A [`ShardLock`] with only the fields of version 0.3.0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock<'a> {
    /// See [`ShardLock::coordinator`].
    pub coordinator: u64,
    /// See [`ShardLock::slots`].
    pub slots: Option<Vec<u16>>,
    /// See [`ShardLock::gathers`].
    pub gathers: bool,
    /// See [`ShardLock::part`].
    pub part: &'a [u8],
}

impl<'a> From<Lock<'a>> for ShardLock<'a> {
    fn from(Lock { coordinator, slots, gathers, part }: Lock<'a>) -> Self {
        Self { coordinator, slots, gathers, part, ..Self::default() }
    }
}

// These borrow each item, so they load all that are on flash into the cache.
impl<'a> ReadCx<'a> {
    /// All items that have not expired, in the group's order. [`Keyed::key`] returns the key of an item.
    pub fn iter(&self) -> impl Iterator<Item = &'a Item> + use<'a> {
        let cx = *self;
        self.items().filter_map(move |item| cx.peek(item.key()))
    }

    /// The items of one slot that have not expired.
    pub fn iter_slot(&self, slot: u16) -> impl Iterator<Item = &'a Item> + use<'a> {
        let cx = *self;
        self.items_of_slot(slot).filter_map(move |item| cx.peek(item.key()))
    }

    /// Passes about `count` items from `cursor` on to `each`, and returns the next cursor, 0 at the end.
    pub fn scan(&self, cursor: u64, count: usize, mut each: impl FnMut(&'a Item)) -> u64 {
        self.scan_page(cursor, count, |item| self.peek(item.key()).into_iter().for_each(&mut each))
    }
}
