//! Lets a batch grow while the tasks of a busy runtime add to it. On an idle runtime, it costs two polls of the sockets.

use std::time::Duration;

use crate::runtime::Instant;

/// Maximum time of gathering, unless a single turn of the runtime takes longer.
const LONGEST: Duration = Duration::from_millis(1);
/// Gathering ends after this number of consecutive turns that add nothing to the batch.
const QUIET_TURNS: u32 = 2;

/// Waits while each turn of the runtime changes the size of a batch, for a millisecond at most.
pub async fn gather(size: impl Fn() -> u64) {
    since(Instant::now(), size).await;
}

/// Like [`gather`], for a batch that has begun earlier.
pub(crate) async fn since(began: Instant, size: impl Fn() -> u64) {
    let mut quiet = 0;
    while quiet < QUIET_TURNS && began.elapsed() < LONGEST {
        let before = size();
        // tokio resumes this task after it has polled the sockets.
        tokio::task::yield_now().await;
        quiet = if size() == before { quiet + 1 } else { 0 };
    }
}
