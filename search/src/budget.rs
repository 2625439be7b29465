//! The limits of a query. The crate has no clock and no accounts, so a query regularly asks its caller whether it may
//! continue.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate_keyspace::CmdError;

/// A query asks after this much work. One unit is a look at one document or term, or takes about as long.
pub(crate) const CHECK_EVERY: usize = 4096;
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

    /// For how long the computation has been running. FT.PROFILE reports it.
    #[doc(hidden)]
    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }
}

/// A finished part of a query, for FT.PROFILE.
#[derive(Debug)]
pub(crate) struct Stage {
    pub(crate) name: Vec<u8>,
    /// The number of documents or rows that it has passed on.
    pub(crate) results: u64,
    pub(crate) duration: Duration,
}

/// Counts the work and the memory of one query.
pub struct Budget<'a> {
    limits: &'a dyn Limits,
    unchecked_work: Cell<usize>,
    unreserved_bytes: Cell<usize>,
    /// During a profile: the finished stages, and when the last one has ended.
    profile: RefCell<Option<(Vec<Stage>, Duration)>>,
}

impl<'a> Budget<'a> {
    /// The budget of a query that begins now.
    pub fn new(limits: &'a dyn Limits) -> Self {
        Self { limits, unchecked_work: Cell::new(0), unreserved_bytes: Cell::new(0), profile: RefCell::default() }
    }

    /// A budget for work that limits itself.
    pub fn unlimited() -> Budget<'static> {
        Budget::new(&Unlimited)
    }

    /// The work since it last asked its limits.
    pub(crate) fn unchecked_work(&self) -> usize {
        self.unchecked_work.get()
    }

    /// Makes [`Budget::end_stage`] record the stages.
    pub(crate) fn begin_profile(&self) {
        self.profile.replace(Some((Vec::new(), self.limits.elapsed())));
    }

    /// Ends the stage that began with the profile, or at the end of the stage before it.
    pub(crate) fn end_stage(&self, name: &str, results: u64) {
        if let Some((stages, last_end)) = &mut *self.profile.borrow_mut() {
            let start = std::mem::replace(last_end, self.limits.elapsed());
            stages.push(Stage { name: name.into(), results, duration: last_end.saturating_sub(start) });
        }
    }

    /// The recorded stages. There are none without a profile.
    pub(crate) fn end_profile(&self) -> Vec<Stage> {
        self.profile.take().map(|(stages, _)| stages).unwrap_or_default()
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
