//! The state that a shard needs to work with the other shards of its tenant: its buckets, locks and outbox.
//!
//! Start at [`layout`] for what a shard owns, and at [`locks`] for transactions across shards.

pub(crate) mod layout;
mod lock_items;
pub(crate) mod locks;
pub(crate) mod outbox;
mod outbox_items;
pub(crate) mod parcel;
pub(crate) mod tallies;
