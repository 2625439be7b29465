//! Reads the pieces of a query's text, and knows the position for errors.

use quorate_keyspace::CmdError;
use quorate_keyspace::number::parse_int;

use super::{Dialect, Parameters, QueryText};
use crate::value::parse_number;
use crate::words::{is_word_byte, read_word};

/// The punctuation that has a meaning in a query. All other punctuation separates words, like a space.
const OPERATORS: &[u8] = b"@:;$\"%{}[]()|-~*";

pub(super) struct Scanner<'a> {
    text: &'a [u8],
    pub(super) at: usize,
    dialect: Dialect,
    parameters: &'a Parameters,
    /// The bytes of the parameters that were read. A short query could otherwise copy a long parameter very often.
    substituted: usize,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(query: &'a QueryText) -> Self {
        Self { text: &query.text, at: 0, dialect: query.dialect, parameters: &query.parameters, substituted: 0 }
    }

    pub(super) fn rest(&self) -> &'a [u8] {
        &self.text[self.at..]
    }

    /// An error about the text at this position.
    pub(super) fn error_at(&self, at: usize, what: &str, advice: &str) -> CmdError {
        let rest = &self.text[at..];
        let word = &rest[..read_word(rest).1.max(1).min(rest.len())];
        let near = if word.is_empty() { "the end".into() } else { CmdError::excerpt(word) };
        CmdError::new(format!("{what} at offset {at} near {near}: {advice}"))
    }

    pub(super) fn expected(&self, what: &str) -> CmdError {
        self.error_at(self.at, "Syntax error", &format!("expected {what}"))
    }

    /// Skips what separates terms, and returns the next byte.
    pub(super) fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.rest() {
                [] => return None,
                [b'\\', _, ..] | [b'=', b'>', ..] => return Some(self.text[self.at]),
                [b'\'', ..] if self.is_at_quoted_term() => return Some(b'\''),
                [byte, ..] if is_word_byte(byte) || OPERATORS.contains(&byte) => return Some(byte),
                _ => self.at += 1,
            }
        }
    }

    /// Whether the single quote at this position begins a term. Otherwise it separates words, like an apostrophe.
    fn is_at_quoted_term(&self) -> bool {
        match self.dialect {
            // Ignoring the empty text would drop a condition.
            Dialect::One => {
                let before = || self.text[..self.at].trim_ascii_end();
                self.rest().starts_with(b"''") && matches!(before(), [.., b':' | b'('])
            }
            Dialect::Two => self.is_at_quotes(),
        }
    }

    /// Whether a quote comes next, which another one closes.
    pub(super) fn is_at_quotes(&self) -> bool {
        match self.rest() {
            [quote @ (b'"' | b'\''), content @ ..] => length_until(content, &[*quote]) < content.len(),
            _ => false,
        }
    }

    /// Whether `w'…'` or `w"…"` comes next.
    pub(super) fn is_at_wildcard(&self) -> bool {
        match self.rest() {
            [b'w', b'\'', ..] => true,
            [b'w', b'"', ..] => self.dialect == Dialect::Two,
            _ => false,
        }
    }

    /// The pattern of the wildcard at this position.
    pub(super) fn wildcard(&mut self) -> Result<&'a [u8], CmdError> {
        self.at += 1;
        let quote = self.rest()[0];
        if self.rest().get(1) != Some(&b'$') {
            return self.quoted();
        }

        self.at += 1;
        let value = self.parameter()?.unwrap_or_default();
        self.expect(&char::from(quote).to_string())?;
        Ok(value)
    }

    /// Reads ahead, and returns to this position.
    pub(super) fn look_ahead<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        let start = self.at;
        let result = read(self);
        self.at = start;
        result
    }

    pub(super) fn skip_spaces(&mut self) {
        self.at = self.text.len() - self.rest().trim_ascii_start().len();
    }

    /// Takes these bytes if they come next, without anything before them.
    pub(super) fn take_adjacent(&mut self, bytes: &[u8]) -> bool {
        let is_next = self.rest().starts_with(bytes);
        self.at += if is_next { bytes.len() } else { 0 };
        is_next
    }

    /// Takes these bytes if they come after any spaces.
    pub(super) fn take(&mut self, bytes: &[u8]) -> bool {
        self.skip_spaces();
        self.take_adjacent(bytes)
    }

    pub(super) fn expect(&mut self, bytes: &str) -> Result<(), CmdError> {
        if self.take(bytes.as_bytes()) { Ok(()) } else { Err(self.expected(&format!("'{bytes}'"))) }
    }

    /// Takes a word if it comes next, in any case.
    pub(super) fn take_keyword(&mut self, keyword: &str) -> bool {
        self.skip_spaces();
        let (word, length) = read_word(self.rest());
        let is_next = word.eq_ignore_ascii_case(keyword.as_bytes());
        self.at += if is_next { length } else { 0 };
        is_next
    }

    /// The word at this position, without its backslashes.
    pub(super) fn word(&mut self, what: &str) -> Result<Vec<u8>, CmdError> {
        let (word, length) = read_word(self.rest());
        if length == 0 {
            return Err(self.expected(what));
        }
        self.at += length;
        Ok(word)
    }

    /// The value of the parameter at this position, if there is one.
    pub(super) fn parameter(&mut self) -> Result<Option<&'a [u8]>, CmdError> {
        const MAX_SUBSTITUTED_BYTES: usize = 16 << 20;

        if !self.take_adjacent(b"$") {
            return Ok(None);
        }
        let name = self.word("the name of a parameter")?;
        let unknown = || CmdError::new(format!("No such parameter `{}`", CmdError::excerpt(&name)));
        let value = self.parameters.get(&name).ok_or_else(unknown)?;

        self.substituted += value.len();
        if self.substituted > MAX_SUBSTITUTED_BYTES {
            return Err(CmdError::fixed("ERR the query exceeds 16 MB with its parameters"));
        }
        Ok(Some(value))
    }

    /// The bytes before the next of the `ends` that has no backslash before it, with their backslashes.
    pub(super) fn until(&mut self, ends: &[u8]) -> &'a [u8] {
        let content = &self.rest()[..length_until(self.rest(), ends)];
        self.at += content.len();
        content
    }

    /// The bytes between the quote at this position and the next one, with their backslashes.
    pub(super) fn quoted(&mut self) -> Result<&'a [u8], CmdError> {
        let quote = self.rest()[0];
        self.at += 1;
        let content = self.until(&[quote]);
        self.expect(&char::from(quote).to_string())?;
        Ok(content)
    }

    /// A parameter's value, a text in quotes, or the bytes up to the next space or punctuation that ends a value.
    pub(super) fn value(&mut self, what: &str) -> Result<&'a [u8], CmdError> {
        self.skip_spaces();
        if let Some(value) = self.parameter()? {
            return Ok(value);
        }
        let value = if self.is_at_quotes() { self.quoted()? } else { self.until(b" \t\r\n,;[]{}()|~@") };
        if value.is_empty() { Err(self.expected(what)) } else { Ok(value) }
    }

    /// A value that `parse` accepts.
    pub(super) fn parsed<T>(&mut self, what: &str, parse: impl FnOnce(&[u8]) -> Option<T>) -> Result<T, CmdError> {
        self.skip_spaces();
        let start = self.at;
        let value = self.value(what)?;
        parse(value).ok_or_else(|| self.error_at(start, "Syntax error", &format!("expected {what}")))
    }

    pub(super) fn number(&mut self) -> Result<f64, CmdError> {
        let mut is_negated = false;
        self.take(b"+");
        while self.take(b"-") {
            is_negated = !is_negated;
        }

        let number = self.parsed("a number", parse_number)?;
        Ok(if is_negated { -number } else { number })
    }

    /// A number that is not negative.
    pub(super) fn magnitude(&mut self) -> Result<f64, CmdError> {
        self.parsed("a number that is not negative", |text| parse_number(text).filter(|number| *number >= 0.0))
    }

    pub(super) fn count(&mut self) -> Result<usize, CmdError> {
        self.parsed("a whole number that is not negative", |text| usize::try_from(parse_int(text)?).ok())
    }
}

/// The number of bytes before the first of the `ends` that has no backslash before it.
pub(super) fn length_until(text: &[u8], ends: &[u8]) -> usize {
    let mut length = 0;
    loop {
        match text[length..] {
            [b'\\', _, ..] => length += 2,
            [byte, ..] if !ends.contains(&byte) => length += 1,
            _ => return length,
        }
    }
}

/// Text without the backslashes that escape its bytes.
pub(super) fn unescape(text: &[u8]) -> Vec<u8> {
    without_escapes(text, |_| true)
}

/// A parameter or a quoted text without its escapes. As in Redis, a backslash escapes only punctuation and spaces
/// there, so `C:\Users` stays as it is.
pub(super) fn unescape_punctuation(text: &[u8]) -> Vec<u8> {
    without_escapes(text, |byte| byte.is_ascii_punctuation() || byte.is_ascii_whitespace())
}

fn without_escapes(text: &[u8], is_escapable: fn(&u8) -> bool) -> Vec<u8> {
    let mut bytes = text.iter().copied().peekable();
    std::iter::from_fn(|| match bytes.next()? {
        b'\\' => bytes.next_if(is_escapable).or(Some(b'\\')),
        byte => Some(byte),
    })
    .collect()
}
