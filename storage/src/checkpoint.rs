//! Checkpoints: the state of each group as chunks, stored in rows of at most about 12 KB and committed by epoch.
//!
//! A *chunk* is a numbered piece of a group's state. A *row* is a key and a value in the underlying store (`rows.rs`).
//! A group's checkpoints are numbered by their *epoch*, and the *manifest* row names the current one. The *witness*
//! repeats that epoch in a file outside the store, so that a store which has fallen back to an earlier state is
//! noticed.
//!
//! An incremental checkpoint adds only the changed chunks, under the number of the next epoch. It takes effect when its
//! manifest is durable. Until then, and if it is abandoned, the previous checkpoint stays intact. The rows that it
//! replaced are removed afterwards.
//!
//! A *full* checkpoint goes to a new store, which replaces the current one once everything is durable. It shrinks the
//! store on disk, replaces a failed or damaged store, and is cheaper when most chunks are new.
//!
//! ```text
//! data row      key    'd', group u64, chunk u128, epoch u64, part u32, all big endian
//!               value  crc32 u32 over the key and the rest of the value, number of parts u32 (both little endian),
//!                      bytes of the chunk. No parts: the chunk is removed as of this epoch.
//! manifest row  key    'm', group u64 big endian
//!               value  codec version 2: epoch, floor, rows, chunks, bytes, digest, the caller's bytes
//! ```
//!
//! At epoch E, a chunk consists of the rows of its newest epoch up to E. Rows below the manifest's `floor` do not count
//! (earlier builds replaced all rows in place and wrote the floor). Rows above E were never committed. `digest` is the
//! sum of a hash of every row that counts: it can be updated without reading the rows, and it exposes missing, changed
//! and leftover rows.
//!
//! An incremental commit runs in this order: data rows, sync, manifest, sync, the witness,
//! removal of old rows. If a crash undoes a removal, the old rows are back but do not count. A tombstone (a row that
//! says "removed") is itself removed only after the next sync.
//!
//! The underlying store is *suspended* while it is closed to save memory. It is *damaged* if its content is unknown,
//! and *broken* after damage or a failed write. Only a full checkpoint mends either.
//!
//! This file starts readers (`read.rs`) and writers (`write.rs`). `group.rs` has the index of a checkpoint, `format.rs`
//! its bytes, and `room.rs` the rules for disk space. None of them interprets a chunk.

#[cfg(test)]
mod damage_tests;
mod format;
#[cfg(test)]
mod full_tests;
mod group;
mod read;
mod room;
#[cfg(test)]
mod room_tests;
pub(crate) mod rows;
mod sled_rows;
#[cfg(test)]
mod tests;
mod write;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::codec;
use format::{MANIFEST_VERSION, MAX_MANIFEST_BYTES, MAX_WITNESS_BYTES, Manifest, WITNESS_VERSION};
use group::{Group, Usage};
pub use read::{Chunks, Loaded};
use room::{GROWTH_RESERVED_BYTES, RESERVED_BYTES, check_room};
pub use rows::{MemRows, Row, Rows};
pub use sled_rows::untouched_bytes;
pub use write::Writer;

/// Why a checkpoint cannot be written or read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CheckpointError {
    /// A row or a manifest is damaged or missing. The replica needs the data of another one.
    #[error("the checkpoint of group {group} is corrupt: {what}")]
    Corrupt {
        /// The group.
        group: u64,
        /// The problem.
        what: String,
    },
    /// Another version of Quorate wrote the checkpoint.
    #[error(
        "the checkpoint of group {group} has format version {found}, but this version of quorate supports only version \
         {known}: run the version that wrote it; nothing was changed"
    )]
    Version {
        /// The group.
        group: u64,
        /// Version in the store.
        found: u8,
        /// Version that this program reads.
        known: u8,
    },
    /// The underlying store cannot read its own files. The replica needs the data of another one.
    #[error("the checkpoint store is damaged: {0}")]
    Damaged(String),
    /// The underlying store failed; a retry may succeed.
    #[error("the checkpoint store failed: {0}")]
    Store(String),
    /// A write or a sync failed on the disk. Its content is unknown until the next process reads it, so the member must
    /// stop.
    #[error("the disk failed while writing a checkpoint: {0}; the next start writes it again")]
    Disk(String),
    /// The disk is nearly full. Nothing was written.
    #[error("the disk is too full for a checkpoint: {0} bytes are free")]
    NoRoom(u64),
    /// Another writer is active, or a reader needs the store that is to be replaced.
    #[error("another checkpoint of group {0} is already being written or read")]
    Busy(u64),
}

