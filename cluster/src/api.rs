//! The JSON types of the admin interface: requests, responses and errors. The command line uses them, too.

use hmac::{Hmac, Mac};
use quorate_keyspace::Level;
use quorate_link::links::{Origin, Resume};
use quorate_link::promote::Promote;
pub use quorate_link::sites::SiteRequest;
use quorate_link::verify::Cursor;
use quorate_raft::{CallError, ChangeError, CheckReport, Comparison, Member, MemberId, ReadError, SnapshotProgress};
use quorate_shard::catalog::TenantRecord;
use serde::{Deserialize, Serialize};
use sha2::Sha256;

/// The error response of every endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// HTTP status.
    #[serde(skip_serializing_if = "is_zero", default)]
    pub status: u16,
    /// Error code for programs.
    pub code: String,
    /// What happened.
    pub message: String,
    /// What to do next.
    pub hint: String,
}

fn is_zero(status: &u16) -> bool {
    *status == 0
}

impl ApiError {
    /// The code if a member must not stop now.
    pub const NO_PERMIT: &str = "no_permit";
    /// The error until a member has loaded its data.
    pub fn loading() -> Self {
        Self::new(503, "loading", "this member is still loading its data", "try again")
    }

    /// The code of [`ApiError::no_leader`].
    pub const NO_LEADER: &str = "no_leader";
    /// The code of the error that a member of the group has the new member's peer address already.
    pub const ADDRESS_IN_USE: &str = "address_in_use";

    /// Creates an error.
    pub fn new(status: u16, code: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { status, code: code.to_owned(), message: message.into(), hint: hint.into() }
    }

    /// The request is invalid.
    pub fn bad_request(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(400, "bad_request", message, hint)
    }

    /// The group has no known leader.
    pub fn no_leader() -> Self {
        Self::new(
            503,
            Self::NO_LEADER,
            "there is no known leader",
            "an election may be in progress: try again; if this continues, check that a majority of the voters runs",
        )
    }

    /// Another member leads. Nothing was changed.
    pub fn not_leader() -> Self {
        Self::new(503, "not_leader", "the leader has just changed; nothing was done", "try again")
    }

    /// The request may or may not have taken effect.
    pub fn unknown_outcome(message: impl Into<String>) -> Self {
        Self::new(
            504,
            "unknown_outcome",
            message,
            "the change may have taken effect: list the members or the tenants before you try again",
        )
    }
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        let message = error.to_string();
        match error {
            ChangeError::NotLeader { .. } => Self::not_leader(),
            ChangeError::NoSuchMember(_) => Self::new(
                404,
                "no_such_member",
                message,
                "list the members to see their ids; a tenant has only those with its replicas",
            ),
            ChangeError::Refused(_) => Self::new(409, "refused", message, "nothing was changed"),
            ChangeError::NoRoom(_) => {
                Self::new(507, "no_room", message, "free disk space on this member, then try again")
            }
            ChangeError::StoreFailed(_) => Self::new(
                500,
                "store_failed",
                message,
                "check the disk and restart this member: until then it takes no checkpoints, but its log still holds \
                 every acknowledged write",
            ),
            ChangeError::NoMajority(_) => Self::new(
                503,
                "no_quorum",
                message,
                "nothing was changed: restart the unreachable members, or see 'quorate recover --help' if they are \
                 permanently lost",
            ),
            ChangeError::Busy => Self::new(409, "busy", message, "nothing was changed: try again in a moment"),
            ChangeError::Unknown(_) => Self::unknown_outcome(message),
            ChangeError::Stopped => Self::stopped(message),
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        let message = error.to_string();
        match error {
            ReadError::NotLeader { .. } => Self::not_leader(),
            ReadError::NoQuorum => {
                Self::new(503, "no_quorum", message, "check that a majority of the voters is running")
            }
            ReadError::Stopped => Self::stopped(message),
        }
    }
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NotSent(_) => Self::new(
                503,
                "unreachable",
                error.to_string(),
                "nothing was changed: check the network between the members",
            ),
            CallError::Unknown(_) => Self::unknown_outcome(error.to_string()),
        }
    }
}

impl ApiError {
    fn stopped(message: String) -> Self {
        Self::new(503, "stopped", message, "use another member; the log of this one shows why it stopped")
    }
}

