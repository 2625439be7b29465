//! Writes a view as an RDB file, and compares keys with the payloads of another server.

use std::ops::ControlFlow;

use xxhash_rust::xxh3::Xxh3;

use crate::base::buckets::{ALL_BUCKETS, BUCKET_SLOTS, Buckets, bucket_of};
use crate::base::level::LEVEL;
use crate::commands::object::Restored;
use crate::cx::ReadCx;
use crate::effects::event;
use crate::item::{Head, Item, NEVER};
use crate::rdb::{Dump, Module, Payload, Sink};
use crate::schema::{self, rdb::ModuleField};
use crate::state::db::Slots;
use crate::state::view::View;
use crate::trie::Keyed;
pub use crate::types::exchange::Target;
use crate::types::string;
use crate::types::traits::GroupState;
pub use crate::types::value::length_command;

/// What a view holds that older versions of RDB cannot.
#[derive(Clone, Copy, Debug, Default)]
pub struct Contents(pub u8);

impl Contents {
    /// Also the types of modules, which are as old.
    const STREAMS: u8 = 1;
    const FUNCTIONS: u8 = 2;
    const FIELD_TTLS: u8 = 4;
    /// Values that the target cannot hold.
    const UNFIT: u8 = 8;
    const INDEXES: u8 = 16;

    /// What a file lacks, because the target cannot hold it.
    pub fn losses(self, target: Target) -> Vec<&'static str> {
        let lacks: &[(u8, &str)] = match target {
            Target::Redis6 => &[
                (Self::FUNCTIONS, "functions"),
                (Self::FIELD_TTLS, "TTLs of hash fields"),
                (Self::INDEXES, "search indexes"),
            ],
            Target::Valkey => &[(Self::UNFIT, "Bloom filters"), (Self::INDEXES, "search indexes")],
            Target::Redis => &[],
        };
        lacks.iter().filter(|(kind, _)| self.0 & kind != 0).map(|(_, what)| *what).collect()
    }

    /// The start of a file, with the oldest version that can hold them.
    pub fn header(self, target: Target) -> &'static [u8] {
        match target {
            Target::Redis6 if self.0 & Self::STREAMS != 0 => b"REDIS0009",
            Target::Redis if self.0 & Self::FIELD_TTLS != 0 => b"REDIS0012",
            Target::Valkey if self.0 & Self::FIELD_TTLS != 0 => b"VALKEY080",
            Target::Redis | Target::Valkey if self.0 != 0 => b"REDIS0010",
            _ => b"REDIS0006",
        }
    }
}

/// Whether RESTORE and links read the values of a module's type with this id.
pub fn knows_module(id: u64) -> bool {
    crate::types::value::Value::knows_module(id)
}

/// The last byte of a file before its checksum.
pub const END_OF_FILE: u8 = 255;

/// An RDB file of a view, in the oldest version that can hold it. It includes expired keys that were not removed yet,
/// so that the change log can continue it.
pub struct Export<'a> {
    view: &'a View,
    target: Target,
    buckets: Buckets,
    has_functions: bool,
    has_definitions: bool,
}

impl<'a> Export<'a> {
    /// Without `has_keys`, the file holds only functions.
    pub fn new(view: &'a View, target: Target, has_keys: bool) -> Self {
        Self {
            view,
            target,
            buckets: if has_keys { ALL_BUCKETS } else { 0 },
            has_functions: true,
            has_definitions: has_keys,
        }
    }

    /// One shard's part of a file with the keys of these buckets. The primary shard's part also has the functions and
    /// the search indexes.
    pub fn of_shard(view: &'a View, target: Target, buckets: Buckets) -> Self {
        let is_home = view.layout.is_home;
        Self { view, target, buckets: buckets & view.layout.buckets, has_functions: is_home, has_definitions: is_home }
    }

    /// Looks at all keys.
    pub fn contents(&self) -> Contents {
        let has_functions = ReadCx::new(self.view, 0, 0, 0).libraries().into_iter().next().is_some();
        let of_functions = Contents::FUNCTIONS * u8::from(has_functions);
        let of_indexes = Contents::INDEXES * u8::from(!self.view.definitions().is_empty());
        Contents(self.databases().fold(of_functions | of_indexes, |kinds, db| kinds | self.kinds_in(db)))
    }

