//! Serves WATCH: reads the revisions of keys from their shards, and has the shards mark the keys that are missing
//! (`keyspace/src/state/watch_marks.rs`).
//!
//! A mark takes memory on every replica, so this member releases it once its client no longer watches the key. Only
//! that memory depends on the release.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::config::ReadMode;
use quorate_keyspace::watches::{HeldMark, NEEDS_MARK, WatchStep, Watched};
use tokio::time::{Instant, sleep};

use super::router::{Retries, Router, WeakRouter};
use crate::shard::executor::{ExecError, Executor, Unit};

/// Releases wait this long, so that those of many transactions share a log entry.
const RELEASE_DELAY: Duration = Duration::from_millis(100);
/// The most marks that one unit releases.
const MARKS_PER_RELEASE: usize = 4096;

/// The marks that one client holds. Dropping this releases them.
#[derive(Default)]
pub struct HeldMarks {
    marks: Vec<HeldMark>,
    /// `None` until there are marks.
    router: Option<WeakRouter>,
}

impl std::fmt::Debug for HeldMarks {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.marks.fmt(formatter)
    }
}

impl HeldMarks {
    /// Takes over the marks of a further WATCH.
    pub fn append(&mut self, mut other: Self) {
        self.marks.append(&mut other.marks);
        self.router = self.router.take().or(other.router.take());
    }
}

impl Drop for HeldMarks {
    fn drop(&mut self) {
        // Outside the runtime, the member has stopped.
        if let Some(router) = self.router.as_ref().and_then(WeakRouter::upgrade)
            && tokio::runtime::Handle::try_current().is_ok()
        {
            router.release_later(take(&mut self.marks));
        }
    }
}

/// The marks that this member is about to release. While it has any, a task waits to take them.
#[derive(Default)]
struct PendingReleases(Mutex<Vec<HeldMark>>);

impl Router {
    /// Watches keys, each with its database. Returns the [revision](quorate_keyspace::Watch::revision) of each, which
    /// is valid while the caller keeps `held`. `mode` is the client's read mode.
    ///
    /// # Errors
    /// If a shard has no leader, or cannot log a mark. After [`ExecError::MOVED`], try again.
    pub async fn watch(
        &self,
        keys: &[(u16, Bytes)],
        mode: ReadMode,
        held: &mut HeldMarks,
    ) -> Result<Vec<u64>, ExecError> {
        let colocation = self.colocation();
        let slots = keys.iter().map(|(_, key)| colocation.slot_of(key));
        let mut revisions = vec![0; keys.len()];

        for (shard, mut positions) in self.by_shard(slots.zip(0..keys.len())) {
            let own_keys = Vec::from_iter(positions.iter().map(|at| keys[*at].clone()));
            positions.iter().zip(shard.revisions(&own_keys).await?).for_each(|(at, found)| revisions[*at] = found);

            // Only missing keys need the log.
            positions.retain(|at| revisions[*at] == NEEDS_MARK);
            if positions.is_empty() {
                continue;
            }
            let missing = positions.iter().map(|at| (keys[*at].0, &keys[*at].1[..])).collect();
            held.router = Some(self.downgrade());
            for (at, Watched { revision, mark }) in positions.iter().zip(mark(&shard, missing).await?) {
                revisions[*at] = revision;
                held.marks.extend(mark);
            }

            // This member's replica may have to check the marks.
            if mode == ReadMode::Local {
                shard.until_applied(shard.acknowledged()).await;
            }
        }
        Ok(revisions)
    }

    fn release_later(&self, marks: Vec<HeldMark>) {
        let pending = self.primary().attachments.get_or_default::<PendingReleases>();
        let needs_task = {
            let mut waiting = pending.0.lock();
            let is_first = waiting.is_empty() && !marks.is_empty();
            waiting.extend(marks);
            is_first
        };
        if needs_task {
            quorate_raft::spawn(release_pending(self.downgrade(), pending));
        }
    }

    /// Releases marks in the shards that own their keys. It gives up those whose shard fails.
    async fn release(&self, mut marks: Vec<HeldMark>) {
        let mut retries = Retries::default();
        loop {
            for (shard, own_marks) in self.by_shard(take(&mut marks).into_iter().map(|mark| (mark.slot(), mark))) {
                for some in own_marks.chunks(MARKS_PER_RELEASE) {
                    // A second release could end the mark of another client, so only a rejected unit is repeated.
                    let unit = Unit::of_member(WatchStep::Release(some.to_vec()).encode());
                    if shard.commit(unit).await.err() == Some(ExecError::MOVED) {
                        marks.extend(some);
                    }
                }
            }
            if marks.is_empty() || !retries.pause(self.primary().write_timeout()).await {
                return;
            }
        }
    }
}

async fn release_pending(router: WeakRouter, pending: Arc<PendingReleases>) {
    sleep(RELEASE_DELAY).await;
    let marks = take(&mut *pending.0.lock());
    if let Some(router) = router.upgrade() {
        router.release(marks).await;
    }
}

/// Has a shard mark keys that were missing.
async fn mark(shard: &Executor, keys: Vec<(u16, &[u8])>) -> Result<Vec<Watched>, ExecError> {
    let count = keys.len();
    let unit = WatchStep::Mark(keys).encode();
    let deadline = shard.deadline();
    loop {
        // A mark changes no key, so the client need not know whether a silent shard has left it.
        match shard.commit(Unit::of_member(unit.clone())).await {
            Err(ExecError::Unknown(_)) if Instant::now() < deadline => {}
            Err(ExecError::Unknown(_)) => return Err(ExecError::silent_shard()),
            reply => {
                let watched = Watched::decode_all(&reply?.concat(), count);
                return watched.ok_or_else(|| ExecError::invalid("a shard has sent a malformed reply"));
            }
        }
    }
}
