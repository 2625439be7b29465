//! The words or tags that a term finds.

use std::borrow::Cow;

use quorate_keyspace::CmdError;

use crate::budget::Budget;

pub(crate) enum Pattern {
    Exact(Vec<u8>),
    /// The words that have this stem, and differ from it.
    Forms(Vec<u8>),
    Prefix(Vec<u8>),
    /// The content of `w'…'`, in which `*` stands for any characters, `?` for one, and a backslash escapes.
    Wildcard(Vec<u8>),
    /// The wildcards that `*word` and `*word*` stand for.
    Suffix(Vec<u8>),
    Infix(Vec<u8>),
    /// The words that differ by at most this many characters.
    Fuzzy(Vec<char>, usize),
}

impl Pattern {
    /// A literal with a star before it, after it, or both.
    pub(super) fn affix(has_star_before: bool, literal: Vec<u8>, has_star_after: bool) -> Self {
        let escaped = || {
            let with_backslash = |byte: &u8| b"*?\\".contains(byte).then_some(b'\\').into_iter().chain([*byte]);
            literal.iter().flat_map(with_backslash).collect::<Vec<u8>>()
        };

        match (has_star_before, has_star_after) {
            (false, false) => Self::Exact(literal),
            (false, true) => Self::Prefix(literal),
            (true, false) => Self::Suffix([b"*", &escaped()[..]].concat()),
            (true, true) => Self::Infix([b"*", &escaped()[..], b"*"].concat()),
        }
    }

    /// The bytes with which all its matches begin.
    pub(super) fn start(&self) -> &[u8] {
        match self {
            Self::Exact(word) | Self::Prefix(word) => word,
            Self::Wildcard(pattern) => pattern.split(|byte| b"*?\\".contains(byte)).next().unwrap_or_default(),
            Self::Forms(_) | Self::Suffix(_) | Self::Infix(_) | Self::Fuzzy(..) => b"",
        }
    }

    /// Whether it finds a word. Only the index or a stemmer knows the forms of a stem, so those accept none.
    pub(super) fn accepts(&self, candidate: &[u8], budget: &Budget<'_>) -> Result<bool, CmdError> {
        budget.spend_on_bytes(candidate.len())?;
        match self {
            Self::Exact(word) => Ok(candidate == word),
            Self::Forms(_) => Ok(false),
            Self::Prefix(prefix) => Ok(candidate.starts_with(prefix)),
            Self::Wildcard(pattern) | Self::Suffix(pattern) | Self::Infix(pattern) => {
                matches_wildcard(pattern, candidate, budget)
            }
            Self::Fuzzy(word, edits) => {
                budget.spend(word.len())?;
                Ok(is_within_edits(word, String::from_utf8_lossy(candidate), *edits))
            }
        }
    }
}

/// The bytes of the character with which a text begins. A byte that is no UTF-8 is a character too.
fn character_length(text: &[u8]) -> usize {
    let is_continuation = |byte: &&u8| **byte & 0xc0 == 0x80;
    let most_continuations = (text[0].leading_ones() as usize).saturating_sub(1);
    1 + text[1..].iter().take(most_continuations).take_while(is_continuation).count()
}

/// After a mismatch, it retries only the last star, because all before that already matches at the earliest place. The
/// work can be the product of both lengths, so it has a limit.
fn matches_wildcard(mut pattern: &[u8], candidate: &[u8], budget: &Budget<'_>) -> Result<bool, CmdError> {
    /// About a tenth of a second.
    const MAX_STEPS: usize = 32 << 20;
    const STEPS_PER_UNIT: usize = 16;

    let mut text = candidate;
    // The pattern after the last star, and the text that the star has left.
    let mut retry: Option<(&[u8], &[u8])> = None;

    for steps in 0..MAX_STEPS {
        match (pattern, text) {
            ([b'*'], _) | ([], []) => return budget.spend(steps / STEPS_PER_UNIT).map(|()| !candidate.is_empty()),
            ([b'*', after @ ..], _) => {
                pattern = after;
                retry = Some((after, text));
            }
            (_, []) => return budget.spend(steps / STEPS_PER_UNIT).map(|()| false),
            ([b'?', after @ ..], _) => {
                pattern = after;
                text = &text[character_length(text)..];
            }
            _ if let Some(after) = after_literal(pattern, text[0]) => {
                pattern = after;
                text = &text[1..];
            }
            _ if let Some((after_star, left)) = retry => {
                pattern = after_star;
                text = &left[character_length(left)..];
                retry = Some((pattern, text));
            }
            _ => return budget.spend(steps / STEPS_PER_UNIT).map(|()| false),
        }
    }
    Err(too_much_work(candidate))
}

/// The rest of a pattern that begins with this byte, with or without a backslash.
fn after_literal(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [b'\\', own, after @ ..] | [own, after @ ..] => (*own == byte).then_some(after),
        [] => None,
    }
}

fn too_much_work(candidate: &[u8]) -> CmdError {
    let bytes = candidate.len();
    CmdError::new(format!(
        "ERR a pattern of the query needs too much work for a word or tag of {bytes} bytes; shorten the pattern, or use a prefix"
    ))
}

/// Whether the Levenshtein distance of two words is at most `edits`.
fn is_within_edits(word: &[char], candidate: Cow<'_, str>, edits: usize) -> bool {
    if candidate.chars().count().abs_diff(word.len()) > edits {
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
