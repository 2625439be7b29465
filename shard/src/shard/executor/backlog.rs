//! Extends `write-timeout` while the group works through committed entries.
//!
//! The timeout limits the wait for a leader and a majority. A request behind long entries has both, and only waits for
//! its turn. So requests that have used half of their time sample how far the leader and this member have committed and
//! applied the log. If either has a backlog, the timeout of all requests begins anew. Without a majority nothing is
//! committed, so the backlog ends.

use std::future::pending;
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::wire::{Request, Response};
use super::{Executor, left};

/// Maximum time between two samples while requests are late. The leader reports its backlog only when it is asked.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);
/// A unit that takes longer hangs, and requests stop waiting for it.
const LONGEST_UNIT: Duration = Duration::from_secs(300);

/// How far a member has got in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    committed: u64,
    applied: u64,
    /// The position of the running unit in the next entry.
    unit: u64,
}

/// The last position of a member, and since when it has applied nothing.
#[derive(Default)]
struct Samples(Option<(Position, Instant)>);

impl Samples {
    /// Adds a sample. Returns whether the member still works on entries that were committed at the last one.
    fn has_backlog(&mut self, position: Position, now: Instant) -> bool {
        let before = self.0.filter(|(before, _)| position.applied < before.committed);
        let stands_still =
            |(before, _): &(Position, _)| (before.applied, before.unit) == (position.applied, position.unit);
        let since = before.filter(stands_still).map_or(now, |(_, since)| since);
        self.0 = Some((position, since));
        before.is_some() && now - since < LONGEST_UNIT
    }
}

#[derive(Default)]
struct Sampler {
    sampled_at: Option<Instant>,
    own: Samples,
    leader: Samples,
}

/// What this member knows about the backlog. All requests share it.
#[derive(Default)]
pub(super) struct Backlog {
    seen_at: Mutex<Option<Instant>>,
    sampler: tokio::sync::Mutex<Sampler>,
}

impl Executor {
    /// Waits for `work`, at most for `write-timeout` and while the group has a backlog. `work` must end once this
    /// member knows the outcomes of its calls.
    pub async fn within_timeout<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let deadline = self.deadline();
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.overdue_unless(deadline, || self.learns_outcomes()) => None,
        }
    }

    /// Waits for `work` until it is [overdue](Self::overdue).
    pub(in crate::shard) async fn within<T>(&self, deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.overdue(deadline) => None,
        }
    }

    /// Returns when the deadline has passed, and the group has had no backlog for `write-timeout`.
    pub(super) fn overdue(&self, deadline: Instant) -> impl Future<Output = ()> {
        self.overdue_unless(deadline, || true)
    }

    /// Like [`Self::overdue`], but a backlog counts only while `is_in_line` says that it is the cause of the delay.
    pub(in crate::shard) async fn overdue_unless(&self, deadline: Instant, is_in_line: impl Fn() -> bool) {
        sleep(left(deadline).saturating_sub(self.write_timeout() / 2)).await;
        // Boxed, to keep the future of every session small.
        Box::pin(async {
            loop {
                let end = if is_in_line() { self.extended(deadline).await } else { deadline };
                if Instant::now() >= end {
                    return;
                }
                sleep(left(end).min(self.sample_interval())).await;
            }
        })
        .await;
    }

    /// The deadline, or a later time if the group has had a backlog.
    pub(super) async fn extended(&self, deadline: Instant) -> Instant {
        let end = || self.backlog.seen_at.lock().map_or(deadline, |at| deadline.max(at + self.write_timeout()));
        let time_left = left(end());
        if time_left <= self.write_timeout() / 2 {
            // A leader that does not answer shows no backlog.
            let _ = timeout(time_left, Box::pin(self.sample())).await;
        }
        end()
    }

    fn sample_interval(&self) -> Duration {
        (self.write_timeout() / 20).clamp(Duration::from_millis(1), SAMPLE_EVERY)
    }

    /// Takes a sample, unless another request does so or has just done so.
    async fn sample(&self) {
        let Ok(mut sampler) = self.backlog.sampler.try_lock() else { return };
        let now = Instant::now();
        if sampler.sampled_at.is_some_and(|at| now - at < self.sample_interval()) {
            return;
        }
        sampler.sampled_at = Some(now);
        let own = self.position().await;
        if sampler.own.has_backlog(own, now)
            || self.leaders_position().await.is_some_and(|position| sampler.leader.has_backlog(position, now))
        {
            *self.backlog.seen_at.lock() = Some(Instant::now());
        }
    }

    async fn position(&self) -> Position {
        let committed = self.group.status().await.committed.unwrap_or(0);
        let unit = self.engine.applying().current().map_or(0, |running| running.unit as u64);
        Position { committed, applied: self.group.applied_index().unwrap_or(0), unit }
    }

    /// `None` if this member leads, or the leader does not answer or runs an earlier build.
    async fn leaders_position(&self) -> Option<Position> {
        // Other requests take no sample meanwhile, so a former leader must not use up their time.
        let leader = self.leader_elsewhere()?;
        let limit = self.write_timeout() / 4;
        let answer = self.group.ask_unless(leader, &Request::Position, limit, pending()).await;
        let Ok(Response::Done { replies, .. }) = answer else { return None };
        let mut bytes = Bytes::from(replies.concat());
        let mut next = || bytes.try_get_u64().ok();
        Some(Position { committed: next()?, applied: next()?, unit: next()? })
    }

    /// This member's response to [`Request::Position`].
    pub(super) async fn state_position(&self) -> Response {
        let Position { committed, applied, unit } = self.position().await;
        Response::done([committed, applied, unit].map(u64::to_be_bytes).concat().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_committed_entries_that_take_long_and_do_not_hang_are_a_backlog() {
        let (start, mut samples) = (Instant::now(), Samples::default());
        let mut sample = |seconds, committed, applied| {
            samples.has_backlog(
                Position { committed, applied, unit: seconds / 1000 },
                start + Duration::from_secs(seconds),
            )
        };
        assert!(!sample(0, 5, 5) && !sample(1, 5, 5), "nothing is committed");
        assert!(!sample(2, 9, 8) && !sample(3, 20, 19), "short entries");
        assert!(sample(4, 22, 19) && sample(200, 22, 20) && sample(499, 22, 20));
        assert!(!sample(500, 22, 20), "an entry hangs");
        assert!(sample(501, 22, 21) && sample(1000, 22, 21), "the next entry, and its next unit");
        assert!(!sample(1001, 22, 22));
    }
}
