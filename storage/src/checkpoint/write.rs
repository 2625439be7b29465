//! Writes a checkpoint. Chunks become rows at once; they take effect only with [`Writer::commit`].

use std::collections::BTreeMap;
#[cfg(test)]
use std::collections::BTreeSet;
use std::sync::Arc;

use super::format::{Key, MANIFEST_VERSION, Manifest, PART_BYTES, WITNESS_VERSION, encode_row, manifest_key};
use super::group::{Chunk, Directory, Group};
use super::room::{GROWTH_RESERVED_BYTES, check_room, reserved_by_full};
use super::{CheckpointError, CheckpointStore, Rows};
use crate::codec;

/// Bytes written between two checks of the free disk space; also the amount that goes to the disk at a time.
const CHECK_ROOM_EVERY_BYTES: u64 = 1 << 20;

/// A checkpoint being written. Dropping it before [`Writer::commit`] abandons it without effect.
pub struct Writer {
    store: CheckpointStore,
    group: Arc<Group>,
    /// The destination: the current store, or the new one of a full checkpoint.
    rows: Arc<dyn Rows>,
    epoch: u64,
    whole: bool,
    /// Chunks put (`Some`) and removed (`None`).
    changes: BTreeMap<u128, Option<Chunk>>,
    /// Reserved chunks and their number of empty rows.
    reserved: Vec<(u128, u32)>,
    committed: bool,
    /// Bytes written since the last check of the free disk space.
    written: u64,
    /// Bytes that the store has not written to the disk yet.
    buffered: u64,
    /// The size of all chunks put, and of those of the last checkpoint.
    bytes: u64,
    last_bytes: u64,
}

impl Writer {
    /// Registers a writer, which excludes others.
    pub(super) fn enter(store: &CheckpointStore, group: &Arc<Group>, whole: bool) -> Result<Self, CheckpointError> {
        store.usage.lock().enter(group.id, whole)?;
        Ok(Self {
            store: store.clone(),
            group: Arc::clone(group),
            rows: Arc::clone(&store.rows),
            epoch: 0,
            whole,
            changes: BTreeMap::new(),
            reserved: Vec::new(),
            committed: false,
            written: 0,
            buffered: 0,
            bytes: 0,
            last_bytes: group.bytes(),
        })
    }

    pub(super) fn start(&mut self, epoch: u64, rows: Arc<dyn Rows>) {
        (self.epoch, self.rows) = (epoch, rows);
    }

    /// The epoch of this checkpoint once it is committed.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// True if the checkpoint keeps nothing of the last one, so that the caller must put every chunk.
    #[must_use]
    pub fn is_full_checkpoint(&self) -> bool {
        self.whole
    }

    /// The chunks that the checkpoint would hold if it were committed now, in ascending order.
    #[cfg(test)]
    pub(super) fn chunks(&self) -> Vec<u128> {
        let mut chunks: BTreeSet<u128> = BTreeSet::new();
        if !self.whole
            && let Some(directory) = &self.group.state.lock().directory
        {
            chunks.extend(directory.chunks.keys());
        }
        for (chunk, change) in &self.changes {
            if change.is_some() {
                chunks.insert(*chunk)
            } else {
                chunks.remove(chunk)
            };
        }
        chunks.into_iter().collect()
    }

    fn key(&self, chunk: u128, part: u32) -> Key {
        Key { group: self.group.id, chunk, epoch: self.epoch, part }
    }

    fn put_row(&self, key: Key, parts: u32, data: &[u8]) -> Result<u64, CheckpointError> {
        let place = key.encode();
        let (value, crc) = encode_row(&place, parts, data);
        self.rows.put(&place, &value).map_err(|error| self.write_error(error))?;
        Ok(key.row_hash(crc))
    }

    /// The error of a failed write.
    fn write_error(&self, error: String) -> CheckpointError {
        if self.rows.disk_failed() { CheckpointError::Disk(error) } else { self.group.write_error(error) }
    }

    /// Announces a chunk of a full checkpoint. If all chunks are reserved before the first is put, the store writes
    /// each row once instead of three times.
    pub fn reserve(&mut self, chunk: u128) -> Result<(), CheckpointError> {
        if !self.whole || self.changes.contains_key(&chunk) {
            return Ok(());
        }
        // Most chunks keep their length.
        let before = |directory: &Directory| directory.chunks.get(&chunk).map(|chunk| chunk.parts);
        let parts = self.group.state.lock().directory.as_ref().and_then(before).unwrap_or(1);
        self.reserved.push((chunk, parts));
        (0..parts)
            .try_for_each(|part| self.rows.reserve(&self.key(chunk, part).encode()))
            .map_err(|error| self.write_error(error))
    }

