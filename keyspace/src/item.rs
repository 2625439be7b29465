//! A key with its value in one allocation: the metadata, the key, and the bytes of a string or of a small collection.
//! Larger values have allocations of their own.
//!
//! Views share items, so only the methods here change them: they copy what is shared.

mod relocate;
mod unloaded;

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use crate::base::buffer::block_bytes;
use crate::base::compact_arc::{CompactArc, Unshared};
use crate::base::error::Corrupt;
use crate::base::eviction::{Access, Frequency};
use crate::base::hasher::Hasher;
use crate::base::wire::{self, Reader};
use crate::chunking::{self, AnyPart, Element, Elements};
use crate::flash::pages::Paged;
use crate::rdb::{Dump, Encodings};
use crate::trie::{FreeInSteps, Keyed};
use crate::types::head::FLAGS;
pub(crate) use crate::types::head::{Head, NEVER};
use crate::types::string::{self, LONG, RAW, Str, StringValue};
use crate::types::traits::{Packed, SMALL};
use crate::types::value::{Value, ValueRef};

/// A key and its value.
///
/// The bytes after the metadata are the expiry if the key has one, the length of a long key, the key, and the value
/// unless it has its own allocation, which is then the box. A small collection is written as the number of its
/// elements, and the bytes that `Packed` names.
#[derive(Clone)]
pub struct Item(CompactArc<Fixed, Value>);

/// Every key pays for a larger one.
const _: () = assert!(size_of::<Item>() == 8);

/// The part of an item that is always there.
#[derive(Default)]
struct Fixed {
    revision: u64,
    /// The length of the key or [`LONG_KEY`], [`TIMED`], and above them the [`Access`], which reads change.
    shape: AtomicU32,
    /// The note of the [`Head`]. A small collection has [`PACKED`] and its form in place of the flags.
    note: u32,
}

/// Set in the shape if an expiry comes first.
const TIMED: u32 = 0x80;
/// In place of this length of a key or a greater one.
const LONG_KEY: u32 = 0x7f;
const END_BYTES: usize = size_of::<u64>();
/// Set in the note of a small collection.
const PACKED: u32 = 0x80;

impl Fixed {
    fn is_timed(&self) -> bool {
        self.shape.load(Relaxed) & TIMED != 0
    }

    fn is_packed(&self) -> bool {
        self.note & PACKED != 0
    }
}

/// Writes a head into an item, which must have room for an expiry exactly if the head has one.
#[inline]
fn overwrite_head(item: &mut Unshared<'_, Fixed, Value>, head: Head) {
    item.header.revision = head.revision;
    item.header.note = head.note;
    if head.expire_at != NEVER {
        item.bytes[..END_BYTES].copy_from_slice(&head.expire_at.to_le_bytes());
    }
}

/// The sizes of an item in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    /// See [`Item::footprint`].
    pub(crate) footprint: u64,
    /// See [`Item::stored_bytes`].
    pub(crate) stored: u64,
    /// See [`View::heap_bytes`](crate::View::heap_bytes).
    pub(crate) heap: u64,
    /// The part of its value that is on flash.
    pub(crate) unloaded: u64,
}

impl Item {
    /// A string that is set as a whole. A long one is kept in pages, in an allocation of its own.
    pub(crate) fn string(head: Head, key: &[u8], value: &[u8]) -> Self {
        if value.len() > LONG {
            return Self::object(head, key, Value::String(StringValue::rope(value, head.revision)));
        }
        Self::new(head, key, None, [value, &[]])
    }

    /// A value that is set at the head's revision.
    pub(crate) fn object(head: Head, key: &[u8], mut value: Value) -> Self {
        if let Some(small) = Self::small(head, key, &value) {
            return small;
        }
        if let Some(elements) = value.elements_mut() {
            elements.moved(head.revision);
        }
        Self::new(head, key, Some(Box::new(value)), [&[], &[]])
    }

