//! The encodings of lists in chunks and in DUMP payloads, and the results of generic commands for lists.

use std::borrow::Cow;

use super::small::Small;
use super::value::{List, ListLimits, ListRef};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::wire::Reader;
use crate::chunking::{Elements, PartReader};
use crate::effects::event;
use crate::rdb::{self, Dump, Payload};
use crate::sequence::{self, Page, PageRef, Sequence, StoredPage, Strings, Text};
use crate::types::traits::{Collection, GroupState, Packed, SMALL, ValueType};

/// Forms in the chunk of the key. The bytes are the same; the form says which encoding Redis would have chosen.
const LISTPACK: u8 = 4;
const QUICKLIST: u8 = 5;

const RDB_LIST: u8 = 1;
const RDB_ZIPLIST: u8 = 10;
const RDB_QUICKLIST_OF_ZIPLISTS: u8 = 14;
const RDB_QUICKLIST: u8 = 18;

/// Kinds of nodes in [`RDB_QUICKLIST`]: a single element, or a listpack.
const PLAIN: usize = 1;
const PACKED: usize = 2;

/// Maximum size of a node that DUMP writes for a quicklist: the default of Redis.
const NODE: usize = 8192;

/// Memory that an element takes in addition to its bytes, with its share of the pages' unused space.
pub(super) const OVERHEAD: usize = 8;

impl ValueType for ListRef<'_> {
    fn type_name(&self) -> &'static str {
        "list"
    }

    fn encoding(&self, _flags: u32) -> &'static str {
        if self.is_quicklist() { "quicklist" } else { "listpack" }
    }

    fn event_class(&self) -> u16 {
        event::LIST
    }

    fn len(&self) -> usize {
        ListRef::len(*self)
    }

    fn memory_bytes(&self) -> usize {
        self.sequence().map_or_else(|| self.weight(), Sequence::memory_bytes)
    }

    fn steps(&self) -> u64 {
        self.steps_at(0..ListRef::len(*self))
    }

    fn for_each_element(&self, each: &mut dyn FnMut(&[&[u8]])) {
        for (position, element) in self.range(..).enumerate() {
            each(&[&position.to_le_bytes(), &element.bytes(&mut [0; 20])]);
        }
    }

    /// Nodes of whole pages: a single one for a listpack.
    fn dump(&self, out: &mut Dump<'_>) {
        let most = if self.is_quicklist() { NODE } else { usize::MAX };
        let small = self.small().map(Small::to_page);
        let mut nodes = vec![Node::default()];
        for page in small.iter().chain(self.sequence().into_iter().flat_map(Sequence::pages)) {
            if nodes.last().is_some_and(|node| node.size > 0 && node.size + page.weight() > most) {
                nodes.push(Node::default());
            }
            if let Some(node) = nodes.last_mut() {
                node.len += page.len();
                node.size += page.weight();
                node.pages.push(page);
            }
        }
        out.byte(RDB_QUICKLIST);
        out.length(nodes.len());
        for node in nodes {
            let pages: Vec<Cow<'_, [u8]>> = node.pages.iter().map(|page| page.bytes()).collect();
            if let Some(pack) = rdb::listpack_of(node.len, &pages) {
                out.length(PACKED);
                out.string(&pack);
            } else {
                // Only an element of 4 GB does not fit. It has a page of its own.
                out.length(PLAIN);
                let element = node.pages[0].iter().next().map(Text::to_vec);
                out.string(&element.unwrap_or_default());
            }
        }
    }

    fn form(&self) -> u8 {
        if self.is_quicklist() { QUICKLIST } else { LISTPACK }
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self.small() {
            Some(small) => sequence::put_single_page(&small.to_page().bytes(), out),
            None => self.sequence().into_iter().for_each(|elements| elements.put(out)),
        }
    }

    fn weight(&self) -> usize {
        let small = self.small().map(|small| sequence::weight_of_single_page(small.weight()));
        small.or(self.sequence().map(Elements::weight)).unwrap_or(0)
    }
}

impl Collection for List {
    type Ref<'a> = ListRef<'a>;

    const LEVEL: Level = level::COLLECTIONS;
    const LENGTH_COMMAND: (&'static str, &'static str) = ("list", "LLEN");
    const FORMS: &'static [u8] = &[LISTPACK, QUICKLIST];
    const PARTS: &'static [PartReader] = &[PartReader::of::<Vec<PageRef<Strings>>>()];
    const RDB_TYPES: &'static [u8] = &[RDB_LIST, RDB_ZIPLIST, RDB_QUICKLIST_OF_ZIPLISTS, RDB_QUICKLIST];

