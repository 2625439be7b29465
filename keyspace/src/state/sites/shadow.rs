//! The shadow of one key: turns local writes into cells, and collects tombstones.
//!
//! Invariant: between commands, the visible key has the value that its cells define.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::mem::take;
use std::ops::Range;

use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::longdouble::LongDouble;
use crate::base::mutant;
use crate::item::{Item, NEVER};
use crate::state::sites::touches::{Touch, Touched};
use crate::trie::Keyed;
use crate::types::cells::{Author, Cell, Cells, Content, Encoding, Kind, expiry_bytes, number_of, position};
use crate::types::stream::Stream;
use crate::types::value::{ValueRef, Variant};

/// The kind of a value's cells.
pub(crate) fn kind_of(value: ValueRef<'_>) -> Option<Kind> {
    value.exchange().cell_kind()
}

/// Maximum size of a key, a string, a field, a member or an element. A page must fit into a unit of 64 MB, and cannot
/// split a share, which has up to three of them. Part of the replicated rules.
pub(crate) const ELEMENT_BYTES: usize = 16 << 20;

/// From this number of cells on, a key is deleted or written in bulk. Part of the replicated rules.
const MANY_CELLS: usize = if cfg!(any(test, madsim)) { 2 } else { 128 };
/// A packed shadow loses at most this many tombstones at once, so that other writes get their turn.
const COLLECTED_CELLS: usize = 4096;

/// Whether a string or an element of a collection exceeds [`ELEMENT_BYTES`].
pub(crate) fn has_large_element(value: ValueRef<'_>) -> bool {
    value.exchange().has_cell_above(ELEMENT_BYTES)
}

/// Why a site cannot have this key, as the predicate of a sentence.
pub(crate) fn why_unsupported(item: &Item) -> Option<&'static str> {
    if kind_of(item.value()).is_none() {
        return Some("is a Bloom filter");
    }
    let is_large = item.key().len() > ELEMENT_BYTES || has_large_element(item.value());
    is_large.then_some("has a name, a string or an element of more than 16 MB")
}

/// The bytes of a visible element as its cell has them, and its own expiry. A list needs the index, other types the
/// name.
pub(crate) fn element<'a>(value: ValueRef<'a>, name: &[u8], index: usize) -> Option<(Cow<'a, [u8]>, u64)> {
    value.exchange().cell_value(name, index)
}

/// The cell of a path with the bytes that it omits, and the index that it has or would have in a list.
pub(crate) fn complete_cell(cells: &Cells, visible: Option<&Item>, kind: Kind, name: &[u8]) -> (Cell, usize) {
    let mut cell = cells.cell(kind, name);
    let index = if kind == Kind::List { cells.rank(kind, name) } else { 0 };
    cell.complete(|| {
        let found = visible.and_then(|item| element(item.value(), name, index));
        found.expect("invariant: a cell omits only visible bytes").0.into_owned()
    });
    (cell, index)
}

/// A change that the visible key needs to match its cells.
pub(crate) struct Difference {
    pub(crate) name: Vec<u8>,
    /// `None` removes the element.
    pub(crate) value: Option<Vec<u8>>,
    /// The expiry of a field.
    pub(crate) end: u64,
    /// The index in a list before any change, and whether an element with this name is there.
    pub(crate) index: usize,
    pub(crate) exists: bool,
}

impl Difference {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.value.as_deref().unwrap_or_default()
    }
}

/// What a shadow needs to know about its shard.
#[derive(Clone, Copy)]
pub(crate) struct Rules {
    pub(crate) hasher: Hasher,
    pub(crate) level: Level,
    /// Whether the key belongs to another shard, which gets only the changed cells back.
    pub(crate) is_copy: bool,
}