    /// Stores a small collection inline with its key. `None` if it is too large.
    fn small(head: Head, key: &[u8], value: &Value) -> Option<Self> {
        let Packed { form, len, bytes } = value.packed()?;
        // A collection without elements is about to go with its key.
        if len == 0 || len > SMALL || bytes.len() > SMALL || head.note & FLAGS != 0 {
            return None;
        }
        let len = [len as u8 & 0x7f | if len > 0x7f { 0x80 } else { 0 }, (len >> 7) as u8];
        let len = if len[1] > 0 { &len[..] } else { &len[..1] };
        Some(Self::new(Head { note: head.note | PACKED | u32::from(form), ..head }, key, None, [len, &bytes]))
    }

    /// Stores a key with the parts of the value that follow it inline.
    fn new(head: Head, key: &[u8], value: Option<Box<Value>>, parts: [&[u8]; 2]) -> Self {
        let is_timed = head.expire_at != NEVER;
        let shape = head.key_len.min(LONG_KEY) | if is_timed { TIMED } else { 0 };
        let fixed = Fixed { revision: head.revision, shape: AtomicU32::new(shape), note: head.note };

        // Most keys have neither of the two fields before the key, and each piece costs a copy.
        let is_long_key = head.key_len >= LONG_KEY;
        if !is_timed && !is_long_key {
            return Self(CompactArc::new(fixed, value, &[key, parts[0], parts[1]]));
        }

        let end: &[u8] = if is_timed { &head.expire_at.to_le_bytes() } else { &[] };
        let key_len: &[u8] = if is_long_key { &head.key_len.to_le_bytes() } else { &[] };
        Self(CompactArc::new(fixed, value, &[end, key_len, key, parts[0], parts[1]]))
    }

    fn fixed(&self) -> &Fixed {
        self.0.header()
    }

    /// The value, unless it is stored inline.
    #[inline]
    fn own_value(&self) -> Option<&Value> {
        self.0.boxed()
    }

    /// The value, unless it is stored inline or a view shares the item.
    fn unshared_value(&mut self) -> Option<&mut Value> {
        self.0.get_mut()?.boxed?.as_deref_mut()
    }

    /// The key, and the bytes after it.
    fn parts(&self) -> (&[u8], &[u8]) {
        let shape = self.fixed().shape.load(Relaxed);
        let bytes = &self.0.bytes()[if shape & TIMED == 0 { 0 } else { END_BYTES }..];
        if shape & LONG_KEY == LONG_KEY
            && let Some((len, bytes)) = bytes.split_first_chunk()
        {
            return bytes.split_at(u32::from_le_bytes(*len) as usize);
        }
        bytes.split_at((shape & LONG_KEY) as usize)
    }

    fn end(&self) -> u64 {
        let bytes = self.0.bytes().first_chunk().filter(|_| self.fixed().is_timed());
        bytes.map_or(NEVER, |bytes| u64::from_le_bytes(*bytes))
    }

    /// The flags, and the form of a small collection, which a head does not contain.
    fn form(&self) -> u32 {
        if self.fixed().is_packed() { self.fixed().note & FLAGS } else { 0 }
    }

    pub(crate) fn head(&self) -> Head {
        let Fixed { revision, note, .. } = *self.fixed();
        Head { revision, expire_at: self.end(), key_len: self.key().len() as u32, note: note & !self.form() }
    }

    /// The revision of the last change; never 0.
    pub fn revision(&self) -> u64 {
        self.fixed().revision
    }

    /// When the key expires, in milliseconds since 1970.
    pub fn expire_at(&self) -> Option<u64> {
        Some(self.end()).filter(|at| *at != NEVER)
    }

