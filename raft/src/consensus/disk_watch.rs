//! Notices a disk that hangs: an operation of the log or of the flash file does not return. Such a disk reports no
//! error, and the member's connections stay alive.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::signal::Signal;

/// The pause between two calls of [`DiskWatch::look`].
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// After this many looks without progress, the disk hangs. Counting them instead of time excuses a pause of the
/// process.
const LOOKS: u32 = 10;
/// What a member whose disk hangs tells the others.
pub(crate) const HANGS: &str = "the disk of this member hangs";

/// Shared by the groups of a node, like the log.
#[derive(Default)]
pub(crate) struct DiskWatch {
    /// Looks in a row at which the same operation was pending.
    stalled: AtomicU32,
    is_log_stalled: AtomicBool,
    began_to_hang: Signal,
}

impl DiskWatch {
    /// Each argument says whether the same operation is pending as at the last call.
    pub(crate) fn look(&self, is_log_stalled: bool, is_file_stalled: bool) {
        #[cfg(madsim)]
        if mutants::on(Mutant::StalledStreamKept) {
            return;
        }
        self.is_log_stalled.store(is_log_stalled, SeqCst);
        if !is_log_stalled && !is_file_stalled {
            if let Some(hung) = self.hangs_for() {
                tracing::warn!(seconds = hung.as_secs(), "the disk responds again");
            }
            self.stalled.store(0, SeqCst);
        } else if self.stalled.fetch_add(1, SeqCst) + 1 == LOOKS {
            tracing::error!(
                "the disk hangs: an operation on the log or the flash file has not returned for {} seconds. This member \
                 accepts no entries until it does: check the disk and the kernel's log",
                (SAMPLE_INTERVAL * LOOKS).as_secs()
            );
            self.began_to_hang.notify();
        }
    }

    /// For how long the disk has hung, if it does.
    pub(crate) fn hangs_for(&self) -> Option<Duration> {
        Some(self.stalled.load(SeqCst)).filter(|looks| *looks >= LOOKS).map(|looks| SAMPLE_INTERVAL * looks)
    }

    pub(crate) fn hangs(&self) -> bool {
        self.hangs_for().is_some()
    }

    /// Whether the flash file hangs while the log works. Then entries are committed, but perhaps not applied.
    pub(crate) fn only_file_hangs(&self) -> bool {
        self.hangs() && !self.is_log_stalled.load(SeqCst)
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
