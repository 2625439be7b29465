//! The checkpoint of a replica with flash. In place of the chunks with keys and pages, it has *block descriptors*,
//! which name their blocks. Within this file, "descriptor" always means these, and never a file descriptor.
//!
//! Descriptors are local to a member, so no snapshot, backup or digest contains one. `docs/internals/formats.md` has
//! their bytes.

use triomphe::Arc;

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::chunking::{self, Address, Change, ChangeCollector, Element};
use crate::flash::account::Account;
use crate::flash::pages::{ClaimedPages, PageFacts};
use crate::flash::store::{Extent, Flash};
use crate::flash::value::{StoredValue, Unloaded};
use crate::item::Item;
use crate::state::flash::batch::{SweepBatch, Visit};
use crate::state::flash::block::{Block, Facts, KeyState, Stored, Stub};
use crate::state::flash::policy::{Policy, Unload};
use crate::state::flash::unload::{Scope, Written};
use crate::state::keys::{Key, KeyItems, Keys};
use crate::state::view::View;
use crate::trie::{Items, Keyed, SharedLeaf};
use crate::types::value::Value;

/// Precedes the header of the view. Earlier versions take it for an unknown feature level.
const MARK: u8 = 0xd0;
/// The kinds of descriptors, in place of the kind of a chunk's elements.
pub(super) const LEAVES: u8 = 0xd0;
pub(super) const PAGES: u8 = 0xd1;
/// The number of leaves, and of pages, in a full descriptor.
const MOST_LEAVES: usize = 64;
const MOST_PAGES: usize = 256;
/// Descriptors are written together until they have this many leaves and runs of pages, because each write is padded.
const LEAVES_AT_ONCE: usize = 64;
const PAGE_RUNS_AT_ONCE: usize = 4;
/// Set in the revision of a descriptor, so that it differs from that of a chunk with the same id.
const DESCRIBED: u64 = 1 << 63;

/// What precedes a key: its item follows; the same with its value's blocks; a further block; from here on, the earlier
/// blocks.
const ITEM: u64 = 0;
const VALUE: u64 = 1;
const NEW_BLOCK: u64 = 2;
const BLOCKS: u64 = 3;

/// What happens to the keys that a checkpoint writes to flash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saving {
    /// They stay in memory.
    Keep,
    /// They leave it, unless they were read.
    Unload,
}

/// A view as such a checkpoint stores it. The methods are those of [`View`].
#[derive(Clone, Copy)]
pub struct Description<'a> {
    view: &'a View,
    flash: &'a Flash,
}

/// The result of [`Description::describe`].
pub struct Described {
    /// The number of ids that this covers.
    pub ids: usize,
    /// The bytes of those ids that are descriptors. [`View::encode`] has the others.
    pub descriptors: Vec<(u128, Vec<u8>)>,
    /// The addresses of the blocks that they name. These exist at least as long as `batch`.
    pub addresses: Vec<u64>,
    /// Lets the live keyspace use the new blocks, so that no later checkpoint writes them again.
    pub batch: SweepBatch,
}

impl View {
    /// This view with descriptors, which name only blocks of this store.
    pub fn description<'a>(&'a self, flash: &'a Flash) -> Description<'a> {
        Description { view: self, flash }
    }
}

impl<'a> Description<'a> {
    /// See [`View::header`].
    pub fn header(self) -> Vec<u8> {
        [&[MARK], &self.view.header()[..]].concat()
    }

    /// The header of the view, if this is the header of a description.
    pub fn header_within(header: &[u8]) -> Option<&[u8]> {
        header.strip_prefix(&[MARK])
    }

    /// What to pass to [`View::release`] once the descriptor with this id is written.
    pub fn releasable(id: u128) -> u128 {
        // It frees the slots before that of a value's chunk.
        Address::of(id).map_or(id, |address| Address { value: Some(0), ..address }.id())
    }

