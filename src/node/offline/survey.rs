//! Reads the replicas in the directory of a stopped member, without changing them.
//!
//! This is the first step of `quorate recover`. A *survey* loads a replica's checkpoint into a temporary engine, and
//! applies the log after it, including the entries that the member did not know to be committed: they may have been
//! acknowledged. `choice.rs` compares the results.
//!
//! The keys of all replicas may not fit into memory together. So a [`Replica`] keeps none, and the chosen one is read
//! again later.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context, ensure};
use quorate_common::env::SystemEnv;
use quorate_common::metrics::Metrics;
use quorate_frontend::server::catalog;
use quorate_keyspace::cuts::History;
use quorate_keyspace::{Decision, Keyspace, Parcel, TransactionId, View};
use quorate_raft::inspect::LogPlace;
use quorate_raft::{GroupId, ReplicaId, ReplicaLog, Survey, Surveyor};
use quorate_shard::shard::engine::{Engine, keyspace_of, state_of};
use quorate_storage::disk::OsDisk;
use quorate_storage::identity::DataDir;

use super::diagnosis::log_problem;
use super::install::empty_draft;
use super::node_dir;
use crate::node::META_GROUP;
use crate::node::identity::{self, MemberIdentity};
use crate::node::layout::{CHECKPOINT, replica_dir, tenant_replicas};

/// The data directory of a stopped member.
pub(super) struct Directory {
    /// Keeps the member from starting while the recovery runs.
    pub(super) lock: DataDir,
    /// The member and the cluster that the directory belongs to.
    pub(super) owner: MemberIdentity,
    /// Reads the member's log, which all its groups share.
    log: Surveyor,
    /// The replicas that have a folder here: all but that of the meta group, which uses the directory itself.
    replicas: BTreeSet<ReplicaId>,
}

/// What a survey has found out about one replica.
pub(super) struct Replica {
    pub(super) dir: Rc<Directory>,
    /// The directories whose logs may have continued its own.
    pub(super) other_logs: Vec<Rc<Directory>>,
    /// Why its member has marked its state as damaged, if it has.
    pub(super) mark: Option<String>,
    /// The ends of its log and of its checkpoint, its members and its catalog. `survey.view` is empty; use `outline`
    /// instead.
    pub(super) survey: Survey,
    /// The index from which the survey has skipped the entries, or [`WHOLE_LOG`].
    pub(super) end: u64,
    /// Its state without the keys. It still has their totals, the shard's buckets and the feature level.
    pub(super) outline: View,
    /// Its part in cross-shard transactions, after each entry.
    pub(super) history: History,
    /// The transactions that it has committed as their coordinator, and that other shards may still have to finish.
    #[cfg_attr(madsim, expect(dead_code, reason = "only the command line writes a backup"))]
    pub(super) decisions: BTreeMap<TransactionId, Decision>,
}

/// The `end` of a survey that applies all entries.
pub(super) const WHOLE_LOG: u64 = u64::MAX;

impl Replica {
    /// The last entry of the replica's log. A cut does not change it, because the entries from `end` on remain as empty
    /// ones.
    pub(super) fn last_entry(&self) -> LogPlace {
        let (term, leader, index) = self.survey.last;
        LogPlace { term, leader, index }
    }
}

/// The context of an error that makes a directory or a replica useless.
fn unusable(data: &Path) -> String {
    format!(
        "the data in {} cannot be recovered; nothing was changed. Try the directory of another member",
        data.display()
    )
}

/// The state of a group before its first entry.
pub(super) fn blank() -> View {
    Keyspace::new(1, [0, 0]).view()
}

impl Directory {
    /// Locks a directory and opens its log.
    pub(super) fn open(path: &Path) -> anyhow::Result<Rc<Self>> {
        // Opening would create a missing directory.
        ensure!(path.exists(), "the directory {} does not exist", path.display());
        let lock = DataDir::open(Arc::new(OsDisk), path)?;
        let owner = identity::read(&lock)?.with_context(|| format!("{} belongs to no member", path.display()))?;

        // `log_problem` reports a log that is missing, or that belongs to another member. That is no error here: the
        // surveys then use only the checkpoints.
        let log = Surveyor::new(&node_dir(path), log_problem(&lock)?, owner.cluster).with_context(|| unusable(path))?;
        let replicas = tenant_replicas(path).with_context(|| unusable(path))?;
        Ok(Rc::new(Self { lock, owner, log, replicas }))
    }

    pub(super) fn path(&self) -> &Path {
        self.lock.path()
    }

    /// The folder of a group's replica, and the key that marks its entries in the log, which all replicas of the member
    /// share.
    fn locate(&self, id: GroupId) -> Option<(PathBuf, GroupId)> {
        // A member that has had several replicas of the group may still have their folders. The newest has the highest
        // number.
        match self.replicas.iter().rfind(|replica| replica.group == id) {
            Some(replica) => Some((replica_dir(self.path(), *replica), replica.key())),
            None => (id == META_GROUP).then(|| (self.path().to_owned(), id)),
        }
    }

