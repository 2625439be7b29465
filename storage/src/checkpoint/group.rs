//! What a store knows in memory about one group: which rows make up its current checkpoint, and which are waiting to be
//! removed.
//!
//! The [`Directory`] is the index of the checkpoint. It also lists three kinds of rows that do not count, each of which
//! may be removed at a different time. [`Usage`] records the readers and writers of the whole store, so that none
//! removes rows which another needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::CheckpointError;
use super::format::{
    Key, MANIFEST_VERSION, MAX_MANIFEST_BYTES, MAX_WITNESS_BYTES, Manifest, WITNESS_VERSION, group_range, manifest_key,
};
use super::rows::Rows;
use crate::codec::{self, CodecError};

/// Where the current checkpoint stores a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Chunk {
    /// The epoch in which the chunk was last written.
    pub(super) epoch: u64,
    /// The number of its rows.
    pub(super) parts: u32,
    pub(super) bytes: u64,
    /// Its share of the manifest's digest.
    pub(super) hash: u64,
}

/// The index of a group's current checkpoint. Its numbers are those of the [`Manifest`].
#[derive(Debug, Default)]
pub(super) struct Directory {
    pub(super) epoch: u64,
    pub(super) floor: u64,
    pub(super) chunks: BTreeMap<u128, Chunk>,
    pub(super) rows: u64,
    pub(super) bytes: u64,
    pub(super) digest: u64,
    /// Rows that mark a chunk as removed. They can go once the removal of the rows that they hide is durable.
    pub(super) tombstones: Vec<Key>,
    /// Rows that a newer epoch has replaced. They can go once no reader needs them.
    pub(super) garbage: Vec<Key>,
    /// Rows of an abandoned checkpoint. They must be gone before the next commit, which would make their epoch count.
    pub(super) leftovers: Vec<Key>,
}

impl Directory {
    /// Takes a chunk out of the checkpoint, if it is there. Its rows become garbage.
    pub(super) fn forget(&mut self, group: u64, number: u128) {
        if let Some(chunk) = self.chunks.remove(&number) {
            self.rows -= u64::from(chunk.parts);
            self.bytes -= chunk.bytes;
            self.digest = self.digest.wrapping_sub(chunk.hash);

            let key = |part| Key { group, chunk: number, epoch: chunk.epoch, part };
            self.garbage.extend((0..chunk.parts).map(key));
        }
    }

    /// Adds a chunk. An earlier version of it must be [forgotten](Directory::forget) first.
    pub(super) fn add(&mut self, number: u128, chunk: Chunk) {
        self.rows += u64::from(chunk.parts);
        self.bytes += chunk.bytes;
        self.digest = self.digest.wrapping_add(chunk.hash);
        self.chunks.insert(number, chunk);
    }

    /// Returns whether a row belongs to the current version of its chunk.
    fn uses(&self, key: &Key) -> bool {
        self.chunks.get(&key.chunk).is_some_and(|chunk| chunk.epoch == key.epoch)
    }

    /// Compares the numbers for the manifest with the chunks. Visits each chunk, so only debug builds call it.
    pub(super) fn check_invariants(&self) {
        let chunks = || self.chunks.values();
        let rows: u64 = chunks().map(|chunk| u64::from(chunk.parts)).sum();
        let bytes: u64 = chunks().map(|chunk| chunk.bytes).sum();
        let digest = chunks().map(|chunk| chunk.hash).fold(0, u64::wrapping_add);
        assert_eq!(
            (self.rows, self.bytes, self.digest),
            (rows, bytes, digest),
            "invariant: a manifest has the rows, bytes and digest of its chunks"
        );

        // A reader ignores the rows of later epochs.
        assert!(chunks().all(|chunk| chunk.epoch <= self.epoch), "invariant: no chunk is newer than its manifest");
    }
}

/// The part of a [`Group`] that changes.
#[derive(Default)]
pub(super) struct GroupState {
    /// Set once the checkpoint has been read through or written.
    pub(super) directory: Option<Directory>,
    /// Set by a failed write. Rows written before it cannot be trusted, so the next checkpoint must be full.
    pub(super) failed: Option<CheckpointError>,
}

