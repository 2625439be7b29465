//! The encodings of hashes in chunks and in DUMP payloads, and the results of generic commands for hashes.

use std::borrow::Cow;

use super::field::{Entry, LATEST_END, PackedFields};
use super::value::{Hash, HashLimits, HashRef};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::number;
use crate::base::wire::Reader;
use crate::chunking::{Elements, PartReader};
use crate::effects::event;
use crate::rdb::{self, Dump, Payload};
use crate::types::traits::{Collection, ELEMENT, GroupState, NEVER, Packed, ValueType};

/// Forms in the chunk of the key.
const PACKED: u8 = 1;
const TABLE: u8 = 2;
/// Packed, and some field has had a TTL.
const TIMED: u8 = 20;

const RDB_HASH: u8 = 4;
/// The encoding of servers before 2.6.
const RDB_ZIPMAP: u8 = 9;
const RDB_ZIPLIST: u8 = 13;
const RDB_LISTPACK: u8 = 16;
/// The two encodings of Redis 7.4 for hashes with fields that expire.
const RDB_TIMED: u8 = 24;
const RDB_TIMED_LISTPACK: u8 = 25;
/// The encoding of Valkey 9 for hashes with fields that expire.
const RDB_VALKEY_TIMED: u8 = 22;
/// The encodings of Redis 8.10 for hashes with a template: all names, and then all values.
const RDB_TEMPLATE_LISTPACK: u8 = 29;
const RDB_TEMPLATE: u8 = 31;

impl ValueType for HashRef<'_> {
    fn type_name(&self) -> &'static str {
        "hash"
    }

    fn encoding(&self, _flags: u32) -> &'static str {
        match self.form() {
            PACKED => "listpack",
            TIMED => "listpackex",
            _ => "hashtable",
        }
    }

    fn event_class(&self) -> u16 {
        event::HASH
    }

    fn len(&self) -> usize {
        HashRef::len(*self)
    }

    fn memory_bytes(&self) -> usize {
        HashRef::memory_bytes(*self)
    }

    fn for_each_element(&self, each: &mut dyn FnMut(&[&[u8]])) {
        for Entry { name, value, end } in self.iter() {
            match end {
                NEVER => each(&[name, value]),
                end => each(&[name, value, &end.to_le_bytes()]),
            }
        }
    }

    fn dump(&self, out: &mut Dump<'_>) {
        let now_ms = out.now_ms();
        let live = self.iter().filter(|entry| entry.is_live(now_ms));
        match live.clone().map(|entry| entry.end).min() {
            Some(first) if first != NEVER => dump_timed(live, first, self.is_packed(), out),
            _ => dump(live, self.is_packed(), out),
        }
    }

    fn form(&self) -> u8 {
        match self.is_packed() {
            true if self.is_packed_timed() => TIMED,
            true => PACKED,
            false => TABLE,
        }
    }

    fn put(&self, out: &mut Vec<u8>) {
        HashRef::put(*self, out);
    }

    fn weight(&self) -> usize {
        HashRef::weight(*self)
    }

    fn next_expiry(&self) -> u64 {
        HashRef::next_expiry(*self)
    }

    fn last_expiry(&self) -> u64 {
        HashRef::last_expiry(*self)
    }

    fn expired(&self, now_ms: u64, most: usize) -> usize {
        HashRef::expired(*self, now_ms, most).len()
    }
}

/// Writes fields without a TTL: one listpack while the hash is packed, else field by field.
fn dump<'a>(fields: impl Iterator<Item = Entry<'a>> + Clone, is_packed: bool, out: &mut Dump<'_>) {
    if is_packed && let Some(pack) = rdb::listpack(fields.clone().flat_map(|entry| [entry.name, entry.value])) {
        out.byte(RDB_LISTPACK);
        out.string(&pack);
        return;
    }
    out.byte(RDB_HASH);
    out.length(fields.clone().count());
    for entry in fields {
        out.string(entry.name);
        out.string(entry.value);
    }
}

