//! An HNSW graph (Malkov and Yashunin, 2016): each node links to some near nodes, in the bottom layer and in ever
//! sparser upper ones.
//!
//! The graph knows only nodes, and no documents. A search takes a predicate that says which nodes may be results. The
//! others still guide it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::GraphSpec;
use roaring::RoaringBitmap;

use super::store::{Neighbor, Store};
use crate::budget::Budget;
use crate::growth;
use crate::renumbering::{NONE, Renumbering};

/// No graph that fits into memory needs more layers.
pub(super) const MAX_LAYERS: usize = 16;

/// The nodes that a search has seen.
pub(super) struct Visited {
    words: Vec<u64>,
    /// The words that are not zero.
    touched: Vec<usize>,
}

impl Visited {
    pub(super) fn new(nodes: usize) -> Self {
        Self { words: vec![0; nodes.div_ceil(64)], touched: Vec::new() }
    }

    /// Returns whether the node is new.
    #[inline]
    fn insert(&mut self, node: u32) -> bool {
        let at = node as usize / 64;
        let before = self.words[at];
        if before == 0 {
            self.touched.push(at);
        }
        self.words[at] = before | 1 << (node % 64);
        self.words[at] != before
    }

    fn clear(&mut self) {
        for at in self.touched.drain(..) {
            self.words[at] = 0;
        }
    }
}

/// A search for the nodes nearest to a vector.
pub(super) struct Search<'a> {
    pub(super) store: &'a Store,
    pub(super) vector: &'a [f32],
    /// The number of results to keep.
    pub(super) ef: usize,
    pub(super) accepts: &'a dyn Fn(u32) -> bool,
    pub(super) budget: &'a Budget<'a>,
}

#[derive(Clone)]
pub(super) struct Graph {
    spec: GraphSpec,
    /// For each node: the number of its links in the bottom layer, and room for those.
    bottom: Vec<u32>,
    /// The links in each upper layer, for the few nodes that reach one.
    upper: BTreeMap<u32, Vec<Vec<u32>>>,
    /// A node of the highest layer, at which every search begins.
    entry: Option<u32>,
}

impl Graph {
    pub(super) fn new(spec: GraphSpec) -> Self {
        Self { spec, bottom: Vec::new(), upper: BTreeMap::new(), entry: None }
    }

    pub(super) fn spec(&self) -> GraphSpec {
        self.spec
    }

    /// The most links that a node has in a layer.
    pub(super) fn capacity(&self, layer: usize) -> usize {
        if layer == 0 { 2 * self.spec.links } else { self.spec.links }
    }

    /// The size of a node's part of `bottom`.
    #[inline]
    fn stride(&self) -> usize {
        1 + self.capacity(0)
    }

    pub(super) fn top_layer(&self, node: u32) -> usize {
        self.upper.get(&node).map_or(0, Vec::len)
    }

    #[inline]
    pub(super) fn links(&self, node: u32, layer: usize) -> &[u32] {
        if layer > 0 {
            return self.upper.get(&node).and_then(|layers| layers.get(layer - 1)).map_or(&[], Vec::as_slice);
        }
        let start = node as usize * self.stride();
        &self.bottom[start + 1..][..self.bottom[start] as usize]
    }

    pub(super) fn set_links(&mut self, node: u32, layer: usize, links: &[u32]) {
        if layer > 0 {
            self.upper.get_mut(&node).expect("the node reaches the layer")[layer - 1] = links.to_vec();
            return;
        }
        let start = node as usize * self.stride();
        self.bottom[start] = links.len() as u32;
        self.bottom[start + 1..][..links.len()].copy_from_slice(links);
    }

    /// Adds a node without links. It becomes the entry if no other node reaches its top layer.
    pub(super) fn add_node(&mut self, node: u32, top_layer: usize) {
        let end = (node as usize + 1) * self.stride();
        if self.bottom.len() < end {
            growth::reserve(&mut self.bottom, end);
            self.bottom.resize(end, 0);
        }
        self.set_links(node, 0, &[]);

        if top_layer > 0 {
            self.upper.insert(node, vec![Vec::new(); top_layer]);
        }
        if self.entry.is_none_or(|entry| self.top_layer(entry) < top_layer) {
            self.entry = Some(node);
        }
    }

