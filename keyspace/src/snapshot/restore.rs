//! Restores a view from its header and chunks.

pub(super) mod stream;

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use triomphe::Arc;

use super::block_descriptors::{self, Claimer};
use super::chunks::{
    CHANNELS, HEADER_VERSION, HELD, LINK, LOCKS, MARKS, OUTBOX, PATTERNS, SCRIPTS, SYSTEM, USERS, WAITING,
};
use super::sections::Expected;
use crate::base::buckets::BUCKET_SLOTS;
use crate::base::colocation::Colocation;
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::settings::Settings;
use crate::base::time::ShardTime;
use crate::base::wire::Reader;
use crate::chunking::{self, Address, AnyPart};
use crate::flash::Flash;
use crate::flash::account::Account;
use crate::item::Item;
use crate::state::db::{Expiries, Slot, Slots};
use crate::state::garbage::Garbage;
use crate::state::hidden::{DatabaseCounts, is_shadow};
use crate::state::keys::{Key, KeyItems, Keys};
use crate::state::shards::layout::RELEASED;
use crate::state::shards::locks::Locks;

use crate::state::blocking::waiters::Waiters;
use crate::state::flash::unload::unload_now;
use crate::state::scripts::cache::ScriptUse;
use crate::state::sites::held::HeldParts;
use crate::state::users::StoredUsers;
use crate::state::view::View;
use crate::trie::parts::Subtree;
use crate::trie::{Items, Keyed};
use crate::types::value::{self, ValueRef};

/// A view being restored from a header and chunks in ascending order of their ids.
pub struct Restore {
    view: View,
    expected: Expected,
    /// The expected numbers of items in [`View::waiting`] and [`View::scripts`].
    waiting: usize,
    scripts: usize,
    /// The expected number of items in [`View::channels`] and [`View::patterns`] together.
    topics: usize,
    /// The expected numbers of items in [`View::user_items`] and [`View::records`].
    users_and_records: [u64; 2],
    last: Option<u128>,
    /// The slot of the current chunks.
    open: Option<Open>,
    tier: Option<Arc<Tier>>,
}

impl From<Restore> for Garbage {
    fn from(restore: Restore) -> Self {
        restore.view.into()
    }
}

/// A slot being restored.
struct Open {
    db: u16,
    slot: u16,
    /// The parts of its keys, which come first, and then the keys.
    parts: Vec<Subtree<KeyItems>>,
    /// The leaves of its keys, if block descriptors take the place of their chunks.
    leaves: Vec<(Vec<u32>, KeyItems)>,
    keys: Keys,
    /// The parts of the current split value, and the hash of its key.
    value: Option<(u64, Vec<AnyPart>)>,
}

/// Where restored keys and values go instead of memory.
struct Tier {
    flash: Flash,
    /// Has the blocks that block descriptors name.
    described: Option<Flash>,
    hasher: Hasher,
    databases: usize,
    /// By database and bucket.
    accounts: Mutex<BTreeMap<(u16, u16), Arc<Account>>>,
}

impl Tier {
    /// `None` for databases that stay in memory.
    fn account(&self, db: u16, slot: u16) -> Option<Arc<Account>> {
        View::has_client_keys(db, self.databases).then(|| {
            let mut accounts = self.accounts.lock().unwrap_or_else(PoisonError::into_inner);
            accounts.entry((db, slot / BUCKET_SLOTS)).or_insert_with(|| Account::new(self.hasher)).clone()
        })
    }

    /// `None` unless the bytes are a block descriptor that may be at this address.
    fn read_block_descriptor(&self, address: Address, bytes: &[u8], revision: u64) -> Option<Result<Read, Corrupt>> {
        let kind = if address.value.is_some() { block_descriptors::PAGES } else { block_descriptors::LEAVES };
        let reader = &mut Reader::new("descriptor", bytes.strip_prefix(&[chunking::VERSION, kind])?);
        let claimer =
            Claimer { flash: self.described.as_ref()?, account: self.account(address.db, address.slot)?, revision };
        Some(match address.value {
            Some(_) => claimer.read_pages(reader).map(|pages| Read::Value(Box::new(pages))),
            None => reader.rest(|reader| claimer.read_leaf(reader)).map(Read::Leaves),
        })
    }