/// `GET /v1/status`: one member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatusView {
    /// The member's id.
    pub id: u64,
    /// The group's UUID.
    pub group: String,
    /// `leader`, `follower`, `learner`, `candidate` or `stopped`; `proxy` for a tenant of which it has no replica.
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
    /// How far group time, which keys expire by, is ahead of the agreed time, in milliseconds. It runs slower until
    /// they meet.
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
    /// Number of entries that it lacks.
    pub lag: Option<u64>,
    /// `ok`, `lagging`, `unreachable`, `disk full`, `disk hangs`, `lost data`, `removed`, or `unknown` without a leader.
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
        let voters = || self.members.iter().filter(|member| member.voter);
        let all = voters().count();
        voters().filter_map(|member| member.zone.as_ref()).find_map(|zone| {
            let there = voters().filter(|member| member.zone.as_ref() == Some(zone)).count();
            (all - there <= all / 2).then(|| {
                format!(
                    "zone {zone} has {there} of {all} voters, so the cluster stops if it fails: use at least three \
                     zones"
                )
            })
        })
    }

    /// Which voters do not respond, if the others are no majority. `None` if the group can work, or if the
    /// answering member does not belong to it.
    pub fn lost_majority(&self) -> Option<LostMajority> {
        let voters: Vec<&MemberView> = self.members.iter().filter(|member| member.voter).collect();
        let silent =
            voters.iter().filter(|member| matches!(member.health.as_str(), "unreachable" | "lost data" | "disk hangs"));
        let missing: Vec<(u64, String)> = silent.map(|member| (member.id, member.peer.clone())).collect();
        let (all, needed) = (voters.len(), voters.len() / 2 + 1);
        let lost = !self.removed && !voters.is_empty() && all - missing.len() < needed;
        lost.then_some(LostMajority { missing, all, needed })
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

/// The role of a new member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WantedRole {
    /// Becomes a voter once it has caught up.
    #[default]
    Voter,
    /// Never votes.
    Learner,
}

/// Body of `POST /v1/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddMember {
    /// Address for peers.
    pub peer: String,
    /// Address for clients.
    pub client: String,
    /// Address of the admin port.
    pub admin: String,
    /// Voter or learner.
    #[serde(default)]
    pub role: WantedRole,
    /// The highest feature level that it supports. Builds without feature levels omit it, and reject requests that
    /// contain it: see [`AddMember::for_old_group`].
    #[serde(default, skip_serializing_if = "is_zero_level")]
    pub level: Level,
    /// Proves that the new member has the group's `secret`: see [`AddMember::prove`]. Without it, the group detects a
    /// wrong secret only when it connects to the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
}

fn is_zero_level(level: &Level) -> bool {
    *level == 0
}

impl AddMember {
    /// Converts the request for a group of older builds, which reject its newest field. `None` if `refusal` has another
    /// reason.
    pub fn for_old_group(&self, refusal: &ApiError) -> Option<Self> {
        match self {
            _ if refusal.code != "bad_request" => None,
            Self { proof: Some(_), .. } => Some(Self { proof: None, ..self.clone() }),
            Self { level: 1.., .. } => Some(Self { level: 0, ..self.clone() }),
            _ => None,
        }
    }

    /// Adds the proof for this secret.
    #[must_use]
    pub fn prove(self, secret: &str) -> Self {
        Self { proof: Some(self.proof_for(secret)), ..self }
    }

    /// Whether the proof, if there is one, fits this secret.
    pub fn fits(&self, secret: &str) -> bool {
        self.proof.as_ref().is_none_or(|proof| *proof == self.proof_for(secret))
    }

    /// Not a credential, because anyone who intercepts it could replay it. It only detects a wrong setting early.
    fn proof_for(&self, secret: &str) -> String {
        let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).expect("HMAC takes keys of any length");
        mac.update(b"quorate join: ");
        mac.update(self.peer.as_bytes());
        mac.finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// The state of a process that belongs to no group yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// Random number of this run of the process.
    pub run: u64,
    /// The value of `--initial-members`, sorted.
    pub initial_members: Vec<String>,
    /// Whether the process has asked a group to add it. It may already be a member.
    pub joining: bool,
}

/// The response to every request while the process belongs to no group: an error, and the state that [`super::forming`]
/// needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotJoined {
    /// The error.
    #[serde(flatten)]
    pub error: ApiError,
    /// The process.
    pub candidate: Candidate,
}

/// The addresses of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressView {
    /// Its id.
    pub id: u64,
    /// Address for peers.
    pub peer: String,
    /// Address for clients.
    pub client: String,
    /// Address of the admin port.
    pub admin: String,
}

/// The addresses of a member.
pub fn address_view(id: MemberId, member: &Member) -> AddressView {
    AddressView { id, peer: member.peer.clone(), client: member.client.clone(), admin: member.admin.clone() }
}

