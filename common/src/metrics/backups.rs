//! Counters of this member's periodic backups.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use super::histogram::{Counter, Gauge};
use super::process::format_size;
use super::text::Page;

/// An archive of changes is nearly full from this percentage of its limit on.
const NEARLY_FULL_PERCENT: u64 = 80;

/// The start of each warning about a failed job or an unreadable backup, by which `quorate status` finds those of all
/// members.
pub const BACKUP_WARNING: &str = "automatic backups: ";

/// A part of the automatic backups that runs in rounds, each of which can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum BackupJob {
    /// Finds out whose turn it is in a store.
    Store,
    /// Reads the key, without which a member with `backup-key-file` writes nothing.
    Key,
    /// Lists the backups.
    Listing,
    /// Writes a backup.
    Backup,
    /// Deletes old backups.
    Retention,
    /// Copies the change logs.
    Archives,
}

/// The disk space of a tenant's archive of changes.
#[derive(Clone, Debug)]
pub struct ArchiveSize {
    /// The tenant's name.
    pub tenant: String,
    /// The size of its files.
    pub bytes: u64,
    /// The size above which it drops its oldest changes.
    pub limit: u64,
}

impl ArchiveSize {
    /// A warning for operators, if it is nearly full.
    pub fn warning(&self) -> Option<String> {
        (self.bytes / NEARLY_FULL_PERCENT >= self.limit / 100).then(|| {
            format!(
                "the archive of {} takes {} of {}, and drops its oldest changes at that limit: raise archive-bytes or the \
                 tenant's --change-log-bytes, or keep backups for a shorter time",
                self.tenant,
                format_size(self.bytes),
                format_size(self.limit)
            )
        })
    }
}

/// Results of the backups.
#[derive(Debug)]
pub struct Backups {
    /// Backups that were written and test-loaded.
    pub made: Counter,
    /// Failed rounds of any [`BackupJob`].
    pub failures: Counter,
    /// Time of the last successful backup in seconds since 1970; 0 if there was none.
    pub last_s: Gauge,
    /// Its size in bytes.
    pub last_bytes: Gauge,
    /// Its duration in milliseconds.
    pub last_took_ms: Gauge,
    /// The gaps in the archives of changes: the tenant, and a description.
    gaps: Mutex<Vec<(String, String)>>,
    archives: Mutex<Vec<ArchiveSize>>,
    /// When the schedule started, in seconds since 1970.
    since_s: Gauge,
    interval_s: Gauge,
    /// Why the last round of each job has failed.
    failing: Mutex<BTreeMap<BackupJob, String>>,
    /// Describes the stored backups that cannot be read.
    unreadable: Mutex<Option<String>>,
    requested: AtomicBool,
    running: AtomicBool,
}

impl Backups {
    pub(super) fn new() -> Self {
        Self {
            made: Counter::new(),
            failures: Counter::new(),
            last_s: Gauge::new(),
            last_bytes: Gauge::new(),
            last_took_ms: Gauge::new(),
            gaps: Mutex::default(),
            archives: Mutex::default(),
            since_s: Gauge::new(),
            interval_s: Gauge::new(),
            failing: Mutex::default(),
            unreadable: Mutex::default(),
            requested: AtomicBool::new(false),
            running: AtomicBool::new(false),
        }
    }

    /// Asks for a backup before the next one is due.
    pub fn request(&self) {
        self.requested.store(true, Relaxed);
    }

    /// Whether a backup was asked for since the last one began.
    pub fn is_requested(&self) -> bool {
        self.requested.load(Relaxed)
    }

    /// Records the start of a backup.
    pub fn begun(&self) {
        self.requested.store(false, Relaxed);
        self.running.store(true, Relaxed);
    }

    /// Records a successful backup.
    pub fn done(&self, at_s: u64, bytes: u64, took: Duration) {
        self.made.inc();
        self.last_s.set(at_s);
        self.last_bytes.set(bytes);
        self.last_took_ms.set(took.as_millis() as u64);
        self.set_failure(BackupJob::Backup, None);
        self.ended();
    }

    /// Records that no backup is in progress any more.
    pub fn ended(&self) {
        self.running.store(false, Relaxed);
    }

    /// Records the newest backup, which an earlier process or another member may have taken.
    pub fn found(&self, at_s: u64, bytes: u64) {
        if at_s > self.last_s.get() {
            self.last_s.set(at_s);
            self.last_bytes.set(bytes);
            self.set_failure(BackupJob::Backup, None);
        }
    }