    /// See [`View::changes`]. `None` lists all chunks. All descriptors of a slot change together.
    pub fn changes(self, since: Option<u64>) -> impl Iterator<Item = Change> + 'a {
        let (view, policy) = (self.view, Policy::new(self.flash.clone(), Unload::Save, 0));
        let slots = view.numbered().flat_map(move |(db, slots)| {
            let changed: Box<dyn Iterator<Item = _>> = match since {
                Some(since) => Box::new(slots.changed(since)),
                None => Box::new(slots.filled()),
            };
            changed.map(move |(slot, keys)| (db, slot, keys, slots.floor_of(slot)))
        });
        let keys = slots.flat_map(move |(db, slot, keys, floor)| match View::has_client_keys(db, view.dbs.len()) {
            true => vec![self.change_of_slot(&policy, Address { db, slot, value: None, start: 0 }, keys, floor)],
            false => view.changes_of_slot(db, slot, keys, floor, since),
        });
        keys.chain(view.system_changes(since))
    }

    fn change_of_slot(self, policy: &Policy, first: Address, keys: &Keys, floor: u64) -> Change {
        let descriptor =
            |value, start| (Address { value, start, ..first }.id(), DESCRIBED | keys.changed_at().max(floor));
        let mut chunks =
            Vec::from_iter(keys.leaves_from(0).step_by(MOST_LEAVES).map(|leaf| descriptor(None, leaf.tags()[0])));
        for item in keys.split_items().into_iter().filter(|item| item.unloaded().is_none()) {
            let value = Some(self.view.hasher.whole(item.key()));
            if let Some(pages) = policy.pages_of(item) {
                chunks.extend(pages.pages_from(0).step_by(MOST_PAGES).map(|page| descriptor(value, page.facts.label)));
            } else {
                let mut collector = ChangeCollector::of_slot(first.db, first.slot, floor);
                collector.address.value = value;
                item.report_chunks(None, &mut collector);
                chunks.extend(collector.finish().into_iter().flat_map(|change| change.chunks));
            }
        }

        chunks.sort_unstable();
        Change { ids: first.id()..=Address { value: Some(u64::MAX), start: u32::MAX, ..first }.id(), chunks }
    }

    /// Writes the keys and pages of the first chunks to the store, unless they are there. `None` if it has rejected a
    /// block.
    pub fn describe(self, ids: &[u128], saving: Saving) -> Option<Described> {
        let unload = if saving == Saving::Keep { Unload::Save } else { Unload::SaveCold };
        let (policy, mut visits, mut counts) =
            (Policy::new(self.flash.clone(), unload, self.view.now_ms), Vec::new(), Vec::new());
        let (mut taken, mut runs) = (0, 0);
        while taken < ids.len() && visits.len() < LEAVES_AT_ONCE && runs < PAGE_RUNS_AT_ONCE {
            let id = ids[taken];
            taken += 1;
            if let Some(own) = self.visits_of(id, &policy) {
                runs += usize::from(Address::of(id).is_some_and(|address| address.value.is_some()));
                counts.push((id, own.len()));
                visits.extend(own);
            }
        }
        let batch = SweepBatch::write(self.flash, visits);

        let (mut visits, mut descriptors) = (batch.visits.iter().zip(batch.written.as_ref()?), Vec::new());
        let mut out = Out::default();
        for (id, count) in counts {
            for (visit, written) in visits.by_ref().take(count) {
                match visit.unload {
                    Some((Scope::Pages { at, first, .. }, _)) => {
                        out.put_pages(visit.leaf.items().at(at).resident()?, first, written)
                    }
                    _ => out.put_leaf(&visit.leaf, written),
                }
            }
            descriptors.push((id, std::mem::take(&mut out.bytes)));
        }
        Some(Described { ids: taken, descriptors, addresses: out.addresses, batch })
    }

    /// `None` unless the id is that of a descriptor.
    fn visits_of(self, id: u128, policy: &Policy) -> Option<Vec<Visit>> {
        let Address { db, slot, value, start } = Address::of(id)?;
        let keys = self.view.slots(db).filter(|_| View::has_client_keys(db, self.view.dbs.len()))?.slot(slot)?;
        let visit = |leaf, scope| Visit { db, slot, leaf, unload: Some((scope, policy.clone())) };
        let Some(hash) = value else {
            return Some(
                keys.leaves_from(start).take(MOST_LEAVES).map(|leaf| visit(leaf, Scope::Leaf { pages: 0 })).collect(),
            );
        };

        let leaf = keys.leaf_from((hash >> 32) as u32)?;
        let is_owner = |item: &Item| policy.pages_of(item).is_some() && self.view.hasher.whole(item.key()) == hash;
        let at = leaf.items().keys().position(|key| key.resident().is_some_and(is_owner))?;
        Some(vec![visit(leaf, Scope::Pages { at, first: start, count: MOST_PAGES })])
    }
}

