//! The encodings of sets in chunks and in DUMP payloads, and the results of generic commands for sets.

use std::borrow::Cow;

use super::member::PackedMembers;
use super::value::{Set, SetLimits, SetRef};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::number;
use crate::base::wire::{Reader, int_le};
use crate::chunking::{Elements, PartReader};
use crate::effects::event;
use crate::rdb::{self, Dump, Encodings, Payload};
use crate::types::traits::{Collection, ELEMENT, GroupState, Packed, ValueType};

/// Forms in the chunk of the key.
const INTS: u8 = 8;
const STRINGS: u8 = 9;
const TABLE: u8 = 10;

const RDB_SET: u8 = 2;
const RDB_INTSET: u8 = 11;
const RDB_LISTPACK: u8 = 20;

impl ValueType for SetRef<'_> {
    fn type_name(&self) -> &'static str {
        "set"
    }

    fn encoding(&self, _flags: u32) -> &'static str {
        match self.form() {
            INTS => "intset",
            STRINGS => "listpack",
            _ => "hashtable",
        }
    }

    fn event_class(&self) -> u16 {
        event::SET
    }

    fn len(&self) -> usize {
        SetRef::len(*self)
    }

    fn memory_bytes(&self) -> usize {
        SetRef::memory_bytes(*self)
    }

    fn for_each_element(&self, each: &mut dyn FnMut(&[&[u8]])) {
        self.iter().for_each(|member| each(&[&member]));
    }

    /// One intset while the set is small, else member by member: Redis 7.0 has no listpacks of sets.
    fn dump(&self, out: &mut Dump<'_>) {
        if let Some((width, ints)) = self.small().and_then(|small| small.ints()) {
            let head = [u32::from(width), SetRef::len(*self) as u32].map(u32::to_le_bytes);
            out.byte(RDB_INTSET);
            out.string(&[head.as_flattened(), ints].concat());
            return;
        }
        let members: Vec<_> = self.small().into_iter().flat_map(|small| small.iter()).collect();
        if !members.is_empty()
            && out.encodings == Encodings::Released
            && let Some(pack) = rdb::listpack(members.iter().map(|member| &**member))
        {
            out.byte(RDB_LISTPACK);
            out.string(&pack);
            return;
        }
        out.byte(RDB_SET);
        out.length(SetRef::len(*self));
        self.iter().for_each(|member| out.string(&member));
    }

    fn form(&self) -> u8 {
        match self.small() {
            Some(small) if small.has_ints() => INTS,
            Some(_) => STRINGS,
            None => TABLE,
        }
    }

    fn put(&self, out: &mut Vec<u8>) {
        SetRef::put(*self, out);
    }

    fn weight(&self) -> usize {
        SetRef::weight(*self)
    }
}

impl Collection for Set {
    type Ref<'a> = SetRef<'a>;

    const LEVEL: Level = level::COLLECTIONS;
    const LENGTH_COMMAND: (&'static str, &'static str) = ("set", "SCARD");
    const TABLE_OVERHEAD: Option<usize> = Some(3);
    const FORMS: &'static [u8] = &[INTS, STRINGS, TABLE];
    const PARTS: &'static [PartReader] = &[PartReader::of::<PackedMembers>()];
    const RDB_TYPES: &'static [u8] = &[RDB_SET, RDB_INTSET, RDB_LISTPACK];

    fn read(form: u8, reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        match form {
            INTS | STRINGS if !split => Self::read_small(reader, form == INTS),
            TABLE => Self::read_table(reader, split, hasher, at),
            _ => Err(reader.corrupt("unknown kind of value")),
        }
    }

    fn restore(rdb_type: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<Self> {
        let limits = SetLimits::new(group);
        let mut set = if rdb_type == RDB_LISTPACK { Self::of_strings() } else { Self::new() };
        let count = if rdb_type == RDB_SET { payload.length()? } else { 0 };
        // As in Redis, which does not try the small forms then.
        if count > limits.ints() {
            set.make_table(&limits);
        }
        // A member that was there before means that the payload is damaged.
        let mut add = |member: &[u8], payload: &mut Payload<'_>| {
            payload.account(member.len() + ELEMENT)?;
            set.add(member, &limits).then_some(())
        };
        match rdb_type {
            RDB_INTSET => {
                let intset = payload.string()?;
                for value in ints(&intset)? {
                    add(number::write_int(value, &mut [0; number::INT_LEN]), payload)?;
                }
            }
            RDB_LISTPACK => {
                let list = payload.string()?;
                rdb::read_listpack(&list, &mut |member| add(&member, payload))?;
            }
            _ => {
                for _ in 0..count {
                    let member = payload.string()?;
                    add(&member, payload)?;
                }
            }
        }
        (!set.get_ref().is_empty()).then_some(set)
    }

    fn add_piece(&mut self, piece: SetRef<'_>, group: GroupState<'_>) -> bool {
        let limits = SetLimits::new(group);
        piece.iter().all(|member| self.add(&member, &limits))
    }

    fn get_ref(&self) -> SetRef<'_> {
        Set::get_ref(self)
    }

    fn copy(from: SetRef<'_>) -> Self {
        from.to_set()
    }

    fn packed(&self) -> Option<Packed<Cow<'_, [u8]>>> {
        let set = Set::get_ref(self);
        Some(Packed { form: set.form(), len: set.len(), bytes: set.small()?.members().into() })
    }

    fn unpacked(packed: Packed<&[u8]>) -> SetRef<'_> {
        SetRef::of_members(packed.bytes, packed.len, packed.form == INTS)
    }

    fn elements(&self) -> Option<&dyn Elements> {
        Set::get_ref(self).chunked().map(|members| members as &dyn Elements)
    }

    fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        self.chunked_mut().map(|members| members as &mut dyn Elements)
    }
}

/// The integers of an intset: the size of each and their number, both in 32 bits, then the integers. All is little
/// endian. `None` unless they ascend.
fn ints(intset: &[u8]) -> Option<impl Iterator<Item = i64>> {
    let (head, body) = intset.split_first_chunk::<8>()?;
    let [width, len] = [&head[..4], &head[4..]].map(|part| int_le(part) as u32 as usize);
    if !matches!(width, 2 | 4 | 8) || body.len() != len.checked_mul(width)? {
        return None;
    }
    let ints = body.chunks_exact(width).map(int_le);
    ints.clone().is_sorted_by(|one, other| one < other).then_some(ints)
}
