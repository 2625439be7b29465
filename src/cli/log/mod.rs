//! `quorate log`: inspects the write-ahead log of a stopped member.
//!
//! Both commands lock the directory, so neither can run next to a member. Neither changes the log.

mod dump;
mod verify;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Args, Subcommand};
use quorate_common::errors::with_causes;
use quorate_raft::inspect as raft;
use quorate_storage::disk::OsDisk;
use quorate_storage::identity::DataDir;
use quorate_storage::wal::{Inspection, RecoveredGroup};

use crate::node::{META_GROUP, replica_dir};

/// Exit code: damage was found.
const DAMAGED: u8 = 1;
/// Exit code: the log could not be read.
const UNREADABLE: u8 = 2;
/// Where the `raft` crate keeps its log.
const LOG_DIR: &str = "wal";

/// Print or verify the log of a stopped member
#[derive(Debug, Args)]
pub(super) struct LogCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the entries of the log
    ///
    /// Exit codes: 0 success, 1 the log is damaged (the intact entries are printed), 2 the log cannot be read.
    Dump(dump::Dump),
    /// Verify the log and the checkpoint, and report what any damage costs
    ///
    /// The command does not change the log. It opens the checkpoint store as a starting member does. Exit codes:
    /// 0 intact, 1 damaged, 2 the data cannot be read.
    Verify(verify::Verify),
}

/// The directory to read, and the output format.
#[derive(Clone, Debug, Args)]
struct From {
    /// Data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl LogCommand {
    pub(super) fn run(self) -> ExitCode {
        let result = match self.action {
            Action::Dump(dump) => dump.run(),
            Action::Verify(verify) => verify.run(),
        };
        match result {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::from(DAMAGED),
            Err(error) => {
                eprintln!("quorate: {}", with_causes(&error));
                ExitCode::from(UNREADABLE)
            }
        }
    }
}

/// Locks the directory.
fn open(dir: &Path) -> anyhow::Result<DataDir> {
    Ok(DataDir::open_existing(Arc::new(OsDisk), dir)?)
}

fn read_log(dir: &DataDir) -> anyhow::Result<Inspection> {
    Ok(Inspection::read(dir.disk().clone(), &dir.path().join(LOG_DIR))?)
}

/// The directory with the checkpoint and the markers of a group.
fn dir_of(dir: &DataDir, group: u64) -> PathBuf {
    if group == META_GROUP {
        dir.path().to_owned()
    } else {
        replica_dir(dir.path(), quorate_raft::ReplicaId::of_key(group))
    }
}

/// The index up to which the log of a group is purged.
fn purged(log: &Inspection, group: u64) -> Option<u64> {
    log.groups.get(&group)?.purged.as_ref().map(|(upto, _)| *upto)
}

/// The groups in the log, without those of deleted tenants.
fn live_groups(log: &Inspection) -> impl Iterator<Item = u64> {
    log.groups.keys().copied().filter(|group| purged(log, *group) != Some(raft::DELETED))
}

/// Returns why the log of a group must have lost entries although it is empty and intact.
fn lost(dir: &DataDir, log: &Inspection, group: u64, held: Option<u64>) -> Option<String> {
    let empty = log.damage.is_empty() && log.groups.get(&group).is_none_or(RecoveredGroup::is_empty);
    raft::lost(empty, quorate_raft::has_begun(dir.disk(), &dir_of(dir, group), group), held)
}
