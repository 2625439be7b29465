//! What is known about a connection: the [`state`] that its session owns, and the part that others see in the
//! [`registry`].

pub(crate) mod contention;
pub(crate) mod memory;
pub(crate) mod pool;
pub mod registry;
pub mod state;
