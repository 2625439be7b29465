//! Loads a replica's checkpoint at the start, and decides whether it may continue with what its directory holds.
//!
//! This runs before openraft starts, which then replays the log after the checkpoint. There are three results:
//!
//! * The checkpoint is intact, and the log continues it. The replica starts with that state.
//! * The checkpoint is damaged or too large for the memory, but the log is intact. Such a replica has lost no vote and
//!   no entry. So it starts without a state, and votes while it repairs itself (`docs/internals/repair.md`).
//! * The member must stop. [`NodeError::Damaged`] says that data is lost, so that `--rebuild` may set the directory
//!   aside and join anew. [`NodeError::Storage`] says that the data may still be usable.
//!
//! A witness has no checkpoint, and starts from its position alone.
//!
//! A *position* is a log id, with the membership and the *system state* there ([`Applied`]). The system state is this
//! crate's own replicated state, as opposed to the application's.
//! A [`Marker`] is a small file with one fact that a start needs before it reads the log.
//!
//! Invariant: a replica starts only from a position that its log continues. Guessing the membership would risk two
//! majorities.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use crate::api::StateMachine;
use crate::codec::manifest::decode_manifest;
use crate::codec::repair::decode_position;
use crate::config::NodeConfig;
use crate::consensus::checkpoint::{Applied, Checkpoints, Contents, corrupt};
use crate::consensus::consistency::{gap, lost, of_another_group};
use crate::consensus::independence::Independence;
use crate::consensus::log_store::LogStore;
use crate::consensus::marker::{KEPT_IN, Marker, REPAIRING};
use crate::consensus::panics::Panics;
use crate::consensus::state_machine::StateMachineAdapter;
use crate::error::NodeError;
use crate::integrity::{NO_INTACT_REPLICA, TOO_LARGE, too_large_to_continue};
use crate::placement::ReplicaRole;

/// The parts of a replica that starts.
pub(super) struct Recovery {
    pub(super) machine: Arc<dyn StateMachine>,
    pub(super) checkpoints: Checkpoints,
    pub(super) log: LogStore,
    /// The index of the last entry that was purged from the log. `None` if no entry was.
    pub(super) purged: Option<u64>,
    /// The role that a new replica takes.
    pub(super) role: ReplicaRole,
    pub(super) config: NodeConfig,
}

/// A replica that can start.
pub(super) struct Recovered {
    /// The state machine at the position of its checkpoint, with or without a state.
    pub(super) machine: StateMachineAdapter,
    /// Why that state must not be served. The caller reports this after the replay of the log, so that the whole state
    /// is kept.
    pub(super) difference: Option<String>,
}

/// The result of loading a checkpoint.
enum Found {
    Intact(Box<Applied>),
    /// The checkpoint loads, but its state was given up for its digest, and is not kept yet. The text is the reason.
    GivenUp(Box<Applied>, String),
    /// The checkpoint is unusable. The text explains why, for the operator.
    Damaged(String),
    /// The state does not fit within `memory-limit`.
    TooLarge,
}

