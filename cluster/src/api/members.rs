//! The admin interface's types for the members of a group: their status, their list, the transfer of leadership, and
//! the comparison of their data.

use quorate_keyspace::Level;
use quorate_raft::{ChangeError, CheckReport, Comparison, SnapshotProgress};
use serde::{Deserialize, Serialize};

use super::error::ApiError;

/// The health of a member, and the state of a replica, while that replica is damaged or unloaded.
#[doc(hidden)]
pub const NO_DATA: &str = "no data";

/// `GET /v1/status`: one member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatusView {
    /// The member's id.
    pub id: u64,
    /// The group's UUID.
    pub group: String,
    /// `leader`, `follower`, `learner`, `candidate` or `stopped`; `proxy` if the member has no replica of the tenant,
    /// and only forwards.
    pub role: String,
    /// The leader's id, if known.
    pub leader: Option<u64>,
    /// The term.
    pub term: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last entry in the log.
    pub last_log: u64,
    /// Index of the last entry in the latest checkpoint.
    pub snapshot: u64,
    /// Index of the last entry purged from the log.
    pub purged: u64,
    /// Version of the program.
    pub version: String,
    /// The group's feature level, which every member supports.
    #[serde(default)]
    pub feature_level: Level,
    /// Address for clients.
    pub client: String,
    /// Address for peers.
    pub peer: String,
    /// Address of the admin port.
    pub admin: String,
    /// Seconds since it started.
    pub uptime_seconds: u64,
    /// Process id.
    pub pid: u32,
    /// Keys in all databases.
    pub keys: u64,
    /// How far this member's wall clock is ahead of the time that a majority of the voters agrees on, in milliseconds;
    /// null before the first comparison.
    #[serde(default)]
    pub clock_skew_ms: Option<i64>,
    /// How far the group's clock, by which keys expire, is ahead of the time that the voters agree on, in milliseconds.
    /// The group's clock never goes back, so it runs slower until the two meet.
    #[serde(default)]
    pub time_ahead_ms: u64,
    /// Problems that need an operator, such as settings that have no effect, and what to do about them.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Why the member has failed, if it has.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub failed: Option<String>,
}

/// Progress of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressView {
    /// Bytes sent.
    pub bytes: u64,
    /// Estimated total, derived from the share of the chunks sent.
    pub total: u64,
}

impl From<SnapshotProgress> for ProgressView {
    fn from(sent: SnapshotProgress) -> Self {
        // The sender knows only the number of chunks in advance, so it assumes that the rest are as large as those so
        // far.
        let total = (sent.bytes_sent * sent.chunks_total).checked_div(sent.chunks_done).unwrap_or(0);
        Self { bytes: sent.bytes_sent, total: total.max(sent.bytes_sent) }
    }
}

/// One member as the group sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberView {
    /// Its id.
    pub id: u64,
    /// `leader`, `follower`, `learner`, `candidate` or `stopped`.
    pub role: String,
    /// True if the member votes.
    pub voter: bool,
    /// Address for peers.
    pub peer: String,
    /// Address for clients.
    pub client: String,
    /// Address of the admin port.
    pub admin: String,
    /// Index of its last applied entry; null if it did not answer.
    pub applied: Option<u64>,
    /// Index of the last entry known to be on its disk; null if unknown.
    pub matched: Option<u64>,
    /// Number of entries that it lacks; null if unknown.
    pub lag: Option<u64>,
    /// `ok`, `lagging`, `unreachable`, `disk full`, `disk hangs`, `lost data`, `no data`, `removed`, or `unknown`
    /// without a leader. `no data` means that its replica is damaged or unloaded.
    pub health: String,
    /// How far its wall clock is ahead of the time that a majority of the voters agrees on, in milliseconds; null
    /// without a recent reading.
    #[serde(default)]
    pub clock_skew_ms: Option<i64>,
    /// Whether the answering member's connection to it uses TLS; null without a connection.
    #[serde(default)]
    pub encrypted: Option<bool>,
    /// Its rack or availability zone; null if it has none, or the answering member does not know it.
    #[serde(default)]
    pub zone: Option<String>,
    /// Its `maxmemory` in bytes; null if it has none, or the answering member does not know it.
    #[serde(default)]
    pub maxmemory: Option<u64>,
    /// The snapshot being sent to it.
    pub progress: Option<ProgressView>,
}

