//! Answers openraft's request for a snapshot: writes a checkpoint if one is needed, and decides what its failure means.
//!
//! openraft stops the member on any error. So most failures return the position of the previous checkpoint instead. The
//! log then keeps its entries, and `group/maintenance.rs` asks for another checkpoint later.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use quorate_storage::checkpoint::CheckpointError;

use super::job::{Extent, Job, Outcome};
use super::{Applied, Checkpoints, corrupt, store_turn};
use crate::api::{StateMachine, View};
use crate::integrity::Trust;
use crate::runtime::Instant;
use crate::types::SnapshotMeta;

/// A checkpoint that openraft has asked for: the view, and its position in the log.
pub(crate) struct Builder {
    pub(crate) checkpoints: Arc<Checkpoints>,
    /// `None` once [`Builder::build`] has taken it.
    pub(crate) view: Option<Arc<dyn View>>,
    pub(crate) applied: Applied,
    /// The state's integrity just before the view was taken. If that no longer holds, the view may be damaged or empty.
    pub(crate) trust: Trust,
    /// See [`StateMachine::wants_checkpoint`].
    pub(crate) is_wanted: bool,
    pub(crate) machine: Arc<dyn StateMachine>,
}

impl Builder {
    /// Writes the checkpoint if it is needed. Returns the position of the last durable checkpoint, which may be the
    /// previous one.
    pub(crate) async fn build(&mut self) -> io::Result<SnapshotMeta> {
        let checkpoints = self.checkpoints.clone();
        let view = self.view.take().ok_or_else(|| io::Error::other("a checkpoint is built once"))?;

        // The view keeps old data in memory until the checkpoint ends. The relief announces that this memory will be
        // freed, so that entries can wait for it when the member is short of memory.
        let relief = self.machine.memory_limit().map(|limit| limit.begin_relief());
        let contents = checkpoints.contents.clone().lock_owned().await;
        let before = contents.meta.clone();
        let is_needed = self.is_needed(before.as_ref());

        let start = Instant::now();
        checkpoints.counters.checkpoint_since.store(start.as_nanos(), Relaxed);
        let _turn = if is_needed { store_turn(&*self.machine).await } else { None };
        let outcome = if is_needed {
            let job = Job::new(checkpoints.clone(), view, contents, &self.applied, Extent::Changed);
            match job.run(relief.as_deref()).await {
                // An unreadable block of flash unwinds a step, or makes it fail as on a full disk. A repair deals with
                // that.
                Err(_) | Ok(Err(CheckpointError::NoRoom(_))) if !self.is_intact() => Ok(Outcome::Abandoned),
                outcome => outcome?,
            }
        } else {
            Ok(Outcome::Abandoned)
        };

        // Requests for more speed apply to one checkpoint only.
        checkpoints.counters.checkpoint_since.store(0, Relaxed);
        checkpoints.hurry.store(false, SeqCst);
        checkpoints.ends_move.store(false, SeqCst);
        checkpoints.ended.notify();

        match outcome {
            Ok(Outcome::Written) => {
                checkpoints.counters.checkpointed(start.elapsed());
                return Ok(self.applied.meta());
            }
            Ok(Outcome::Abandoned) => {}
            Err(error) => self.handle_failure(error)?,
        }
        Ok(before.unwrap_or_default())
    }

    /// Returns whether the view should be written, given the position of the last checkpoint.
    fn is_needed(&self, before: Option<&SnapshotMeta>) -> bool {
        // A snapshot may have been installed since the view was taken; it is newer.
        let is_newer = before.is_none_or(|old| old.last_log_id < self.applied.last);
        // Without new entries there is nothing to write, unless a checkpoint is wanted or the store has lost the last
        // one.
        let is_same = before.is_some_and(|old| old.last_log_id == self.applied.last);
        let is_useful = is_newer || (is_same && (self.is_wanted || self.checkpoints.store.is_damaged()));

        is_useful && self.is_intact()
    }

    /// Returns whether the state has been intact ever since the view was taken.
    fn is_intact(&self) -> bool {
        self.checkpoints.integrity.holds(self.trust)
    }

    /// Reports a failed checkpoint. Returns an error if the member must stop.
    fn handle_failure(&self, error: CheckpointError) -> io::Result<()> {
        let checkpoints = &self.checkpoints;
        match error {
            // The repair that follows ends with a full checkpoint in a new store.
            error if error.is_damage() && checkpoints.is_repairable() => {
                checkpoints.integrity.report(&error.to_string());
                Ok(())
            }
            error if error.is_damage() => Err(corrupt(format!("the checkpoint store is corrupt: {error}"))),
            // The store writes nothing more, and the log would grow without end.
            error @ CheckpointError::Disk(_) => Err(io::Error::other(error)),
            // The log still holds everything. Report it and try again later: a full disk may get room.
            error => {
                checkpoints.counters.checkpoint_failed(checkpoints.group, &error);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore};

    use super::*;
    use crate::consensus::log_store::Durable;
    use crate::suite_tests::{LEADER, Nothing};
    use crate::types::LogId;

    #[test]
    fn a_damaged_store_gets_no_view_that_is_older_than_an_installed_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("checkpoint");
        drop(CheckpointStore::open(&path, CheckpointConfig::default()).unwrap());
        let store = CheckpointStore::open_damaged(&path, CheckpointConfig::default()).unwrap();
        let checkpoints = Arc::new(Checkpoints::new(1, store, Durable::default(), Arc::default()));

        let at = |index| Applied { last: Some(LogId::new(LEADER, index)), ..Applied::default() };
        let builder = Builder {
            trust: checkpoints.integrity.trust(),
            checkpoints,
            view: None,
            applied: at(5),
            is_wanted: false,
            machine: Arc::new(Nothing),
        };

        assert!(builder.is_needed(Some(&at(5).meta())), "the store has lost this checkpoint");
        assert!(!builder.is_needed(Some(&at(9).meta())), "the log may be purged up to the snapshot");
    }
}
