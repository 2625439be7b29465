//! The in-memory state: databases, views of them, and removed data.

pub(crate) mod call_report;
pub(crate) mod db;
mod expiries;
mod former_keys;
pub(crate) mod garbage;
pub(crate) mod keyspace_state;
pub(crate) mod layout;
pub(crate) mod link;
mod lock_items;
pub(crate) mod locks;
pub(crate) mod notifiers;
pub(crate) mod outcomes;
pub(crate) mod prefetch;
pub(crate) mod programs;
pub(crate) mod records;
pub(crate) mod rollback;
mod rollback_point;
pub(crate) mod room;
pub(crate) mod script_account;
mod script_cache;
pub(crate) mod scripts;
pub(crate) mod subscribers;
pub(crate) mod users;
pub(crate) mod uses;
pub(crate) mod view;
pub(crate) mod waiters;
mod waiting_calls;
