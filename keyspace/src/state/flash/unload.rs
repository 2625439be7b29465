//! Moves the items of a leaf to flash in two steps: [`write`] waits for the store, and [`swapped`] builds the new leaf.

use triomphe::Arc;

use crate::base::eviction::Access;
use crate::base::wire;
use crate::chunking::Element;
use crate::flash::account::Account;
use crate::flash::store::{Extent, Flash, ReadAhead};
use crate::flash::value::{StoredValue, Unloaded};
use crate::item::Item;
use crate::state::flash::block::{Block, KeyState, Stub};
use crate::state::keys::{Key, KeyItems};
use crate::trie::Items;
use crate::types::value::Value;

/// Larger values stay in memory, because each miss would load them whole.
const LARGEST_VALUE: usize = 16 << 20;

/// What leaves memory.
#[derive(Clone, Copy)]
pub(crate) enum Unload {
    /// Resident items that were not written after this revision, and cached ones without a use since the last visit.
    Unused(u64),
    All,
}

impl Unload {
    fn is_idle(self, item: &Item) -> bool {
        if let Self::Unused(since) = self { item.revision() <= since } else { true }
    }

    /// Whether an item enters the cache when it stops being resident. One that was ever read gets a second chance.
    fn caches(self, item: &Item) -> bool {
        matches!(self, Self::Unused(_)) && (!self.is_idle(item) || item.access() != Access::default())
    }

    fn keeps(self, is_used: bool) -> bool {
        is_used && matches!(self, Self::Unused(_))
    }

    /// Whether a leaf gets a new block: it has an idle item, or needs less than half of its blocks.
    fn writes_block(self, leaf: &KeyItems) -> bool {
        let (resident, stored) = (leaf.resident(), leaf.blocks().iter().map(|block| block.count()).sum::<usize>());
        let is_sparse = 2 * (leaf.len() - resident.len()) < stored;
        leaf.len() <= Block::KEYS && (is_sparse || resident.iter().any(|item| self.is_idle(item) && Block::fits(item)))
    }

    fn writes_value(self, item: &Item) -> bool {
        let elements = if item.unloaded().is_none() && self.is_idle(item) { item.split() } else { None };
        elements.is_some_and(|elements| !elements.is_unfilled() && elements.full_weight() <= LARGEST_VALUE)
    }

    /// Whether the sweep has anything to do in a leaf.
    pub(crate) fn changes(self, leaf: &KeyItems) -> bool {
        let stays = |stub: &Stub<'_>| stub.cached().is_some() && self.keeps(stub.is_used());
        let cached: usize = leaf.blocks().iter().map(|block| block.cached()).sum();
        let trims =
            |value: &Unloaded<Value>| value.is_retired() || value.cached().is_some() && !self.keeps(value.is_used());
        self.writes_block(leaf)
            || leaf.blocks().iter().any(|block| block.is_retired())
            || cached > 0 && cached > leaf.keys().filter_map(Key::stub).filter(stays).count()
            || leaf.resident().iter().any(|item| self.writes_value(item) || item.unloaded().is_some_and(trims))
    }
}

/// Begins a new period for the items of a leaf that stays as it is.
pub(crate) fn clear_uses(leaf: &KeyItems) {
    leaf.keys().filter_map(Key::stub).for_each(|stub| _ = stub.take_use());
    leaf.resident().iter().filter_map(Item::unloaded).for_each(Unloaded::clear_use);
}

fn is_in_block(key: &Key<'_>) -> bool {
    key.resident().is_none_or(Block::fits)
}

/// The new blocks of a leaf.
#[derive(Default)]
pub(crate) struct Written {
    block: Option<Arc<Extent>>,
    /// Each with the position of its item.
    values: Vec<(usize, StoredValue)>,
    /// Whether the store has rejected a block. Its items stay in memory.
    pub(crate) has_failed: bool,
}