impl CheckpointError {
    /// True if data on disk is damaged. A restart, or the version that wrote the data, may resolve every other error.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Damaged(_))
    }
}

/// Options of the store.
#[derive(Debug, Clone)]
pub struct CheckpointConfig {
    /// Cache size of the store.
    pub cache_bytes: u64,
    /// Size on disk up to which the store is never rewritten to shrink it, and opens quickly.
    pub small_bytes: u64,
}

impl Default for CheckpointConfig {
    fn default() -> Self {
        Self { cache_bytes: 16 << 20, small_bytes: 64 << 20 }
    }
}

/// The checkpoints of all groups of a node. Clones are cheap and share the store.
#[derive(Clone)]
pub struct CheckpointStore {
    rows: Arc<dyn Rows>,
    usage: Arc<Mutex<Usage>>,
    /// The groups that were accessed since the store was opened.
    groups: Arc<Mutex<BTreeMap<u64, Arc<Group>>>>,
}

impl CheckpointStore {
    /// Opens the store, or creates it.
    pub fn open(path: &Path, config: CheckpointConfig) -> Result<Self, CheckpointError> {
        let rows = sled_rows::SledRows::open(path, config)?;
        Ok(Self::over(Arc::new(rows)))
    }

    /// Stands for a store that [`CheckpointStore::open`] has found to be damaged. Nothing can be read from it, and its
    /// files stay until a full checkpoint replaces them.
    pub fn open_damaged(path: &Path, config: CheckpointConfig) -> Result<Self, CheckpointError> {
        let rows = sled_rows::SledRows::damaged(path, config)?;
        Ok(Self::over(Arc::new(rows)))
    }

    /// Returns the caller's manifests by group, without opening the store. A large store, which is slow to open, keeps
    /// a copy of each in a file. A group is left out if its copy is missing, damaged or outdated;
    /// [`CheckpointStore::open`] deals with that.
    #[must_use]
    pub fn peek(path: &Path) -> BTreeMap<u64, Bytes> {
        let current = |(group, witness, row): (u64, Vec<u8>, Vec<u8>)| {
            let epoch: u64 = codec::decode(WITNESS_VERSION, &witness, MAX_WITNESS_BYTES).ok()?;
            let manifest: Manifest = codec::decode(MANIFEST_VERSION, &row, MAX_MANIFEST_BYTES).ok()?;
            // After an interrupted commit, the copy and the witness may disagree.
            (manifest.epoch == epoch).then(|| (group, manifest.caller.into()))
        };
        sled_rows::manifest_copies(path).filter_map(current).collect()
    }

    /// A store over other rows than sled's, for simulations and tests.
    #[must_use]
    pub fn over(rows: Arc<dyn Rows>) -> Self {
        Self { rows, usage: Arc::default(), groups: Arc::default() }
    }

    /// Returns what is known about a group, which is nothing at the first call.
    fn group(&self, id: u64) -> Arc<Group> {
        let new =
            || Group { id, rows: Arc::clone(&self.rows), usage: Arc::clone(&self.usage), state: Mutex::default() };
        Arc::clone(self.groups.lock().entry(id).or_insert_with(|| Arc::new(new())))
    }

