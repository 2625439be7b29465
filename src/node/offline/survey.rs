//! Reads the replicas in the directory of a stopped member, without changing them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context, ensure};
use quorate_common::env::SystemEnv;
use quorate_common::metrics::Metrics;
use quorate_frontend::server::catalog;
use quorate_keyspace::cuts::History;
use quorate_keyspace::{Decision, Keyspace, Parcel, TransactionId, View};
use quorate_raft::{GroupId, ReplicaId, Survey, Surveyor};
use quorate_shard::shard::engine::{Engine, keyspace_of, state_of};
use quorate_storage::disk::OsDisk;
use quorate_storage::identity::DataDir;

use super::{CHECKPOINT, log_problem, new_part, place, tenant_replicas};
use crate::node::identity::{self, MemberIdentity};
use crate::node::{META_GROUP, replica_dir};

/// A locked directory.
pub(super) struct Directory {
    pub(super) lock: DataDir,
    pub(super) owner: MemberIdentity,
    log: Surveyor,
    replicas: BTreeSet<ReplicaId>,
}

/// What a replica holds. It lacks the keys, because those of all replicas may not fit into memory.
pub(super) struct Replica {
    pub(super) dir: Rc<Directory>,
    pub(super) survey: Survey,
    /// The first entry that was not applied.
    pub(super) end: u64,
    pub(super) outline: View,
    pub(super) history: History,
    #[cfg_attr(madsim, expect(dead_code, reason = "only the command line writes a backup"))]
    pub(super) decisions: BTreeMap<TransactionId, Decision>,
}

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
    pub(super) fn open(path: &Path) -> anyhow::Result<Rc<Self>> {
        ensure!(path.exists(), "the directory {} does not exist", path.display());
        let lock = DataDir::open(Arc::new(OsDisk), path)?;
        let owner = identity::read(&lock)?.with_context(|| format!("{} belongs to no member", path.display()))?;

        let log = Surveyor::new(&place(path), log_problem(&lock)?, owner.cluster).with_context(|| unusable(path))?;
        let replicas = tenant_replicas(path).with_context(|| unusable(path))?;
        Ok(Rc::new(Self { lock, owner, log, replicas }))
    }

    pub(super) fn path(&self) -> &Path {
        self.lock.path()
    }

    /// Applies the entries of a group before `end`. The target of a move needs the `parcel` that its source has released.
    pub(super) fn read(
        self: &Rc<Self>,
        id: GroupId,
        end: u64,
        mut parcel: Option<Parcel>,
    ) -> anyhow::Result<Option<(Replica, View)>> {
        let (data, key) = match self.replicas.iter().rfind(|replica| replica.group == id) {
            Some(replica) => (replica_dir(self.path(), *replica), replica.key()),
            None if id == META_GROUP => (self.path().to_owned(), id),
            None => return Ok(None),
        };
        let engine =
            Engine::new(Keyspace::new(1, [0, 0]), Arc::new(SystemEnv), Arc::new(Metrics::new(catalog().names())));
        let engine = Arc::new(engine.with_scratch_flash(self.path()));
        engine.inspect_blocks(&data).with_context(|| unusable(&data))?;

        let mut history = History::default();
        let applies = &mut |index| {
            if let Some(parcel) = parcel.take() {
                engine.offer(parcel);
            }
            engine.with(|view| history.observe(view, Some(index)));
            index < end
        };
        let part = new_part(self.path())?;
        let copy = part.join(CHECKPOINT);
        let found = copy_store(&data.join(CHECKPOINT), &copy)
            .with_context(|| format!("cannot copy the checkpoint to {}", copy.display()))
            .and_then(|()| {
                self.log.survey_only(&data, &copy, key, engine.clone(), applies).with_context(|| unusable(&data))
            });
        fs::remove_dir_all(&part).with_context(|| format!("cannot delete {}", part.display()))?;
        let Some(mut survey) = found? else { return Ok(None) };

        let state = std::mem::replace(&mut survey.view, state_of(blank()));
        let view = keyspace_of(&*state).with_context(|| unusable(&data))?.clone();
        history.observe(&view, None);
        let decisions = view.decided().filter_map(|id| Some((id, view.decision_of(id)?))).collect();
        Ok(Some((Replica { dir: self.clone(), survey, end, outline: view.outline(), history, decisions }, view)))
    }
}

/// Copies a store, because opening it would change it.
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
