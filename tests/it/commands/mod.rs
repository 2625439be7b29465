//! What commands do in a group of real members. Their details on one keyspace are tested in `keyspace/tests`.

mod blocking;
mod compat;
mod disabled_commands;
mod documents;
mod event_streams;
mod expiry;
mod idempotency;
mod migrate;
mod notifications;
mod pubsub;
mod revisions;
mod scripts;
mod tracking;
mod valkey;
mod watches;
