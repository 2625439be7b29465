//! The regular expressions of `=~`.
//!
//! `regex-syntax` parses them, as in Redis. The matcher is our own, because no library reports the work that a search
//! has done, and a charge for the worst case would refuse common patterns.

mod automaton;
mod original;
mod syntax;

use self::automaton::Automaton;
use self::original::OriginalPattern;
use crate::document::Document;
use crate::error::{Error, Result};
use crate::parse::unquote;
use crate::rules::Rules;

/// A compiled pattern.
pub(crate) enum Pattern {
    Original(OriginalPattern),
    Unicode(Automaton),
    /// The server that first ran the command could not compile it either.
    Malformed,
}

impl Pattern {
    /// Compiles the string with this canonical text. The document pays for the work.
    pub(crate) fn compile(text: &[u8], document: &Document<'_>) -> Result<Self> {
        if document.rules().has_original_paths() {
            return OriginalPattern::compile(text, document).map(Self::Original);
        }

        match syntax::parse(&String::from_utf8_lossy(&unquote(text)), document)? {
            syntax::Parsed::Valid(expression) => Automaton::compile(&expression, document).map(Self::Unicode),
            syntax::Parsed::Malformed(why) if document.rules() == Rules::Revised => {
                Err(Error(format!("ERR the regular expression is malformed: {why}; nothing was changed")))
            }
            syntax::Parsed::Malformed(_) => Ok(Self::Malformed),
        }
    }

    /// Searches the string with this canonical text.
    pub(crate) fn is_match(&mut self, subject: &[u8], document: &Document<'_>) -> Result<bool> {
        match self {
            Self::Original(pattern) => pattern.is_match(subject, document),
            Self::Unicode(automaton) => {
                document.spend(subject.len())?;
                automaton.is_match(&String::from_utf8_lossy(&unquote(subject)), document)
            }
            Self::Malformed => Ok(false),
        }
    }
}
