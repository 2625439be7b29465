//! Reads the pieces of a query's text, and knows the position for errors.

use quorate_keyspace::CmdError;
use quorate_keyspace::number::parse_int;

use super::Parameters;
use crate::value::parse_number;
use crate::words::{is_word_byte, read_word};

/// The punctuation that has a meaning in a query. All other punctuation separates words, like a space.
const OPERATORS: &[u8] = b"@:;$\"%{}[]()|-~*";

pub(super) struct Scanner<'a> {
    text: &'a [u8],
    pub(super) at: usize,
    parameters: &'a Parameters,
    /// The bytes of the parameters that were read. A short query could otherwise copy a long parameter very often.
    substituted: usize,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a [u8], parameters: &'a Parameters) -> Self {
        Self { text, at: 0, parameters, substituted: 0 }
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
                [byte, ..] if is_word_byte(byte) || OPERATORS.contains(&byte) => return Some(byte),
                _ => self.at += 1,
            }
        }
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
        let start = self.at;
        loop {
            match self.rest() {
                [b'\\', _, ..] => self.at += 2,
                [byte, ..] if !ends.contains(byte) => self.at += 1,
                _ => return &self.text[start..self.at],
            }
        }
    }

    /// The bytes after an opening quote, with their backslashes. It takes the closing quote too.
    pub(super) fn quoted(&mut self, quote: &str) -> Result<&'a [u8], CmdError> {
        let content = self.until(quote.as_bytes());
        self.expect(quote)?;
        Ok(content)
    }

    /// A parameter's value, or the bytes up to the next space or punctuation that ends a value.
    pub(super) fn value(&mut self, what: &str) -> Result<&'a [u8], CmdError> {
        self.skip_spaces();
        if let Some(value) = self.parameter()? {
            return Ok(value);
        }
        let value = self.until(b" \t\r\n,;[]{}()|");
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
        self.skip_spaces();
        let is_negated = self.rest().starts_with(b"-$");
        self.at += usize::from(is_negated || self.rest().starts_with(b"+$"));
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

/// Text without the backslashes that escape its bytes.
pub(super) fn unescape(text: &[u8]) -> Vec<u8> {
    let mut bytes = text.iter().copied();
    std::iter::from_fn(|| match bytes.next()? {
        b'\\' => bytes.next().or(Some(b'\\')),
        byte => Some(byte),
    })
    .collect()
}
