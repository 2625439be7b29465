//! What a member has observed of the other sites. None of it is replicated.
//!
//! [`crate::sender`] and [`crate::site_contacts`] write it, and `site_status` reports it to operators.

use std::collections::BTreeMap;

use quorate_keyspace::sites::Cursor;
use quorate_raft::{GroupId, MemberId};
use tokio::time::Instant;

/// The state of the sender of one shard to one peer.
#[derive(Clone, Default)]
pub(crate) struct SenderStatus {
    /// Whether the peer has accepted a page on the present connection.
    pub(crate) is_connected: bool,
    /// The bytes that this member has sent, in all its terms as the leader.
    pub(crate) sent_bytes: u64,
    /// Why the last connection has failed, until the peer accepts a page again.
    pub(crate) error: Option<String>,
    /// How far the peer's own rounds had arrived here when the sender last looked.
    pub(crate) cursor: Option<Cursor>,
    /// When the sender has last seen that cursor change.
    pub(crate) advanced_at: Option<Instant>,
}

impl SenderStatus {
    /// Records the present cursor of the peer's rounds.
    pub(crate) fn observe(&mut self, cursor: Cursor) {
        if self.cursor.replace(cursor).is_some_and(|before| before != cursor) {
            self.advanced_at = Some(Instant::now());
        }
    }
}

/// The bytes that all shards have sent to one peer. The total never falls, although leaders change and restart.
#[derive(Default)]
pub(crate) struct Traffic {
    pub(crate) total_bytes: u64,
    /// The last count that each member has reported for each shard.
    reported_bytes: BTreeMap<(GroupId, MemberId), u64>,
}

impl Traffic {
    /// Records the count of a shard's leader. A lower count than before means that this leader has restarted.
    pub(crate) fn observe(&mut self, shard: GroupId, leader: MemberId, sent_bytes: u64) {
        let before = self.reported_bytes.insert((shard, leader), sent_bytes).unwrap_or(0);
        self.total_bytes += sent_bytes.saturating_sub(before);
    }
}

/// What a member has learned about a peer besides its changes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Contact {
    /// The time of the peer's last round. It is kept here, because a new list of sites erases it from the cursors.
    pub(crate) last_round_ms: u64,
    pub(crate) condition: PeerCondition,
    /// By how much the peer's clock is ahead, if it has reported its time quickly enough.
    pub(crate) clock_skew_ms: Option<i64>,
}

/// The result of a member's last look at a peer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum PeerCondition {
    /// The member has not looked yet.
    #[default]
    Unknown,
    /// The peer's changes arrive in time.
    Current,
    /// The peer answers requests, but its changes arrive late. Its clients may write what this site lacks.
    LagsButAnswers,
    /// The peer lags, and has not answered the last request.
    Down,
}

impl PeerCondition {
    /// Returns whether a health check that counts only reachable peers ignores this peer's lag.
    pub(crate) fn excuses_lag(self) -> bool {
        match self {
            Self::Down => true,
            // If such a peer lags now, it may have just failed. This site must not fail its own check until a request
            // to that peer has timed out.
            Self::Current => true,
            Self::Unknown | Self::LagsButAnswers => false,
        }
    }
}
