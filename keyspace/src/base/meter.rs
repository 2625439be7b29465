//! Measures the work of a command that a script calls.
//!
//! The script pays for the arguments and for the reply of each call ([`crate::scripts`]). A handler charges all further
//! work to the [`Meter`] of its reply buffer: in advance if it knows the amount, otherwise for each element that it
//! visits. Outside scripts, the meter has no limit and nobody reads it.
//!
//! Invariant: charges are replicated. They depend on contents and encodings, never on the layout in memory, and only a
//! new feature level can change them.

use crate::base::error::CmdError;
use crate::base::glob;

/// Prices in nanoseconds of a typical machine.
pub(crate) mod cost {
    /// Reads an element that follows the previous one in memory.
    pub(crate) const SCAN: u64 = 15;
    /// Reads an element of a table, an argument, or a part of a reply.
    pub(crate) const VISIT: u64 = 100;
    /// Finds an element by its name.
    pub(crate) const FIND: u64 = 150;
    /// Adds or removes an element.
    pub(crate) const CHANGE: u64 = 400;
    /// Finds, changes or removes a record of a stream.
    pub(crate) const RECORD: u64 = 1500;

    /// Hashes the name of an element.
    pub(crate) const fn name(len: usize) -> u64 {
        len as u64 / 2
    }

    /// Computes the slot and the hash of a key.
    pub(crate) const fn key(len: usize) -> u64 {
        2 * len as u64
    }

    /// Copies or compares bytes.
    pub(crate) const fn bytes(count: usize) -> u64 {
        count as u64 / 8
    }
}

/// No client sees it: the script ends, and its changes are rolled back. So a handler may return it after a change.
const EXHAUSTED: CmdError = CmdError::fixed("ERR the command exceeds the work limit of its script");

/// The work of a command, and its limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meter {
    spent: u64,
    limit: u64,
}

impl Meter {
    /// A meter that is never exhausted.
    pub(crate) const UNLIMITED: Self = Self::new(u64::MAX);

    /// A meter that allows this many nanoseconds.
    pub(crate) const fn new(limit: u64) -> Self {
        Self { spent: 0, limit }
    }

    /// Whether a script pays for the work.
    pub(crate) fn is_limited(&self) -> bool {
        self.limit < u64::MAX
    }

    /// Lowers the limit, so that at most this many more nanoseconds are allowed.
    pub(crate) fn restrict(&mut self, nanoseconds: u64) {
        self.limit = self.limit.min(self.spent.saturating_add(nanoseconds));
    }

    /// The nanoseconds so far.
    pub(crate) fn spent(&self) -> u64 {
        self.spent
    }

    /// Charges work, and returns whether it is within the limit. Call [`Meter::check`] after a loop that this can end.
    #[inline]
    pub(crate) fn allows(&mut self, nanoseconds: u64) -> bool {
        self.spent = self.spent.saturating_add(nanoseconds);
        self.spent <= self.limit
    }

    /// Returns an error if the work exceeds the limit.
    pub(crate) fn check(&self) -> Result<(), CmdError> {
        if self.spent <= self.limit { Ok(()) } else { Err(EXHAUSTED) }
    }

    /// Charges work. Returns an error if it exceeds the limit.
    pub(crate) fn charge(&mut self, nanoseconds: u64) -> Result<(), CmdError> {
        self.allows(nanoseconds);
        self.check()
    }

    /// Charges the same work for each of `count` elements.
    pub(crate) fn charge_each(&mut self, count: usize, nanoseconds: u64) -> Result<(), CmdError> {
        self.charge((count as u64).saturating_mul(nanoseconds))
    }

    /// Like [`glob::matches`], which can take quadratic time. Returns false once the work exceeds the limit.
    pub(crate) fn matches(&mut self, pattern: &[u8], text: &[u8]) -> bool {
        /// The price of a compared byte.
        const STEP: u64 = 2;
        if !self.is_limited() {
            return glob::matches(pattern, text);
        }
        let allowed = usize::try_from(self.limit.saturating_sub(self.spent) / STEP + 1).unwrap_or(usize::MAX);
        let mut left = allowed;
        let matches = self.spent <= self.limit && glob::matches_within(pattern, text, &mut left);
        // The matcher counts only the attempts that fail.
        let steps = (allowed - left).saturating_add(if matches { pattern.len() } else { 0 });
        self.allows((steps as u64).saturating_mul(STEP)) && matches
    }
}
