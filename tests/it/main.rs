//! Tests with real processes: the built binary is started, killed, paused, joined and removed while clients work. They
//! need only Rust and `tar`. Run them with `cargo test --workspace --profile optimized --test it`.
//!
//! Tests wait for conditions with one generous timeout, and assert nothing about speed.
//!
//! Each folder has one subject, which its `mod.rs` describes. No file imports from a file with tests. A helper that
//! several files of one folder use is in its `helpers.rs` or `mod.rs`. A helper of several subjects is in the kit
//! (`tests/kit`), or in [`common`] if it starts the binary of this build.

mod backups;
mod commands;
mod common;
mod connections;
mod disks;
mod flash;
mod operations;
#[path = "../releases/mod.rs"]
mod releases;
mod repairs;
mod replication;
mod resources;
mod search;
mod security;
mod settings;
mod shards;
mod sites;
mod tenants;

const BINARY: &str = env!("CARGO_BIN_EXE_quorate");