    fn read(form: u8, reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        Ok(Self::of(Sequence::read(reader, split, hasher, at)?, form == QUICKLIST))
    }

    fn restore(rdb_type: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<Self> {
        let mut builder = Builder::default();
        let count = if rdb_type == RDB_ZIPLIST { 1 } else { payload.length()? };
        for _ in 0..count {
            let is_plain = match rdb_type {
                RDB_LIST => true,
                RDB_QUICKLIST => match payload.length()? {
                    PLAIN => true,
                    PACKED => false,
                    _ => return None,
                },
                _ => false,
            };
            let item = payload.string()?;
            if is_plain {
                builder.add(&item, payload)?;
                continue;
            }
            let read = if rdb_type == RDB_QUICKLIST { rdb::read_listpack } else { rdb::read_ziplist };
            read(&item, &mut |element: Cow<'_, [u8]>| builder.add(&element, payload))?;
        }
        let mut list = builder.finish();
        list.settle(ListLimits::new(group));
        (list.len() > 0).then_some(list)
    }

    fn add_piece(&mut self, piece: ListRef<'_>, group: GroupState<'_>) -> bool {
        piece.range(..).for_each(|element| self.append(element));
        self.settle(ListLimits::new(group));
        true
    }

    fn get_ref(&self) -> ListRef<'_> {
        List::get_ref(self)
    }

    fn copy(from: ListRef<'_>) -> Self {
        from.to_list()
    }

    fn packed(&self) -> Option<Packed<Cow<'_, [u8]>>> {
        let list = List::get_ref(self);
        let page = list.sequence()?.lone_page().filter(|page| page.weight() <= SMALL)?;
        Some(Packed { form: list.form(), len: page.len(), bytes: Small::encode(page).into() })
    }

    fn unpacked(packed: Packed<&[u8]>) -> ListRef<'_> {
        ListRef::of_small(Small::new(packed.bytes, packed.len), packed.form == QUICKLIST)
    }

    fn elements(&self) -> Option<&dyn Elements> {
        List::get_ref(self).sequence().map(|elements| elements as &dyn Elements)
    }

    fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        Some(self.sequence_mut())
    }
}

/// Pages that DUMP writes together.
#[derive(Default)]
struct Node<'a> {
    len: usize,
    size: usize,
    pages: Vec<&'a Strings>,
}

/// Builds a list from the elements of a payload. They join it in batches, which is cheaper than one by one.
#[derive(Default)]
struct Builder {
    list: List,
    batch: Strings,
}

impl Builder {
    /// Several pages, because the elements that fill up the last page of the list join it one by one.
    const BATCH: usize = 8 * sequence::PAGE_WEIGHT;

    fn add(&mut self, element: &[u8], payload: &mut Payload<'_>) -> Option<()> {
        let text = Text::new(element);
        payload.account(text.size() + OVERHEAD)?;
        if self.batch.weight() + text.size() > Self::BATCH {
            self.flush();
        }
        if text.size() > Self::BATCH {
            self.list.append(text);
        } else {
            self.batch.insert(self.batch.len(), text);
        }
        Some(())
    }

    fn flush(&mut self) {
        self.list.sequence_mut().extend(std::mem::take(&mut self.batch).iter());
    }

