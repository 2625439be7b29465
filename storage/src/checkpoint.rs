//! Checkpoints: the state of each group as chunks, stored in rows of about 8 KB and committed by epoch.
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
//! An incremental commit runs in this order: data rows, sync, manifest, sync, the epoch's number in a file of its own,
//! removal of old rows. If a crash undoes a removal, the old rows are back but do not count. A tombstone (a row that
//! says "removed") is itself removed only after the next sync.
//!
//! This module never interprets a chunk.

#[cfg(test)]
mod damage_tests;
#[cfg(test)]
mod full_tests;
mod read;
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
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::splitmix;
pub use read::{Chunks, Loaded};
pub use rows::{MemRows, Row, Rows};
pub use sled_rows::untouched_bytes;
pub use write::Writer;

/// Maximum chunk bytes per row; most chunks fit into one. While sled rewrites a page it needs several times a row's
/// size in memory and on disk: rows of 32 KB cost a gigabyte when measured.
const PART_BYTES: usize = 12_000;
/// Free disk space that every checkpoint leaves, because a store that runs into a full disk fails.
const RESERVED_BYTES: u64 = 4 << 20;
/// Free disk space that a checkpoint leaves if the store grows. So a later one that shrinks the store always fits.
const GROWTH_RESERVED_BYTES: u64 = 10 << 20;
/// A full checkpoint may exceed the last one by this much without counting as growth: even an empty state has some chunks.
const NO_GROWTH_BYTES: u64 = 64 << 10;
const MANIFEST_VERSION: u8 = 2;
const MAX_MANIFEST_BYTES: usize = 64 << 20;
/// Format version of the epoch file.
const WITNESS_VERSION: u8 = 1;
const MAX_WITNESS_BYTES: usize = 64;
const KEY_BYTES: usize = 37;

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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Manifest {
    epoch: u64,
    floor: u64,
    rows: u64,
    chunks: u64,
    bytes: u64,
    digest: u64,
    caller: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Key {
    group: u64,
    chunk: u128,
    epoch: u64,
    part: u32,
}

impl Key {
    fn encode(&self) -> [u8; KEY_BYTES] {
        let mut out = [b'd'; KEY_BYTES];
        out[1..9].copy_from_slice(&self.group.to_be_bytes());
        out[9..25].copy_from_slice(&self.chunk.to_be_bytes());
        out[25..33].copy_from_slice(&self.epoch.to_be_bytes());
        out[33..].copy_from_slice(&self.part.to_be_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; KEY_BYTES] = bytes.try_into().ok()?;
        let u64_at = |at: usize| bytes[at..at + 8].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let part = bytes[33..].iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
        let chunk = u128::from(u64_at(9)) << 64 | u128::from(u64_at(17));
        Some(Self { group: u64_at(1), chunk, epoch: u64_at(25), part })
    }

    fn row_hash(&self, crc: u32) -> u64 {
        let (high, low) = ((self.chunk >> 64) as u64, self.chunk as u64);
        let place =
            [high, low, self.epoch].iter().fold(splitmix::mix(self.group), |place, half| splitmix::mix(place ^ half));
        splitmix::mix(place ^ (u64::from(self.part) << 32 | u64::from(crc)))
    }
}

/// The disk space that a full checkpoint of `bytes` leaves free, if it replaces one of `replaced_bytes`.
fn reserved_by_full(bytes: u64, replaced_bytes: u64) -> u64 {
    if bytes > replaced_bytes + NO_GROWTH_BYTES { GROWTH_RESERVED_BYTES } else { RESERVED_BYTES }
}

/// Checks that the disk has room for chunks of `bytes` in addition to the existing data, and `reserved_bytes` more.
fn check_room(rows: &dyn Rows, bytes: u64, reserved_bytes: u64) -> Result<(), CheckpointError> {
    // Rows have headers, and pages are never quite full.
    let wanted = reserved_bytes + bytes + bytes / 2;
    match rows.free_bytes() {
        Some(free) if free < wanted => Err(CheckpointError::NoRoom(free)),
        _ => Ok(()),
    }
}

fn manifest_key(group: u64) -> Vec<u8> {
    let mut key = vec![b'm'];
    key.extend_from_slice(&group.to_be_bytes());
    key
}

/// The key range of a group's data rows.
fn group_range(group: u64) -> (Vec<u8>, Vec<u8>) {
    let from = Key { group, chunk: 0, epoch: 0, part: 0 }.encode().to_vec();
    let to = match group.checked_add(1) {
        Some(group) => Key { group, chunk: 0, epoch: 0, part: 0 }.encode().to_vec(),
        None => vec![b'd' + 1],
    };
    (from, to)
}

fn encode_row(key: &[u8], parts: u32, data: &[u8]) -> (Vec<u8>, u32) {
    let mut value = Vec::with_capacity(8 + data.len());
    value.extend_from_slice(&[0; 4]);
    value.extend_from_slice(&parts.to_le_bytes());
    value.extend_from_slice(data);
    let crc = row_crc(key, &value);
    value[..4].copy_from_slice(&crc.to_le_bytes());
    (value, crc)
}

fn row_crc(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(&value[4..]);
    hasher.finalize()
}

/// Returns the crc, the number of parts and the data of a row's value; `None` if it is damaged.
fn decode_row<'a>(key: &[u8], value: &'a [u8]) -> Option<(u32, u32, &'a [u8])> {
    let (header, data) = value.split_at_checked(8)?;
    let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    (number(0) == row_crc(key, value)).then(|| (number(0), number(4), data))
}

