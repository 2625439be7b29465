//! Keeps the chunks of a snapshot in a temporary file, until the present state can make room for them.
//!
//! Each chunk is decoded once on its way there. So a snapshot that is malformed or too large is rejected while the
//! member still has its state.

use std::io;
use std::sync::Arc;

use quorate_common::allocator::ThreadMeter;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::process::format_size;
use quorate_keyspace::snapshot::Decoder;
use quorate_keyspace::{Restore, Setting};
use quorate_raft::{ApplyError, Staging};
use quorate_storage::scratch::{ChunkBatch, ChunkFile};

use super::spill::create_file;
use super::views::failed;

pub(super) struct StagedChunks {
    /// `None` once all chunks were read.
    file: Option<ChunkFile>,
    decoder: Decoder,
    /// Accounts for the replica's present data.
    memory: Arc<Metrics>,
    /// The memory that the chunks so far will take. `None` if they go to flash.
    needed_bytes: Option<u64>,
    /// The part of it that exceeds the present data, as other snapshots know it.
    announced_bytes: u64,
    /// [`Staging::next_chunk`] continues at this id.
    next_id: u128,
}

fn disk_failed(error: io::Error) -> ApplyError {
    ApplyError::new(format!("cannot keep it in a temporary file: {error}. Free disk space, or add memory"))
}

impl StagedChunks {
    /// `restore` has the snapshot's header. Blocks.
    pub(super) fn new(restore: &Restore, memory: Arc<Metrics>) -> Result<Self, ApplyError> {
        let file = create_file(memory.local.headroom()).map_err(disk_failed)?;
        let needed_bytes = (restore.settings().get(Setting::FlashRam) == 0).then_some(0);
        Ok(Self { file: Some(file), decoder: restore.decoder(), memory, needed_bytes, announced_bytes: 0, next_id: 0 })
    }

    /// Tells other snapshots how much this one adds. Returns the data that the member has once all are installed.
    fn announce(&mut self) -> u64 {
        let growth = self.needed_bytes.unwrap_or(0).saturating_sub(self.memory.own_data());
        let before = std::mem::replace(&mut self.announced_bytes, growth);
        self.memory.member_data() + self.memory.local.headroom().announce_data(before, growth)
    }

    fn check_memory(&mut self) -> Result<(), ApplyError> {
        let needed = self.needed_bytes.unwrap_or(0);
        let total = self.announce();
        if self.announced_bytes == 0 || self.memory.local.headroom().can_hold(total) {
            return Ok(());
        }

        Err(ApplyError::new(format!(
            "it has more than {} of data, which do not fit into the receiver's memory-limit ({}) beside {} of other data. Give \
             that member more memory, or delete keys",
            format_size(needed),
            format_size(self.memory.process_limit()),
            format_size(total.saturating_sub(needed))
        )))
    }
}

impl Staging for StagedChunks {
    fn add(&mut self, chunks: &[(u128, Vec<u8>)]) -> Result<(), ApplyError> {
        let mut batch = ChunkBatch::default();
        for (id, bytes) in chunks {
            batch.add(*id, |out| out.extend_from_slice(bytes));

            let allocated = ThreadMeter::start();
            let _decoded = self.decoder.decode(*id, bytes).map_err(failed)?;
            self.needed_bytes = self.needed_bytes.map(|needed| needed.saturating_add_signed(allocated.bytes()));
        }

        self.check_memory()?;
        self.file.iter().try_for_each(|file| file.append(&batch)).map_err(disk_failed)
    }

    fn next_chunk(&mut self) -> io::Result<Option<(u128, Vec<u8>)>> {
        // The present data is gone by now.
        self.announce();

        let Some(file) = &self.file else { return Ok(None) };
        let Some(id) = file.id_from(self.next_id) else {
            self.file = None;
            return Ok(None);
        };
        self.next_id = id + 1;
        Ok(Some((id, file.read(id)?)))
    }
}

impl Drop for StagedChunks {
    fn drop(&mut self) {
        self.memory.local.headroom().announce_data(self.announced_bytes, 0);
    }
}
