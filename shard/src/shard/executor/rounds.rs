//! Paces a task that checks a shard regularly, so that an idle shard wakes nothing.

use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, select_all};
use tokio::time::{sleep, timeout};

use super::Executor;

/// The rounds of one task. After a round that has left no work, the next one waits for an *event*: the shard applies an
/// entry, or its leader, its members or their health change, a member connects, or the time goes back.
///
/// Invariant: an event during a round causes another round.
pub struct Rounds<'a> {
    executor: &'a Executor,
    period: Duration,
    event: BoxFuture<'a, ()>,
}

impl<'a> Rounds<'a> {
    /// Rounds with at least `period` between them. Call this before the first one.
    pub fn new(executor: &'a Executor, period: Duration) -> Self {
        Self { executor, period, event: next_event(executor) }
    }

    /// Waits for the next round. `has_work`: it is needed even without an event.
    pub async fn next(&mut self, has_work: bool) {
        self.next_within(has_work.then_some(Duration::ZERO)).await;
    }

    /// Waits for the next round. Without an event, it is needed after `limit`.
    pub async fn next_within(&mut self, limit: Option<Duration>) {
        sleep(self.period).await;
        match limit.map(|limit| limit.saturating_sub(self.period)) {
            // The meta group never sleeps, and does not signal changes of health or connections.
            _ if !self.executor.group.is_dependent() => {}
            Some(Duration::ZERO) => {}
            Some(rest) => _ = timeout(rest, &mut self.event).await,
            None => (&mut self.event).await,
        }
        self.event = next_event(self.executor);
    }
}

fn next_event(executor: &Executor) -> BoxFuture<'_, ()> {
    let signals = [executor.engine.progress(), executor.group.leadership(), executor.engine.clock().changed()];
    select_all(signals.map(|signal| signal.next().boxed())).map(drop).boxed()
}
