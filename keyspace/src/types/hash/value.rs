//! The data structure of a hash: one packed buffer in the order of insertion while it is small, then a trie.
//!
//! Both iterate in the same order on all members. A trie never becomes a packed buffer again.
//!
//! Fields can have a TTL. A field that has expired stays until a log entry removes it, so every caller compares
//! [`Entry::end`] with the time at which it looks.

use super::field::{Entry, ExpiryRange, PackedFields};
use super::packed::{Entries, Packed, PackedRef};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level;
use crate::base::relocate::relocate_field;
use crate::base::settings::Setting;
use crate::base::wire::Reader;
use crate::chunking::{Chunked, Elements};
use crate::trie::{self, Trie};
use crate::types::traits::{GroupState, NEVER};

/// The limits of a packed hash, and what a trie needs.
#[derive(Clone, Copy, Debug)]
pub struct HashLimits {
    entries: usize,
    value: usize,
    hasher: Hasher,
    /// Revision of the current command.
    revision: u64,
}

/// Upper bound of both settings for packed hashes. Each access searches all fields, so without it one long HSET could
/// keep every member busy for hours, and again at each start.
const PACKED_MAX: usize = 8192;

impl HashLimits {
    pub(crate) fn new(group: GroupState<'_>) -> Self {
        let most = if group.level >= level::BOUNDED { PACKED_MAX } else { usize::MAX };
        Self {
            entries: group.settings.limit(Setting::HashMaxListpackEntries).min(most),
            value: group.settings.limit(Setting::HashMaxListpackValue).min(most),
            hasher: group.hasher,
            revision: group.revision,
        }
    }
}

/// Fields and their values.
#[derive(Clone)]
pub struct Hash(Repr);

relocate_field!(Hash: Self(Repr::Packed(packed)) => packed, Self(Repr::Table(table)) => table);

#[derive(Clone)]
enum Repr {
    Packed(Packed),
    Table(Box<Table>),
}

/// A read-only reference to a hash.
#[derive(Clone, Copy)]
pub struct HashRef<'a>(ReprRef<'a>);

