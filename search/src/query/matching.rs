//! Finds the documents that match a query.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quorate_keyspace::{CmdError, View};
use roaring::RoaringBitmap;

use super::locator::Reader;
use super::pattern::Pattern;
use super::proximity::Extent;
use super::tree::{Knn, Node, Proximity, VectorRange};
use super::{expansion, proximity};
use crate::budget::Budget;
use crate::index::Index;
use crate::index::field::Structure;
use crate::vector::Neighbor;

/// An operation on a set handles about this many documents in one unit of work.
const DOCUMENTS_PER_UNIT: u64 = 64;
/// The memory of a document's distance in a map.
const DISTANCE_BYTES: usize = 16;

/// The distances of documents to a vector of the query, by the name that the rows give them.
pub(crate) type Distances = BTreeMap<Vec<u8>, BTreeMap<u32, f32>>;

/// Evaluates the nodes of one query.
pub(crate) struct Matcher<'a> {
    pub(super) index: &'a Index,
    view: &'a View,
    pub(super) budget: &'a Budget<'a>,
    distances: RefCell<Distances>,
}

/// Orders the operands of an intersection, so that the costly ones look at few documents.
fn cost_of(node: &Node) -> u8 {
    match node {
        Node::All | Node::Nothing | Node::Optional(_) | Node::Tags(..) | Node::Missing(_) => 0,
        Node::Word(..) | Node::Stemmed(_) => 1,
        Node::Or(_) | Node::And(..) | Node::Phrase(_) => 2,
        Node::Numbers(..) | Node::Places(..) | Node::Not(_) => 3,
        Node::Vectors(_) => 4,
        Node::Weighted(_, child) | Node::InFields(_, child) => cost_of(child),
    }
}

impl<'a> Matcher<'a> {
    /// The index must equal the view.
    pub(crate) fn new(index: &'a Index, view: &'a View, budget: &'a Budget<'a>) -> Self {
        Self { index, view, budget, distances: RefCell::default() }
    }

    pub(super) fn reader(&self) -> Reader<'a> {
        Reader { index: self.index, view: self.view, budget: self.budget }
    }

    /// The named distances of the documents that it has found.
    pub(crate) fn into_distances(self) -> Distances {
        self.distances.into_inner()
    }

    /// The documents `within` a set that match.
    pub(crate) fn matches(&self, node: &Node, within: &RoaringBitmap) -> Result<RoaringBitmap, CmdError> {
        self.budget.spend(1 + (within.len() / DOCUMENTS_PER_UNIT) as usize)?;
        let structure = |field: &usize| &self.index.fields[*field].structure;

        match node {
            Node::All | Node::Optional(_) => Ok(within.clone()),
            Node::And(children, proximity) => self.all_of(children, *proximity, Extent::Document, within),
            Node::Phrase(words) => self.all_of(words, Proximity::PHRASE, Extent::OneField, within),
            Node::Or(children) | Node::Stemmed(children) => self.any_of(children, within),
            Node::Not(child) => Ok(within - self.matches(child, within)?),
            Node::Weighted(_, child) | Node::InFields(_, child) => self.matches(child, within),
            Node::Word(fields, pattern) => self.word(fields, pattern, within),
            Node::Tags(field, patterns) => self.tags(*field, patterns, within),
            Node::Numbers(field, range) if let Structure::Numbers(numbers) = structure(field) => {
                numbers.find(*range, within, self.budget)
            }
            Node::Places(field, circle, _) if let Structure::Places(places) = structure(field) => {
                places.find(*circle, within, self.budget)
            }
            Node::Missing(field) => Ok(&self.index.fields[*field].missing & within),
            Node::Vectors(range) => self.vector_range(range, within),
            Node::Nothing | Node::Numbers(..) | Node::Places(..) => Ok(RoaringBitmap::new()),
        }
    }

    fn all_of(
        &self,
        children: &[Node],
        proximity: Proximity,
        extent: Extent,
        within: &RoaringBitmap,
    ) -> Result<RoaringBitmap, CmdError> {
        let mut ordered: Vec<&Node> = children.iter().collect();
        ordered.sort_by_key(|child| cost_of(child));

        let mut found = within.clone();
        for child in ordered {
            found = self.matches(child, &found)?;
        }
        if proximity.is_any() {
            return Ok(found);
        }
        proximity::filter(self.reader(), children, proximity, extent, found)
    }

    fn any_of(&self, children: &[Node], within: &RoaringBitmap) -> Result<RoaringBitmap, CmdError> {
        let mut found = RoaringBitmap::new();
        for child in children {
            found |= self.matches(child, within)?;
        }
        Ok(found)
    }

    pub(super) fn word(
        &self,
        fields: &[usize],
        pattern: &Pattern,
        within: &RoaringBitmap,
    ) -> Result<RoaringBitmap, CmdError> {
        let mut found = RoaringBitmap::new();
        for occurrences in expansion::words(self.index, fields, pattern, self.budget)? {
            self.budget.spend(occurrences.postings.len())?;
            found.extend(occurrences.postings.iter().map(|(document, _)| document));
        }
        Ok(found & within)
    }

    pub(super) fn tags(
        &self,
        field: usize,
        patterns: &[Pattern],
        within: &RoaringBitmap,
    ) -> Result<RoaringBitmap, CmdError> {
        let mut found = RoaringBitmap::new();
        let Structure::Tags(index) = &self.index.fields[field].structure else { return Ok(found) };
        for pattern in patterns {
            for (_, tagged) in expansion::entries(index.tags(), pattern, self.budget)? {
                self.budget.spend(1 + tagged.len() / DOCUMENTS_PER_UNIT as usize)?;
                tagged.add_to(&mut found, within);
            }
        }
        Ok(found)
    }

    fn vector_range(&self, range: &VectorRange, within: &RoaringBitmap) -> Result<RoaringBitmap, CmdError> {
        let Some(vectors) = self.index.fields[range.field].vectors() else { return Ok(RoaringBitmap::new()) };
        let found = vectors.within(&range.vector, range.radius, range.epsilon, within, self.budget)?;
        if let Some(name) = &range.name {
            self.note_distances(name, &found)?;
        }
        Ok(found.iter().map(|neighbor| neighbor.number).collect())
    }

    /// The nearest of the `documents`. Among equal distances it prefers the older document, as every replica does.
    pub(crate) fn nearest(&self, knn: &Knn, documents: &RoaringBitmap) -> Result<RoaringBitmap, CmdError> {
        let Some(vectors) = self.index.fields[knn.field].vectors() else { return Ok(RoaringBitmap::new()) };
        let most = documents.len() as usize;
        let ef = knn.ef.map(|ef| ef.min(most));
        let mut found = vectors.nearest(&knn.vector, knn.count.min(most), ef, documents, self.budget)?;

        let age = |neighbor: &Neighbor| {
            let entry = self.index.documents.entry(neighbor.number);
            (entry.revision, &entry.key)
        };
        found.sort_by(|one, other| one.distance.total_cmp(&other.distance).then_with(|| age(one).cmp(&age(other))));
        found.truncate(knn.count);

        self.note_distances(&knn.name, &found)?;
        Ok(found.iter().map(|neighbor| neighbor.number).collect())
    }

    fn note_distances(&self, name: &[u8], found: &[Neighbor]) -> Result<(), CmdError> {
        self.budget.reserve(found.len() * DISTANCE_BYTES)?;
        let mut distances = self.distances.borrow_mut();
        distances.entry(name.to_vec()).or_default().extend(found.iter().map(|found| (found.number, found.distance)));
        Ok(())
    }
}
