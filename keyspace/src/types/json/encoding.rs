//! The encodings of documents in chunks and in DUMP payloads.

use std::borrow::Cow;

use quorate_json::{Text, from_cbor, parse};

use super::page::TextPage;
use super::value::{Json, JsonRef};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::wire::{self, Reader};
use crate::chunking::{Elements, PartReader};
use crate::effects::event;
use crate::rdb::{Dump, Module, Payload};
use crate::sequence::{PageRef, Sequence};
use crate::types::string::read_flat;
use crate::types::traits::{Collection, GroupState, Packed, STEP_BYTES, ValueType};

/// Forms in the chunk of the key.
const FLAT: u8 = 22;
const PAGED: u8 = 23;

const NAME: &str = "ReJSON-RL";
/// Versions in RDB: the text, which every server loads, and the CBOR of Redis 8.8.
const TEXT: usize = 3;
const CBOR: usize = 4;

/// No document is longer, whatever the limit of strings.
pub(super) const MAX_BYTES: usize = 1 << 30;

impl JsonRef<'_> {
    pub(super) fn dump_body(self, out: &mut Dump<'_>) {
        let range = |from, to: usize| self.spliced(from..to.min(self.bytes()), &[]).into();
        out.module_value(Module::named(NAME, TEXT), |out| out.string_field(self.bytes(), &range));
    }
}

impl ValueType for JsonRef<'_> {
    fn type_name(&self) -> &'static str {
        NAME
    }

    fn encoding(&self, _: u32) -> &'static str {
        "raw"
    }

    fn event_class(&self) -> u16 {
        event::MODULE
    }

    /// A document counts as one element, even if it is `[]`.
    fn len(&self) -> usize {
        self.bytes().min(1)
    }

    fn memory_bytes(&self) -> usize {
        if let Self::Paged(pages) = self { pages.memory_bytes() } else { self.bytes() }
    }

    fn steps(&self) -> u64 {
        (self.bytes() / STEP_BYTES) as u64
    }

    fn for_each_element(&self, each: &mut dyn FnMut(&[&[u8]])) {
        each(&[&self.whole()]);
    }

    fn dump(&self, out: &mut Dump<'_>) {
        out.byte(Module::RDB_TYPE);
        self.dump_body(out);
    }

    fn form(&self) -> u8 {
        if let Self::Paged(_) = self { PAGED } else { FLAT }
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Flat(text) => wire::put_bytes(out, text),
            Self::Paged(pages) => pages.put(out),
        }
    }

    fn weight(&self) -> usize {
        if let Self::Paged(pages) = self { pages.weight() } else { self.bytes() }
    }
}

impl Collection for Json {
    type Ref<'a> = JsonRef<'a>;

    const LEVEL: Level = level::DOCUMENTS;
    const LENGTH_COMMAND: (&'static str, &'static str) = (NAME, "EXISTS");
    const FORMS: &'static [u8] = &[FLAT, PAGED];
    const PARTS: &'static [PartReader] = &[PartReader::of::<Vec<PageRef<TextPage>>>()];
    const RDB_TYPES: &'static [u8] = &[];
    const MODULES: &'static [Module] = &[Module::named(NAME, TEXT), Module::named(NAME, CBOR)];

    fn read(form: u8, reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        let json = match (form, split) {
            (PAGED, true) => Some(Self::Paged(Box::new(Sequence::read(reader, split, hasher, at)?))),
            (FLAT, false) => Some(Self::Flat(read_flat(reader)?.to_vec())).filter(|json| !json.is_gone()),
            _ => None,
        };
        json.ok_or(reader.corrupt("form of a document"))
    }

    fn restore(_: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<Self> {
        let json = payload.module_value(|payload, version| match version {
            TEXT => parse(&payload.string_field()?, None).ok(),
            CBOR => from_cbor(&payload.string_field()?, payload.memory_left().min(MAX_BYTES)),
            _ => None,
        })?;
        payload.account(json.text.len())?;
        (json.text.len() <= MAX_BYTES).then(|| Self::of(json.text, group.revision))
    }

    fn get_ref(&self) -> JsonRef<'_> {
        self.as_ref()
    }

    fn copy(from: JsonRef<'_>) -> Self {
        match from {
            JsonRef::Flat(text) => Self::Flat(text.to_vec()),
            JsonRef::Paged(pages) => Self::Paged(Box::new(pages.clone())),
        }
    }

    fn packed(&self) -> Option<Packed<Cow<'_, [u8]>>> {
        if let Self::Flat(text) = self { Some(Packed { form: FLAT, len: 1, bytes: text.into() }) } else { None }
    }

    fn unpacked(packed: Packed<&[u8]>) -> JsonRef<'_> {
        JsonRef::Flat(packed.bytes)
    }

    fn elements(&self) -> Option<&dyn Elements> {
        if let Self::Paged(pages) = self { Some(&**pages) } else { None }
    }

    fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        if let Self::Paged(pages) = self { Some(&mut **pages) } else { None }
    }
}
