//! The simulated clients. They record their operations for the invariants.

pub mod caches;
pub mod client;
pub mod messages;
pub mod operations;
pub mod queues;
pub mod scripts;
