//! All search indexes of a replica, and how they follow its changes.
//!
//! Invariant: after [`Indexes::apply`], each index without a rescan equals the view of those changes. The other methods
//! that change an index keep that true.
//!
//! A query reads a [`SharedIndex`], which never changes. A method that changes a shared index first copies it, so the
//! caller should have waited for those queries, or have found the memory for [`Indexes::unshare`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use quorate_keyspace::eviction::Policy;
use quorate_keyspace::schema::Definition;
use quorate_keyspace::{Buckets, CmdError, IndexChanges, View};
use xxhash_rust::xxh3::xxh3_64;

use crate::answer::Answer;
use crate::budget::Budget;
use crate::index::documents::DocumentCount;
use crate::index::field::FieldIndex;
use crate::index::rescan::Rescan;
use crate::index::status::{IndexStatus, Memory};
use crate::index::{Index, Update};
use crate::request::Request;
use crate::shard_query;
use crate::vector::VectorIndex;

/// The number of keys that a rescan reads at once, and their work in about tenths of a microsecond.
const PAGE_KEYS: usize = 64;
const PAGE_WORK: usize = 64;
/// The work of comparing a document with an index.
const COMPARISON_WORK: usize = 2;
/// The units of work in a millisecond: of a rescan, and of a graph.
const RESCAN_WORK_PER_MS: usize = 10_000;
const GRAPH_WORK_PER_MS: usize = 20_000;

/// The first bytes of saved graphs. Any other bytes are ignored, so a new format only needs another number.
const GRAPHS_HEADER: &[u8] = b"quorate graphs 1\n";

/// How soon an index frees the memory of removed documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compaction {
    /// Once they take about a third of its memory.
    Lazy,
    /// Once they take about a sixteenth. It costs more time, and is for a member that lacks memory.
    Eager,
}

/// One index, as it was when it was [shared](Indexes::share).
#[doc(hidden)]
#[derive(Clone)]
pub struct SharedIndex(Arc<Index>);

impl SharedIndex {
    /// Whether it has no rescan.
    pub fn is_complete(&self) -> bool {
        self.0.rescan.is_none()
    }

    /// Like [`Indexes::answer`].
    ///
    /// # Errors
    /// The reply, if the request is invalid or exceeds its budget.
    pub fn answer(&self, view: &View, request: &Request, budget: &Budget<'_>) -> Result<Answer, CmdError> {
        shard_query::answer(&self.0, view, request, budget)
    }
}

/// Work that changes indexes.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub enum IndexWork<'a> {
    /// [`Indexes::apply`].
    Apply(&'a IndexChanges),
    /// [`Indexes::rescan`].
    Rescan,
    /// [`Indexes::work_on_graphs`].
    Graphs,
    /// [`Indexes::load_graphs`] or [`Indexes::save_graphs`].
    GraphFile,
}

impl IndexWork<'_> {
    fn may_change(self, index: &Index) -> bool {
        let vector_fields = || index.fields.iter().filter_map(FieldIndex::vectors);
        match self {
            Self::Apply(changes) => is_changed_by(index, changes),
            Self::Rescan => index.rescan.is_some(),
            Self::Graphs => vector_fields().any(|vectors| is_graph_due(vectors, index.rescan)),
            Self::GraphFile => index.rescan.is_none() && vector_fields().next().is_some(),
        }
    }
}

/// The indexes of a replica.
#[derive(Default)]
pub struct Indexes {
    by_name: BTreeMap<Vec<u8>, Arc<Index>>,
    /// Whether it has adopted the definitions of any view.
    is_defined: bool,
    /// The buckets that the shard owns.
    owned: Buckets,
}

