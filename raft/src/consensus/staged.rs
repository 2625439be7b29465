//! A snapshot that waits on the disk, because the member has no memory for two states.
//!
//! openraft may still reject such a snapshot, so the present state stays until `install_snapshot`. Then the state
//! machine frees it, and builds the new one. The last checkpoint and the log stay until the new state is durable, so a
//! restart meanwhile finds the former state, and asks for another snapshot.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::api::{Restore, Staging, StateMachine, View};
use crate::runtime::blocking;

/// Bytes that are loaded between two looks at the member's memory.
const STEP_BYTES: usize = 2 << 20;

/// See the module's documentation.
pub(crate) struct StagedSnapshot {
    pub(crate) header: Bytes,
    pub(crate) chunks: Box<dyn Staging>,
}

/// The state of a snapshot, until it is installed.
pub(crate) struct Loaded {
    pub(crate) view: Arc<dyn View>,
    /// Keeps the memory of that state reserved.
    pub(crate) _staging: Option<Box<dyn Staging>>,
}

struct Loading {
    chunks: Box<dyn Staging>,
    restore: Box<dyn Restore>,
    is_complete: bool,
}

impl Loading {
    fn step(mut self) -> io::Result<Self> {
        let mut loaded = 0;
        while loaded < STEP_BYTES {
            let Some((id, bytes)) = self.chunks.next_chunk()? else { return Ok(Self { is_complete: true, ..self }) };
            self.restore.add(id, &bytes).map_err(io::Error::other)?;
            loaded += bytes.len();
        }
        Ok(self)
    }
}

impl StagedSnapshot {
    /// Frees the machine's state, and builds that of the snapshot. Gives up once `is_deleted` holds.
    pub(crate) async fn load(
        self,
        machine: &Arc<dyn StateMachine>,
        is_deleted: impl Fn() -> bool,
    ) -> io::Result<Loaded> {
        let check_group = || if is_deleted() { Err(io::Error::other("the group was deleted")) } else { Ok(()) };

        check_group()?;
        let vacating = machine.clone();
        blocking(move || _ = vacating.memory_limit().inspect(|limit| limit.vacate())).await?;

        let restore = machine.restore(&self.header, false).map_err(io::Error::other)?;
        let mut loading = Loading { chunks: self.chunks, restore, is_complete: false };
        while !loading.is_complete {
            // Views may still keep the former state.
            if let Some(relieved) = machine.memory_limit().and_then(|limit| limit.wait_for(STEP_BYTES)) {
                relieved.await;
            }
            loading = blocking(move || loading.step()).await??;
            check_group()?;
        }

        let view = blocking(move || loading.restore.finish()).await?.map_err(io::Error::other)?;
        Ok(Loaded { view, _staging: Some(loading.chunks) })
    }
}
