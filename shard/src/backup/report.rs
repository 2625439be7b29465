//! Reports the outcome of each round of a job, so that none fails in silence: in the metrics, in `quorate status`, and
//! in the log.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::backups::BackupJob;
use quorate_raft::Throttle;

use super::stall::Progress;

/// Reports for one job.
pub(super) struct Reporter {
    job: BackupJob,
    /// What has failed; the cause follows it.
    subject: String,
    metrics: Arc<Metrics>,
    log_lines: Mutex<Throttle<String>>,
}

impl Reporter {
    pub(super) fn new(job: BackupJob, dir: &Path, metrics: &Arc<Metrics>) -> Self {
        let dir = dir.display();
        let subject = match job {
            BackupJob::Store => format!("cannot use {dir} for backups"),
            BackupJob::Key => format!("writes no backups and no changes to {dir}"),
            BackupJob::Listing => format!("cannot list {dir}, and takes no backup until it can"),
            BackupJob::Retention => format!("cannot delete what belongs to old backups in {dir}"),
            BackupJob::Archives => format!("cannot archive the changes in {dir}"),
            _ => "backup failed, retrying later".to_owned(),
        };
        Self { job, subject, metrics: metrics.clone(), log_lines: Mutex::default() }
    }

    pub(super) fn failed(&self, cause: impl Display) {
        let text = format!("{}: {cause}", self.subject);
        if self.log_lines.lock().is_due(text.clone()) {
            tracing::error!("{text}");
        }
        self.metrics.backups.set_failure(self.job, Some(text));
    }

    /// Withdraws the last failure: a round has succeeded, or the job has passed to another member.
    pub(super) fn clear(&self) {
        self.metrics.backups.set_failure(self.job, None);
    }

    /// Awaits some work, and reports a failure while it stalls.
    pub(super) async fn watch<T>(&self, progress: &Progress, work: impl Future<Output = T>) -> T {
        progress.watch(work, |stall| self.failed(stall), || self.clear()).await
    }

    /// Runs a round, and reports its stalls and its outcome. Returns `None` if it has failed.
    pub(super) async fn round<T, E: Display>(
        &self,
        progress: &Progress,
        work: impl Future<Output = Result<T, E>>,
    ) -> Option<T> {
        let outcome = self.watch(progress, work).await;
        match &outcome {
            Ok(_) => self.clear(),
            Err(error) => self.failed(error),
        }
        outcome.ok()
    }
}