impl Recovery {
    /// Blocks.
    pub(super) fn run(mut self) -> Result<Recovered, NodeError> {
        let NodeConfig { disk, dir, restart, .. } = &self.config;
        let group = self.checkpoints.group;

        // This file has a copy of the checkpoint's position, for the case that the checkpoint is damaged.
        let position = Marker::position(disk.clone(), dir, group);
        let witness = Marker::witness(disk.clone(), dir, group);
        if self.role == ReplicaRole::Witness || witness.exists() {
            return self.start_witness(&witness, &position);
        }

        if let Some(machine) = self.machine.repairable() {
            machine.integrity().begin_replica();
            self.checkpoints = self.checkpoints.with_repairs(machine.integrity().clone(), position.clone());
        }

        // The marker records damage that no checksum shows, so a checkpoint that loads would prove nothing.
        let found = match Marker::damaged(disk.clone(), dir, group).read() {
            Some(text) => self.load_given_up(self.unfinished_repair(&text)?)?,
            None => self.load()?,
        };
        let mut difference = None;
        let applied = match found {
            Found::Intact(applied) => *applied,
            Found::GivenUp(applied, reason) => {
                difference = Some(reason);
                *applied
            }
            Found::Damaged(reason) => self.start_damaged(reason, &position)?,
            // If the replica cannot start without a state, its data is still intact. So the error must not allow a
            // rebuild.
            Found::TooLarge => self
                .start_damaged(TOO_LARGE.to_owned(), &position)
                .map_err(|_| NodeError::Storage(too_large_to_continue(group)))?,
        };

        self.check_log(&applied, &Marker::begun(disk.clone(), dir, group))?;

        // Earlier versions have not written the copy of the position.
        if applied.last.is_some() {
            self.checkpoints.save_position(&applied);
        }

        let independent = Marker::independent(disk.clone(), dir, group);
        self.checkpoints.independence = Independence::recover(independent, applied.index());

        let panics = Panics::read(Marker::panicked(disk.clone(), dir, group), restart.clone());
        let machine = StateMachineAdapter::new(self.machine, self.checkpoints, applied, panics);
        Ok(Recovered { machine, difference })
    }

    /// Starts a witness at the position up to which it may have purged its log.
    fn start_witness(mut self, marker: &Marker, position: &Marker) -> Result<Recovered, NodeError> {
        let NodeConfig { disk, dir, restart, .. } = &self.config;
        let group = self.checkpoints.group;
        let Some(machine) = self.machine.repairable() else {
            return Err(NodeError::Config("a witness needs a state machine that can run without a state".into()));
        };

        if !marker.exists() {
            let cannot = |why: String| NodeError::Storage(format!("{}: cannot become a witness: {why}", dir.display()));
            // The group may count on that data.
            if matches!(self.checkpoints.store.manifest(group), Ok(Some(_))) {
                return Err(cannot("the replica has data; nothing was changed".into()));
            }
            marker.write("this replica is a witness, and has no data").map_err(|error| cannot(error.to_string()))?;
        }
        machine.integrity().begin_witness();
        self.checkpoints = self.checkpoints.with_repairs(machine.integrity().clone(), position.clone());

        let Some(applied) = self.last_position(position) else {
            let dir = dir.display();
            return Err(NodeError::Damaged(format!("{dir}: the file group-{group}.position is damaged or lost")));
        };
        self.check_log(&applied, &Marker::begun(disk.clone(), dir, group))?;
        self.begin_without_state(&applied);

        let panics = Panics::read(Marker::panicked(disk.clone(), dir, group), restart.clone());
        let machine = StateMachineAdapter::new(self.machine, self.checkpoints, applied, panics);
        Ok(Recovered { machine, difference: None })
    }

    /// Lets a position stand for a checkpoint, because openraft expects a snapshot that covers the purged entries.
    fn begin_without_state(&self, applied: &Applied) {
        let Some(index) = applied.index() else { return };
        let mut contents = self.checkpoints.contents.try_lock().expect("no checkpoint runs yet");
        *contents = Contents { meta: Some(applied.meta()), ..Contents::default() };
        self.checkpoints.durable.raise(index);
    }

    /// Loads a state that was given up for its digest, if the last process has not kept it in a file.
    fn load_given_up(&self, reason: String) -> Result<Found, NodeError> {
        // An empty log may have lost entries of that state, and its replica must not start anyway.
        let can_keep = self.checkpoints.is_repairable() && !self.log.is_empty();
        if reason.contains(KEPT_IN) || !can_keep {
            return Ok(Found::Damaged(reason));
        }

        Ok(match self.load()? {
            Found::Intact(applied) => Found::GivenUp(applied, reason),
            _ => Found::Damaged(reason),
        })
    }