    /// The last committed checkpoint of a group. It can be read while the next one is written.
    ///
    /// # Errors
    /// If its manifest is damaged, or the underlying store fails.
    pub fn load(&self, group: u64) -> Result<Option<Loaded>, CheckpointError> {
        let group = self.group(group);

        // Register as a reader first, so that no writer removes the rows.
        *self.usage.lock().readers.entry(group.id).or_default() += 1;
        let manifest = group.manifest();
        let Ok(Some(manifest)) = manifest else {
            self.usage.lock().end_reading(group.id);
            return manifest.map(|_| None);
        };

        // `Chunks` ends the registration when it is dropped.
        Ok(Some(Loaded {
            epoch: manifest.epoch,
            manifest: Bytes::copy_from_slice(&manifest.caller),
            chunk_count: manifest.chunks,
            bytes: manifest.bytes,
            chunks: Chunks::new(group, manifest),
        }))
    }

    /// The epoch and the caller's manifest of the last checkpoint, without reading any chunk.
    pub fn manifest(&self, group: u64) -> Result<Option<(u64, Bytes)>, CheckpointError> {
        let manifest = self.group(group).manifest()?;
        Ok(manifest.map(|manifest| (manifest.epoch, manifest.caller.into())))
    }

    /// Starts the next checkpoint of a group. It keeps all chunks of the last one that are not put or removed. If the
    /// last one has not been read since the start, this reads and verifies it first. After a failure, or if written
    /// data has disappeared, the checkpoint is full: see [`Writer::is_full_checkpoint`].
    ///
    /// # Errors
    /// [`CheckpointError::Busy`] if a checkpoint is being written, or the errors of [`CheckpointStore::load`].
    pub fn begin(&self, group: u64) -> Result<Writer, CheckpointError> {
        let found = self.group(group);
        let (known_epoch, has_failed) = {
            let state = found.state.lock();
            (state.directory.as_ref().map(|directory| directory.epoch), state.failed.is_some())
        };

        // After a failed write, it is unknown which rows the store holds.
        if has_failed || self.rows.is_broken() {
            return self.begin_full(group);
        }
        check_room(&*self.rows, 0, GROWTH_RESERVED_BYTES)?;

        // Register the writer. `false` says that its checkpoint is not full, so it may run beside those of other
        // groups.
        let mut writer = Writer::enter(self, &found, false)?;

        // An incremental checkpoint relies on the old rows. If some are lost, the caller still has all data for a full
        // one.
        if let Err(error) = self.reopen_and_verify(&found, known_epoch) {
            let has_lost_data = self.rows.is_damaged() || (known_epoch.is_some() && error.is_damage());
            if !has_lost_data {
                return Err(error);
            }
            // This writer would exclude the one of the full checkpoint.
            drop(writer);
            tracing::error!(%error, "parts of the last checkpoint are missing");
            return self.begin_full(group);
        }

        // The writer needs the index of the last checkpoint, to know which rows it replaces.
        if known_epoch.is_none() {
            self.read_through(&found)?;
        }
        let last_epoch = found.clear_leftovers()?;
        writer.start(last_epoch + 1, Arc::clone(&self.rows));
        Ok(writer)
    }

    /// Reopens a suspended store, and checks that it still has the epoch that this process has last read or written, if
    /// any.
    fn reopen_and_verify(&self, group: &Group, known_epoch: Option<u64>) -> Result<(), CheckpointError> {
        self.rows.resume().map_err(|error| group.write_error(error))?;

        let Some(epoch) = known_epoch else { return Ok(()) };
        let stored_epoch = group.manifest()?.map_or(0, |manifest| manifest.epoch);
        if stored_epoch == epoch { Ok(()) } else { Err(group.corrupt(format!("epoch {epoch} is missing"))) }
    }

