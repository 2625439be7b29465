//! Thompson's automaton over characters. A search follows all live states at once, and pays for each that it visits.
//!
//! A class is one state however large it is, so `\w{1,255}` stays small.

use std::collections::BTreeMap;

use regex_syntax::hir::{Class, Hir, HirKind, Look, Repetition};

use super::syntax::too_large;
use crate::document::Document;
use crate::error::Result;

/// The most states and subexpressions after all repetitions are written out. A state takes about 32 bytes, with its
/// part of a search.
const MAX_PARTS: usize = 100_000;

/// The work to compile a part, to read a character, to visit a state, and to search Unicode's tables.
const PART_WORK: usize = 20;
const CHAR_WORK: usize = 10;
const STATE_WORK: usize = 7;
const TABLE_WORK: usize = 30;

/// An index into [`Automaton::states`].
type StateId = u32;

#[derive(Clone, Copy)]
enum AutomatonState {
    Match,
    Char { wanted: char, next: StateId },
    Class { class: u32, next: StateId },
    Look { look: Look, next: StateId },
    Fork(StateId, StateId),
}

struct CharClass {
    /// A bit for each character of ASCII.
    ascii: u128,
    /// The first and last characters, in ascending order.
    ranges: Vec<(char, char)>,
}

impl CharClass {
    fn of(class: &Class) -> Self {
        let ranges: Vec<(char, char)> = match class {
            Class::Unicode(class) => class.iter().map(|range| (range.start(), range.end())).collect(),
            // The parser accepts only ASCII in such a class.
            Class::Bytes(class) => class.iter().map(|range| (range.start().into(), range.end().into())).collect(),
        };
        let ascii_chars = ranges.iter().flat_map(|(first, last)| *first..=*last).take_while(char::is_ascii);
        let ascii = ascii_chars.fold(0, |bits, char| bits | 1 << u32::from(char));
        Self { ascii, ranges }
    }

    fn contains(&self, char: char) -> bool {
        if char.is_ascii() {
            return self.ascii >> u32::from(char) & 1 == 1;
        }
        let at = self.ranges.partition_point(|(_, last)| *last < char);
        self.ranges.get(at).is_some_and(|(first, _)| *first <= char)
    }
}

pub(crate) struct Automaton {
    states: Vec<AutomatonState>,
    classes: Vec<CharClass>,
    start: StateId,
    /// A match can only begin at the start of the subject.
    is_anchored: bool,
    /// Counts the positions of all searches, so that none of them has to clear `visited_at`.
    position: u64,
    visited_at: Vec<u64>,
    /// The states to visit at this position, and at the next.
    pending: Vec<StateId>,
    following: Vec<StateId>,
}

impl Automaton {
    pub(super) fn compile(expression: &Hir, document: &Document<'_>) -> Result<Self> {
        let mut compiler = Compiler::default();
        let end = compiler.add(AutomatonState::Match)?;
        let start = compiler.compile(expression, end);
        document.spend(PART_WORK * compiler.parts)?;

        Ok(Self {
            start: start?,
            is_anchored: expression.properties().look_set_prefix().contains(Look::Start),
            position: 0,
            visited_at: vec![0; compiler.states.len()],
            states: compiler.states,
            classes: compiler.classes,
            pending: Vec::new(),
            following: Vec::new(),
        })
    }

    pub(super) fn is_match(&mut self, subject: &str, document: &Document<'_>) -> Result<bool> {
        self.pending.clear();
        self.following.clear();

        let mut before = None;
        for after in subject.chars().map(Some).chain([None]) {
            if before.is_none() || !self.is_anchored {
                self.pending.push(self.start);
            }
            if self.pending.is_empty() {
                break;
            }
            if self.advance(before, after, document)? {
                return Ok(true);
            }
            before = after;
        }
        Ok(false)
    }

    /// Visits the live states between two characters. Returns whether a match ends there.
    fn advance(&mut self, before: Option<char>, after: Option<char>, document: &Document<'_>) -> Result<bool> {
        let is_ascii = [before, after].iter().flatten().all(char::is_ascii);
        let state_work = if is_ascii { STATE_WORK } else { TABLE_WORK };
        let mut work = CHAR_WORK;
        self.position += 1;

        while let Some(id) = self.pending.pop() {
            if std::mem::replace(&mut self.visited_at[id as usize], self.position) == self.position {
                continue;
            }
            work += state_work;

            let is_in = |class: u32| after.is_some_and(|char| self.classes[class as usize].contains(char));
            match self.states[id as usize] {
                AutomatonState::Match => return document.spend(work).map(|()| true),
                AutomatonState::Char { wanted, next } if after == Some(wanted) => self.following.push(next),
                AutomatonState::Class { class, next } if is_in(class) => self.following.push(next),
                AutomatonState::Look { look, next } if holds(look, before, after) => self.pending.push(next),
                AutomatonState::Fork(one, other) => self.pending.extend([one, other]),
                AutomatonState::Char { .. } | AutomatonState::Class { .. } | AutomatonState::Look { .. } => {}
            }
        }

        std::mem::swap(&mut self.pending, &mut self.following);
        document.spend(work).map(|()| false)
    }
}

