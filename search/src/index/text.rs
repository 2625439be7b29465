//! The index of a text field: an ordered map from each word to its number, and the documents of each number.

use std::borrow::Cow;
use std::collections::BTreeMap;

use quorate_keyspace::schema::{Field, FieldKind};
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::positions::Positions;
use super::postings::Postings;
use super::recent_words::RecentWords;
use super::tally::{Digest, FieldWeight, Tally};
use crate::growth;
use crate::renumbering::{NONE, Renumbering};
use crate::words::{self, Language, Numbering};

/// A word's share of the tree and its allocations, besides their content.
const WORD_BYTES: usize = 100;
/// In place of the number of a stopword.
const STOPWORD: u32 = NONE;

/// The seeds keep the digest of a stem apart from that of an equal word.
const WORD_SEED: u64 = 0;
const STEM_SEED: u64 = 1;

/// Whether the positions of a document are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Positioning {
    Stored,
    Omitted,
}

/// The values that a document has for a text field.
#[derive(Clone, Copy)]
pub(crate) struct FieldText<'a> {
    pub(crate) field: &'a Field,
    pub(crate) language: &'a Language,
    pub(crate) values: &'a [Cow<'a, [u8]>],
}

impl FieldText<'_> {
    /// Each word, including the stopwords, with the place of its value in the list.
    fn words(&self) -> impl Iterator<Item = (usize, Cow<'_, [u8]>)> {
        let values = self.values.iter().enumerate();
        values.flat_map(|(at, value)| words::of_value(value, self.field).map(move |word| (at, word)))
    }
}

#[derive(Clone)]
struct Word {
    postings: Postings,
    digest: Digest,
    /// `None` if queries do not find it by a stem.
    stem_digest: Option<Digest>,
    /// Its place in the counts of the last document that had it.
    counted_at: u32,
}

#[derive(Clone, Default)]
pub(crate) struct TextIndex {
    numbers: BTreeMap<Box<[u8]>, u32>,
    recent: RecentWords,
    words: Vec<Word>,
    /// For each stem: the other words that have it.
    forms: BTreeMap<Box<[u8]>, Vec<u32>>,
    positions: Positions,
    bytes: usize,
    records: u64,
    /// The sum of all frequencies.
    occurrences: u64,
}

impl TextIndex {
    /// The number of each word.
    pub(crate) fn words(&self) -> &BTreeMap<Box<[u8]>, u32> {
        &self.numbers
    }

    pub(crate) fn postings(&self, word: u32) -> &Postings {
        &self.words[word as usize].postings
    }

    pub(crate) fn positions(&self) -> &Positions {
        &self.positions
    }

    /// The words with this stem, besides the stem itself.
    pub(crate) fn forms_of(&self, stem: &[u8]) -> &[u32] {
        self.forms.get(stem).map_or(&[], Vec::as_slice)
    }

