//! Entries, memberships, checkpoints and messages between peers as bytes. `docs/internals/formats.md` describes the
//! formats.

pub(crate) mod catalog;
pub(crate) mod comparison;
pub(crate) mod dispute;
pub(crate) mod entry;
#[cfg(test)]
mod format_tests;
pub(crate) mod manifest;
pub(crate) mod repair;
pub(crate) mod rpc;
pub(crate) mod snapshot;
pub(crate) mod system;
pub(crate) mod wire;
pub(crate) mod witness;