    /// Starts a full checkpoint of a group: it holds only the chunks that are put. It excludes other writers until it
    /// ends, and readers when it commits.
    ///
    /// # Errors
    /// [`CheckpointError::Busy`] if a checkpoint is being written; [`CheckpointError::NoRoom`].
    pub fn begin_full(&self, group: u64) -> Result<Writer, CheckpointError> {
        let found = self.group(group);
        let (known_epoch, failed) = {
            let state = found.state.lock();
            (state.directory.as_ref().map_or(0, |directory| directory.epoch), state.failed.clone())
        };

        // A new store overcomes any failure but that of the disk, whose content is unknown until a restart.
        if self.rows.disk_failed() || matches!(failed, Some(CheckpointError::Disk(_))) {
            return Err(failed.unwrap_or_else(|| found.write_error("an earlier write or sync failed".to_owned())));
        }
        check_room(&*self.rows, 0, RESERVED_BYTES)?;

        // Epochs go on rising in the new store.
        let committed = match found.committed() {
            // A damaged witness is no obstacle, because the new store gets its own.
            Err(error) if error.is_damage() => None,
            committed => committed?,
        };
        let epoch = committed.unwrap_or(0).max(known_epoch) + 1;

        if self.rows.is_damaged() {
            tracing::error!(
                "the checkpoint store is damaged: the next checkpoint writes a complete new store from memory"
            );
        }

        // Close the current store first: two open ones take twice the memory.
        self.suspend();
        let mut writer = Writer::enter(self, &found, true)?;
        let next = self.rows.create_next().map_err(|error| found.write_error(error))?;
        writer.start(epoch, next);
        Ok(writer)
    }

    /// Reads and verifies all of a group's last checkpoint, which builds its index as a side effect.
    fn read_through(&self, group: &Arc<Group>) -> Result<(), CheckpointError> {
        match self.load(group.id)? {
            Some(mut loaded) => loaded.chunks.try_for_each(|chunk| chunk.map(drop)),
            None => group.start_empty(),
        }
    }

    /// Copies all groups except `group` into a store that is about to replace this one.
    fn copy_other_groups(&self, group: u64, next: &dyn Rows) -> Result<(), CheckpointError> {
        for id in self.rows.witnesses().map_err(CheckpointError::Store)?.into_iter().filter(|id| *id != group) {
            // The witness is copied in any case. If the rows cannot follow, it shows the next start that they are lost.
            let other = self.group(id);
            if let Some(witness) = self.rows.witness(id).map_err(CheckpointError::Store)? {
                next.set_witness(id, &witness).map_err(|error| other.write_error(error))?;
            }

            // Nothing can be copied from a broken store. Marking the group makes its next checkpoint a full one.
            if self.rows.is_broken() {
                let why = "the previous store failed".to_owned();
                other.state.lock().failed.get_or_insert(CheckpointError::Store(why));
                continue;
            }

            if other.state.lock().directory.is_none() {
                self.read_through(&other)?;
            }
            other.copy_to(next)?;
        }
        Ok(())
    }

    /// True if the store is damaged, so that a full checkpoint is needed soon.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.rows.is_damaged()
    }

    /// Removes up to `most` replaced rows of a group; returns true if more remain. Used after [`Writer::commit_only`].
    /// The next commit removes the rest.
    #[must_use]
    pub fn sweep(&self, group: u64, most: usize) -> bool {
        self.group(group).sweep(most)
    }

    /// Disk space of the old store that a full checkpoint has replaced.
    #[must_use]
    pub fn replaced_bytes(&self) -> u64 {
        self.rows.replaced_bytes()
    }

    /// Frees up to `bytes` of the replaced store; returns true if more remain. The next full checkpoint removes the
    /// rest.
    #[must_use]
    pub fn discard(&self, bytes: u64) -> bool {
        self.rows.discard(bytes)
    }

    /// Closes the underlying store to free its memory, unless it is being read or written. The next access reopens it.
    pub fn suspend(&self) {
        let usage = self.usage.lock();
        if usage.is_free() {
            self.rows.suspend();
        }
    }

    /// Number of replaced rows of a group that are not yet removed.
    #[must_use]
    pub fn replaced_rows(&self, group: u64) -> usize {
        self.group(group).state.lock().directory.as_ref().map_or(0, |directory| directory.garbage.len())
    }

    /// Disk space of the store in bytes.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.rows.disk_bytes()
    }
}
