//! Runs the real `quorate recover` on the disks that `world/remains.rs` has copied during a repair, and checks its
//! choice.
//!
//! It must not return the wrong canary unless an unmarked checkpoint has that, which no member could know. And it must
//! not refuse while some member has an unmarked, whole checkpoint that its log continues,
//! except to demand a choice between replicas that have differed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use madsim::runtime::Runtime;
use quorate::node::offline::recovered_state;
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore};

use crate::invariants::right_copy::Canary;
use crate::invariants::state_machine::encode;
use crate::world::remains::{Checkpoint, GROUP, Remains};

/// Returns what is wrong with the recovery. Call this after the run's own runtime has ended.
pub fn check(all: &[Remains]) -> Result<(), String> {
    let root = tempfile::tempdir().map_err(|error| error.to_string())?;
    let write = |remains: &Remains| write_directory(root.path(), remains);
    let dirs = all.iter().map(write).collect::<anyhow::Result<Vec<_>>>().map_err(|error| format!("{error:#}"))?;

    let unmarked = || all.iter().filter(|remains| !remains.is_marked());
    let recovered = match recover(dirs) {
        Ok(canary) => canary,
        Err(_) if !unmarked().any(is_whole) => return Ok(()),
        Err(error) if format!("{error:#}").contains("--trust") => return Ok(()),
        Err(error) => return Err(format!("recover has refused, although a member has intact data: {error:#}")),
    };

    let is_excused = unmarked().any(|remains| canary_in(&remains.checkpoint) == Some(Canary::Wrong));
    match recovered {
        Some(Canary::Right) => Ok(()),
        Some(Canary::Wrong) if is_excused => Ok(()),
        Some(Canary::Wrong) => Err("recover has chosen a state that was marked as wrong".to_owned()),
        None => Err("recover has lost the canary".to_owned()),
    }
}

/// Returns the canary of the recovered state. The server's clock needs a runtime, and sled needs threads.
fn recover(dirs: Vec<PathBuf>) -> anyhow::Result<Option<Canary>> {
    let mut runtime = Runtime::new();
    runtime.set_allow_system_thread(true);
    runtime.block_on(async move { Ok(Canary::correct(&mut encode(&recovered_state(&dirs)?))) })
}

/// Returns whether a member has the canary in a checkpoint that its log continues.
fn is_whole(remains: &Remains) -> bool {
    // A replica without a state advances only this copy of its position, and then purges its log.
    let Checkpoint::Whole { manifest, .. } = &remains.checkpoint else { return false };
    let position = remains.files.iter().find(|(path, _)| path == Path::new("group-1.position"));
    let is_continued = position.is_some_and(|(_, bytes)| bytes.get(4..4 + LOG_ID_END) == manifest.get(..LOG_ID_END));

    is_continued && canary_in(&remains.checkpoint).is_some()
}

/// A manifest begins with its version and the id of its last entry, which take this many bytes. A position has a
/// checksum before them.
const LOG_ID_END: usize = 26;

fn canary_in(checkpoint: &Checkpoint) -> Option<Canary> {
    let Checkpoint::Whole { chunks, .. } = checkpoint else { return None };
    chunks.iter().find_map(|(_, bytes)| Canary::correct(&mut bytes.clone()))
}

fn write_directory(root: &Path, remains: &Remains) -> anyhow::Result<PathBuf> {
    let dir = root.join(format!("machine-{}", remains.machine));
    for (path, bytes) in &remains.files {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().context("a file has a folder")?)?;
        fs::write(path, bytes)?;
    }

    let store_dir = dir.join("checkpoint");
    match &remains.checkpoint {
        Checkpoint::None => {}
        Checkpoint::Damaged => {
            write_checkpoint(&store_dir, b"", &[])?;
            fs::write(store_dir.join(format!("epoch-{GROUP:016x}")), "flipped bits")?;
        }
        Checkpoint::Whole { manifest, chunks } => write_checkpoint(&store_dir, manifest, chunks)?,
    }
    Ok(dir)
}

fn write_checkpoint(dir: &Path, manifest: &[u8], chunks: &[(u128, Vec<u8>)]) -> anyhow::Result<()> {
    let store = CheckpointStore::open(dir, CheckpointConfig::default())?;
    let mut writer = store.begin(GROUP)?;
    for (id, bytes) in chunks {
        writer.put(*id, bytes)?;
    }
    writer.commit(manifest)?;
    Ok(())
}