/// Write access to the cells of a key.
pub(crate) struct Shadow<'a> {
    pub(super) cells: &'a mut Cells,
    pub(super) author: Author,
    pub(super) hasher: Hasher,
    encoding: Encoding,
    is_copy: bool,
    /// Whether writes leave traces, and the increments of fields have times.
    keeps_times: bool,
    /// Whether a site's time can go back.
    pub(super) has_eras: bool,
    /// Whether a cell with data was written or incremented.
    pub(super) has_written: bool,
    /// Whether the key has all writes of a site up to one of its revisions.
    pub(super) has_all_before: &'a dyn Fn(u16, u64) -> bool,
    /// No cell can be collected before this revision is stable. The shadow's item keeps it as its expiry.
    pub(super) due: u64,
    /// The number of changed cells, and the change in the number of tombstones.
    pub(super) work: usize,
    pub(super) tombstones: i64,
    /// Whether the changes come from a merge or from collection, so that WAITSITES ignores them.
    pub(crate) is_upkeep: bool,
}

impl<'a> Shadow<'a> {
    /// For cells that have nothing to collect.
    pub(crate) fn new(
        cells: &'a mut Cells,
        author: Author,
        rules: Rules,
        has_all_before: &'a dyn Fn(u16, u64) -> bool,
    ) -> Self {
        let Rules { hasher, level, is_copy } = rules;
        Self {
            cells,
            author,
            hasher,
            encoding: Encoding::at(level),
            is_copy,
            keeps_times: level >= level::LATE_WRITES,
            has_eras: level >= level::ERAS,
            has_written: false,
            has_all_before,
            due: NEVER,
            work: 0,
            tombstones: 0,
            is_upkeep: false,
        }
    }

    /// Changes the cell of a path. `change` gets a cell without shares if there is none.
    pub(crate) fn update(&mut self, kind: Kind, name: &[u8], change: impl FnOnce(&mut Cell)) {
        let found = self.cells.find(kind, name);
        let old = found.map(|(position, record)| (position, record.is_live()));
        let mut cell = found.map(|(_, record)| record.cell()).unwrap_or_default();
        change(&mut cell);
        self.cells.put(kind, name, &cell, old, self.encoding);
        self.work += 1;
        self.tombstones += i64::from(!cell.is_live()) - i64::from(old.is_some_and(|(_, was_live)| !was_live));
        if !cell.is_live() {
            self.due = self.due.min(cell.changed);
        }
    }

    /// Gives a field an empty tombstone if it has no cell. Collection finds the TTL of a field only through its
    /// tombstone.
    pub(crate) fn anchor_field(&mut self, name: &[u8]) {
        let revision = self.author.revision;
        if self.cells.find(Kind::Hash, name).is_none() {
            self.update(Kind::Hash, name, |cell| cell.cancel(revision));
        }
    }

    pub(super) fn write(&mut self, kind: Kind, name: &[u8], content: Content) {
        let author = self.author;
        self.update(kind, name, |cell| cell.write(kind, author, content));
        self.has_written |= kind < Kind::Expiry;
    }

    fn write_expiry(&mut self, kind: Kind, name: &[u8], at_ms: u64) {
        let author = self.author;
        match self.encoding {
            Encoding::Plain => self.write(kind, name, Content::Bytes(expiry_bytes(at_ms))),
            Encoding::Packed => self.update(kind, name, |cell| cell.renew_ttl(kind, author, at_ms)),
        }
    }

    /// Cancels this many cells, which are all that hold data, without changing each. Returns false if it has not.
    fn delete_in_bulk(&mut self, data: usize) -> bool {
        // A second generation could grow without a limit while a peer is away. The TTLs of fields must outlive their
        // data.
        let is_possible = data >= MANY_CELLS
            && self.encoding == Encoding::Packed
            && !self.is_copy
            && self.cells.deletion().is_none()
            && self.cells.positions(Kind::FieldExpiry).is_empty();
        if is_possible {
            let before = self.cells.tombstones().len();
            self.cells.delete_all(self.author.revision);
            self.work += 1;
            self.tombstones += (self.cells.tombstones().len() - before) as i64;
            self.due = self.due.min(self.author.revision);
        }
        is_possible
    }

