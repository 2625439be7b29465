//! The indexes of numeric fields and of places: ordered sets of values with their documents.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};

use quorate_keyspace::CmdError;
use roaring::RoaringBitmap;

use crate::budget::Budget;
use crate::growth;
use crate::place::{Circle, Place};
use crate::renumbering::Renumbering;

/// An element of an ordered set takes this many times its size, because the nodes of the tree are not full.
const TREE_FACTOR: f64 = 1.8;

/// The numbers between two bounds.
pub(crate) type Range = (Bound<f64>, Bound<f64>);

/// An integer that has the same order as the number.
fn ordered(number: f64) -> u64 {
    // Adding zero turns -0 into 0.
    let bits = (number + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// The inverse of [`ordered`].
fn unordered(key: u64) -> f64 {
    f64::from_bits(if key >> 63 == 1 { key & !(1 << 63) } else { !key })
}

fn tree_bytes<T>(tree: &BTreeSet<T>) -> usize {
    ((tree.len() * size_of::<T>()) as f64 * TREE_FACTOR) as usize
}

/// Collects documents that come in any order, and keeps those `within` a set.
fn collect(
    documents: impl Iterator<Item = u32>,
    within: &RoaringBitmap,
    budget: &Budget<'_>,
) -> Result<RoaringBitmap, CmdError> {
    /// Sorted pieces go into a bitmap much faster than single documents do.
    const PIECE: usize = 64 << 10;

    let mut documents = documents.peekable();
    let mut found = RoaringBitmap::new();
    while documents.peek().is_some() {
        let mut piece: Vec<u32> = documents.by_ref().take(PIECE).collect();
        budget.spend(piece.len())?;
        piece.sort_unstable();
        piece.dedup();
        found |= RoaringBitmap::from_sorted_iter(piece).expect("it is sorted");
    }
    Ok(found & within)
}

#[derive(Clone, Default)]
pub(crate) struct NumberIndex {
    values: BTreeSet<(u64, u32)>,
    /// The first value of each document, or NaN.
    column: Vec<f64>,
    /// Whether a document has had several values.
    has_lists: bool,
}

impl NumberIndex {
    pub(super) fn insert(&mut self, document: u32, numbers: &[f64]) {
        let Some(first) = numbers.first() else { return };
        growth::push_at(&mut self.column, document, *first, f64::NAN);
        self.has_lists |= numbers.len() > 1;
        self.values.extend(numbers.iter().map(|number| (ordered(*number), document)));
    }

    /// Changes the only value of a document.
    pub(super) fn replace(&mut self, document: u32, number: f64) {
        let former = std::mem::replace(&mut self.column[document as usize], number);
        if ordered(former) != ordered(number) {
            self.values.remove(&(ordered(former), document));
            self.values.insert((ordered(number), document));
        }
    }

    pub(crate) fn first_value(&self, document: u32) -> Option<f64> {
        self.column.get(document as usize).copied().filter(|number| !number.is_nan())
    }

    /// The documents `within` a set that have a value in the range.
    pub(crate) fn find(
        &self,
        range: Range,
        within: &RoaringBitmap,
        budget: &Budget<'_>,
    ) -> Result<RoaringBitmap, CmdError> {
        let key_of = |bound: Bound<f64>, infinity: f64| match bound {
            Bound::Included(number) | Bound::Excluded(number) => ordered(number),
            Bound::Unbounded => ordered(infinity),
        };
        let lowest = key_of(range.0, f64::NEG_INFINITY) + u64::from(matches!(range.0, Bound::Excluded(_)));
        let highest = key_of(range.1, f64::INFINITY) - u64::from(matches!(range.1, Bound::Excluded(_)));
        if lowest > highest {
            return Ok(RoaringBitmap::new());
        }
        let in_range = self.values.range((lowest, 0)..=(highest, u32::MAX)).map(|(_, document)| *document);

        // Looking at each candidate is cheaper than collecting a range that is nearly as large.
        let is_wide = || in_range.clone().nth(within.len() as usize / 8).is_some();
        if self.has_lists || !is_wide() {
            return collect(in_range, within, budget);
        }
        budget.spend(within.len() as usize)?;
        let found =
            within.iter().filter(|document| self.first_value(*document).is_some_and(|value| range.contains(&value)));
        Ok(RoaringBitmap::from_sorted_iter(found).expect("a bitmap is sorted"))
    }

    pub(super) fn compact(&mut self, renumbering: &Renumbering) {
        renumbering.apply_to_column(&mut self.column);
        let survivor = |(key, document): (u64, u32)| Some((key, renumbering.get(document)?));
        self.values = std::mem::take(&mut self.values).into_iter().filter_map(survivor).collect();
    }

    pub(super) fn bytes(&self) -> usize {
        tree_bytes(&self.values) + self.column.capacity() * size_of::<f64>()
    }
}

/// The latitude and the longitude of each place, with its document. A query looks at the band of latitudes that its
/// circle covers.
#[derive(Clone, Default)]
pub(crate) struct PlaceIndex(BTreeSet<(u64, u64, u32)>);

impl PlaceIndex {
    pub(super) fn insert(&mut self, document: u32, places: &[Place]) {
        self.0.extend(places.iter().map(|place| (ordered(place.latitude), ordered(place.longitude), document)));
    }

    /// The documents `within` a set that have a place in the circle.
    pub(crate) fn find(
        &self,
        circle: Circle,
        within: &RoaringBitmap,
        budget: &Budget<'_>,
    ) -> Result<RoaringBitmap, CmdError> {
        let (south, north) = circle.latitudes();
        let mut found = RoaringBitmap::new();
        for (latitude, longitude, document) in
            self.0.range((ordered(south), 0, 0)..=(ordered(north), u64::MAX, u32::MAX))
        {
            budget.spend(1)?;
            let place = Place { longitude: unordered(*longitude), latitude: unordered(*latitude) };
            if within.contains(*document) && circle.contains(place) {
                found.insert(*document);
            }
        }
        Ok(found)
    }

    pub(super) fn compact(&mut self, renumbering: &Renumbering) {
        let survivor = |(latitude, longitude, document)| Some((latitude, longitude, renumbering.get(document)?));
        self.0 = std::mem::take(&mut self.0).into_iter().filter_map(survivor).collect();
    }

    pub(super) fn bytes(&self) -> usize {
        tree_bytes(&self.0)
    }
}