#[derive(Clone, Copy)]
enum ReprRef<'a> {
    Packed(PackedRef<'a>),
    Table(&'a Table),
}

#[derive(Clone)]
struct Table {
    fields: Chunked<PackedFields>,
    hasher: Hasher,
}

relocate_field!(Table: Self { fields, .. } => fields);

impl Table {
    fn trie(&self) -> &Trie<PackedFields> {
        self.fields.trie()
    }

    fn insert(&mut self, entry: Entry<'_>) -> Option<u64> {
        let hash = self.hasher.hash(entry.name);
        let mut old = None;
        self.fields.trie_mut().upsert_packed(hash, entry.name, |found| {
            old = found.map(|found| found.end);
            Some(entry)
        });
        old
    }

    /// Passes the fields that have expired, with their positions and hashes, to `each` until that returns false.
    fn expired<'a>(&'a self, now_ms: u64, each: impl FnMut(usize, u32, Entry<'a>) -> bool) {
        self.trie().select(|ends: &ExpiryRange| ends.first <= now_ms, each);
    }
}

impl Default for Hash {
    fn default() -> Self {
        Self::new()
    }
}

impl Hash {
    /// An empty hash.
    pub fn new() -> Self {
        Self(Repr::Packed(Packed::default()))
    }

    /// A read-only reference to the hash.
    pub fn get_ref(&self) -> HashRef<'_> {
        HashRef(match &self.0 {
            Repr::Packed(packed) => ReprRef::Packed(packed.get_ref()),
            Repr::Table(table) => ReprRef::Table(table),
        })
    }

    /// Announces the number of fields to be set, so that a hash that will not stay packed is unpacked first.
    pub fn expect(&mut self, fields: usize, limits: &HashLimits) {
        if fields > limits.entries && matches!(self.0, Repr::Packed(_)) {
            self.unpack(limits);
        }
    }

    /// Sets a field, its value and its expiry. Returns when the previous field of that name expired.
    pub fn insert(&mut self, entry: Entry<'_>, limits: &HashLimits) -> Option<u64> {
        if let Repr::Packed(packed) = &mut self.0 {
            let fits = entry.name.len() <= limits.value && entry.value.len() <= limits.value;
            let old = if fits { packed.replace(entry) } else { None };
            if old.is_some() {
                return old;
            }
            if fits && packed.get_ref().len() < limits.entries {
                packed.push(entry);
                return None;
            }
            self.unpack(limits);
        }
        match &mut self.0 {
            Repr::Table(table) => table.insert(entry),
            Repr::Packed(_) => unreachable!("unpacked above"),
        }
    }

    /// Changes when a field expires. This copies its value, so check first whether the time differs.
    pub fn set_end(&mut self, name: &[u8], end: u64) {
        match &mut self.0 {
            Repr::Packed(packed) => {
                let value = packed.get_ref().find(name).map(|entry| entry.value.to_vec());
                if let Some(value) = value {
                    packed.replace(Entry { name, value: &value, end });
                }
            }
            Repr::Table(table) => {
                let value = table.trie().get(table.hasher.hash(name), name).map(|entry| entry.value.to_vec());
                if let Some(value) = value {
                    table.insert(Entry { name, value: &value, end });
                }
            }
        }
    }

    /// Removes a field. Returns when it expired, or `None` if there was none.
    pub fn remove(&mut self, name: &[u8]) -> Option<u64> {
        match &mut self.0 {
            Repr::Packed(packed) => packed.remove(name),
            Repr::Table(table) => {
                let hash = table.hasher.hash(name);
                // A miss must not copy anything that a view shares.
                let end = table.trie().get(hash, name)?.end;
                table.fields.trie_mut().remove(hash, name).map(|_| end)
            }
        }
    }

    /// Removes up to `most` fields that have expired, and returns how many. Every member removes the same ones.
    pub fn drop_expired(&mut self, now_ms: u64, most: usize) -> usize {
        match &mut self.0 {
            Repr::Packed(packed) => packed.drop_expired(now_ms, most),
            Repr::Table(table) => {
                let mut names = Vec::new();
                table.expired(now_ms, |_, hash, field| {
                    names.push((hash, field.name.to_vec()));
                    names.len() < most
                });
                let fields = table.fields.trie_mut();
                names.iter().filter(|(hash, name)| fields.remove(*hash, name).is_some()).count()
            }
        }
    }

    fn unpack(&mut self, limits: &HashLimits) {
        let mut table = Table { fields: Chunked::new(limits.revision), hasher: limits.hasher };
        for entry in self.get_ref().iter() {
            table.insert(entry);
        }
        self.0 = Repr::Table(Box::new(table));
    }

    /// The fields, unless the hash is packed.
    pub(crate) fn chunked(&self) -> Option<&Chunked<PackedFields>> {
        match &self.0 {
            Repr::Packed(_) => None,
            Repr::Table(table) => Some(&table.fields),
        }
    }

    pub(crate) fn chunked_mut(&mut self) -> Option<&mut Chunked<PackedFields>> {
        match &mut self.0 {
            Repr::Packed(_) => None,
            Repr::Table(table) => Some(&mut table.fields),
        }
    }

    /// Reads a packed hash that [`HashRef::put`] wrote. Only a `timed` one has fields with a TTL.
    pub(crate) fn read_packed(reader: &mut Reader<'_>, timed: bool) -> Result<Self, Corrupt> {
        Packed::read(reader, timed).map(|packed| Self(Repr::Packed(packed)))
    }

    /// Reads a table that [`HashRef::put`] wrote. A split one is complete once it was filled.
    pub(crate) fn read_table(reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        let fields = Chunked::<PackedFields>::read(reader, split, hasher, at)?;
        if fields.trie().is_empty() {
            return Err(reader.corrupt("fields of a hash"));
        }
        Ok(Self(Repr::Table(Box::new(Table { fields, hasher: *hasher }))))
    }
}

impl<'a> HashRef<'a> {
    /// A packed hash without a TTL that consists of these fields.
    pub(super) fn of_fields(fields: &'a [u8], len: usize) -> Self {
        Self(ReprRef::Packed(PackedRef::of(fields, len)))
    }

