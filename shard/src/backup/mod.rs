//! Backups: the state of a group in one file, proven to be loadable before it gets its name.
//!
//! | module | contents |
//! |---|---|
//! | `source` | encodes a view into a backup stream, as fast as the receiver reads it |
//! | `cluster` | takes views of all tenants at one instant |
//! | `remote` | holds the view of a tenant for a member that has no replica of it |
//! | `rdb`, `exported` | encodes the part of an RDB file that one view has, and spills it if memory is short |
//! | `schedule`, `rhythm`, `take` | periodic backups by the member itself |
//! | `turn` | chooses one of the members that share a store |
//! | `report`, `stall` | make each failure and each hang of these visible |
//! | `names`, `stored`, `inventory` | their files, which may be unreadable or foreign |
//! | `retention`, `list` | remove and list those files |
//! | `archives`, `archive`, `archive_folder`, `segments` | each tenant's change log beside these backups |
//! | `history`, `witnesses` | keep apart what a cluster has written before and after it went back to an earlier state |
//! | `peer_changes` | reads a change log from any member |
//! | `changes` | recovery to a point in time, and other changes of a restored state |
//! | `file` | writes, reads and loads backup files |
//! | `scan` | verifies them, and reads them key by key |
//!
//! `quorate_storage::backup` defines the format; see also `docs/internals/formats.md`.

#[cfg(not(madsim))]
mod archive;
#[cfg(not(madsim))]
mod archive_folder;
#[cfg(not(madsim))]
mod archives;
pub mod changed_users;
pub mod changes;
mod cluster;
mod compat;
#[cfg(not(madsim))]
mod context;
pub(crate) mod exported;
mod file;
#[cfg_attr(madsim, allow(dead_code, reason = "the simulator takes no automatic backups"))]
mod history;
#[cfg(not(madsim))]
mod inventory;
#[cfg(not(madsim))]
mod list;
#[cfg_attr(madsim, allow(dead_code, reason = "the simulator takes no automatic backups"))]
mod names;
mod peer_changes;
pub(crate) mod rdb;
mod remote;
#[cfg(not(madsim))]
mod report;
#[cfg(not(madsim))]
mod retention;
#[cfg(not(madsim))]
mod rhythm;
mod scan;
#[cfg(not(madsim))]
pub mod schedule;
#[cfg_attr(madsim, allow(dead_code, reason = "the simulator takes no automatic backups"))]
mod segments;
mod shards;
mod source;
#[cfg(not(madsim))]
mod stall;
mod state;
#[cfg_attr(madsim, allow(dead_code, reason = "the simulator takes no automatic backups"))]
mod stored;
#[cfg(not(madsim))]
mod take;
#[cfg(not(madsim))]
mod turn;
mod witnesses;

pub use cluster::ClusterCut;
#[doc(hidden)]
#[allow(deprecated, reason = "the paths of earlier releases")]
pub use compat::{Cut, load_each};
#[doc(hidden)]
pub use file::WriteBack;
pub use file::{
    Existing, Facts, FileError, LoadedShards, Saved, facts, flash_dir_for, load_first, load_shards_in, load_tenants,
    load_tenants_in, no_such_tenant, run_at_low_priority, save, save_packed, unpack, utc,
};
#[cfg(not(madsim))]
pub use list::{ListedBackup, ListedChanges, SurveyedBackup, list, survey};
pub(crate) use peer_changes::serve_changes;
pub use remote::HeldState;
pub(crate) use remote::serve_states;
pub use scan::{Scanned, scan, verify};
pub(crate) use shards::states;
pub use source::Source;
pub use state::State;
