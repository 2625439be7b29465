//! Lets a follower answer linearizable reads from its own replica.
//!
//! In a *round*, the follower asks the leader for its *read index*, the last entry that clients may have seen. The
//! follower then waits until it has applied that entry. One round runs at a time, and it serves all reads that arrived
//! before its request left. So the leader works once for each round, not for each read.
//!
//! Forwarding needs no wait for the log. So a read that is alone is forwarded, and so are all reads while this member
//! lags.

use std::future::pending;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::{Buf, Bytes};
use quorate_common::config::ReadMode;
use quorate_common::metrics::waits::Cause;
use quorate_keyspace::level::USERS;
use quorate_raft::{GroupTime, MemberId};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, timeout};

use super::Executor;
use super::wire::{Request, Response};

/// How long a round waits for the leader's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a round then waits for this member to apply the index.
const MAX_LAG: Duration = Duration::from_millis(10);
/// How long reads are forwarded after a round has failed.
const FORWARD_FOR: Duration = Duration::from_millis(200);

/// The rounds of one shard on this member.
#[derive(Default)]
pub(super) struct FollowerReads {
    /// The number of reads in progress, including the forwarded ones.
    reading: AtomicUsize,
    /// The number of rounds whose request may have left. Rounds are numbered from 1.
    begun: AtomicU64,
    /// The read that runs a round holds this lock until the round ends. The other reads wait for it.
    results: tokio::sync::Mutex<RoundResults>,
}

/// What the rounds have achieved so far.
#[derive(Default)]
struct RoundResults {
    /// The number of the last round that has succeeded.
    last_success: u64,
    /// The number of the last successful round that a majority has confirmed.
    last_quorum: u64,
    /// When the last round ended, if it has failed.
    failed_at: Option<Instant>,
}

/// Counts a read as in progress, until this is dropped.
pub(super) struct Reading<'a> {
    count: &'a AtomicUsize,
    /// No other read was in progress when this one began.
    pub(super) is_alone: bool,
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, SeqCst);
    }
}

impl FollowerReads {
    /// Registers a read, so that later reads know that they could share a round.
    pub(super) fn enter(&self) -> Reading<'_> {
        let others = self.reading.fetch_add(1, SeqCst);
        Reading { count: &self.reading, is_alone: others == 0 }
    }
}

impl Executor {
    /// Returns true once this member's state includes every write that a client saw before this call, and false if the
    /// read must be forwarded.
    pub(super) async fn catch_up_for_read(&self, leader: MemberId, mode: ReadMode) -> bool {
        // The leader may run a version that does not know the request.
        if self.engine.level() < USERS || !self.can_share_reads(mode) {
            return false;
        }

        // A round that has already begun cannot serve this read: the leader may have answered it before a write that
        // the client saw.
        let rounds = &self.follower_reads;
        let begun_at_arrival = rounds.begun.load(SeqCst);
        let mut results = rounds.results.lock().await;
        let last_usable = if mode == ReadMode::Lease { results.last_success } else { results.last_quorum };
        if last_usable > begun_at_arrival {
            return true;
        }

        let has_failed_recently = results.failed_at.is_some_and(|at| at.elapsed() < FORWARD_FOR);
        if has_failed_recently {
            return false;
        }

        // This read runs the next round. It yields first, so that the reads of other ready connections arrive in time
        // to share it.
        tokio::task::yield_now().await;
        let number = rounds.begun.fetch_add(1, SeqCst) + 1;
        let has_caught_up = Box::pin(self.reach_read_index(leader, mode)).await.is_some();

        if has_caught_up {
            let last_quorum = if mode == ReadMode::Lease { results.last_quorum } else { number };
            *results = RoundResults { last_success: number, last_quorum, failed_at: None };
        } else {
            results.failed_at = Some(Instant::now());
        }
        has_caught_up
    }

    /// Runs one round: asks the leader for its read index, and waits until this member has applied it. `None` if either
    /// fails.
    async fn reach_read_index(&self, leader: MemberId, mode: ReadMode) -> Option<()> {
        let _wait = self.metrics.waits.begin(Cause::Leader);
        // Without a direct connection, the entries cannot arrive.
        self.group.connected_run(leader)?;

        let response = self.group.ask_unless(leader, &Request::ReadIndex(mode), RESPONSE_TIMEOUT, pending()).await;
        let Ok(Response::Done { replies, .. }) = response else { return None };
        let mut numbers = Bytes::from(replies.concat());
        let index = numbers.try_get_u64().ok()?;
        let ms = numbers.try_get_u64().ok()?;
        // A leader before 0.8.0 knows only the first era, and omits it.
        let era = numbers.try_get_u64().unwrap_or(0).try_into().ok()?;

        // This member's clock must not be behind, or its reads could show keys that have expired on the leader.
        self.engine.clock().observe(GroupTime { era, ms });

        #[cfg(madsim)]
        if mutants::on(Mutant::FollowerReadsAtOnce) {
            return Some(());
        }
        timeout(MAX_LAG, self.group.until_applied(index)).await.ok()
    }

    /// The leader's response to [`Request::ReadIndex`]: the index and group time. The caller has confirmed that this
    /// member leads.
    pub(super) fn state_read_index(&self) -> Response {
        let Some(index) = self.group.visible_index() else { return Response::NotLeader };
        let now = self.engine.clock().now();
        let numbers = [index, now.ms, now.era.into()];
        Response::done(numbers.map(u64::to_be_bytes).concat().into())
    }
}
