//! Keeps a state that differs from that of the other replicas, as a backup file in the folder `kept` of the data
//! directory.
//!
//! A majority can be wrong, and a disputed replica can be moved, or replaced by a snapshot. The file outlasts all that,
//! and `quorate import` reads it. Only an operator deletes it.
//!
//! Invariant: a file gets its name only when it is complete and durable, and never replaces another one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_storage::backup::{Encoder, Head, OF_ONE_REPLICA};
use quorate_storage::disk::{Disk, DiskFile};
use quorate_storage::space::Leave;

use crate::api::{READ_AHEAD_CHUNKS, View};
use crate::clock::GroupClock;
use crate::config::Identity;
use crate::runtime::blocking;
use crate::types::{GroupId, LogId};

const FOLDER: &str = "kept";
const LOST_SUFFIX: &str = "-lost";
/// The work of one turn on a blocking thread. The process can stop between two turns.
const STEP_BYTES: usize = 2 << 20;

/// A state, and the last entry in it.
#[derive(Clone)]
pub(crate) struct Exhibit {
    pub(crate) last: LogId,
    pub(crate) view: Arc<dyn View>,
}

/// Why a state is kept.
#[derive(Clone, Copy)]
pub(crate) enum Occasion {
    /// A comparison has found a difference.
    Difference,
    /// The state has acknowledged writes that the group has lost (`fork.rs`).
    LostWrites,
}

impl Occasion {
    /// The name of the file for the state after the entry `index`, without its extension.
    pub(crate) fn stem(self, group: GroupId, index: u64) -> String {
        let suffix = match self {
            Self::Difference => "",
            Self::LostWrites => LOST_SUFFIX,
        };
        format!("{}{index}{suffix}", name_prefix(group))
    }
}

/// Why a state was not kept.
#[derive(Debug)]
pub(crate) enum KeepError {
    /// A part of the state cannot be read, so another attempt would fail too.
    Unreadable,
    /// The disk is full or has failed.
    Disk(io::Error),
}

impl From<io::Error> for KeepError {
    fn from(error: io::Error) -> Self {
        Self::Disk(error)
    }
}

/// Writes the kept states of one group.
pub(crate) struct Evidence {
    pub(crate) disk: Arc<dyn Disk>,
    /// The member's data directory. That of a replica is deleted when the replica moves.
    pub(crate) data_dir: PathBuf,
    pub(crate) group: GroupId,
    pub(crate) owner: Identity,
    pub(crate) clock: Arc<GroupClock>,
}

impl Evidence {
    /// Writes a state to a new file, and returns its path. Callers take turns, because the group has one temporary
    /// file.
    pub(crate) async fn keep(&self, exhibit: Exhibit, occasion: Occasion, leave: Leave) -> Result<PathBuf, KeepError> {
        let folder = self.data_dir.join(FOLDER);
        let path = folder.join(format!("group-{}.part", self.group));
        let place = Place { disk: self.disk.clone(), folder, path, leave };

        let kept = self.write(exhibit, occasion, place.clone()).await;
        if kept.is_err() {
            let _ = blocking(move || place.disk.remove(&place.path)).await;
        }
        kept
    }

    /// Lists the files of [`Occasion::LostWrites`]. Blocks.
    pub(crate) fn lost_writes(&self) -> Vec<PathBuf> {
        let is_lost =
            |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().contains(LOST_SUFFIX));
        kept_files(&*self.disk, &self.data_dir, self.group).into_iter().filter(is_lost).collect()
    }

    async fn write(&self, exhibit: Exhibit, occasion: Occasion, place: Place) -> Result<PathBuf, KeepError> {
        let leader = exhibit.last.committed_leader_id();
        let head = Head {
            program: format!("quorate {}{OF_ONE_REPLICA}", env!("CARGO_PKG_VERSION")),
            group_uuid: *self.owner.cluster.as_bytes(),
            member: self.owner.member,
            term: leader.term,
            leader: leader.node_id,
            index: exhibit.last.index(),
            taken_ms: self.clock.now_ms(),
            ..Head::default()
        };
        let stem = occasion.stem(self.group, head.index);

        let mut writer = read_state(move || Writer::begin(place, head, exhibit.view)).await?;
        while !writer.has_all_chunks() {
            writer = read_state(move || writer.step()).await?;
        }
        read_state(move || writer.finish(&stem)).await
    }
}