/// Writes fields of which some expire, the next one at `first`.
fn dump_timed<'a>(fields: impl Iterator<Item = Entry<'a>> + Clone, first: u64, is_packed: bool, out: &mut Dump<'_>) {
    if is_packed {
        // Redis looks for expired fields at the front.
        let mut sorted: Vec<_> = fields.clone().collect();
        sorted.sort_by_key(|entry| entry.end);
        let ends: Vec<_> = sorted.iter().map(|entry| if entry.end == NEVER { 0 } else { entry.end }).collect();
        let ends: Vec<_> = ends.iter().map(u64::to_string).collect();
        let items = sorted.iter().zip(&ends).flat_map(|(entry, end)| [entry.name, entry.value, end.as_bytes()]);
        if let Some(pack) = rdb::listpack(items) {
            out.byte(RDB_TIMED_LISTPACK);
            out.time(first);
            out.string(&pack);
            return;
        }
    }
    out.byte(RDB_TIMED);
    out.time(first);
    out.length(fields.clone().count());
    for entry in fields {
        // Relative to the first, plus one: 0 means no TTL.
        out.length(if entry.end == NEVER { 0 } else { (entry.end - first) as usize + 1 });
        out.string(entry.name);
        out.string(entry.value);
    }
}

impl Collection for Hash {
    type Ref<'a> = HashRef<'a>;

    const LEVEL: Level = 0;
    const LENGTH_COMMAND: (&'static str, &'static str) = ("hash", "HLEN");
    /// A leaf holds a quarter as many fields as the leaf of a set holds members, so each has a larger share of the
    /// nodes.
    const TABLE_OVERHEAD: Option<usize> = Some(9);
    const FORMS: &'static [u8] = &[PACKED, TABLE, TIMED];
    const PARTS: &'static [PartReader] = &[PartReader::of::<PackedFields>()];
    const RDB_TYPES: &'static [u8] = &[
        RDB_HASH,
        RDB_ZIPMAP,
        RDB_ZIPLIST,
        RDB_LISTPACK,
        RDB_TIMED,
        RDB_TIMED_LISTPACK,
        RDB_VALKEY_TIMED,
        RDB_TEMPLATE_LISTPACK,
        RDB_TEMPLATE,
    ];

    fn read(form: u8, reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        match form {
            PACKED | TIMED if !split => Self::read_packed(reader, form == TIMED),
            TABLE => Self::read_table(reader, split, hasher, at),
            _ => Err(reader.corrupt("unknown kind of value")),
        }
    }

    fn restore(rdb_type: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<Self> {
        let list;
        let mut fields = Restored { hash: Hash::new(), limits: HashLimits::new(group), parts: Vec::new() };
        match rdb_type {
            RDB_HASH => {
                for _ in 0..payload.length()? {
                    let (name, value) = (payload.string()?, payload.string()?);
                    fields.add(&name, &value, NEVER, payload)?;
                }
            }
            RDB_ZIPLIST => {
                list = payload.string()?;
                rdb::read_ziplist(&list, &mut |item| fields.take(item, 2, payload))?;
            }
            RDB_LISTPACK => {
                list = payload.string()?;
                rdb::read_listpack(&list, &mut |item| fields.take(item, 2, payload))?;
            }
            _ if group.level < level::COLLECTIONS => return None,
            RDB_VALKEY_TIMED if !payload.is_of_valkey() => return None,
            RDB_VALKEY_TIMED => {
                for _ in 0..payload.length()? {
                    let (name, value) = (payload.string()?, payload.string()?);
                    let end = payload.time()?;
                    fields.add(&name, &value, if end == u64::MAX { NEVER } else { end.min(LATEST_END) }, payload)?;
                }
            }
            RDB_TEMPLATE_LISTPACK | RDB_TEMPLATE if payload.newer_version().is_none() => return None,
            RDB_TEMPLATE_LISTPACK => {
                let names = template_names(payload)?;
                let packed = payload.string()?;
                let mut values = rdb::Listpack::open(&packed)?;
                // The id of the template on the other server.
                values.int()?;
                for name in names {
                    fields.add(&name, &values.next()?.to_vec(), NEVER, payload)?;
                }
                values.finish()?;
            }
            RDB_TEMPLATE => {
                for name in template_names(payload)? {
                    let value = payload.string()?;
                    fields.add(&name, &value, NEVER, payload)?;
                }
            }
            RDB_ZIPMAP => {
                list = payload.string()?;
                rdb::read_zipmap(&list, &mut |item| fields.take(item, 2, payload))?;
            }
            RDB_TIMED_LISTPACK => {
                payload.time()?;
                list = payload.string()?;
                rdb::read_listpack(&list, &mut |item| fields.take(item, 3, payload))?;
            }
            _ => {
                let first = payload.time()?;
                for _ in 0..payload.length()? {
                    let end = match payload.length()? as u64 {
                        0 => NEVER,
                        after => first.checked_add(after - 1).filter(|end| *end <= LATEST_END)?,
                    };
                    let (name, value) = (payload.string()?, payload.string()?);
                    fields.add(&name, &value, end, payload)?;
                }
            }
        }
        (fields.hash.get_ref().len() > 0 && fields.parts.is_empty()).then_some(fields.hash)
    }

    fn add_piece(&mut self, piece: HashRef<'_>, group: GroupState<'_>) -> bool {
        let limits = HashLimits::new(group);
        piece.iter().all(|field| self.insert(field, &limits).is_none())
    }

    fn get_ref(&self) -> HashRef<'_> {
        Hash::get_ref(self)
    }

    fn copy(from: HashRef<'_>) -> Self {
        from.to_hash()
    }

    fn packed(&self) -> Option<Packed<Cow<'_, [u8]>>> {
        let hash = Hash::get_ref(self);
        Some(Packed { form: PACKED, len: hash.len(), bytes: hash.fields()?.into() })
    }

    fn unpacked(packed: Packed<&[u8]>) -> HashRef<'_> {
        HashRef::of_fields(packed.bytes, packed.len)
    }

    fn drop_expired(&mut self, now_ms: u64, most: usize) -> usize {
        Hash::drop_expired(self, now_ms, most)
    }

    fn elements(&self) -> Option<&dyn Elements> {
        self.chunked().map(|fields| fields as &dyn Elements)
    }

    fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        self.chunked_mut().map(|fields| fields as &mut dyn Elements)
    }
}

