//! Moves the items of a leaf to flash in two steps: [`write`] waits for the store, and [`swapped`] builds the new leaf.
//!
//! Entries may come between the steps. So the second one replaces only those keys and pages that are still the same.

use triomphe::Arc;

use crate::base::{mutant, wire};
use crate::chunking::Element;
use crate::flash::account::Account;
use crate::flash::misses;
use crate::flash::pages::{PageView, Swap};
use crate::flash::store::{BlockWriter, Extent, Flash, ReadAhead};
use crate::flash::value::{StoredValue, Unloaded};
use crate::item::Item;
use crate::state::flash::block::{Block, KeyState, Stored, Stub};
use crate::state::flash::policy::{NewBlock, Policy, Unload};
use crate::state::keys::{Key, KeyItems};
use crate::trie::{Items, Keyed};
use crate::types::value::Value;

/// What a visit is about.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    /// The keys of a leaf, and up to this many pages of each value.
    Leaf { pages: usize },
    /// This many pages from a label on, of the value at a position of the leaf.
    Pages { at: usize, first: u32, count: usize },
}

/// The new blocks of a leaf. Positions are those of the leaf that was written.
#[derive(Default)]
pub(crate) struct Written {
    /// With the positions of its keys.
    pub(crate) block: Option<(Stored, Vec<usize>)>,
    pub(crate) values: Vec<(usize, StoredValue)>,
    pub(crate) pages: Vec<(usize, Vec<NewPage>)>,
}

impl Written {
    pub(crate) fn is_empty(&self) -> bool {
        self.block.is_none() && self.values.is_empty() && self.pages.is_empty()
    }
}

/// A page that gets a new handle.
pub(crate) struct NewPage {
    pub(crate) label: u32,
    identity: usize,
    pub(crate) extent: Arc<Extent>,
    is_cached: bool,
}

/// Builds a [`Written`] once the blocks have their addresses. It takes them in the order in which they were pushed.
type Pending<'a> = Box<dyn FnOnce(&mut Written, &mut dyn FnMut() -> Arc<Extent>) + 'a>;

/// Writes the blocks of these leaves. `None` if the store has rejected one: then all items stay in memory.
pub(crate) fn write(flash: &Flash, leaves: &[(&KeyItems, Scope, &Policy)]) -> Option<Vec<Written>> {
    let block_for = |(leaf, scope, policy): &(&KeyItems, Scope, &Policy)| {
        matches!(scope, Scope::Leaf { .. }).then(|| policy.block_for(leaf)).flatten()
    };
    let (new_blocks, mut old) = (Vec::from_iter(leaves.iter().map(block_for)), ReadAhead::default());
    for ((leaf, ..), _) in
        leaves.iter().zip(&new_blocks).filter(|(_, new)| new.is_some_and(|new| new != NewBlock::Fragment))
    {
        let missing = leaf.keys().filter_map(Key::stub).filter(|stub| stub.cached().is_none());
        missing.for_each(|stub| old.want(stub.block.extent()));
    }
    old.read();

    let (mut blocks, mut pending) = (BlockWriter::new(flash), Vec::new());
    for (&(leaf, scope, policy), new) in leaves.iter().zip(new_blocks) {
        let mut own = Vec::from_iter(new.map(|new| push_keys(leaf, new, &old, &mut blocks)));
        for (at, item) in
            leaf.keys().enumerate().filter_map(|(at, key)| Some((at, key.resident().filter(|item| item.is_split())?)))
        {
            let pages = match scope {
                Scope::Leaf { pages } => {
                    own.extend(push_value(at, item, policy, &mut blocks));
                    Vec::from_iter(policy.changed_pages(item).take(pages))
                }
                Scope::Pages { at: wanted, first, count } => {
                    let pages = item.paged().filter(|_| at == wanted).into_iter().flat_map(|all| all.pages_from(first));
                    Vec::from_iter(
                        pages.take(count).filter(|page| page.cold.is_none_or(|cold| policy.moves(cold.extent()))),
                    )
                }
            };
            own.extend((!pages.is_empty()).then(|| push_pages(at, item, pages, policy, &mut blocks)));
        }
        pending.push(own);
    }

    let mut extents = blocks.finish()?.into_iter();
    let mut next = || extents.next().expect("invariant: each block was pushed");
    let resolve = |own: Vec<Pending<'_>>| {
        let mut written = Written::default();
        own.into_iter().for_each(|pending| pending(&mut written, &mut next));
        written
    };
    Some(pending.into_iter().map(resolve).collect())
}

