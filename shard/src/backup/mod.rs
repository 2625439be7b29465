//! Backups: the state of a group in one file, proven to be loadable before it gets its name.
//!
//! | module | contents |
//! |---|---|
//! | `source` | encodes a view into a backup stream, as fast as the receiver reads it |
//! | `cluster` | takes views of all tenants at one instant |
//! | `remote` | holds the view of a tenant for a member that has no replica of it |
//! | `rdb` | encodes the part of an RDB file that one view has |
//! | `schedule` | periodic backups by the member itself |
//! | `archive`, `changes` | the change log beside these backups, and recovery to a point in time |
//! | `file` | writes, reads, verifies and loads backup files |
//!
//! `quorate_storage::backup` defines the format; see also `docs/formats.md`.

#[cfg(not(madsim))]
mod archive;
pub mod changes;
mod cluster;
mod compat;
mod file;
pub(crate) mod rdb;
mod remote;
#[cfg(not(madsim))]
pub mod schedule;
mod shards;
mod source;
mod state;

pub use cluster::ClusterCut;
#[doc(hidden)]
#[allow(deprecated, reason = "the paths of earlier releases")]
pub use compat::{Cut, load_each};
pub use file::{
    Existing, Facts, FileError, Saved, facts, load, load_tenants, load_tenants_in, run_at_low_priority, save, utc,
    verify,
};
pub use remote::HeldState;
pub(crate) use remote::serve_states;
pub(crate) use shards::states;
pub use source::Source;
pub use state::State;
