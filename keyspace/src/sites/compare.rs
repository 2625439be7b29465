//! The queries with which sites compare their keys: a scan lists *ranges* of cells, and each site computes their
//! digests.
//!
//! A range ([`Segment`]) covers adjacent cells of one key. Cells have the same order at all sites, so a key of any size
//! takes bounded steps.

use xxhash_rust::xxh3::xxh3_64;

use super::check::check_cells;
use crate::base::buckets::{BUCKET_SLOTS, bucket_of};
use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::flash::store::WINDOW;
use crate::item::Item;
use crate::state::sites::peers::BUCKETS;
use crate::state::sites::shadow::complete_cell;
use crate::state::sites::shadows::cells_of;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::cells::{Cells, Share, put_shares};

/// The weight of the ranges after which a scan ends, and of those in one query for digests.
pub const BATCH_WEIGHT: u64 = 8 << 20;
/// The weights of a range, of each byte of its key and paths, and of each cell. A byte of a value weighs 1.
const RANGE_WEIGHT: u64 = 512;
const NAME_WEIGHT: u64 = 8;
const CELL_WEIGHT: u64 = 128;
/// A scan puts at most this many cells into a range. A digest covers more, because the range may have grown.
const RANGE_CELLS: usize = 256;
const DIGEST_CELLS: usize = 4 * RANGE_CELLS;
/// The path after all live cells.
const END: &[u8] = &[0x80];

/// Where a scan continues. It stays valid while the site reshards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The database. A scan visits all databases of a bucket before the next bucket.
    pub db: u16,
    /// A cursor as for SCAN.
    pub cursor: u64,
}

impl Position {
    /// The slot whose shard continues the scan.
    pub fn slot(self) -> u16 {
        (self.cursor >> 32).min(BUCKETS as u64 * u64::from(BUCKET_SLOTS) - 1) as u16
    }
}

/// The live cells of a key between two paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The database of the key.
    pub db: u16,
    /// The key.
    pub key: Vec<u8>,
    /// The work for its digest; see [`BATCH_WEIGHT`].
    pub weight: u64,
    /// Each is a kind and a name. The second is not included.
    paths: [Vec<u8>; 2],
}

impl Segment {
    /// Whether it begins its key.
    pub fn is_first(&self) -> bool {
        self.paths[0].is_empty()
    }

    /// A range of the same key without cells. Its digest only shows whether the key exists.
    #[must_use]
    pub fn emptied(&self) -> Self {
        Self { key: self.key.clone(), paths: Default::default(), ..*self }
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_numbers(out, [self.db.into(), self.weight]);
        [&self.key].into_iter().chain(&self.paths).for_each(|bytes| wire::put_bytes(out, bytes));
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let (db, weight, key) = (reader.u16()?, reader.u64()?, reader.bytes()?.to_vec());
        Ok(Self { db, key, weight, paths: [reader.bytes()?.to_vec(), reader.bytes()?.to_vec()] })
    }
}

/// A range at one site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// The revision of the key's shard.
    pub revision: u64,
    /// The key has all changes of the other site up to this revision of that site.
    pub received: u64,
    /// Whether the key exists.
    pub exists: bool,
    /// Whether the visible key differs from its own cells. Then there are no hashes.
    pub is_damaged: bool,
    /// Whether the range has more cells than the hashes cover.
    pub is_partial: bool,
    /// The hashes of the cells in ascending order, or their sum. A hash includes revisions, so it never returns after a
    /// write.
    pub hashes: Vec<u64>,
}

/// A question to a site. It changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Lists the ranges of the next keys.
    Scan(Position),
    /// Computes a digest of each range.
    Digests {
        /// The other site of the comparison.
        peer: u16,
        /// Whether to return all hashes, and not their sum.
        in_detail: bool,
        /// Ranges of any site.
        segments: Vec<Segment>,
    },
}

/// The answer to a [`Query`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// Where a scan continues, unless it is complete.
    pub next: Option<Position>,
    /// What a scan has found.
    pub segments: Vec<Segment>,
    /// The digests, in the order of the query.
    pub digests: Vec<Digest>,
}

fn put_numbers<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N]) {
    numbers.into_iter().for_each(|number| wire::put_u64(out, number));
}

