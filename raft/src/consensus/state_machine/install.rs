//! Replaces the state with a snapshot from the leader, for a replica that lacks entries which the leader has purged
//! (dissertation, §5.1). `receive_snapshot.rs` has received the snapshot before.
//!
//! Invariant: the snapshot is durable as a full checkpoint before the position moves to it, because openraft purges the
//! log up to that position.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use quorate_storage::checkpoint::CheckpointError;
use tokio::sync::OwnedMutexGuard;

use super::{SnapshotData, StateMachineAdapter};
use crate::api::View;
use crate::consensus::checkpoint::{Applied, Contents, Extent, Job, corrupt, store_turn};
use crate::consensus::staged::{Loaded, StagedSnapshot};
use crate::runtime;
use crate::types::SnapshotMeta;

/// How often a snapshot that waits for room on the disk is tried again. Nothing signals free space, and each attempt
/// may write much.
const ROOM_EVERY: Duration = Duration::from_secs(1);

impl StateMachineAdapter {
    /// Makes a snapshot durable, and then makes it the state. That also ends a repair.
    pub(super) async fn install(&self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let is_repair = self.integrity().needs_repair();
        if is_repair {
            self.drop_damaged_state().await?;
            self.await_kept_state().await?;
        }

        let applied =
            Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), system: snapshot.system };
        // openraft ignores a snapshot that does not lead beyond its commit index.
        let position = self.applied_index();
        assert!(
            position < applied.index(),
            "invariant: a snapshot moves the position forward, not from {position:?} to {:?}",
            applied.index()
        );

        // A checkpoint that is being written is older than the snapshot and ends here.
        self.shared.checkpoints.installing.store(true, SeqCst);
        // `_staging` keeps the memory of a staged state reserved until that is installed.
        let Loaded { view, _staging } = match snapshot.staged {
            Some(staged) => self.load_staged(staged).await?,
            None => {
                Loaded { view: snapshot.view.ok_or_else(|| corrupt("a snapshot without a state"))?, _staging: None }
            }
        };
        let written = self.write_snapshot(&view, &applied).await;
        self.shared.checkpoints.installing.store(false, SeqCst);
        let mut contents = written?;
        self.checkpoints().assert_is_durable(applied.last);

        // Count the snapshot before its state appears, so that no status shows that state without a snapshot.
        let shared = self.shared.clone();
        let is_received = snapshot.received_bytes.is_some() && meta.last_log_id.is_some();
        shared.checkpoints.counters.snapshots_received.fetch_add(is_received.into(), SeqCst);

        // Installing the view and listing its chunks both visit all keys, so they run on another thread.
        let new_meta = meta.clone();
        // A dispute begins before the new state appears, and ends only after the old one is gone.
        let dispute = applied.system.dispute.clone();
        if dispute.is_some() {
            self.publish_dispute(dispute.as_ref());
        }
        let installed = runtime::blocking(move || {
            shared.machine.install_at(new_meta.last_log_id.map_or(0, |id| id.index()), view);
            // The next checkpoint compares revisions of the installed state, which need not be those of the received
            // view.
            *contents = Contents::of(new_meta, &*shared.machine.view());
            *shared.applied.lock() = applied;
        });
        installed.await?;
        self.publish_dispute(dispute.as_ref());

        // Digests of the old state are void, and tasks that wait for a position or a membership must look again.
        let shared = &*self.shared;
        shared.digests.reset();
        shared.version.fetch_add(1, SeqCst);
        shared.advanced.notify();
        if let (Some(bytes), Some(last)) = (snapshot.received_bytes, &meta.last_log_id) {
            shared.checkpoints.counters.snapshot_installed(last.index(), bytes);
        }

        if is_repair {
            self.end_repair().await?;
        }
        Ok(())
    }

    /// Makes the position of a snapshot durable, and moves a witness there.
    pub(super) async fn install_position(&self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let applied =
            Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), system: snapshot.system };

        // openraft would stop the member on an error, so a full disk has to be waited out.
        while let Err(error) = self.save_position(applied.clone()).await {
            if error.kind() != io::ErrorKind::StorageFull || !self.may_wait_for_room() {
                return Err(error);
            }
            tokio::time::sleep(ROOM_EVERY).await;
        }
        self.checkpoints().assert_is_durable(applied.last);

        let shared = &*self.shared;
        shared.checkpoints.counters.snapshots_received.fetch_add(1, SeqCst);
        shared.checkpoints.counters.snapshot_installed(applied.index().unwrap_or(0), 0);
        self.publish_dispute(applied.system.dispute.as_ref());
        *shared.applied.lock() = applied;
        shared.version.fetch_add(1, SeqCst);
        shared.advanced.notify();
        Ok(())
    }

    /// Makes a position durable in place of a checkpoint, for a replica without a state.
    pub(crate) async fn save_position(&self, applied: Applied) -> io::Result<()> {
        let checkpoints = self.shared.checkpoints.clone();
        let mut contents = checkpoints.contents.clone().lock_owned().await;
        self.check_not_deleted()?;
        runtime::blocking(move || checkpoints.advance_without_state(&mut contents, &applied)).await?
    }

    /// Builds the state of a snapshot in place of the present one. An error stops the member, but is no damage.
    async fn load_staged(&self, staged: StagedSnapshot) -> io::Result<Loaded> {
        let shared = &*self.shared;

        // A digest and a checkpoint would keep the present state in memory.
        shared.digests.reset();
        // A checkpoint holds this lock, so getting it once waits for that checkpoint to end.
        drop(shared.checkpoints.contents.lock().await);

        tracing::info!(group = shared.checkpoints.group, "replacing the data with a staged snapshot");
        let loaded = staged.load(&shared.machine, || shared.is_deleted.load(SeqCst)).await;
        loaded.map_err(|error| {
            io::Error::other(format!("cannot load a snapshot: {error}; the log and the last checkpoint are intact"))
        })
    }

    /// Waits until the state that this replica has given up is in a file. The snapshot would overwrite its checkpoint.
    async fn await_kept_state(&self) -> io::Result<()> {
        while let Err(obstacle) = self.keep_given_up_state().await {
            self.check_not_deleted()?;
            if !self.may_wait_for_room() {
                return Err(io::Error::other(obstacle));
            }
            tokio::time::sleep(ROOM_EVERY).await;
        }
        Ok(())
    }

    /// Writes a snapshot as a full checkpoint. If the disk has filled up, this waits for room: openraft would stop the
    /// member on an error, and has no way to reject the snapshot any more.
    async fn write_snapshot(&self, view: &Arc<dyn View>, applied: &Applied) -> io::Result<OwnedMutexGuard<Contents>> {
        let checkpoints = &self.shared.checkpoints;
        loop {
            match self.write_copy(view, applied).await? {
                Err(no_room) if self.may_wait_for_room() => {
                    checkpoints.counters.snapshot_refused(checkpoints.group, &no_room);
                    tokio::time::sleep(ROOM_EVERY).await;
                }
                written => return written.map_err(io::Error::other),
            }
        }
    }

    /// A wait for room must hold up neither the start nor the stop of the member.
    fn may_wait_for_room(&self) -> bool {
        self.shared.health.get().is_some_and(|health| !health.is_stopping())
    }

    /// Writes the copy of another replica's state as a full checkpoint, at full speed. Returns the lock of the
    /// checkpoint's contents, so that no other checkpoint begins before the caller has finished. The inner error says
    /// that the disk has no room.
    pub(super) async fn write_copy(
        &self,
        view: &Arc<dyn View>,
        applied: &Applied,
    ) -> io::Result<Result<OwnedMutexGuard<Contents>, CheckpointError>> {
        let checkpoints = &self.shared.checkpoints;

        // A member that returns may get snapshots of many groups at once. `install_turn` limits how many it writes at
        // the same time.
        let _turn = match checkpoints.install_turn.get() {
            Some(turns) => turns.acquire().await.ok(),
            None => None,
        };

        let contents = checkpoints.contents.clone().lock_owned().await;
        self.check_not_deleted()?;
        assert!(
            self.given_up_index().is_none(),
            "invariant: a state that was given up is in a file before a copy replaces its checkpoint"
        );

        self.note_copy(applied.index().unwrap_or(0)).await?;
        // The number of reports of damage so far. It shows below whether this attempt has met new damage.
        let reports = self.integrity().reports();

        let stored_view = self.shared.machine.for_checkpoint(view.clone());
        let job = Job::new(checkpoints.clone(), stored_view, contents, applied, Extent::Full);
        let store_turn = store_turn(&*self.shared.machine).await;
        let written = runtime::blocking(move || job.run_now()).await?;
        drop(store_turn);

        match written {
            // An unreadable block of flash causes the same error, and more room does not mend that.
            Err(no_room @ CheckpointError::NoRoom(_)) => self.check_no_damage_since(reports).map(|()| Err(no_room)),
            written => written.map(Ok).map_err(io::Error::other),
        }
    }
}