fn push_keys<'a>(leaf: &KeyItems, new: NewBlock, old: &ReadAhead, blocks: &mut BlockWriter<'_>) -> Pending<'a> {
    let keys = Vec::from_iter(leaf.keys().enumerate().filter(|(_, key)| new.has(*key)).take(Block::KEYS));
    let weight: usize = keys.iter().map(|(_, key)| key.weight()).sum();
    let (mut block, mut bytes) = (Vec::with_capacity(weight), Vec::new());
    for (_, key) in &keys {
        bytes.clear();
        match (key.in_memory(), key) {
            (Some(item), _) => item.put(0, &mut bytes),
            (None, key) => key.stub().into_iter().for_each(|stub| bytes.extend_from_slice(stub.bytes(old))),
        }
        wire::put_bytes(&mut block, &bytes);
    }
    blocks.push(block);

    let (positions, is_fragment) = (Vec::from_iter(keys.iter().map(|(at, _)| *at)), new == NewBlock::Fragment);
    Box::new(move |written, next| {
        let stored = Stored { extent: next(), weight: weight as u32, count: positions.len() as u8, is_fragment };
        written.block = Some((stored, positions));
    })
}

/// Writes a resident value as a whole, or copies those blocks of an unloaded one that move.
fn push_value<'a>(at: usize, item: &'a Item, policy: &'a Policy, blocks: &mut BlockWriter<'_>) -> Option<Pending<'a>> {
    let Some(old) = item.unloaded().map(Unloaded::stored) else {
        let value = policy.writes_value(item).then(|| item.encode_value(blocks))??;
        return Some(Box::new(move |written, next| {
            let extents = value.chunks.iter().map(|_| next()).collect();
            written.values.push((at, StoredValue { extents, ..value }));
        }));
    };

    let moving = Some(Vec::from_iter(old.extents.iter().filter(|extent| policy.moves(extent))));
    blocks.copy(&moving.filter(|moving| !moving.is_empty())?);
    Some(Box::new(move |written, next| {
        let extents = old.extents.iter().map(|old| if policy.moves(old) { next() } else { old.clone() }).collect();
        written.values.push((at, StoredValue { extents, ..StoredValue::clone(old) }));
    }))
}

fn push_pages<'a>(
    at: usize,
    item: &Item,
    mut pages: Vec<PageView<'a>>,
    policy: &'a Policy,
    blocks: &mut BlockWriter<'_>,
) -> Pending<'a> {
    // First those whose blocks are copied, so that they are read together.
    pages.sort_by_key(|page| page.cold.is_none());
    let cold = pages.iter().filter_map(|page| Some(page.cold?.extent()));
    blocks.copy(&Vec::from_iter(cold.filter(|extent| policy.moves(extent))));
    for (page, all) in pages.iter().filter(|page| page.cold.is_none()).filter_map(|page| Some((page, item.paged()?))) {
        blocks.push(all.bytes_of(page.facts.label).into_owned());
    }

    let ends = item.paged().and_then(|all| all.ends()).map(|ends| ends.map(|page| page.facts.label));
    Box::new(move |written, next| {
        let new = |PageView { facts, identity, cold }: PageView<'_>| {
            let extent =
                cold.map(|cold| cold.extent()).filter(|old| !policy.moves(old)).map_or_else(&mut *next, Arc::clone);
            let is_end = ends.is_some_and(|ends| ends.contains(&facts.label));
            let is_cached = match cold {
                Some(cold) => policy.keeps(cold.is_used()),
                None => policy.unload == Unload::Save || policy.unload == Unload::SaveCold && is_end,
            };
            NewPage { label: facts.label, identity, extent, is_cached }
        };
        let mut new = Vec::from_iter(pages.into_iter().map(new));
        new.sort_by_key(|page| page.label);
        written.pages.push((at, new));
    })
}

