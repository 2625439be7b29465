//! Splits text into words, and finds their stems.

use std::borrow::Cow;
use std::collections::BTreeSet;

use quorate_keyspace::schema::Definition;
use rust_stemmers::{Algorithm, Stemmer};

/// The words that an index ignores, unless its definition has a list of its own. It is RediSearch's list.
const STOPWORDS: &str = "a an and are as at be but by for if in into is it no not of on or such that the their then there \
                         these they this to was will with";
/// Shorter words are not indexed by their stems.
const MIN_STEMMED_BYTES: usize = 4;
/// Longer words have no stem, because a stemmer would take long for them.
const MAX_STEMMED_BYTES: usize = 100;

/// Whether a byte can be part of a word without a backslash before it.
pub(crate) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Text in lower case. Bytes that are no UTF-8 stay as they are.
pub(crate) fn lower_case(text: &[u8]) -> Vec<u8> {
    // Each character is converted alone, so that a prefix of a word stays its prefix. So a final sigma has to equal any
    // other.
    let lower = |character: char| if character == 'ς' { 'σ' } else { character }.to_lowercase();
    match std::str::from_utf8(text) {
        Ok(text) if !text.is_ascii() => text.chars().flat_map(lower).collect::<String>().into_bytes(),
        _ => text.to_ascii_lowercase(),
    }
}

/// Reads the word at the start of a text. Returns it without its backslashes, and the number of bytes that it takes.
pub(crate) fn read_word(text: &[u8]) -> (Vec<u8>, usize) {
    let mut word = Vec::new();
    let mut at = 0;
    loop {
        match text[at..] {
            [b'\\', escaped, ..] => {
                word.push(escaped);
                at += 2;
            }
            [byte, ..] if is_word_byte(byte) => {
                word.push(byte);
                at += 1;
            }
            _ => return (word, at),
        }
    }
}

/// All words of a text, in lower case.
pub(crate) fn split(mut text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    std::iter::from_fn(move || {
        while !text.is_empty() {
            let (word, length) = read_word(text);
            text = &text[length.max(1)..];
            if length > 0 {
                return Some(lower_case(&word));
            }
        }
        None
    })
}

/// The rules of one index for its words.
pub(crate) struct Language {
    stopwords: BTreeSet<Vec<u8>>,
    /// `None` for a language without a stemmer.
    stemmer: Option<Stemmer>,
}

impl Language {
    pub(crate) fn of(definition: &Definition) -> Self {
        let stopwords = match &definition.stopwords {
            Some(words) => words.iter().map(|word| lower_case(word)).collect(),
            None => STOPWORDS.split(' ').map(Vec::from).collect(),
        };
        Self { stopwords, stemmer: algorithm_of(definition.language).map(Stemmer::create) }
    }

    pub(crate) fn is_stopword(&self, word: &[u8]) -> bool {
        self.stopwords.contains(word)
    }

    /// The words of a text that the index keeps. Stopwords have no position, so a phrase ignores them.
    pub(crate) fn words<'a>(&'a self, text: &'a [u8]) -> impl Iterator<Item = Vec<u8>> + 'a {
        split(text).filter(|word| !self.is_stopword(word))
    }

    /// The stem of a word in a query.
    pub(crate) fn stem<'a>(&self, word: &'a [u8]) -> Cow<'a, [u8]> {
        let text = std::str::from_utf8(word).ok().filter(|_| word.len() <= MAX_STEMMED_BYTES);
        // A word at which a stemmer panics has no stem. Otherwise one document would stop all indexes, on every
        // replica.
        let stem_of = |(stemmer, text): (&Stemmer, &'a str)| std::panic::catch_unwind(|| stemmer.stem(text)).ok();
        match self.stemmer.as_ref().zip(text).and_then(stem_of) {
            Some(Cow::Owned(stem)) => stem.into_bytes().into(),
            Some(Cow::Borrowed(stem)) => stem.as_bytes().into(),
            None => word.into(),
        }
    }

    /// The stem by which queries also find a word of a document, if that differs from the word.
    pub(crate) fn indexed_stem<'a>(&self, word: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        (word.len() >= MIN_STEMMED_BYTES).then(|| self.stem(word)).filter(|stem| **stem != *word)
    }
}

/// Greek is left out, because its stemmer panics for ordinary words.
fn algorithm_of(language: &str) -> Option<Algorithm> {
    Some(match language {
        "arabic" => Algorithm::Arabic,
        "danish" => Algorithm::Danish,
        "dutch" => Algorithm::Dutch,
        "english" => Algorithm::English,
        "finnish" => Algorithm::Finnish,
        "french" => Algorithm::French,
        "german" => Algorithm::German,
        "hungarian" => Algorithm::Hungarian,
        "italian" => Algorithm::Italian,
        "norwegian" => Algorithm::Norwegian,
        "portuguese" => Algorithm::Portuguese,
        "romanian" => Algorithm::Romanian,
        "russian" => Algorithm::Russian,
        "spanish" => Algorithm::Spanish,
        "swedish" => Algorithm::Swedish,
        "tamil" => Algorithm::Tamil,
        "turkish" => Algorithm::Turkish,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_at_which_the_stemmer_panics_is_its_own_stem() {
        let language = Language { stopwords: BTreeSet::new(), stemmer: Some(Stemmer::create(Algorithm::Greek)) };
        let word = "αντιθετε".as_bytes();
        assert_eq!(language.stem(word), word);
    }
}
