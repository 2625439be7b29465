//! The work that calls leave for three background tasks of the shard. Each task waits in one function here:
//!
//! | function | the task then |
//! |---|---|
//! | [`Calls::to_acknowledge`] | lets the group drop the outcomes that this member has seen (`outcomes.rs`) |
//! | [`Calls::to_cancel`] | cancels calls that have timed out or lost their clients (`proposals.rs`) |
//! | [`Calls::undelivered`] | puts back the elements that were popped for lost clients (`tenant/pops.rs`) |

use std::time::Duration;

use bytes::Bytes;

use super::{Calls, CallsState};

/// A member acknowledges outcomes at once when their replies have this size, because the group keeps only a limited
/// amount.
const URGENT_BYTES: usize = 1 << 20;

/// A call that has run after its client disconnected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UndeliveredReply {
    /// The reply, which contains the popped elements.
    pub reply: Bytes,
    /// The encoded call, which shows where they came from.
    pub call: Bytes,
}

impl CallsState {
    /// Queues the cancellation of a call that has no client.
    pub(super) fn cancel(&mut self, number: u64) {
        self.cancelling.insert(number);
        self.to_cancel.push(number);
    }
}

impl Calls {
    /// Wakes the tasks that clean up after a call without a client.
    pub(super) fn notify_executor(&self) {
        self.on_cancel.notify_one();
        self.on_undelivered.notify_one();
    }

    /// Waits for outcomes that have to be acknowledged, and returns the revision up to which this member has seen all
    /// outcomes. Only one task may call this.
    pub async fn to_acknowledge(&self, delay: Duration) -> u64 {
        self.until_outcomes(1).await;

        // An acknowledgement costs an entry, so further outcomes may join it during `delay`, unless it is urgent.
        let _ = tokio::time::timeout(delay, self.until_outcomes(URGENT_BYTES)).await;

        let mut state = self.state.lock();
        state.is_held = false;
        state.unacknowledged = 0;
        state.seen
    }

    /// Waits until the unacknowledged outcomes have this size, or the group holds elements for which a client waits.
    async fn until_outcomes(&self, bytes: usize) {
        let is_due = |state: &CallsState| state.is_held || state.unacknowledged >= bytes;
        while !is_due(&self.state.lock()) {
            self.on_outcome.notified().await;
        }
    }

    /// Waits for calls that have to be cancelled, and returns their numbers. Only one task may call this.
    pub async fn to_cancel(&self) -> Vec<u64> {
        loop {
            let numbers = std::mem::take(&mut self.state.lock().to_cancel);
            if !numbers.is_empty() {
                return numbers;
            }
            self.on_cancel.notified().await;
        }
    }

    /// Queues calls for the next [`Calls::to_cancel`], for example because their cancellation has failed. It wakes no
    /// task, because the task that cancels calls is usually the caller. Any other caller must wake that task.
    pub fn cancel_later(&self, numbers: Vec<u64>) {
        self.state.lock().to_cancel.extend(numbers);
    }

    /// Waits for calls whose clients have disconnected, and returns them in the order in which they ran. Only one task
    /// may call this. Its next call shows that it has put their elements back.
    pub async fn undelivered(&self) -> Vec<UndeliveredReply> {
        loop {
            let undelivered = self.take_undelivered();
            if !undelivered.is_empty() {
                return undelivered;
            }

            self.on_finish.notify();
            self.on_undelivered.notified().await;
        }
    }

    /// Takes the undelivered replies. They count as unfinished until the next call.
    fn take_undelivered(&self) -> Vec<UndeliveredReply> {
        let mut state = self.state.lock();
        let undelivered = std::mem::take(&mut state.undelivered);
        state.gives_back = !undelivered.is_empty();
        undelivered
    }

    /// Whether no call of a disconnected client can still pop an element, and all popped elements are put back.
    pub fn are_finished(&self) -> bool {
        let state = self.state.lock();
        state.cancelling.is_empty() && !state.gives_back && state.undelivered.is_empty()
    }

    /// Waits until [`Calls::are_finished`].
    pub async fn finished(&self) {
        self.on_finish.until(|| self.are_finished()).await;
    }
}
