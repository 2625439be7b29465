//! Splits text into words, and finds their stems.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

use pagefind_stem::{Algorithm, Stemmer};
use quorate_keyspace::schema::{Definition, Field};

/// The words that an index ignores, unless its definition has a list of its own. It is RediSearch's list.
const STOPWORDS: &str = "a an and are as at be but by for if in into is it no not of on or such that the their then there \
                         these they this to was will with";
/// Shorter words are not indexed by their stems.
const MIN_STEMMED_BYTES: usize = 4;
/// Longer words have no stem, because a stemmer would take long for them.
const MAX_STEMMED_BYTES: usize = 100;

/// Whether a byte can be part of a word without a backslash before it.
#[inline]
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
    /// Few words are longer.
    const USUAL_BYTES: usize = 16;

    let mut word = Vec::with_capacity(USUAL_BYTES);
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

/// A word of a text.
pub(crate) struct Token<'a> {
    /// In lower case, and without backslashes.
    pub(crate) word: Cow<'a, [u8]>,
    /// Where the text has it.
    pub(crate) span: Range<usize>,
}

/// Whether a byte is part of a word, and stays the same in the index.
#[inline]
fn is_plain(byte: u8) -> bool {
    // A table is faster than comparisons, whose results the CPU cannot predict.
    const PLAIN: [bool; 256] = {
        let mut plain = [false; 256];
        let mut byte = 0;
        while byte < plain.len() {
            plain[byte] = matches!(byte as u8, b'a'..=b'z' | b'0'..=b'9' | b'_');
            byte += 1;
        }
        plain
    };
    PLAIN[usize::from(byte)]
}

/// Whether a text begins with a word.
#[inline]
pub(crate) fn begins_with_word(text: &[u8]) -> bool {
    match *text {
        [b'\\', _, ..] => true,
        [byte, ..] => is_word_byte(byte),
        [] => false,
    }
}

/// All words of a text. It copies only those that differ from their bytes in the text.
pub(crate) fn tokens(text: &[u8]) -> impl Iterator<Item = Token<'_>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = (end..text.len()).find(|at| begins_with_word(&text[*at..]))?;
        let rest = &text[start..];

        let plain = rest.iter().position(|byte| !is_plain(*byte)).unwrap_or(rest.len());
        if !begins_with_word(&rest[plain..]) {
            end = start + plain;
            return Some(Token { word: rest[..plain].into(), span: start..end });
        }

        let (mut word, length) = read_word(rest);
        if word.is_ascii() {
            word.make_ascii_lowercase();
        } else {
            word = lower_case(&word);
        }
        end = start + length;
        Some(Token { word: word.into(), span: start..end })
    })
}

/// The words in a value of a text field, including the stopwords. With `INDEXEMPTY`, an empty value is a word.
pub(crate) fn of_value<'a>(value: &'a [u8], field: &Field) -> impl Iterator<Item = Cow<'a, [u8]>> + use<'a> {
    let empty = (value.is_empty() && field.indexes_empty).then_some(value.into());
    tokens(value).map(|token| token.word).chain(empty)
}

/// Gives the words of a document their positions, which continue from field to field. Stopwords get none, so a phrase
/// ignores them.
#[derive(Default)]
pub(crate) struct Numbering {
    last_position: u32,
    /// The place of the last word's value among those of its field.
    last_value: usize,
}

impl Numbering {
    /// As in Redis, the values of a JSON array are this far apart.
    const VALUE_DISTANCE: u32 = 100;

    pub(crate) fn begin_field(&mut self) {
        self.last_value = 0;
    }

    /// The position of the next word, which is in this value of its field.
    #[inline]
    pub(crate) fn next_in(&mut self, value: usize) -> u32 {
        let distance = if value == self.last_value { 1 } else { Self::VALUE_DISTANCE };
        self.last_value = value;
        self.last_position = self.last_position.saturating_add(distance);
        self.last_position
    }
}

/// The rules of one index for its words.
pub(crate) struct Language {
    stopwords: BTreeSet<Vec<u8>>,
    stemmer: Stemmer,
}

impl Language {
    pub(crate) fn of(definition: &Definition) -> Self {
        let stopwords = match &definition.stopwords {
            Some(words) => words.iter().filter(|word| !word.is_empty()).map(|word| lower_case(word)).collect(),
            None => STOPWORDS.split(' ').map(Vec::from).collect(),
        };
        Self { stopwords, stemmer: Stemmer::create(algorithm_of(definition.language)) }
    }

    pub(crate) fn is_stopword(&self, word: &[u8]) -> bool {
        self.stopwords.contains(word)
    }

    /// The stem of a word in a query.
    pub(crate) fn stem<'a>(&self, word: &'a [u8]) -> Cow<'a, [u8]> {
        let text = std::str::from_utf8(word).ok().filter(|_| word.len() <= MAX_STEMMED_BYTES);
        // A word at which a stemmer panics has no stem. Otherwise one document would stop all indexes, on every
        // replica.
        let stem_of = |text: &'a str| std::panic::catch_unwind(|| self.stemmer.stem(text)).ok();
        match text.and_then(stem_of) {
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

fn algorithm_of(language: &str) -> Algorithm {
    match language {
        "arabic" => Algorithm::Arabic,
        "armenian" => Algorithm::Armenian,
        "basque" => Algorithm::Basque,
        "catalan" => Algorithm::Catalan,
        "danish" => Algorithm::Danish,
        "dutch" => Algorithm::Dutch_porter,
        "english" => Algorithm::English,
        "finnish" => Algorithm::Finnish,
        "french" => Algorithm::French,
        "german" => Algorithm::German,
        "greek" => Algorithm::Greek,
        "hindi" => Algorithm::Hindi,
        "hungarian" => Algorithm::Hungarian,
        "indonesian" => Algorithm::Indonesian,
        "irish" => Algorithm::Irish,
        "italian" => Algorithm::Italian,
        "lithuanian" => Algorithm::Lithuanian,
        "nepali" => Algorithm::Nepali,
        "norwegian" => Algorithm::Norwegian,
        "portuguese" => Algorithm::Portuguese,
        "romanian" => Algorithm::Romanian,
        "russian" => Algorithm::Russian,
        "serbian" => Algorithm::Serbian,
        "spanish" => Algorithm::Spanish,
        "swedish" => Algorithm::Swedish,
        "tamil" => Algorithm::Tamil,
        "turkish" => Algorithm::Turkish,
        "yiddish" => Algorithm::Yiddish,
        _ => unreachable!("invariant: each language of a definition has a stemmer, but not {language}"),
    }
}
