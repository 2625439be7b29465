//! Limits how many backups clients download at a time. A backup that has spilled its view still keeps its buffers, and
//! the index of its temporary file.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::panicking;

use super::Headroom;

/// The buffers of a backup, of its spill and of its connection.
const BUFFER_BYTES: u64 = 6 << 20;
/// The index takes one of this many parts of the data.
const INDEX_PARTS: u64 = 50;
/// All backups together may take this many shares of the headroom.
const SHARES: u64 = 2;

/// The memory of one backup, until this is dropped.
#[derive(Debug)]
pub struct BackupTurn {
    headroom: Arc<Headroom>,
    bytes: u64,
}

impl Headroom {
    /// Reserves the memory for a backup of this much data. Returns `None` if other backups have taken it.
    pub fn backup_turn(self: &Arc<Self>, data_bytes: u64) -> Option<BackupTurn> {
        let bytes = BUFFER_BYTES + data_bytes / INDEX_PARTS;
        let limit = SHARES.saturating_mul(self.share() as u64);
        let add = |of_others: u64| (of_others == 0 || of_others + bytes <= limit).then_some(of_others + bytes);

        self.backup_bytes.fetch_update(SeqCst, SeqCst, add).ok()?;
        Some(BackupTurn { headroom: self.clone(), bytes })
    }
}

impl Drop for BackupTurn {
    fn drop(&mut self) {
        let reserved = self.headroom.backup_bytes.fetch_sub(self.bytes, SeqCst);
        debug_assert!(reserved >= self.bytes || panicking(), "invariant: a backup returns only what it has reserved");
    }
}