/// The names of a template: 0 and a listpack, or 1 and a number of strings.
fn template_names(payload: &mut Payload<'_>) -> Option<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    let mut add = |name: Cow<'_, [u8]>, payload: &mut Payload<'_>| {
        payload.account(name.len() + ELEMENT).map(|()| names.push(name.into_owned()))
    };
    match payload.length()? {
        0 => rdb::read_listpack(&payload.string()?, &mut |name| add(name, payload))?,
        1 => {
            for _ in 0..payload.length()? {
                add(payload.string()?, payload)?;
            }
        }
        _ => return None,
    }
    Some(names)
}

/// A hash that is being restored.
struct Restored<'a> {
    hash: Hash,
    limits: HashLimits,
    /// The parts of a field that is not complete yet.
    parts: Vec<Cow<'a, [u8]>>,
}

impl<'a> Restored<'a> {
    /// Returns `None` for a field that was there before: the payload is damaged.
    fn add(&mut self, name: &[u8], value: &[u8], end: u64, payload: &mut Payload<'_>) -> Option<()> {
        payload.account(name.len() + value.len() + ELEMENT)?;
        self.hash.insert(Entry { name, value, end }, &self.limits).is_none().then_some(())
    }

    /// Takes the next item of a list in which each field consists of its name, its value, and in a list of `width` 3 of
    /// its expiry, 0 for none.
    fn take(&mut self, item: Cow<'a, [u8]>, width: usize, payload: &mut Payload<'_>) -> Option<()> {
        self.parts.push(item);
        if self.parts.len() < width {
            return Some(());
        }
        let parts = std::mem::take(&mut self.parts);
        let end = match parts.get(2).map(|text| number::parse_int(text)) {
            None | Some(Some(0)) => NEVER,
            Some(end) => u64::try_from(end?).ok().filter(|end| *end <= LATEST_END)?,
        };
        self.add(&parts[0], &parts[1], end, payload)
    }
}