    /// Whether the key has expired, by itself or with the last of its elements.
    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        // As in Redis, a key with 0 ms left has expired.
        self.last_expiry() <= now_ms
    }

    /// When the key or the last of its elements expires.
    #[inline]
    pub(crate) fn last_expiry(&self) -> u64 {
        self.end().min(self.last_element_expiry())
    }

    /// When the last of its elements expires. It loads nothing from flash.
    #[inline]
    pub(crate) fn last_element_expiry(&self) -> u64 {
        self.own_value().map_or(NEVER, Value::last_expiry)
    }

    /// When the key or the next of its elements expires.
    pub(crate) fn due_at(&self) -> u64 {
        self.end().min(self.next_element_expiry())
    }

    /// The number of elements that have expired, counted up to `most`.
    pub(crate) fn expired(&self, now_ms: u64, most: usize) -> usize {
        self.value().expired(now_ms, most)
    }

    /// Removes up to `most` elements that have expired, and returns how many.
    pub(crate) fn drop_expired(&mut self, revision: u64, now_ms: u64, most: usize) -> usize {
        let head = Head { revision, ..self.head() };
        self.change(head, |value| value.drop_expired(now_ms, most))
    }

    /// Seconds since the last write, in 24 bits: it wraps after 194 days.
    pub fn idle_seconds(&self, now_ms: u64) -> u64 {
        u64::from(((now_ms / 1000) as u32).wrapping_sub(self.head().note >> 8) & 0x00ff_ffff)
    }

    /// This member's record of the key's use.
    pub(crate) fn access(&self) -> Access {
        Access(self.fixed().shape.load(Relaxed) >> 8)
    }

    /// Changes that record, also in all views. If two threads do so at once, one of the uses is lost.
    pub(crate) fn set_access(&self, access: Access) {
        let shape = &self.fixed().shape;
        shape.store(shape.load(Relaxed) & 0xff | access.0 << 8, Relaxed);
    }

    /// Seconds since the last write, or the last read that this member knows of.
    pub fn unused_seconds(&self, now_ms: u64) -> u64 {
        self.access().idle_seconds(now_ms, self.idle_seconds(now_ms))
    }

    /// This member's logarithmic count of the key's uses.
    pub(crate) fn frequency(&self, frequency: Frequency) -> u8 {
        frequency.count(self.access(), self.idle_seconds(frequency.now_ms))
    }

    /// Its value.
    pub(crate) fn value(&self) -> ValueRef<'_> {
        if let Some(value) = self.own_value() {
            return Value::as_ref(value);
        }
        let bytes = self.parts().1;
        if !self.fixed().is_packed() {
            return ValueRef::String(Str::Flat(bytes));
        }
        let (mut len, mut bytes) = (usize::from(bytes[0]), &bytes[1..]);
        if len > 0x7f {
            (len, bytes) = (len & 0x7f | usize::from(bytes[0]) << 7, &bytes[1..]);
        }
        ValueRef::unpacked(Packed { form: (self.form() & !PACKED) as u8, len, bytes })
    }

    /// The string, if it is one.
    pub fn as_str(&self) -> Option<Str<'_>> {
        if let ValueRef::String(bytes) = self.value() { Some(bytes) } else { None }
    }

    /// The reply of TYPE.
    pub fn type_name(&self) -> &'static str {
        self.unloaded().map_or_else(|| self.value().type_name(), |value| value.stored().type_name)
    }

    /// The type as a class of events.
    pub(crate) fn event_class(&self) -> u16 {
        self.unloaded().map_or_else(|| self.value().event_class(), |value| value.stored().event_class)
    }

    /// The reply of OBJECT ENCODING.
    pub fn encoding(&self) -> &'static str {
        self.value().encoding(self.head().note & FLAGS)
    }

    /// The number of elements in its value; of a string, its bytes.
    pub fn elements(&self) -> usize {
        self.unloaded().map_or_else(|| self.value().len(), |value| value.stored().elements)
    }

    /// Calls `each` with the parts of each element of the value. Equal values give the same calls, in any order.
    pub fn for_each_element(&self, mut each: impl FnMut(&[&[u8]])) {
        self.value().for_each_element(&mut each);
    }

    /// The reply of DUMP, without elements that have expired.
    pub(crate) fn dump(&self, now_ms: u64, encodings: Encodings) -> Vec<u8> {
        let mut out = Dump::at(now_ms, encodings);
        self.value().dump(&mut out);
        out.finish()
    }

    /// The reply of MEMORY USAGE. Scripts see it, so it depends on the contents only, unlike [`Item::memory_bytes`],
    /// and only a new feature level can change it.
    pub(crate) fn usage(&self) -> usize {
        /// What every key takes, and a value that is not stored inline.
        const HEAD: usize = 56;
        const VALUE: usize = 32;
        let end = if self.fixed().is_timed() { END_BYTES } else { 0 };
        let value = self.value().memory_bytes();
        HEAD + end + self.key().len() + value + if value > SMALL { VALUE } else { 0 }
    }

    /// An estimate of its memory, including its share of the trie.
    pub fn memory_bytes(&self) -> usize {
        /// Tag, item and unused space in its leaf, and the head of the allocation.
        const HEAD: usize = 56;
        let of_value = |value: &Value| {
            let spare = if let Value::String(string) = value { string.spare_bytes() } else { 0 };
            size_of::<Value>() + value.as_ref().memory_bytes() + spare
        };
        HEAD + self.0.bytes().len() + self.own_value().map_or(0, of_value)
    }

    /// A rougher estimate than [`Item::memory_bytes`], which takes no samples and is cheap enough for every write. It
    /// omits the bytes in the parts of a split table. Counting them would make tenants whose quota is not enforced
    /// evict after an upgrade.
    pub(crate) fn footprint(&self) -> u64 {
        self.sizes().footprint
    }

    /// What the item counts towards a quota. A sparse string counts with its gaps, because replies and copies contain
    /// them.
    ///
    /// Invariant: it decides results, so it depends on the contents only, and only a new feature level can change it.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.sizes().stored
    }

    /// All its sizes. Each write needs them twice.
    #[inline]
    pub(crate) fn sizes(&self) -> Sizes {
        /// What every key counts towards a quota.
        const HEAD: usize = 56;
        /// The most that an element of a table takes in addition to its weight.
        const ELEMENT: usize = 48;
        /// An item's share of a leaf.
        const IN_LEAF: usize = 16;

        // The expiry does not count towards a quota, so that a tenant without room can set one.
        let inline = || self.0.bytes().len() - if self.fixed().is_timed() { END_BYTES } else { 0 };
        let with_own_blocks = |stored: usize| {
            let footprint = self.memory_bytes();
            (footprint, stored, footprint - HEAD - self.0.bytes().len())
        };
        let (footprint, stored, of_value) = match self.own_value() {
            None if self.fixed().is_packed() => (self.memory_bytes(), self.key().len() + self.value().weight(), 0),
            None => (self.memory_bytes(), inline(), 0),
            Some(Value::Unloaded(value)) => {
                let (footprint, stored) = (value.stored().footprint, value.stored().stored_bytes);
                return Sizes { footprint, stored, heap: 0, unloaded: value.stored().tier_bytes() };
            }
            // Earlier builds could create strings of any length.
            Some(Value::String(string)) => with_own_blocks(inline() + string.as_str().len().min(u32::MAX as usize)),
            Some(own) => {
                let (weight, elements) = (own.weight(), own.elements());
                let parts = elements.filter(|elements| elements.is_split()).map_or(0, Elements::full_weight);
                let stored = self.key().len() + weight + parts;
                let saved = || elements.map_or(0, Elements::saved_bytes);
                if let Some(overhead) = own.table_overhead() {
                    let (len, content) = (own.as_ref().len(), size_of::<Value>() + weight + parts);
                    let footprint = size_of::<Value>() + self.0.bytes().len() + weight + len * ELEMENT;
                    match elements {
                        Some(_) => (footprint, stored + len * ELEMENT, content + content / 32 + len * overhead),
                        None => (footprint, stored, content),
                    }
                } else if parts > 0
                    && let Some(cold) =
                        elements.and_then(Elements::paged).map(Paged::cold_weight).filter(|cold| *cold > 0)
                {
                    // The handles of the pages count the rest.
                    let resident = (parts - cold - saved()) as u64;
                    return Sizes {
                        footprint: self.memory_bytes() as u64,
                        stored: (HEAD + stored) as u64,
                        heap: resident + resident / 16,
                        unloaded: cold as u64,
                    };
                } else {
                    let (footprint, stored, of_value) = with_own_blocks(stored);
                    (footprint, stored, of_value - saved())
                }
            }
        };

        let heap = block_bytes(self.0.allocation().bytes) + IN_LEAF + of_value;
        Sizes { footprint: footprint as u64, stored: (HEAD + stored) as u64, heap: heap as u64, unloaded: 0 }
    }

    /// Like [`Item::footprint`], but with the parts of a split value, and with the gaps of a sparse string.
    pub(crate) fn dense_bytes(&self) -> u64 {
        if let Some(value) = self.unloaded() {
            return value.stored().dense_bytes;
        }
        let elements = self.own_value().and_then(Value::elements);
        let bytes = self.as_str().map(Str::len).or(elements.map(|elements| elements.full_weight()));
        self.footprint().max(bytes.unwrap_or(0) as u64)
    }

    /// Takes the value out of its own allocation, or copies it if a view shares it. [`Item::store`] puts it back.
    fn take_value(&mut self) -> Option<Box<Value>> {
        match self.0.get_mut() {
            Some(unshared) => unshared.boxed?.take(),
            None => self.own_value().cloned().map(Box::new),
        }
    }

    /// Stores the metadata, and the value that was taken out. Copies the rest if a view shares it, or if it needs
    /// another size.
    fn store(&mut self, head: Head, value: Option<Box<Value>>) {
        let is_timed = head.expire_at != NEVER;
        let note = head.note | self.form();

        if let Some(mut unshared) = self.0.get_mut()
            && unshared.header.is_timed() == is_timed
            && unshared.boxed.is_some() == value.is_some()
        {
            overwrite_head(&mut unshared, Head { note, ..head });
            if let Some(room) = unshared.boxed {
                *room = value;
            }
            return;
        }

        let (key, bytes) = self.parts();
        *self = Self::new(Head { note, ..head }, key, value, [bytes, &[]]);
    }

    fn edit_head(&mut self, change: impl FnOnce(&mut Head)) {
        let mut head = self.head();
        change(&mut head);
        let value = self.take_value();
        self.store(head, value);
    }

    /// Sets the seconds since the last write, up to the limit of 24 bits.
    pub(crate) fn set_idle(&mut self, seconds: u64, now_ms: u64) {
        let written = (now_ms / 1000).saturating_sub(seconds.min(0x00ff_ffff)) as u32;
        self.edit_head(|head| head.note = head.note & FLAGS | written << 8);
        self.set_access(Access::default());
    }

    pub(crate) fn set_expire(&mut self, expire_at: u64, revision: u64, now_ms: u64) {
        self.edit_head(|head| {
            head.expire_at = expire_at;
            head.touch(revision, now_ms);
        });
    }

    /// Overwrites a string in place, if no view shares it and the length stays. Returns whether it did.
    pub(crate) fn set_in_place(&mut self, head: Head, value: &[u8]) -> bool {
        let is_timed = head.expire_at != NEVER;
        let is_inline_string = self.own_value().is_none() && !self.fixed().is_packed();
        let fits = is_inline_string && self.fixed().is_timed() == is_timed && self.parts().1.len() == value.len();
        let Some(mut unshared) = self.0.get_mut().filter(|_| fits) else { return false };

        overwrite_head(&mut unshared, head);
        let at = unshared.bytes.len() - value.len();
        unshared.bytes[at..].copy_from_slice(value);
        true
    }

    /// Changes the value, and stores this head with it.
    fn change<R>(&mut self, head: Head, edit: impl FnOnce(&mut Value) -> R) -> R {
        let edit = |value: &mut Value| {
            if let Some(elements) = value.elements_mut() {
                elements.stamp(head.revision);
            }
            edit(value)
        };
        let Some(mut value) = self.take_value() else {
            // Most small collections stay small, and then need no other allocation.
            let mut value = self.value().to_value();
            let result = edit(&mut value);
            *self = Self::object(head, self.key(), value);
            return result;
        };
        let result = edit(&mut value);
        match Self::small(head, self.key(), &value) {
            Some(small) => *self = small,
            None => self.store(head, Some(value)),
        }
        result
    }

    /// Changes a collection in place.
    pub(crate) fn edit<R>(&mut self, revision: u64, now_ms: u64, edit: impl FnOnce(&mut Value) -> R) -> R {
        let mut head = self.head();
        head.touch(revision, now_ms);
        self.change(head, edit)
    }

    /// Changes a collection in place. `edit` also gets the expiry, and returns the new one.
    pub(crate) fn edit_with_expiry(&mut self, revision: u64, edit: impl FnOnce(&mut Value, u64) -> u64) {
        let head = Head { revision, ..self.head() };
        let expire_at = self.change(head, |value| edit(value, head.expire_at));
        if expire_at != head.expire_at {
            self.edit_head(|head| head.expire_at = expire_at);
        }
    }

    /// Writes bytes into a string at a position. Zeros fill a gap after the end.
    pub(crate) fn write(&mut self, at: usize, bytes: &[u8], revision: u64, now_ms: u64) {
        let mut head = self.head();
        head.touch(revision, now_ms);
        head.note |= RAW;
        self.change(head, |value| {
            // Callers have checked the type.
            if let Value::String(string) = value {
                string.write(at, bytes, revision);
            }
        });
    }

    /// The work to free the value; 0 if it is in one piece.
    pub(crate) fn work_to_free(&self) -> usize {
        let of_value = |value: &Value| value.elements().map_or(0, |elements| elements.work_to_free());
        match self.own_value() {
            None => 0,
            Some(Value::Unloaded(value)) => value.stored().chunks.len() + value.cached().map_or(0, of_value),
            Some(value) => of_value(value),
        }
    }

    /// The elements, if they have chunks of their own. It loads them from flash, unlike [`Keyed::is_split`].
    pub(crate) fn split(&self) -> Option<&dyn Elements> {
        self.own_value()?.elements().filter(|elements| elements.is_split())
    }

    /// Adds the parts of a split value that is being loaded. Returns false if parts are missing or belong to another
    /// value.
    pub(crate) fn fill(&mut self, parts: Vec<AnyPart>, at: u64) -> bool {
        let Some(mut value) = self.take_value() else { return false };
        let filled = value.elements_mut().is_some_and(|elements| elements.is_split() && elements.fill(parts, at));
        let is_cold = value.elements().and_then(Elements::paged).is_some_and(|pages| pages.cold_weight() > 0);
        let is_sound = filled && (is_cold || Value::as_ref(&value).is_sound());
        self.store(self.head(), Some(value));
        is_sound
    }

    /// A copy of the item under another key.
    pub(crate) fn rekeyed(&self, key: &[u8], revision: u64, expire_at: u64, now_ms: u64) -> Self {
        let mut head = Head { expire_at, ..self.head() };
        head.key_len = u32::try_from(key.len()).unwrap_or(u32::MAX);
        head.touch(revision, now_ms);
        let copy = match self.own_value() {
            Some(_) if self.unloaded().is_some() => Self::object(head, key, self.value().to_value()),
            Some(value) => Self::object(head, key, Value::clone(value)),
            None => Self::new(Head { note: head.note | self.form(), ..head }, key, None, [self.parts().1, &[]]),
        };
        copy.set_access(self.access());
        copy
    }
}

