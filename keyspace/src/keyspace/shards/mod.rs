//! Applies the entries that concern several shards: transactions, moves of buckets, and the tenant's change log.
//!
//! Start at [`obstacles`], which decides whether a unit may run here. [`transactions`] and [`moves`] have the two
//! protocols.

mod batches;
pub(super) mod claims;
mod colocation;
pub(super) mod departures;
pub(super) mod list_ends;
pub(super) mod moves;
mod obstacles;
mod outbox;
mod promises;
mod transactions;
