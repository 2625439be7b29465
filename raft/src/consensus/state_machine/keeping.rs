//! Keeps the states that comparisons call into question, and those with lost writes. `evidence.rs` writes the files.
//!
//! Invariant: a replica that has given up its state for a digest holds that state in memory, and keeps its checkpoint,
//! until the state is in a file. If the process ends before, the next start builds the state from the checkpoint and
//! the log again, and keeps that.

use std::io;
use std::path::PathBuf;

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::space::Leave;

use super::damage::is_damaged_state;
use super::{RaftHandle, StateMachineAdapter};
use crate::api::MemoryLimit;
use crate::consensus::evidence::{Evidence, Exhibit, KeepError, Occasion};
use crate::runtime::blocking;

impl StateMachineAdapter {
    /// Sets where this replica keeps its states.
    pub(crate) fn keep_states_in(&self, evidence: Evidence) {
        evidence.lost_writes().into_iter().for_each(|file| self.integrity().note_lost_writes(file));
        let _ = self.shared.evidence.set(evidence);
    }

    /// Returns the state between two entries, unless it is damaged.
    pub(crate) async fn present_state(&self, raft: &RaftHandle) -> Option<Exhibit> {
        let trust = self.integrity().trust();
        let snapshot = raft.get_snapshot().await.ok().flatten()?;
        let exhibit = Exhibit { last: snapshot.meta.last_log_id?, view: snapshot.snapshot.view? };
        self.integrity().holds(trust).then_some(exhibit)
    }

    /// Holds on to the state that is about to be dropped, if it was given up for its digest. Call this between two
    /// entries.
    pub(super) fn hold_given_up_state(&self) {
        #[cfg(madsim)]
        if mutants::on(Mutant::OutvotedStateNotKept) {
            return;
        }
        if self.integrity().take_duty_to_keep()
            && let Some(last) = self.last_applied()
        {
            *self.shared.given_up.lock() = Some(Exhibit { last, view: self.shared.machine.view() });
        }
    }

    /// Returns the last entry in the state that this replica has given up, if that is not in a file yet.
    pub(crate) fn given_up_index(&self) -> Option<u64> {
        self.shared.given_up.lock().as_ref().map(|exhibit| exhibit.last.index())
    }

    /// Applies the entries that were passed over to that state, which nobody reads. So a file that lacks room shrinks
    /// when clients delete keys, and needs no old entries. Call this between two entries. An error stops the member.
    pub(crate) async fn update_given_up_state(&self) -> io::Result<()> {
        let _one = self.shared.keeping.lock().await;
        let given_up = self.shared.given_up.lock().clone();
        let Some((old, last)) = given_up.zip(self.last_applied()).filter(|(old, last)| old.last != *last) else {
            return Ok(());
        };

        match self.install_and_catch_up(old.last.index(), old.view).await {
            Ok(()) => *self.shared.given_up.lock() = Some(Exhibit { last, view: self.shared.machine.view() }),
            // The older state is still worth keeping.
            Err(error) if is_damaged_state(&error) => {}
            Err(error) => return Err(error),
        }
        self.drop_damaged_state().await
    }

    /// Writes the state that this replica has given up, if it still holds one. The error is a text for the operator.
    pub(crate) async fn keep_given_up_state(&self) -> Result<(), String> {
        let _one = self.shared.keeping.lock().await;
        let Some(exhibit) = self.shared.given_up.lock().clone() else { return Ok(()) };

        // The repair waits for this file, and may be what frees a full disk.
        match self.keep(exhibit, Occasion::Difference, Leave::LastBytes).await {
            Ok(path) => {
                let health = self.shared.health.get().expect("invariant: only a running replica gives up its state");
                health.note_kept(&path).await;
            }
            // This state is certainly not the right one.
            Err(KeepError::Unreadable) => {
                tracing::warn!(group = self.checkpoints().group, "cannot keep the differing data, which is unreadable");
            }
            Err(KeepError::Disk(error)) => {
                return Err(format!(
                    "it must first keep the differing data on this member's disk, which fails: {error}. Free disk space, delete keys, or \
                     make the folder 'kept' a symbolic link to another disk"
                ));
            }
        }

        // The view has the only reference to the dropped state, and the repair needs its memory.
        let given_up = self.shared.given_up.lock().take();
        let _ = blocking(move || drop(given_up)).await;
        Ok(())
    }

    /// Writes a state that stays in use, although it is disputed.
    pub(crate) async fn keep_disputed_state(&self, exhibit: Exhibit) -> Result<PathBuf, KeepError> {
        let _one = self.shared.keeping.lock().await;
        // The view keeps the data that entries replace meanwhile.
        let _relief = self.memory_limit().map(MemoryLimit::begin_relief);
        self.keep(exhibit, Occasion::Difference, Leave::Margin).await
    }

    /// Writes a state with acknowledged writes that the group has lost.
    pub(crate) async fn keep_lost_writes(&self, exhibit: Exhibit) -> Result<(), KeepError> {
        let _one = self.shared.keeping.lock().await;
        let file = self.keep(exhibit, Occasion::LostWrites, Leave::LastBytes).await?;
        self.integrity().note_lost_writes(file);
        Ok(())
    }

    /// Returns whether [`Self::keep_lost_writes`] has written the state after this entry, maybe before a restart.
    pub(crate) fn has_kept_lost_writes(&self, index: u64) -> bool {
        let stem = Occasion::LostWrites.stem(self.checkpoints().group, index);
        self.integrity().status().lost_writes.iter().any(|file| file.file_stem().is_some_and(|name| *name == *stem))
    }

    async fn keep(&self, exhibit: Exhibit, occasion: Occasion, leave: Leave) -> Result<PathBuf, KeepError> {
        let evidence = self.shared.evidence.get().ok_or_else(|| io::Error::other("the replica is still starting"))?;
        let path = evidence.keep(exhibit, occasion, leave).await?;

        tracing::warn!(
            group = evidence.group,
            file = %path.display(),
            "kept this member's data in a backup file, because it may be the right data: delete the file when you no longer need it"
        );
        self.integrity().note_kept(path.clone());
        Ok(path)
    }
}
