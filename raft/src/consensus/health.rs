//! Records whether a group can continue on this member.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::codec::comparison::Standing;
use crate::consensus::lease::Lease;
use crate::consensus::marker::{KEPT_IN, Marker, REPAIRING};
use crate::counters::Counters;
use crate::events::Event;
use crate::integrity::{Integrity, KEPT_AS_EVIDENCE};
use crate::runtime::{self, Instant};
use crate::types::GroupId;

/// If the data differs again within this time, a bug or faulty memory is likely, and another repair would only hide
/// that.
const RELAPSE_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// Where a difference in a replica's data may have arisen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suspect {
    ThisMember,
    /// The state is an unconfirmed copy, so it may have been wrong when it arrived.
    Source,
}

impl From<Standing> for Suspect {
    fn from(standing: Standing) -> Self {
        match standing {
            Standing::Independent => Self::ThisMember,
            Standing::Copy { .. } => Self::Source,
        }
    }
}

/// Collects all failures that stop a group on this member.
pub(crate) struct Health {
    group: GroupId,
    lease: Arc<Lease>,
    counters: Arc<Counters>,
    /// Keeps a member with damaged data from loading it again.
    damaged: Marker,
    /// `None` if the state machine cannot be repaired.
    integrity: Option<Arc<Integrity>>,
    /// For each suspect: when the data last differed, and the number of repairs before that.
    last_differences: Mutex<BTreeMap<Suspect, (Instant, u64)>>,
    stopping: AtomicBool,
    failure: Mutex<Option<String>>,
    failed: Notify,
}

impl Health {
    pub(crate) fn new(group: GroupId, lease: Arc<Lease>, counters: Arc<Counters>, damaged: Marker) -> Self {
        let stopping = AtomicBool::new(false);
        let failure = Mutex::new(None);
        let failed = Notify::new();
        Self {
            group,
            lease,
            counters,
            damaged,
            integrity: None,
            last_differences: Mutex::default(),
            stopping,
            failure,
            failed,
        }
    }

    /// Reports damage there, instead of stopping the member.
    pub(crate) fn repairing(self, integrity: Option<Arc<Integrity>>) -> Self {
        Self { integrity, ..self }
    }

    /// An orderly stop begins. Failures from here on are its consequence and not reported.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, SeqCst);
        self.lease.end();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(SeqCst)
    }

    /// Returns why the group has failed, if it has.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Waits until the group fails, and returns the reason.
    pub(crate) async fn failed(&self) -> String {
        loop {
            let failed = self.failed.notified();
            tokio::pin!(failed);
            failed.as_mut().enable();
            if let Some(reason) = self.failure() {
                return reason;
            }
            failed.await;
        }
    }

    /// Reports that the group can't continue on this member.
    pub(crate) fn fail(&self, reason: String) {
        self.lease.end();
        {
            let mut failure = self.failure.lock();
            if failure.is_some() || self.is_stopping() {
                return;
            }
            *failure = Some(reason.clone());
        }
        tracing::error!(group = self.group, %reason, "the group has failed on this member and was stopped");
        self.counters.emit(Event::Failed(reason));
        self.failed.notify_waiters();
    }

    /// Reports that a part of the state cannot be read.
    pub(crate) fn report_unreadable(&self, reason: String) {
        match &self.integrity {
            Some(integrity) => integrity.report(&reason),
            None => self.fail(reason),
        }
    }

    /// Reports that this member's data differs from what the log says. No checksum shows that, so a marker keeps a
    /// restart from trusting the checkpoint.
    pub(crate) async fn report_damage(&self, reason: String, suspect: Suspect) {
        let reason = match &self.integrity {
            None => reason,
            // Another report would replace the marker, which may say that the state is kept.
            Some(integrity) if integrity.needs_repair() => return,
            Some(integrity) if self.note_difference(integrity, suspect) => {
                format!("{reason}. It has differed before within a day, so {KEPT_AS_EVIDENCE}")
            }
            Some(integrity) => {
                // The marker comes first, because the end of the repair removes it.
                self.mark_damaged(format!("{REPAIRING}{reason}")).await;
                return integrity.report_difference(&reason);
            }
        };

        let reason = format!("the data of this member is damaged: {reason}");
        self.mark_damaged(reason.clone()).await;
        self.counters.damaged.store(true, Relaxed);
        self.fail(reason);
    }

    /// Returns whether a recent difference with the same suspect was repaired already. Several comparisons may report
    /// the same one.
    ///
    /// A wrong copy does not speak against this member. A second one does, because an outvoted replica copies from a
    /// right one.
    fn note_difference(&self, integrity: &Integrity, suspect: Suspect) -> bool {
        let repairs = integrity.status().repairs;
        let mut last = self.last_differences.lock();
        let is_relapse =
            last.get(&suspect).is_some_and(|(at, before)| at.elapsed() < RELAPSE_WITHIN && repairs > *before);
        if !is_relapse {
            last.insert(suspect, (Instant::now(), repairs));
        }
        is_relapse
    }

    /// Records that the state which this replica has given up is in a file, so that a restart does not keep it again.
    pub(crate) async fn note_kept(&self, path: &Path) {
        let Some(integrity) = &self.integrity else { return };
        self.mark_damaged(format!("{REPAIRING}{}{KEPT_IN}{}", integrity.status().reason, path.display())).await;
    }

    async fn mark_damaged(&self, text: String) {
        let marker = self.damaged.clone();
        let written = runtime::blocking(move || marker.write(&text)).await;
        if let Err(error) = written.and_then(|written| written) {
            tracing::error!(group = self.group, %error, "cannot record on disk that this member's data is damaged");
        }
    }

    /// Call this once the state of a repair is durable. Blocks.
    pub(crate) fn remove_marker(&self) {
        if self.damaged.read().is_some_and(|text| text.starts_with(REPAIRING))
            && let Err(error) = self.damaged.remove()
        {
            tracing::warn!(group = self.group, %error, "cannot record the end of a repair: the next start repeats it");
        }
    }
}
