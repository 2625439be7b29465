//! The state of a link, for operators. It combines the replicated state with the leader's [`FollowStatus`].

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use quorate_keyspace::Link;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::Links;
use super::catch_up::ScanRequest;
use crate::description::Description;
use crate::refusal::REFUSES;
use crate::spool::SpoolProgress;

const SCAN_WARNING: &str =
    "the link copies key by key, so the tenant has no consistent view of its source until 'quorate follow promote'";

/// The state of a link, for operators.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LinkView {
    /// `importing`, `connecting`, `loading`, `rescanning`, `following` or `stopped`.
    pub state: String,
    /// The nodes that it replicates, or else those that the operator has given.
    pub sources: Vec<String>,
    /// Why it has stopped, or cannot connect.
    pub error: Option<String>,
    /// Whether the group has a complete copy, perhaps an old one.
    pub has_copy: bool,
    /// The keys that were loaded, and that clients do not see yet.
    pub loaded_keys: u64,
    /// The keys that the last load has left out.
    pub skipped_keys: u64,
    /// The replication offset that was applied, for each shard.
    pub offsets: Vec<u64>,
    /// Bytes that were received and not applied.
    pub lag_bytes: u64,
    /// Milliseconds since the link has applied something. An idle Redis sends a PING every 10 s.
    pub age_ms: u64,
    /// Advice about the source's settings.
    pub warnings: Vec<String>,
    /// Only for a link that scans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scan: Option<ScanView>,
}

/// The progress of a link that scans.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ScanView {
    /// Whether a scan runs.
    pub is_scanning: bool,
    /// The keys of the source that the present or last scan has read.
    pub scanned_keys: u64,
    /// The changed keys that wait for their copy.
    pub pending_keys: u64,
}

impl LinkView {
    /// Whether the source does not let the link replicate it. The link keeps trying.
    pub fn is_refused(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.contains(REFUSES))
    }
}

/// The state of the leader's connections to the source. The task of [`crate::follow`] keeps it current.
#[derive(Default)]
pub(crate) struct FollowStatus {
    /// The spool of each shard, while the link acts as a replica.
    pub(crate) spools: Vec<Arc<SpoolProgress>>,
    /// Why the last attempt has failed, until another one has connected.
    pub(crate) error: Option<String>,
    /// Present while a link that scans is connected.
    pub(crate) scan: Option<ScanView>,
    /// Reaches the task of a link that scans.
    pub(crate) scan_requests: Option<mpsc::Sender<ScanRequest>>,
}

impl FollowStatus {
    fn is_connected(&self) -> bool {
        !self.spools.is_empty() || self.scan.is_some()
    }

    /// Records that an attempt to follow has ended. Returns whether it had connected.
    pub(crate) fn disconnect(&mut self) -> bool {
        let was_connected = self.is_connected();
        self.spools.clear();
        self.scan = None;
        was_connected
    }
}

impl Links {
    /// A warning for the status of a member, if clients cannot write because of the link or the site.
    pub fn warning(&self) -> Option<String> {
        if self.sites().is_some_and(|sites| sites.is_removed() || sites.is_paused()) {
            return Some(
                "the tenant rejects writes, because its site is leaving, or was removed or rolled back: see 'quorate site status'"
                    .into(),
            );
        }

        let link = self.link().filter(|link| link.follows)?;
        let stopped = if link.error.is_empty() { "" } else { ", and its link has stopped" };
        Some(format!(
            "the tenant rejects writes, because it follows another server{stopped}: see 'quorate follow status'"
        ))
    }

    /// The link's state, if there is one.
    pub fn view(&self) -> Option<LinkView> {
        let link = self.active_link()?;
        let description = Description::of(&link);
        let status = self.follow_status.lock();

        let scan = description.scans().then(|| status.scan.unwrap_or_default());
        let nodes: Vec<_> = description.shards.iter().filter_map(|shard| shard.nodes.first().cloned()).collect();
        // The positions are offsets of the source only while the link applies its streams.
        let has_offsets = !link.is_loading && scan.is_none();
        let offsets = if has_offsets { link.positions.iter().map(|at| at.offset).collect() } else { Vec::new() };

        Some(LinkView {
            state: state_name(&link, &status).to_owned(),
            sources: if nodes.is_empty() { description.sources } else { nodes },
            error: if link.error.is_empty() { status.error.clone() } else { Some(link.error) },
            has_copy: link.has_loaded,
            loaded_keys: self.router.totals().staged_keys(),
            skipped_keys: description.skipped_keys,
            offsets,
            lag_bytes: status.spools.iter().map(|spool| spool.waiting_bytes.load(Relaxed)).sum(),
            age_ms: self.primary.engine().now_ms().saturating_sub(link.changed_ms),
            warnings: scan
                .map(|_| SCAN_WARNING.to_owned())
                .into_iter()
                .chain(description.event_rules.warning())
                .collect(),
            scan,
        })
    }
}

/// Returns [`LinkView::state`].
fn state_name(link: &Link, status: &FollowStatus) -> &'static str {
    if !link.error.is_empty() {
        "stopped"
    } else if !link.follows {
        "importing"
    } else if !status.is_connected() {
        "connecting"
    } else if link.is_loading {
        "loading"
    } else if status.scan.is_some_and(|scan| scan.is_scanning) {
        "rescanning"
    } else {
        "following"
    }
}