/// Begins a new period for the items of a leaf.
pub(crate) fn clear_uses(leaf: &KeyItems, policy: &Policy) {
    leaf.keys().filter_map(Key::stub).for_each(|stub| _ = stub.take_use());
    let values = leaf.resident().iter().filter_map(Item::unloaded);
    values.filter(|value| !policy.spares(value)).for_each(Unloaded::clear_use);
    let pages = leaf.resident().iter().filter_map(Item::cold_pages).flat_map(|pages| pages.pages_from(0));
    pages.filter_map(|page| page.cold).for_each(|page| page.clear_use());
}

/// The tags and the keys of a leaf.
pub(crate) type Leaf<'a> = (&'a [u32], &'a KeyItems);

/// The leaf that replaces `now`: with stubs for what was written of `old`, and without unused items in its caches.
pub(crate) fn swapped(
    now: Leaf<'_>,
    old: Leaf<'_>,
    written: &Written,
    account: &Arc<Account>,
    policy: &Policy,
) -> KeyItems {
    // The position in `now` of the key that had this one in `old`.
    let find = |at: usize, is_same: &dyn Fn(Key<'_>, Key<'_>) -> bool| {
        let first = now.0.partition_point(|tag| *tag < old.0[at]);
        let mut same_tag = (first..now.0.len()).take_while(|found| now.0[*found] == old.0[at]);
        same_tag.find(|found| is_same(now.1.at(*found), old.1.at(at)))
    };
    let is_same = |now: Key<'_>, old: Key<'_>| now.is(old) || mutant!(StaleLeafInstalled);

    let renewed = |key: Key<'_>| {
        let value = key.resident()?.unloaded().filter(|value| policy.renews_value(value))?;
        Some(with_handle(key.resident()?, value.stored().clone(), account, policy))
    };
    let mut items: Vec<Option<Item>> = now.1.keys().map(renewed).collect();
    for (at, value) in written.values.iter().filter_map(|(at, value)| Some((find(*at, &is_same)?, value))) {
        items[at].as_ref().and_then(Item::unloaded).inspect(|renewed| renewed.retire());
        items[at] = now.1.at(at).resident().map(|item| with_handle(item, Arc::new(value.clone()), account, policy));
    }
    let has_same_key =
        |now: Key<'_>, old: Key<'_>| now.resident().is_some_and(|now| now.paged().is_some() && now.key() == old.key());
    for (at, pages) in written.pages.iter().filter_map(|(at, pages)| Some((find(*at, &has_same_key)?, pages))) {
        items[at] = now.1.at(at).resident().map(|item| with_new_pages(item, pages, account));
    }
    let mut keys = Vec::from_iter(now.1.keys().zip(&items).map(|(key, new)| new.as_ref().map_or(key, Key::Resident)));

    let block = written.block.as_ref().map(|(stored, positions)| {
        let found = Vec::from_iter(positions.iter().map(|at| find(*at, &is_same)));
        let state = |found: &Option<usize>| match found.map(|at| now.1.at(at)) {
            Some(Key::Resident(item)) => KeyState::of(item, policy.caches(item)),
            Some(Key::Stub(stub)) => stub.key_state(policy.keeps_key(stub)),
            None => KeyState::default(),
        };
        (Block::new(stored.clone(), account, 0, &Vec::from_iter(found.iter().map(state))), found)
    });
    if let Some((block, found)) = &block {
        for (found, at) in found.iter().zip(0..).filter_map(|(found, at)| Some(((*found)?, at))) {
            keys[found] = Key::Stub(Stub { block, at });
        }
    }

    let mut new: KeyItems = keys.into_iter().collect();
    for gone in now.1.blocks().iter().filter(|old| !new.blocks().iter().any(|kept| Arc::ptr_eq(kept, old))) {
        gone.retire();
        gone.extent().replaced();
    }
    if policy.trims() {
        let is_old = |other: &Arc<Block>| block.as_ref().is_none_or(|(block, _)| !Arc::ptr_eq(block, other));
        new.renew_handles(|old| is_old(old) && (old.is_retired() || old.cached() > 0), |stub| policy.keeps_key(stub));
        clear_uses(&new, policy);
    }
    new
}