/// Response to `POST /v1/members`: the identity that the new member stores, and its peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedView {
    /// The new id. The group never assigns it again.
    pub id: u64,
    /// The group's UUID.
    pub group: String,
    /// Proves after a restart that the member still has the disk that it joined with.
    pub incarnation: String,
    /// All members, including the new one.
    pub members: Vec<AddressView>,
}

/// Body of `POST /v1/leader`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferTo {
    /// The new leader; null selects the most up-to-date voter.
    #[serde(default)]
    pub to: Option<u64>,
}

/// The result for one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedMemberView {
    /// Its id.
    pub id: u64,
    /// `same`, `differs` (it was asked to repair itself), `undecided` (no majority agrees), or `unknown`.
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
    /// The digest of a majority of the voters; empty if there is none.
    pub digest: String,
    /// Ordered by id.
    pub members: Vec<CheckedMemberView>,
}

impl From<CheckReport> for CheckView {
    fn from(report: CheckReport) -> Self {
        let member = |(id, held): &(u64, Comparison)| {
            let (result, reason) = match held {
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

/// A request to the admin service, over HTTP or from a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    /// The status of this member.
    Status,
    /// The recent past of this member.
    Activity,
    /// Write a backup to this member's `backup-dir`.
    Backup,
    /// The list of members.
    Members,
    /// Add a member.
    Add(AddMember),
    /// Make a learner a voter.
    Promote {
        /// Its id.
        id: u64,
    },
    /// Remove a member.
    Remove {
        /// Its id.
        id: u64,
    },
    /// Transfer leadership.
    Transfer(TransferTo),
    /// Take a checkpoint on this member.
    Snapshot,
    /// Compare the data of all members.
    Check,
    /// Let the user `default` do everything again.
    ResetDefaultUser,
    /// Confirm with a majority that this member leads.
    Barrier,
    /// Look at the link, or change it.
    Link(LinkRequest),
    /// Look at the site, or change it.
    Site(SiteRequest),
    /// Look at the tenants, or change them.
    Tenant(TenantRequest),
    /// Look at the placement, or change it.
    Shards(ShardRequest),
}

/// A request about the placement of replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ShardRequest {
    /// All shards.
    List,
    /// Begin or end the drain of a member.
    Drain { id: u64, drains: bool },
    /// Grant a member the permit to stop; without options, release it.
    Permit { id: u64, options: Option<PermitOptions> },
    /// What the placer needs to know about this member.
    Report,
    /// Transfer the leadership of these groups to these members.
    Lead { moves: Vec<(u64, u64)> },
    /// Asks the leader of a group to make its adoption in a move permanent. It answers with the members that are not there yet.
    Settle { group: u64, number: u64 },
    /// Asks the leader of a group for the bytes that other colocation rules would give to each target, which owns these buckets.
    /// With the id and the revision of a lock, it sends the keys instead.
    Depart {
        tenant: String,
        group: u64,
        rules: Vec<String>,
        targets: Vec<(u64, [u8; 16])>,
        lock: Option<([u8; 16], u64)>,
    },
}

/// Body of `POST /v1/members/{id}/permit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PermitOptions {
    /// How long the permit lasts.
    pub seconds: u64,
    /// Whether shards with fewer than three replicas may stop with the member.
    pub allow_downtime: bool,
}

impl Default for PermitOptions {
    fn default() -> Self {
        Self { seconds: 600, allow_downtime: false }
    }
}

/// `GET /v1/shards`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardsView {
    /// The voters of the cluster, ordered by id.
    pub members: Vec<HostView>,
    /// That of `default` first, and then by their tenants' names.
    pub shards: Vec<ShardView>,
    /// The tenants that do not have their number of shards yet.
    #[serde(default)]
    pub resharding: Vec<ReshardingView>,
}

/// A tenant whose buckets are moving.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReshardingView {
    /// Its name.
    pub tenant: String,
    /// The number of shards that it should have.
    pub shards: usize,
    /// How many of its 128 buckets have yet to move.
    pub buckets_left: u32,
    /// What happens now, in words.
    pub state: String,
}

/// What a member holds, without `default`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostView {
    /// Its id.
    pub id: u64,
    /// Its zone.
    pub zone: Option<String>,
    /// `up`, `down`, `lost`, `draining` or `drained`.
    pub state: String,
    /// Its number of replicas.
    pub replicas: usize,
    /// How many of them lead.
    pub leaders: usize,
    /// The estimated size of their data.
    pub bytes: u64,
}

