//! Checks phrases and `SLOP`. The index has no positions, so this splits the texts of the candidates into words again.

use std::collections::BTreeSet;

use quorate_keyspace::{CmdError, View};
use roaring::RoaringBitmap;

use super::tree::{Node, Pattern, Proximity};
use crate::budget::Budget;
use crate::content::{Selector, Values, with_content};
use crate::index::Index;

/// The alternatives for one word of a phrase, each with its fields.
type Slot<'a> = Vec<(&'a [usize], &'a Pattern)>;

/// The words of a node. An operand without words, such as a tag, has no position.
fn collect_words<'a>(node: &'a Node, slot: &mut Slot<'a>) {
    match node {
        Node::Word(fields, pattern) => slot.push((fields, pattern)),
        Node::And(children, _) | Node::Or(children) => children.iter().for_each(|child| collect_words(child, slot)),
        Node::Weighted(_, child) => collect_words(child, slot),
        _ => {}
    }
}

/// Keeps the `candidates` in which the words of the `operands` are near to each other, in one text.
pub(super) fn filter(
    index: &Index,
    view: &View,
    operands: &[Node],
    proximity: Proximity,
    candidates: RoaringBitmap,
    budget: &Budget<'_>,
) -> Result<RoaringBitmap, CmdError> {
    let mut slots: Vec<Slot<'_>> = vec![Vec::new(); operands.len()];
    operands.iter().zip(&mut slots).for_each(|(operand, slot)| collect_words(operand, slot));
    slots.retain(|slot| !slot.is_empty());
    if slots.len() < 2 {
        return Ok(candidates);
    }

    let definition = &index.definition;
    let fields: BTreeSet<usize> = slots[0].iter().flat_map(|(fields, _)| fields.iter().copied()).collect();
    let selector_of = |field: usize| (field, Selector::new(definition.source, &definition.fields[field].path));
    let selectors: Vec<(usize, Selector)> = fields.into_iter().map(selector_of).collect();
    let phrase = Phrase { index, slots, proximity, budget };

    let mut found = RoaringBitmap::new();
    for number in candidates {
        let Some(document) = view.document(&index.documents.entry(number).key) else { continue };
        let is_found = with_content(&document, |content| {
            for (field, selector) in &selectors {
                budget.spend_on_bytes(content.searched_bytes())?;
                let Ok(Values::Strings(texts)) = content.values(selector, &definition.fields[*field].kind) else {
                    continue;
                };
                for text in texts {
                    if phrase.is_in(*field, &text)? {
                        return Ok(true);
                    }
                }
            }
            Ok::<bool, CmdError>(false)
        })?;
        found.extend(is_found.then_some(number));
    }
    Ok(found)
}

struct Phrase<'a> {
    index: &'a Index,
    slots: Vec<Slot<'a>>,
    proximity: Proximity,
    budget: &'a Budget<'a>,
}

impl Phrase<'_> {
    /// Reads the text once, and keeps for each slot the latest start of a match that has reached it.
    fn is_in(&self, field: usize, text: &[u8]) -> Result<bool, CmdError> {
        self.budget.spend_on_bytes(text.len())?;
        let longest_span = self.proximity.slop.map_or(usize::MAX, |slop| slop.saturating_add(self.slots.len() - 1));
        let mut starts: Vec<Option<usize>> = vec![None; self.slots.len()];

        for (position, word) in self.index.language.words(text).enumerate() {
            // Going backwards keeps one word from filling two slots of an ordered match.
            for at in (0..self.slots.len()).rev() {
                if self.fills(&self.slots[at], field, &word)? {
                    let continues = self.proximity.is_in_order && at > 0;
                    starts[at] = if continues { starts[at - 1] } else { Some(position) };
                }
            }

            let start = if self.proximity.is_in_order { starts.last() } else { starts.iter().min() };
            if start.copied().flatten().is_some_and(|start| position - start <= longest_span) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn fills(&self, slot: &Slot<'_>, field: usize, word: &[u8]) -> Result<bool, CmdError> {
        for (fields, pattern) in slot {
            self.budget.spend(1)?;
            let has_stem = || match pattern {
                Pattern::Stemmed { stem, .. } if self.index.has_stems(field) => {
                    word == stem || self.index.language.indexed_stem(word).is_some_and(|own| *own == **stem)
                }
                _ => false,
            };
            if fields.contains(&field) && (pattern.accepts(word, self.budget)? || has_stem()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
