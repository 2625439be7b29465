//! Chooses one of the members that share a store to take the backups and to write the archives.
//!
//! That member keeps changing one object. Another takes over once the object stays the same, so no clocks are compared.
//! Two may both think that it is their turn for a moment, which only doubles the work.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

use quorate_common::metrics::Metrics;
use quorate_common::metrics::backups::BackupJob;
use quorate_raft::{MemberId, blocking};

use super::context::Context;
use super::history::is_lasting;
use super::names::{BACKUP, BackupFiles};
use super::report::Reporter;
use super::stall::Progress;
use crate::objects::{self, Entry};

/// How often a member looks at a shared store, unless backups are more frequent.
pub(super) const STORE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// After this many looks at the same content, a member takes over.
const PATIENCE: u32 = 3;
/// Members write less than this into the object.
const MAX_BYTES: u64 = 256;

/// Keeps finding out whether it is this member's turn, for the rest of the process.
pub(super) async fn share(context: Context, files: BackupFiles, has_turn: Arc<AtomicBool>) {
    let Context { group, settings, env, metrics, .. } = &context;
    let reporter = Reporter::new(BackupJob::Store, &files.dir, metrics);
    let mut turn = Turn::new(files.named("turn"), group.member_id());

    loop {
        // A member whose backups fail lets another one try.
        let is_failing = has_turn.load(Relaxed) && metrics.backups.last_failed();
        let is_informed = group.leader().is_some() && context.is_level_known();
        let is_fit = is_informed && !is_failing && context.packing().await.is_ok();
        let claim_at_ms = is_fit.then(|| env.wall_ms());

        let mut next = turn.clone();
        let step_files = files.clone();
        let step_metrics = metrics.clone();
        let step = move || (note_newest(&step_files, &step_metrics).and_then(|()| next.step(claim_at_ms)), next);
        let work = async {
            let (is_mine, next) = blocking(step).await?;
            turn = next;
            is_mine
        };

        if let Some(is_mine) = reporter.round(&Progress::new(), work).await {
            let was_mine = has_turn.swap(is_mine, Relaxed);
            if is_mine && !was_mine {
                tracing::info!(store = %files.dir.display(), "this member takes the cluster's backups");
            }
        }
        tokio::time::sleep(STORE_POLL_INTERVAL.min(settings.backup_interval())).await;
    }
}

/// Reports the backup that any member has written last. Blocks.
fn note_newest(files: &BackupFiles, metrics: &Metrics) -> io::Result<()> {
    let entries = objects::list(&files.dir, &files.prefix)?;
    let backups = entries.iter().filter(|entry| files.parse(&entry.name, BACKUP).is_some());
    if let Some(newest) = backups.max_by_key(|entry| entry.modified) {
        note_backup(newest, metrics);
    }
    Ok(())
}

/// Reports a backup in the metrics, unless they know a later one.
pub(super) fn note_backup(backup: &Entry, metrics: &Metrics) {
    let written = backup.modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    metrics.backups.found(written.unwrap_or_default().as_secs(), backup.bytes);
}

/// One member's view of the object.
#[derive(Clone)]
struct Turn {
    path: PathBuf,
    member: MemberId,
    seen: Vec<u8>,
    unchanged: u32,
}

impl Turn {
    fn new(path: PathBuf, member: MemberId) -> Self {
        Self { path, member, seen: Vec::new(), unchanged: 0 }
    }

    /// Reads the object, and returns whether it names this member. With a time, it also keeps the turn or claims a free
    /// one; the next step shows who has written last. Blocks.
    fn step(&mut self, claim_at_ms: Option<u64>) -> io::Result<bool> {
        let mut found = Vec::new();
        let read = objects::open(&self.path).and_then(|object| object.take(MAX_BYTES).read_to_end(&mut found));
        let (is_missing, unreadable) = match read {
            Ok(_) => (false, None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (true, None),
            // An object that nobody can read, as in Glacier, is replaced like one that nobody changes.
            Err(error) if is_lasting(&error) => (false, Some(error)),
            Err(error) => return Err(error),
        };

        self.unchanged = if found == self.seen { self.unchanged + 1 } else { 0 };
        self.seen = found;

        let is_mine = self.seen.starts_with(format!("member {} ", self.member).as_bytes());
        let is_free = is_missing || self.unchanged >= PATIENCE;
        if let Some(now_ms) = claim_at_ms.filter(|_| is_mine || is_free) {
            objects::write(&self.path, format!("member {} at {now_ms}\n", self.member).as_bytes())?;
        }
        unreadable.map_or(Ok(is_mine), Err)
    }
}
