//! A cursor over the arguments of a command, with Redis' rules for numbers and keywords.

use crate::base::error::CmdError;
use crate::base::number;

/// The arguments of a command. A handler gets the cursor after the name, and after the subcommand's name if there is
/// one.
#[derive(Clone, Debug)]
pub struct Args<'a> {
    all: &'a [&'a [u8]],
    at: usize,
}

impl<'a> Args<'a> {
    /// `at` is the index of the first argument for the handler: 1, or 2 for a subcommand.
    #[inline]
    pub fn new(all: &'a [&'a [u8]], at: usize) -> Self {
        Self { all, at }
    }

    /// All arguments, including the name.
    #[inline]
    pub fn all(&self) -> &'a [&'a [u8]] {
        self.all
    }

    /// The remaining arguments.
    #[inline]
    pub fn rest(&self) -> &'a [&'a [u8]] {
        self.all.get(self.at..).unwrap_or_default()
    }

    /// Number of remaining arguments.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.all.len().saturating_sub(self.at)
    }

    /// Whether no argument remains.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.remaining() == 0
    }

    /// Takes the next argument. The arity check guarantees the first ones; a later one that is missing is a syntax
    /// error.
    #[expect(clippy::should_implement_trait, reason = "it is no iterator: the end is an error")]
    #[inline]
    pub fn next(&mut self) -> Result<&'a [u8], CmdError> {
        let arg = self.all.get(self.at).copied().ok_or(CmdError::SYNTAX)?;
        self.at += 1;
        Ok(arg)
    }

    /// Takes the next argument, if there is one.
    #[inline]
    pub fn optional(&mut self) -> Option<&'a [u8]> {
        let arg = self.all.get(self.at).copied()?;
        self.at += 1;
        Some(arg)
    }

    /// Takes this many arguments, if there are as many.
    pub fn take(&mut self, count: usize) -> Option<&'a [&'a [u8]]> {
        let taken = self.rest().get(..count)?;
        self.at += count;
        Some(taken)
    }

    /// Returns the next argument without taking it.
    #[inline]
    pub fn peek(&self) -> Option<&'a [u8]> {
        self.all.get(self.at).copied()
    }

    /// Takes a 64-bit integer. Other values are an error.
    pub fn int(&mut self) -> Result<i64, CmdError> {
        number::parse_int(self.next()?).ok_or(CmdError::NOT_INTEGER)
    }

    /// Takes an integer in this range. A value outside it results in `error`.
    pub fn int_in(&mut self, min: i64, max: i64, error: CmdError) -> Result<i64, CmdError> {
        let n = self.int()?;
        if (min..=max).contains(&n) { Ok(n) } else { Err(error) }
    }

    /// Takes the next argument if it is this keyword, ignoring case.
    #[inline]
    pub fn keyword(&mut self, word: &str) -> bool {
        let hit = self.peek().is_some_and(|arg| is(arg, word));
        self.at += usize::from(hit);
        hit
    }

    /// Returns an error if arguments remain.
    pub fn end(&self) -> Result<(), CmdError> {
        if self.is_empty() { Ok(()) } else { Err(CmdError::SYNTAX) }
    }
}

/// Whether an argument equals this keyword, ignoring case.
#[inline]
pub fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}