    fn unload(&self, chunks: &mut [Decoded]) {
        let mut leaves = Vec::new();
        for Decoded { address, part } in chunks {
            if let (Read::Keys(keys), Some(account)) = (part, self.account(address.db, address.slot)) {
                leaves.extend(keys.leaves_mut().into_iter().map(|leaf| (leaf, account.clone())));
            }
        }
        if !leaves.is_empty() {
            unload_now(&self.flash, leaves);
        }
    }
}

impl Open {
    /// Completes the keys or the split value whose chunks came last.
    fn complete(&mut self, view: &View, tier: Option<&Tier>) -> Result<(), Corrupt> {
        let Some((hash, parts)) = self.value.take() else {
            let keys = match (std::mem::take(&mut self.parts), std::mem::take(&mut self.leaves)) {
                (parts, leaves) if leaves.is_empty() => Keys::assemble(parts, view.revision),
                (parts, leaves) => Keys::of_leaves(leaves, view.revision).filter(|_| parts.is_empty()),
            };
            self.keys = keys.filter(|keys| !keys.is_empty()).ok_or(corrupt("chunks of a slot are missing"))?;
            return Ok(());
        };
        let tag = (hash >> 32) as u32;
        let is_owner = |item: &&Item| item.is_split() && view.hasher.whole(item.key()) == hash;
        let owner = self.keys.with_tag(tag).filter_map(Key::resident).find(is_owner);
        let key = owner.ok_or(corrupt("a part of a value that isn't there"))?.key().to_vec();
        let fill = |item: &mut Item| {
            let is_filled = item.fill(parts, view.revision);
            if let Some(tier) = tier.filter(|_| is_filled)
                && let Some(account) = tier.account(self.db, self.slot)
            {
                let mut alone = KeyItems::from(vec![item.clone()]);
                unload_now(&tier.flash, vec![(&mut alone, account)]);
                *item = alone.remove(0);
            }
            is_filled
        };
        if self.keys.edit_item(tag, &key, fill) == Some(true) {
            Ok(())
        } else {
            Err(corrupt("parts of a value are missing"))
        }
    }
}

impl Restore {
    /// Starts with a header.
    pub fn new(header: &[u8]) -> Result<Self, Corrupt> {
        Self::with_known_level(level::LEVEL, header)
    }

    /// Like [`Restore::new`], with limited feature levels, for tests that upgrade a group.
    pub fn with_known_level(known: Level, header: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("snapshot header", header);
        let level = reader.level(HEADER_VERSION, known)?;
        let seed = [reader.u64_le()?, reader.u64_le()?];
        let revision = reader.u64()?;
        let ShardTime { era, ms: now_ms } = ShardTime::decode(reader.u64()?, level);
        let mut settings = Settings::default();
        for _ in 0..reader.count(9)? {
            let name = std::str::from_utf8(reader.bytes()?).map_err(|_| reader.corrupt("setting's name"))?;
            settings.set(name, reader.u64_le()?.cast_signed())?;
        }
        let databases = reader.count(1)?;
        if databases == 0 || databases > usize::from(u16::MAX) {
            return Err(reader.corrupt("number of databases"));
        }
        let mut expected = Expected::default();
        expected.family(&mut reader, 0, databases)?;
        let waiting = if level >= level::COLLECTIONS { reader.u64()? as usize } else { 0 };
        let (scripts, script_us) =
            if level >= level::SCRIPTS { (reader.u64()? as usize, reader.u64()?) } else { (0, 0) };
        let topics = if level >= level::COUNTED_RECEIVERS { reader.u64()? as usize } else { 0 };
        let users_and_records = if level >= level::USERS { [reader.u64()?, reader.u64()?] } else { [0; 2] };
        let mut view = View { settings, level, revision, now_ms, era, script_us, ..View::new(databases, seed) };
        view.read_sections(&mut reader, &mut expected)?;
        Ok(Self { view, expected, waiting, scripts, topics, users_and_records, last: None, open: None, tier: None })
    }

