//! Rolls back a script, a transaction or a command that exceeds a limit.
//!
//! Start at [`undo`]. The other modules hold the state that it restores, and count its memory.

pub(super) mod former_keys;
pub(super) mod point;
pub(crate) mod tally;
mod undo;