impl Indexes {
    /// Follows some changes. If the definitions have changed, it returns the prefixes of all indexes. The caller must
    /// then have the keyspace watch those, and apply its next changes, before it continues a rescan.
    ///
    /// Before each document, `may_grow` gets the bytes by which this call has grown the indexes. A document that it
    /// refuses is left to a rescan.
    pub fn apply(&mut self, changes: &IndexChanges, may_grow: impl Fn(u64) -> bool) -> Option<Vec<Vec<u8>>> {
        let view = &changes.view;
        self.owned = view.layout().buckets;
        let has_new_definitions = changes.has_new_definitions || !self.is_defined;
        if has_new_definitions {
            self.define(view);
        }

        let mut grown = 0;
        for index in self.changed_by(IndexWork::Apply(changes)) {
            if changes.is_replaced {
                index.begin_rebuild();
            } else if changes.stale_buckets != 0 {
                index.begin_rescan(changes.stale_buckets);
            }

            let bytes = |index: &Index| index.memory().total() + index.spare_bytes();
            let before = bytes(index);
            let growth = |index: &Index| bytes(index).saturating_sub(before);
            index.follow(view, changes.keys(), &|index| may_grow(grown + growth(index)));
            grown += growth(index);
        }

        let prefixes = || self.by_name.values().flat_map(|index| index.definition.prefixes.clone()).collect();
        has_new_definitions.then(prefixes)
    }

    /// The indexes that some work may change. The others may stay shared.
    fn changed_by(&mut self, work: IndexWork<'_>) -> impl Iterator<Item = &mut Index> {
        self.by_name.values_mut().filter(move |index| work.may_change(index)).map(Arc::make_mut)
    }

    fn define(&mut self, view: &View) {
        let mut former = std::mem::take(&mut self.by_name);
        for (name, encoded) in view.definitions() {
            let decoded = || Some((Definition::decode(&encoded)?, Bytes::copy_from_slice(&encoded)));
            let index = match former.remove(name) {
                Some(index) if index.encoded == *encoded => Some(index),
                Some(mut index) => decoded().map(|(definition, encoded)| {
                    Arc::make_mut(&mut index).redefine(definition, encoded);
                    index
                }),
                None => decoded().map(|(definition, encoded)| Arc::new(Index::new(definition, encoded))),
            };
            self.by_name.extend(index.map(|index| (name.to_vec(), index)));
        }
        self.is_defined = true;
    }

    /// Whether there is no index.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Whether it equals this view, provided that the keyspace has reported no change since the last
    /// [`Indexes::apply`].
    pub fn is_current_at(&self, view: &View) -> bool {
        self.is_defined && self.next_expiry_ms().is_none_or(|expiry_ms| expiry_ms > view.now_ms())
    }

