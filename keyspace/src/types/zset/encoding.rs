//! The encodings of sorted sets in chunks and in DUMP payloads, and the results of generic commands for sorted sets.

use std::borrow::Cow;

use super::score::place;
use super::table::Member;
use super::value::{ZSet, ZSetLimits, ZSetRef};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::number::{format_double, strtod};
use crate::base::wire::Reader;
use crate::chunking::{Elements, PartReader};
use crate::effects::event;
use crate::rdb::{self, Dump, Payload};
use crate::types::traits::{Collection, ELEMENT, GroupState, Packed, ValueType};

/// Forms in the chunk of the key.
const PACKED: u8 = 12;
const TABLE: u8 = 13;

/// Scores as text; servers before 4.0 wrote it.
const RDB_ZSET: u8 = 3;
/// Scores as doubles.
const RDB_ZSET_2: u8 = 5;
const RDB_ZIPLIST: u8 = 12;
const RDB_LISTPACK: u8 = 17;

impl ValueType for ZSetRef<'_> {
    fn type_name(&self) -> &'static str {
        "zset"
    }

    fn encoding(&self, _flags: u32) -> &'static str {
        if self.is_packed() { "listpack" } else { "skiplist" }
    }

    fn event_class(&self) -> u16 {
        event::ZSET
    }

    fn len(&self) -> usize {
        ZSetRef::len(*self)
    }

    fn memory_bytes(&self) -> usize {
        ZSetRef::memory_bytes(*self)
    }

    fn for_each_element(&self, each: &mut dyn FnMut(&[&[u8]])) {
        // Both zeros are equal.
        self.iter().for_each(|(member, score)| each(&[member, &(score + 0.0).to_le_bytes()]));
    }

    /// One listpack while the sorted set is packed, else member by member from the last one, as Redis does.
    fn dump(&self, out: &mut Dump<'_>) {
        if self.is_packed() {
            let scores: Vec<String> = self.iter().map(|(_, score)| format_double(score)).collect();
            let items = self.iter().zip(&scores).flat_map(|((member, _), score)| [member, score.as_bytes()]);
            if let Some(pack) = rdb::listpack(items) {
                out.byte(RDB_LISTPACK);
                out.string(&pack);
                return;
            }
        }
        out.byte(RDB_ZSET_2);
        out.length(ZSetRef::len(*self));
        for (member, score) in self.iter().rev() {
            out.string(member);
            score.to_le_bytes().into_iter().for_each(|byte| out.byte(byte));
        }
    }

    fn form(&self) -> u8 {
        if self.is_packed() { PACKED } else { TABLE }
    }

    fn put(&self, out: &mut Vec<u8>) {
        ZSetRef::put(*self, out);
    }

    fn weight(&self) -> usize {
        ZSetRef::weight(*self)
    }
}

impl Collection for ZSet {
    type Ref<'a> = ZSetRef<'a>;

    const LEVEL: Level = level::COLLECTIONS;
    const LENGTH_COMMAND: (&'static str, &'static str) = ("zset", "ZCARD");
    /// Each member has its own block, and a place in the order.
    const TABLE_OVERHEAD: Option<usize> = Some(48);
    const FORMS: &'static [u8] = &[PACKED, TABLE];
    const PARTS: &'static [PartReader] = &[PartReader::of::<Vec<Member>>()];
    const RDB_TYPES: &'static [u8] = &[RDB_ZSET, RDB_ZSET_2, RDB_ZIPLIST, RDB_LISTPACK];

    fn read(form: u8, reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        match form {
            PACKED if !split => Self::read_packed(reader),
            TABLE => Self::read_table(reader, split, hasher, at),
            _ => Err(reader.corrupt("unknown kind of value")),
        }
    }

    fn restore(rdb_type: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<Self> {
        let limits = ZSetLimits::new(group);
        let list;
        let entries = match rdb_type {
            RDB_ZSET | RDB_ZSET_2 => {
                let score = if rdb_type == RDB_ZSET { text_score } else { double_score };
                let mut entries = Vec::new();
                for _ in 0..payload.length()? {
                    let member = payload.string()?;
                    payload.account(member.len() + ELEMENT)?;
                    entries.push((member, score(payload).filter(|score| !score.is_nan())?));
                }
                entries
            }
            _ => {
                let read = if rdb_type == RDB_LISTPACK { rdb::read_listpack } else { rdb::read_ziplist };
                list = payload.string()?;
                packed_entries(&list, read, payload)?
            }
        };
        ZSet::of(&entries, &limits).filter(|set| !set.get_ref().is_empty())
    }

    fn add_piece(&mut self, piece: ZSetRef<'_>, group: GroupState<'_>) -> bool {
        let limits = ZSetLimits::new(group);
        piece.iter().all(|(member, score)| self.insert(member, score, &limits))
    }

    fn get_ref(&self) -> ZSetRef<'_> {
        ZSet::get_ref(self)
    }

    fn copy(from: ZSetRef<'_>) -> Self {
        from.to_zset()
    }

