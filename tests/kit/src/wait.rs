//! Waits for conditions by polling.

use std::time::{Duration, Instant};

/// Timeout for any condition that a test waits for. It is generous on purpose: it only separates "never" from "slow
/// machine", and no test uses it to assert speed.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `check` until it returns `Some`. Panics with `what` on a timeout.
pub fn wait_until<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    match wait_for(TIMEOUT, &mut check) {
        Some(found) => found,
        None => panic!("gave up after {TIMEOUT:?} waiting until {what}"),
    }
}

/// Like [`wait_until`], but returns `None` after `timeout`.
pub fn wait_for<T>(timeout: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + timeout;
    loop {
        if let Some(found) = check() {
            return Some(found);
        }
        if Instant::now() >= end {
            return None;
        }
        std::thread::sleep(Duration::from_millis(15));
    }
}
