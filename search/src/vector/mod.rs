//! The index of a vector field.
//!
//! Each vector is a *node*, which belongs to one document. Adding or removing one is quick, and leaves the costly work
//! on the graph to [`VectorIndex::work_on_graph`]. So a node is in one of these states:
//!
//! | state | a query |
//! |---|---|
//! | *unlinked*: it is not in the graph yet, or the field has no graph | compares it directly |
//! | *linked* | finds it through the graph |
//! | *dead*: its document is gone, but links still lead to it | passes through it |
//! | *free*: its number can be used again | ignores it |

mod cache;
mod distance;
pub(crate) mod elements;
mod graph;
mod nearest;
mod store;

use quorate_keyspace::schema::VectorSpec;
use roaring::RoaringBitmap;

use self::graph::{Graph, Visited};
pub(crate) use self::store::Neighbor;
use self::store::Store;
use crate::growth;
use crate::renumbering::{NONE, Renumbering};

/// The graph gets rid of its dead nodes once they are one of this many parts of it.
const DEAD_PARTS: u64 = 4;

/// The removal of dead nodes from the graph. It visits every other node, and replaces its links to them.
#[derive(Clone)]
struct Sweep {
    doomed: RoaringBitmap,
    /// The nodes that it has yet to visit.
    pending: RoaringBitmap,
}

#[derive(Clone)]
pub(crate) struct VectorIndex {
    spec: VectorSpec,
    store: Store,
    /// For each node: its document, or [`NONE`].
    owners: Vec<u32>,
    /// For each document: its first node. For each node: the next one of its document. [`NONE`] ends the list.
    first_nodes: Vec<u32>,
    next_nodes: Vec<u32>,
    unlinked: RoaringBitmap,
    linked: RoaringBitmap,
    dead: RoaringBitmap,
    free: RoaringBitmap,
    graph: Option<Graph>,
    sweep: Option<Sweep>,
    /// The number of nodes that were linked since the graph was last saved.
    unsaved: u64,
    /// The number of nodes that were ever linked. It seeds their layers.
    insertions: u64,
}

impl VectorIndex {
    pub(crate) fn new(spec: VectorSpec) -> Self {
        Self {
            spec,
            store: Store::new(&spec),
            owners: Vec::new(),
            first_nodes: Vec::new(),
            next_nodes: Vec::new(),
            unlinked: RoaringBitmap::new(),
            linked: RoaringBitmap::new(),
            dead: RoaringBitmap::new(),
            free: RoaringBitmap::new(),
            graph: spec.graph.map(Graph::new),
            sweep: None,
            unsaved: 0,
            insertions: 0,
        }
    }

    fn nodes_of(&self, document: u32) -> impl Iterator<Item = u32> {
        let existing = |node: &u32| *node != NONE;
        let first = self.first_nodes.get(document as usize).copied().filter(existing);
        std::iter::successors(first, move |node| Some(self.next_nodes[*node as usize]).filter(existing))
    }

    /// Adds the vectors of a new document. It takes over the nodes of its `former` version whose vectors are unchanged.
    pub(crate) fn insert(&mut self, document: u32, vectors: &[Vec<f32>], former: Option<u32>) {
        let former_nodes: Vec<u32> = former.into_iter().flat_map(|former| self.nodes_of(former)).collect();
        if let Some(first) = former.and_then(|former| self.first_nodes.get_mut(former as usize)) {
            *first = NONE;
        }

        let mut nodes = Vec::with_capacity(vectors.len());
        let mut former_nodes = former_nodes.into_iter();
        for vector in vectors {
            match former_nodes.next() {
                Some(node) if self.store.get(node) == vector => nodes.push(node),
                replaced => {
                    replaced.inspect(|node| self.release(*node));
                    nodes.push(self.allocate(vector));
                }
            }
        }
        former_nodes.for_each(|node| self.release(node));

        let mut next = NONE;
        for node in nodes.into_iter().rev() {
            self.owners[node as usize] = document;
            self.next_nodes[node as usize] = next;
            next = node;
        }
        if next != NONE {
            growth::push_at(&mut self.first_nodes, document, next, NONE);
        }
    }

    pub(crate) fn remove(&mut self, document: u32) {
        self.insert(NONE, &[], Some(document));
    }

    fn allocate(&mut self, vector: &[f32]) -> u32 {
        let node = match self.free.min() {
            Some(node) => {
                self.free.remove(node);
                self.store.set(node, vector);
                node
            }
            None => {
                growth::push(&mut self.owners, NONE);
                growth::push(&mut self.next_nodes, NONE);
                self.store.push(vector)
            }
        };
        self.unlinked.insert(node);
        node
    }

