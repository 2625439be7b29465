//! The in-memory state: databases, views of them, and removed data.

pub(crate) mod blocking;
pub(crate) mod db;
mod definitions;
pub(crate) mod dirty_keys;
pub(crate) mod events;
pub(crate) mod expiries;
pub(crate) mod flash;
pub(crate) mod garbage;
pub(crate) mod hidden;
pub(crate) mod keys;
pub(crate) mod keyspace_state;
pub(crate) mod link;
pub(crate) mod minimums;
pub(crate) mod prefetch;
pub(crate) mod records;
mod revisions;
pub(crate) mod rollback;
pub(crate) mod room;
pub(crate) mod scripts;
pub(crate) mod shards;
pub(crate) mod sites;
pub(crate) mod subscribers;
pub(crate) mod users;
pub(crate) mod uses;
pub(crate) mod view;
pub(crate) mod watch_marks;
mod watching;
