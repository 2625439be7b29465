//! Restores a view from its header and chunks.

use super::chunks::{CHANNELS, HEADER_VERSION, LINK, LOCKS, PATTERNS, SCRIPTS, SYSTEM, USERS, WAITING};
use super::sections::Expected;
use crate::base::colocation::Colocation;
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::settings::Settings;
use crate::base::wire::Reader;
use crate::chunking::{self, Address, AnyPart};

use crate::item::Item;
use crate::state::db::{Slot, Slots};
use crate::state::garbage::Garbage;
use crate::state::hidden::{DatabaseCounts, is_shadow};
use crate::state::layout::RELEASED;
use crate::state::locks::Locks;

use crate::state::scripts::ScriptUse;
use crate::state::users::StoredUsers;
use crate::state::view::View;
use crate::state::waiters::Waiters;
use crate::trie::Keyed;
use crate::trie::parts::Subtree;
use crate::types::value::{PARTS, ValueRef};

/// A view being restored from a header and chunks in ascending order of their ids.
pub struct Restore {
    view: View,
    expected: Expected,
    /// The expected numbers of items in [`View::waiting`] and [`View::scripts`].
    waiting: usize,
    scripts: usize,
    /// The same for [`View::channels`] and [`View::patterns`] together.
    topics: usize,
    /// The same for [`View::user_items`] and [`View::records`].
    users_and_records: [u64; 2],
    last: Option<u128>,
    /// The slot of the current chunks.
    open: Option<Open>,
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
    keys: Vec<Subtree<Vec<Item>>>,
    /// The parts of split values, by the hash of their key.
    values: Vec<(u64, Vec<AnyPart>)>,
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
        let (revision, now_ms) = (reader.u64()?, reader.u64()?);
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
        let mut view = View { settings, level, revision, now_ms, script_us, ..View::new(databases, seed) };
        view.read_sections(&mut reader, &mut expected)?;
        Ok(Self { view, expected, waiting, scripts, topics, users_and_records, last: None, open: None })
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
        Decoder { hasher: *hasher, colocation, revision: *revision, databases, counts }
    }

    /// Adds a decoded chunk.
    pub fn place(&mut self, Decoded { address, part }: Decoded) -> Result<(), Corrupt> {
        if self.last.is_some_and(|last| last >= address.id()) {
            return Err(corrupt("a chunk comes twice, or out of order"));
        }
        self.last = Some(address.id());
        let (db, slot) = (address.db, address.slot);
        if self.open.as_ref().is_none_or(|open| (open.db, open.slot) != (db, slot)) {
            self.close()?;
        }
        let open = self.open.get_or_insert_with(|| Open { db, slot, keys: Vec::new(), values: Vec::new() });
        match (part, address.value) {
            (Read::Keys(part), _) => open.keys.push(part),
            (Read::Value(part), hash) => {
                let hash = hash.unwrap_or_default();
                match open.values.last_mut().filter(|(last, _)| *last == hash) {
                    Some((_, parts)) => parts.push(part),
                    None => open.values.push((hash, vec![part])),
                }
            }
        }
        Ok(())
    }

    /// Completes the current slot.
    fn close(&mut self) -> Result<(), Corrupt> {
        let Some(Open { db, slot, keys, values }) = self.open.take() else { return Ok(()) };
        let at = self.view.revision;
        let mut keys = Slot::assemble(keys, at).ok_or(corrupt("chunks of a slot are missing"))?;
        for (hash, parts) in values {
            let tag = (hash >> 32) as u32;
            let same = keys.iter_from(tag).take_while(|(other, _)| *other == tag).map(|(_, item)| item);
            let owner =
                same.filter(|item| item.split().is_some()).find(|item| self.view.hasher.whole(item.key()) == hash);
            let key = owner.ok_or(corrupt("a part of a value that isn't there"))?.key().to_vec();
            if keys.edit(tag, &key, |item| item.fill(parts, at)) != Some(true) {
                return Err(corrupt("parts of a value are missing"));
            }
        }
        if keys.splits().any(|item| item.split().is_none_or(|split| split.is_unfilled())) {
            return Err(corrupt("the parts of a value are missing"));
        }
        if keys.is_empty() {
            return Err(corrupt("chunks of a slot are missing"));
        }
        match (db, slot) {
            (SYSTEM, WAITING) => self.view.waiting = keys,
            (SYSTEM, CHANNELS) => self.view.channels = keys,
            (SYSTEM, PATTERNS) => self.view.patterns = keys,
            (SYSTEM, USERS) => self.view.user_items = keys,
            (SYSTEM, LINK) => self.view.link_items = keys,
            (SYSTEM, LOCKS) => self.view.lock_items = keys,
            (SYSTEM, _) => self.view.scripts = keys,
            _ => self.view.slots_mut(db).ok_or(corrupt("number of the chunk"))?.restore_slot(slot, keys),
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
}

impl Decoder {
    /// Decodes a chunk.
    pub fn decode(&self, chunk: u128, bytes: &[u8]) -> Result<Decoded, Corrupt> {
        let is_known = |address: &Address| match address.db {
            SYSTEM => matches!(address.slot, WAITING | SCRIPTS | CHANNELS | PATTERNS | USERS | LINK | LOCKS),
            db => self.counts.contains(db),
        };
        let address = Address::of(chunk).filter(is_known);
        let address = address.ok_or(corrupt("number of the chunk"))?;
        let part = read_part(bytes, address, &self.hasher, self.revision)?;
        if let Read::Keys(keys) = &part {
            for item in keys.iter() {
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
    Keys(Subtree<Vec<Item>>),
    Value(AnyPart),
}

/// Decodes a chunk. All of it counts as changed at the revision `at`.
fn read_part(bytes: &[u8], address: Address, hasher: &Hasher, at: u64) -> Result<Read, Corrupt> {
    let mut reader = Reader::new("snapshot chunk", bytes);
    reader.version(chunking::VERSION)?;
    let kind = reader.u8()?;
    if (kind == chunking::KEYS) != address.value.is_none() {
        return Err(reader.corrupt("unknown kind of elements"));
    }
    if kind == chunking::KEYS {
        return chunking::read_subtree::<Vec<Item>>(reader, address, hasher, at).map(Read::Keys);
    }
    let part = PARTS.iter().copied().flatten().find(|part| part.kind == kind);
    let part = part.ok_or(reader.corrupt("unknown kind of elements"))?;
    (part.read)(reader, address, hasher, at).map(Read::Value)
}
