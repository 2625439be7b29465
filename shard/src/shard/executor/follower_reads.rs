//! Lets a follower answer linearizable reads from its own state.
//!
//! The follower asks the leader for an index, and reads once it has applied that. All reads that arrived before the request left
//! share it, so the leader works once for each round, not for each read. Forwarding needs no wait for the log, so it stays for
//! a read that is alone, and for a member that lags.

use std::future::pending;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::{Buf, Bytes};
use quorate_keyspace::level::USERS;
use quorate_raft::MemberId;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, timeout};

use super::Executor;
use super::wire::{Request, Response};

/// How long a round waits for the leader's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long it then waits for this member to apply the index.
const MAX_LAG: Duration = Duration::from_millis(10);
/// How long reads are forwarded after a round has failed.
const FORWARD_FOR: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct FollowerReads {
    /// The reads in progress, including the forwarded ones.
    reading: AtomicUsize,
    /// The number of rounds whose request may have left.
    begun: AtomicU64,
    /// Held during a round.
    last: tokio::sync::Mutex<Round>,
}

#[derive(Default)]
struct Round {
    /// The last round that has succeeded.
    number: u64,
    failed_at: Option<Instant>,
}

/// Counts a read until it is dropped.
pub(super) struct Reading<'a> {
    count: &'a AtomicUsize,
    pub(super) is_alone: bool,
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, SeqCst);
    }
}

impl FollowerReads {
    pub(super) fn enter(&self) -> Reading<'_> {
        Reading { count: &self.reading, is_alone: self.reading.fetch_add(1, SeqCst) == 0 }
    }
}

impl Executor {
    /// Returns true once this member's state includes every write that a client saw before this call, and false if the read
    /// must be forwarded.
    pub(super) async fn catch_up_for_read(&self, leader: MemberId) -> bool {
        if self.engine.level() < USERS {
            return false;
        }
        let rounds = &self.follower_reads;
        let before = rounds.begun.load(SeqCst);
        let mut last = rounds.last.lock().await;
        if last.number > before {
            return true;
        }
        if last.failed_at.is_some_and(|at| at.elapsed() < FORWARD_FOR) {
            return false;
        }
        // Lets the reads of other ready connections join.
        tokio::task::yield_now().await;
        let number = rounds.begun.fetch_add(1, SeqCst) + 1;
        match Box::pin(self.reach_read_index(leader)).await {
            Some(()) => *last = Round { number, failed_at: None },
            None => last.failed_at = Some(Instant::now()),
        }
        last.failed_at.is_none()
    }

    async fn reach_read_index(&self, leader: MemberId) -> Option<()> {
        self.group.connected_run(leader)?;
        let answer = self.group.ask_unless(leader, &Request::ReadIndex, RESPONSE_TIMEOUT, pending()).await;
        let Ok(Response::Done { replies, .. }) = answer else { return None };
        let mut numbers = Bytes::from(replies.concat());
        let (index, now_ms) = (numbers.try_get_u64().ok()?, numbers.try_get_u64().ok()?);
        // Otherwise a slow clock could show keys that have expired on the leader.
        self.engine.clock().observe(now_ms);
        #[cfg(madsim)]
        if mutants::on(Mutant::FollowerReadsAtOnce) {
            return Some(());
        }
        timeout(MAX_LAG, self.group.until_applied(index)).await.ok()
    }

    /// This member's response to [`Request::ReadIndex`], once it has confirmed that it leads.
    pub(super) fn state_read_index(&self) -> Response {
        let done = |index: u64| Response::done([index, self.engine.now_ms()].map(u64::to_be_bytes).concat().into());
        self.group.visible_index().map_or(Response::NotLeader, done)
    }
}