    /// Writes a chunk, replacing its previous content.
    ///
    /// # Errors
    /// If the store fails. The writer can then only be dropped.
    pub fn put(&mut self, chunk: u128, data: &[u8]) -> Result<(), CheckpointError> {
        let parts = u32::try_from(data.len().div_ceil(PART_BYTES).max(1))
            .map_err(|_| CheckpointError::Store(format!("a chunk of {} bytes is too large", data.len())))?;
        let before = self.changes.get(&chunk).copied().flatten().map_or(0, |before| before.parts);
        // Record the chunk first, so that a failure below leaves no unknown rows.
        let noted = Chunk { epoch: self.epoch, parts: parts.max(before), bytes: data.len() as u64, hash: 0 };
        self.changes.insert(chunk, Some(noted));
        self.check_room_for(data.len() as u64)?;
        let mut hash = 0_u64;
        for part in 0..parts {
            let from = part as usize * PART_BYTES;
            let piece = &data[from..data.len().min(from + PART_BYTES)];
            hash = hash.wrapping_add(self.put_row(self.key(chunk, part), parts, piece)?);
        }
        self.remove_rows(chunk, parts, before)?;
        self.changes.insert(chunk, Some(Chunk { parts, hash, ..noted }));
        Ok(())
    }

    /// Counts a chunk, and checks the free disk space if that is due.
    fn check_room_for(&mut self, bytes: u64) -> Result<(), CheckpointError> {
        let reserved_before = self.reserved_bytes();
        self.bytes += bytes;
        self.written += bytes;
        self.buffered += bytes;

        let is_step_over = self.written >= CHECK_ROOM_EVERY_BYTES;
        if is_step_over || self.reserved_bytes() > reserved_before {
            check_room(&*self.rows, bytes, self.reserved_bytes())?;
        }
        if is_step_over {
            self.written = 0;
            self.write_back_from(0)?;
        }
        Ok(())
    }

    /// Writes the buffered rows to the disk, if they have at least this size. That does not make them durable.
    ///
    /// # Errors
    /// If the disk is full, or has failed.
    #[doc(hidden)]
    pub fn write_back_from(&mut self, least_bytes: u64) -> Result<(), CheckpointError> {
        if self.buffered < least_bytes {
            return Ok(());
        }

        self.buffered = 0;
        self.rows.write_back().map_err(|error| self.write_error(error))
    }

    /// The disk space that this checkpoint must leave free.
    fn reserved_bytes(&self) -> u64 {
        if self.whole { reserved_by_full(self.bytes, self.last_bytes) } else { GROWTH_RESERVED_BYTES }
    }

    /// Removes a chunk, if it exists.
    ///
    /// # Errors
    /// As [`Writer::put`].
    pub fn remove(&mut self, chunk: u128) -> Result<(), CheckpointError> {
        let before = self.changes.get(&chunk).copied().flatten().map_or(0, |before| before.parts);
        if self.whole {
            self.remove_rows(chunk, 0, before)?;
            self.changes.remove(&chunk);
            return Ok(());
        }
        let committed = self.group.state.lock().directory.as_ref().is_some_and(|now| now.chunks.contains_key(&chunk));
        if before == 0 && !committed {
            return Ok(());
        }
        self.put_row(self.key(chunk, 0), 0, &[])?;
        self.remove_rows(chunk, 1, before)?;
        self.changes.insert(chunk, None);
        Ok(())
    }

    fn remove_rows(&self, chunk: u128, from: u32, to: u32) -> Result<(), CheckpointError> {
        for part in from..to {
            self.rows.remove(&self.key(chunk, part).encode()).map_err(|error| self.write_error(error))?;
        }
        Ok(())
    }

    /// Makes this checkpoint durable and current. Returns its epoch.
    ///
    /// # Errors
    /// The previous checkpoint stays current, unless the sync of the manifest failed: then the next start finds either
    /// of the two, intact. The group accepts no further checkpoint until the store is reopened.
    pub fn commit(self, manifest: &[u8]) -> Result<u64, CheckpointError> {
        let group = Arc::clone(&self.group);
        let epoch = self.commit_only(manifest)?;
        group.sweep(usize::MAX);
        group.rows.discard(u64::MAX);
        Ok(epoch)
    }

