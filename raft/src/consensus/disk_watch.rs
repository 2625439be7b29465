//! Notices a disk that hangs: the log has work, but completes none of it. Such a disk reports no error, and the member's
//! connections stay alive.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::signal::Signal;

/// The pause between two calls of [`DiskWatch::look`].
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(500);
/// After this many looks without progress, the disk hangs. Counting them instead of time excuses a pause of the process.
const LOOKS: u32 = 10;
/// What a member whose disk hangs tells the others.
pub(crate) const HANGS: &str = "the disk of this member hangs";

/// Shared by the groups of a node, like the log.
#[derive(Default)]
pub(crate) struct DiskWatch {
    /// Looks in a row at which the log waited for the same batch.
    stalled: AtomicU32,
    began_to_hang: Signal,
}

impl DiskWatch {
    /// `is_stalled`: the log waits for the same batch as at the last call.
    pub(crate) fn look(&self, is_stalled: bool) {
        #[cfg(madsim)]
        if mutants::on(Mutant::StalledStreamKept) {
            return;
        }
        if !is_stalled {
            if let Some(hung) = self.hangs_for() {
                tracing::warn!(seconds = hung.as_secs(), "the disk responds again");
            }
            self.stalled.store(0, SeqCst);
        } else if self.stalled.fetch_add(1, SeqCst) + 1 == LOOKS {
            tracing::error!(
                "the disk hangs: a write or sync of the log has not returned for {} seconds. This member accepts no entries \
                 until it does: check the disk and the kernel's log",
                (LOOK_EVERY * LOOKS).as_secs()
            );
            self.began_to_hang.notify();
        }
    }

    /// For how long the log has waited, if the disk hangs.
    pub(crate) fn hangs_for(&self) -> Option<Duration> {
        Some(self.stalled.load(SeqCst)).filter(|looks| *looks >= LOOKS).map(|looks| LOOK_EVERY * looks)
    }

    pub(crate) fn hangs(&self) -> bool {
        self.hangs_for().is_some()
    }

    /// Resolves when the disk hangs, and still does after `grace`.
    pub(crate) async fn until_it_hangs(&self, grace: Duration) {
        loop {
            self.began_to_hang.until(|| self.hangs()).await;
            tokio::time::sleep(grace).await;
            if self.hangs() {
                return;
            }
        }
    }
}