/// Where the current checkpoint stores a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Chunk {
    epoch: u64,
    parts: u32,
    bytes: u64,
    hash: u64,
}

/// The index of a group's current checkpoint, kept in memory.
#[derive(Debug, Default)]
struct Directory {
    epoch: u64,
    floor: u64,
    chunks: BTreeMap<u128, Chunk>,
    rows: u64,
    bytes: u64,
    digest: u64,
    /// Tombstones. They can go once the removal of the rows that they hide is durable.
    tombstones: Vec<Key>,
    /// Rows that a newer epoch has replaced.
    garbage: Vec<Key>,
    /// Rows of an abandoned checkpoint. They must be gone before the next commit.
    leftovers: Vec<Key>,
}

impl Directory {
    fn forget(&mut self, group: u64, number: u128) {
        if let Some(chunk) = self.chunks.remove(&number) {
            self.rows -= u64::from(chunk.parts);
            self.bytes -= chunk.bytes;
            self.digest = self.digest.wrapping_sub(chunk.hash);
            let key = |part| Key { group, chunk: number, epoch: chunk.epoch, part };
            self.garbage.extend((0..chunk.parts).map(key));
        }
    }

    fn add(&mut self, number: u128, chunk: Chunk) {
        self.rows += u64::from(chunk.parts);
        self.bytes += chunk.bytes;
        self.digest = self.digest.wrapping_add(chunk.hash);
        self.chunks.insert(number, chunk);
    }
}

#[derive(Default)]
struct GroupState {
    /// Set once the checkpoint has been read through or written.
    directory: Option<Directory>,
    /// Set by a failed write. Rows written before it cannot be trusted, so the next checkpoint must be full.
    failed: Option<CheckpointError>,
}

/// Active readers and writers.
#[derive(Default)]
struct Usage {
    /// Groups being written; true for a full checkpoint, which excludes all other writers.
    writers: BTreeMap<u64, bool>,
    /// Number of readers per group. Each needs the rows of the epoch at which it began.
    readers: BTreeMap<u64, usize>,
}

impl Usage {
    fn is_free(&self) -> bool {
        self.writers.is_empty() && self.readers.is_empty()
    }

