//! Visits many keys, some of which may be on flash. A scan reads their blocks ahead, and caches nothing.

use std::borrow::Cow;
use std::collections::VecDeque;

use crate::flash::misses;
use crate::flash::store::{ReadAhead, WINDOW};
use crate::item::Item;
use crate::state::flash::block::Stub;
use crate::state::keys::Key;
use crate::trie::Keyed;

/// A scan looks at no more keys than this to find the next blocks.
const LOOKAHEAD: usize = 64 * WINDOW;

/// The items of these keys, each with the label of its key. Within [`misses::without_io`], they end before the first
/// miss.
pub(crate) fn scan<'a, T>(keys: impl Iterator<Item = (T, Key<'a>)>) -> impl Iterator<Item = (T, Cow<'a, Item>)> {
    Scan { keys: keys.fuse(), ahead: VecDeque::new(), blocks: ReadAhead::default() }
}

/// The key of such an item, without its value.
#[inline]
pub(crate) fn key_of(item: Cow<'_, Item>) -> Cow<'_, [u8]> {
    match item {
        Cow::Borrowed(item) => item.key().into(),
        Cow::Owned(item) => item.key().to_vec().into(),
    }
}

struct Scan<'a, T, K> {
    keys: K,
    /// The next keys. Invariant: each is in memory or in `blocks`.
    ahead: VecDeque<(T, Key<'a>)>,
    blocks: ReadAhead,
}

impl<'a, T, K: Iterator<Item = (T, Key<'a>)>> Scan<'a, T, K> {
    #[inline(never)]
    fn item_of(&mut self, stub: Stub<'a>) -> Option<Cow<'a, Item>> {
        if let Some(item) = stub.cached() {
            return Some(Cow::Borrowed(item));
        }
        if !self.blocks.has(stub.block.extent()) {
            if misses::record_scan() {
                return None;
            }
            // The window grows, because many scans end early.
            let window = (4 * self.blocks.count()).clamp(4, WINDOW);
            self.blocks = ReadAhead::default();
            self.blocks.want(stub.block.extent());
            while self.blocks.count() < window
                && self.ahead.len() < LOOKAHEAD
                && let Some((label, key)) = self.keys.next()
            {
                if let Some(next) = key.stub().filter(|next| next.cached().is_none()) {
                    self.blocks.want(next.block.extent());
                }
                self.ahead.push_back((label, key));
            }
            self.blocks.read();
        }
        Some(Cow::Owned(stub.decode(&self.blocks)))
    }
}

impl<'a, T, K: Iterator<Item = (T, Key<'a>)>> Iterator for Scan<'a, T, K> {
    type Item = (T, Cow<'a, Item>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self.ahead.pop_front().or_else(|| self.keys.next())? {
            (label, Key::Resident(item)) => Some((label, item.detached())),
            (label, Key::Stub(stub)) => Some((label, self.item_of(stub)?)),
        }
    }
}
