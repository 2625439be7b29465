//! Lua 5.1's string patterns.
//!
//! A pattern ends at its first zero byte, as in the C version. Backtracking keeps its choices on the heap, so a long
//! pattern cannot exhaust the stack; every comparison is a step that the caller limits.

use std::ops::Range;

/// Maximum number of captures in one pattern.
pub const MAX_CAPTURES: usize = 32;
/// Maximum number of choices that a match may remember. A pattern adds one for each repetition in it.
const MAX_CHOICES: usize = 1 << 14;

/// Why a match ended without a result.
#[derive(Debug, PartialEq, Eq)]
pub enum Fault {
    /// The pattern is malformed: Lua's error text.
    Malformed(&'static str),
    /// The steps are used up.
    Exhausted,
}

/// The capture of a pair of parentheses.
#[derive(Debug, PartialEq, Eq, Clone)]
pub enum Captured {
    /// Part of the text.
    Part(Range<usize>),
    /// `()`: a position, counted from 1.
    Position(usize),
}

#[derive(Clone, Copy)]
enum Length {
    Open,
    Position,
    Closed(usize),
}

#[derive(Clone, Copy)]
struct Capture {
    start: usize,
    length: Length,
}

/// An alternative to try if the rest of the match fails.
enum Choice {
    /// Give back one repetition, until only `least` of the text is consumed.
    Shorter { least: usize, at: usize, rest: usize },
    /// Consume one more repetition of the item.
    Longer { at: usize, item: usize, end: usize },
    /// Forget the last capture.
    Forget,
    /// Open a closed capture again.
    Reopen(usize),
}

/// The next position in the text and in the pattern; `None` if the match failed.
type Next = Option<(usize, usize)>;

/// Matches one pattern at positions of one text.
pub struct Matcher<'a> {
    /// The text.
    pub text: &'a [u8],
    pattern: &'a [u8],
    captures: [Capture; MAX_CAPTURES],
    level: usize,
    choices: Vec<Choice>,
    /// Steps left.
    pub steps: u64,
    /// Maximum number of choices.
    pub max_choices: usize,
    /// Whether steps count the work that was done, and `[a-%%]` contains `]` as in the C version.
    pub is_exact: bool,
    /// A bit for each repetition in the pattern and each position at which it was tried. Empty unless
    /// [`skip_repeated_attempts`](Matcher::skip_repeated_attempts) was called.
    tried: Vec<u64>,
}

/// Cuts a text at its first zero byte, where C's strings end.
pub fn c_str(text: &[u8]) -> &[u8] {
    memchr::memchr(0, text).map_or(text, |end| &text[..end])
}

/// Whether the pattern contains no magic character, so that it equals a plain text.
pub fn is_plain(pattern: &[u8]) -> bool {
    !c_str(pattern).iter().any(|byte| b"^$*+?.([%-".contains(byte))
}

impl<'a> Matcher<'a> {
    /// `pattern` comes without the leading `^` of an anchored match.
    pub fn new(text: &'a [u8], pattern: &'a [u8], is_exact: bool) -> Self {
        let capture = Capture { start: 0, length: Length::Open };
        let pattern = c_str(pattern);
        Matcher {
            text,
            pattern,
            captures: [capture; MAX_CAPTURES],
            level: 0,
            choices: Vec::new(),
            steps: 0,
            max_choices: MAX_CHOICES,
            is_exact,
            tried: Vec::new(),
        }
    }

    /// Lets the next [`find`](Matcher::find) skip attempts that have failed before, so that it takes polynomial time.
    /// Does nothing if that needs more memory than `bytes`, or if the outcome of an attempt may depend on captures.
    pub fn skip_repeated_attempts(&mut self, bytes: usize) {
        let words = ((self.text.len() + 1) * self.pattern.len()).div_ceil(64);
        if 8 * words <= bytes && !self.pattern.windows(2).any(|pair| matches!(pair, [b'%', b'0'..=b'9'])) {
            self.tried = vec![0; words];
        }
    }

    /// Records an attempt. Returns whether it was made before. Then it has failed, because a match never returns to an
    /// item without backtracking.
    fn is_repeated(&mut self, at: usize, item: usize) -> bool {
        let bit = item * (self.text.len() + 1) + at;
        let Some(word) = self.tried.get_mut(bit / 64) else { return false };
        std::mem::replace(word, *word | 1 << (bit % 64)) & 1 << (bit % 64) != 0
    }

