//! Works on the directories of stopped members.
//!
//! * `quorate restore` creates a cluster of one member from a backup (`restoring.rs`).
//! * `quorate recover` creates one from the remaining data of some members. `choice.rs` plans that, and `recovery.rs`
//!   or `to_backup.rs` writes the result.
//! * `quorate log` asks what keeps a member from starting (`diagnosis.rs`).
//!
//! `install.rs` puts a new cluster into a directory, so that an interruption loses nothing.

mod candidates;
mod choice;
mod completeness;
mod diagnosis;
mod install;
mod recovery;
#[cfg(not(madsim))]
mod restoring;
mod survey;
#[cfg(not(madsim))]
mod to_backup;
mod whole_transactions;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_raft::NodeDir;
use quorate_storage::checkpoint::CheckpointConfig;
use quorate_storage::disk::OsDisk;
use quorate_storage::wal::WalConfig;
use serde::Serialize;

pub use self::choice::Dropped;
#[cfg(not(madsim))]
pub(crate) use self::choice::{Consent, Recovery};
#[cfg(not(madsim))]
pub(crate) use self::diagnosis::unfinished_repairs;
pub use self::diagnosis::{log_problem, problems};
pub use self::install::resume;
#[cfg(not(madsim))]
pub(crate) use self::recovery::Findings;
pub use self::recovery::{Report, TenantReport, examine, recover};
#[cfg(not(madsim))]
pub(crate) use self::restoring::restore;
#[cfg(not(madsim))]
pub(crate) use super::layout::tenant_replicas;

/// A new single-member group.
#[derive(Clone, Debug, Serialize)]
pub struct CreatedGroup {
    /// Its UUID.
    pub group: String,
    /// The id of its member.
    pub member: u64,
    /// Index of the last entry of the old log that it contains.
    pub index: u64,
    /// Where the previous content of the directory is kept.
    pub kept: Option<PathBuf>,
}

/// Describes a data directory for offline work, with the default settings of the log and the checkpoints.
fn node_dir(dir: &Path) -> NodeDir {
    NodeDir {
        dir: dir.to_owned(),
        disk: Arc::new(OsDisk),
        wal: WalConfig::default(),
        checkpoint: CheckpointConfig::default(),
    }
}

/// Returns the state of `default` that `quorate recover` would choose from these directories.
#[cfg(madsim)]
#[doc(hidden)]
pub fn recovered_state(dirs: &[PathBuf]) -> anyhow::Result<quorate_keyspace::View> {
    choice::Recovery::plan(dirs, &choice::Consent::default())?.load(super::META_GROUP)
}