    /// Cancels the live cells at these positions.
    pub(super) fn cancel(&mut self, positions: Range<usize>) {
        if !positions.is_empty() {
            self.work += positions.len();
            self.tombstones += positions.len() as i64;
            self.due = self.due.min(self.author.revision);
            self.cells.cancel(positions, self.author.revision, self.encoding);
        }
    }

    pub(super) fn remove(&mut self, kind: Kind, name: &[u8]) {
        if self.cells.find_live(kind, name).is_some() {
            let position = self.cells.rank(kind, name);
            self.cancel(position..position + 1);
        }
    }

    /// Records a command. `item` is the key after it. `may_be_unrecorded`: the key may have existed without cells.
    /// Returns the value of an incremented cell if that differs from the command's result.
    pub(crate) fn record(
        &mut self,
        item: Option<&Item>,
        touched: &Touched,
        may_be_unrecorded: bool,
    ) -> Option<Difference> {
        let is_new = self.cells.visible_kind().is_none();
        let is_whole = touched.is_whole() || is_new && may_be_unrecorded;
        let mut data = self.cells.rank(Kind::Expiry, &[]);
        if (is_whole || item.is_none()) && self.delete_in_bulk(data) {
            data = 0;
        }
        let Some((item, kind)) = item.and_then(|item| Some((item, kind_of(item.value())?))) else {
            // TTLs stay, for the writes that survive the removal.
            self.cancel(0..data);
            if !is_new && self.keeps_times {
                self.cancel_traces();
            }
            if mutant!(DeleteCancelsTtl) {
                self.remove(Kind::Expiry, &[]);
            }
            return None;
        };
        let value = item.value();
        // A string or a document overwrites its cells below.
        let kept = if is_whole && !kind.is_whole() { 0..0 } else { self.cells.positions(kind) };
        if is_whole || !mutant!(OtherTypesKept) {
            self.cancel(kept.end..data);
            self.cancel(0..kept.start);
        }
        let (author, at_ms) = (self.author, item.head().expire_at);
        if is_new && self.encoding == Encoding::Packed {
            self.update(Kind::Expiry, &[], |cell| cell.begin_ttl(author, at_ms));
        } else if is_new || touched.has_expiry {
            self.write_expiry(Kind::Expiry, &[], at_ms);
        }

        let mut difference = None;
        if is_whole {
            self.write_all(kind, value);
        } else if kind == Kind::Json {
            difference = self.record_document(&touched.touches);
        } else if let Some(stream) = Stream::from_ref(value) {
            self.record_stream(stream, &touched.touches);
        } else {
            difference = self.record_elements(kind, value, &touched.touches);
        }

        // A write with a TTL of its own needs no trace, because the longest TTL wins.
        let has_own_ttl = is_new || touched.has_expiry;
        if self.keeps_times && self.has_written && !has_own_ttl {
            self.update(Kind::Expiry, &[], |cell| cell.leave_trace(author));
        }
        difference
    }

    /// The writes of a removed key must not protect the data of other sites from a deadline.
    fn cancel_traces(&mut self) {
        let revision = self.author.revision;
        if self.cells.find_live(Kind::Expiry, &[]).is_some_and(|ttl| ttl.cell().has_traces()) {
            self.update(Kind::Expiry, &[], |cell| cell.cancel_traces(revision));
        }
    }