impl Keyed for Item {
    type Summary = ();

    fn key(&self) -> &[u8] {
        self.parts().0
    }

    #[inline]
    fn weight(&self) -> usize {
        let (key, bytes) = self.parts();
        let value = match self.own_value() {
            Some(value) => value.weight(),
            None if self.fixed().is_packed() => self.value().weight(),
            None => bytes.len(),
        };
        ITEM_HEAD + key.len() + value
    }

    fn is_split(&self) -> bool {
        self.unloaded().is_some() || self.split().is_some()
    }

    fn take_content(&mut self) -> Option<Box<dyn FreeInSteps>> {
        if self.unloaded().is_some() {
            return None;
        }
        let elements = self.unshared_value()?.elements_mut()?;
        elements.is_split().then(|| elements.take_content())
    }
}

/// The weight of an item in addition to its key and value.
const ITEM_HEAD: usize = 20;

/// Added to the form of the value in a chunk: an expiry follows; the value is split.
const EXPIRES: u8 = 0x80;
const SPLIT: u8 = 0x40;

impl Item {
    /// Writes all that precedes the value in a chunk.
    #[inline]
    fn put_key(&self, form: u8, out: &mut Vec<u8>) {
        let head = self.head();
        let ends = if head.expire_at == NEVER { 0 } else { EXPIRES };
        out.push(form | ends);
        wire::put_u64(out, u64::from(head.note));
        wire::put_u64(out, head.revision);
        if ends != 0 {
            wire::put_u64(out, head.expire_at);
        }
        wire::put_bytes(out, self.key());
    }
}

