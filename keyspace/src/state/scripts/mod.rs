//! The state of scripts: cached sources and libraries, their compiled programs, and what a unit's scripts have used.
//!
//! Start at [`cache`]. [`crate::scripts`] runs them.

pub(crate) mod account;
pub(crate) mod cache;
mod cache_items;
pub(crate) mod programs;