/// One Raft group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardView {
    /// Its id.
    pub group: u64,
    /// The name of its tenant.
    pub tenant: String,
    /// `ok`, `degraded`, `moving`, `waiting`, `no leader` or `restoring`.
    pub state: String,
    /// Why it moves or waits.
    pub why: Option<String>,
    /// The member that leads it.
    pub leader: Option<u64>,
    /// The estimated size of its data.
    pub bytes: u64,
    /// Ordered by their members.
    pub replicas: Vec<ReplicaView>,
    /// How many of the tenant's 128 buckets it owns.
    #[serde(default)]
    pub buckets: u32,
}

impl ShardView {
    /// The name of its tenant, without the `:SHARD` that [`ShardView::tenant`] may have.
    pub fn tenant_name(&self) -> &str {
        self.tenant.split_once(':').map_or(&self.tenant, |(name, _)| name)
    }
}

/// One replica of a shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicaView {
    /// The member that has it.
    pub member: u64,
    /// `voter`, `learner`, `copying`, `leaving`, `down`, or `unknown` without a leader.
    pub state: String,
    /// The snapshot being sent to it.
    pub progress: Option<ProgressView>,
}

/// The properties of a tenant in a request. Those that are absent stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TenantOptions {
    /// Its quota in bytes; 0: none.
    pub maxmemory: Option<u64>,
    /// Its eviction policy.
    pub maxmemory_policy: Option<String>,
    /// Its own port; 0: none.
    pub port: Option<u16>,
    /// Whether that port requires TLS.
    pub tls: Option<bool>,
    /// Whether its users may run MIGRATE.
    pub allow_migrate: Option<bool>,
    /// The only password of its user `default`, who may then do everything.
    pub password: Option<String>,
    /// Its number of replicas: 3 or 5.
    pub replicas: Option<usize>,
    /// The number of its shards, from 1 to 128.
    pub shards: Option<usize>,
    /// Add shards even if recent requests would then fail.
    pub force: Option<bool>,
    /// All its colocation rules. Earlier versions reject the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub colocate: Option<Vec<String>>,
    /// The limit of its local memory in bytes; 0: it follows from the quota. Earlier versions reject the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_memory: Option<u64>,
    /// Whether both accounts of its memory are enforced. Earlier versions reject the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enforce: Option<bool>,
    /// Whether its shards are balanced by size. Earlier versions reject the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<bool>,
    /// The memory for one copy of it in bytes; its other keys move to flash. 0: no flash. Earlier versions reject the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ram: Option<u64>,
    /// The limit of its change log in bytes; 0: it follows from the quota. Earlier versions reject the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change_log_bytes: Option<u64>,
    /// The commands that each member runs for its clients in a second; 0: no cap. Earlier versions reject the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_requests: Option<u64>,
    /// The same for the bytes of write commands.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_write_bytes: Option<u64>,
}

impl TenantOptions {
    /// Takes the limits that are absent from the record in a backup.
    #[must_use]
    pub fn or_limits_of(self, record: &TenantRecord) -> Self {
        let cap = |cap: u64| Some(cap).filter(|cap| *cap > 0);
        Self {
            maxmemory: self.maxmemory.or(Some(record.maxmemory)),
            local_memory: self.local_memory.or(record.local_memory),
            change_log_bytes: self.change_log_bytes.or(record.change_log_bytes),
            max_requests: self.max_requests.or(cap(record.max_requests)),
            max_write_bytes: self.max_write_bytes.or(cap(record.max_write_bytes)),
            ..self
        }
    }

    /// The limits that need feature level 6.
    pub(crate) fn resource_limits(&self) -> [Option<u64>; 3] {
        [self.change_log_bytes, self.max_requests, self.max_write_bytes]
    }
}