    /// The accepted nodes nearest to the vector, the nearest first.
    pub(super) fn search(&self, search: &Search<'_>, visited: &mut Visited) -> Result<Vec<Neighbor>, CmdError> {
        let Some(entry) = self.entry else { return Ok(Vec::new()) };
        let start = self.descend(search, entry, 0);
        self.search_layer(search, start, 0, visited)
    }

    /// Walks from the entry through the layers above `layer`, always to the nearest node.
    fn descend(&self, search: &Search<'_>, entry: u32, layer: usize) -> Neighbor {
        let mut nearest = search.store.neighbor(search.vector, entry);
        for upper_layer in (layer + 1..=self.top_layer(entry)).rev() {
            loop {
                let links = self.links(nearest.number, upper_layer);
                match search.store.neighbors(search.vector, links).min() {
                    Some(next) if next < nearest => nearest = next,
                    _ => break,
                }
            }
        }
        nearest
    }

    fn search_layer(
        &self,
        search: &Search<'_>,
        start: Neighbor,
        layer: usize,
        visited: &mut Visited,
    ) -> Result<Vec<Neighbor>, CmdError> {
        let Search { store, vector, ef, accepts, budget } = *search;
        visited.clear();
        visited.insert(start.number);

        // The top of `open` is the nearest node whose links are unexplored. The top of `results` is the farthest
        // result.
        let mut open = BinaryHeap::from([Reverse(start)]);
        let mut results: BinaryHeap<Neighbor> = accepts(start.number).then_some(start).into_iter().collect();
        let is_too_far = |results: &BinaryHeap<Neighbor>, node: Neighbor| {
            results.len() >= ef && results.peek().is_some_and(|farthest| node > *farthest)
        };

        let mut unseen = Vec::with_capacity(self.capacity(layer));
        while let Some(Reverse(nearest)) = open.pop().filter(|nearest| !is_too_far(&results, nearest.0)) {
            unseen.clear();
            unseen.extend(self.links(nearest.number, layer).iter().filter(|link| visited.insert(**link)));
            budget.spend(unseen.len() * store.distance_work())?;

            for found in store.neighbors(vector, &unseen) {
                if is_too_far(&results, found) {
                    continue;
                }
                open.push(Reverse(found));
                if accepts(found.number) {
                    results.push(found);
                }
                if results.len() > ef {
                    results.pop();
                }
            }
        }
        Ok(results.into_sorted_vec())
    }

    /// Links a new node with nodes that are alive. `random` decides how many layers it reaches.
    pub(super) fn insert(
        &mut self,
        store: &Store,
        node: u32,
        random: u64,
        is_alive: &dyn Fn(u32) -> bool,
        visited: &mut Visited,
    ) {
        // Each layer has one in `links` of the nodes below it.
        let links = self.spec.links as u64;
        let chances = std::iter::successors(Some(random), |random| Some(random / links));
        let top_layer = chances.take(MAX_LAYERS - 1).take_while(|random| random % links == 0).count();

        let former_entry = self.entry;
        self.add_node(node, top_layer);
        let Some(entry) = former_entry else { return };

        let budget = &Budget::unlimited();
        let ef = self.spec.ef_construction.max(self.spec.links);
        let search = Search { store, vector: store.get(node), ef, accepts: is_alive, budget };
        let mut start = self.descend(&search, entry, top_layer);
        for layer in (0..=top_layer.min(self.top_layer(entry))).rev() {
            let candidates = self.search_layer(&search, start, layer, visited).expect("the budget is unlimited");
            start = candidates.first().copied().unwrap_or(start);

            let chosen = choose_links(store, &candidates, self.capacity(layer));
            self.set_links(node, layer, &chosen);
            for neighbor in chosen {
                self.add_link(store, neighbor, node, layer);
            }
        }
    }

    /// Adds a link. A node that is full chooses among its links again.
    fn add_link(&mut self, store: &Store, from: u32, to: u32, layer: usize) {
        let mut links = self.links(from, layer).to_vec();
        if links.contains(&to) {
            return;
        }
        links.push(to);
        if links.len() > self.capacity(layer) {
            links = choose_links(store, &by_distance(store, from, &links), self.capacity(layer));
        }
        self.set_links(from, layer, &links);
    }

