//! The simulated clients. They record their operations for the invariants.

pub mod caches;
pub mod caller;
pub mod client;
pub mod event_streams;
pub mod eviction;
pub mod instants;
pub mod listings;
pub mod messages;
pub mod operations;
pub mod queues;
pub mod retries;
pub mod revisions;
pub mod scripts;
pub mod search;
pub mod site_checks;
pub mod sites;
pub mod source;
pub mod tenant;
pub mod users;
pub mod watches;
