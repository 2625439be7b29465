//! The interface of all value types to the rest of the crate.

use std::borrow::Cow;

use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::Level;
use crate::base::meter::cost;
use crate::base::settings::Settings;
use crate::base::wire::Reader;
use crate::chunking::{Elements, PartReader};
use crate::rdb::{Dump, Module, Payload};
pub(crate) use crate::types::head::NEVER;

/// About how many bytes a key or an element takes in memory in addition to its content. Commands reserve it for each.
pub(crate) const ELEMENT: usize = 64;

/// Bytes that count as one step of work.
pub(crate) const STEP_BYTES: usize = 1024;

/// A read-only reference to a value.
pub(crate) trait ValueType {
    /// The reply of TYPE.
    fn type_name(&self) -> &'static str;

    /// The reply of OBJECT ENCODING. `flags` are those of the item; only strings use them.
    fn encoding(&self, flags: u32) -> &'static str;

    /// The class of the type's events (`notify-keyspace-events`), one of [`crate::effects::event`].
    fn event_class(&self) -> u16;

    /// The number of elements; of a string, its bytes.
    fn len(&self) -> usize;

    /// Estimates its memory in bytes, for MEMORY USAGE. Scripts see it, so it is a function of contents and encoding
    /// only.
    fn memory_bytes(&self) -> usize;

    /// The steps of work (`spec::Work`) to visit all of it.
    fn steps(&self) -> u64 {
        (self.len() + self.weight() / STEP_BYTES) as u64
    }

    /// The price ([`cost`]) of finding an element by its name. The search in a listpack reads one element after the
    /// other.
    fn cost_to_find(&self) -> u64 {
        let passed = if self.encoding(0).starts_with("listpack") { self.len() / 4 } else { 0 };
        cost::FIND + passed as u64 * cost::SCAN
    }

    /// Calls `each` with the parts of each element, for DEBUG DIGEST. Invariant: equal contents give the same calls, in
    /// any order. A type whose elements have an order adds the position to the parts.
    fn for_each_element(&self, each: &mut dyn FnMut(&[&[u8]]));

    /// Writes the value as DUMP returns it, beginning with the RDB type.
    fn dump(&self, out: &mut Dump<'_>);

    /// The form of the value in the chunk of its key. Each form belongs to one type: `docs/internals/formats.md` lists
    /// them.
    fn form(&self) -> u8;

    /// Writes what the chunk of the key holds: everything, or only the head of a split value.
    fn put(&self, out: &mut Vec<u8>);

    /// About how many bytes [`ValueType::put`] writes: a function of the contents only.
    fn weight(&self) -> usize;

    /// When the next of its elements expires; [`NEVER`] if none does.
    fn next_expiry(&self) -> u64 {
        NEVER
    }

    /// When the last of its elements expires, and the key with it; [`NEVER`] if some element does not expire, or if
    /// there are none.
    fn last_expiry(&self) -> u64 {
        NEVER
    }

    /// The number of elements that have expired, counted up to `most`.
    fn expired(&self, _now_ms: u64, _most: usize) -> usize {
        0
    }

    /// Whether the parts of a split value, each of which was valid, make a valid value together.
    fn is_sound(&self) -> bool {
        true
    }
}

/// Maximum size of a collection that is stored inline with its key: each change copies it.
pub(crate) const SMALL: usize = 1024;

/// A small collection in one piece, stored inline with its key.
pub(crate) struct Packed<B> {
    /// See [`ValueType::form`].
    pub(crate) form: u8,
    /// The number of elements.
    pub(crate) len: usize,
    /// The elements, in an encoding that only the type knows.
    pub(crate) bytes: B,
}

/// A type of value with elements. A key whose collection is empty does not exist, unless [`Collection::is_gone`] says
/// otherwise.
pub(crate) trait Collection: Default + 'static {
    /// A read-only reference to the collection. A small one has no other allocation than that of its key.
    type Ref<'a>: ValueType + Copy;
    /// The feature level that the type needs. Below it, RESTORE rejects its payloads as earlier builds do.
    const LEVEL: Level;
    /// The reply of TYPE, and the command with which Redis returns [`ValueType::len`].
    const LENGTH_COMMAND: (&'static str, &'static str) = ("", "");
    /// What an element allocates in addition to its weight, if the value can be a table.
    const TABLE_OVERHEAD: Option<usize> = None;
    /// The forms that [`ValueType::form`] returns.
    const FORMS: &'static [u8];
    /// Readers for the elements of split values.
    const PARTS: &'static [PartReader];
    /// The RDB types that [`Collection::restore`] reads.
    const RDB_TYPES: &'static [u8];
    /// Its encodings if Redis has it in a module. [`Collection::restore`] then also reads those values.
    const MODULES: &'static [Module] = &[];

    /// Reads what [`ValueType::put`] wrote; every part of it counts as changed at the revision `at`. A `split` value is
    /// complete once [`Elements::fill`] has added its elements.
    fn read(form: u8, reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt>;

    /// Reads a value of one of the [`Collection::RDB_TYPES`] from a payload that may be hostile. Returns `None` if it
    /// is malformed or [gone](Collection::is_gone), or as soon as [`Payload::account`] does.
    fn restore(rdb_type: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<Self>;

    /// Adds the next piece of a large value that a link loads. Returns false unless all its elements are new.
    fn add_piece(&mut self, _piece: Self::Ref<'_>, _group: GroupState<'_>) -> bool {
        false
    }

    /// A read-only reference to the collection.
    fn get_ref(&self) -> Self::Ref<'_>;

    /// A copy of the collection. A large one is shared until it changes.
    fn copy(from: Self::Ref<'_>) -> Self;

    /// The collection in one piece, if it has such a form. More than [`SMALL`] bytes are of no use.
    fn packed(&self) -> Option<Packed<Cow<'_, [u8]>>> {
        None
    }

    /// A read-only reference to a collection that [`Collection::packed`] returned.
    fn unpacked(_packed: Packed<&[u8]>) -> Self::Ref<'_> {
        unreachable!("invariant: the type packs its collections")
    }

    /// Whether the key must be removed, because the collection is empty.
    fn is_gone(&self) -> bool {
        self.get_ref().len() == 0
    }

    /// Removes up to `most` elements that have expired, and returns how many. Every member must remove the same ones.
    fn drop_expired(&mut self, _now_ms: u64, _most: usize) -> usize {
        0
    }

    /// The elements, if the value is of a form that can be split into chunks of its own.
    fn elements(&self) -> Option<&dyn Elements> {
        None
    }

    /// Like [`Collection::elements`], with write access.
    fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        None
    }
}

/// The part of the group's state that decides in which form a value is kept.
#[derive(Clone, Copy)]
pub(crate) struct GroupState<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) level: Level,
    pub(crate) hasher: Hasher,
    /// The revision of the command that changes the value.
    pub(crate) revision: u64,
}