    /// When the next indexed document or field expires.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.by_name.values().filter_map(|index| index.next_expiry_ms()).min()
    }

    /// Whether an index is incomplete.
    pub fn needs_rescan(&self) -> bool {
        self.by_name.values().any(|index| index.rescan.is_some())
    }

    /// Continues a rescan for about this long. `view` must be that of the last changes.
    pub fn rescan(&mut self, view: &View, duration_ms: usize) {
        // All pruning comes first, and then the rescan with the least left to do. After a restart all are alike, and
        // share one look at each key.
        let rescans = self.by_name.values().filter_map(|index| index.rescan);
        let Some(start) = rescans.min_by_key(|rescan| (rescan.pass(), rescan.buckets.count_ones())) else { return };
        let is_sharing = |index: &&mut Index| index.rescan == Some(start);

        let mut updates: Vec<Update<'_>> =
            self.changed_by(IndexWork::Rescan).filter(is_sharing).map(|index| index.update(view)).collect();
        let end = scan(view, start, &mut updates, duration_ms * RESCAN_WORK_PER_MS);

        for index in self.changed_by(IndexWork::Rescan).filter(is_sharing) {
            index.continue_rescan(end);
        }
    }

    /// Frees the memory of removed documents, if that is due. It leaves shared indexes to a later call.
    pub fn compact(&mut self, compaction: Compaction) {
        let parts = match compaction {
            Compaction::Lazy => 3,
            Compaction::Eager => 16,
        };
        self.by_name.values_mut().filter_map(Arc::get_mut).for_each(|index| index.compact(parts));
    }

    /// The memory that only saves time, which is mostly the positions of words. It is not part of [`Indexes::memory`].
    #[doc(hidden)]
    pub fn spare_bytes(&self) -> u64 {
        self.by_name.values().map(|index| index.spare_bytes()).sum()
    }

    /// The estimated memory of the positions of all words, whether or not they are stored.
    #[doc(hidden)]
    pub fn bytes_for_positions(&self) -> u64 {
        self.by_name.values().map(|index| index.bytes_for_positions()).sum()
    }

    /// Whether any positions of words are stored.
    #[doc(hidden)]
    pub fn has_positions(&self) -> bool {
        self.by_name.values().any(|index| index.has_any_positions())
    }

    /// Frees the positions of words, which makes phrases slower. It leaves shared indexes to a later call.
    #[doc(hidden)]
    pub fn give_up_positions(&mut self) {
        self.by_name.values_mut().filter_map(Arc::get_mut).for_each(Index::give_up_positions);
    }

    /// Stores missing positions of one index for about this long. `view` must be that of the last changes. It leaves
    /// shared indexes to a later call.
    #[doc(hidden)]
    pub fn restore_positions(&mut self, view: &View, duration_ms: usize) {
        let mut unshared = self.by_name.values_mut().filter_map(Arc::get_mut);
        if let Some(index) = unshared.find(|index| index.can_restore_positions()) {
            index.restore_positions(view, duration_ms * RESCAN_WORK_PER_MS);
        }
    }

    /// Whether [`Indexes::restore_positions`] has work.
    #[doc(hidden)]
    pub fn can_restore_positions(&self) -> bool {
        self.by_name.values().any(|index| index.can_restore_positions())
    }

    /// The vector fields of the complete indexes, each with its index and its position in the schema.
    fn vector_fields(&self) -> impl Iterator<Item = (&Index, usize, &VectorIndex)> {
        self.by_name.values().filter(|index| index.rescan.is_none()).flat_map(|index| {
            index.fields.iter().enumerate().filter_map(move |(at, field)| Some((&**index, at, field.vectors()?)))
        })
    }

    fn vector_fields_mut(&mut self) -> impl Iterator<Item = &mut VectorIndex> {
        self.changed_by(IndexWork::GraphFile).flat_map(|index| &mut index.fields).filter_map(FieldIndex::vectors_mut)
    }

    /// Whether a graph has nodes to link or to remove.
    pub fn has_graph_work(&self) -> bool {
        self.by_name.values().any(|index| IndexWork::Graphs.may_change(index))
    }

    /// Works on the graphs for about this long.
    pub fn work_on_graphs(&mut self, duration_ms: usize) {
        let mut busy: Vec<&mut VectorIndex> = Vec::new();
        for Index { fields, rescan, .. } in self.changed_by(IndexWork::Graphs) {
            let vector_fields = fields.iter_mut().filter_map(FieldIndex::vectors_mut);
            busy.extend(vector_fields.filter(|vectors| is_graph_due(vectors, *rescan)));
        }

        let share = (duration_ms * GRAPH_WORK_PER_MS).div_ceil(busy.len().max(1));
        busy.iter_mut().for_each(|vectors| vectors.work_on_graph(share));
    }

    /// Whether [`Indexes::load_graphs`] could spare much work.
    pub fn could_load_graphs(&self) -> bool {
        self.vector_fields().any(|(_, _, vectors)| vectors.could_load_graph())
    }

    /// Whether any graph is large enough to be saved.
    pub fn has_large_graphs(&self) -> bool {
        self.vector_fields().any(|(_, _, vectors)| vectors.savable_nodes() > 0)
    }

    /// Whether the graphs have changed so much that they should be saved. They should not while an index is incomplete,
    /// because the saved ones may have its graph.
    pub fn should_save_graphs(&self) -> bool {
        !self.needs_rescan() && self.vector_fields().any(|(_, _, vectors)| vectors.has_much_unsaved())
    }

    /// Encodes the large graphs, and counts them as saved.
    pub fn save_graphs(&mut self) -> Vec<u8> {
        let mut out = GRAPHS_HEADER.to_vec();
        for (index, at, vectors) in self.vector_fields().filter(|(_, _, vectors)| vectors.savable_nodes() > 0) {
            out.put_u64_le(graph_id(&index.definition, at));
            let length_at = out.len();
            out.put_u64_le(0);
            vectors.save_graph(&mut out);

            let length = (out.len() - length_at - size_of::<u64>()) as u64;
            out[length_at..][..size_of::<u64>()].copy_from_slice(&length.to_le_bytes());
        }
        out.put_u64_le(xxh3_64(&out));

        self.vector_fields_mut().for_each(VectorIndex::note_saved);
        out
    }

    /// Takes the graphs that are still empty from the result of [`Indexes::save_graphs`]. Damaged or outdated bytes are
    /// ignored.
    pub fn load_graphs(&mut self, bytes: &[u8]) {
        let saved = saved_graphs(bytes).unwrap_or_default();
        for index in self.changed_by(IndexWork::GraphFile) {
            for (at, field) in index.fields.iter_mut().enumerate() {
                if let Some(vectors) = field.vectors_mut()
                    && let Some(graph) = saved.get(&graph_id(&index.definition, at))
                {
                    vectors.load_graph(graph);
                }
            }
        }
    }

    /// The memory of all indexes.
    pub fn memory(&self) -> Memory {
        let add =
            |sum: Memory, index: Memory| Memory { used: sum.used + index.used, wasted: sum.wasted + index.wasted };
        self.by_name.values().map(|index| index.memory()).fold(Memory::default(), add)
    }

    /// The least number of distinct documents that the indexes hold. One document can be in several of them.
    pub fn document_count(&self) -> DocumentCount {
        let larger = |most: DocumentCount, index: DocumentCount| DocumentCount {
            all: most.all.max(index.all),
            with_ttl: most.with_ttl.max(index.with_ttl),
        };
        self.by_name.values().map(|index| index.documents.count()).fold(DocumentCount::default(), larger)
    }

    /// For each random number, the key of a document that the policy may evict. It returns none if there is no such
    /// document.
    pub fn draw_documents(&self, policy: Policy, numbers: &[u64]) -> Vec<Arc<[u8]>> {
        // The sets of all indexes form one sequence of documents. Each set comes with the position of its first one.
        let mut sets = Vec::new();
        let mut total = 0;
        for documents in self.by_name.values().map(|index| &index.documents) {
            for set in documents.evictable(policy).into_iter().filter(|set| !set.is_empty()) {
                sets.push((total, set, documents));
                total += set.len();
            }
        }

        let draw = |number: &u64| {
            let position = number.checked_rem(total)?;
            let (start, set, documents) = sets[sets.partition_point(|(start, ..)| *start <= position) - 1];
            Some(documents.entry(set.select((position - start) as u32)?).key.clone())
        };
        numbers.iter().filter_map(draw).collect()
    }

    /// The figures of each index, in the order of their names.
    pub fn status(&self) -> Vec<IndexStatus> {
        self.by_name.values().map(|index| index.status(self.owned)).collect()
    }

    /// If the request has to wait for a rescan: how much of its index is complete, from 0 to 1.
    pub fn progress_before(&self, view: &View, request: &Request) -> Option<f64> {
        let index = self.by_name.get(&*view.index_name(request.index())?)?;
        (index.rescan.is_some() && request.needs_complete_index()).then(|| index.status(self.owned).progress())
    }

    /// Runs a request on this shard. The indexes must equal `view`, and [`Indexes::progress_before`] must have returned
    /// `None`.
    ///
    /// # Errors
    /// The reply, if the request is invalid or exceeds its budget.
    pub fn answer(&self, view: &View, request: &Request, budget: &Budget<'_>) -> Result<Answer, CmdError> {
        let index = view.index_name(request.index()).and_then(|name| self.by_name.get(&*name));
        shard_query::answer(index.ok_or_else(|| request.unknown_index())?, view, request, budget)
    }
}

