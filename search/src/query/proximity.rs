//! Checks phrases, `SLOP` and `INORDER`.

use std::collections::BTreeSet;

use quorate_keyspace::CmdError;
use roaring::RoaringBitmap;

use super::expansion::{self, Occurrences};
use super::locator::{Location, Locator, Reader};
use super::pattern::Pattern;
use super::tree::{Node, Proximity};
use crate::budget::Budget;

/// The terms that a match of a node can consist of, each with its fields.
pub(super) fn collect_words<'a>(node: &'a Node, words: &mut Vec<(&'a [usize], &'a Pattern)>) {
    match node {
        Node::Word(fields, pattern) => words.push((fields, pattern)),
        Node::And(children, _) | Node::Phrase(children) | Node::Or(children) | Node::Stemmed(children) => {
            children.iter().for_each(|child| collect_words(child, words));
        }
        Node::Weighted(_, child) | Node::InFields(_, child) => collect_words(child, words),
        _ => {}
    }
}

/// Where the words of one match can be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    OneField,
    /// The text fields follow each other in the order of the schema.
    Document,
}

impl Extent {
    /// The fields whose words have to be counted to find the distances between these operands.
    fn counted_fields(self, operands: &[Vec<Occurrences<'_>>]) -> Vec<usize> {
        match self {
            Self::OneField => Vec::from_iter(BTreeSet::from_iter(operands[0].iter().map(|word| word.field))),
            Self::Document => {
                let fields = || operands.iter().flatten().map(|word| word.field);
                fields().min().zip(fields().max()).map_or_else(Vec::new, |(first, last)| (first..=last).collect())
            }
        }
    }
}

/// Keeps the `candidates` in which the words of the `operands` are near to each other. An operand without words, such
/// as a tag, has no position.
pub(super) fn filter(
    reader: Reader<'_>,
    operands: &[Node],
    proximity: Proximity,
    extent: Extent,
    candidates: RoaringBitmap,
) -> Result<RoaringBitmap, CmdError> {
    let Reader { index, budget, .. } = reader;
    let mut terms = vec![Vec::new(); operands.len()];
    operands.iter().zip(&mut terms).for_each(|(operand, terms)| collect_words(operand, terms));
    terms.retain(|terms| !terms.is_empty());
    if terms.len() < 2 || candidates.is_empty() {
        return Ok(candidates);
    }

    let mut words: Vec<Vec<Occurrences<'_>>> = terms.iter().map(|_| Vec::new()).collect();
    for (terms, words) in terms.iter().zip(&mut words) {
        for (fields, pattern) in terms {
            let found = expansion::words(index, fields, pattern, budget)?;
            budget.reserve(size_of_val(found.as_slice()))?;
            words.extend(found);
        }
    }

    let mut locator = Locator::new(reader, &words, extent.counted_fields(&words))?;
    let mut window = Window::new(words.len(), proximity, extent, budget);

    let mut found = RoaringBitmap::new();
    for number in candidates {
        if window.fits(locator.locate(number)?)? {
            found.insert(number);
        }
    }
    Ok(found)
}

/// Slides over a document, with one location of each operand.
struct Window<'a> {
    /// The most by which the first and the last position of a match can differ.
    longest_span: usize,
    is_in_order: bool,
    extent: Extent,
    /// For each operand: how many of its locations are behind the window.
    passed: Vec<usize>,
    budget: &'a Budget<'a>,
}

impl<'a> Window<'a> {
    fn new(operands: usize, proximity: Proximity, extent: Extent, budget: &'a Budget<'a>) -> Self {
        let longest_span = proximity.slop.map_or(usize::MAX, |slop| slop.saturating_add(operands - 1));
        Self { longest_span, is_in_order: proximity.is_in_order, extent, passed: vec![0; operands], budget }
    }

    fn fits(&mut self, operands: &[Vec<Location>]) -> Result<bool, CmdError> {
        if operands.iter().any(Vec::is_empty) {
            return Ok(false);
        }
        self.passed.fill(0);
        if self.is_in_order { self.fits_in_order(operands) } else { self.fits_in_any_order(operands) }
    }

    fn spans(&self, first: Location, last: Location) -> bool {
        let is_within_extent = self.extent == Extent::Document || first.field == last.field;
        is_within_extent && first != last && (last.position - first.position) as usize <= self.longest_span
    }

    /// From each location of the first operand, it takes the earliest later location of each next one.
    fn fits_in_order(&mut self, operands: &[Vec<Location>]) -> Result<bool, CmdError> {
        for first in &operands[0] {
            self.budget.spend(operands.len())?;
            let mut last = *first;
            for (locations, passed) in operands.iter().zip(&mut self.passed).skip(1) {
                *passed += locations[*passed..].iter().take_while(|location| **location <= last).count();
                let Some(next) = locations.get(*passed) else { return Ok(false) };
                last = *next;
            }

            if self.spans(*first, last) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// It moves on the operand with the earliest location, until that has no other.
    fn fits_in_any_order(&mut self, operands: &[Vec<Location>]) -> Result<bool, CmdError> {
        let mut last = operands.iter().map(|locations| locations[0]).fold(operands[0][0], Location::max);
        loop {
            self.budget.spend(operands.len())?;
            let present = |operand: &usize| operands[*operand][self.passed[*operand]];
            let earliest = (0..operands.len()).min_by_key(present).unwrap_or_default();
            if self.spans(present(&earliest), last) {
                return Ok(true);
            }

            self.passed[earliest] += 1;
            let Some(next) = operands[earliest].get(self.passed[earliest]) else { return Ok(false) };
            last = last.max(*next);
        }
    }
}