/// Whether an assertion holds between two characters. `None` is an end of the subject.
fn holds(look: Look, before: Option<char>, after: Option<char>) -> bool {
    let in_ascii_word = |char: Option<char>| char.is_some_and(|char| char.is_ascii_alphanumeric() || char == '_');
    let in_word = |char: Option<char>| match char {
        Some(char) if !char.is_ascii() => regex_syntax::is_word_character(char),
        _ => in_ascii_word(char),
    };
    let splits_crlf = before == Some('\r') && after == Some('\n');

    match look {
        Look::Start => before.is_none(),
        Look::End => after.is_none(),
        Look::StartLF => matches!(before, None | Some('\n')),
        Look::EndLF => matches!(after, None | Some('\n')),
        Look::StartCRLF => matches!(before, None | Some('\r' | '\n')) && !splits_crlf,
        Look::EndCRLF => matches!(after, None | Some('\r' | '\n')) && !splits_crlf,
        Look::WordAscii => in_ascii_word(before) != in_ascii_word(after),
        Look::WordAsciiNegate => in_ascii_word(before) == in_ascii_word(after),
        Look::WordStartAscii => !in_ascii_word(before) && in_ascii_word(after),
        Look::WordEndAscii => in_ascii_word(before) && !in_ascii_word(after),
        Look::WordStartHalfAscii => !in_ascii_word(before),
        Look::WordEndHalfAscii => !in_ascii_word(after),
        Look::WordUnicode => in_word(before) != in_word(after),
        Look::WordUnicodeNegate => in_word(before) == in_word(after),
        Look::WordStartUnicode => !in_word(before) && in_word(after),
        Look::WordEndUnicode => in_word(before) && !in_word(after),
        Look::WordStartHalfUnicode => !in_word(before),
        Look::WordEndHalfUnicode => !in_word(after),
    }
}

/// Compiles from the end of a pattern to its start, so that each new state knows its successor.
#[derive(Default)]
struct Compiler {
    states: Vec<AutomatonState>,
    classes: Vec<CharClass>,
    /// The copies of a repeated class share its ranges. Nothing depends on the order of these addresses.
    class_ids: BTreeMap<*const Class, u32>,
    parts: usize,
}

impl Compiler {
    fn count_part(&mut self) -> Result<()> {
        self.parts += 1;
        if self.parts > MAX_PARTS {
            return Err(too_large(&format!("{MAX_PARTS} parts, with its repetitions written out")));
        }
        Ok(())
    }

    fn add(&mut self, state: AutomatonState) -> Result<StateId> {
        self.count_part()?;
        self.states.push(state);
        Ok(self.states.len() as StateId - 1)
    }

    /// Returns a state that matches the expression, and then continues with `next`.
    fn compile(&mut self, expression: &Hir, next: StateId) -> Result<StateId> {
        self.count_part()?;
        match expression.kind() {
            HirKind::Empty => Ok(next),
            HirKind::Literal(literal) => {
                let text = String::from_utf8_lossy(&literal.0);
                text.chars().try_rfold(next, |next, wanted| self.add(AutomatonState::Char { wanted, next }))
            }
            HirKind::Class(class) => {
                let class = *self.class_ids.entry(class).or_insert_with(|| {
                    self.classes.push(CharClass::of(class));
                    self.classes.len() as u32 - 1
                });
                self.add(AutomatonState::Class { class, next })
            }
            HirKind::Look(look) => self.add(AutomatonState::Look { look: *look, next }),
            HirKind::Capture(group) => self.compile(&group.sub, next),
            HirKind::Concat(parts) => parts.iter().try_rfold(next, |next, part| self.compile(part, next)),
            HirKind::Alternation(branches) => {
                let mut start = self.compile(&branches[0], next)?;
                for branch in &branches[1..] {
                    let branch = self.compile(branch, next)?;
                    start = self.add(AutomatonState::Fork(start, branch))?;
                }
                Ok(start)
            }
            HirKind::Repetition(repetition) => self.repeat(repetition, next),
        }
    }

    fn repeat(&mut self, Repetition { min, max, sub, .. }: &Repetition, next: StateId) -> Result<StateId> {
        let mut start = next;
        let mut required = *min;
        match max {
            // Each optional copy can leave directly, so that only one of them is live for each start of a match.
            Some(max) => {
                for _ in *min..*max {
                    let copy = self.compile(sub, start)?;
                    start = self.add(AutomatonState::Fork(copy, next))?;
                }
            }
            // The body of the loop is also the last required copy.
            None => {
                let fork = self.add(AutomatonState::Fork(next, next))?;
                let body = self.compile(sub, fork)?;
                self.states[fork as usize] = AutomatonState::Fork(body, next);
                start = if required == 0 { fork } else { body };
                required = required.saturating_sub(1);
            }
        }

        (0..required).try_fold(start, |next, _| self.compile(sub, next))
    }
}