/// Sharing indexes with queries.
#[doc(hidden)]
impl Indexes {
    /// The index with this name, for a query that runs while these indexes change.
    pub fn share(&self, name: &[u8]) -> Option<SharedIndex> {
        self.by_name.get(name).cloned().map(SharedIndex)
    }

    /// The name and the memory of each shared index that some work would change or drop.
    pub fn shared_in_way_of(&self, work: IndexWork<'_>) -> Vec<(Vec<u8>, u64)> {
        let is_redefined = |index: &Index| matches!(work, IndexWork::Apply(changes) if is_redefined_by(index, changes));
        let shared = self.by_name.iter().filter(|(_, index)| Arc::strong_count(index) > 1);
        let in_way = shared.filter(|(_, index)| work.may_change(index) || is_redefined(index));
        in_way.map(|(name, index)| (name.clone(), index.memory().total() + index.spare_bytes())).collect()
    }

    /// Whether a [`SharedIndex`] refers to the present version of an index.
    pub fn is_shared(&self, name: &[u8]) -> bool {
        self.by_name.get(name).is_some_and(|index| Arc::strong_count(index) > 1)
    }

    /// Leaves a shared index to its queries, and continues with a copy.
    pub fn unshare(&mut self, name: &[u8]) {
        if let Some(index) = self.by_name.get_mut(name) {
            Arc::make_mut(index);
        }
    }
}

