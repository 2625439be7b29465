//! The deadline of a request, and the pauses between its attempts.
//!
//! A request takes its deadline from [`Executor::begin`]. Then it makes one [`Attempt`] after the other, each with the
//! leader of that moment, and passes each to [`Executor::end_of`]. That function returns the result, or waits until
//! another attempt may succeed.
//!
//! A deadline moves back while the group works through committed entries. [`Executor::extended`] returns the moved
//! deadline, and a request is *overdue* once that has passed. [`Executor::within`] waits for some work until then. Both
//! are in `backlog.rs`.

use std::future::Ready;
use std::time::Duration;

use quorate_common::metrics::waits::Cause;
use tokio::time::{Instant, sleep, timeout};

use super::{ExecError, Executor};

/// After another leader is elected: how long to wait for the former leader to report the outcome of a write that the
/// log does not show.
pub(in crate::shard) const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// The argument of [`Executor::ask`] for reads. They do not wait for the former leader, because they can be retried.
/// The type only gives the `None` some future.
pub(super) const NO_GRACE: Option<Ready<()>> = None;
/// Pause before another attempt with the same leader, because nothing signals that a leader is ready again. A new
/// leader ends the pause. It does not grow, because a client waits.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The result of one attempt to run a request.
pub(in crate::shard) enum Attempt<T> {
    /// The request has ended, with a result or with an error for the client.
    Done(Result<T, ExecError>),
    /// The attempt has had no effect, for example because it has reached a member that no longer leads. Retry after a
    /// pause.
    Again,
}

impl<T> Attempt<T> {
    /// Converts the result of a successful attempt.
    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Attempt<U> {
        match self {
            Attempt::Done(result) => Attempt::Done(result.map(convert)),
            Attempt::Again => Attempt::Again,
        }
    }
}

/// The time left until the deadline. (The simulator's tokio has no `timeout_at`.)
pub(in crate::shard) fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Waits for [`RESPONSE_GRACE`]. The time counts from the first poll, which happens when the leader is lost or overdue.
pub(in crate::shard) async fn response_grace() {
    sleep(RESPONSE_GRACE).await;
}

impl Executor {
    /// The deadline of a request that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.write_timeout()
    }

    /// Begins a request that needs a leader, and returns the deadline for all its attempts. Fails at once if this
    /// member is cut off, so that its client can turn to another member without waiting for the timeout.
    pub(in crate::shard) fn begin(&self) -> Result<Instant, ExecError> {
        self.check_reach()?;
        Ok(self.deadline())
    }

    /// Returns the final result of a request after this attempt, or `None` after a pause if another attempt should
    /// follow.
    pub(in crate::shard) async fn end_of<T>(
        &self,
        attempt: Attempt<T>,
        deadline: Instant,
    ) -> Option<Result<T, ExecError>> {
        match attempt {
            Attempt::Done(result) => Some(result),
            // Boxed, to keep the future of every session small.
            Attempt::Again => match Box::pin(self.pause_before_retry(deadline)).await {
                Ok(()) => None,
                Err(error) => Some(Err(error)),
            },
        }
    }

    /// Waits until another attempt may succeed. Fails if no time is left for one, or if this member is cut off.
    pub(super) async fn pause_before_retry(&self, deadline: Instant) -> Result<(), ExecError> {
        self.check_reach()?;
        let has_time_left = self.extended(deadline).await > Instant::now() + RETRY_PAUSE;
        if !has_time_left {
            return Err(self.too_late());
        }

        let known_leader = self.group.leader_id();
        let has_changed = || self.group.leader_id() != known_leader || self.check_reach().is_err();
        let change = self.group.leadership().until(has_changed);
        if known_leader.is_some() {
            // The leader may only have been busy or reconnecting, so the request soon tries it again.
            let _ = timeout(RETRY_PAUSE, change).await;
        } else {
            // No attempt can succeed before an election.
            let _wait = self.metrics.waits.begin(Cause::Leader);
            self.within(deadline, change).await.ok_or_else(|| self.too_late())?;
        }

        self.check_reach()
    }

    /// Records a commit or a barrier that has just ended, if it was slow.
    #[inline]
    pub(super) fn record_wait_for_majority(&self, began: Instant) {
        let waited = began.elapsed();
        self.metrics.waits.record(waited, || self.group.explain_delay(waited).into());
    }

    /// The error of a request that has had no effect by its deadline. The text names what the request has waited for.
    pub(in crate::shard) fn too_late(&self) -> ExecError {
        ExecError::too_late(self.group.leader_id(), self.group.member_id(), self.shard_id())
    }
}
