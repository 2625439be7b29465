//! The patterns of feature level 6, for old log entries and archives. Their results and charges must not change.

use regex_lite::{Regex, RegexBuilder};

use crate::document::Document;
use crate::error::Result;
use crate::parse::unquote;

/// The sizes of compiled patterns. They are the same on all platforms of 64 bits.
const PATTERN_BYTES: [usize; 4] = [1 << 10, 4 << 10, 16 << 10, 64 << 10];
/// Limits of a pattern: its text, and the memory of a search, which is about its compiled size for each group.
const MAX_PATTERN_TEXT: usize = 16 << 10;
const MAX_SEARCH_BYTES: usize = 512 << 10;
const TOO_COMPLEX: &str = "ERR the regular expression is too long, or has too many groups; nothing was changed";
/// The work to parse a byte of a pattern, and the part of its size that a byte of the subject costs.
const COMPILE_WORK: usize = 200;
const BYTES_PER_WORK: usize = 32;

pub(crate) struct OriginalPattern {
    /// `None` if the pattern is malformed or too large. It then matches nothing.
    regex: Option<Regex>,
    /// The lowest size that the pattern fits, which bounds its work.
    bytes: usize,
}

impl OriginalPattern {
    pub(super) fn compile(text: &[u8], document: &Document<'_>) -> Result<Self> {
        if text.len() > MAX_PATTERN_TEXT {
            return Err(TOO_COMPLEX.into());
        }
        document.spend(COMPILE_WORK * text.len())?;

        let source = unquote(text);
        let source = String::from_utf8_lossy(&source);
        let mut pattern = Self { regex: None, bytes: 0 };
        for bytes in PATTERN_BYTES {
            pattern = Self { regex: RegexBuilder::new(&source).size_limit(bytes).build().ok(), bytes };
            if pattern.regex.is_some() {
                break;
            }
        }

        document.spend(pattern.bytes)?;
        Ok(pattern)
    }

    pub(super) fn is_match(&self, subject: &[u8], document: &Document<'_>) -> Result<bool> {
        let Some(regex) = &self.regex else { return Ok(false) };
        if self.bytes * regex.captures_len() > MAX_SEARCH_BYTES {
            return Err(TOO_COMPLEX.into());
        }

        document.spend(subject.len() * self.bytes / BYTES_PER_WORK)?;
        Ok(regex.is_match(&String::from_utf8_lossy(&unquote(subject))))
    }
}
