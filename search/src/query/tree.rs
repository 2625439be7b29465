//! A parsed query. It refers to fields by their positions in the schema.

use std::borrow::Cow;
use std::rc::Rc;

use quorate_keyspace::{CmdError, glob};

use crate::budget::Budget;
use crate::index::numbers::Range;
use crate::place::Circle;

/// The memory of a term in the tree, besides its text.
pub(super) const TERM_BYTES: usize = 128;

/// Some text fields.
pub(crate) type Fields = Rc<[usize]>;

pub(crate) struct Query {
    pub(crate) filter: Node,
    /// `KNN`: the result has only the nearest of the filter's matches.
    pub(crate) nearest: Option<Knn>,
}

pub(crate) enum Node {
    All,
    Nothing,
    And(Vec<Node>, Proximity),
    Or(Vec<Node>),
    Not(Box<Node>),
    /// `~`: it matches every document, and adds to the scores of those that its child matches.
    Optional(Box<Node>),
    Weighted(f64, Box<Node>),
    Word(Fields, Pattern),
    Tags(usize, Vec<Pattern>),
    Numbers(usize, Range),
    Places(usize, Circle),
    Missing(usize),
    Vectors(Box<VectorRange>),
}

/// How near to each other the words of an intersection have to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proximity {
    /// Maximum number of other words between them.
    pub(crate) slop: Option<usize>,
    pub(crate) is_in_order: bool,
}

impl Proximity {
    pub(crate) const PHRASE: Self = Self { slop: Some(0), is_in_order: true };

    pub(crate) fn is_any(self) -> bool {
        self == Self::default()
    }
}

pub(crate) struct Knn {
    pub(crate) field: usize,
    pub(crate) vector: Vec<f32>,
    pub(crate) count: usize,
    /// `EF_RUNTIME`
    pub(crate) ef: Option<usize>,
    /// The name of the distance in the rows.
    pub(crate) name: Vec<u8>,
}

pub(crate) struct VectorRange {
    pub(crate) field: usize,
    pub(crate) vector: Vec<f32>,
    pub(crate) radius: f32,
    pub(crate) epsilon: Option<f64>,
    /// The name of the distance in the rows, if they have it.
    pub(crate) name: Option<Vec<u8>>,
}

/// The words or tags that a term finds.
pub(crate) enum Pattern {
    Exact(Vec<u8>),
    /// A word, and in the fields with stems also the words with this stem.
    Stemmed {
        word: Vec<u8>,
        stem: Vec<u8>,
    },
    Prefix(Vec<u8>),
    /// In the syntax of KEYS.
    Glob(Vec<u8>),
    /// The words that differ by at most this many characters.
    Fuzzy(Vec<char>, usize),
}

impl Pattern {
    /// A literal with a star before it, after it, or both.
    pub(crate) fn affix(has_star_before: bool, literal: Vec<u8>, has_star_after: bool) -> Self {
        match (has_star_before, has_star_after) {
            (false, false) => Self::Exact(literal),
            (false, true) => Self::Prefix(literal),
            (true, _) => {
                let escaped = literal.into_iter().flat_map(|byte| [b'\\', byte]);
                Self::Glob([b'*'].into_iter().chain(escaped).chain(has_star_after.then_some(b'*')).collect())
            }
        }
    }

    /// The content of `w'…'`, in which only `*`, `?` and the backslash are special.
    pub(crate) fn wildcard(text: &[u8]) -> Self {
        let mut pattern = Vec::with_capacity(text.len());
        let mut is_escaped = false;
        for byte in text {
            if *byte == b'[' && !is_escaped {
                pattern.push(b'\\');
            }
            pattern.push(*byte);
            is_escaped = *byte == b'\\' && !is_escaped;
        }
        Self::Glob(pattern)
    }

    /// The bytes with which all its matches begin.
    pub(crate) fn start(&self) -> &[u8] {
        match self {
            Self::Exact(word) | Self::Stemmed { word, .. } | Self::Prefix(word) => word,
            Self::Glob(pattern) => pattern.split(|byte| b"*?\\".contains(byte)).next().unwrap_or_default(),
            Self::Fuzzy(..) => b"",
        }
    }

    /// Whether it finds a word, without regard to stems.
    pub(crate) fn accepts(&self, candidate: &[u8], budget: &Budget<'_>) -> Result<bool, CmdError> {
        budget.spend_on_bytes(candidate.len())?;
        match self {
            Self::Exact(word) | Self::Stemmed { word, .. } => Ok(candidate == word),
            Self::Prefix(prefix) => Ok(candidate.starts_with(prefix)),
            Self::Glob(pattern) => matches_glob(pattern, candidate, budget),
            Self::Fuzzy(word, edits) => {
                budget.spend(word.len())?;
                Ok(is_within_edits(word, String::from_utf8_lossy(candidate), *edits))
            }
        }
    }
}

/// Nothing can interrupt one match, whose work can be the product of both lengths. So that work has a limit.
fn matches_glob(pattern: &[u8], candidate: &[u8], budget: &Budget<'_>) -> Result<bool, CmdError> {
    /// About a tenth of a second.
    const MAX_STEPS: usize = 32 << 20;
    const STEPS_PER_UNIT: usize = 16;

    let mut steps_left = MAX_STEPS;
    let is_match = glob::matches_within(pattern, candidate, &mut steps_left);
    if steps_left == 0 {
        let bytes = candidate.len();
        return Err(CmdError::new(format!(
            "ERR a pattern of the query needs too much work for a word or tag of {bytes} bytes; shorten the pattern, or use a prefix"
        )));
    }

    budget.spend((MAX_STEPS - steps_left) / STEPS_PER_UNIT)?;
    Ok(is_match)
}

/// Whether the Levenshtein distance of two words is at most `edits`.
fn is_within_edits(word: &[char], candidate: Cow<'_, str>, edits: usize) -> bool {
    if candidate.is_empty() || candidate.chars().count().abs_diff(word.len()) > edits {
        return false;
    }

    // The distances between each prefix of `word` and the part of `candidate` that was read.
    let mut distances: Vec<usize> = (0..=word.len()).collect();
    for (read, character) in candidate.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut distances[0], read + 1);
        for (at, own) in word.iter().enumerate() {
            let substituted = diagonal + usize::from(*own != character);
            diagonal = distances[at + 1];
            distances[at + 1] = substituted.min(diagonal + 1).min(distances[at] + 1);
        }
        if distances.iter().all(|distance| *distance > edits) {
            return false;
        }
    }
    distances[word.len()] <= edits
}