impl Query {
    /// Its bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Scan(at) => put_numbers(&mut out, [0, at.db.into(), at.cursor]),
            Self::Digests { peer, in_detail, segments } => {
                put_numbers(&mut out, [1 + u64::from(*in_detail), (*peer).into()]);
                segments.iter().for_each(|segment| segment.put(&mut out));
            }
        }
        out
    }

    /// Decodes a query.
    ///
    /// # Errors
    /// If the bytes are not the output of [`Query::encode`], or have more ranges than a batch.
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("query of a site", bytes);
        let query = match reader.u8()? {
            0 => Self::Scan(Position { db: reader.u16()?, cursor: reader.u64()? }),
            kind @ (1 | 2) => {
                let (peer, mut segments) = (reader.u16()?, Vec::new());
                while reader.left() > 0 && segments.len() as u64 <= BATCH_WEIGHT / RANGE_WEIGHT {
                    segments.push(Segment::read(&mut reader)?);
                }
                Self::Digests { peer, in_detail: kind == 2, segments }
            }
            _ => return Err(reader.corrupt("unknown kind")),
        };
        reader.end().map(|()| query)
    }
}

impl Answer {
    /// Its bytes.
    pub fn encode(&self) -> Vec<u8> {
        let (mut out, next) = (Vec::new(), self.next.unwrap_or_default());
        put_numbers(&mut out, [self.next.is_some().into(), next.db.into(), next.cursor, self.segments.len() as u64]);
        self.segments.iter().for_each(|segment| segment.put(&mut out));
        for digest in &self.digests {
            out.push(u8::from(digest.exists) | u8::from(digest.is_damaged) << 1 | u8::from(digest.is_partial) << 2);
            put_numbers(&mut out, [digest.revision, digest.received, digest.hashes.len() as u64]);
            out.extend(digest.hashes.iter().flat_map(|hash| hash.to_le_bytes()));
        }
        out
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// If the bytes are not the output of [`Answer::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("answer of a site", bytes);
        let (has_next, next) = (reader.u8()? != 0, Position { db: reader.u16()?, cursor: reader.u64()? });
        let segments = (0..reader.count(5)?).map(|_| Segment::read(&mut reader)).collect::<Result<_, _>>()?;
        let digests = reader.rest(|reader| {
            let (flags, revision, received) = (reader.u8()?, reader.u64()?, reader.u64()?);
            let [exists, is_damaged, is_partial] = [1, 2, 4].map(|flag| flags & flag != 0);
            let hashes = (0..reader.count(8)?).map(|_| reader.u64_le()).collect::<Result<_, _>>()?;
            Ok(Digest { revision, received, exists, is_damaged, is_partial, hashes })
        })?;
        Ok(Self { next: has_next.then_some(next), segments, digests })
    }
}

impl View {
    /// Answers a query. It may wait for flash. `None` if another shard owns one of its slots.
    pub fn compare(&self, query: &Query) -> Option<Answer> {
        let owns = |slot: u16| self.layout.buckets & bucket_of(slot) != 0;
        let mut answer = Answer::default();
        match query {
            Query::Scan(from) if owns(from.slot()) => {
                let mut weight = 0;
                answer.next = Some(*from);
                while let Some(at) = answer.next.filter(|at| owns(at.slot()) && weight < BATCH_WEIGHT) {
                    answer.next = self.scan_ranges(at, |segment| {
                        weight += segment.weight;
                        answer.segments.push(segment);
                    });
                }
            }
            Query::Digests { peer, in_detail, segments } if segments.iter().all(|of| owns(self.slot_of(&of.key))) => {
                let keys = Vec::from_iter(segments.chunk_by(|one, next| (one.db, &one.key) == (next.db, &next.key)));
                for batch in keys.chunks(WINDOW) {
                    let db_of = |segment: &Segment| segment.db.min(self.databases() - 1);
                    let items = self.visible_items(batch.iter().map(|key| (db_of(&key[0]), &key[0].key[..])));
                    for (key, item) in batch.iter().zip(items) {
                        let item = item.as_ref().filter(|_| key[0].db < self.databases());
                        answer.digests.extend(key.iter().map(|of| self.digest_range(of, item, *peer, *in_detail)));
                    }
                }
            }
            _ => return None,
        }
        Some(answer)
    }

