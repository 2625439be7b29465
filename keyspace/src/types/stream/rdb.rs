//! Streams in the payloads of DUMP and RESTORE.
//!
//! Redis keeps entries in nodes, and dumps each as a listpack. Such a node begins with the number of its entries, the
//! number of deleted ones, and the field names of its first entry, its *master*. An entry has the difference of its id
//! from the id of the node. If its field names are those of the master, it has only their values.

use std::borrow::Cow;

use super::groups::{Consumer, GROUPS, Group, Pending};
use super::id::Id;
use super::records::{Record, Records, put_string, strings};
use super::value::{Head, Stream};
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::number::INT_LEN;
use crate::rdb::{Dump, Encodings, Listpack, Payload, Text, listpack_of};
use crate::sequence::Sequence;
use crate::types::traits::{ELEMENT, GroupState};

/// Redis 5, without the counters of a stream.
const OLDEST: u8 = 15;
/// Redis 7.0, without the active time of consumers.
const OLDER: u8 = 19;
/// Redis 7.2. DUMP writes it.
const WRITTEN: u8 = 21;
/// Redis 8.6, with the producers of `XADD IDMP`.
const WITH_PRODUCERS: u8 = 26;
/// Redis 8.8, with the entries that XNACK has released.
const WITH_RELEASED: u8 = 27;

pub const RDB_TYPES: &[u8] = &[OLDEST, OLDER, WRITTEN, WITH_PRODUCERS, WITH_RELEASED];

/// Flags of an entry in a node.
const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// The memory that a deleted entry counts as.
const DELETED_BYTES: usize = 16;

/// The default limits of a node in Redis.
const NODE_ENTRIES: usize = 100;
const NODE_BYTES: usize = 4096;

/// Writes an optional number as Redis does: -1 if there is none.
fn or_minus_one(number: Option<u64>) -> u64 {
    number.unwrap_or(u64::MAX)
}

fn put_id(out: &mut Dump, id: Id) {
    out.length(id.ms as usize);
    out.length(id.seq as usize);
}

fn put_ms(out: &mut Dump, ms: u64) {
    out.raw(&ms.to_le_bytes());
}

/// The entries of each node.
fn nodes(stream: &Stream) -> impl Iterator<Item = Vec<Record<'_>>> {
    let mut entries = stream.entries(Id::MIN, Id::MAX).peekable();
    let size = |entry: &Record<'_>| entry.names.len() + entry.values.len();
    std::iter::from_fn(move || {
        let mut node = vec![entries.next()?];
        let mut bytes = size(&node[0]);
        while let Some(entry) = entries.next_if(|entry| node.len() < NODE_ENTRIES && bytes + size(entry) <= NODE_BYTES)
        {
            bytes += size(&entry);
            node.push(entry);
        }
        Some(node)
    })
}

fn put_stream(stream: &Stream, rdb_type: u8, out: &mut Dump<'_>) {
    debug_assert!(matches!(rdb_type, OLDEST | OLDER | WRITTEN));
    out.length(nodes(stream).count());
    for node in nodes(stream) {
        if out.flow().is_break() {
            return;
        }
        put_node(&node, out);
    }
    out.length(stream.len());
    let Head { last_id, max_deleted_id, entries_added } = stream.head();
    put_id(out, last_id);
    if rdb_type != OLDEST {
        put_id(out, stream.first_id().unwrap_or_default());
        put_id(out, max_deleted_id);
        out.length(entries_added as usize);
    }
    put_groups(stream, rdb_type, out);
}

