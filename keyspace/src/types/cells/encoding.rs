//! The encoding of cells in chunks. Commands never see cells, so they have no payload for DUMP.

use std::borrow::Cow;

use super::page::CellPage;
use super::value::Cells;
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::wire::Reader;
use crate::chunking::{Elements, PartReader};
use crate::rdb::{Dump, Payload};
use crate::sequence::{self, Page, PageRef, Sequence};
use crate::types::exchange::{Exchange, Target};
use crate::types::traits::{Collection, GroupState, Packed, ValueType};

/// The form in the chunk of the key.
const FORM: u8 = 21;

/// A read-only reference to cells.
#[derive(Clone, Copy)]
pub(crate) enum CellsRef<'a> {
    /// The bytes of one page behind the key, and the number of its cells.
    Small(&'a [u8], usize),
    Large(&'a Sequence<CellPage>),
}

impl ValueType for CellsRef<'_> {
    fn type_name(&self) -> &'static str {
        "cells"
    }

    fn encoding(&self, _flags: u32) -> &'static str {
        "cells"
    }

    fn event_class(&self) -> u16 {
        0
    }

    fn len(&self) -> usize {
        match self {
            Self::Small(_, len) => *len,
            Self::Large(records) => records.len(),
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Self::Small(..) => self.weight(),
            Self::Large(records) => records.memory_bytes_of_pages(),
        }
    }

    fn for_each_element(&self, _each: &mut dyn FnMut(&[&[u8]])) {
        unreachable!("invariant: only shadows hold cells")
    }

    fn dump(&self, _out: &mut Dump<'_>) {
        unreachable!("invariant: only shadows hold cells")
    }

    fn form(&self) -> u8 {
        FORM
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Small(bytes, _) => sequence::put_single_page(bytes, out),
            Self::Large(records) => records.put(out),
        }
    }

    fn weight(&self) -> usize {
        match self {
            Self::Small(bytes, _) => sequence::weight_of_single_page(bytes.len()),
            Self::Large(records) => records.weight(),
        }
    }
}

impl Collection for Cells {
    type Ref<'a> = CellsRef<'a>;

    const LEVEL: Level = level::SITES;
    const FORMS: &'static [u8] = &[FORM];
    const PARTS: &'static [PartReader] = &[PartReader::of::<Vec<PageRef<CellPage>>>()];
    const RDB_TYPES: &'static [u8] = &[];

    fn read(_form: u8, reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        Sequence::read(reader, split, hasher, at).map(Self)
    }

    fn restore(_rdb_type: u8, _payload: &mut Payload<'_>, _group: GroupState<'_>) -> Option<Self> {
        None
    }

    fn get_ref(&self) -> CellsRef<'_> {
        CellsRef::Large(&self.0)
    }

    fn copy(from: CellsRef<'_>) -> Self {
        Self(match from {
            CellsRef::Small(bytes, len) => Sequence::of_page(CellPage::of_bytes(bytes, len), 0),
            CellsRef::Large(records) => records.clone(),
        })
    }

    fn packed(&self) -> Option<Packed<Cow<'_, [u8]>>> {
        self.0.lone_page().map(|page| Packed { form: FORM, len: page.len(), bytes: Cow::Borrowed(&page.bytes[..]) })
    }

    fn unpacked(packed: Packed<&[u8]>) -> CellsRef<'_> {
        CellsRef::Small(packed.bytes, packed.len)
    }

    fn elements(&self) -> Option<&dyn Elements> {
        Some(&self.0)
    }

    fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        Some(&mut self.0)
    }
}

impl Exchange<'_> for CellsRef<'_> {
    fn export_type(&self, _: Target) -> u8 {
        unreachable!("invariant: only shadows hold cells")
    }

    fn export(&self, _: u8, _: u64, _: &mut Dump<'_>) {}
}