    /// The fields in the format of [`HashRef::of_fields`]. `None` for a table, or if a field has had a TTL.
    pub(super) fn fields(self) -> Option<&'a [u8]> {
        match self.0 {
            ReprRef::Packed(packed) if !packed.is_timed() => Some(packed.fields()),
            _ => None,
        }
    }

    /// A copy, which shares its fields until one of them changes.
    pub(super) fn to_hash(self) -> Hash {
        Hash(match self.0 {
            ReprRef::Packed(packed) => Repr::Packed(packed.to_packed()),
            ReprRef::Table(table) => Repr::Table(Box::new(table.clone())),
        })
    }

    /// A copy as a table, if the hash is packed and looking up each field from the start would cost more.
    pub(super) fn indexed(self, fields: usize, limits: &HashLimits) -> Option<Hash> {
        /// That many searches are not slower than a copy.
        const FEW: usize = 64;
        (self.is_packed() && fields > FEW).then(|| {
            let mut copy = self.to_hash();
            copy.unpack(limits);
            copy
        })
    }

    /// The number of fields, including expired ones.
    pub fn len(self) -> usize {
        match self.0 {
            ReprRef::Packed(packed) => packed.len(),
            ReprRef::Table(table) => table.trie().len(),
        }
    }

    /// Whether it is one packed buffer. HSCAN returns such a hash at once.
    pub fn is_packed(self) -> bool {
        matches!(self.0, ReprRef::Packed(_))
    }

    /// Whether it is one packed buffer in which a field has had a TTL.
    pub(super) fn is_packed_timed(self) -> bool {
        matches!(self.0, ReprRef::Packed(packed) if packed.is_timed())
    }

    /// A field, which may have expired.
    pub fn find(self, name: &[u8]) -> Option<Entry<'a>> {
        match self.0 {
            ReprRef::Packed(packed) => packed.find(name),
            ReprRef::Table(table) => table.trie().get(table.hasher.hash(name), name),
        }
    }

    /// A field that has not expired.
    pub fn get(self, name: &[u8], now_ms: u64) -> Option<Entry<'a>> {
        self.find(name).filter(|entry| entry.is_live(now_ms))
    }

    /// When the next field expires; [`NEVER`] if none does.
    pub fn next_expiry(self) -> u64 {
        match self.0 {
            ReprRef::Packed(packed) => packed.next_expiry(),
            ReprRef::Table(table) => table.trie().summary().first,
        }
    }

    /// When the last field expires, and the hash with it; [`NEVER`] if some field has no TTL, or if there are no
    /// fields.
    pub fn last_expiry(self) -> u64 {
        match self.0 {
            ReprRef::Packed(packed) => packed.last_expiry(),
            ReprRef::Table(table) => {
                let ends = table.trie().summary();
                if ends.timed == 0 || (ends.timed as usize) < table.trie().len() { NEVER } else { ends.last }
            }
        }
    }

    /// The positions of up to `most` fields that have expired, in order. Costs nothing if there are none.
    pub fn expired(self, now_ms: u64, most: usize) -> Vec<usize> {
        let mut found = Vec::new();
        if self.next_expiry() > now_ms || most == 0 {
            return found;
        }
        match self.0 {
            ReprRef::Packed(packed) => {
                let expired = packed.iter().enumerate().filter(|(_, entry)| !entry.is_live(now_ms));
                found.extend(expired.map(|(at, _)| at).take(most));
            }
            ReprRef::Table(table) => table.expired(now_ms, |at, _, _| {
                found.push(at);
                found.len() < most
            }),
        }
        found
    }

    /// The names of the fields that [`Hash::drop_expired`] removes.
    pub(crate) fn expired_names(self, now_ms: u64, most: usize) -> Vec<Vec<u8>> {
        let ReprRef::Table(table) = self.0 else {
            return self
                .iter()
                .filter(|entry| !entry.is_live(now_ms))
                .take(most)
                .map(|entry| entry.name.into())
                .collect();
        };
        let mut names = Vec::new();
        table.expired(now_ms, |_, _, field| {
            names.push(field.name.to_vec());
            names.len() < most
        });
        names
    }

    /// See [`ValueType::weight`](crate::types::traits::ValueType::weight).
    pub(super) fn weight(self) -> usize {
        match self.0 {
            ReprRef::Packed(packed) => packed.fields().len(),
            ReprRef::Table(table) => table.fields.weight(),
        }
    }

    /// See [`ValueType::put`](crate::types::traits::ValueType::put).
    pub(super) fn put(self, out: &mut Vec<u8>) {
        match self.0 {
            ReprRef::Packed(packed) => packed.put(out),
            ReprRef::Table(table) => table.fields.put(out),
        }
    }

    /// All fields, including expired ones: in the order of insertion while packed, else in hash order.
    pub fn iter(self) -> Fields<'a> {
        Fields(match self.0 {
            ReprRef::Packed(packed) => FieldsOf::Packed(packed.iter()),
            ReprRef::Table(table) => FieldsOf::Table(table.trie().iter()),
        })
    }

    /// The n-th field in that order.
    pub fn nth(self, n: usize) -> Option<Entry<'a>> {
        match self.0 {
            ReprRef::Packed(_) => self.iter().nth(n),
            ReprRef::Table(table) => table.trie().nth(n),
        }
    }

    /// Passes at least `count` fields from `cursor` on to `each` (all of them while packed), and returns the next
    /// cursor, 0 at the end. A scan finds every field that exists from its beginning to its end.
    pub fn scan(self, cursor: u64, count: usize, each: impl FnMut(Entry<'a>)) -> u64 {
        match self.0 {
            ReprRef::Packed(_) => {
                self.iter().for_each(each);
                0
            }
            ReprRef::Table(table) => {
                let Ok(from) = u32::try_from(cursor) else {
                    return 0;
                };
                table.trie().scan_page(from, count, each).map_or(0, u64::from)
            }
        }
    }

    /// Estimated memory.
    pub fn memory_bytes(self) -> usize {
        match self.0 {
            ReprRef::Packed(packed) => packed.memory_bytes(),
            ReprRef::Table(table) => {
                /// Tag, end, lengths, the field's share of the nodes, and unused space.
                const HEAD: usize = 18;
                let trie = table.trie();
                // A sample is precise enough for MEMORY USAGE.
                let sizes = trie.iter().take(16).map(|(_, field)| HEAD + field.name.len() + field.value.len());
                let sample: usize = sizes.sum();
                sample * trie.len() / trie.len().clamp(1, 16)
            }
        }
    }
}