    fn record_elements(&mut self, kind: Kind, value: ValueRef<'_>, touches: &[Touch]) -> Option<Difference> {
        let mut difference = None;
        for touch in touches {
            match touch {
                Touch::Element(name) => self.write_element(kind, name, element(value, name, 0)),
                Touch::FieldExpiry(name) => match element(value, name, 0) {
                    Some((_, end)) => self.write_expiry(Kind::FieldExpiry, name, end),
                    None => self.remove(kind, name),
                },
                Touch::Increment(name, amount) => difference = self.increment(kind, name, *amount, value),
                Touch::Splice { index, removed, inserted } => {
                    self.cancel(*index..index + removed);
                    self.insert(*index, *inserted);
                }
                Touch::Replace(index) => {
                    let name = self.position_at(*index).expect("invariant: each element has a cell");
                    self.write(kind, &name, Content::Visible);
                }
                Touch::LastId | Touch::Entry(_) | Touch::Group(..) | Touch::Acks(..) | Touch::Document(_) => {}
            }
        }
        difference
    }

    /// Writes the cells of a large collection that has none yet. Returns false if it has not.
    fn write_in_bulk(&mut self, kind: Kind, value: ValueRef<'_>) -> bool {
        let is_empty = || self.cells.end() == self.cells.positions(Kind::Expiry).len();
        if self.encoding == Encoding::Plain || value.len() < MANY_CELLS || value.next_expiry() != NEVER || !is_empty() {
            return false;
        }

        let (author, mut elements) = (self.author, Vec::<(Vec<u8>, Content)>::with_capacity(value.len()));
        value.exchange().for_each_cell(&mut |name, content, _| {
            let last = elements.last().map(|(last, _)| &last[..]);
            elements.push((
                if kind == Kind::List { position::between(last, None, author) } else { name.to_vec() },
                content,
            ));
        });
        elements.sort_unstable_by(|one, other| one.0.cmp(&other.0));

        self.work += elements.len();
        let cells = elements.iter_mut().map(|(name, content)| {
            let mut cell = Cell::default();
            cell.write(kind, author, take(content));
            (&name[..], cell)
        });
        self.cells.prepend(kind, cells);
        self.has_written = true;
        true
    }

    fn write_all(&mut self, kind: Kind, value: ValueRef<'_>) {
        if let Some(stream) = Stream::from_ref(value) {
            return self.write_stream(stream);
        }
        match kind {
            _ if !kind.is_whole() && self.write_in_bulk(kind, value) => {}
            Kind::Json => self.write_document(),
            Kind::List => self.insert(0, value.len()),
            _ => value.exchange().for_each_cell(&mut |name, content, end| self.write_cell(kind, name, content, end)),
        }
    }