fn with_handle(item: &Item, stored: Arc<StoredValue>, account: &Arc<Account>, policy: &Policy) -> Item {
    let cached = match item.unloaded() {
        Some(old) => {
            old.retire();
            old.cached().filter(|_| policy.keeps_value(old)).cloned()
        }
        None => policy.caches(item).then(|| item.value().to_value()),
    };
    item.with_value(Value::Unloaded(Unloaded::new(stored, account, cached)))
}

fn with_new_pages(item: &Item, new: &[NewPage], account: &Arc<Account>) -> Item {
    item.with_pages(|pages| {
        for NewPage { label, identity, extent, is_cached } in new {
            let swap = if *is_cached { Swap::Cached } else { Swap::Cold };
            pages.swap(*label, *identity, swap(extent.clone(), account));
        }
    })
}

/// Whether anything of a leaf is on flash.
pub(crate) fn has_unloaded(leaf: &KeyItems) -> bool {
    leaf.keys().any(|key| key.resident().is_none_or(|item| item.unloaded().is_some() || item.cold_pages().is_some()))
}

/// Records all that is missing of a leaf as misses.
pub(crate) fn look_at_all(leaf: &KeyItems) {
    leaf.keys().filter_map(Key::item).for_each(|item| _ = item.value());
    let pages = leaf.resident().iter().filter_map(Item::cold_pages).flat_map(|pages| pages.pages_from(0));
    pages.filter_map(|page| page.cold).for_each(|page| _ = misses::record(page));
}

/// The leaf that replaces `old`, with all items and values in memory. It waits for those that are not cached.
pub(crate) fn loaded(old: &KeyItems) -> KeyItems {
    old.blocks().iter().for_each(|block| block.retire());
    let resident = |key: Key<'_>| match key {
        Key::Stub(stub) => stub.loaded().clone(),
        Key::Resident(item) => match (item.unloaded(), item.cold_pages()) {
            (Some(value), _) => item.with_value(value.take()),
            (_, Some(old)) => item.with_pages(|new| {
                old.pages_from(0).for_each(|page| new.swap(page.facts.label, page.identity, Swap::Resident));
            }),
            _ => item.clone(),
        },
    };
    KeyItems::Resident(old.keys().map(resident).collect())
}

/// Unloads leaves that no reader sees yet, each with its account. They stay as they are if the store rejects a block.
pub(crate) fn unload_now(flash: &Flash, leaves: Vec<(&mut KeyItems, Arc<Account>)>) {
    let policy = Policy::new(flash.clone(), Unload::All, 0).with_large_values();
    let scope = Scope::Leaf { pages: usize::MAX };
    let written = write(flash, &Vec::from_iter(leaves.iter().map(|(leaf, _)| (&**leaf, scope, &policy))));
    for ((leaf, account), written) in leaves.into_iter().zip(written.unwrap_or_default()) {
        let tags = Vec::from_iter(0..leaf.len() as u32);
        *leaf = swapped((&tags, leaf), (&tags, leaf), &written, &account, &policy);
    }
}