/// Iterates over the fields of a hash.
#[derive(Clone)]
pub struct Fields<'a>(FieldsOf<'a>);

#[derive(Clone)]
enum FieldsOf<'a> {
    Packed(Entries<'a>),
    Table(trie::Iter<'a, PackedFields>),
}

impl<'a> Iterator for Fields<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        match &mut self.0 {
            FieldsOf::Packed(iter) => iter.next(),
            FieldsOf::Table(iter) => iter.next().map(|(_, field)| field),
        }
    }

    fn nth(&mut self, n: usize) -> Option<Entry<'a>> {
        match &mut self.0 {
            FieldsOf::Packed(iter) => iter.nth(n),
            FieldsOf::Table(iter) => iter.nth(n).map(|(_, field)| field),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::settings::Settings;

    fn hash(packed: i64) -> (Hash, HashLimits) {
        let mut settings = Settings::default();
        settings.set("hash-max-listpack-entries", packed).unwrap();
        let group = GroupState { settings: &settings, level: 0, hasher: Hasher::new([1, 2]), revision: 1 };
        (Hash::new(), HashLimits::new(group))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(50))]

        /// Few distinct times, so that the first and the last one often have several fields.
        #[test]
        fn the_bounds_of_all_ttls_are_exact(
            steps in prop::collection::vec((0..400_u32, 0..9_u64), 0..400),
            packed in prop_oneof![Just(0), Just(1000)],
        ) {
            let (mut hash, limits) = hash(packed);
            for (field, action) in steps {
                let name = field.to_string();
                let name = name.as_bytes();
                match action {
                    0 => drop(hash.remove(name)),
                    1 => drop(hash.insert(Entry { name, value: b"v", end: NEVER }, &limits)),
                    2 if hash.get_ref().find(name).is_some() => hash.set_end(name, NEVER),
                    3 if hash.get_ref().find(name).is_some() => hash.set_end(name, u64::from(field % 7) + 1),
                    4 => drop(hash.drop_expired(1, 3)),
                    end => drop(hash.insert(Entry { name, value: b"v", end }, &limits)),
                }
                let hash = hash.get_ref();
                let ends: Vec<u64> = hash.iter().map(|entry| entry.end).collect();
                prop_assert_eq!(hash.next_expiry(), ends.iter().copied().min().unwrap_or(NEVER));
                prop_assert_eq!(hash.last_expiry(), ends.iter().copied().max().unwrap_or(NEVER));
                for now in [1, 5] {
                    let expired: Vec<usize> = (0..ends.len()).filter(|at| ends[*at] <= now).collect();
                    prop_assert_eq!(hash.expired(now, usize::MAX), &expired[..]);
                    prop_assert_eq!(hash.expired(now, 2), &expired[..expired.len().min(2)]);
                }
            }
        }
    }
}
