//! Finds where a document has the words of a query: in the stored positions, or else by reading its texts again.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use quorate_keyspace::{CmdError, View};

use super::expansion::Occurrences;
use crate::budget::{Budget, Peak};
use crate::content::{Selector, Values, with_content};
use crate::index::Index;
use crate::index::positions::Cursor;
use crate::index::text::FieldText;
use crate::words::Numbering;

/// What a query needs to read documents. The index equals the view.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    pub(super) index: &'a Index,
    pub(super) view: &'a View,
    pub(super) budget: &'a Budget<'a>,
}

/// The place of a word in a document. A later field has higher positions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    pub(super) position: u32,
    pub(super) field: u32,
}

/// A word of one field that an operand finds.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Sought {
    field: usize,
    word: u32,
    operand: usize,
}

/// The cursors of an operand's words, each with its field. The one with the lowest document is on top.
type Cursors<'a> = BinaryHeap<Reverse<(Cursor<'a>, u32)>>;

pub(super) struct Locator<'a> {
    reader: Reader<'a>,
    /// In ascending order.
    sought: Vec<Sought>,
    cursors: Vec<Cursors<'a>>,
    /// The fields to read. The selectors are parsed when the first document needs them.
    fields: Vec<usize>,
    selectors: Vec<Selector>,
    /// For each operand: its locations in the last document.
    locations: Vec<Vec<Location>>,
    memory: Peak<'a>,
}

impl<'a> Locator<'a> {
    /// Without stored positions, it finds words only in the `fields`, and counts only their positions.
    pub(super) fn new(
        reader: Reader<'a>,
        operands: &[Vec<Occurrences<'a>>],
        fields: Vec<usize>,
    ) -> Result<Self, CmdError> {
        let mut sought = Vec::new();
        for (operand, words) in operands.iter().enumerate() {
            reader.budget.reserve(words.len() * (size_of::<Sought>() + size_of::<(Cursor<'_>, u32)>()))?;
            sought.extend(words.iter().map(|word| Sought { field: word.field, word: word.word, operand }));
        }
        sought.sort_unstable();
        sought.dedup();

        let mut cursors: Vec<Cursors<'a>> = operands.iter().map(|_| Cursors::new()).collect();
        for Sought { field, word, operand } in &sought {
            let cursor = reader.index.fields[*field].text().map(|text| text.positions().of_word(*word));
            cursors[*operand].extend(cursor.map(|cursor| Reverse((cursor, *field as u32))));
        }

        let locations = vec![Vec::new(); operands.len()];
        let memory = Peak::new(reader.budget);
        Ok(Self { reader, sought, cursors, fields, selectors: Vec::new(), locations, memory })
    }

    /// For each operand: where a document has its words, in ascending order. Documents must come in ascending order.
    pub(super) fn locate(&mut self, document: u32) -> Result<&[Vec<Location>], CmdError> {
        self.reader.budget.spend(self.locations.len())?;
        self.locations.iter_mut().for_each(Vec::clear);

        if self.reader.index.has_positions_of(document) {
            self.read_positions(document)?;
        } else {
            self.read_texts(document)?;
        }
        Ok(&self.locations)
    }

    fn read_positions(&mut self, document: u32) -> Result<(), CmdError> {
        let mut count = 0;
        for (cursors, locations) in self.cursors.iter_mut().zip(&mut self.locations) {
            while let Some(mut top) = cursors.peek_mut().filter(|top| top.0.0.document <= document) {
                let Reverse((cursor, field)) = &mut *top;
                while cursor.document < document {
                    self.reader.budget.spend(1)?;
                    cursor.advance(drop);
                }
                if cursor.document == document {
                    cursor.advance(|position| locations.push(Location { position, field: *field }));
                }
            }

            if cursors.len() > 1 {
                locations.sort_unstable();
            }
            count += locations.len();
            self.memory.note(count * size_of::<Location>())?;
        }
        self.reader.budget.spend_on_bytes(count * size_of::<Location>())
    }

    fn read_texts(&mut self, number: u32) -> Result<(), CmdError> {
        let Reader { index, view, budget } = self.reader;
        let definition = &index.definition;
        let Some(document) = view.document(&index.documents.entry(number).key) else { return Ok(()) };
        if self.selectors.is_empty() {
            let selector_of = |at: &usize| Selector::new(definition.source, &definition.fields[*at].path);
            self.selectors = self.fields.iter().map(selector_of).collect();
        }

        with_content(&document, |content| {
            let mut numbering = Numbering::default();
            let mut count = 0;
            for (&at, selector) in self.fields.iter().zip(&self.selectors) {
                let field = &definition.fields[at];
                let Some(words) = index.fields[at].text().filter(|_| field.is_indexed) else { continue };
                budget.spend_on_bytes(content.searched_bytes())?;
                let Ok(Values::Strings(values)) = content.values(selector, &field.kind) else { continue };

                budget.spend_on_bytes(values.iter().map(|value| value.len()).sum())?;
                let text = FieldText { field, language: &index.language, values: &values };
                for (word, position) in words.locate(&text, &mut numbering) {
                    budget.spend(1)?;
                    for operand in operands_of(&self.sought, at, word) {
                        self.locations[operand].push(Location { position, field: at as u32 });
                        count += 1;
                        self.memory.note(count * size_of::<Location>())?;
                    }
                }
            }
            Ok(())
        })
    }
}

/// The operands that find a word of a field.
fn operands_of(sought: &[Sought], field: usize, word: u32) -> impl Iterator<Item = usize> {
    let first = sought.partition_point(|own| (own.field, own.word) < (field, word));
    sought[first..].iter().take_while(move |own| own.field == field && own.word == word).map(|own| own.operand)
}