    /// The feature level of the state.
    pub fn level(&self) -> Level {
        self.view.level
    }

    /// The settings of the state.
    pub fn settings(&self) -> &Settings {
        &self.view.settings
    }

    /// Moves keys to flash as their chunks are decoded, and split values as they are placed. Both steps then wait for
    /// the store. Call it before [`Restore::decoder`].
    #[must_use]
    pub fn with_flash(self, flash: Flash) -> Self {
        self.with_tier(flash, None)
    }

    /// Like [`Self::with_flash`], for the chunks of a [`Description`](super::Description), whose blocks are in
    /// `described`.
    #[must_use]
    pub fn with_descriptors(self, flash: Flash, described: Flash) -> Self {
        self.with_tier(flash, Some(described))
    }

    fn with_tier(self, flash: Flash, described: Option<Flash>) -> Self {
        let (hasher, databases) = (self.view.hasher, self.view.dbs.len());
        Self { tier: Some(Arc::new(Tier { flash, described, hasher, databases, accounts: Mutex::default() })), ..self }
    }

    /// Whether the users of the state were ever changed.
    pub fn has_users(&self) -> bool {
        self.users_and_records[0] > 0
    }

    /// Decodes and adds a chunk.
    pub fn add(&mut self, chunk: u128, bytes: &[u8]) -> Result<(), Corrupt> {
        let decoded = self.decoder().decode(chunk, bytes)?;
        self.place(decoded)
    }

    /// Returns a decoder, so that several threads can decode chunks.
    pub fn decoder(&self) -> Decoder {
        let (View { hasher, revision, .. }, colocation) = (&self.view, self.view.colocation.clone());
        let (databases, counts) = (self.view.dbs.len(), self.view.database_counts());
        Decoder { hasher: *hasher, colocation, revision: *revision, databases, counts, tier: self.tier.clone() }
    }

    fn advance_to(&mut self, chunk: u128) -> Result<(), Corrupt> {
        if self.last.is_some_and(|last| last >= chunk) {
            return Err(corrupt("a chunk comes twice, or out of order"));
        }
        self.last = Some(chunk);
        Ok(())
    }

    /// The end of the state's change log.
    pub fn change_position(&self) -> crate::effects::ChangePosition {
        self.view.change_position
    }

    /// Adds a decoded chunk.
    pub fn place(&mut self, Decoded { address, part }: Decoded) -> Result<(), Corrupt> {
        self.advance_to(address.id())?;
        let (db, slot) = (address.db, address.slot);
        if self.open.as_ref().is_none_or(|open| (open.db, open.slot) != (db, slot)) {
            self.close()?;
        }
        let open = self.open.get_or_insert_with(|| Open {
            db,
            slot,
            parts: Vec::new(),
            leaves: Vec::new(),
            keys: Keys::new(),
            value: None,
        });
        match (part, address.value.unwrap_or_default(), &mut open.value) {
            (Read::Keys(part), ..) => open.parts.push(part),
            (Read::Leaves(leaves), ..) => open.leaves.extend(leaves),
            (Read::Value(part), hash, Some((last, parts))) if *last == hash => parts.push(part),
            (Read::Value(part), hash, _) => {
                open.complete(&self.view, self.tier.as_deref())?;
                open.value = Some((hash, vec![part]));
            }
        }
        Ok(())
    }

