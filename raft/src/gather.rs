//! Lets a batch grow while the tasks of a busy runtime add to it. On an idle runtime, it costs two polls of the
//! sockets.

use std::time::Duration;

use crate::runtime::Instant;

/// Maximum time of gathering, unless a single turn of the runtime takes longer.
const LONGEST: Duration = Duration::from_millis(1);
/// Gathering ends after this number of consecutive turns that add nothing to the batch.
const QUIET_TURNS: u32 = 2;

/// Waits for one turn of the runtime, and then while the turns change the size of a batch, for a millisecond at most.
pub async fn gather(size: impl Fn() -> u64) {
    take_turns(Instant::now(), size).await;
}

/// Like [`gather`], for a batch that has begun earlier. If its time is over, it waits for no turn.
pub(crate) async fn since(began: Instant, size: impl Fn() -> u64) {
    if began.elapsed() < LONGEST {
        take_turns(began, size).await;
    }
}

/// The first turn does not depend on the clock. So the tasks that are ready join the batch, even if the thread was
/// preempted.
async fn take_turns(began: Instant, size: impl Fn() -> u64) {
    let mut quiet = 0;
    loop {
        let before = size();
        // tokio resumes this task after it has polled the sockets.
        tokio::task::yield_now().await;
        quiet = if size() == before { quiet + 1 } else { 0 };

        if quiet >= QUIET_TURNS || began.elapsed() >= LONGEST {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_ready_task_joins_a_batch_whose_thread_was_preempted() {
        let before_the_preemption = Instant::now() - LONGEST;
        let size = Cell::new(0);

        let first = async {
            take_turns(before_the_preemption, || size.get()).await;
            size.get()
        };
        let second = async { size.set(1) };

        let (gathered, ()) = futures_util::future::join(first, second).await;
        assert_eq!(gathered, 1);
    }
}