/// `GET /v1/members`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MembersView {
    /// Ordered by id.
    pub members: Vec<MemberView>,
    /// The leader's id, if known.
    pub leader: Option<u64>,
    /// The term.
    pub term: u64,
    /// The group's UUID.
    pub group: String,
    /// A membership change is in progress. Until it ends, decisions need a majority of both the old and the new voters
    /// (Raft dissertation, section 4.3).
    #[serde(default)]
    pub changing: bool,
    /// The answering member was removed, so it shows the group as of its removal.
    #[serde(default)]
    pub removed: bool,
    /// The group's `maxmemory-policy`; null for `noeviction`.
    #[serde(default)]
    pub eviction_policy: Option<String>,
}

impl MembersView {
    /// A warning, if the loss of one zone would take the majority of the voters.
    pub fn zone_warning(&self) -> Option<String> {
        let voters = self.voters();
        let all = voters.len();

        for zone in voters.iter().filter_map(|member| member.zone.as_ref()) {
            let there = voters.iter().filter(|member| member.zone.as_ref() == Some(zone)).count();
            let others_are_majority = all - there > all / 2;
            if !others_are_majority {
                return Some(format!(
                    "zone {zone} has {there} of {all} voters, so the cluster stops if it fails: use at least three \
                     zones"
                ));
            }
        }
        None
    }

    /// Which voters do not respond, if the others are no majority. `None` if the group can work, or if the
    /// answering member does not belong to it.
    pub fn lost_majority(&self) -> Option<LostMajority> {
        let voters = self.voters();
        if self.removed || voters.is_empty() {
            return None;
        }

        // A member that has lost its data, or whose disk hangs, cannot acknowledge entries either.
        let silent =
            voters.iter().filter(|member| matches!(member.health.as_str(), "unreachable" | "lost data" | "disk hangs"));
        let missing: Vec<(u64, String)> = silent.map(|member| (member.id, member.peer.clone())).collect();

        let all = voters.len();
        let needed = all / 2 + 1;
        let responding = all - missing.len();
        (responding < needed).then_some(LostMajority { missing, all, needed })
    }

    fn voters(&self) -> Vec<&MemberView> {
        self.members.iter().filter(|member| member.voter).collect()
    }
}

/// The voters that respond are no majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostMajority {
    /// Ids and peer addresses of the voters that do not respond.
    pub missing: Vec<(u64, String)>,
    /// Number of all voters.
    pub all: usize,
    /// Number of voters that must respond.
    pub needed: usize,
}

impl std::fmt::Display for LostMajority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { missing, all, needed } = self;
        let names: Vec<String> = missing.iter().map(|(id, peer)| format!("member {id} at {peer}")).collect();
        write!(f, "no majority: {needed} of {all} voters must respond; missing: {}", names.join(", "))
    }
}

impl From<LostMajority> for ApiError {
    fn from(lost: LostMajority) -> Self {
        ChangeError::NoMajority(lost.to_string()).into()
    }
}

/// Body of `POST /v1/leader`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferTo {
    /// The new leader; null selects the most up-to-date voter.
    #[serde(default)]
    pub to: Option<u64>,
}

/// The result of `POST /v1/check` for one member: how its data compares with that of a majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedMemberView {
    /// Its id.
    pub id: u64,
    /// `same`, `differs` (it was asked to repair itself), `undecided` (the right data is not known), or `unknown`.
    pub result: String,
    /// Why the result is unknown.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub reason: Option<String>,
}

/// Response to `POST /v1/check`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckView {
    /// The log index at which the members were compared.
    pub index: u64,
    /// True if all members answered and hold the same data.
    pub same: bool,
    /// The digest of the right data; empty if that is not known.
    pub digest: String,
    /// Ordered by id.
    pub members: Vec<CheckedMemberView>,
}

impl From<CheckReport> for CheckView {
    fn from(report: CheckReport) -> Self {
        let member = |(id, comparison): &(u64, Comparison)| {
            let (result, reason) = match comparison {
                Comparison::Same => ("same", None),
                Comparison::Differs => ("differs", None),
                Comparison::Undecided => ("undecided", None),
                Comparison::Unknown(why) => ("unknown", Some(why.clone())),
            };
            CheckedMemberView { id: *id, result: result.to_owned(), reason }
        };
        let members = report.members.iter().map(member).collect();
        Self { index: report.index, same: report.all_same(), digest: report.digest, members }
    }
}
