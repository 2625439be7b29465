//! Finds the documents whose vectors are nearest to a query's: exactly, or through the graph if that is cheaper.

use quorate_keyspace::CmdError;
use roaring::RoaringBitmap;

use super::VectorIndex;
use super::graph::{Graph, Search, Visited};
use super::store::Neighbor;
use crate::budget::{Budget, Peak};
use crate::renumbering::NONE;

/// The first number of results with which a range query asks the graph, and the factor by which it asks for more.
const FIRST_RANGE_RESULTS: usize = 32;
const GROWTH: usize = 4;

/// Collects the nearest documents. It keeps all that tie with the last of them, so that the caller can choose among
/// those in a way that all replicas share.
struct Nearest<'a> {
    count: usize,
    found: Vec<Neighbor>,
    /// No document beyond this distance is needed.
    bound: f32,
    /// `found` is pruned when it reaches this length.
    prune_at: usize,
    peak: Peak<'a>,
    budget: &'a Budget<'a>,
}

impl<'a> Nearest<'a> {
    fn new(count: usize, bound: f32, budget: &'a Budget<'a>) -> Self {
        Self {
            count,
            found: Vec::new(),
            bound,
            prune_at: count.saturating_mul(2).max(64),
            peak: Peak::new(budget),
            budget,
        }
    }

    fn add(&mut self, document: Neighbor) -> Result<(), CmdError> {
        // A sum that has overflowed counts as infinitely far.
        let distance = if document.distance.is_nan() { f32::INFINITY } else { document.distance };
        if distance > self.bound {
            return Ok(());
        }

        self.found.push(Neighbor { distance, ..document });
        self.peak.note(self.found.capacity() * size_of::<Neighbor>())?;
        if self.found.len() >= self.prune_at {
            self.prune();
            self.prune_at = self.prune_at.max(2 * self.found.len());
        }
        Ok(())
    }

    fn prune(&mut self) {
        self.found.sort_unstable();
        // A document with several vectors can be found several times, always with its smallest distance.
        self.found.dedup();
        if let Some(last) = self.count.checked_sub(1).and_then(|last| self.found.get(last)) {
            self.bound = last.distance;
            self.found.truncate(self.found.partition_point(|found| found.distance <= self.bound));
        }
    }

    fn into_sorted(mut self) -> Vec<Neighbor> {
        self.prune();
        self.found
    }
}

impl VectorIndex {
    /// The `count` nearest of the `documents`, and any that tie with the last of those. `ef` replaces the field's
    /// `EF_RUNTIME`.
    pub(crate) fn nearest(
        &self,
        vector: &[f32],
        count: usize,
        ef: Option<usize>,
        documents: &RoaringBitmap,
        budget: &Budget<'_>,
    ) -> Result<Vec<Neighbor>, CmdError> {
        if count == 0 {
            return Ok(Vec::new());
        }

        let mut ef = ef.or(self.spec.graph.map(|graph| graph.ef_runtime)).unwrap_or(0).max(count);
        while let Some(graph) = self.graph_if_cheaper(ef, documents) {
            let nearest = Nearest::new(count, f32::INFINITY, budget);
            let found = self.search_graph(graph, vector, ef, documents, nearest)?;
            if found.len() >= count {
                return Ok(found);
            }
            // Several results were vectors of one document, or the graph does not lead to enough of the documents.
            ef *= GROWTH;
        }
        self.search_exactly(vector, documents, Nearest::new(count, f32::INFINITY, budget))
    }

    /// The `documents` within a distance. `epsilon` replaces the field's `EPSILON`.
    pub(crate) fn within(
        &self,
        vector: &[f32],
        radius: f32,
        epsilon: Option<f64>,
        documents: &RoaringBitmap,
        budget: &Budget<'_>,
    ) -> Result<Vec<Neighbor>, CmdError> {
        let epsilon = epsilon.or(self.spec.graph.map(|graph| graph.epsilon)).unwrap_or(0.0);
        let outer_radius = radius + radius.abs() * epsilon as f32;

        let mut ef = self.spec.graph.map_or(0, |graph| graph.ef_runtime).max(FIRST_RANGE_RESULTS);
        while let Some(graph) = self.graph_if_cheaper(ef, documents) {
            let mut found = self.search_graph(graph, vector, ef, documents, Nearest::new(ef, f32::INFINITY, budget))?;
            // The first half of the results is the more reliable one.
            let is_complete = found.get(ef / 2).is_some_and(|middle| middle.distance > outer_radius);
            if is_complete {
                found.retain(|document| document.distance <= radius);
                return Ok(found);
            }
            ef *= GROWTH;
        }
        self.search_exactly(vector, documents, Nearest::new(usize::MAX, radius, budget))
    }

    /// The graph, if a search in it compares fewer vectors than an exact search of the documents.
    fn graph_if_cheaper(&self, ef: usize, documents: &RoaringBitmap) -> Option<&Graph> {
        let graph = self.graph.as_ref()?;
        let candidates = documents.len() as f64;

        // The fewer nodes belong to the documents, the more of them the search has to visit. Jumping between them is
        // slower, too.
        let nodes = (self.linked.len() + self.dead.len()) as f64;
        let visited = (ef * graph.capacity(0)) as f64 * (nodes / candidates).max(1.0);
        let compared = 2.0 * visited + self.unlinked.len() as f64;
        (compared < candidates && !self.linked.is_empty()).then_some(graph)
    }

    /// A document with the distance of its nearest vector. `None` if it has no vector.
    fn document_neighbor(&self, vector: &[f32], document: u32) -> Option<Neighbor> {
        let nearest = self.nodes_of(document).map(|node| self.store.neighbor(vector, node)).min()?;
        Some(Neighbor { number: document, ..nearest })
    }

    fn search_exactly(
        &self,
        vector: &[f32],
        documents: &RoaringBitmap,
        mut nearest: Nearest<'_>,
    ) -> Result<Vec<Neighbor>, CmdError> {
        for document in documents {
            nearest.budget.spend(self.store.distance_work())?;
            if let Some(neighbor) = self.document_neighbor(vector, document) {
                nearest.add(neighbor)?;
            }
        }
        Ok(nearest.into_sorted())
    }

    fn search_graph(
        &self,
        graph: &Graph,
        vector: &[f32],
        ef: usize,
        documents: &RoaringBitmap,
        mut nearest: Nearest<'_>,
    ) -> Result<Vec<Neighbor>, CmdError> {
        let budget = nearest.budget;
        let accepts = |node: u32| self.owners[node as usize] != NONE && documents.contains(self.owners[node as usize]);
        let search = Search { store: &self.store, vector, ef, accepts: &accepts, budget };
        budget.reserve(self.store.len() / 8 + 4 * ef * size_of::<Neighbor>())?;
        let linked = graph.search(&search, &mut Visited::new(self.store.len()))?;

        let unlinked = self.unlinked.iter().filter(|node| accepts(*node));
        #[cfg(madsim)]
        let unlinked = unlinked.filter(|_| !ignores_unlinked());
        for node in linked.iter().map(|node| node.number).chain(unlinked) {
            budget.spend(self.store.distance_work())?;
            if let Some(neighbor) = self.document_neighbor(vector, self.owners[node as usize]) {
                nearest.add(neighbor)?;
            }
        }
        Ok(nearest.into_sorted())
    }
}

#[cfg(madsim)]
fn ignores_unlinked() -> bool {
    use quorate_keyspace::base::mutants::{Mutant, on};
    on(Mutant::UnlinkedVectorsIgnored)
}
