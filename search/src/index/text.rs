//! The index of a text field: an ordered map from each word to its documents, with the word's frequency in each.
//!
//! It has no positions, which saves most of the memory. A query for a phrase splits its candidates into words again.

use std::collections::BTreeMap;

use crate::growth;
use crate::renumbering::Renumbering;
use crate::words::Language;

/// A word's share of the tree and its allocations, besides their content.
const WORD_BYTES: usize = 100;

/// The documents of a word, in ascending order.
#[derive(Default)]
pub(crate) struct Postings {
    /// For each document: the difference between its number and the previous one, and the frequency. Both are
    /// variable-length integers.
    bytes: Vec<u8>,
    last_document: u32,
    len: u32,
}

impl Clone for Postings {
    /// Keeps the capacity, which [`TextIndex::bytes`] has counted.
    fn clone(&self) -> Self {
        Self { bytes: growth::copy(&self.bytes), ..*self }
    }
}

impl Postings {
    fn push(&mut self, document: u32, frequency: u32) {
        for mut number in [document - self.last_document, frequency] {
            while number >= 0x80 {
                growth::push(&mut self.bytes, number as u8 | 0x80);
                number >>= 7;
            }
            growth::push(&mut self.bytes, number as u8);
        }
        self.last_document = document;
        self.len += 1;
    }

    /// The number of documents, including dead ones.
    pub(crate) fn len(&self) -> usize {
        self.len as usize
    }

    /// Each document with its frequency.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, u32)> {
        let mut bytes = self.bytes.iter();
        let mut next_number = move || {
            let mut number = 0;
            for shift in (0..).step_by(7) {
                let byte = *bytes.next()?;
                number |= u32::from(byte & 0x7f) << shift;
                if byte < 0x80 {
                    break;
                }
            }
            Some(number)
        };

        let mut document = 0;
        std::iter::from_fn(move || {
            document += next_number()?;
            Some((document, next_number()?))
        })
    }

    fn compact(&mut self, renumbering: &Renumbering) {
        for (document, frequency) in std::mem::take(self).iter() {
            if let Some(new) = renumbering.get(document) {
                self.push(new, frequency);
            }
        }
        self.bytes.shrink_to_fit();
    }
}

#[derive(Clone, Default)]
pub(crate) struct TextIndex {
    words: BTreeMap<Box<[u8]>, Postings>,
    /// For each stem: the other words that have it.
    forms: BTreeMap<Box<[u8]>, Vec<Box<[u8]>>>,
    bytes: usize,
    records: u64,
}

impl TextIndex {
    pub(crate) fn words(&self) -> &BTreeMap<Box<[u8]>, Postings> {
        &self.words
    }

    /// The words with this stem, besides the stem itself.
    pub(crate) fn forms_of(&self, stem: &[u8]) -> &[Box<[u8]>] {
        self.forms.get(stem).map_or(&[], Vec::as_slice)
    }

    /// Adds a word of a document. With a `language`, queries also find it by its stem.
    pub(super) fn insert(&mut self, document: u32, word: &[u8], frequency: u32, language: Option<&Language>) {
        self.records += 1;
        if let Some(postings) = self.words.get_mut(word) {
            let capacity = postings.bytes.capacity();
            postings.push(document, frequency);
            self.bytes += postings.bytes.capacity() - capacity;
            return;
        }

        let mut postings = Postings::default();
        postings.push(document, frequency);
        self.bytes += WORD_BYTES + word.len() + postings.bytes.capacity();
        self.words.insert(word.into(), postings);

        if let Some(stem) = language.and_then(|language| language.indexed_stem(word)) {
            self.bytes += form_bytes(word);
            let forms = self.forms.entry(stem.into()).or_default();
            // Most stems have only one or two forms.
            forms.reserve_exact(1);
            forms.push(word.into());
        }
    }

    pub(super) fn compact(&mut self, renumbering: &Renumbering) {
        self.words.retain(|_, postings| {
            postings.compact(renumbering);
            postings.len > 0
        });
        self.forms.retain(|_, forms| {
            forms.retain(|form| self.words.contains_key(form));
            !forms.is_empty()
        });

        let of_words = self.words.iter().map(|(word, postings)| WORD_BYTES + word.len() + postings.bytes.capacity());
        let of_forms = self.forms.values().flatten().map(|form| form_bytes(form));
        self.bytes = of_words.chain(of_forms).sum();
        self.records = self.words.values().map(|postings| u64::from(postings.len)).sum();
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of pairs of a word and a document.
    pub(super) fn records(&self) -> u64 {
        self.records
    }
}

/// The memory of a word in `forms`, with its stem.
fn form_bytes(word: &[u8]) -> usize {
    WORD_BYTES + 2 * word.len()
}
