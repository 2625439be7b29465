//! Waits until the link has the changes that its source has made so far. The cut-over and the comparison need that.
//!
//! A link that acts as a replica has offsets, which show it. A link that scans has none, so it gets a [`ScanRequest`].

use std::time::Duration;

use quorate_keyspace::Link;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Links;
use crate::connection::StreamPosition;
use crate::description::Description;
use crate::error::{Error, Result};

/// A request to the task of a link that scans.
pub(crate) struct ScanRequest {
    pub(crate) goal: ScanGoal,
    pub(crate) answer: oneshot::Sender<ScanOutcome>,
}

/// What a [`ScanRequest`] asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanGoal {
    /// Copy all changes so far.
    CatchUp,
    /// Catch up, and then compare all keys until none differs.
    CompareAll,
}

/// The answer to a [`ScanRequest`].
pub(crate) enum ScanOutcome {
    /// The goal is reached. A comparison has copied this many keys again.
    Done { repaired_keys: u64 },
    /// The comparison cannot end, because the source keeps changing.
    SourceHasWriters,
}

impl Links {
    /// Waits until a link that scans has reached a goal. Returns the number of keys that it has repaired.
    pub(crate) async fn request_scan(&self, goal: ScanGoal) -> Result<u64> {
        let lost = || Error::Temporary("the link has no connection to its source: see 'quorate follow status'".into());
        let requests = self.follow_status.lock().scan_requests.clone().ok_or_else(lost)?;
        let (answer, outcome) = oneshot::channel();
        requests.send(ScanRequest { goal, answer }).await.map_err(|_| lost())?;

        match outcome.await.map_err(|_| lost())? {
            ScanOutcome::Done { repaired_keys } => Ok(repaired_keys),
            ScanOutcome::SourceHasWriters => Err(Error::Fatal("the source still has writers: stop them".into())),
        }
    }

    /// Waits until the link has applied the stream of each shard up to its position, which the source has reached.
    pub(crate) async fn catch_up_to(&self, positions: &[StreamPosition], limit: Duration) -> Result<()> {
        let late =
            |_| Error::Temporary(format!("the link has not caught up with the source within {} s", limit.as_secs()));
        if self.link().is_some_and(|link| Description::of(&link).scans()) {
            return timeout(limit, self.request_scan(ScanGoal::CatchUp)).await.map_err(late)?.map(drop);
        }

        let has_caught_up = || self.link().is_some_and(|link| has_reached(&link, positions));
        timeout(limit, self.primary.engine().progress().until(has_caught_up)).await.map_err(late)
    }
}

/// Returns whether a link has applied exactly these streams, each at least up to its position.
fn has_reached(link: &Link, targets: &[StreamPosition]) -> bool {
    if link.is_loading || link.positions.len() != targets.len() {
        return false;
    }

    let shards = Description::of(link).shards;
    targets.iter().enumerate().all(|(nth, target)| {
        let is_same_stream = shards.get(nth).is_some_and(|shard| shard.history == target.history);
        is_same_stream && link.positions[nth].offset >= target.offset
    })
}