/// Whether some changes drop an index, or give it another definition.
fn is_redefined_by(index: &Index, changes: &IndexChanges) -> bool {
    let is_kept = || {
        let definitions = changes.view.definitions();
        definitions.iter().any(|(name, encoded)| *name == index.definition.name && index.encoded == **encoded)
    };
    changes.has_new_definitions && !is_kept()
}

/// Whether some changes concern the documents of an index.
fn is_changed_by(index: &Index, changes: &IndexChanges) -> bool {
    let needs_rescan = changes.is_replaced || changes.stale_buckets != 0;
    let has_expired = index.next_expiry_ms().is_some_and(|expiry_ms| expiry_ms <= changes.view.now_ms());
    needs_rescan || has_expired || changes.keys().any(|key| index.definition.covers(key))
}

/// During a rescan, a graph links no nodes, because a saved graph may have them. But it frees those that the rescan has
/// removed.
fn is_graph_due(vectors: &VectorIndex, rescan: Option<Rescan>) -> bool {
    vectors.has_sweep_work() || rescan.is_none() && vectors.unlinked_count() > 0
}

/// Scans from `position` on until this much work is done or its pass ends, and returns the next position.
fn scan(view: &View, mut position: Rescan, updates: &mut [Update<'_>], most_work: usize) -> Rescan {
    let mut work = 0;
    let pass = position.pass();
    while let Some(bucket) = position.bucket().filter(|_| position.pass() == pass && work < most_work) {
        let mut indexing_work = 0;
        let mut is_page_complete = true;
        let next = view.scan_documents(bucket, position.cursor, PAGE_KEYS, |document| {
            for update in updates.iter_mut() {
                is_page_complete &= indexing_work < most_work;
                if is_page_complete {
                    indexing_work += update.found(&document, pass);
                }
            }
            work += COMPARISON_WORK * updates.len();
        });

        // Large documents have used up the work. The next call reads this page again, and finds those unchanged.
        if !is_page_complete {
            break;
        }
        position.advance(next);
        work += PAGE_WORK + indexing_work;
    }
    position
}

/// Identifies the graph of a field among saved ones. Other attributes give another graph.
fn graph_id(definition: &Definition, field: usize) -> u64 {
    let field = &definition.fields[field];
    xxh3_64(format!("{:?} {:?} {:?}", definition.name, field.name, field.kind).as_bytes())
}

/// The saved graphs by their ids. `None` if the bytes are damaged.
fn saved_graphs(bytes: &[u8]) -> Option<BTreeMap<u64, &[u8]>> {
    let (content, checksum) = bytes.split_last_chunk()?;
    let mut rest = content.strip_prefix(GRAPHS_HEADER).filter(|_| xxh3_64(content) == u64::from_le_bytes(*checksum))?;

    let mut graphs = BTreeMap::new();
    while !rest.is_empty() {
        let id = rest.try_get_u64_le().ok()?;
        let length = usize::try_from(rest.try_get_u64_le().ok()?).ok()?;
        graphs.insert(id, rest.split_off(..length)?);
    }
    Some(graphs)
}
