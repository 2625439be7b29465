//! Compares a member with a real Redis, and runs Redis' tools against a member.
//!
//! These tests need redis-server and redis-cli, and fail without them. Cargo runs this target only on request:
//! `cargo test --workspace --profile optimized --test peers`.

mod cases;
mod clusters;
mod conf_files;
mod fields;
mod files;
mod golden;
mod hosted;
mod links;
mod migrate;
mod pair;
mod protocol;
mod random;
mod routed_links;
mod sharded_source;
mod tools;
mod tracking;
mod users;
