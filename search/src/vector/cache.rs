//! Saves a graph, so that a member that restarts need not build it again.
//!
//! The bytes are only a cache, and have no vectors. A saved node is matched with a present one by the digest of its
//! vector. Present nodes without a match are linked as usual, and links to saved nodes without a match go to one of
//! their neighbors instead.

use std::collections::HashMap;

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

use super::VectorIndex;
use super::graph::{Graph, MAX_LAYERS};
use crate::renumbering::{NONE, Renumbering};

/// A smaller graph is built again in about a second, and fewer new nodes are linked again as quickly.
const MIN_NODES: u64 = 1000;
/// A graph is saved again once one of this many parts of it is new.
const UNSAVED_PARTS: u64 = 10;
/// A saved graph is of no use if more than one of this many parts of its nodes are gone.
const MISSING_PARTS: usize = 2;

/// A node in the saved bytes.
struct SavedNode {
    digest: u64,
    /// For each layer: the positions of the saved nodes to which it links.
    layers: Vec<Vec<u32>>,
}

impl SavedNode {
    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let digest = bytes.try_get_u64_le().ok()?;
        let layer_count =
            Some(bytes.try_get_u8().ok()?).filter(|count| (1..=MAX_LAYERS).contains(&usize::from(*count)))?;

        let mut layers = Vec::with_capacity(layer_count.into());
        for _ in 0..layer_count {
            let link_count = bytes.try_get_u16_le().ok()?;
            layers.push((0..link_count).map(|_| bytes.try_get_u32_le().ok()).collect::<Option<_>>()?);
        }
        Some(Self { digest, layers })
    }
}

fn digest_of(vector: &[f32]) -> u64 {
    let elements: Vec<[u8; 4]> = vector.iter().map(|element| element.to_le_bytes()).collect();
    xxh3_64(elements.as_flattened())
}

impl VectorIndex {
    /// Whether a saved graph would spare much work.
    pub(crate) fn could_load_graph(&self) -> bool {
        self.linked.is_empty() && self.dead.is_empty() && self.unlinked_count() >= MIN_NODES
    }

    /// The number of nodes that [`VectorIndex::save_graph`] would save; 0 if the graph is too small for that.
    pub(crate) fn savable_nodes(&self) -> u64 {
        Some(self.linked.len()).filter(|nodes| *nodes >= MIN_NODES).unwrap_or(0)
    }

    pub(crate) fn has_much_unsaved(&self) -> bool {
        self.savable_nodes() > 0 && self.unsaved >= MIN_NODES.max(self.linked.len() / UNSAVED_PARTS)
    }

    pub(crate) fn note_saved(&mut self) {
        self.unsaved = 0;
    }

    /// Appends the graph. Its dead nodes are included, because their links stand in for the links to them.
    pub(crate) fn save_graph(&self, out: &mut Vec<u8>) {
        let Some(graph) = &self.graph else { return };
        let nodes = &self.linked | &self.dead;
        let positions = Renumbering::keeping(&nodes, self.store.len());

        for node in &nodes {
            out.put_u64_le(digest_of(self.store.get(node)));
            out.put_u8(graph.top_layer(node) as u8 + 1);
            for layer in 0..=graph.top_layer(node) {
                let links = graph.links(node, layer);
                out.put_u16_le(links.len() as u16);
                links.iter().for_each(|link| out.put_u32_le(positions.get(*link).unwrap_or(NONE)));
            }
        }
    }

    /// Links the nodes that a saved graph has. Bytes that are damaged or too old change nothing.
    pub(crate) fn load_graph(&mut self, mut bytes: &[u8]) {
        let Some(spec) = self.spec.graph.filter(|_| self.could_load_graph()) else { return };
        let mut saved = Vec::new();
        while !bytes.is_empty() {
            let Some(node) = SavedNode::read(&mut bytes) else { return };
            saved.push(node);
        }

        let matches = self.match_nodes(&saved);
        let missing = matches.iter().filter(|node| node.is_none()).count();
        if missing * MISSING_PARTS > saved.len() {
            return;
        }

        let mut graph = Graph::new(spec);
        let matched = || saved.iter().zip(&matches).filter_map(|(saved, node)| Some((saved, (*node)?)));
        for (saved_node, node) in matched() {
            graph.add_node(node, saved_node.layers.len() - 1);
            self.unlinked.remove(node);
            self.linked.insert(node);
        }
        for (saved_node, node) in matched() {
            for (layer, positions) in saved_node.layers.iter().enumerate() {
                let mut links = present_links(&saved, &matches, node, layer, positions);
                links.truncate(graph.capacity(layer));
                graph.set_links(node, layer, &links);
            }
        }
        self.graph = Some(graph);
    }

    /// For each saved node: the present node with the same vector.
    fn match_nodes(&self, saved: &[SavedNode]) -> Vec<Option<u32>> {
        let mut by_digest: HashMap<u64, Vec<u32>> = HashMap::new();
        for node in &self.unlinked {
            by_digest.entry(digest_of(self.store.get(node))).or_default().push(node);
        }
        saved.iter().map(|node| by_digest.get_mut(&node.digest)?.pop()).collect()
    }
}

/// Converts a node's links in one layer from saved positions to present nodes.
fn present_links(saved: &[SavedNode], matches: &[Option<u32>], node: u32, layer: usize, positions: &[u32]) -> Vec<u32> {
    let links_at = |position: u32| saved.get(position as usize)?.layers.get(layer);
    let present = |position: &u32| links_at(*position).and_then(|_| matches[*position as usize]);

    let mut links: Vec<u32> = positions.iter().filter_map(present).collect();
    for missing in positions.iter().filter(|position| present(position).is_none()) {
        let mut beyond = links_at(*missing).into_iter().flatten().filter_map(present);
        links.extend(beyond.find(|other| *other != node && !links.contains(other)));
    }
    links
}