/// Writes the blocks of these leaves, all in one call of the store.
pub(crate) fn write(flash: &Flash, leaves: &[(&KeyItems, Unload)]) -> Vec<Written> {
    let (mut old, mut blocks, mut encoded) = (ReadAhead::default(), Vec::new(), Vec::new());
    for (leaf, _) in leaves.iter().filter(|(leaf, unload)| unload.writes_block(leaf)) {
        let missing = leaf.keys().filter_map(Key::stub).filter(|stub| stub.cached().is_none());
        missing.for_each(|stub| old.want(stub.block.extent()));
    }
    old.read();
    for (leaf, unload) in leaves {
        let has_block = unload.writes_block(leaf);
        blocks.extend(has_block.then(|| encode(leaf, &old)));
        let items = leaf.keys().enumerate().filter_map(|(at, key)| Some((at, key.resident()?)));
        let items = items.filter(|(_, item)| unload.writes_value(item));
        let values: Vec<_> = items.filter_map(|(at, item)| Some((at, item.encode_value(&mut blocks)?))).collect();
        encoded.push((has_block, values));
    }
    let mut extents = flash.write(&blocks).into_iter();
    let with_extents = |(has_block, values): (bool, Vec<(usize, StoredValue)>)| {
        let block = if has_block { extents.next().flatten() } else { None };
        let mut written = Written { has_failed: has_block && block.is_none(), block, values: Vec::new() };
        for (at, mut value) in values {
            value.extents = extents.by_ref().take(value.chunks.len()).flatten().collect();
            match value.extents.len() == value.chunks.len() {
                true => written.values.push((at, value)),
                false => written.has_failed = true,
            }
        }
        written
    };
    encoded.into_iter().map(with_extents).collect()
}

fn encode(leaf: &KeyItems, old: &ReadAhead) -> Vec<u8> {
    let (mut block, mut bytes) = (Vec::new(), Vec::new());
    for key in leaf.keys().filter(is_in_block) {
        bytes.clear();
        match (key.in_memory(), key) {
            (Some(item), _) => item.put(0, &mut bytes),
            (None, key) => key.stub().into_iter().for_each(|stub| bytes.extend_from_slice(stub.bytes(old))),
        }
        wire::put_bytes(&mut block, &bytes);
    }
    block
}

/// The leaf that replaces `old`: with stubs for what was written, and without unused items in its caches.
pub(crate) fn swapped(old: &KeyItems, written: Written, account: &Arc<Account>, unload: Unload) -> KeyItems {
    let mut values = written.values.into_iter().peekable();
    let with_handle = |(at, key): (usize, Key<'_>)| {
        let item = key.resident()?;
        let handle = match (values.next_if(|(of, _)| *of == at), item.unloaded()) {
            (Some((_, stored)), _) => {
                Unloaded::new(Arc::new(stored), account, unload.caches(item).then(|| item.value().to_value()))
            }
            (None, Some(old)) => {
                old.retire();
                Unloaded::new(
                    old.stored().clone(),
                    account,
                    old.cached().filter(|_| unload.keeps(old.is_used())).cloned(),
                )
            }
            (None, None) => return None,
        };
        Some(item.with_value(Value::Unloaded(handle)))
    };
    let items: Vec<Option<Item>> = old.keys().enumerate().map(with_handle).collect();
    let keys = old.keys().zip(&items).map(|(key, new)| new.as_ref().map_or(key, Key::Resident));
    let Some(extent) = written.block else {
        let mut new: KeyItems = keys.collect();
        new.renew_handles(|stub| unload.keeps(stub.take_use()));
        return new;
    };
    let states = old.keys().filter(is_in_block).map(|key| match key {
        Key::Resident(item) => KeyState::of(item, unload.caches(item)),
        Key::Stub(stub) => stub.key_state(unload.keeps(stub.take_use())),
    });
    let (block, mut positions) = (Block::new(extent, account, &states.collect::<Vec<_>>()), 0..=u8::MAX);
    for block in old.blocks() {
        block.retire();
        block.extent().replaced();
    }
    keys.map(|key| match is_in_block(&key).then(|| positions.next()).flatten() {
        Some(at) => Key::Stub(Stub { block: &block, at }),
        None => key,
    })
    .collect()
}

/// The leaf that replaces `old`, with all items and values in memory. It waits for those that are not cached.
pub(crate) fn loaded(old: &KeyItems) -> KeyItems {
    old.blocks().iter().for_each(|block| block.retire());
    let resident = |key: Key<'_>| match key {
        Key::Resident(item) => item.unloaded().map_or_else(|| item.clone(), |value| item.with_value(value.take())),
        Key::Stub(stub) => stub.loaded().clone(),
    };
    KeyItems::Resident(old.keys().map(resident).collect())
}

/// Unloads leaves that no reader sees yet, each with its account.
pub(crate) fn unload_now(flash: &Flash, leaves: Vec<(&mut KeyItems, Arc<Account>)>) {
    let written = write(flash, &leaves.iter().map(|(leaf, _)| (&**leaf, Unload::All)).collect::<Vec<_>>());
    for ((leaf, account), written) in leaves.into_iter().zip(written) {
        *leaf = swapped(leaf, written, &account, Unload::All);
    }
}