    /// Matches at one position of the text. Returns the end of the match.
    pub fn match_at(&mut self, start: usize) -> Result<Option<usize>, Fault> {
        self.level = 0;
        self.choices.clear();
        let (mut at, mut item) = (start, 0);
        while item < self.pattern.len() {
            let next = match self.advance(at, item)? {
                None => self.backtrack()?,
                next => next,
            };
            match next {
                Some(next) => (at, item) = next,
                None => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    /// Finds the first match at or after `from`.
    pub fn find(&mut self, from: usize) -> Result<Option<Range<usize>>, Fault> {
        for start in from..=self.text.len() {
            if let Some(end) = self.match_at(start)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Number of captures of the last match.
    pub fn captures(&self) -> usize {
        self.level
    }

    /// The capture with this index, counted from 0. Without captures, the first one is the whole match.
    pub fn capture(&self, index: usize, whole: &Range<usize>) -> Result<Captured, Fault> {
        if index >= self.level {
            return match index {
                0 => Ok(Captured::Part(whole.clone())),
                _ => Err(Fault::Malformed("invalid capture index")),
            };
        }
        let Capture { start, length } = self.captures[index];
        match length {
            Length::Open => Err(Fault::Malformed("unfinished capture")),
            Length::Position => Ok(Captured::Position(start + 1)),
            Length::Closed(length) => Ok(Captured::Part(start..start + length)),
        }
    }

    fn spend(&mut self, steps: usize) -> Result<(), Fault> {
        self.steps = self.steps.checked_sub(steps as u64).ok_or(Fault::Exhausted)?;
        Ok(())
    }

    /// A byte of the pattern, 0 after its end.
    fn peek(&self, item: usize) -> u8 {
        self.pattern.get(item).copied().unwrap_or(0)
    }

    /// Remembers how to continue after a failure.
    fn remember(&mut self, choice: Choice) -> Result<(), Fault> {
        if self.choices.len() >= self.max_choices {
            return Err(Fault::Malformed("pattern too complex"));
        }
        self.choices.push(choice);
        Ok(())
    }

    /// Remembers what to undo after a failure. That is pointless if there is nothing else to try.
    fn undo_with(&mut self, choice: Choice) -> Result<(), Fault> {
        if self.choices.is_empty() { Ok(()) } else { self.remember(choice) }
    }

    fn backtrack(&mut self) -> Result<Next, Fault> {
        while let Some(choice) = self.choices.last_mut() {
            self.steps = self.steps.checked_sub(1).ok_or(Fault::Exhausted)?;
            match choice {
                Choice::Shorter { least, at, rest } if *at > *least => {
                    *at -= 1;
                    return Ok(Some((*at, *rest)));
                }
                Choice::Longer { at, item, end } => {
                    let (tried, item, end) = (*at, *item, *end);
                    *at += 1;
                    if self.is_match(tried, item, end)? && !self.is_repeated(tried + 1, item) {
                        return Ok(Some((tried + 1, end + 1)));
                    }
                }
                Choice::Shorter { .. } => {}
                Choice::Forget => self.level -= 1,
                Choice::Reopen(index) => self.captures[*index].length = Length::Open,
            }
            self.choices.pop();
        }
        Ok(None)
    }

    /// Matches the item of the pattern that starts at `item`.
    fn advance(&mut self, at: usize, item: usize) -> Result<Next, Fault> {
        self.spend(1)?;
        match (self.peek(item), self.peek(item + 1)) {
            (b'(', b')') => self.open(at, item + 2, Length::Position),
            (b'(', _) => self.open(at, item + 1, Length::Open),
            (b')', _) => self.close(at, item + 1),
            (b'$', _) if item + 1 == self.pattern.len() => Ok((at == self.text.len()).then_some((at, item + 1))),
            (b'%', b'b') => self.balanced(at, item + 2),
            (b'%', b'f') => self.frontier(at, item + 2),
            (b'%', digit @ b'0'..=b'9') => self.repeated_capture(at, item + 2, digit),
            _ => self.repetition(at, item),
        }
    }

    fn open(&mut self, at: usize, rest: usize, length: Length) -> Result<Next, Fault> {
        let slot = self.captures.get_mut(self.level).ok_or(Fault::Malformed("too many captures"))?;
        *slot = Capture { start: at, length };
        self.level += 1;
        self.undo_with(Choice::Forget)?;
        Ok(Some((at, rest)))
    }

    fn close(&mut self, at: usize, rest: usize) -> Result<Next, Fault> {
        let open = self.captures[..self.level].iter().rposition(|capture| matches!(capture.length, Length::Open));
        let index = open.ok_or(Fault::Malformed("invalid pattern capture"))?;
        self.captures[index].length = Length::Closed(at - self.captures[index].start);
        self.undo_with(Choice::Reopen(index))?;
        Ok(Some((at, rest)))
    }

    /// `%bxy`: from an `x` to the `y` that balances it.
    fn balanced(&mut self, at: usize, delimiters: usize) -> Result<Next, Fault> {
        let (open, close) = (self.peek(delimiters), self.peek(delimiters + 1));
        if close == 0 {
            return Err(Fault::Malformed("unbalanced pattern"));
        }
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1usize;
        for (passed, &byte) in self.text[at + 1..].iter().enumerate() {
            if byte == close {
                depth -= 1;
                if depth == 0 {
                    self.spend(passed)?;
                    return Ok(Some((at + passed + 2, delimiters + 2)));
                }
            } else if byte == open {
                depth += 1;
            }
        }
        self.spend(self.text.len() - at)?;
        Ok(None)
    }

    /// `%f[set]`: between a character outside the set and one inside. The ends of the text count as zero bytes.
    fn frontier(&mut self, at: usize, set: usize) -> Result<Next, Fault> {
        if self.peek(set) != b'[' {
            return Err(Fault::Malformed("missing '[' after '%f' in pattern"));
        }
        let end = self.item_end(set)?;
        let before = at.checked_sub(1).map_or(0, |before| self.text[before]);
        let after = self.text.get(at).copied().unwrap_or(0);
        let is_frontier = !self.is_in_set(before, set, end)? && self.is_in_set(after, set, end)?;
        Ok(is_frontier.then_some((at, end)))
    }

    /// `%1`: the text of a capture once more.
    fn repeated_capture(&mut self, at: usize, rest: usize, digit: u8) -> Result<Next, Fault> {
        let index = usize::from(digit).checked_sub(usize::from(b'1')).filter(|&index| index < self.level);
        let capture = index.map(|index| self.captures[index]);
        let (start, length) = match capture {
            None | Some(Capture { length: Length::Open, .. }) => {
                return Err(Fault::Malformed("invalid capture index"));
            }
            Some(Capture { length: Length::Position, .. }) => return Ok(None),
            Some(Capture { start, length: Length::Closed(length) }) => (start, length),
        };
        let text = self.text;
        let captured = &text[start..start + length];
        if !self.is_exact {
            self.spend(length / 16)?;
            return Ok(text[at..].starts_with(captured).then_some((at + length, rest)));
        }
        let Some(next) = text.get(at..at + length) else { return Ok(None) };
        let same = captured.chunks(64).zip(next.chunks(64)).take_while(|(captured, next)| captured == next).count();
        self.spend(same)?;
        Ok((64 * same >= length).then_some((at + length, rest)))
    }

    /// A single character, perhaps repeated.
    fn repetition(&mut self, at: usize, item: usize) -> Result<Next, Fault> {
        let end = self.item_end(item)?;
        let (least, most) = match self.peek(end) {
            b'?' | b'*' | b'+' | b'-' if self.is_repeated(at, item) => return Ok(None),
            b'?' => (0, 1),
            b'*' => (0, usize::MAX),
            b'+' => (1, usize::MAX),
            b'-' => {
                self.remember(Choice::Longer { at, item, end })?;
                return Ok(Some((at, end + 1)));
            }
            _ => return Ok(self.is_match(at, item, end)?.then_some((at + 1, end))),
        };
        let mut count = 0;
        while count < most && self.is_match(at + count, item, end)? {
            count += 1;
            if most > 1 && self.is_repeated(at + count, item) {
                break;
            }
        }
        if count > least {
            self.remember(Choice::Shorter { least: at + least, at: at + count, rest: end + 1 })?;
        }
        Ok((count >= least).then_some((at + count, end + 1)))
    }

    /// The end of the single-character item that starts here.
    fn item_end(&mut self, item: usize) -> Result<usize, Fault> {
        let mut end = item + 1;
        match self.peek(item) {
            b'%' if end >= self.pattern.len() => Err(Fault::Malformed("malformed pattern (ends with '%')")),
            b'%' => Ok(end + 1),
            b'[' => {
                end += usize::from(self.peek(end) == b'^');
                // A bracket right at the start belongs to the set.
                loop {
                    match self.pattern.get(end) {
                        None => {
                            self.spend(if self.is_exact { (end - item) / 2 } else { 0 })?;
                            return Err(Fault::Malformed("malformed pattern (missing ']')"));
                        }
                        Some(b'%') if end + 1 < self.pattern.len() => end += 2,
                        Some(_) => end += 1,
                    }
                    if self.peek(end) == b']' {
                        self.spend((end - item) / if self.is_exact { 2 } else { 16 })?;
                        return Ok(end + 1);
                    }
                }
            }
            _ => Ok(end),
        }
    }

    /// Whether the text has a character here that the single-character item accepts.
    fn is_match(&mut self, at: usize, item: usize, end: usize) -> Result<bool, Fault> {
        let Some(&byte) = self.text.get(at) else { return Ok(false) };
        self.spend(1)?;
        match self.pattern[item] {
            b'.' => Ok(true),
            b'%' => Ok(is_in_class(byte, self.pattern[item + 1])),
            b'[' => self.is_in_set(byte, item, end),
            literal => Ok(byte == literal),
        }
    }

    /// Whether a set such as `[^%w_a-f]` contains the byte.
    fn is_in_set(&mut self, byte: u8, set: usize, end: usize) -> Result<bool, Fault> {
        let mut members = &self.pattern[set + 1..end - 1];
        let is_inverted = members.first() == Some(&b'^');
        if is_inverted {
            members = &members[1..];
        }
        self.spend(members.len() / 4)?;
        loop {
            let (is_member, rest) = match *members {
                [] => return Ok(is_inverted),
                [b'%', class, ref rest @ ..] => (is_in_class(byte, class), rest),
                [b'%'] if self.is_exact => (byte == b']', &[][..]),
                [low, b'-', high, ref rest @ ..] => ((low..=high).contains(&byte), rest),
                [member, ref rest @ ..] => (byte == member, rest),
            };
            if is_member {
                return Ok(!is_inverted);
            }
            members = rest;
        }
    }
}

/// Whether a class such as `%a` contains the byte. The class of an upper-case letter is the complement.
fn is_in_class(byte: u8, class: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == class,
    };
    is_member != class.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_match_ends_when_its_steps_are_used_up() {
        let text = [b'a'; 1000];
        for pattern in ["a*a*a*a*a*b", "a-a-a-a-a-b", "(a?)(a?)(a*)%1%2%3b", "%f[b]", "%b()"] {
            let mut matcher = Matcher::new(&text, pattern.as_bytes(), true);
            matcher.steps = 900;
            assert_eq!(matcher.find(0), Err(Fault::Exhausted), "{pattern}");
        }
    }

    #[test]
    fn skipping_repeated_attempts_changes_no_result() {
        let items = ["a*", "a+", "a-", "a?", ".-", ".+", "(b*)", "b", "$", "%f[b]"];
        for number in 0..10_000 {
            let pattern: String = [1, 10, 100, 1000].iter().map(|digit| items[number / digit % 10]).collect();
            for text in ["aaab", "abaabbac", "caacaab"] {
                let [plain, skipping] = [0, 1000].map(|bytes| {
                    let mut matcher = Matcher::new(text.as_bytes(), pattern.as_bytes(), true);
                    matcher.steps = u64::MAX;
                    matcher.skip_repeated_attempts(bytes);
                    matcher.find(0).unwrap().map(|whole| (matcher.capture(0, &whole), whole))
                });
                assert_eq!(plain, skipping, "{pattern} in {text}");
            }
        }
    }

    #[test]
    fn long_patterns_need_no_stack() {
        let pattern = "a?".repeat(1_000_000);
        let mut matcher = Matcher::new(b"aaa", pattern.as_bytes(), true);
        matcher.steps = u64::MAX;
        assert_eq!(matcher.find(0), Ok(Some(0..3)));
    }
}
