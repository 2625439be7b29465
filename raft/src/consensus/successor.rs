//! Protects a leader's lease from late requests of an earlier transfer.
//!
//! A leader that transfers its leadership announces its successor to all voters. The successor then asks for their
//! votes although the leader was active a moment ago, and marks its request. The mark does not say which leader has
//! named it, so a voter must not ignore a lease for it: a request that arrives late would replace a newer leader, whose
//! reads rely on that lease.
//!
//! When a leader names its successor, openraft ends that leader's lease on each voter, and then grants the successor's
//! request without a mark. So the mark only makes the request wait if it overtook the leader's message.

use std::time::Duration;

use openraft::raft::VoteRequest;
use parking_lot::Mutex;

use crate::signal::Signal;
use crate::types::{MemberId, TypeConfig};

/// The last successor that a leader has announced to this member.
pub(crate) struct Successor {
    /// The leader's term, and the successor.
    named: Mutex<Option<(u64, MemberId)>>,
    changed: Signal,
    /// How long a successor's request waits for the leader's message.
    timeout: Duration,
}

impl Successor {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { named: Mutex::new(None), changed: Signal::default(), timeout }
    }

    /// Records that the leader of `term` hands over to `member`. Call this after openraft has processed the leader's
    /// message.
    pub(crate) fn name(&self, term: u64, member: MemberId) {
        *self.named.lock() = Some((term, member));
        self.changed.notify();
    }

    /// Whether the leader of `term` has named the sender of this request.
    pub(crate) fn is_named(&self, request: &VoteRequest<TypeConfig>, term: u64) -> bool {
        let candidate = request.vote.leader_id();
        candidate.term == term + 1 && *self.named.lock() == Some((term, candidate.node_id))
    }

    /// Removes the mark from a vote request, after the leader's message has arrived or the wait has timed out.
    pub(crate) async fn without_mark(&self, mut request: VoteRequest<TypeConfig>) -> VoteRequest<TypeConfig> {
        if request.leadership_transfer_from.take().is_some() {
            let candidate = *request.vote.leader_id();
            let wanted = (candidate.term.saturating_sub(1), candidate.node_id);
            let named = self.changed.until(|| *self.named.lock() == Some(wanted));
            // Without the leader's message, the lease stands.
            let _ = tokio::time::timeout(self.timeout, named).await;
        }
        request
    }
}
