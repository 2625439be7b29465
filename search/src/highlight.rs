//! `HIGHLIGHT` and `SUMMARIZE`: puts tags around the matching words of a text, and cuts it down to the passages with
//! them. Clients compare the results, so the passages end where those of Redis do.

use std::collections::BTreeSet;
use std::ops::Range;

use quorate_keyspace::CmdError;

use crate::budget::Budget;
use crate::query::marks::Mark;
use crate::words::is_word_byte;

/// The marks of one fragment are at most this many words apart.
const MAX_GAP: usize = 8;
/// The assumed bytes of a word with its separator.
const WORD_BYTES: usize = 6;

/// What stands around a matching word.
#[derive(Debug, Default)]
pub(crate) struct Tags {
    pub(crate) opening: Vec<u8>,
    pub(crate) closing: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct Summary {
    /// `FRAGS`
    pub(crate) fragments: usize,
    /// `LEN`: about how many other words a fragment has.
    pub(crate) context_words: usize,
    /// It follows each fragment.
    pub(crate) separator: Vec<u8>,
}

/// How one field is shown.
#[derive(Clone, Copy)]
pub(crate) struct Style<'a> {
    pub(crate) tags: Option<&'a Tags>,
    pub(crate) summary: Option<&'a Summary>,
}

impl Style<'_> {
    /// The text that the reply shows.
    pub(crate) fn apply(self, text: &[u8], marks: &[Mark], budget: &Budget<'_>) -> Result<Vec<u8>, CmdError> {
        let no_tags = Tags::default();
        let tags = self.tags.unwrap_or(&no_tags);
        let separator_bytes = self.summary.map_or(0, |summary| summary.separator.len());
        budget.reserve(marks.len().saturating_mul(tags.opening.len() + tags.closing.len() + separator_bytes))?;

        Ok(match self.summary {
            Some(summary) if !marks.is_empty() => summarize(text, marks, summary, tags),
            Some(summary) if self.tags.is_none() => beginning(text, summary),
            _ => with_tags(text, 0..text.len(), marks, tags),
        })
    }
}

fn is_separator(byte: &u8) -> bool {
    !is_word_byte(*byte) && *byte != b'\\'
}

/// A passage of a text, which contains these marks.
fn with_tags(text: &[u8], passage: Range<usize>, marks: &[Mark], tags: &Tags) -> Vec<u8> {
    let mut shown = Vec::with_capacity(passage.len());
    let mut copied = passage.start;
    for Mark { span, .. } in marks {
        for piece in [&text[copied..span.start], &tags.opening, &text[span.clone()], &tags.closing] {
            shown.extend_from_slice(piece);
        }
        copied = span.end;
    }
    shown.extend_from_slice(&text[copied..passage.end]);
    shown
}

/// Turns each run of white space into one space.
fn with_single_spaces(mut text: Vec<u8>) -> Vec<u8> {
    text.iter_mut().filter(|byte| byte.is_ascii_whitespace()).for_each(|byte| *byte = b' ');
    text.dedup_by(|one, other| *one == b' ' && *other == b' ');
    text
}

/// The summary of a text without a match: its first words. The last one is omitted, because it may be cut off.
fn beginning(text: &[u8], summary: &Summary) -> Vec<u8> {
    let words = summary.context_words.saturating_mul(summary.fragments).saturating_add(1);
    let mut length = words.saturating_mul(WORD_BYTES).min(text.len());
    while text.get(length).is_some_and(|byte| byte & 0xc0 == 0x80) && length > 0 {
        length -= 1;
    }

    let head = with_single_spaces(text[..length].to_vec());
    let end = head.iter().rposition(is_separator).map_or(head.len(), |at| at + 1);
    head[..end].trim_ascii_end().to_vec()
}

/// Marks that are near to each other.
#[derive(Clone, Copy)]
struct Fragment<'a>(&'a [Mark]);

impl Fragment<'_> {
    fn start(self) -> usize {
        self.0[0].span.start
    }

    fn end(self) -> usize {
        self.0[self.0.len() - 1].span.end
    }

    /// The sum of the rarities of its distinct terms.
    fn score(self) -> f64 {
        let mut terms = BTreeSet::new();
        self.0.iter().filter(|mark| terms.insert(mark.term)).map(|mark| mark.rarity).sum()
    }

    /// The fragment with the words around it, within `limits`.
    fn passage(self, text: &[u8], limits: Range<usize>, context_words: usize) -> Range<usize> {
        let inner_words = self.0[self.0.len() - 1].position - self.0[0].position + 1 - self.0.len();
        if context_words <= inner_words {
            return self.start()..self.end();
        }
        let context_bytes = ((context_words - inner_words) / 2).saturating_mul(WORD_BYTES);

        // The outermost word on each side may be cut off, so it is omitted with its separators.
        let before = &text[self.start().saturating_sub(context_bytes).max(limits.start)..self.start()];
        let kept_before = before.iter().skip_while(|byte| !is_separator(byte)).skip_while(|byte| is_separator(byte));

        // The byte after the last mark always stays.
        let after = &text[self.end()..self.end().saturating_add(context_bytes).saturating_add(1).min(limits.end)];
        let kept_after =
            after.iter().rev().skip_while(|byte| !is_separator(byte)).skip_while(|byte| is_separator(byte));

        self.start() - kept_before.count()..self.end() + kept_after.count().max(after.len().min(1))
    }
}

/// The best fragments of a text, in their order.
fn summarize(text: &[u8], marks: &[Mark], summary: &Summary, tags: &Tags) -> Vec<u8> {
    let fragments = marks.chunk_by(|one, next| next.position - one.position <= MAX_GAP).map(Fragment);
    let mut scored: Vec<(f64, Fragment<'_>)> = fragments.map(|fragment| (fragment.score(), fragment)).collect();
    scored.sort_by(|one, other| other.0.total_cmp(&one.0));

    let mut best: Vec<Fragment<'_>> =
        scored.into_iter().take(summary.fragments).map(|(_, fragment)| fragment).collect();
    best.sort_by_key(|fragment| fragment.start());

    let mut shown = Vec::new();
    let mut previous_end = 0;
    for (at, fragment) in best.iter().enumerate() {
        let next_start = best.get(at + 1).map_or(text.len(), |next| next.start() + 1);
        let passage = fragment.passage(text, previous_end..next_start, summary.context_words);
        previous_end = fragment.end();

        shown.extend(with_single_spaces(with_tags(text, passage, fragment.0, tags)));
        shown.extend_from_slice(&summary.separator);
    }
    shown
}
