//! The vectors of a field, by the numbers of their *nodes*. They are kept in chunks, so that growth never copies much.

use std::cmp::Ordering;
use std::hint::black_box;

use quorate_keyspace::schema::{Metric, VectorSpec};

use super::distance;
use crate::growth;
use crate::renumbering::Renumbering;

/// The most elements in a chunk, unless one vector has more.
const CHUNK_ELEMENTS: usize = 64 << 10;

/// A node, or a document, with its distance from some vector. The nearest comes first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Neighbor {
    pub(crate) distance: f32,
    pub(crate) number: u32,
}

impl Ord for Neighbor {
    fn cmp(&self, other: &Self) -> Ordering {
        self.distance.total_cmp(&other.distance).then(self.number.cmp(&other.number))
    }
}

impl PartialOrd for Neighbor {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Neighbor {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Neighbor {}

pub(super) struct Store {
    dimensions: usize,
    metric: Metric,
    /// A chunk has two to the power of this many vectors.
    chunk_shift: u32,
    chunks: Vec<Vec<f32>>,
    len: usize,
}

impl Clone for Store {
    /// Keeps the capacity of the last chunk, which could otherwise grow beyond the size of a chunk.
    fn clone(&self) -> Self {
        Self { chunks: self.chunks.iter().map(growth::copy).collect(), ..*self }
    }
}

impl Store {
    pub(super) fn new(spec: &VectorSpec) -> Self {
        let chunk_shift = (CHUNK_ELEMENTS / spec.dimensions).max(1).ilog2();
        Self { dimensions: spec.dimensions, metric: spec.metric, chunk_shift, chunks: Vec::new(), len: 0 }
    }

    /// The number of nodes.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The chunk of a node, and where its vector begins in that.
    #[inline]
    fn position(&self, node: u32) -> (usize, usize) {
        let within_chunk = node & ((1 << self.chunk_shift) - 1);
        ((node >> self.chunk_shift) as usize, within_chunk as usize * self.dimensions)
    }

    #[inline]
    pub(super) fn get(&self, node: u32) -> &[f32] {
        let (chunk, start) = self.position(node);
        &self.chunks[chunk][start..start + self.dimensions]
    }

    pub(super) fn set(&mut self, node: u32, vector: &[f32]) {
        let (chunk, start) = self.position(node);
        self.chunks[chunk][start..start + self.dimensions].copy_from_slice(vector);
    }

    /// Adds a node, and returns its number.
    pub(super) fn push(&mut self, vector: &[f32]) -> u32 {
        let node = self.len as u32;
        let (chunk, _) = self.position(node);
        if chunk == self.chunks.len() {
            // The first chunk grows by doubling, so that a small index stays small.
            let capacity = if chunk == 0 { self.dimensions } else { self.dimensions << self.chunk_shift };
            self.chunks.push(Vec::with_capacity(capacity));
        }

        self.chunks[chunk].extend_from_slice(vector);
        self.len += 1;
        node
    }

    #[inline]
    pub(super) fn neighbor(&self, from: &[f32], node: u32) -> Neighbor {
        Neighbor { distance: distance::between(self.metric, from, self.get(node)), number: node }
    }

    /// The distances of some scattered nodes, in their order. Waiting for memory would take most of the time, so the
    /// processor fetches the starts of all vectors at once, and then each vector during the distance before it.
    #[inline]
    pub(super) fn neighbors(&self, from: &[f32], nodes: &[u32]) -> impl Iterator<Item = Neighbor> {
        let starts = nodes.iter().map(|node| self.get(*node)[0]);
        black_box(starts.fold(0, |bits, element| bits ^ element.to_bits()));
        nodes.first().inspect(|first| prefetch(self.get(**first)));

        nodes.iter().enumerate().map(move |(at, node)| {
            nodes.get(at + 1).inspect(|next| prefetch(self.get(**next)));
            self.neighbor(from, *node)
        })
    }

    /// The work of one distance, in the units of a [`Budget`](crate::Budget).
    pub(super) fn distance_work(&self) -> usize {
        1 + self.dimensions / 128
    }

    pub(super) fn compact(&mut self, renumbering: &Renumbering) {
        let mut kept = 0;
        for old in 0..self.len as u32 {
            if let Some(new) = renumbering.get(old) {
                let vector = self.get(old).to_vec();
                self.set(new, &vector);
                kept += 1;
            }
        }

        let (last_chunk, end) = self.position(kept);
        self.chunks.truncate(last_chunk + 1);
        if let Some(chunk) = self.chunks.get_mut(last_chunk) {
            chunk.truncate(end);
        }
        if kept == 0 {
            self.chunks.clear();
        }
        self.len = kept as usize;
    }

    pub(super) fn bytes(&self) -> usize {
        let Some((last, full)) = self.chunks.split_last() else { return 0 };
        (full.len() * (self.dimensions << self.chunk_shift) + last.capacity()) * size_of::<f32>()
    }
}

/// Begins to load a vector into the cache, without waiting for it.
#[cfg(target_arch = "x86_64")]
#[inline]
fn prefetch(vector: &[f32]) {
    /// The elements in a cache line.
    const LINE: usize = 16;
    vector.iter().step_by(LINE).for_each(safe_arch::prefetch_t1);
}

/// Stable Rust has no prefetch instruction for other processors.
#[cfg(not(target_arch = "x86_64"))]
#[inline]
fn prefetch(_vector: &[f32]) {}