    /// Like [`Writer::commit`], but leaves the replaced rows or the replaced store on disk. The caller removes them at
    /// its own pace with [`CheckpointStore::sweep`] and [`CheckpointStore::discard`].
    ///
    /// # Errors
    /// As [`Writer::commit`].
    pub fn commit_only(mut self, manifest: &[u8]) -> Result<u64, CheckpointError> {
        let outcome = if self.whole { self.replace(manifest) } else { self.commit_incremental(manifest) };
        let directory = match outcome {
            Ok(directory) => directory,
            // The store's content is now unknown. A full checkpoint has not touched the current store.
            Err(error) if !self.whole || matches!(error, CheckpointError::Disk(_)) => {
                self.group.state.lock().failed = Some(error.clone());
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        {
            let mut state = self.group.state.lock();
            (state.directory, state.failed) = (Some(directory), None);
        }
        self.committed = true;
        Ok(self.epoch)
    }

    fn put_manifest(&self, directory: &Directory, caller: &[u8]) -> Result<(), CheckpointError> {
        if cfg!(debug_assertions) {
            directory.check_invariants();
        }

        let row = Manifest {
            epoch: self.epoch,
            floor: directory.floor,
            rows: directory.rows,
            chunks: directory.chunks.len() as u64,
            bytes: directory.bytes,
            digest: directory.digest,
            caller: caller.to_vec(),
        };
        let row = codec::encode(MANIFEST_VERSION, &row).map_err(|error| CheckpointError::Store(error.to_string()))?;
        self.rows.put(&manifest_key(self.group.id), &row).map_err(|error| self.write_error(error))
    }

    fn set_witness(&self) -> Result<(), CheckpointError> {
        let witness = codec::encode(WITNESS_VERSION, &self.epoch);
        let witness = witness.map_err(|error| CheckpointError::Store(error.to_string()))?;
        self.rows.set_witness(self.group.id, &witness).map_err(|error| self.write_error(error))
    }

    /// Replaces the current store with the new one.
    fn replace(&self, caller: &[u8]) -> Result<Directory, CheckpointError> {
        let group = &self.group;
        for (chunk, reserved) in &self.reserved {
            let put = self.changes.get(chunk).copied().flatten().map_or(0, |chunk| chunk.parts);
            self.remove_rows(*chunk, put, *reserved)?;
        }
        let mut next = Directory { epoch: self.epoch, ..Directory::default() };
        for (chunk, change) in &self.changes {
            if let Some(change) = change {
                next.add(*chunk, *change);
            }
        }
        self.store.copy_other_groups(group.id, &*self.rows)?;
        self.put_manifest(&next, caller)?;
        self.set_witness()?;
        self.rows.sync().map_err(|error| self.write_error(error))?;
        let usage = group.usage.lock();
        if let Some(reader) = usage.readers.keys().next() {
            return Err(CheckpointError::Busy(*reader));
        }
        group.rows.install_next().map_err(|error| self.write_error(error))?;
        Ok(next)
    }

    /// Commits an incremental checkpoint.
    fn commit_incremental(&self, caller: &[u8]) -> Result<Directory, CheckpointError> {
        let group = &self.group;
        // If all removals have reached the store by now, the sync below makes them durable.
        let settled = group.state.lock().directory.as_ref().is_some_and(|directory| directory.garbage.is_empty());
        self.rows.sync().map_err(|error| self.write_error(error))?;
        let mut next = group.state.lock().directory.take().unwrap_or_default();
        assert_eq!(self.epoch, next.epoch + 1, "invariant: an incremental checkpoint continues the current one");
        assert!(next.leftovers.is_empty(), "invariant: no row of an abandoned checkpoint is left at a commit");

        let old_tombstones = std::mem::take(&mut next.tombstones);
        for (chunk, change) in &self.changes {
            next.forget(group.id, *chunk);
            match change {
                Some(change) => next.add(*chunk, *change),
                None => next.tombstones.push(self.key(*chunk, 0)),
            }
        }
        next.epoch = self.epoch;
        self.put_manifest(&next, caller)?;
        self.rows.sync().map_err(|error| self.write_error(error))?;
        // Write the epoch file last: an epoch ahead of the manifest counts as damage.
        self.set_witness()?;
        if settled {
            next.garbage.extend(old_tombstones)
        } else {
            next.tombstones.extend(old_tombstones)
        }
        Ok(next)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if self.whole && !self.committed {
            self.group.rows.discard_next();
        } else if !self.committed {
            let rows = self.changes.iter().flat_map(|(chunk, change)| {
                let parts = change.map_or(1, |change| change.parts);
                (0..parts).map(|part| self.key(*chunk, part))
            });
            if let Some(directory) = &mut self.group.state.lock().directory {
                directory.leftovers.extend(rows);
            }
        }
        if self.rows.disk_failed() {
            let error = CheckpointError::Disk("an earlier write or sync failed".to_owned());
            self.group.state.lock().failed.get_or_insert(error);
        }
        self.group.usage.lock().writers.remove(&self.group.id);
    }
}