/// The descriptor that is being written, and the blocks of all so far.
#[derive(Default)]
struct Out {
    bytes: Vec<u8>,
    addresses: Vec<u64>,
}

impl Out {
    fn begin(&mut self, kind: u8) {
        if self.bytes.is_empty() {
            self.bytes.extend([chunking::VERSION, kind]);
        }
    }

    fn put(&mut self, numbers: impl IntoIterator<Item = u64>) {
        numbers.into_iter().for_each(|number| wire::put_u64(&mut self.bytes, number));
    }

    fn put_extent(&mut self, extent: &Extent) {
        extent.put(&mut self.bytes);
        self.addresses.push(extent.span().address);
    }

    fn put_leaf(&mut self, leaf: &SharedLeaf<KeyItems>, written: &Written) {
        self.begin(LEAVES);
        self.put([leaf.tags().len() as u64]);
        let mut blocks: Vec<&Stored> = Vec::new();
        for (at, (tag, key)) in leaf.tags().iter().zip(leaf.items().keys()).enumerate() {
            self.bytes.extend(tag.to_le_bytes());
            let new =
                written.block.as_ref().and_then(|(stored, all)| Some((stored, all.binary_search(&at).ok()? as u8)));
            let ((stored, position), state) = match (key, new) {
                (Key::Stub(stub), new) => (new.unwrap_or((stub.block.stored(), stub.at)), stub.key_state(false)),
                (Key::Resident(item), Some(new)) => (new, KeyState::of(item, false)),
                (Key::Resident(item), None) => {
                    let new = written.values.iter().find(|(of, _)| *of == at).map(|(_, value)| value);
                    self.put_item(item, new.or(item.unloaded().map(|value| &**value.stored())));
                    continue;
                }
            };

            if let Some(nth) = blocks.iter().position(|known| std::ptr::eq(*known, stored)) {
                self.put([BLOCKS + nth as u64]);
            } else {
                self.put([NEW_BLOCK, stored.weight.into(), stored.count.into(), stored.is_fragment.into()]);
                self.put_extent(&stored.extent);
                blocks.push(stored);
            }
            let facts = state.facts.0.iter().rposition(|fact| *fact != 0).map_or(0, |last| last + 1);
            self.put([position.into(), u64::from(state.weight) << 2 | facts as u64]);
            self.put(state.facts.0.into_iter().take(facts));
        }
    }

    fn put_item(&mut self, item: &Item, value: Option<&StoredValue>) {
        self.put([if value.is_some() { VALUE } else { ITEM }]);
        item.put(0, &mut self.bytes);
        let Some(value) = value else { return };

        wire::put_bytes(&mut self.bytes, &value.head);
        self.put([value.form.into(), value.weight as u64, value.elements as u64, value.footprint, value.stored_bytes]);
        self.put([
            value.gap_bytes,
            value.dense_bytes,
            !value.next_expiry,
            !value.last_expiry,
            value.chunks.len() as u64,
        ]);
        for ((start, _), extent) in value.chunks.iter().zip(&value.extents) {
            self.bytes.extend(start.to_le_bytes());
            self.put_extent(extent);
        }
    }

    fn put_pages(&mut self, item: &Item, first: u32, written: &Written) {
        self.begin(PAGES);
        let mut new = written.pages.iter().flat_map(|(_, pages)| pages).peekable();
        for page in item.paged().into_iter().flat_map(|pages| pages.pages_from(first)).take(MOST_PAGES) {
            let PageFacts { label, len, weight, first_key } = page.facts;
            self.put([label.into(), len.into(), weight as u64, first_key]);
            let extent =
                new.next_if(|new| new.label == label).map(|new| &new.extent).or(page.cold.map(|cold| cold.extent()));
            self.put_extent(extent.expect("invariant: each resident page was written"));
        }
    }
}

/// Reads descriptors, and claims their blocks. All of their content counts as changed at `revision`.
pub(super) struct Claimer<'a> {
    pub(super) flash: &'a Flash,
    pub(super) account: Arc<Account>,
    pub(super) revision: u64,
}

/// A key of a leaf, before the handles exist.
enum Found {
    Item(Item),
    /// The index of its block, and its position in that.
    Stub(usize, u8),
}