    /// Replaces a node's links to `doomed` nodes by links to living neighbors of those. Returns the number of
    /// candidates.
    pub(super) fn bypass(
        &mut self,
        store: &Store,
        node: u32,
        doomed: &RoaringBitmap,
        is_alive: &dyn Fn(u32) -> bool,
    ) -> usize {
        let mut work = 0;
        for layer in 0..=self.top_layer(node) {
            let (lost, mut links): (Vec<u32>, Vec<u32>) =
                self.links(node, layer).iter().partition(|link| doomed.contains(**link));
            if lost.is_empty() {
                continue;
            }

            let beyond = lost.iter().flat_map(|link| self.links(*link, layer)).copied();
            let mut candidates: Vec<u32> = beyond.filter(|other| *other != node && is_alive(*other)).collect();
            candidates.sort_unstable();
            candidates.dedup();
            candidates.retain(|candidate| !links.contains(candidate));
            work += candidates.len();

            // The surviving links stay, because they may be the only ones that lead to their nodes.
            let surviving = links.len();
            extend_links(store, &mut links, &by_distance(store, node, &candidates), self.capacity(layer));
            self.set_links(node, layer, &links);
            for neighbor in links.into_iter().skip(surviving).filter(|_| is_alive(node)) {
                self.add_link(store, neighbor, node, layer);
            }
        }
        work
    }

    /// Removes nodes to which no other node links any more. `survivor` is any remaining node.
    pub(super) fn remove(&mut self, doomed: &RoaringBitmap, survivor: Option<u32>) {
        for node in doomed {
            self.upper.remove(&node);
            self.set_links(node, 0, &[]);
        }
        if self.entry.is_some_and(|entry| doomed.contains(entry)) {
            let highest = self.upper.iter().max_by_key(|(_, layers)| layers.len());
            self.entry = highest.map(|(node, _)| *node).or(survivor);
        }
    }

    /// Invariant: no link leads to a node that does not survive.
    pub(super) fn compact(&mut self, renumbering: &Renumbering) {
        let stride = self.stride();
        let mut end = 0;
        for old in 0..self.bottom.len() / stride {
            let Some(new) = renumbering.get(old as u32) else { continue };
            let start = new as usize * stride;
            self.bottom.copy_within(old * stride..(old + 1) * stride, start);
            let count = self.bottom[start] as usize;
            renumbering.apply_to_values(&mut self.bottom[start + 1..][..count]);
            end = start + stride;
        }
        self.bottom.truncate(end);
        self.bottom.shrink_to_fit();

        for (old, mut layers) in std::mem::take(&mut self.upper) {
            layers.iter_mut().for_each(|links| renumbering.apply_to_values(links));
            self.upper.insert(renumbering.get(old).unwrap_or(NONE), layers);
        }
        self.entry = self.entry.and_then(|entry| renumbering.get(entry));
    }

    pub(super) fn bytes(&self) -> usize {
        /// A node's entry in `upper`, and its vectors without their links.
        const UPPER_NODE_BYTES: usize = 80;
        self.bottom.capacity() * size_of::<u32>() + self.upper.len() * (UPPER_NODE_BYTES + 2 * self.spec.links)
    }
}

/// Some nodes with their distances from another one, the nearest first.
fn by_distance(store: &Store, from: u32, nodes: &[u32]) -> Vec<Neighbor> {
    let mut neighbors: Vec<Neighbor> = store.neighbors(store.get(from), nodes).collect();
    neighbors.sort_unstable();
    neighbors
}

fn choose_links(store: &Store, candidates: &[Neighbor], most: usize) -> Vec<u32> {
    let mut links = Vec::with_capacity(most);
    extend_links(store, &mut links, candidates, most);
    links
}

/// Adds links in many directions: a candidate is left out if it is nearer to a node that is already linked. The
/// candidates must be sorted.
///
/// Copies of one vector get at most half of the links. Otherwise they would link only to each other, and trap every
/// search.
fn extend_links(store: &Store, links: &mut Vec<u32>, candidates: &[Neighbor], most: usize) {
    for candidate in candidates {
        if links.len() >= most {
            return;
        }
        let vector = store.get(candidate.number);
        let is_covered = links.iter().any(|link| store.neighbor(vector, *link).distance < candidate.distance);
        let linked_copies = || links.iter().filter(|link| store.get(**link) == vector).count();
        if !is_covered && linked_copies() < most.div_ceil(2) {
            links.push(candidate.number);
        }
    }
}
