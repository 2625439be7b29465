//! Returns freed memory to the system.
//!
//! mimalloc does that only while a thread allocates, and only for the memory of that thread. After a large deletion,
//! nothing may ever allocate enough. So this task watches the unused memory, and makes each thread collect its own.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::metrics::{allocator, process};
use quorate_raft::ApplyThreads;
use tokio::runtime::Handle;

/// Time between two looks at the unused memory.
const INTERVAL: Duration = Duration::from_secs(1);
/// Growth of the unused memory that starts a purge: this many bytes, and at least this part of the used memory.
const LEAST_BYTES: i64 = 8 << 20;
const LEAST_PART: i64 = 32;
/// A purge is repeated, because a thread for blocking work gives up its memory only when it ends.
const ROUNDS: u32 = 3;
/// How long a task occupies a worker, so that the other workers wake up and take the other tasks.
const OCCUPY: Duration = Duration::from_millis(1);

/// The apply threads of this process's member, once that is up. They belong to its node, which opens after the purges
/// have begun.
static APPLY_THREADS: Mutex<Weak<ApplyThreads>> = Mutex::new(Weak::new());

/// Makes these threads take part in all later purges.
pub(in crate::node) fn include_in_purges(threads: &Arc<ApplyThreads>) {
    *APPLY_THREADS.lock() = Arc::downgrade(threads);
}

/// Runs for the rest of the process, on the runtime of the sessions.
pub(super) async fn run(consensus: quorate_raft::Spawner) {
    // The least unused memory since the last purge. That much is fragmentation, which no purge removes.
    let (mut least, mut rounds) = (i64::MIN / 2, 0);
    loop {
        let is_requested = tokio::time::timeout(INTERVAL, allocator::PURGE_REQUESTS.notified()).await.is_ok();
        let threshold = LEAST_BYTES.max(allocator::live_bytes().cast_signed() / LEAST_PART);
        let unused = unused_bytes();
        least = least.min(unused);
        if is_requested || unused - least > threshold {
            rounds = ROUNDS;
        }
        if rounds > 0 {
            rounds -= 1;
            purge(&consensus).await;
            least = unused_bytes();
        }
    }
}

/// Resident memory that is not in use. Negative if much of the allocated memory was never touched.
fn unused_bytes() -> i64 {
    process::anonymous_bytes().cast_signed() - allocator::live_bytes().cast_signed()
}

async fn purge(consensus: &quorate_raft::Spawner) {
    // Returning a gigabyte takes long. So the threads for which writes wait first only give up the allocator's empty
    // segments, and a thread for blocking work returns them. That leaves the gaps in the other segments.
    on_apply_threads(|| allocator::collect(false));
    let _ = consensus
        .spawn(async {
            allocator::collect(false);
            let _ = tokio::task::spawn_blocking(|| allocator::collect(true)).await;
            allocator::collect(true);
        })
        .await;
    on_apply_threads(|| allocator::collect(true));

    let workers = Handle::current().metrics().num_workers();
    if workers == 1 {
        // This is the main thread. A purge there would adopt the heap segments of all ended threads, and consensus
        // could no longer fill their gaps.
        return allocator::collect(false);
    }
    for _ in 0..workers {
        quorate_raft::spawn(async {
            allocator::collect(true);
            std::thread::sleep(OCCUPY);
        });
    }
}

/// Does not wait, because an apply thread may be in a long entry. The next round covers what it frees too late for this
/// one.
fn on_apply_threads(work: fn()) {
    let threads = APPLY_THREADS.lock().upgrade();
    if let Some(threads) = threads {
        threads.run_on_each(work);
    }
}