    fn finish(mut self) -> List {
        self.flush();
        self.list
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::settings::Settings;

    /// Restores a list and returns its elements and its encoding.
    fn restore(build: impl FnOnce(&mut Dump<'_>)) -> Option<(Vec<String>, &'static str)> {
        let mut out = Dump::default();
        build(&mut out);
        let payload = out.finish();
        let settings = Settings::default();
        let group = GroupState { settings: &settings, level: List::LEVEL, hasher: Hasher::new([1, 2]), revision: 1 };
        let mut payload = Payload::open(&payload, 1 << 20, 1 << 20).expect("a sound footer");
        let list = List::restore(payload.byte()?, &mut payload, group)?;
        let elements = list.get_ref().range(..).map(|element| String::from_utf8_lossy(&element.to_vec()).into_owned());
        Some((elements.collect(), list.get_ref().encoding(0)))
    }

    fn ziplist(elements: &[&str]) -> Vec<u8> {
        let (mut body, mut before) = (Vec::new(), 0);
        let mut tail = 10;
        for element in elements {
            tail = 10 + body.len() as u32;
            body.extend([before, element.len() as u8]);
            body.extend(element.as_bytes());
            before = element.len() as u8 + 2;
        }
        let size = 11 + body.len() as u32;
        let count = (elements.len() as u16).to_le_bytes();
        [&size.to_le_bytes()[..], &tail.to_le_bytes(), &count, &body, &[255]].concat()
    }

    fn listpack(elements: &[&str]) -> Vec<u8> {
        rdb::listpack(elements.iter().map(|element| element.as_bytes())).unwrap()
    }

    #[test]
    fn payloads_of_every_redis_version_are_read() {
        let of_strings = restore(|out| {
            out.byte(RDB_LIST);
            out.length(3);
            ["a", "12", "c"].iter().for_each(|element| out.string(element.as_bytes()));
        });
        let of_ziplist = restore(|out| {
            out.byte(RDB_ZIPLIST);
            out.string(&ziplist(&["a", "12", "c"]));
        });
        let of_ziplists = restore(|out| {
            out.byte(RDB_QUICKLIST_OF_ZIPLISTS);
            out.length(3);
            [&["a", "12"][..], &[], &["c"]].iter().for_each(|elements| out.string(&ziplist(elements)));
        });
        let of_listpacks = restore(|out| {
            out.byte(RDB_QUICKLIST);
            out.length(2);
            out.length(PACKED);
            out.string(&listpack(&["a", "12"]));
            out.length(PLAIN);
            out.string(b"c");
        });
        for (found, what) in
            [(of_strings, "strings"), (of_ziplist, "ziplist"), (of_ziplists, "ziplists"), (of_listpacks, "listpacks")]
        {
            assert_eq!(found, Some((["a", "12", "c"].map(String::from).to_vec(), "listpack")), "{what}");
        }
    }

    #[test]
    fn malformed_payloads_are_rejected() {
        let nodes = |count, kind, element: &[u8]| {
            restore(|out| {
                out.byte(RDB_QUICKLIST);
                out.length(count);
                out.length(kind);
                out.string(element);
            })
        };
        assert!(nodes(1, PACKED, &listpack(&["a"])).is_some());
        assert_eq!(nodes(1, PACKED, &listpack(&[])), None, "no elements");
        assert_eq!(nodes(0, PACKED, &listpack(&["a"])), None, "no nodes");
        assert_eq!(nodes(2, PACKED, &listpack(&["a"])), None, "fewer nodes than announced");
        assert_eq!(nodes(usize::MAX, PACKED, &listpack(&["a"])), None, "more nodes than there can be");
        assert_eq!(nodes(1, 3, &listpack(&["a"])), None, "an unknown kind of node");
        assert_eq!(nodes(1, PACKED, &ziplist(&["a"])), None, "a ziplist");
        assert_eq!(nodes(1, PACKED, &listpack(&["aa"; 100_000])), None, "more memory than allowed");
    }

    proptest::proptest! {
        #[test]
        fn any_body_is_safe(rdb_type in 0_usize..4, body in proptest::collection::vec(0_u8.., 0..60)) {
            let found = restore(|out| {
                out.byte(List::RDB_TYPES[rdb_type]);
                body.iter().for_each(|byte| out.byte(*byte));
            });
            proptest::prop_assert!(found.is_none_or(|(elements, _)| !elements.is_empty()));
        }

        #[test]
        fn dumps_survive_a_round_trip(lengths in proptest::collection::vec(0_usize..3000, 1..40), limit in -5_i64..20) {
            let mut settings = Settings::default();
            settings.set("list-max-listpack-size", limit).unwrap();
            let group = GroupState { settings: &settings, level: List::LEVEL, hasher: Hasher::new([1, 2]), revision: 1 };
            let elements: Vec<Vec<u8>> = lengths.iter().map(|length| vec![b'0' + (length % 60) as u8; *length]).collect();
            let mut list = List::default();
            let slices: Vec<&[u8]> = elements.iter().map(Vec::as_slice).collect();
            list.push(super::super::End::Right, &slices, ListLimits::new(group));
            let mut out = Dump::default();
            list.get_ref().dump(&mut out);
            let payload = out.finish();
            let mut payload = Payload::open(&payload, 1 << 20, 1 << 20).expect("a sound footer");
            payload.byte();
            let restored = List::restore(RDB_QUICKLIST, &mut payload, group).expect("our own payload");
            proptest::prop_assert!(restored.get_ref().range(..).map(|element| element.to_vec()).eq(elements));
        }
    }
}