    /// The bits of [`Contents`] for the keys of a database.
    fn kinds_in(&self, db: usize) -> u8 {
        let mut kinds = 0;
        for item in self.view.dbs[db].scan_buckets(self.buckets) {
            kinds |= Contents::STREAMS * u8::from(matches!(item.event_class(), event::STREAM | event::MODULE));
            kinds |= Contents::FIELD_TTLS * u8::from(item.next_element_expiry() != NEVER);
            kinds |= Contents::UNFIT * u8::from(!item.value().exchange().fits(self.target));
        }
        kinds
    }

    /// What the file lacks, because the target cannot hold it.
    pub fn losses(&self) -> Vec<&'static str> {
        self.contents().losses(self.target)
    }

    /// Passes the file to `sink` in pieces, until that breaks. Each call gives the same bytes.
    pub fn write(&self, sink: Sink<'_>) -> ControlFlow<()> {
        let mut file = Dump::streaming(0, sink);
        file.raw(self.contents().header(self.target));
        self.write_data(&mut file)?;
        file.byte(END_OF_FILE);
        file.end_file();
        file.flow()
    }

    /// Like [`Self::write`], without the header and the end of the file.
    pub fn write_part(&self, sink: Sink<'_>) -> ControlFlow<()> {
        let mut part = Dump::unchecked(sink);
        self.write_data(&mut part)?;
        part.flush();
        part.flow()
    }

    /// Passes the same bytes as [`Export::write_part`] to `sink`, and frees the keys of each bucket once they are
    /// written. Returns the [contents](Export::contents).
    pub fn drain_part(view: &mut View, target: Target, buckets: Buckets, sink: Sink<'_>) -> ControlFlow<(), Contents> {
        let mut part = Dump::unchecked(sink);
        let mut contents = Export::of_shard(view, target, 0).contents();
        let whole = Export::of_shard(view, target, buckets);
        whole.write_functions(&mut part);
        whole.write_definitions(&mut part);

        for db in Vec::from_iter(whole.databases()) {
            select_database(db, &mut part);
            for last_slot in (1..=Buckets::BITS as u16).map(|count| count * BUCKET_SLOTS - 1) {
                let bucket = Export::of_shard(view, target, buckets & bucket_of(last_slot));
                contents.0 |= bucket.kinds_in(db);
                bucket.write_keys(db, &mut part)?;
                view.dbs[db].release(last_slot);
            }
        }

        part.flush();
        part.flow()?;
        ControlFlow::Continue(contents)
    }

    fn write_data(&self, file: &mut Dump<'_>) -> ControlFlow<()> {
        self.write_functions(file);
        self.write_definitions(file);
        for db in self.databases() {
            select_database(db, file);
            self.write_keys(db, file)?;
        }
        ControlFlow::Continue(())
    }

    /// The databases that the file has.
    fn databases(&self) -> impl Iterator<Item = usize> {
        (0..self.view.dbs.len()).filter(|db| self.buckets != 0 && self.view.dbs[*db].len() > 0)
    }

    fn write_functions(&self, file: &mut Dump<'_>) {
        if self.has_functions && self.target != Target::Redis6 {
            for source in ReadCx::new(self.view, 0, 0, 0).libraries() {
                file.byte(245);
                file.string(&source);
            }
        }
    }

    /// Writes the search indexes as global data of RediSearch, which only Redis can read.
    fn write_definitions(&self, file: &mut Dump<'_>) {
        /// The opcode of a module's global data, and the mark of data that precedes the keys.
        const MODULE_DATA: u8 = 247;
        const BEFORE_KEYS: u64 = 1;

        let is_wanted = self.has_definitions && self.target == Target::Redis;
        let indexes = if is_wanted { self.view.stored_indexes() } else { Vec::new() };
        if indexes.is_empty() {
            return;
        }

        let (id, fields) = schema::rdb::write(&indexes);
        file.byte(MODULE_DATA);
        file.module_value(Module::of_id(id), |file| {
            file.unsigned_field(BEFORE_KEYS);
            for field in &fields {
                match field {
                    ModuleField::Integer(number) => file.unsigned_field(*number),
                    ModuleField::Double(number) => file.double_field(*number),
                    ModuleField::String(bytes) => file.string_field(bytes.len(), &|from, to| bytes[from..to].into()),
                }
            }
        });
    }

    fn write_keys(&self, db: usize, file: &mut Dump<'_>) -> ControlFlow<()> {
        for item in
            self.view.dbs[db].scan_buckets(self.buckets).filter(|item| item.value().exchange().fits(self.target))
        {
            self.write_key(&item, file);
            file.flow()?;
        }
        ControlFlow::Continue(())
    }

    fn write_key(&self, item: &Item, file: &mut Dump<'_>) {
        if let Some(at) = item.expire_at() {
            file.byte(252);
            file.raw(&at.to_le_bytes());
        }
        let value = item.value();
        let rdb_type = value.exchange().export_type(self.target);
        file.byte(rdb_type);
        file.string(item.key());
        value.exchange().export(rdb_type, self.view.now_ms, file);
    }
}

