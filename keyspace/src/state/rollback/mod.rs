//! Rolls back a script, a transaction or a command that exceeds a limit.
//!
//! Start at [`undo`]. The other modules hold the state that it restores.

pub(super) mod former_keys;
pub(super) mod point;
mod undo;
