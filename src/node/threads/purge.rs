//! Returns freed memory to the system.
//!
//! mimalloc does that only while a thread allocates, and only for the memory of that thread. After a large deletion,
//! nothing may ever allocate enough. So this task watches the unused memory, and makes each thread collect its own.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::allocator;
use quorate_common::metrics::process;
use quorate_raft::{ApplyThreads, Spawner};
use tokio::runtime::Handle;

/// Time between two looks at the unused memory.
const INTERVAL: Duration = Duration::from_secs(1);
/// A purge starts when the unused memory has grown by more than this, and by more than the used memory divided by
/// [`GROWTH_DIVISOR`].
const LEAST_GROWTH_BYTES: i64 = 8 << 20;
const GROWTH_DIVISOR: i64 = 32;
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
pub(super) async fn run(consensus: Spawner) {
    // The least unused memory since the last purge. That much is fragmentation, which no purge removes. The first value
    // is so low that the first look starts a purge.
    let mut least_unused = i64::MIN / 2;
    let mut rounds_left = 0;

    loop {
        let is_requested = tokio::time::timeout(INTERVAL, allocator::PURGE_REQUESTS.notified()).await.is_ok();

        let tolerated_growth = LEAST_GROWTH_BYTES.max(allocator::live_bytes().cast_signed() / GROWTH_DIVISOR);
        let unused = unused_bytes();
        least_unused = least_unused.min(unused);
        if is_requested || unused - least_unused > tolerated_growth {
            rounds_left = ROUNDS;
        }

        if rounds_left > 0 {
            rounds_left -= 1;
            purge(&consensus).await;
            least_unused = unused_bytes();
        }
    }
}

/// Resident memory that is not in use. Negative if much of the allocated memory was never touched.
fn unused_bytes() -> i64 {
    process::anonymous_bytes().cast_signed() - allocator::live_bytes().cast_signed()
}

/// Makes each thread of the process collect its memory.
async fn purge(consensus: &Spawner) {
    // Returning a gigabyte takes long. So the threads for which writes wait first only give up the allocator's empty
    // segments, and a thread for blocking work returns them. That leaves the gaps in the other segments.
    on_apply_threads(take_back_freed_blocks);
    let _ = consensus
        .spawn(async {
            take_back_freed_blocks();
            let _ = tokio::task::spawn_blocking(return_unused_pages).await;
            return_unused_pages();
        })
        .await;
    on_apply_threads(return_unused_pages);
    purge_io_threads();
}

fn purge_io_threads() {
    let workers = Handle::current().metrics().num_workers();
    if workers == 1 {
        // This is the main thread. A purge there would adopt the heap segments of all ended threads, and consensus
        // could no longer fill their gaps.
        take_back_freed_blocks();
        return;
    }

    // A task cannot choose its worker, so there is one task for each.
    for _ in 0..workers {
        quorate_raft::spawn(async {
            return_unused_pages();
            std::thread::sleep(OCCUPY);
        });
    }
}

/// Makes this thread take back its blocks that other threads have freed. This is quick.
fn take_back_freed_blocks() {
    allocator::collect(false);
}

/// Like [`take_back_freed_blocks`], and returns to the system the unused pages of this thread and those of no thread.
fn return_unused_pages() {
    allocator::collect(true);
}

/// Does not wait, because an apply thread may be in a long entry. The next round covers what it frees too late for this
/// one.
fn on_apply_threads(work: fn()) {
    let threads = APPLY_THREADS.lock().upgrade();
    if let Some(threads) = threads {
        threads.run_on_each(work);
    }
}
