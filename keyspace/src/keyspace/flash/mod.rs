//! Moves keys to flash, and finds those that an entry needs back. Neither changes the replicated state.
//!
//! [`crate::flash`] explains the tier. Start at [`sweep`].

mod load_ahead;
mod load_limits;
pub(super) mod sweep;