/// The active readers and writers of a whole store.
#[derive(Default)]
pub(super) struct Usage {
    /// Groups being written; true for a full checkpoint, which excludes all other writers.
    pub(super) writers: BTreeMap<u64, bool>,
    /// Number of readers per group. Each needs the rows of the epoch at which it began.
    pub(super) readers: BTreeMap<u64, usize>,
}

impl Usage {
    /// Returns whether nothing reads or writes the store.
    pub(super) fn is_free(&self) -> bool {
        self.writers.is_empty() && self.readers.is_empty()
    }

    /// Registers a writer of a group. A full checkpoint replaces the whole store, so it can run beside no other writer.
    pub(super) fn enter(&mut self, group: u64, is_full: bool) -> Result<(), CheckpointError> {
        for (other, other_is_full) in &self.writers {
            if *other == group || is_full || *other_is_full {
                return Err(CheckpointError::Busy(*other));
            }
        }

        self.writers.insert(group, is_full);
        Ok(())
    }

    /// Unregisters a reader. A group without readers has no entry.
    pub(super) fn end_reading(&mut self, group: u64) {
        debug_assert!(self.readers.contains_key(&group), "invariant: a reader is registered until it ends");
        if let Some(readers) = self.readers.get_mut(&group) {
            *readers -= 1;
            if *readers == 0 {
                self.readers.remove(&group);
            }
        }
    }
}

/// One group's part of a store.
pub(super) struct Group {
    pub(super) id: u64,
    /// The rows of all groups.
    pub(super) rows: Arc<dyn Rows>,
    /// Shared by all groups.
    pub(super) usage: Arc<Mutex<Usage>>,
    pub(super) state: Mutex<GroupState>,
}

impl Group {
    /// Returns the error for damage to this group's checkpoint.
    pub(super) fn corrupt(&self, what: impl Into<String>) -> CheckpointError {
        CheckpointError::Corrupt { group: self.id, what: what.into() }
    }

    /// Classifies a failed write: a failure of the disk, or one that a retry may overcome.
    pub(super) fn write_error(&self, error: String) -> CheckpointError {
        if self.rows.disk_failed() { CheckpointError::Disk(error) } else { CheckpointError::Store(error) }
    }

    /// Classifies a failed read: damage, or a read that may succeed later.
    pub(super) fn read_error(&self, error: String) -> CheckpointError {
        if self.rows.found_damage() { CheckpointError::Damaged(error) } else { CheckpointError::Store(error) }
    }

    /// Reads the manifest of the current checkpoint. Returns `None` if the group never had one.
    pub(super) fn manifest(&self) -> Result<Option<Manifest>, CheckpointError> {
        let bytes = self.rows.get(&manifest_key(self.id)).map_err(|error| self.read_error(error))?;
        let decode = |bytes: Vec<u8>| self.decode("its manifest", MANIFEST_VERSION, &bytes, MAX_MANIFEST_BYTES);
        let manifest: Option<Manifest> = bytes.map(decode).transpose()?;

        // A damaged store can come back in an earlier state that is consistent in itself. Only the witness shows that.
        // A witness that is behind is harmless: a crash came between the manifest and the witness.
        let found = manifest.as_ref().map_or(0, |manifest| manifest.epoch);
        match self.committed()? {
            Some(committed) if committed > found => {
                Err(self.corrupt(format!("the store fell back from epoch {committed} to {found}")))
            }
            _ => Ok(manifest),
        }
    }

    /// Returns the epoch of the newest checkpoint according to the witness, the file outside the store.
    pub(super) fn committed(&self) -> Result<Option<u64>, CheckpointError> {
        let bytes = self.rows.witness(self.id).map_err(CheckpointError::Store)?;
        let decode =
            |bytes: Vec<u8>| self.decode("the number of its epoch", WITNESS_VERSION, &bytes, MAX_WITNESS_BYTES);
        bytes.map(decode).transpose()
    }

