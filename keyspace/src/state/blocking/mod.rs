//! The state of blocking commands: the calls that wait, and the outcomes that their members have not acknowledged.
//!
//! Start at [`waiters`].

pub(crate) mod call_report;
pub(crate) mod notifiers;
pub(crate) mod outcomes;
pub(crate) mod waiters;
mod waiting_calls;
