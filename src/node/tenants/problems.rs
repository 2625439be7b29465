//! What this member has failed to do for its shards, and when it tries again.
//!
//! A problem affects one shard, so it does not stop the member. The log and the admin API report it until a later
//! attempt succeeds.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_common::errors::with_causes;
use quorate_raft::{GroupId, Throttle};
use tokio::time::Instant;

/// The pause before this member tries again what has failed. The usual causes, such as a port in use or a full disk,
/// last until an operator acts, so earlier attempts would not help.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The part of the work for a shard that has failed. A shard can have a problem in each.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Opening the shard or its tenant, or applying its record.
    Record,
    /// Loading or deleting its data.
    Job,
}

#[derive(Default)]
pub(super) struct Problems {
    messages: BTreeMap<(GroupId, Stage), String>,
    retry_at: Option<Instant>,
    /// Keeps a lasting problem from being logged at each retry.
    logged: Throttle<GroupId>,
}

impl Problems {
    /// Records the outcome of an attempt. A failure schedules a retry, and a success ends the problem.
    pub(super) fn note(&mut self, group: GroupId, stage: Stage, outcome: &anyhow::Result<()>) {
        let Err(error) = outcome else {
            self.clear(group, stage);
            return;
        };

        let message = with_causes(error);
        if self.logged.is_due(group) {
            tracing::error!(group, "{message}; retrying");
        }
        self.messages.insert((group, stage), message);
        self.retry_at.get_or_insert_with(|| Instant::now() + RETRY_PAUSE);
    }

    pub(super) fn clear(&mut self, group: GroupId, stage: Stage) {
        self.messages.remove(&(group, stage));
    }

    pub(super) fn has(&self, group: GroupId, stage: Stage) -> bool {
        self.messages.contains_key(&(group, stage))
    }

    /// Describes all current problems for operators.
    pub(super) fn messages(&self) -> Vec<String> {
        self.messages.values().cloned().collect()
    }

    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Call this at [`Self::retry_at()`]. An attempt that fails again schedules the next retry.
    pub(super) fn begin_retry(&mut self) {
        self.retry_at = None;
    }
}