    fn release(&mut self, node: u32) {
        self.owners[node as usize] = NONE;
        if self.unlinked.remove(node) {
            self.free.insert(node);
        } else {
            self.linked.remove(node);
            self.dead.insert(node);
        }
    }

    /// The number of vectors that queries have to compare directly, although the field has a graph.
    pub(crate) fn unlinked_count(&self) -> u64 {
        if self.graph.is_some() { self.unlinked.len() } else { 0 }
    }

    fn needs_sweep(&self) -> bool {
        !self.dead.is_empty() && self.dead.len() * DEAD_PARTS >= self.dead.len() + self.linked.len()
    }

    pub(crate) fn has_sweep_work(&self) -> bool {
        self.sweep.is_some() || self.needs_sweep()
    }

    /// Removes dead nodes from the graph, or links new ones, until about this much work is done. One unit takes a few
    /// hundredths of a microsecond.
    pub(crate) fn work_on_graph(&mut self, work: usize) {
        if self.sweep.is_none() && self.needs_sweep() {
            self.sweep = Some(Sweep { doomed: self.dead.clone(), pending: self.linked.clone() });
        }
        if self.sweep.is_some() { self.continue_sweep(work) } else { self.link_nodes(work) }
    }

    fn link_nodes(&mut self, mut work: usize) {
        let Some(graph) = &mut self.graph else { return };
        let is_alive = |node: u32| self.owners[node as usize] != NONE;
        let work_per_node = graph.spec().ef_construction * graph.spec().links * self.store.distance_work();
        let visited = &mut Visited::new(self.store.len());

        while let Some(node) = self.unlinked.min().filter(|_| work > 0) {
            self.insertions += 1;
            let random = xxhash_rust::xxh3::xxh3_64(&self.insertions.to_le_bytes());
            graph.insert(&self.store, node, random, &is_alive, visited);

            self.unlinked.remove(node);
            self.linked.insert(node);
            self.unsaved += 1;
            work = work.saturating_sub(work_per_node);
        }
    }

    fn continue_sweep(&mut self, mut work: usize) {
        let Some((graph, sweep)) = self.graph.as_mut().zip(self.sweep.as_mut()) else { return };
        let is_alive = |node: u32| self.owners[node as usize] != NONE;
        // Each candidate is compared with a few links.
        let work_per_candidate = 8 * self.store.distance_work();

        while let Some(node) = sweep.pending.min() {
            if work == 0 {
                return;
            }
            sweep.pending.remove(node);
            let candidates = graph.bypass(&self.store, node, &sweep.doomed, &is_alive);
            work = work.saturating_sub((1 + candidates) * work_per_candidate);
        }

        self.dead -= &sweep.doomed;
        self.free |= &sweep.doomed;
        graph.remove(&sweep.doomed, self.linked.min().or(self.dead.min()));
        self.sweep = None;
    }

    /// Follows a compaction of the documents.
    pub(crate) fn renumber_documents(&mut self, renumbering: &Renumbering) {
        renumbering.apply_to_values(&mut self.owners);
        renumbering.apply_to_column(&mut self.first_nodes);
    }

    /// Gives back the memory of the free nodes, if they are at least one of this many parts of all nodes.
    pub(crate) fn shrink(&mut self, parts: u64) {
        let is_worthwhile = !self.free.is_empty() && self.free.len() * parts >= self.store.len() as u64;
        if !is_worthwhile || self.sweep.is_some() {
            return;
        }

        let renumbering = Renumbering::keeping(&(&self.unlinked | &self.linked | &self.dead), self.store.len());
        self.store.compact(&renumbering);
        if let Some(graph) = &mut self.graph {
            graph.compact(&renumbering);
        }

        renumbering.apply_to_column(&mut self.owners);
        renumbering.apply_to_column(&mut self.next_nodes);
        renumbering.apply_to_values(&mut self.next_nodes);
        renumbering.apply_to_values(&mut self.first_nodes);
        for nodes in [&mut self.unlinked, &mut self.linked, &mut self.dead] {
            renumbering.apply_to_set(nodes);
        }
        self.free.clear();
    }

    pub(crate) fn bytes(&self) -> usize {
        let numbers = self.owners.capacity() + self.next_nodes.capacity() + self.first_nodes.capacity();
        self.store.bytes() + self.graph.as_ref().map_or(0, Graph::bytes) + numbers * size_of::<u32>()
    }

    /// The part of [`VectorIndex::bytes`] that dead and free nodes take.
    pub(crate) fn wasted_bytes(&self) -> usize {
        let unused = (self.dead.len() + self.free.len()) as usize;
        self.bytes() / self.store.len().max(1) * unused
    }
}