    /// Why the member has marked the state of its replica as damaged, if it has. No checksum shows such damage.
    pub(super) fn mark_of(&self, id: GroupId) -> Option<String> {
        let (folder, key_in_log) = self.locate(id)?;
        self.log.damage_mark(&folder, key_in_log)
    }

    /// The files in which the member has kept disputed or outvoted states of a group.
    pub(super) fn kept_files(&self, id: GroupId) -> Vec<PathBuf> {
        self.log.kept_files(id)
    }

    /// The log of a group's replica, if it is intact. A survey of that replica reports why it is not.
    fn log_of(&self, id: GroupId) -> Option<ReplicaLog<'_>> {
        let (folder, key_in_log) = self.locate(id)?;
        self.log.log_of(&folder, key_in_log).ok().flatten()
    }

    /// The last entry in the log of a group's replica, whether or not its state is usable.
    pub(super) fn end_of_log(&self, id: GroupId) -> Option<LogPlace> {
        self.log_of(id)?.last_entry()
    }

    /// Surveys the replica of a group, up to the entry before `end`. Returns the result and the state with its keys, or
    /// `None` if the directory has no data of the group. The survey follows the `other_logs` as far as they lead beyond
    /// the replica's own.
    ///
    /// The log of a move's target only says that it has adopted buckets. Their keys are in the `parcel` that the source
    /// has released.
    pub(super) fn read(
        self: &Rc<Self>,
        id: GroupId,
        end: u64,
        mut parcel: Option<Parcel>,
        other_logs: &[Rc<Self>],
    ) -> anyhow::Result<Option<(Replica, View)>> {
        let Some((folder, key_in_log)) = self.locate(id) else { return Ok(None) };
        // Only its log is of use, to continue the state of another directory.
        if self.log.is_witness(&folder, key_in_log) {
            return Ok(None);
        }
        let others: Vec<ReplicaLog<'_>> = other_logs.iter().filter_map(|dir| dir.log_of(id)).collect();
        let engine = self.temporary_engine(&folder)?;

        // The survey calls this before each entry, and applies the entry only if it returns true. The parcel cannot be
        // offered earlier, because loading the checkpoint replaces the engine's keyspace.
        let mut history = History::default();
        let before_entry = &mut |index| {
            if let Some(parcel) = parcel.take() {
                engine.offer(parcel);
            }
            engine.with(|view| history.observe(view, Some(index)));
            index < end
        };

        // The survey opens a copy of the checkpoint, in a temporary folder. That folder is deleted before any error is
        // returned.
        let scratch = empty_draft(self.path())?;
        let copy = scratch.join(CHECKPOINT);
        let surveyed = copy_store(&folder.join(CHECKPOINT), &copy)
            .with_context(|| format!("cannot copy the checkpoint to {}", copy.display()))
            .and_then(|()| {
                let surveyed = self.log.survey_with(&folder, &copy, key_in_log, engine.clone(), before_entry, &others);
                surveyed.with_context(|| unusable(&folder))
            });
        fs::remove_dir_all(&scratch).with_context(|| format!("cannot delete {}", scratch.display()))?;
        let Some(mut survey) = surveyed? else { return Ok(None) };

        // The state leaves the survey, so that the keys are freed as soon as the caller drops the view.
        let state = std::mem::replace(&mut survey.view, state_of(blank()));
        let view = keyspace_of(&*state).with_context(|| unusable(&folder))?.clone();
        history.observe(&view, None);

        let decisions = view.decided().filter_map(|id| Some((id, view.decision_of(id)?))).collect();
        let replica = Replica {
            dir: self.clone(),
            other_logs: other_logs.to_vec(),
            mark: self.mark_of(id),
            survey,
            end,
            outline: view.outline(),
            history,
            decisions,
        };
        Ok(Some((replica, view)))
    }

    /// An empty engine for the replica in `folder`. It reads the replica's blocks of flash, but writes new ones to
    /// temporary files.
    fn temporary_engine(&self, folder: &Path) -> anyhow::Result<Arc<Engine>> {
        let metrics = Arc::new(Metrics::new(catalog().names()));
        let engine = Engine::new(Keyspace::new(1, [0, 0]), Arc::new(SystemEnv), metrics);
        let engine = Arc::new(engine.with_scratch_flash(self.path()));

        engine.inspect_blocks(folder).with_context(|| unusable(folder))?;
        Ok(engine)
    }
}

/// Copies the folder of a checkpoint store, because opening a store changes it. A missing folder gives an empty copy.
fn copy_store(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    let entries = match fs::read_dir(from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };

    for entry in entries {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_store(&entry.path(), &to)?;
        } else {
            fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}
