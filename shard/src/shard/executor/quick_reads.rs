//! Reads that neither wait nor retry, for a caller that serves many clients and leaves all other reads to
//! [`Executor::read`].

use quorate_common::config::ReadMode;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::{Budget, Moment, Rejection, View};

use super::Executor;
use super::reads::{Quick, Reads};

/// Runs linearizable reads on this member. Invariant: they have arrived before this was created.
pub struct QuickReads<'a> {
    executor: &'a Executor,
    /// This member follows, and has applied all that the leader had committed.
    has_caught_up: bool,
}

impl Executor {
    /// Returns `None` unless this member leads.
    pub fn leased_reads(&self) -> Option<QuickReads<'_>> {
        self.group.is_leader().then_some(QuickReads { executor: self, has_caught_up: false })
    }

    /// Catches up with the leader for the reads of this many clients. Returns `None` if they should be forwarded.
    pub async fn follower_reads(&self, clients: usize) -> Option<QuickReads<'_>> {
        let leader = self.leader_elsewhere()?;
        let reading = self.follower_reads.enter();
        let may_share = (clients > 1 || !reading.is_alone) && !self.engine.is_fed();
        (may_share && self.catch_up_for_read(leader).await)
            .then_some(QuickReads { executor: self, has_caught_up: true })
    }
}

impl QuickReads<'_> {
    /// Calls `run` once, as [`Executor::read`] does. Returns the number of replies, which is 0 if any read needs that
    /// function.
    pub fn run(&self, out: &mut ReplyBuf, run: impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32) -> u32 {
        let executor = self.executor;
        let engine = &self.executor.engine;
        if executor.check_membership().is_err() {
            return 0;
        }

        let mark = out.mark();
        let start = out.bytes().len();
        let mut reads = Reads::new(ReadMode::Lease, engine.has_memory(), out, run, ());
        let is_current = |moment: &Moment| match self.has_caught_up {
            true => moment.hidden() == 0 && !engine.is_fed(),
            false => executor.is_leased(moment),
        };
        let Quick::Answered(commands) = executor.read_quickly(&mut reads, is_current) else { return 0 };

        if Rejection::of(&out.bytes()[start..]).is_some() {
            out.truncate(mark);
            return 0;
        }
        commands
    }
}