    /// Reads the text of [`Marker::damaged`]. Returns the reason of a repair that the last process has not finished,
    /// which this one continues. Any other text records damage that no repair mends, and forbids the start.
    fn unfinished_repair(&self, text: &str) -> Result<String, NodeError> {
        let dir = self.config.dir.display();
        let member = self.config.identity.member;
        text.strip_prefix(REPAIRING).map(str::to_owned).ok_or_else(|| {
            NodeError::Damaged(format!("{text}. Remove member {member} from the cluster, empty {dir} and join again"))
        })
    }

    /// Loads the checkpoint into the state machine, and checks that it belongs to this cluster and this log.
    fn load(&self) -> Result<Found, NodeError> {
        let Self { machine, checkpoints, config, .. } = self;

        // An unreadable block of flash reports the damage, and then unwinds its reader. Any other panic is a bug.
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
                // A disk error or another version's format is no damage: the data may be readable later.
                let is_damage = error.kind() == io::ErrorKind::InvalidData;
                return if is_damage { Ok(Found::Damaged(reason)) } else { Err(NodeError::Storage(reason)) };
            }
        };

        // A repair would overwrite what may be the only copy of another cluster's data.
        if let Some(reason) = of_another_group(applied.system.cluster, config.identity.cluster) {
            return Err(NodeError::Damaged(format!("{dir}: {reason}")));
        }

        // A checkpoint that ends before the log begins is as useless as a damaged one.
        Ok(match gap(self.purged, applied.index()) {
            Some(reason) => Found::Damaged(format!("{dir}: {reason}")),
            None => Found::Intact(Box::new(applied)),
        })
    }

    /// Prepares a start without a state, and returns the position from which the replica continues. Fails if no repair
    /// can follow.
    fn start_damaged(&self, reason: String, position: &Marker) -> Result<Applied, NodeError> {
        let checkpoints = &self.checkpoints;

        // An empty log may have lost its vote, so its replica must not vote again.
        let may_continue = checkpoints.is_repairable() && !self.log.is_empty();
        let Some(applied) = self.last_position(position).filter(|_| may_continue) else {
            return Err(NodeError::Damaged(reason));
        };

        // A repair copies another replica. The log may know of one that joined after the position.
        let logged = self.log.last_membership().map_err(|error| NodeError::Storage(error.to_string()))?;
        let memberships = logged.iter().chain([applied.membership.membership()]);
        let is_alone = memberships.flat_map(|known| known.nodes()).all(|(id, _)| *id == self.config.identity.member);
        if is_alone {
            return Err(NodeError::Damaged(format!(
                "{reason}, and {NO_INTACT_REPLICA}, because it is the only one. Restore a backup (quorate restore)"
            )));
        }

        self.begin_without_state(&applied);

        // The group sees this report once it runs, and begins the repair.
        checkpoints.integrity.report(&reason);
        Ok(applied)
    }

    /// Returns the position of the last checkpoint without loading it, or `None` if the log does not continue that
    /// position.
    fn last_position(&self, position: &Marker) -> Option<Applied> {
        // The checkpoint's manifest has the position, and the marker has a copy. Either may be damaged or outdated.
        let manifest = self.checkpoints.store.manifest(self.checkpoints.group).ok().flatten();
        let original =
            manifest.and_then(|(_, bytes)| decode_manifest(bytes).ok()).map(|(meta, system, _)| (meta, system));
        let copy = position.read_bytes().and_then(|bytes| decode_position(bytes.into()).ok());

        // Without either, the position is the beginning. That suffices for a log that was never purged.
        let known = original.into_iter().chain(copy);
        let own = known.filter(|(_, system)| of_another_group(system.cluster, self.config.identity.cluster).is_none());
        let latest = own
            .map(|(meta, system)| Applied { last: meta.last_log_id, membership: meta.last_membership, system })
            .max_by_key(Applied::index)
            .unwrap_or_default();

        let is_continued = gap(self.purged, latest.index()).is_none();
        is_continued.then_some(latest)
    }

    /// Fails if the log is empty although this member has had one. With its vote forgotten, it could vote twice in a
    /// term (dissertation, §3.8). The marker `begun` exists if this directory has ever held a log of the group.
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
