//! Shows other tasks whether some work is in progress, such as a repair that copies a state.
//!
//! The work holds a guard, so it also counts as ended when it fails or its future is dropped.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// One kind of work. Several runs of it may overlap.
#[derive(Default)]
pub(crate) struct Activity {
    runs: AtomicUsize,
}

impl Activity {
    /// Begins a run, which lasts until the guard is dropped.
    pub(crate) fn begin(&self) -> ActivityGuard<'_> {
        self.runs.fetch_add(1, SeqCst);
        ActivityGuard(self)
    }

    pub(crate) fn is_in_progress(&self) -> bool {
        self.runs.load(SeqCst) > 0
    }
}

/// One run of an [`Activity`].
#[must_use]
pub(crate) struct ActivityGuard<'a>(&'a Activity);

impl Drop for ActivityGuard<'_> {
    fn drop(&mut self) {
        self.0.runs.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_in_progress_until_its_last_run_ends() {
        let activity = Activity::default();
        let first = activity.begin();
        let second = activity.begin();

        drop(first);
        assert!(activity.is_in_progress());
        drop(second);
        assert!(!activity.is_in_progress());
    }
}