impl Claimer<'_> {
    pub(super) fn read_leaf(&self, reader: &mut Reader<'_>) -> Result<(Vec<u32>, KeyItems), Corrupt> {
        let count = reader.count(5)?;
        let (mut tags, mut keys) = (Vec::with_capacity(count), Vec::with_capacity(count));
        // Each with the position of its first key.
        let mut blocks: Vec<(Stored, Option<u8>, Vec<KeyState<'_>>)> = Vec::new();
        for _ in 0..count {
            tags.push(reader.u32_le()?);
            let nth = match reader.u64()? {
                code @ (ITEM | VALUE) => {
                    let item = Item::read(reader, &self.account.hasher)?.1;
                    keys.push(Found::Item(if code == VALUE { self.read_value(reader, &item)? } else { item }));
                    continue;
                }
                NEW_BLOCK => {
                    let (weight, count, is_fragment) = (reader.u64()? as u32, reader.u64()? as u8, reader.u64()? != 0);
                    blocks.push((
                        Stored { extent: self.flash.claim(reader)?, weight, count, is_fragment },
                        None,
                        Vec::new(),
                    ));
                    blocks.len() - 1
                }
                code => (code - BLOCKS) as usize,
            };

            let (at, weight, mut facts) = (reader.u64()? as u8, reader.u64()?, Facts::default());
            for fact in &mut facts.0[..weight as usize & 3] {
                *fact = reader.u64()?;
            }
            let (stored, first, states) =
                blocks.get_mut(nth).filter(|_| nth < Block::KEYS).ok_or(reader.corrupt("block of a key"))?;
            let index = at.checked_sub(*first.get_or_insert(at)).map(usize::from);
            let index = index
                .filter(|index| *index >= states.len() && at < stored.count)
                .ok_or(reader.corrupt("position of a key"))?;
            states.resize(index, KeyState::default());
            states.push(KeyState { weight: (weight >> 2) as u16, facts, ..KeyState::default() });
            keys.push(Found::Stub(nth, at));
        }

        let handle = |(stored, first, states): (_, Option<u8>, Vec<_>)| {
            Block::new(stored, &self.account, first.unwrap_or(0), &states)
        };
        let blocks = Vec::from_iter(blocks.into_iter().map(handle));
        let keys = keys.iter().map(|key| match key {
            Found::Item(item) => Key::Resident(item),
            Found::Stub(nth, at) => Key::Stub(Stub { block: &blocks[*nth], at: *at }),
        });
        Ok((tags, keys.collect()))
    }

    /// Gives an item whose split value is still empty the handle of that.
    fn read_value(&self, reader: &mut Reader<'_>, item: &Item) -> Result<Item, Corrupt> {
        let mut value = StoredValue {
            head: reader.bytes()?.into(),
            form: reader.u8()?,
            weight: reader.u64()? as usize,
            elements: reader.u64()? as usize,
            footprint: reader.u64()?,
            stored_bytes: reader.u64()?,
            gap_bytes: reader.u64()?,
            dense_bytes: reader.u64()?,
            next_expiry: !reader.u64()?,
            last_expiry: !reader.u64()?,
            type_name: item.type_name(),
            event_class: item.event_class(),
            changed_at: self.revision,
            chunks: Box::default(),
            extents: Box::default(),
        };
        let chunks = (0..reader.count(17)?).map(|_| Ok(((reader.u32_le()?, self.revision), self.flash.claim(reader)?)));
        let (chunks, extents): (Vec<_>, Vec<_>) = chunks.collect::<Result<_, Corrupt>>()?;
        if chunks.is_empty() || !item.is_split() || value.gap_bytes > value.stored_bytes {
            return Err(reader.corrupt("blocks of a value"));
        }

        (value.chunks, value.extents) = (chunks.into(), extents.into());
        Ok(item.with_value(Value::Unloaded(Unloaded::new(Arc::new(value), &self.account, None))))
    }

    pub(super) fn read_pages(self, reader: &mut Reader<'_>) -> Result<ClaimedPages, Corrupt> {
        let pages = reader.rest(|reader| {
            let (label, len, weight) = (reader.u64()? as u32, reader.u64()? as u32, reader.u64()? as usize);
            Ok((PageFacts { label, len, weight, first_key: reader.u64()? }, self.flash.claim(reader)?))
        })?;
        Ok(ClaimedPages { account: self.account, pages })
    }
}
