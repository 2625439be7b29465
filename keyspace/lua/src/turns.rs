//! Makes scripts that need much memory take turns, so that several of them together cannot exceed what one may take.
//!
//! A script only waits here, so no result depends on it. A script with a turn waits for no other script.

use std::cell::Cell;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// A script needs a turn to grow beyond this size. It has then used up the budget of an attempt that blocks other
/// clients.
pub const SMALL_BYTES: usize = 8 << 20;
/// Such an attempt has a lower budget than this. It must not wait for memory that it has not paid for yet.
pub const SHORT_BUDGET_NS: i64 = (SMALL_BYTES / 8) as i64;

struct Queue {
    /// The number of scripts that may have a turn at a time.
    most: u64,
    /// The numbers of turns that were requested, and that have ended.
    requested: u64,
    ended: u64,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue { most: u64::MAX, requested: 0, ended: 0 });
static TURN_ENDED: Condvar = Condvar::new();

thread_local! {
    static HAS_TURN: Cell<bool> = const { Cell::new(false) };
}

fn queue() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sets how many scripts of this process may take more than 8 MB at a time. One always may.
pub fn limit_large_scripts(most: u64) {
    queue().most = most.max(1);
}

/// Waits until this thread has a turn. Threads get theirs in order. Call it only while the thread runs a script, whose
/// end also ends the turn.
#[cold]
pub fn take() {
    if HAS_TURN.replace(true) {
        return;
    }

    let mut queue = queue();
    let earlier = queue.requested;
    queue.requested += 1;
    drop(TURN_ENDED.wait_while(queue, |queue| earlier >= queue.ended.saturating_add(queue.most)));
}

/// Ends the thread's turn, if it has one, when this is dropped.
pub struct EndOfTurn;

impl Drop for EndOfTurn {
    #[inline]
    fn drop(&mut self) {
        if HAS_TURN.replace(false) {
            queue().ended += 1;
            TURN_ENDED.notify_all();
        }
    }
}