    /// The number and the position of each word in the text of an indexed document.
    pub(crate) fn locate<'a>(
        &'a self,
        text: &'a FieldText<'_>,
        numbering: &'a mut Numbering,
    ) -> impl Iterator<Item = (u32, u32)> {
        numbering.begin_field();
        text.words().filter_map(|(value, word)| {
            let number = self.recent.get(&word).or_else(|| self.numbers.get(&*word).copied())?;
            (number != STOPWORD).then(|| (number, numbering.next_in(value)))
        })
    }

    /// Adds the words of a document. Returns the number of distinct ones.
    pub(super) fn insert(
        &mut self,
        document: u32,
        text: &FieldText<'_>,
        positioning: Positioning,
        tally: &mut Tally,
    ) -> usize {
        let FieldKind::Text { weight, .. } = text.field.kind else { return 0 };
        let weight = FieldWeight::new(weight);
        let counts = self.count(document, text, positioning, &mut tally.numbering);

        tally.frequencies.reserve(2 * counts.len());
        for &(number, frequency) in &counts {
            let word = &mut self.words[number as usize];
            let former_bytes = word.postings.bytes();
            word.postings.push(document, frequency);
            self.bytes += word.postings.bytes() - former_bytes;
            self.occurrences += u64::from(frequency);

            let weighted = frequency.saturating_mul(weight.of_word);
            tally.length = tally.length.saturating_add(weighted);
            tally.frequencies.push((word.digest, weighted));
            tally.frequencies.extend(word.stem_digest.map(|stem| (stem, frequency.saturating_mul(weight.of_stem))));
        }

        self.records += counts.len() as u64;
        counts.len()
    }

    /// Reads a text, and returns the number and the frequency of each word.
    fn count(
        &mut self,
        document: u32,
        text: &FieldText<'_>,
        positioning: Positioning,
        numbering: &mut Numbering,
    ) -> Vec<(u32, u32)> {
        let mut counts: Vec<(u32, u32)> = Vec::new();
        numbering.begin_field();

        for (value, word) in text.words() {
            let number = self.recent.get(&word).unwrap_or_else(|| self.find_or_add(&word, text));
            if number == STOPWORD {
                continue;
            }

            let position = numbering.next_in(value);
            if positioning == Positioning::Stored {
                self.positions.push(number, document, position);
            }

            let counted_at = &mut self.words[number as usize].counted_at;
            match counts.get_mut(*counted_at as usize) {
                Some((counted, frequency)) if *counted == number => *frequency += 1,
                _ => {
                    *counted_at = counts.len() as u32;
                    counts.push((number, 1));
                }
            }
        }
        counts
    }

    /// The number of a word that is not among the recent ones, or [`STOPWORD`].
    fn find_or_add(&mut self, word: &[u8], text: &FieldText<'_>) -> u32 {
        let number = match self.numbers.get(word) {
            Some(number) => *number,
            None if text.language.is_stopword(word) => STOPWORD,
            None => self.add(word, text),
        };
        self.recent.insert(word, number, self.words.len());
        number
    }

    fn add(&mut self, word: &[u8], text: &FieldText<'_>) -> u32 {
        let number = self.words.len() as u32;
        let has_stems = matches!(text.field.kind, FieldKind::Text { has_stems: true, .. });
        let stem = has_stems.then(|| text.language.indexed_stem(word)).flatten();

        let digest = xxh3_64_with_seed(word, WORD_SEED) as Digest;
        let stem_digest = stem.as_ref().map(|stem| xxh3_64_with_seed(stem, STEM_SEED) as Digest);
        growth::push(&mut self.words, Word { postings: Postings::default(), digest, stem_digest, counted_at: 0 });
        self.numbers.insert(word.into(), number);
        self.bytes += word_bytes(word, &self.words[number as usize]);

        if let Some(stem) = stem {
            let forms = self.forms.entry(stem.into()).or_default();
            // Most stems have only one or two forms.
            forms.reserve_exact(1);
            forms.push(number);
        }
        number
    }

    /// Stores the positions of a document that was inserted without them.
    pub(super) fn insert_positions(&mut self, document: u32, text: &FieldText<'_>, numbering: &mut Numbering) {
        let mut positions = std::mem::take(&mut self.positions);
        self.locate(text, numbering).for_each(|(word, position)| positions.push(word, document, position));
        self.positions = positions;
    }

    pub(super) fn remove_positions(&mut self) {
        self.positions = Positions::default();
    }

    pub(super) fn compact(&mut self, documents: &Renumbering) {
        self.occurrences = self.words.iter_mut().map(|word| word.postings.compact(documents)).sum();
        self.records = self.words.iter().map(|word| word.postings.len() as u64).sum();

        let used = (0..).zip(&self.words).filter(|(_, word)| word.postings.len() > 0).map(|(number, _)| number);
        let renumbering = Renumbering::keeping(&used.collect::<RoaringBitmap>(), self.words.len());
        let renumber = |number: &mut u32| renumbering.get(*number).inspect(|new| *number = *new).is_some();

        renumbering.apply_to_column(&mut self.words);
        self.numbers.retain(|_, number| renumber(number));
        self.forms.retain(|_, forms| {
            forms.retain_mut(renumber);
            !forms.is_empty()
        });
        self.positions.compact(&renumbering, documents);
        self.recent = RecentWords::default();

        self.bytes = self.numbers.iter().map(|(text, number)| word_bytes(text, &self.words[*number as usize])).sum();
    }

    /// Its memory without [`TextIndex::spare_bytes`].
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory that only saves time.
    pub(super) fn spare_bytes(&self) -> usize {
        self.positions.bytes() + self.recent.bytes()
    }

    /// The estimated memory of the positions of all documents, whether or not they are stored.
    pub(super) fn bytes_for_positions(&self) -> u64 {
        Positions::estimate(self.words.len(), self.occurrences)
    }

    /// The number of pairs of a word and a document.
    pub(super) fn records(&self) -> u64 {
        self.records
    }
}

/// The memory of a word with its documents and its stem.
fn word_bytes(text: &[u8], word: &Word) -> usize {
    let of_stem = if word.stem_digest.is_some() { WORD_BYTES + 2 * text.len() } else { 0 };
    WORD_BYTES + text.len() + word.postings.bytes() + of_stem
}