    fn write_element(&mut self, kind: Kind, name: &[u8], element: Option<(Cow<'_, [u8]>, u64)>) {
        let Some((bytes, end)) = element else { return self.remove(kind, name) };
        self.write_cell(kind, name, Content::of_visible(kind, &bytes), end);
    }

    fn write_cell(&mut self, kind: Kind, name: &[u8], content: Content, end: u64) {
        self.write(kind, name, content);
        if kind == Kind::Hash {
            self.set_field_expiry(name, end);
        }
    }

    /// Most fields have no TTL, and need no cell for that.
    fn set_field_expiry(&mut self, name: &[u8], end: u64) {
        match end {
            NEVER => self.remove(Kind::FieldExpiry, name),
            _ => self.write_expiry(Kind::FieldExpiry, name, end),
        }
    }

    fn increment(&mut self, kind: Kind, name: &[u8], amount: Option<i64>, value: ValueRef<'_>) -> Option<Difference> {
        let ((new, end), author) = (element(value, name, 0)?, self.author);
        let ttl =
            || self.cells.find_live(Kind::FieldExpiry, name).map(|record| record.cell().expiry(Kind::FieldExpiry));
        if kind == Kind::Hash && self.encoding == Encoding::Packed && ttl().is_some_and(|end| end <= author.now_ms) {
            // The command has replaced an expired field.
            self.remove(kind, name);
        }

        let needs_time = self.keeps_times && kind == Kind::Hash;
        let (mut was_live, mut sum) = (false, None);
        self.update(kind, name, |cell| {
            was_live = cell.is_live();
            let amount = match amount {
                Some(int) => Some((int, LongDouble::ZERO)),
                None => number_of(kind, &new).and_then(|new| Some((0, new.plus(-cell.number(kind)?)?))),
            };
            if !amount.is_some_and(|(int, float)| cell.add(author, int, float)) {
                cell.write(kind, author, Content::of_visible(kind, &new));
            } else if needs_time {
                cell.time_increment(author);
            }
            sum = cell.sum(kind);
        });
        self.has_written = true;

        if kind == Kind::Hash && !was_live {
            self.set_field_expiry(name, end);
        }
        let sum = sum.filter(|sum| sum[..] != new[..])?;
        Some(Difference { name: name.to_vec(), value: Some(sum), end, index: 0, exists: true })
    }

    /// The name of the list element at an index.
    fn position_at(&self, index: usize) -> Option<Vec<u8>> {
        let record = self.cells.records().get(index)?;
        (record.is_live() && record.kind() == Kind::List).then(|| record.name.to_vec())
    }

    /// Creates the cells of `count` list elements from an index on.
    fn insert(&mut self, index: usize, count: usize) {
        let mut before = index.checked_sub(1).and_then(|index| self.position_at(index));
        let after = self.position_at(index);
        for _ in 0..count {
            let name = position::between(before.as_deref(), after.as_deref(), self.author);
            self.write(Kind::List, &name, Content::Visible);
            before = Some(name);
        }
    }

    /// The revision of the key's TTL cell, if that is live and the only cell.
    pub(super) fn lone_expiry(&self) -> Option<u64> {
        let records = self.cells.records();
        let only = records.get(0).filter(|first| records.len() == 1 && first.is_live())?;
        (only.kind() == Kind::Expiry).then(|| only.changed())
    }

    /// Drops the tombstones that all peers have, and cancels stable TTLs whose data has no cell left.
    pub(super) fn collect(&mut self, stable: u64) {
        (self.due, self.is_upkeep) = (NEVER, true);
        match self.cells.deletion() {
            Some(deletion) if deletion.revision <= stable => {
                self.tombstones -= self.cells.remove_deleted(deletion) as i64
            }
            // All other tombstones are newer.
            Some(deletion) => return self.due = deletion.revision,
            None => {}
        }

        let (mut tombstones, mut orphans, mut anchors) = (self.cells.tombstones(), Vec::new(), BTreeSet::new());
        let has_field_ttls = !self.cells.positions(Kind::FieldExpiry).is_empty();
        let mut left = if self.encoding == Encoding::Packed { COLLECTED_CELLS } else { usize::MAX };
        for (position, record) in tombstones.clone().zip(self.cells.records().range(tombstones.clone())) {
            if left == 0 {
                (tombstones.end, self.due) = (position, stable);
                break;
            }

            let mut due = record.changed();
            if has_field_ttls
                && record.kind() == Kind::Hash
                && let Some(expiry) = self.cells.find_live(Kind::FieldExpiry, &record.name)
            {
                due = due.max(expiry.changed());
                if due <= stable {
                    orphans.push(record.name.to_vec())
                } else {
                    _ = anchors.insert(record.name.to_vec())
                }
            }
            if due > stable {
                self.due = self.due.min(due);
            } else {
                left -= 1;
            }
        }

        let dropped = self.cells.remove_where(tombstones, |record| {
            record.changed() <= stable && !(record.kind() == Kind::Hash && anchors.contains(&record.name[..]))
        });
        self.tombstones -= dropped as i64;
        // These are ordinary removals, because a peer may have combined the TTL with a write that is on its way.
        orphans.iter().for_each(|name| self.remove(Kind::FieldExpiry, name));
        if self.lone_expiry().is_some_and(|changed| changed <= stable || mutant!(UnstableTtlCancelled)) {
            self.cancel(0..1);
            if mutant!(LiveTtlDropped) {
                self.tombstones -= self.cells.remove_where(0..1, |_| true) as i64;
            }
        }
    }
}
