//! A [`ReadView`] shows the shards of a tenant at one instant, to reads that name no keys: listings, queries, and the
//! transactions that contain them.
//!
//! An *attempt* has two rounds. In the first, each shard takes a view of its own (`shard/executor/views.rs`). In the
//! second, each waits for the locks that it finds, and checks that it has not changed since its view. All shards then
//! had these states during the gap between the rounds. Only afterwards do the reads run, so they delay no write,
//! however long they take.
//!
//! Invariant: the views have all of a transaction across shards, or none of it. A transaction locks all its shards
//! before any part runs. So if one view has a part and another lacks one, the check of the latter finds either the
//! change, or the lock and then the change.
//!
//! If a write disturbs the first attempt, the others run behind fences (`fences.rs`), which delay new writes until the
//! second round has ended.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_keyspace::level::READ_VIEWS;
use quorate_keyspace::{Buckets, CmdError};
use quorate_raft::GroupTime;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, timeout};

use super::router::Router;
use crate::shard::executor::{ExecError, Executor, ReadReplies, Refusal, ShardView, ViewDemand};

/// This many attempts also fail if a document expires between the views of two shards. With thousands of expiries in a
/// second, that happens in every attempt.
const ATTEMPTS_WITH_ONE_TIME: u32 = 3;

const KEPT_CHANGING: CmdError = CmdError::fixed(
    "TRYAGAIN Writes kept changing the shards until the timeout, so they could not be read at one instant. Retry",
);

/// See the module's documentation. Each use can fail with [`ExecError::MOVED`], and then needs a new view.
pub struct ReadView {
    shards: Vec<ShardView>,
}

impl Router {
    /// Whether all members know read views. Until then, each shard and each query of a transaction has its own instant.
    pub fn has_read_views(&self) -> bool {
        self.level() >= READ_VIEWS
    }

    /// Takes a view of the shards that own some of these buckets. It includes every write that any client has seen
    /// before this call.
    ///
    /// # Errors
    /// [`ExecError::MOVED`] if buckets have moved meanwhile. The reply, if a shard fails, or after the timeout.
    pub async fn read_view(&self, demand: &ViewDemand, buckets: Buckets) -> Result<ReadView, ExecError> {
        self.read_view_until(demand, buckets, Instant::now() + demand.timeout).await
    }

    /// Like [`Router::read_view`], for a request that has begun earlier.
    pub(super) async fn read_view_until(
        &self,
        demand: &ViewDemand,
        buckets: Buckets,
        ends_at: Instant,
    ) -> Result<ReadView, ExecError> {
        let mut attempts = 0;
        let mut turn = None;
        loop {
            let view = ReadView::take(&self.owners(buckets), demand, ends_at).await?;
            if !covers(view.shards.iter().map(|shard| shard.stamp.buckets), buckets) {
                return Err(ExecError::MOVED);
            }

            attempts += 1;
            let is_time_right = view.has_one_time() || attempts > ATTEMPTS_WITH_ONE_TIME;
            if is_time_right && view.is_current().await? {
                return Ok(view);
            }
            drop(view);
            drop(turn.take());

            // Any shard may begin a transaction that changes the others, so all get a fence.
            let shards = self.groups();
            let next_turn = self.fences().turn(&shards, self.primary().write_timeout());
            let time_left = ends_at.checked_duration_since(Instant::now()).ok_or_else(kept_changing)?;
            turn = Some(timeout(time_left, next_turn).await.map_err(|_| kept_changing())?);
        }
    }
}

fn kept_changing() -> ExecError {
    ExecError::NotDone(Refusal::of(&KEPT_CHANGING))
}

impl ReadView {
    /// The first round.
    async fn take(owners: &[Arc<Executor>], demand: &ViewDemand, ends_at: Instant) -> Result<Self, ExecError> {
        let taking = Vec::from_iter(owners.iter().map(|shard| ShardView::take(shard, demand, ends_at)));
        Ok(Self { shards: try_join_all(taking).await? })
    }

    /// The time at which a shard's keys count as expired: the latest one of any shard. While the time goes back, that
    /// of another era could expire keys far too early.
    fn time_for(&self, shard: &ShardView) -> GroupTime {
        let times = self.shards.iter().map(|other| other.stamp.now);
        times.filter(|time| time.era == shard.stamp.now.era).fold(shard.stamp.now, GroupTime::max)
    }

    /// Whether no index has a document that has expired by the time of another shard.
    fn has_one_time(&self) -> bool {
        self.shards.iter().all(|shard| shard.stamp.due_ms > self.time_for(shard).ms)
    }

    /// The second round.
    async fn is_current(&self) -> Result<bool, ExecError> {
        #[cfg(madsim)]
        if mutants::on(Mutant::ViewsUnchecked) {
            return Ok(true);
        }

        if let [only] = &self.shards[..]
            && !only.stamp.has_locks
        {
            return Ok(true);
        }
        let checks = try_join_all(Vec::from_iter(self.shards.iter().map(ShardView::is_current))).await?;
        Ok(checks.into_iter().all(|is_current| is_current))
    }

    pub(super) fn shards(&self) -> &[ShardView] {
        &self.shards
    }

    fn of_shard(&self, shard: &Executor) -> Option<&ShardView> {
        self.shards.iter().find(|view| view.shard().group().id() == shard.group().id())
    }

    /// Whether it has this shard.
    pub(super) fn includes(&self, shard: &Executor) -> bool {
        self.of_shard(shard).is_some()
    }

    /// Runs an encoded unit with one read or one transaction of reads in a shard. The result has the view's revision.
    ///
    /// # Errors
    /// Like [`Executor::read`].
    pub async fn read(&self, shard: &Executor, unit: Bytes) -> Result<ReadReplies, ExecError> {
        let view = self.of_shard(shard).ok_or(ExecError::MOVED)?;

        // The keys of a shard must agree with its indexes.
        let latest = self.time_for(view);
        let now = GroupTime { ms: latest.ms.min(view.stamp.due_ms.saturating_sub(1)), ..latest };
        let answer = view.read(unit, now).await?;
        Ok(ReadReplies { revision: Some(view.stamp.revision), ..answer })
    }
}

/// Whether some shards together have owned all of `buckets`, and no bucket twice. Otherwise buckets have moved during
/// a read, and it has missed their keys or has seen them twice.
pub(super) fn covers(of_shards: impl Iterator<Item = Buckets>, buckets: Buckets) -> bool {
    // `Buckets` has one bit for each bucket.
    let mut owned: Buckets = 0;
    for of_shard in of_shards {
        let overlaps = owned & of_shard != 0;
        if overlaps {
            return false;
        }
        owned |= of_shard;
    }
    owned & buckets == buckets
}
