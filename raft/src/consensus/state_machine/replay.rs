//! Builds the state a second time, from the replica's own checkpoint and log. Both have checksums, so a result that
//! differs from the state in memory shows a fault of that memory.
//!
//! An equal result proves nothing: a checkpoint that was written after the damage may hold it.
//!
//! Invariant: a replay changes nothing. It uses a [twin](crate::Repairable::twin) of the state machine.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use openraft::storage::RaftLogReader;

use super::StateMachineAdapter;
use crate::api::{Arrival, StateMachine};
use crate::codec::comparison::Digest;
use crate::codec::manifest::decode_manifest;
use crate::consensus::checkpoint::store_turn;
use crate::consensus::digests::digest_of_state;
use crate::runtime::blocking;
use crate::types::{Data, Entry, Payload};

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl StateMachineAdapter {
    /// Returns the digest of the state that the disk gives after the applied entry `index`. The error is a text for the
    /// operator. Call this on a clone of openraft's handle, which has the log.
    pub(crate) async fn replay_from_disk(&self, index: u64) -> Result<Digest, String> {
        // The lock keeps the checkpoint in place, and with it its files and the log after it.
        let contents = self.checkpoints().contents.clone();
        if contents.try_lock().is_err() {
            self.checkpoints().hurry();
        }
        let _contents = contents.lock().await;

        let turn = store_turn(&*self.shared.machine).await;
        let adapter = self.clone();
        let loaded = blocking(move || {
            let loaded = adapter.load_twin(index);
            adapter.checkpoints().store.suspend();
            loaded
        });
        let (twin, next) = loaded.await.map_err(text)??;
        drop(turn);

        let replayed = self.apply_log(&twin, next..=index).await;

        // The twin is freed on that thread too, also after an error.
        let adapter = self.clone();
        let digest = blocking(move || {
            replayed?;
            let digest = digest_of_state(&*twin.view(), || adapter.check_may_replay().is_ok());
            digest.ok_or_else(|| "the replica has changed, or lacks memory".to_owned())
        });
        digest.await.map_err(text)?
    }

    /// Fails if the replay would hold up a stop, a snapshot or a repair, or endanger the member.
    fn check_may_replay(&self) -> Result<(), String> {
        let is_stopping = self.shared.health.get().is_none_or(|health| health.is_stopping());
        if is_stopping || self.checkpoints().installing.load(SeqCst) || self.integrity().needs_repair() {
            return Err("the replica is stopping, or is being replaced".into());
        }
        if self.memory_limit().is_some_and(|limit| limit.needs_staging(Arrival::Partial)) {
            return Err("the member's memory is nearly used up".into());
        }
        Ok(())
    }

    /// Loads the last checkpoint into a twin. Also returns the index of the next entry. Blocks.
    fn load_twin(&self, index: u64) -> Result<(Arc<dyn StateMachine>, u64), String> {
        self.check_may_replay()?;
        let twin = self.shared.machine.repairable().ok_or("its state machine has no twin")?.twin()?;
        let checkpoints = self.checkpoints();
        let Some(loaded) = checkpoints.store.load(checkpoints.group).map_err(text)? else { return Ok((twin, 0)) };

        let (meta, _system, header) = decode_manifest(loaded.manifest).map_err(text)?;
        let last = meta.last_log_id.map_or(0, |id| id.index());
        if last > index {
            return Err("its checkpoint is newer than the comparison".into());
        }

        let mut restore = twin.restore(&header, false).map_err(text)?;
        for chunk in loaded.chunks {
            self.check_may_replay()?;
            let (id, bytes) = chunk.map_err(text)?;
            restore.add(id, &bytes).map_err(text)?;
        }
        twin.install_at(last, restore.finish().map_err(text)?);
        Ok((twin, last + 1))
    }

    async fn apply_log(&self, twin: &Arc<dyn StateMachine>, indexes: RangeInclusive<u64>) -> Result<(), String> {
        let mut log = self.log.clone().expect("openraft's handle has the log");
        let mut next = *indexes.start();

        while indexes.contains(&next) {
            let entries = log.limited_get_log_entries(next, indexes.end() + 1).await.map_err(text)?;
            if entries.first().is_none_or(|first| first.log_id.index() != next) {
                return Err(format!("its log lacks entry {next}"));
            }
            next += entries.len() as u64;

            let (adapter, twin) = (self.clone(), twin.clone());
            let applied = blocking(move || entries.iter().try_for_each(|entry| adapter.apply_to_twin(&*twin, entry)));
            applied.await.map_err(text)??;
        }
        Ok(())
    }

    /// Blocks.
    fn apply_to_twin(&self, twin: &dyn StateMachine, entry: &Entry) -> Result<(), String> {
        let Payload::Normal(Data::App(bytes)) = &entry.payload else { return Ok(()) };
        let index = entry.log_id.index();
        self.check_may_replay()?;
        if twin.prepare(bytes).is_some() {
            return Err(format!("entry {index} needs the data of another shard"));
        }

        twin.begin_entry(index);
        let needs_guard = self.shared.panics.needs_guard(index);
        let applied = if needs_guard { twin.apply_guarded(bytes, false) } else { twin.apply(bytes, false) };
        applied.map(drop).map_err(|error| format!("entry {index} cannot be applied: {error}"))
    }
}