/// Begins the name of each complete file of a group. The index of the state's last entry follows.
fn name_prefix(group: GroupId) -> String {
    format!("group-{group}-entry-")
}

/// Lists the complete files of a group in a member's data directory. Blocks.
pub(crate) fn kept_files(disk: &dyn Disk, data_dir: &Path, group: GroupId) -> Vec<PathBuf> {
    let folder = data_dir.join(FOLDER);
    let prefix = name_prefix(group);

    let names = disk.list(&folder).unwrap_or_default();
    names.into_iter().filter(|name| name.starts_with(&prefix)).map(|name| folder.join(name)).collect()
}

/// Runs a step on another thread. A damaged block of flash unwinds it.
async fn read_state<T: Send + 'static>(step: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, KeepError> {
    Ok(blocking(step).await.map_err(|_| KeepError::Unreadable)??)
}

/// A file in progress. All its methods block.
struct Writer {
    output: Output,
    encoder: Encoder,
    view: Arc<dyn View>,
    /// The ids of all chunks, and how many of them are written.
    ids: Vec<u128>,
    done: usize,
}

/// Where the temporary file is, and which space it must leave free.
#[derive(Clone)]
struct Place {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    path: PathBuf,
    leave: Leave,
}

/// The temporary file.
struct Output {
    place: Place,
    file: Arc<dyn DiskFile>,
    bytes: u64,
}

impl Output {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        // The file leaves as much space free as it takes, because the member's checkpoints still need room.
        let new_size = self.bytes + bytes.len() as u64;
        self.place.leave.check(&*self.place.disk, &self.place.folder, new_size + bytes.len() as u64)?;

        self.file.write_at(bytes, self.bytes)?;
        self.bytes = new_size;
        Ok(())
    }
}

impl Writer {
    /// Creates the file. `head` lacks what only the view knows.
    fn begin(place: Place, head: Head, view: Arc<dyn View>) -> io::Result<Self> {
        place.disk.create_dir_all(&place.folder)?;
        let file = place.disk.create(&place.path)?;
        let mut output = Output { place, file, bytes: 0 };

        let ids: Vec<u128> = view.chunks().map(|(id, _)| id).collect();
        let head = Head { databases: view.keys_by_database(), chunks: ids.len() as u64, state: view.header(), ..head };
        let mut bytes = Vec::new();
        let encoder = Encoder::begin(&head, &mut bytes);
        output.append(&bytes)?;

        Ok(Self { output, encoder, view, ids, done: 0 })
    }

    fn has_all_chunks(&self) -> bool {
        self.done == self.ids.len()
    }

    fn step(mut self) -> io::Result<Self> {
        let mut bytes = Vec::new();
        let mut chunk = Vec::new();

        while !self.has_all_chunks() && bytes.len() < STEP_BYTES {
            let rest = &self.ids[self.done..];
            if self.done.is_multiple_of(READ_AHEAD_CHUNKS) {
                self.view.read_ahead(&rest[..rest.len().min(READ_AHEAD_CHUNKS)]);
            }

            chunk.clear();
            self.view.encode(rest[0], &mut chunk);
            self.encoder.chunk(rest[0], &chunk, &mut bytes);
            self.done += 1;
        }

        self.output.append(&bytes)?;
        Ok(self)
    }

    fn finish(self, stem: &str) -> io::Result<PathBuf> {
        let mut output = self.output;
        let mut bytes = Vec::new();
        let _totals = self.encoder.end(&mut bytes);
        output.append(&bytes)?;
        output.file.sync_data()?;

        let Place { disk, folder, path: temporary, .. } = output.place;
        let path = unused_path(&*disk, &folder, stem)?;
        disk.rename(&temporary, &path)?;
        disk.sync_dir(&folder)?;
        Ok(path)
    }
}

/// Two states at the same entry can differ, if one was damaged in memory only.
fn unused_path(disk: &dyn Disk, folder: &Path, stem: &str) -> io::Result<PathBuf> {
    let taken = disk.list(folder)?;

    let mut name = format!("{stem}.backup");
    let mut number = 1;
    while taken.contains(&name) {
        number += 1;
        name = format!("{stem}-{number}.backup");
    }
    Ok(folder.join(name))
}