    /// Records when the schedule started, and its interval.
    pub fn set_schedule(&self, since_s: u64, interval: Duration) {
        self.since_s.set(since_s);
        self.interval_s.set(interval.as_secs());
    }

    /// Counts a failed round of a job and records why, or records that the job works.
    pub fn set_failure(&self, job: BackupJob, why: Option<String>) {
        self.failures.add(u64::from(why.is_some()));
        match why {
            Some(why) => self.failing.lock().insert(job, why),
            None => self.failing.lock().remove(&job),
        };
    }

    /// Records which of the stored backups cannot be read, or that all can.
    pub fn set_unreadable(&self, description: Option<String>) {
        *self.unreadable.lock() = description;
    }

    /// Records why the store cannot be used, or that it works.
    pub fn set_outage(&self, why: Option<String>) {
        self.set_failure(BackupJob::Store, why);
    }

    /// Records a failed backup.
    pub fn failed(&self) {
        self.set_failure(BackupJob::Backup, Some("the last backup has failed".to_owned()));
        self.ended();
    }

    /// Whether a backup is in progress.
    pub fn running(&self) -> bool {
        self.running.load(Relaxed)
    }

    /// Whether the last backup failed, or none can begin because the key or the listing fails.
    pub fn last_failed(&self) -> bool {
        self.failing.lock().keys().any(|job| matches!(job, BackupJob::Key | BackupJob::Listing | BackupJob::Backup))
    }

    /// Records the gaps in the archives of changes, each with its tenant.
    pub fn set_gaps(&self, gaps: Vec<(String, String)>) {
        *self.gaps.lock() = gaps;
    }

    /// Records the sizes of all archives.
    pub fn set_archives(&self, archives: Vec<ArchiveSize>) {
        *self.archives.lock() = archives;
    }

    /// A warning for each gap and each nearly full archive of one tenant, or of all, and for each job that fails.
    pub fn warnings(&self, tenant: Option<&str>) -> Vec<String> {
        let is_meant = |name: &str| tenant.is_none_or(|tenant| tenant == name);
        let (gaps, archives) = (self.gaps.lock(), self.archives.lock());
        let gaps = gaps.iter().filter(|(name, _)| is_meant(name));
        gaps.map(|(name, gap)| format!("the archive of {name} has a gap, so a recovery cannot reach that time: {gap}"))
            .chain(archives.iter().filter(|archive| is_meant(&archive.tenant)).filter_map(ArchiveSize::warning))
            .chain(self.problems(tenant).iter().map(|problem| format!("{BACKUP_WARNING}{problem}")))
            .collect()
    }

    /// A tenant learns only of an outage of the store, because the other texts can name other tenants.
    fn problems(&self, tenant: Option<&str>) -> Vec<String> {
        let failing = self.failing.lock();
        match tenant {
            Some(_) => failing.get(&BackupJob::Store).cloned().into_iter().collect(),
            None => failing.values().cloned().chain(self.unreadable.lock().clone()).collect(),
        }
    }

    pub(super) fn write(&self, page: &mut Page) {
        let gauge = |value: &Gauge| value.get() as f64;
        page.counter("quorate_backups_total", "Completed and verified automatic backups.", self.made.get());
        let help = "Failed or stalled rounds of automatic backups, their retention and their archives.";
        page.counter("quorate_backup_failures_total", help, self.failures.get());
        page.gauge("quorate_backup_running", "1 if an automatic backup is running.", f64::from(self.running()));
        page.gauge("quorate_backup_last_time_seconds", "Unix time of the last successful backup.", gauge(&self.last_s));
        page.gauge("quorate_backup_last_bytes", "Size of the last successful backup.", gauge(&self.last_bytes));
        let from = if self.last_s.get() > 0 { &self.last_s } else { &self.since_s };
        let help = "Unix time at which the newest backup is one backup-interval old; 0 without automatic backups.";
        page.gauge("quorate_backup_due_time_seconds", help, gauge(from) + gauge(&self.interval_s));
        let gaps = self.gaps.lock().len() as f64;
        page.gauge("quorate_archive_gaps", "Gaps in the changes that continue the automatic backups.", gaps);

        let archives = self.archives.lock();
        let rows = |size: fn(&ArchiveSize) -> u64| {
            archives.iter().map(move |archive| (vec![("tenant", archive.tenant.clone())], size(archive) as f64))
        };
        page.gauges("quorate_archive_bytes", "Size of a tenant's archive of changes.", rows(|archive| archive.bytes));
        let help = "The size above which that archive drops its oldest changes.";
        page.gauges("quorate_archive_limit_bytes", help, rows(|archive| archive.limit));
    }
}
