//! The limits of a query. The crate has no clock and no accounts, so a query regularly asks its caller whether it may
//! continue.

use std::cell::Cell;

use quorate_keyspace::CmdError;

/// A query asks after this much work. One unit is a look at one document or term, or takes about as long.
const CHECK_EVERY: usize = 4096;
/// Reading or copying this many bytes is one unit of work.
const BYTES_PER_UNIT: usize = 64;
/// It reserves memory in pieces of at least this size.
const RESERVE_EVERY: usize = 32 << 10;

/// Decides whether a query may continue.
pub trait Limits {
    /// Called many times a second.
    ///
    /// # Errors
    /// The reply, if the query has to end.
    fn check(&self) -> Result<(), CmdError>;

    /// Charges the query for more memory, until it ends.
    ///
    /// # Errors
    /// The reply, if there is not enough.
    fn reserve(&self, bytes: usize) -> Result<(), CmdError>;
}

/// Counts the work and the memory of one query.
pub struct Budget<'a> {
    limits: &'a dyn Limits,
    unchecked_work: Cell<usize>,
    unreserved_bytes: Cell<usize>,
}

impl<'a> Budget<'a> {
    /// The budget of a query that begins now.
    pub fn new(limits: &'a dyn Limits) -> Self {
        Self { limits, unchecked_work: Cell::new(0), unreserved_bytes: Cell::new(0) }
    }

    /// A budget for work that limits itself.
    pub fn unlimited() -> Budget<'static> {
        Budget::new(&Unlimited)
    }

    #[inline]
    pub(crate) fn spend(&self, work: usize) -> Result<(), CmdError> {
        let unchecked = self.unchecked_work.get().saturating_add(work);
        if unchecked < CHECK_EVERY {
            self.unchecked_work.set(unchecked);
            return Ok(());
        }

        self.unchecked_work.set(0);
        self.limits.check()
    }

    /// Counts the work of reading or copying a value of this size.
    #[inline]
    pub(crate) fn spend_on_bytes(&self, bytes: usize) -> Result<(), CmdError> {
        self.spend(1 + bytes / BYTES_PER_UNIT)
    }

    /// Counts memory that the query keeps. Filling it counts as work.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<(), CmdError> {
        let unreserved = self.unreserved_bytes.get().saturating_add(bytes);
        if unreserved < RESERVE_EVERY {
            self.unreserved_bytes.set(unreserved);
            return Ok(());
        }

        self.unreserved_bytes.set(0);
        self.limits.reserve(unreserved)?;
        self.limits.check()
    }
}

/// Charges a query for the largest size that one buffer reaches. The buffer can shrink and grow again without a new
/// charge.
pub(crate) struct Peak<'a> {
    budget: &'a Budget<'a>,
    bytes: usize,
}

impl<'a> Peak<'a> {
    pub(crate) fn new(budget: &'a Budget<'a>) -> Self {
        Self { budget, bytes: 0 }
    }

    /// Records the buffer's present size.
    #[inline]
    pub(crate) fn note(&mut self, bytes: usize) -> Result<(), CmdError> {
        let growth = bytes.saturating_sub(self.bytes);
        self.bytes += growth;
        self.budget.reserve(growth)
    }
}

struct Unlimited;

impl Limits for Unlimited {
    fn check(&self) -> Result<(), CmdError> {
        Ok(())
    }

    fn reserve(&self, _bytes: usize) -> Result<(), CmdError> {
        Ok(())
    }
}