fn select_database(db: usize, file: &mut Dump<'_>) {
    file.byte(254);
    file.length(db);
}

/// A key, to compare it with that of another server. Only a digest or a comparison reads a split value from flash, and
/// neither caches it.
pub struct StoredKey<'a> {
    view: &'a View,
    item: &'a Item,
}

impl View {
    /// A key, even if it has expired.
    pub fn stored(&self, db: u16, key: &[u8]) -> Option<StoredKey<'_>> {
        let item = self.dbs.get(usize::from(db))?.get(self.place(key))?;
        Some(StoredKey { view: self, item })
    }

    /// About `count` keys from a cursor on, including expired ones, and the next cursor; 0 at the end.
    pub fn stored_keys(&self, db: u16, cursor: u64, count: usize) -> (Vec<Vec<u8>>, u64) {
        let mut keys = Vec::new();
        let page = |slots: &Slots| {
            slots.scan_page(self.colocation.position_of(cursor), count, |item| keys.push(item.key().to_vec()))
        };
        let next = self.dbs.get(usize::from(db)).map_or(0, page);
        (keys, self.colocation.cursor_at(next))
    }
}

impl StoredKey<'_> {
    /// The key's type, length and expiry.
    pub fn outline(&self) -> (&'static str, usize, Option<u64>) {
        (self.item.type_name(), self.item.elements(), self.item.expire_at())
    }

    /// Whether the key or all its fields have expired at this time.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.item.is_expired(now_ms)
    }

    pub(crate) fn last_expiry(&self) -> u64 {
        self.item.last_expiry()
    }

    /// Its estimated size in bytes. The gaps of a sparse string count.
    pub fn bytes(&self) -> u64 {
        self.item.dense_bytes()
    }

    /// A digest of its value, as far as Redis replicates that exactly.
    pub fn digest(&self) -> (&'static str, u128) {
        digest(&self.item.detached())
    }

    /// Whether a payload of DUMP has the same value, as far as Redis replicates it exactly.
    pub fn has_value_of(&self, payload: &[u8], limit: usize) -> bool {
        let item = self.item.detached();
        self.view.digest_of_payload(payload, item.as_str().map(|string| string.len()), limit) == Some(digest(&item))
    }
}

impl View {
    /// The digest of a payload of DUMP. `string_len`: the length of the value to compare it with, if that is a string.
    pub(crate) fn digest_of_payload(
        &self,
        payload: &[u8],
        string_len: Option<usize>,
        limit: usize,
    ) -> Option<(&'static str, u128)> {
        // A small payload can stand for a long string.
        let limit = match string_len {
            Some(length) => limit.min(length),
            None if payload.first() == Some(&string::RDB_TYPE) => return None,
            None => limit,
        };
        let group = GroupState { settings: &self.settings, level: LEVEL, hasher: self.hasher, revision: 1 };
        let head = Head::new(b"", 1, NEVER, 0, 0);
        Some(digest(&match Restored::read(&mut Payload::open(payload, limit, limit)?, group)? {
            Restored::String(bytes) => Item::string(head, b"", &bytes),
            Restored::Collection(value) => Item::object(head, b"", value),
        }))
    }
}

fn digest(item: &Item) -> (&'static str, u128) {
    let (mut sum, mut hasher) = (0u128, Xxh3::new());
    let mut add = |parts: &[&[u8]]| {
        hasher.reset();
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        sum = sum.wrapping_add(hasher.digest128());
    };
    item.value().exchange().for_each_replicated(&mut add);
    (item.value().type_name(), sum)
}
