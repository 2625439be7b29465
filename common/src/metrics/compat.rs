//! The paths that earlier releases had in this module. Nothing in the project uses them.

pub use crate::allocator;
pub use crate::memory::{Fit, IndexShortage, local, shard_sizes};

/// The former place of a part of `crate::memory`.
pub mod memory {
    pub use crate::memory::{Deferred, Hold, Room, SWEEP_PERCENT};
}