impl Element for Item {
    const KIND: u8 = chunking::KEYS;

    fn put(&self, _tag: u32, out: &mut Vec<u8>) {
        if let Some(value) = self.unloaded() {
            self.put_key(value.stored().form | SPLIT, out);
            return out.extend_from_slice(&value.stored().head);
        }
        let value = self.value();
        self.put_key(value.form() | if self.is_split() { SPLIT } else { 0 }, out);
        value.put(out);
    }

    fn touch(&self) -> u8 {
        let last = self.0.bytes().len().saturating_sub(1);
        [0, 64, 128, 192].iter().filter_map(|at| self.0.bytes().get(last.min(*at))).fold(0, |seen, byte| seen ^ byte)
    }

    fn read(reader: &mut Reader<'_>, hasher: &Hasher) -> Result<(u32, Self), Corrupt> {
        let kind = reader.u8()?;
        let note = u32::try_from(reader.u64()?).ok().filter(|note| note & PACKED == 0);
        let note = note.ok_or(reader.corrupt("flags"))?;
        let revision = reader.u64()?;
        let expire_at = if kind & EXPIRES == 0 { NEVER } else { reader.u64()? };
        if kind & EXPIRES != 0 && expire_at == NEVER {
            return Err(reader.corrupt("expiry"));
        }
        let key = reader.bytes()?;
        let key_len = u32::try_from(key.len()).map_err(|_| reader.corrupt("length of a key"))?;
        let head = Head::from_parts(key_len, revision, expire_at, note);
        let split = kind & SPLIT != 0;
        let form = kind & !(EXPIRES | SPLIT);
        // A string that has grown in place keeps its own allocation. All others are stored inline with their key.
        if form == string::FLAT && !split && note & RAW == 0 {
            return Ok((hasher.hash(key), Item::string(head, key, string::read_flat(reader)?)));
        }
        let value = Value::read(form, reader, split, hasher, revision)?;
        Ok((hasher.hash(key), Item::object(head, key, value)))
    }
}