    fn packed(&self) -> Option<Packed<Cow<'_, [u8]>>> {
        let set = ZSet::get_ref(self);
        Some(Packed { form: PACKED, len: set.len(), bytes: set.entries()?.into() })
    }

    fn unpacked(packed: Packed<&[u8]>) -> ZSetRef<'_> {
        ZSetRef::of_entries(packed.bytes, packed.len)
    }

    fn elements(&self) -> Option<&dyn Elements> {
        ZSet::get_ref(self).elements()
    }

    fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        ZSet::elements_mut(self)
    }
}

fn double_score(payload: &mut Payload<'_>) -> Option<f64> {
    let mut bytes = [0; 8];
    for byte in &mut bytes {
        *byte = payload.byte()?;
    }
    Some(f64::from_le_bytes(bytes))
}

/// A byte of length and that many digits. The highest lengths stand for the numbers without digits.
fn text_score(payload: &mut Payload<'_>) -> Option<f64> {
    match payload.byte()? {
        253 => None,
        254 => Some(f64::INFINITY),
        255 => Some(f64::NEG_INFINITY),
        length => strtod(&(0..length).map(|_| payload.byte()).collect::<Option<Vec<u8>>>()?),
    }
}

type ReadPacked<'a> = fn(&'a [u8], rdb::Take<'_, 'a>) -> Option<()>;
type Entries<'a> = Vec<(Cow<'a, [u8]>, f64)>;

/// Reads members and scores in turn. Returns `None` unless they are in order.
fn packed_entries<'a>(list: &'a [u8], read: ReadPacked<'a>, payload: &mut Payload<'_>) -> Option<Entries<'a>> {
    let mut entries: Entries<'a> = Vec::new();
    let mut member = None;
    read(list, &mut |item| {
        let Some(name) = member.take() else {
            member = Some(item);
            return Some(());
        };
        payload.account(name.len() + ELEMENT)?;
        entries.push((name, strtod(&item)?));
        Some(())
    })?;
    let is_sorted = entries.is_sorted_by(|one, next| place((&one.0, one.1)) < place((&next.0, next.1)));
    (member.is_none() && is_sorted).then_some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::settings::Settings;
    use crate::types::zset::Entry;

    fn restore(build: impl FnOnce(&mut Dump<'_>)) -> Option<Vec<(Vec<u8>, f64)>> {
        let mut out = Dump::default();
        build(&mut out);
        let bytes = out.finish();
        let mut payload = Payload::open(&bytes, 1 << 20, 1 << 20)?;
        let settings = Settings::default();
        let group = GroupState { settings: &settings, level: level::LEVEL, hasher: Hasher::new([1, 2]), revision: 1 };
        let rdb_type = payload.byte()?;
        let set = ZSet::restore(rdb_type, &mut payload, group)?;
        Some(set.get_ref().iter().map(|(member, score)| (member.to_vec(), score)).collect())
    }

    fn listpack(items: &[&str]) -> Option<Vec<(Vec<u8>, f64)>> {
        restore(|out| {
            out.byte(RDB_LISTPACK);
            out.string(&rdb::listpack(items.iter().map(|item| item.as_bytes())).unwrap());
        })
    }

    fn doubles(entries: &[Entry<'_>]) -> Option<Vec<(Vec<u8>, f64)>> {
        restore(|out| {
            out.byte(RDB_ZSET_2);
            out.length(entries.len());
            for (member, score) in entries {
                out.string(member);
                score.to_le_bytes().into_iter().for_each(|byte| out.byte(byte));
            }
        })
    }

    #[test]
    fn the_forms_of_old_servers_are_read() {
        let expected = Some(vec![(b"a".to_vec(), 1.0), (b"b".to_vec(), f64::INFINITY)]);
        let text = restore(|out| {
            out.byte(RDB_ZSET);
            out.length(2);
            out.string(b"b");
            out.byte(254);
            out.string(b"a");
            out.byte(3);
            b"1.0".iter().for_each(|byte| out.byte(*byte));
        });
        assert_eq!(text, expected);
        let ziplist = restore(|out| {
            out.byte(RDB_ZIPLIST);
            out.string(b"\x18\0\0\0\x12\0\0\0\x04\0\0\x01a\x03\xf2\x02\x01b\x03\x03inf\xff");
        });
        assert_eq!(ziplist, expected);
    }

    #[test]
    fn invalid_payloads_are_rejected() {
        assert!(listpack(&["a", "1", "b", "2"]).is_some());
        for damaged in
            [&["a", "2", "b", "1"][..], &["b", "1", "a", "1"], &["a", "1", "a", "2"], &["a", "nan"], &["a"], &[]]
        {
            assert_eq!(listpack(damaged), None, "{damaged:?}");
        }
        assert!(doubles(&[(b"b", 2.0), (b"a", 1.0)]).is_some());
        for damaged in [&[(&b"a"[..], 1.0), (b"a", 2.0)][..], &[(b"a", f64::NAN)], &[]] {
            assert_eq!(doubles(damaged), None, "{damaged:?}");
        }
    }
}