    fn enter(&mut self, group: u64, whole: bool) -> Result<(), CheckpointError> {
        let in_the_way = |(other, alone): (&u64, &bool)| (*other == group || whole || *alone).then_some(*other);
        if let Some(other) = self.writers.iter().find_map(in_the_way) {
            return Err(CheckpointError::Busy(other));
        }
        self.writers.insert(group, whole);
        Ok(())
    }

    fn end_reading(&mut self, group: u64) {
        if let Some(readers) = self.readers.get_mut(&group) {
            *readers -= 1;
            if *readers == 0 {
                self.readers.remove(&group);
            }
        }
    }
}

struct Group {
    id: u64,
    rows: Arc<dyn Rows>,
    usage: Arc<Mutex<Usage>>,
    state: Mutex<GroupState>,
}

impl Group {
    fn corrupt(&self, what: impl Into<String>) -> CheckpointError {
        CheckpointError::Corrupt { group: self.id, what: what.into() }
    }

    /// The error of a failed write.
    fn write_error(&self, error: String) -> CheckpointError {
        if self.rows.disk_failed() { CheckpointError::Disk(error) } else { CheckpointError::Store(error) }
    }

    /// The error of a failed read: damage, or a read that may succeed later.
    fn read_error(&self, error: String) -> CheckpointError {
        if self.rows.found_damage() { CheckpointError::Damaged(error) } else { CheckpointError::Store(error) }
    }

    fn manifest(&self) -> Result<Option<Manifest>, CheckpointError> {
        let bytes = self.rows.get(&manifest_key(self.id)).map_err(|error| self.read_error(error))?;
        let decode = |bytes: Vec<u8>| self.decode("its manifest", MANIFEST_VERSION, &bytes, MAX_MANIFEST_BYTES);
        let manifest: Option<Manifest> = bytes.map(decode).transpose()?;
        let found = manifest.as_ref().map_or(0, |manifest| manifest.epoch);
        match self.committed()? {
            Some(committed) if committed > found => {
                Err(self.corrupt(format!("the store fell back from epoch {committed} to {found}")))
            }
            _ => Ok(manifest),
        }
    }

    /// The epoch of the newest checkpoint, from the file outside the store.
    fn committed(&self) -> Result<Option<u64>, CheckpointError> {
        let bytes = self.rows.witness(self.id).map_err(CheckpointError::Store)?;
        let decode =
            |bytes: Vec<u8>| self.decode("the number of its epoch", WITNESS_VERSION, &bytes, MAX_WITNESS_BYTES);
        bytes.map(decode).transpose()
    }

    /// An unknown version is not damage: the program that wrote it can still read it.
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

    /// The size of the chunks of the current checkpoint.
    fn bytes(&self) -> u64 {
        self.state.lock().directory.as_ref().map_or(0, |directory| directory.bytes)
    }

    /// Removes the rows of an abandoned checkpoint, which would count under the next epoch. Returns the current epoch.
    fn clear_leftovers(&self) -> Result<u64, CheckpointError> {
        let mut state = self.state.lock();
        let Some(directory) = &mut state.directory else { return Ok(0) };
        while let Some(key) = directory.leftovers.last() {
            self.rows.remove(&key.encode()).map_err(|error| self.write_error(error))?;
            directory.leftovers.pop();
        }
        Ok(directory.epoch)
    }