    /// Decodes a manifest or a witness. An unknown version is not damage: the program that wrote it can still read it.
    fn decode<T: DeserializeOwned>(
        &self,
        what: &str,
        version: u8,
        bytes: &[u8],
        limit: usize,
    ) -> Result<T, CheckpointError> {
        codec::decode(version, bytes, limit).map_err(|error| match error {
            CodecError::Version { found, expected: known } => CheckpointError::Version { group: self.id, found, known },
            error => self.corrupt(format!("{what}: {error}")),
        })
    }

    /// Returns the size of the chunks of the current checkpoint, or 0 if that has not been read yet.
    pub(super) fn bytes(&self) -> u64 {
        self.state.lock().directory.as_ref().map_or(0, |directory| directory.bytes)
    }

    /// Removes the rows of an abandoned checkpoint, which would count under the next epoch. Returns the current epoch.
    pub(super) fn clear_leftovers(&self) -> Result<u64, CheckpointError> {
        let mut state = self.state.lock();
        let Some(directory) = &mut state.directory else { return Ok(0) };

        // A key leaves the list only after its row is gone, so that the next call continues after a failure.
        while let Some(key) = directory.leftovers.last() {
            assert!(!directory.uses(key), "invariant: the checkpoint needs no leftover, but it needs {key:?}");
            self.rows.remove(&key.encode()).map_err(|error| self.write_error(error))?;
            directory.leftovers.pop();
        }
        Ok(directory.epoch)
    }

    /// Creates the index of a group without a manifest. Any rows that it has were never committed, so they become
    /// leftovers.
    pub(super) fn start_empty(&self) -> Result<(), CheckpointError> {
        let (from, to) = group_range(self.id);
        let mut directory = Directory::default();
        for row in self.rows.scan(&from, &to) {
            let (key, _) = row.map_err(|error| self.read_error(error))?;
            let key = Key::decode(&key).ok_or_else(|| self.corrupt("a row has an invalid key"))?;
            directory.leftovers.push(key);
        }

        self.state.lock().directory = Some(directory);
        Ok(())
    }

    /// Copies the current rows and the manifest into another store. The caller excludes other writers.
    pub(super) fn copy_to(&self, next: &dyn Rows) -> Result<(), CheckpointError> {
        // List the keys first, so that the lock is not held during the copy.
        let keys: Vec<_> = {
            let state = self.state.lock();
            let chunks = state.directory.iter().flat_map(|directory| &directory.chunks);
            let key = |chunk: u128, epoch| move |part| Key { group: self.id, chunk, epoch, part };
            chunks.flat_map(|(chunk, at)| (0..at.parts).map(key(*chunk, at.epoch))).collect()
        };

        let keys = keys.iter().map(|key| key.encode().to_vec());
        for key in keys.chain([manifest_key(self.id)]) {
            let value = self.rows.get(&key).map_err(|error| self.read_error(error))?;
            let value = value.ok_or_else(|| self.corrupt("a row is missing"))?;
            next.put(&key, &value).map_err(|error| self.write_error(error))?;
        }
        Ok(())
    }

    /// Removes up to `most` replaced rows, unless a reader needs them. Rows that cannot be removed stay for the next
    /// call. Returns true if more can be removed.
    pub(super) fn sweep(&self, most: usize) -> bool {
        // The lock is taken for each row, so that other calls do not wait for the whole sweep.
        for _ in 0..most {
            let mut state = self.state.lock();
            let has_readers = self.usage.lock().readers.contains_key(&self.id);
            if has_readers || state.failed.is_some() {
                return false;
            }

            let Some(directory) = &mut state.directory else { return false };
            let Some(key) = directory.garbage.pop() else { return false };
            assert!(!directory.uses(&key), "invariant: the checkpoint needs no replaced row, but it needs {key:?}");
            if let Err(error) = self.rows.remove(&key.encode()) {
                tracing::warn!(%error, group = self.id, "cannot delete old checkpoint rows");
                directory.garbage.push(key);
                return false;
            }
        }
        true
    }
}