fn put_node(entries: &[Record<'_>], out: &mut Dump<'_>) {
    let (mut items, mut count) = (Vec::new(), 0);
    let mut put = |item: Text<'_>| {
        item.put(&mut items);
        count += 1;
    };
    let master = entries[0];
    let fields = |entry: &Record<'_>| Text::Int(strings(entry.names).count() as i64);
    put(Text::Int(entries.len() as i64));
    put(Text::Int(0));
    put(fields(&master));
    strings(master.names).for_each(|name| put(Text::new(name)));
    put(Text::Int(0));
    for entry in entries {
        let same = entry.names == master.names;
        let (id, first) = (entry.key.id, master.key.id);
        put(Text::Int(if same { SAME_FIELDS } else { 0 }));
        put(Text::Int(id.ms.wrapping_sub(first.ms).cast_signed()));
        put(Text::Int(id.seq.wrapping_sub(first.seq).cast_signed()));
        if !same {
            put(fields(entry));
        }
        for (name, value) in strings(entry.names).zip(strings(entry.values)) {
            if !same {
                put(Text::new(name));
            }
            put(Text::new(value));
        }
        put(Text::Int(items_of(strings(entry.names).count() as i64, same)));
    }
    out.string(&master.key.id.to_bytes());
    // A listpack has at most 4 GB. No entry in the log is that long.
    out.string(&listpack_of(count, &[&items]).unwrap_or_default());
}

/// The size of a node in Redis while entries are added to it.
pub struct NodeSize<'a> {
    master: Record<'a>,
    entries: i64,
    /// Without the number of entries.
    bytes: usize,
}

fn size_of_strings(bytes: &[u8]) -> usize {
    strings(bytes).map(|string| Text::new(string).size()).sum()
}

impl<'a> NodeSize<'a> {
    /// A node that does not contain its first entry yet.
    pub fn new(master: Record<'a>) -> Self {
        /// The head and the end of a listpack, the number of deleted entries, and the zero after the names.
        const FIXED: usize = 7 + 2 + 2;
        let fields = Text::Int(strings(master.names).count() as i64);
        Self { master, entries: 0, bytes: FIXED + fields.size() + size_of_strings(master.names) }
    }

    pub fn add(&mut self, entry: Record<'_>) {
        let (same, fields) = (entry.names == self.master.names, strings(entry.names).count() as i64);
        let (id, first) = (entry.key.id, self.master.key.id);
        let (ms, seq) = (id.ms.wrapping_sub(first.ms).cast_signed(), id.seq.wrapping_sub(first.seq).cast_signed());
        let numbers = [SAME_FIELDS, ms, seq, items_of(fields, same)].map(|number| Text::Int(number).size());
        let names = if same { 0 } else { Text::Int(fields).size() + size_of_strings(entry.names) };
        self.bytes += numbers.iter().sum::<usize>() + names + size_of_strings(entry.values);
        self.entries += 1;
    }

    /// The size that Redis compares with `stream-node-max-bytes` before it adds an entry.
    pub fn with(&self, entry: Record<'_>) -> usize {
        let more: usize = strings(entry.names).chain(strings(entry.values)).map(<[u8]>::len).sum();
        self.bytes + Text::Int(self.entries).size() + more
    }
}

/// The number of items of an entry with this many fields, without this number itself.
fn items_of(fields: i64, same: bool) -> i64 {
    if same { fields.saturating_add(3) } else { fields.saturating_mul(2).saturating_add(4) }
}

/// The RDB type of a payload.
pub(super) fn type_for(stream: &Stream, encodings: Encodings) -> u8 {
    let mut consumers =
        stream.members::<Group>(GROUPS).into_iter().flat_map(|group| stream.members::<Consumer>(group.number));
    match encodings {
        Encodings::Released => WRITTEN,
        Encodings::Lossless if consumers.any(|consumer| consumer.state.active_ms != Some(consumer.state.seen_ms)) => {
            WRITTEN
        }
        Encodings::Lossless | Encodings::Portable => OLDER,
    }
}

fn put_groups(stream: &Stream, rdb_type: u8, out: &mut Dump<'_>) {
    let groups = stream.members::<Group>(GROUPS);
    out.length(groups.len());
    for group in groups {
        out.string(group.name);
        put_id(out, group.state.last_id);
        if rdb_type != OLDEST {
            out.length(or_minus_one(group.state.entries_read) as usize);
        }
        let pending = stream.pending(group.number, Id::MIN, Id::MAX);
        out.length(pending.len());
        for entry in pending {
            out.raw(&entry.id.to_bytes());
            put_ms(out, entry.delivered_ms);
            out.length(entry.deliveries as usize);
        }
        let consumers = stream.members::<Consumer>(group.number);
        out.length(consumers.len());
        for consumer in consumers {
            out.string(consumer.name);
            put_ms(out, consumer.state.seen_ms);
            if rdb_type == WRITTEN {
                put_ms(out, or_minus_one(consumer.state.active_ms));
            }
            let owned = stream.owned(group.number, consumer.number, Id::MIN);
            out.length(owned.len());
            owned.for_each(|id| out.raw(&id.to_bytes()));
        }
    }
}

