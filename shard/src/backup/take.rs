//! Takes one automatic backup, and writes its positions beside it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use quorate_common::env::Env;
use quorate_keyspace::View;
use quorate_raft::Group;

use super::archives::folder_of;
use super::names::{BackupFiles, BackupKind, BackupName, POSITIONS};
use super::stall::Progress;
use super::{ClusterCut, Existing, Facts, Source, save_packed};
use crate::member::Member;
use crate::objects;
use crate::packing::Packing;

/// How long a backup waits for this member's state.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The test load shows no progress, and runs at the lowest priority. It may take this many times as long as the
/// writing.
const TEST_LOAD_FACTOR: u32 = 10;
/// The least time that the test load gets.
const TEST_LOAD_TIME: Duration = Duration::from_secs(60);

/// A backup to take.
pub(super) struct Order<'a> {
    pub(super) files: &'a BackupFiles,
    pub(super) history: u32,
    pub(super) kind: BackupKind,
    pub(super) packing: &'a Packing,
    pub(super) progress: &'a Progress,
}

/// Backs up all tenants of a member, or only the group if there is no member.
pub(super) async fn take(
    order: Order<'_>,
    group: &Group,
    member: Option<&Member>,
    env: &dyn Env,
) -> anyhow::Result<(BackupName, Facts)> {
    let cut = match member {
        Some(member) => ClusterCut::of_member(member).await?,
        None => None,
    };
    let cut = match cut {
        Some(cut) => cut,
        None => ClusterCut::alone(group.capture(None, TIMEOUT).await?)?,
    };
    order.progress.note();

    let tenants = member.into_iter().flat_map(|member| member.tenants.all());
    let folders = tenants.filter_map(|tenant| Some((tenant.name().to_owned(), folder_of(&tenant, order.history)?)));
    let folders = folders.collect();

    let taken_ms = env.wall_ms();
    let name = BackupName::new(order.history, cut.main.index, taken_ms, order.kind);
    let source = cut.into_source(*group.cluster().as_bytes(), group.member_id(), taken_ms);

    let path = order.files.path(&name);
    let progress = order.progress.clone();
    let packing = order.packing.clone();
    let estimated_bytes = member.map_or(0, data_bytes);
    let job = move || write(&path, source, &packing, estimated_bytes, &folders, &progress);
    let facts = tokio::task::spawn_blocking(job).await??;
    Ok((name, facts))
}

/// The estimated size of all tenants, including those of which this member has no replica.
fn data_bytes(member: &Member) -> u64 {
    let shards = member.tenants.all().into_iter().filter_map(|tenant| Some(tenant.router()?.groups())).flatten();
    shards.map(|shard| shard.engine().known(View::data_bytes)).sum()
}

/// Writes a backup. `folders` has the archive of each tenant. Blocks.
fn write(
    path: &Path,
    source: Source,
    packing: &Packing,
    estimated_bytes: u64,
    folders: &BTreeMap<String, String>,
    progress: &Progress,
) -> anyhow::Result<Facts> {
    if let Some(dir) = path.parent().filter(|_| !objects::is_url(path)) {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }

    let begun = Instant::now();
    let input = Paced { input: source.into_read(), progress };
    let saved = save_packed(path, input, packing, estimated_bytes, |_, _, _| ())?;
    let test_load_time = TEST_LOAD_TIME.max(begun.elapsed() * TEST_LOAD_FACTOR);

    // The positions come first, so that no backup is ever without them.
    let starts = BTreeMap::from_iter(saved.starts.iter().filter_map(|(name, start)| Some((folders.get(name)?, start))));
    if !starts.is_empty() {
        let path = path.with_extension(POSITIONS);
        let json = serde_json::to_vec(&starts)?;
        objects::write(&path, &json).with_context(|| format!("cannot write {}", path.display()))?;
    }

    // An existing file of this name has the same member, position and second.
    progress.expect_silence(test_load_time);
    let facts = saved.commit(Existing::Replaced)?;
    progress.note();

    if !objects::exists(path).with_context(|| format!("cannot read {} back", path.display()))? {
        bail!("{} disappeared after it was written: check what else deletes files in this directory", path.display());
    }
    Ok(facts)
}

/// Sleeps half of the time, to leave resources for the member's clients.
struct Paced<'a, R> {
    input: R,
    progress: &'a Progress,
}

impl<R: Read> Read for Paced<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let begun = Instant::now();
        let read = self.input.read(buffer);
        std::thread::sleep(begun.elapsed());
        self.progress.note();
        read
    }
}