/// One tenant, as the answering member sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TenantView {
    /// Its name.
    pub name: String,
    /// The id of its Raft group.
    pub group: u64,
    /// `ok`, `no leader`, `no password`, `loading` or `restoring`.
    pub state: String,
    /// The member that leads it.
    pub leader: Option<u64>,
    /// The number of replicas that each of its shards should have; null if every member has one.
    #[serde(default)]
    pub replicas: Option<usize>,
    /// The members that vote in it, without those that an unfinished change adds or removes.
    pub voters: Vec<u64>,
    /// Keys in all its databases.
    pub keys: u64,
    /// The estimated size of its data in bytes.
    pub used_memory: u64,
    /// Its quota in bytes.
    pub maxmemory: Option<u64>,
    /// Its eviction policy.
    pub maxmemory_policy: String,
    /// Its own port.
    pub port: Option<u16>,
    /// Whether that port requires TLS.
    pub tls: bool,
    /// Whether its users may run MIGRATE.
    pub allow_migrate: bool,
    /// The number of shards that it has, or is getting.
    #[serde(default)]
    pub shards: usize,
    /// Its colocation rules.
    #[serde(default)]
    pub colocate: Vec<String>,
    /// The bytes of all that it stores, for the quota; null for `default`.
    pub stored_bytes: Option<u64>,
    /// The bytes that its clients cause on a member; null for `default`. A list has the highest figure of any member.
    pub local_bytes: Option<u64>,
    /// The limit of `local_bytes`.
    pub local_memory: Option<u64>,
    /// Whether both limits are enforced. Otherwise the quota limits only `used_memory`, without the contents of large hashes, sets
    /// and sorted sets.
    #[serde(default)]
    pub enforced: bool,
    /// Whether its shards are balanced by size.
    #[serde(default)]
    pub rebalance: bool,
    /// The memory for one copy of it in bytes; null without flash.
    pub ram: Option<u64>,
    /// Where its data is; null without flash, and in the response to a change.
    pub flash: Option<FlashView>,
    /// The limit of its change log in bytes; null if only `change-log-bytes` applies.
    pub change_log_bytes: Option<u64>,
    /// The commands that each member runs for its clients in a second; null without a cap.
    pub max_requests: Option<u64>,
    /// The same for the bytes of write commands.
    pub max_write_bytes: Option<u64>,
}

/// The figures of a tenant with flash, from the members that respond. Sizes are those of one copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FlashView {
    /// Its estimated memory: the index, and the keys that are resident or cached.
    pub memory_bytes: u64,
    /// The part of that memory that cannot move to flash.
    pub index_bytes: u64,
    /// Its data on flash.
    pub flash_bytes: u64,
    /// The keys and values that the members have loaded since they started.
    pub loads: u64,
    /// Their reads that found a key, and their writes.
    pub accesses: u64,
    /// The 99th percentile of the time to read from flash, on the slowest member.
    pub load_p99_us: u64,
    /// The members with a replica whose flash is nearly full, or fails.
    pub full_members: Vec<u64>,
}

/// A request about tenants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum TenantRequest {
    /// All tenants.
    List,
    /// Create a tenant.
    Create { name: String, options: TenantOptions },
    /// Change a tenant.
    Set { name: String, options: TenantOptions },
    /// Delete a tenant; with `group`, only if it still has that one.
    Delete { name: String, group: Option<u64> },
    /// Add a tenant that `member` restores.
    Reserve { name: String, options: TenantOptions, member: u64 },
    /// Let a tenant that is being restored get its shards, before it imports its keys.
    Import { name: String, group: u64, importing: quorate_shard::catalog::Importing },
    /// Let clients use a tenant that is restored.
    Activate { name: String, group: u64 },
    /// Check that this member can open a tenant's port, which it has not done yet if `is_new`.
    Probe { tenant: TenantRecord, is_new: bool },
    /// Wait until this member has followed this version of the catalog, and serves the named tenant if it exists.
    Follow { version: u64, name: String },
    /// Asks a member for the recent requests of a tenant that several shards would refuse.
    CrossSlot { name: String },
    /// Asks a member whether its replicas of a tenant can work with this much RAM.
    CheckRam { name: String, ram: u64 },
    /// The recent past of a tenant on this member.
    Activity { name: String },
}

/// A request about the group's link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkRequest {
    /// Its state.
    Status,
    /// Follow a source.
    Start(Origin),
    /// Go on after a stop.
    Resume(Resume),
    /// Compare some keys with the source.
    Verify(Cursor),
    /// Cut over.
    Promote(Promote),
    /// Remove the link.
    Cancel,
}

impl Request {
    /// True if only the leader can answer it.
    pub fn needs_leader(&self) -> bool {
        !matches!(self, Self::Status | Self::Activity | Self::Backup | Self::Snapshot | Self::ResetDefaultUser)
            && !matches!(self, Self::Tenant(TenantRequest::List))
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::checkpoint::CheckpointError;

    use super::*;

    #[test]
    fn a_store_that_failed_says_what_to_do_about_it() {
        let told = |error: CheckpointError| ApiError::from(ChangeError::from(error));
        let failed = told(CheckpointError::Disk("Input/output error".to_owned()));
        assert_eq!((failed.status, failed.code.as_str()), (500, "store_failed"));
        assert!(failed.hint.contains("restart this member"), "{}", failed.hint);
        assert_eq!(told(CheckpointError::NoRoom(5)).code, "no_room");
        // These errors are retried.
        assert_eq!(told(CheckpointError::Store("the store is being reopened".to_owned())).code, "refused");
        assert_eq!(told(CheckpointError::Busy(1)).code, "refused");
    }
}