fn number(payload: &mut Payload<'_>) -> Option<u64> {
    payload.length().map(|length| length as u64)
}

fn id(payload: &mut Payload<'_>) -> Option<Id> {
    Some(Id { ms: number(payload)?, seq: number(payload)? })
}

fn raw_id(payload: &mut Payload<'_>) -> Option<Id> {
    Id::from_bytes(payload.raw(16)?)
}

/// A time; `None` within for a negative one.
fn ms(payload: &mut Payload<'_>) -> Option<Option<u64>> {
    let ms = i64::from_le_bytes(payload.raw(8)?.try_into().ok()?);
    Some(u64::try_from(ms).ok())
}

/// Reads a stream that [`Stream::dump_as`] or a version of Redis wrote. Returns `None` for any other bytes.
pub fn restore(rdb_type: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<Stream> {
    let mut stream = Stream::default();
    read_nodes(&mut stream, rdb_type, payload, group.level)?;
    read_rest(&mut stream, rdb_type, payload, group)?;
    Some(stream)
}

impl Stream {
    /// Writes the RDB type, which must be 15, 19 or 21, and the stream in that encoding.
    pub(crate) fn dump_as(&self, rdb_type: u8, out: &mut Dump<'_>) {
        out.byte(rdb_type);
        put_stream(self, rdb_type, out);
    }

    /// Like [`Self::dump_as`], without the RDB type.
    pub(crate) fn dump_body(&self, rdb_type: u8, out: &mut Dump<'_>) {
        put_stream(self, rdb_type, out);
    }

    /// Loads a piece of a large stream: a number of nodes and these nodes. In the last piece, the rest of the encoding
    /// follows. The stream is valid after each piece, even a malformed one, and the work does not depend on the earlier
    /// pieces.
    pub(crate) fn extend_from(&mut self, rdb_type: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<()> {
        read_nodes(self, rdb_type, payload, group.level)?;
        if payload.is_empty() { Some(()) } else { read_rest(self, rdb_type, payload, group) }
    }
}

fn read_nodes(stream: &mut Stream, rdb_type: u8, payload: &mut Payload<'_>, level: Level) -> Option<()> {
    let is_known = RDB_TYPES.contains(&rdb_type) && (rdb_type <= WRITTEN || level >= level::NEWER_OPTIONS);
    if !is_known || stream.count_members(GROUPS) > 0 {
        return None;
    }
    stream.upgrade(level);
    for _ in 0..payload.length()? {
        let first = Id::from_bytes(&payload.string()?)?;
        let pack = payload.string()?;
        read_node(first, &pack, payload, stream)?;
    }
    Some(())
}

/// Reads what follows the nodes.
fn read_rest(stream: &mut Stream, rdb_type: u8, payload: &mut Payload<'_>, group: GroupState<'_>) -> Option<()> {
    let len = payload.length()?;
    let mut head = Head { last_id: id(payload)?, max_deleted_id: Id::MIN, entries_added: len as u64 };
    if rdb_type != OLDEST {
        // The first id follows from the entries.
        id(payload)?;
        head.max_deleted_id = id(payload)?;
        head.entries_added = number(payload)?;
    }
    if len != stream.len() || stream.top_id().is_some_and(|top| top > head.last_id) {
        return None;
    }
    *stream.head_mut() = head;
    read_groups(rdb_type, payload, group, stream)?;
    if rdb_type >= WITH_PRODUCERS { skip_producers(payload) } else { Some(()) }
}

/// Skips the state of `XADD IDMP`: two settings, the producers with their ids, and two counters.
fn skip_producers(payload: &mut Payload<'_>) -> Option<()> {
    number(payload).and(number(payload))?;
    for _ in 0..payload.length()? {
        payload.string()?;
        for _ in 0..payload.length()? {
            payload.string()?;
            id(payload)?;
        }
    }
    number(payload).and(number(payload)).map(drop)
}

fn read_node(first: Id, pack: &[u8], payload: &mut Payload<'_>, stream: &mut Stream) -> Option<()> {
    let mut pack = Listpack::open(pack)?;
    let count = |pack: &mut Listpack<'_>| usize::try_from(pack.int()?).ok();
    let entries = count(&mut pack)?.checked_add(count(&mut pack)?)?;
    let master_fields = count(&mut pack)?;
    let (mut master, mut digits) = (Vec::new(), [0; INT_LEN]);
    for _ in 0..master_fields {
        put_string(&mut master, &pack.next()?.bytes(&mut digits));
    }
    if pack.int()? != 0 {
        return None;
    }
    let (mut names, mut values) = (Vec::new(), Vec::new());
    for _ in 0..entries {
        let (flags, ms, seq) = (pack.int()?, pack.int()?, pack.int()?);
        let id = Id { ms: first.ms.wrapping_add_signed(ms), seq: first.seq.wrapping_add_signed(seq) };
        let same = flags & SAME_FIELDS != 0;
        let fields = if same { master_fields } else { count(&mut pack)? };
        names.clear();
        values.clear();
        for _ in 0..fields {
            if !same {
                put_string(&mut names, &pack.next()?.bytes(&mut digits));
            }
            put_string(&mut values, &pack.next()?.bytes(&mut digits));
        }
        if pack.int()? != items_of(fields as i64, same) {
            return None;
        }
        if flags & DELETED != 0 {
            // It takes no memory, but the time to read it.
            payload.account(DELETED_BYTES)?;
            continue;
        }
        let names = if same { &master } else { &names };
        if fields == 0 || id <= stream.head().last_id {
            return None;
        }
        // Entries share their names in memory as they do here.
        let before = stream.elements().bytes();
        stream.add(id, names, &values);
        payload.account(stream.elements().bytes().saturating_sub(before))?;
    }
    pack.finish()
}

/// Redis writes everything here sorted, which spares a search for duplicates.
fn read_groups(rdb_type: u8, payload: &mut Payload<'_>, state: GroupState<'_>, stream: &mut Stream) -> Option<()> {
    let hasher = &state.hasher;
    let (mut groups, mut records) = (Vec::<(Cow<'_, [u8]>, Group)>::new(), Sequence::new(0));
    for number in 1..=number(payload)? {
        let name = payload.string()?;
        payload.account(name.len() + 2 * ELEMENT)?;
        if groups.last().is_some_and(|(last, _)| *last >= name) {
            return None;
        }
        let last_id = id(payload)?;
        let entries_read = match rdb_type {
            OLDEST => stream.progress().entries_up_to(last_id),
            _ => Some(self::number(payload)?).filter(|read| *read != u64::MAX),
        };
        groups.push((name, Group { last_id, entries_read }));
        read_group(rdb_type, payload, hasher, number, &mut records)?;
    }
    stream.load_others(records, state.level);
    for (name, group) in groups {
        stream.create(hasher, GROUPS, &name, group);
    }
    Some(())
}

fn read_group(
    rdb_type: u8,
    payload: &mut Payload<'_>,
    hasher: &Hasher,
    group: u64,
    records: &mut Sequence<Records>,
) -> Option<()> {
    let mut pending = Vec::<Pending>::new();
    for _ in 0..payload.length()? {
        payload.account(ELEMENT)?;
        let (id, delivered_ms) = (raw_id(payload)?, ms(payload)?.unwrap_or_default());
        if pending.last().is_some_and(|last| last.id >= id) {
            return None;
        }
        pending.push(Pending { id, consumer: 0, delivered_ms, deliveries: number(payload)? });
    }
    let mut consumers = Vec::<(Cow<'_, [u8]>, Consumer)>::new();
    for number in 1..=number(payload)? {
        let name = payload.string()?;
        payload.account(name.len() + 2 * ELEMENT)?;
        if consumers.last().is_some_and(|(last, _)| *last >= name) {
            return None;
        }
        let seen_ms = ms(payload)?.unwrap_or_default();
        let active_ms = if rdb_type >= WRITTEN { ms(payload)? } else { Some(seen_ms) };
        consumers.push((name, Consumer { seen_ms, active_ms }));
        read_owned(payload, &mut pending, number)?;
    }
    if rdb_type == WITH_RELEASED {
        let has_unnamed = consumers.first().is_some_and(|(name, _)| name.is_empty());
        let nobody = if has_unnamed { 1 } else { consumers.len() as u64 + 1 };
        if read_owned(payload, &mut pending, nobody)? > 0 && !has_unnamed {
            consumers.push((Cow::default(), Consumer::NOBODY));
        }
    }
    if pending.iter().any(|entry| entry.consumer == 0) {
        return None;
    }
    Stream::load_group(records, hasher, group, &consumers, &pending);
    Some(())
}

/// Reads a list of pending ids that have no owner yet, and gives them to a consumer. Returns their number.
fn read_owned(payload: &mut Payload<'_>, pending: &mut [Pending], consumer: u64) -> Option<usize> {
    let count = payload.length()?;
    for _ in 0..count {
        let id = raw_id(payload)?;
        let at = pending.binary_search_by_key(&id, |entry| entry.id).ok()?;
        if std::mem::replace(&mut pending[at].consumer, consumer) != 0 {
            return None;
        }
    }
    Some(count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::settings::Settings;

    const HASHER: Hasher = Hasher::new([3, 5]);

    fn bytes_of(stream: &Stream) -> Vec<u8> {
        let mut out = Dump::default();
        stream.dump_as(WRITTEN, &mut out);
        out.finish()
    }

    /// Reads a payload without its version and checksum, which are added.
    fn read<R>(
        body: &[u8],
        level: Level,
        with: impl FnOnce(u8, &mut Payload<'_>, GroupState<'_>) -> Option<R>,
    ) -> Option<R> {
        let mut payload = Dump::default();
        payload.raw(body);
        let payload = payload.finish();
        let mut payload = Payload::open(&payload, 1 << 20, 1 << 20)?;
        let rdb_type = payload.byte()?;
        with(rdb_type, &mut payload, GroupState { settings: &Settings::default(), level, hasher: HASHER, revision: 1 })
    }

    fn restored(body: &[u8]) -> Option<Stream> {
        read(body, level::LEVEL, restore)
    }

    fn facts(stream: &Stream) -> Vec<Vec<u8>> {
        let mut facts = Vec::new();
        stream.for_each_replicated_fact(&mut |parts| facts.push(parts.concat()));
        facts
    }

    fn example() -> Stream {
        let mut stream = Stream::default();
        for n in 1..=5 {
            let (mut names, mut values) = (Vec::new(), Vec::new());
            put_string(&mut names, if n == 4 { b"other" } else { b"field" });
            put_string(&mut values, n.to_string().as_bytes());
            stream.add(Id { ms: 10 * n, seq: n }, &names, &values);
        }
        let group =
            stream.create(&HASHER, GROUPS, b"group", Group { last_id: Id { ms: 30, seq: 3 }, entries_read: None });
        for name in [b"one", b"two"] {
            let (consumer, state, _) = stream.call_of(&HASHER, group, name, 77, level::LEVEL);
            stream.update(group, consumer, state);
            stream.deliver(group, consumer, &[Id { ms: 10 * consumer, seq: consumer }], 78);
        }
        stream
    }

    #[test]
    fn older_encodings_keep_the_replicated_facts() {
        let stream = example();
        assert_eq!(facts(&stream).len(), 4);
        for rdb_type in [OLDEST, OLDER, WRITTEN] {
            let mut out = Dump::default();
            stream.dump_as(rdb_type, &mut out);
            assert_eq!(restored(&out.finish()).as_ref().map(facts), Some(facts(&stream)), "{rdb_type}");
        }
    }

    #[test]
    fn a_stream_loads_in_pieces() {
        let whole = example();
        let entries: Vec<_> = whole.entries(Id::MIN, Id::MAX).collect();
        let body = |nodes: &[&[Record<'_>]]| {
            let mut out = Dump::default();
            out.byte(WRITTEN);
            out.length(nodes.len());
            nodes.iter().for_each(|node| put_node(node, &mut out));
            let bytes = out.finish();
            bytes[..bytes.len() - 10].to_vec()
        };
        let bytes = bytes_of(&whole);
        let rest = &bytes[body(&[&entries]).len()..bytes.len() - 10];
        let (first, last) = (body(&[&entries[..1], &entries[1..3]]), [&body(&[&entries[3..]]), rest].concat());
        assert!(restored(&first).is_none());
        let mut stream = Stream::default();
        for (piece, is_accepted) in [(&first, true), (&first, false), (&last, true), (&last, false)] {
            let done = read(piece, level::LEVEL, |rdb_type, piece, group| stream.extend_from(rdb_type, piece, group));
            assert_eq!((done.is_some(), stream.is_sound()), (is_accepted, true));
        }
        assert_eq!(bytes_of(&stream), bytes);
    }

    #[test]
    fn payloads_of_redis_8_8_keep_released_entries_and_lose_producers() {
        let stream = restored(REDIS_8_8).expect("a payload of Redis");
        let id = Id { ms: 1, seq: 0 };
        assert_eq!(facts(&stream)[2], [&b"g"[..], &id.to_bytes()].concat());
        assert_eq!((stream.len(), facts(&stream).len(), stream.consumers(1, level::LEVEL).len()), (3, 4, 1));
        assert!(read(REDIS_8_8, level::COLLECTIONS, restore).is_none());
        assert!((0..REDIS_8_8.len()).all(|end| restored(&REDIS_8_8[..end]).is_none()));
    }

    /// Three entries, of which the first is released, the second pending, and the third from `XADD IDMP`.
    const REDIS_8_8: &[u8] = b"\x1b\x01\x10\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\xc3\x33\x3b\x11\x3b\0\0\0\x14\0\x03\
        \x01\0\x01\x01\x01\x81f\x02\0\x01\x02\x20\x0a\x05\0\x01\x81v\x02\x04\x20\x0a\0\x01\xe0\x01\x0a\x09\xf4\x1a\
        \xbbv\xb1\xa2\x01\0\0\x09\x80\x1d\x01\x01\xff\x03\x81\0\0\x01\xa2\xb1v\xbb\x1b\0\x01\0\0\0\x03\x01\x01g\x02\
        \0\x02\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\x1b\xbbv\
        \xb1\xa2\x01\0\0\x01\x01\x01c\x1b\xbbv\xb1\xa2\x01\0\0\x1b\xbbv\xb1\xa2\x01\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\
        \0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x40d\x40d\x01\x01p\x01\x01i\x81\0\0\x01\xa2\xb1v\xbb\x1b\0\
        \x01\0";

    #[test]
    fn the_number_of_added_entries_wraps_around() {
        let mut stream = example();
        stream.head_mut().entries_added = u64::MAX;
        let bytes = bytes_of(&stream);
        let mut stream = restored(&bytes[..bytes.len() - 10]).expect("our own payload");
        stream.add(Id { ms: 99, seq: 0 }, b"\x01a", b"\x01b");
        assert_eq!(stream.head().entries_added, 0);
    }

    #[test]
    fn a_damaged_payload_is_rejected_or_another_stream() {
        let whole = bytes_of(&example());
        let body = &whole[..whole.len() - 10];
        let again = restored(body).expect("our own payload");
        assert_eq!(bytes_of(&again), whole);
        let mut accepted = 0;
        for at in 1..body.len() {
            for value in [0, 1, 0x7f, 0x81, 0xff, body[at].wrapping_add(1)] {
                let mut damaged = body.to_vec();
                damaged[at] = value;
                if let Some(stream) = restored(&damaged) {
                    assert!(stream.is_sound());
                    let bytes = bytes_of(&stream);
                    let again = restored(&bytes[..bytes.len() - 10]).expect("our own payload");
                    assert_eq!(bytes_of(&again), bytes);
                    accepted += 1;
                }
            }
            assert!(restored(&body[..at]).is_none());
        }
        assert!(accepted > 0);
    }
}