    /// Completes the current slot.
    fn close(&mut self) -> Result<(), Corrupt> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        open.complete(&self.view, self.tier.as_deref())?;
        let Open { db, slot, keys, .. } = open;
        let is_unfilled =
            |item: &Item| item.unloaded().is_none() && item.split().is_none_or(|split| split.is_unfilled());
        if keys.split_items().into_iter().any(is_unfilled) {
            return Err(corrupt("the parts of a value are missing"));
        }
        if db != SYSTEM {
            let slots = self.view.slots_mut(db).ok_or(corrupt("number of the chunk"))?;
            if let Some(account) = self.tier.as_ref().and_then(|tier| tier.account(db, slot)) {
                slots.account(slot, || account);
            }
            slots.restore_slot(slot, keys);
            return Ok(());
        }
        let (tags, items) = keys.iter().filter_map(|(tag, key)| Some((tag, key.resident()?.clone()))).unzip();
        let items = Slot::from_sorted(tags, items, self.view.revision).ok_or(corrupt("items out of order"))?;
        match slot {
            WAITING => self.view.waiting = items,
            CHANNELS => self.view.channels = items,
            PATTERNS => self.view.patterns = items,
            USERS => self.view.user_items = items,
            LINK => self.view.link_items = items,
            LOCKS => self.view.lock_items = items,
            OUTBOX => self.view.outbox_items = items,
            MARKS => self.view.watch_marks.items = items,
            HELD => self.view.held = HeldParts::of(items)?,
            _ => self.view.scripts = items,
        }
        Ok(())
    }

    /// Returns the view, if all keys counted in the header are there.
    pub fn finish(mut self) -> Result<View, Corrupt> {
        self.close()?;
        let has_all = |(db, keys): &(u16, u64)| self.view.slots(*db).map_or(0, Slots::len) == *keys;
        if !self.expected.keys.iter().all(has_all) || self.view.link_items.len() as u64 != self.expected.link_items {
            return Err(Corrupt::Bytes { what: "snapshot", why: "keys are missing or too many" });
        }
        if self.view.waiting.len() != self.waiting {
            return Err(Corrupt::Bytes { what: "snapshot", why: "waiting calls are missing or too many" });
        }
        if self.view.scripts.len() != self.scripts {
            return Err(Corrupt::Bytes { what: "snapshot", why: "scripts are missing or too many" });
        }
        if self.view.channels.len() + self.view.patterns.len() != self.topics {
            return Err(Corrupt::Bytes { what: "snapshot", why: "subscribers are missing or too many" });
        }
        if [self.view.user_items.len() as u64, self.view.records.len()] != self.users_and_records {
            return Err(Corrupt::Bytes { what: "snapshot", why: "users or idempotency keys are missing or too many" });
        }
        if self.view.lock_items.len() as u64 != self.expected.lock_items {
            return Err(Corrupt::Bytes { what: "snapshot", why: "locks are missing or too many" });
        }
        if self.view.outbox_items.len() as u64 != self.expected.outbox_items {
            return Err(Corrupt::Bytes { what: "snapshot", why: "records of the outbox are missing or too many" });
        }
        if self.view.held.items.len() as u64 != self.expected.held_parts {
            return Err(Corrupt::Bytes { what: "snapshot", why: "held parts are missing or too many" });
        }
        if self.view.watch_marks() as u64 != self.expected.watch_marks {
            return Err(Corrupt::Bytes { what: "snapshot", why: "marks of watched keys are missing or too many" });
        }
        if self.view.events.len() != self.expected.event_items {
            return Err(Corrupt::Bytes { what: "snapshot", why: "queues of event streams are missing or too many" });
        }
        // No event expires, but this also computes the totals, without which the queues could not be changed.
        Expiries::of(&mut self.view.events);
        self.view.locks = Locks::of(&self.view.lock_items)?.into();
        self.view.users = StoredUsers::of(&self.view.user_items)?.into();
        Waiters::of(&self.view.waiting)?;
        ScriptUse::of(&self.view.scripts)?;
        Ok(self.view)
    }
}

