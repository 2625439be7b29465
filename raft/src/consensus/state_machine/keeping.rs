//! Keeps the states that comparisons call into question. `evidence.rs` writes the files.
//!
//! Invariant: the checkpoint and the log of a replica that has given up its state for a digest stay as they are until that state is
//! in a file. If the process ends before, the next start builds the state from them again, and keeps that.

use std::io;
use std::path::PathBuf;

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::StateMachineAdapter;
use crate::api::MemoryLimit;
use crate::consensus::evidence::{Evidence, Exhibit, KeepError};
use crate::runtime::blocking;

impl StateMachineAdapter {
    /// Sets where this replica keeps its states.
    pub(crate) fn keep_states_in(&self, evidence: Evidence) {
        let _ = self.shared.evidence.set(evidence);
    }

    /// Holds on to the state that is about to be dropped, if it was given up for its digest. Call this between two entries.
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

    /// Writes the state that this replica has given up, if it still holds one. The error is a text for the operator.
    pub(crate) async fn keep_given_up_state(&self) -> Result<(), String> {
        let _one = self.shared.keeping.lock().await;
        let Some(exhibit) = self.shared.given_up.lock().clone() else { return Ok(()) };

        match self.keep(exhibit).await {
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
                    "it must first keep the differing data on this member's disk, which fails: {error}. Free disk space"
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
        self.keep(exhibit).await
    }

    async fn keep(&self, exhibit: Exhibit) -> Result<PathBuf, KeepError> {
        let evidence = self.shared.evidence.get().ok_or_else(|| io::Error::other("the replica is still starting"))?;
        let path = evidence.keep(exhibit).await?;

        tracing::warn!(
            group = evidence.group,
            file = %path.display(),
            "kept this member's data in a backup file, because it may be the right data: delete the file when you no longer need it"
        );
        self.integrity().note_kept(path.clone());
        Ok(path)
    }
}
