//! Reads that neither wait nor retry, for a pool, which serves many clients and leaves all other reads to
//! [`Executor::read`].
//!
//! The pool first gets a [`QuickReads`], which shows that this replica is recent enough for all reads that have
//! arrived. So they share the cost of their read mode:
//!
//! | mode | on the leader | on a follower |
//! |---|---|---|
//! | `Local` | nothing | nothing |
//! | `Lease` | a look at the lease | one round (`follower_reads.rs`) |
//! | `Quorum` | one confirmation by a majority | one round, which a majority confirms |
//!
//! Each wait here is brief. If it fails, the sessions repeat the reads, with all of `write-timeout`.

use std::time::Duration;

use futures_util::FutureExt;
use quorate_common::config::ReadMode;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::{Budget, Moment, Rejection, View};
use quorate_raft::Trust;
use tokio::time::{Instant, timeout};

use super::Executor;
use super::reads::{Quick, Reads};

/// How long the reads of a pool wait for a majority.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(200);

/// Runs reads on this member. Invariant: they have arrived before this was created.
pub struct QuickReads<'a> {
    executor: &'a Executor,
    basis: Basis,
}

/// Why the replica is recent enough for the reads. It must have been intact since the `Trust` was taken.
#[derive(Clone, Copy)]
enum Basis {
    /// This member leads. Its lease is checked after the reads.
    Lease,
    /// The replica has applied all that any client had seen when the reads arrived.
    Confirmed(Trust),
    /// The reads accept any state that is not older than one that this member has shown.
    Local(Trust),
}

impl Executor {
    /// Prepares reads in the mode `Lease`. Returns `None` unless this member leads.
    pub fn leased_reads(&self) -> Option<QuickReads<'_>> {
        self.group.is_leader().then_some(QuickReads { executor: self, basis: Basis::Lease })
    }

    /// Prepares reads in the mode `Local`. Returns `None` if they need the leader, or must wait for the replica. The
    /// caller makes sure that the replica has applied the writes of their clients.
    #[doc(hidden)]
    pub fn local_reads(&self) -> Option<QuickReads<'_>> {
        let trust = self.engine.integrity().trust();

        // Clients may have seen a later state: on the leader while this member was fed, or before a restart.
        let could_go_back = self.engine.is_fed()
            || self.engine.feed.has_read_ahead()
            || self.group.caught_up().now_or_never() != Some(true);
        if could_go_back {
            return None;
        }
        Some(QuickReads { executor: self, basis: Basis::Local(trust) })
    }

    /// Prepares the linearizable reads of this many clients, by catching up with the leader. Returns `None` if they
    /// should be forwarded.
    pub async fn follower_reads(&self, mode: ReadMode, clients: usize) -> Option<QuickReads<'_>> {
        let leader = self.leader_elsewhere()?;
        let trust = self.engine.integrity().trust();
        let reading = self.follower_reads.enter();

        let may_share = (clients > 1 || !reading.is_alone) && !self.engine.is_fed();
        let has_caught_up = may_share && self.catch_up_for_read(leader, mode).await;
        has_caught_up.then_some(QuickReads { executor: self, basis: Basis::Confirmed(trust) })
    }

    /// Prepares the reads of this many clients in the mode `Quorum`, with one confirmation for all. Returns `None`
    /// unless a majority confirms soon that this member leads.
    pub async fn quorum_reads(&self, clients: usize) -> Option<QuickReads<'_>> {
        let trust = self.engine.integrity().trust();
        self.check_reach().ok()?;
        let began = Instant::now();
        timeout(QUORUM_TIMEOUT, self.group.confirm_leadership()).await.ok()?.ok()?;

        let waited_ns = began.elapsed().as_nanos() as u64;
        for _ in 0..clients {
            self.metrics.barrier.record(waited_ns);
        }
        Some(QuickReads { executor: self, basis: Basis::Confirmed(trust) })
    }
}

impl QuickReads<'_> {
    /// Calls `run` once, as [`Executor::read`] does. Returns the number of replies, which is 0 if any read needs that
    /// function.
    pub fn run(&self, out: &mut ReplyBuf, run: impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32) -> u32 {
        let executor = self.executor;
        if executor.check_membership().is_err() {
            return 0;
        }

        let mark = out.mark();
        let start = out.bytes().len();
        // The basis takes the place of the mode.
        let mut reads = Reads::new(ReadMode::Lease, executor.engine.has_memory(), out, run, ());
        let quick = executor.read_quickly(&mut reads, |moment| self.is_current(moment));
        let Quick::Answered(commands) = quick else { return 0 };

        if Rejection::of(&out.bytes()[start..]).is_some() {
            out.truncate(mark);
            return 0;
        }
        commands
    }

    /// Whether the reads that have just run at `moment` have seen a state that their mode accepts.
    #[inline]
    fn is_current(&self, moment: &Moment) -> bool {
        let engine = &self.executor.engine;
        let has_kept_replica = |trust| !engine.is_fed() && engine.integrity().holds(trust);

        match self.basis {
            Basis::Lease => self.executor.is_leased(moment),
            // A linearizable read that has hidden a key must wait for an entry (`expiry.rs`).
            Basis::Confirmed(trust) => moment.hidden() == 0 && has_kept_replica(trust),
            Basis::Local(trust) => has_kept_replica(trust),
        }
    }
}