fn corrupt(why: &'static str) -> Corrupt {
    Corrupt::Bytes { what: "snapshot chunk", why }
}

/// A decoded and verified chunk.
pub struct Decoded {
    address: Address,
    part: Read,
}

impl Decoded {
    /// Its id.
    pub fn chunk(&self) -> u128 {
        self.address.id()
    }
}

/// Decodes the chunks of one [`Restore`].
#[derive(Clone)]
pub struct Decoder {
    hasher: Hasher,
    colocation: Colocation,
    revision: u64,
    databases: usize,
    counts: DatabaseCounts,
    tier: Option<Arc<Tier>>,
}

impl Decoder {
    /// Decodes a chunk.
    pub fn decode(&self, chunk: u128, bytes: &[u8]) -> Result<Decoded, Corrupt> {
        let mut decoded = self.read(chunk, bytes)?;
        self.tier.as_ref().inspect(|tier| tier.unload(std::slice::from_mut(&mut decoded)));
        Ok(decoded)
    }

    /// Decodes several chunks. With flash, this is much faster, because their keys share one write.
    pub fn decode_all(&self, chunks: &[(u128, Vec<u8>)]) -> Result<Vec<Decoded>, Corrupt> {
        let mut decoded: Vec<_> = chunks.iter().map(|(id, bytes)| self.read(*id, bytes)).collect::<Result<_, _>>()?;
        self.tier.as_ref().inspect(|tier| tier.unload(&mut decoded));
        Ok(decoded)
    }

    fn read(&self, chunk: u128, bytes: &[u8]) -> Result<Decoded, Corrupt> {
        let is_known = |address: &Address| match address.db {
            SYSTEM => {
                matches!(
                    address.slot,
                    WAITING | SCRIPTS | CHANNELS | PATTERNS | USERS | LINK | LOCKS | OUTBOX | HELD | MARKS
                )
            }
            db => self.counts.contains(db),
        };
        let address = Address::of(chunk).filter(is_known);
        let address = address.ok_or(corrupt("number of the chunk"))?;
        let described = self.tier.as_ref().and_then(|tier| tier.read_block_descriptor(address, bytes, self.revision));
        let part = described.unwrap_or_else(|| read_part(bytes, address, &self.hasher, self.revision))?;
        if let Read::Keys(keys) = &part {
            for item in keys.iter().filter_map(Key::resident) {
                if usize::from(address.db) < usize::from(RELEASED) + self.databases
                    && self.colocation.slot_of(item.key()) != address.slot
                {
                    return Err(corrupt("a key of another slot"));
                }
                if matches!(item.value(), ValueRef::Cells(_)) != is_shadow(address.db) {
                    return Err(corrupt("a value of another kind of database"));
                }
                if item.revision() == 0 || item.revision() > self.revision {
                    return Err(corrupt("a revision that can't be"));
                }
            }
        }
        Ok(Decoded { address, part })
    }
}

/// The content of a chunk.
enum Read {
    Keys(Subtree<KeyItems>),
    Leaves(Vec<(Vec<u32>, KeyItems)>),
    Value(AnyPart),
}

/// Decodes a chunk. All of it counts as changed at the revision `at`.
fn read_part(bytes: &[u8], address: Address, hasher: &Hasher, at: u64) -> Result<Read, Corrupt> {
    if address.value.is_some() {
        return value::read_part(bytes, address, hasher, at).map(Read::Value);
    }
    let mut reader = Reader::new("snapshot chunk", bytes);
    reader.version(chunking::VERSION)?;
    if reader.u8()? != chunking::KEYS {
        return Err(reader.corrupt("unknown kind of elements"));
    }
    chunking::read_subtree_as::<Vec<Item>, _>(reader, address, hasher, at).map(Read::Keys)
}
