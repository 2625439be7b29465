//! Copies the disks of a cluster in the middle of a repair, as an operator would find them if all members died at that
//! moment.
//!
//! `quorate recover` works on real files, with threads. So `run/rehearsal.rs` runs it on these copies after the
//! simulation has ended.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::checkpoint::{CheckpointError, CheckpointStore, MemRows, Rows};
use quorate_storage::disk::Disk;

use crate::world::machine::Machine;

const DATA_DIR: &str = "/data";
/// The only group of a cluster without tenants.
pub const GROUP: u64 = 1;

/// The data directory of one member.
pub struct Remains {
    pub machine: usize,
    /// The files, by their paths within the directory.
    pub files: Vec<(PathBuf, Vec<u8>)>,
    pub checkpoint: Checkpoint,
}

/// The last checkpoint of a member.
pub enum Checkpoint {
    None,
    Damaged,
    Whole { manifest: Bytes, chunks: Vec<(u128, Vec<u8>)> },
}

impl Remains {
    /// Copies the disk of a machine without changing it.
    pub fn of(machine: &Machine) -> Self {
        let disk = machine.disk.lock().clone();
        let mut files = Vec::new();
        for folder in ["", "wal"].map(Path::new) {
            let names = disk.list(&Path::new(DATA_DIR).join(folder)).unwrap_or_default();
            let paths = names.into_iter().map(|name| folder.join(name));
            files.extend(
                paths.filter_map(|path| Some((path.clone(), disk.contents(&Path::new(DATA_DIR).join(path)).ok()?))),
            );
        }

        let checkpoint = read_checkpoint(copy_of(&machine.rows.lock())).unwrap_or(Checkpoint::Damaged);
        Self { machine: machine.number, files, checkpoint }
    }

    /// Returns whether the member has recorded that its state differs from the majority's.
    pub fn is_marked(&self) -> bool {
        self.files.iter().any(|(path, _)| path == Path::new("group-1.damaged"))
    }
}

/// Opening a store changes its rows.
fn copy_of(rows: &MemRows) -> MemRows {
    let copy = MemRows::new();
    for (key, value) in rows.scan(&[], &[u8::MAX]).flatten() {
        copy.put(&key, &value).expect("a new store has no faults");
    }
    if let Ok(Some(witness)) = rows.witness(GROUP) {
        copy.set_witness(GROUP, &witness).expect("a new store has no faults");
    }
    copy
}

fn read_checkpoint(rows: MemRows) -> Result<Checkpoint, CheckpointError> {
    let Some(loaded) = CheckpointStore::over(Arc::new(rows)).load(GROUP)? else { return Ok(Checkpoint::None) };
    let chunks = loaded.chunks.map(|chunk| chunk.map(|(id, bytes)| (id, bytes.to_vec())));
    Ok(Checkpoint::Whole { manifest: loaded.manifest, chunks: chunks.collect::<Result<_, _>>()? })
}