    /// Lists the ranges of a few keys in one bucket. Returns the next position.
    fn scan_ranges(&self, at: Position, mut each: impl FnMut(Segment)) -> Option<Position> {
        let first = at.slot() / BUCKET_SLOTS * BUCKET_SLOTS;
        let [start, end] = [first, first + BUCKET_SLOTS].map(|slot| u64::from(slot) << 32);
        let keys = self.dbs.get(usize::from(at.db))?;
        let event_rules = self.stored_event_rules();
        let cursor = keys.scan_before((first + BUCKET_SLOTS).into(), at.cursor.min(end - 1), WINDOW, |item| {
            // An event stream stays within its site.
            if event_rules.of_stream(at.db, item.key()).is_some() {
                return;
            }
            let cells = cells_of(self.shadow(at.db, self.place(item.key())));
            let live = cells.tombstones().start.max(1);
            let cell_weight = CELL_WEIGHT + item.dense_bytes() / live as u64;
            let step = ((BATCH_WEIGHT / cell_weight) as usize).clamp(1, RANGE_CELLS);
            let path = |index: usize| match cells.records().get(index).filter(|_| index < live) {
                _ if index == 0 => Vec::new(),
                Some(record) => [&[record.kind() as u8], &record.name[..]].concat(),
                None => END.to_vec(),
            };
            for index in (0..live).step_by(step) {
                let (key, paths) = (item.key().to_vec(), [path(index), path(index + step)]);
                let names = NAME_WEIGHT * (key.len() + paths[0].len() + paths[1].len()) as u64;
                let weight = RANGE_WEIGHT + names + cell_weight * step.min(live - index) as u64;
                each(Segment { db: at.db, key, weight, paths });
            }
        });
        if (start + 1..end).contains(&cursor) {
            Some(Position { cursor, ..at })
        } else if at.db + 1 < self.databases() {
            Some(Position { db: at.db + 1, cursor: start })
        } else {
            (cursor > 0).then_some(Position { db: 0, cursor })
        }
    }

    fn digest_range(&self, segment: &Segment, item: Option<&Item>, peer: u16, in_detail: bool) -> Digest {
        let place = self.place(&segment.key);
        let cells = cells_of(self.shadow(segment.db, place));
        let [start, end] = segment.paths.each_ref().map(|path| cells.rank_of_path(END.min(path)));
        let positions = start..end.clamp(start, start + DIGEST_CELLS);
        let (is_damaged, is_partial) = (check_cells(item, &cells, positions.clone()).is_err(), positions.end < end);
        let mut hashes = if is_damaged { Vec::new() } else { hash_cells(item, &cells, positions) };
        if in_detail {
            hashes.sort_unstable();
        } else {
            hashes = vec![hashes.into_iter().fold(0, u64::wrapping_add)];
        }
        let cursors = self.sites().and_then(|sites| sites.cursors(peer));
        let received = cursors.map_or(0, |cursors| cursors[usize::from(place.slot / BUCKET_SLOTS)].revision);
        Digest { revision: self.revision, received, exists: item.is_some(), is_damaged, is_partial, hashes }
    }
}

/// Hashes only what is live, because sites collect the rest at different times. Each write and each site's increments
/// have their own hash, because a later increment would hide a difference in the others without repairing it.
fn hash_cells(item: Option<&Item>, cells: &Cells, positions: std::ops::Range<usize>) -> Vec<u64> {
    let (mut bytes, mut hashes) = (Vec::new(), Vec::with_capacity(positions.len()));
    for record in cells.records().range(positions) {
        let (cell, _) = complete_cell(cells, item, record.kind(), &record.name);
        // Older sites lack these times.
        for part in cell.without_times(record.kind()).shares.into_iter().flat_map(Share::live_parts) {
            bytes.clear();
            bytes.push(record.kind() as u8);
            wire::put_bytes(&mut bytes, &record.name);
            put_shares(&[part], &mut bytes);
            hashes.push(xxh3_64(&bytes));
        }
    }
    hashes
}
