//! Loads a replica's checkpoint at the start, and decides whether it may continue with what its directory holds.
//!
//! A replica whose log is intact has broken no promise. So if only its checkpoint is damaged, it starts without a state, and votes
//! while it repairs itself. It needs the membership at the start of its log for that: a guess would risk two majorities.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use crate::api::StateMachine;
use crate::codec::manifest::decode_manifest;
use crate::codec::repair::decode_position;
use crate::config::NodeConfig;
use crate::consensus::checkpoint::{Applied, Checkpoints, Contents, corrupt};
use crate::consensus::consistency::{gap, lost, of_another_group};
use crate::consensus::log_store::LogStore;
use crate::consensus::marker::{Marker, REPAIRING};
use crate::consensus::panics::Panics;
use crate::consensus::state_machine::StateMachineAdapter;
use crate::error::NodeError;
use crate::integrity::{NO_INTACT_REPLICA, TOO_LARGE, too_large_to_continue};

/// The parts of a replica that starts.
pub(super) struct Recovery {
    pub(super) machine: Arc<dyn StateMachine>,
    pub(super) checkpoints: Checkpoints,
    pub(super) log: LogStore,
    /// The last entry that the log no longer has.
    pub(super) purged: Option<u64>,
    pub(super) config: NodeConfig,
}

/// The result of loading a checkpoint.
enum Found {
    Intact(Box<Applied>),
    Damaged(String),
    TooLarge,
}

impl Recovery {
    /// Blocks.
    pub(super) fn run(mut self) -> Result<StateMachineAdapter, NodeError> {
        let NodeConfig { disk, dir, restart, .. } = &self.config;
        let group = self.checkpoints.group;
        let position = Marker::position(disk.clone(), dir, group);
        if let Some(machine) = self.machine.repairable() {
            machine.integrity().begin_replica();
            self.checkpoints = self.checkpoints.with_repairs(machine.integrity().clone(), position.clone());
        }

        let found = match Marker::damaged(disk.clone(), dir, group).read() {
            Some(text) => Found::Damaged(self.unfinished_repair(&text)?),
            None => self.load()?,
        };
        let applied = match found {
            Found::Intact(applied) => *applied,
            Found::Damaged(reason) => self.start_damaged(reason, &position)?,
            // The error must not count as damage, which would start a rebuild.
            Found::TooLarge => self
                .start_damaged(TOO_LARGE.to_owned(), &position)
                .map_err(|_| NodeError::Storage(too_large_to_continue(group)))?,
        };

        self.check_log(&applied, &Marker::begun(disk.clone(), dir, group))?;
        if applied.last.is_some() {
            // Earlier versions have not written it.
            self.checkpoints.save_position(&applied);
        }

        let panics = Panics::read(Marker::panicked(disk.clone(), dir, group), restart.clone());
        Ok(StateMachineAdapter::new(self.machine, self.checkpoints, applied, panics))
    }

    /// Returns the reason in the text of [`Marker::damaged`], unless that forbids a start.
    fn unfinished_repair(&self, text: &str) -> Result<String, NodeError> {
        let dir = self.config.dir.display();
        let member = self.config.identity.member;
        text.strip_prefix(REPAIRING).map(str::to_owned).ok_or_else(|| {
            NodeError::Damaged(format!("{text}. Remove member {member} from the cluster, empty {dir} and join again"))
        })
    }

    fn load(&self) -> Result<Found, NodeError> {
        let Self { machine, checkpoints, config, .. } = self;
        let load = || StateMachineAdapter::load(&**machine, checkpoints, &config.progress);
        let loaded = match catch_unwind(AssertUnwindSafe(load)) {
            Ok(loaded) => loaded,
            Err(_) if checkpoints.integrity.needs_repair() => Err(corrupt(checkpoints.integrity.status().reason)),
            Err(panic) => resume_unwind(panic),
        };

        let dir = config.dir.display();
        let applied = match loaded {
            Ok(applied) => applied,
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => return Ok(Found::TooLarge),
            Err(error) => {
                let path = config.dir.join("checkpoint");
                let group = checkpoints.group;
                let reason = format!("{}: the checkpoint of group {group} can't be loaded: {error}", path.display());
                let is_damage = error.kind() == io::ErrorKind::InvalidData;
                return if is_damage { Ok(Found::Damaged(reason)) } else { Err(NodeError::Storage(reason)) };
            }
        };

        // A repair would overwrite what may be the only copy of another cluster's data.
        if let Some(reason) = of_another_group(applied.system.cluster, config.identity.cluster) {
            return Err(NodeError::Damaged(format!("{dir}: {reason}")));
        }
        Ok(match gap(self.purged, applied.index()) {
            Some(reason) => Found::Damaged(format!("{dir}: {reason}")),
            None => Found::Intact(Box::new(applied)),
        })
    }

    /// Returns the position from which the replica continues without a state.
    fn start_damaged(&self, reason: String, position: &Marker) -> Result<Applied, NodeError> {
        let checkpoints = &self.checkpoints;
        let may_continue = checkpoints.is_repairable() && !self.log.is_empty();
        let Some(applied) = self.last_position(position).filter(|_| may_continue) else {
            return Err(NodeError::Damaged(reason));
        };

        let logged = self.log.last_membership().map_err(|error| NodeError::Storage(error.to_string()))?;
        let memberships = logged.iter().chain([applied.membership.membership()]);
        let is_alone = memberships.flat_map(|known| known.nodes()).all(|(id, _)| *id == self.config.identity.member);
        if is_alone {
            return Err(NodeError::Damaged(format!(
                "{reason}, and {NO_INTACT_REPLICA}, because it is the only one. Restore a backup (quorate restore)"
            )));
        }

        // openraft expects a snapshot that covers the purged entries.
        if let Some(index) = applied.index() {
            let mut contents = checkpoints.contents.try_lock().expect("no checkpoint runs yet");
            *contents = Contents { meta: Some(applied.meta()), ..Contents::default() };
            checkpoints.durable.raise(index);
        }
        checkpoints.integrity.report(&reason);
        Ok(applied)
    }

    /// Returns the latest known position that the log continues.
    fn last_position(&self, position: &Marker) -> Option<Applied> {
        let manifest = self.checkpoints.store.manifest(self.checkpoints.group).ok().flatten();
        let original =
            manifest.and_then(|(_, bytes)| decode_manifest(bytes).ok()).map(|(meta, system, _)| (meta, system));
        let copy = position.read_bytes().and_then(|bytes| decode_position(bytes.into()).ok());

        let known = original.into_iter().chain(copy);
        let own = known.filter(|(_, system)| of_another_group(system.cluster, self.config.identity.cluster).is_none());
        let latest = own
            .map(|(meta, system)| Applied { last: meta.last_log_id, membership: meta.last_membership, system })
            .max_by_key(Applied::index)
            .unwrap_or_default();
        gap(self.purged, latest.index()).is_none().then_some(latest)
    }

    fn check_log(&self, applied: &Applied, begun: &Marker) -> Result<(), NodeError> {
        let Some(reason) = lost(self.log.is_empty(), begun.exists(), applied.index()) else { return Ok(()) };
        let dir = self.config.dir.display();
        let member = self.config.identity.member;
        Err(NodeError::Damaged(format!(
            "{dir}: {reason}. Member {member} must not continue under this id: remove it from the cluster, empty the \
             directory and join again"
        )))
    }
}