    /// Removes all rows of a group without a manifest: none of them counts.
    fn start_empty(&self) -> Result<(), CheckpointError> {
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
    fn copy_to(&self, next: &dyn Rows) -> Result<(), CheckpointError> {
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
    fn sweep(&self, most: usize) -> bool {
        for _ in 0..most {
            let mut state = self.state.lock();
            if self.usage.lock().readers.contains_key(&self.id) || state.failed.is_some() {
                return false;
            }
            let Some(directory) = &mut state.directory else { return false };
            let Some(key) = directory.garbage.pop() else { return false };
            if let Err(error) = self.rows.remove(&key.encode()) {
                tracing::warn!(%error, group = self.id, "cannot delete old checkpoint rows");
                directory.garbage.push(key);
                return false;
            }
        }
        true
    }
}

/// The checkpoints of all groups of a node. Clones are cheap and share the store.
#[derive(Clone)]
pub struct CheckpointStore {
    rows: Arc<dyn Rows>,
    usage: Arc<Mutex<Usage>>,
    groups: Arc<Mutex<BTreeMap<u64, Arc<Group>>>>,
}

impl CheckpointStore {
    /// Opens the store, or creates it.
    pub fn open(path: &Path, config: CheckpointConfig) -> Result<Self, CheckpointError> {
        let rows = sled_rows::SledRows::open(path, config)?;
        Ok(Self::over(Arc::new(rows)))
    }

    /// Stands for a store that [`CheckpointStore::open`] has found to be damaged. Nothing can be read from it, and its files stay
    /// until a full checkpoint replaces them.
    pub fn open_damaged(path: &Path, config: CheckpointConfig) -> Result<Self, CheckpointError> {
        let rows = sled_rows::SledRows::damaged(path, config)?;
        Ok(Self::over(Arc::new(rows)))
    }

    /// The caller's manifests by group, without opening the store. Only a large store reveals them. Damage and interrupted
    /// commits hide them, and [`CheckpointStore::open`] deals with both.
    #[must_use]
    pub fn peek(path: &Path) -> BTreeMap<u64, Bytes> {
        let current = |(group, witness, row): (u64, Vec<u8>, Vec<u8>)| {
            let epoch: u64 = codec::decode(WITNESS_VERSION, &witness, MAX_WITNESS_BYTES).ok()?;
            let manifest: Manifest = codec::decode(MANIFEST_VERSION, &row, MAX_MANIFEST_BYTES).ok()?;
            (manifest.epoch == epoch).then(|| (group, manifest.caller.into()))
        };
        sled_rows::manifest_copies(path).filter_map(current).collect()
    }

    /// A store over other rows than sled's, for simulations and tests.
    #[must_use]
    pub fn over(rows: Arc<dyn Rows>) -> Self {
        Self { rows, usage: Arc::default(), groups: Arc::default() }
    }

    fn group(&self, id: u64) -> Arc<Group> {
        let (rows, usage) = (&self.rows, &self.usage);
        let new = || Group { id, rows: Arc::clone(rows), usage: Arc::clone(usage), state: Mutex::default() };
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
        let (known, failed) = {
            let state = found.state.lock();
            (state.directory.as_ref().map(|directory| directory.epoch), state.failed.is_some())
        };
        if failed || self.rows.is_broken() {
            return self.begin_full(group);
        }
        check_room(&*self.rows, 0, GROWTH_RESERVED_BYTES)?;
        let mut writer = Writer::enter(self, &found, false)?;
        // Check that everything that this process has read or written is still there.
        let there = self.rows.resume().map_err(|error| found.write_error(error)).and_then(|()| match known {
            Some(epoch) if found.manifest()?.map_or(0, |manifest| manifest.epoch) != epoch => {
                Err(found.corrupt(format!("epoch {epoch} is missing")))
            }
            _ => Ok(()),
        });
        match there {
            Err(error) if self.rows.is_damaged() || known.is_some() && error.is_damage() => {
                drop(writer);
                tracing::error!(%error, "parts of the last checkpoint are missing");
                return self.begin_full(group);
            }
            there => there?,
        }
        if known.is_none() {
            self.read_through(&found)?;
        }
        writer.start(found.clear_leftovers()? + 1, Arc::clone(&self.rows));
        Ok(writer)
    }

    /// Starts a full checkpoint of a group: it holds only the chunks that are put. It excludes other writers until it
    /// ends, and readers when it commits.
    ///
    /// # Errors
    /// [`CheckpointError::Busy`] if a checkpoint is being written; [`CheckpointError::NoRoom`].
    pub fn begin_full(&self, group: u64) -> Result<Writer, CheckpointError> {
        let found = self.group(group);
        let (known, failed) = {
            let state = found.state.lock();
            (state.directory.as_ref().map_or(0, |directory| directory.epoch), state.failed.clone())
        };
        if self.rows.disk_failed() || matches!(failed, Some(CheckpointError::Disk(_))) {
            return Err(failed.unwrap_or_else(|| found.write_error("an earlier write or sync failed".to_owned())));
        }
        check_room(&*self.rows, 0, RESERVED_BYTES)?;
        let committed = match found.committed() {
            // The new store gets its own epoch file.
            Err(error) if error.is_damage() => None,
            committed => committed?,
        };
        let epoch = committed.unwrap_or(0).max(known) + 1;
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

    /// [`CheckpointStore::should_be_full_without`] for a checkpoint that removes no chunk.
    #[must_use]
    pub fn should_be_full(&self, group: u64, news: usize, chunks: usize) -> bool {
        self.should_be_full_without(group, news, chunks, &[])
    }

    /// Whether the next checkpoint of a group should be full, given that `news` of its `chunks` chunks are new and that
    /// it removes others: most chunks change, or the store takes much more disk space than the data that remains.
    #[must_use]
    pub fn should_be_full_without(&self, group: u64, news: usize, chunks: usize, removed: &[u128]) -> bool {
        let own = self.group(group);
        let freed: u64 = own.state.lock().directory.as_ref().map_or(0, |directory| {
            removed.iter().filter_map(|chunk| directory.chunks.get(chunk)).map(|chunk| chunk.bytes).sum()
        });
        // An incremental checkpoint writes each new row three times, and must remove each old one.
        let changed = news + removed.len();
        let mostly_changed = changed > 0 && changed * 2 >= chunks;

        // Only a new store gives space back for certain, so a nearly full disk tolerates less waste.
        let live = self.bytes().saturating_sub(freed);
        let needs_space = self.rows.free_bytes().is_some_and(|free| {
            let stored = self.rows.disk_bytes();
            free < GROWTH_RESERVED_BYTES || stored > free.max(2 * live)
        });
        (mostly_changed || needs_space || self.rows.has_outgrown(live))
            && self.check_room(own.bytes().saturating_sub(freed)).is_ok()
    }

    /// The size of the chunks of all groups.
    fn bytes(&self) -> u64 {
        let groups: Vec<_> = self.groups.lock().values().cloned().collect();
        groups.iter().map(|group| group.bytes()).sum()
    }

    /// Reads the last checkpoint to build its index.
    fn read_through(&self, group: &Arc<Group>) -> Result<(), CheckpointError> {
        match self.load(group.id)? {
            Some(mut loaded) => loaded.chunks.try_for_each(|chunk| chunk.map(drop)),
            None => group.start_empty(),
        }
    }

    /// Copies the other groups into a store that is about to replace this one.
    fn copy_other_groups(&self, group: u64, next: &dyn Rows) -> Result<(), CheckpointError> {
        for id in self.rows.witnesses().map_err(CheckpointError::Store)?.into_iter().filter(|id| *id != group) {
            let other = self.group(id);
            if let Some(witness) = self.rows.witness(id).map_err(CheckpointError::Store)? {
                next.set_witness(id, &witness).map_err(|error| other.write_error(error))?;
            }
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

    /// Checks that the disk has room for a full checkpoint of `bytes` beside the current one.
    ///
    /// # Errors
    /// [`CheckpointError::NoRoom`].
    pub fn check_room(&self, bytes: u64) -> Result<(), CheckpointError> {
        // The size of the store needs locks, which a running checkpoint may hold.
        check_room(&*self.rows, bytes, GROWTH_RESERVED_BYTES)
            .or_else(|_| check_room(&*self.rows, bytes, reserved_by_full(bytes, self.bytes())))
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
