//! The fields of requests and responses that are newer than their types, whose fields a release has fixed.
//!
//! An *extension* has further keys of the same JSON object, so a client of the admin interface sees no difference.

use std::collections::BTreeSet;

use quorate_keyspace::level;
use quorate_raft::{GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::TenantFsync;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};

use super::{AddMember, ApiError, MembersView, NotJoined, Request, TenantOptions, TenantView};

/// The key under which a request to the leader carries its [`OptionsExtension`].
const EXTENSION_KEY: &str = "extension";
/// The key of a new member's role.
const ROLE_KEY: &str = "role";
/// The role of a new witness. Older members reject it, so none of them adds a witness as a copy.
const WITNESS_ROLE: &str = "witness";

/// The further fields of [`TenantOptions`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OptionsExtension {
    /// The number of read replicas of each shard, from 0 to 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_replicas: Option<usize>,
    /// When the members sync its writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub appendfsync: Option<TenantFsync>,
}

/// All options of a tenant, as the body of an HTTP request has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ExtendedOptions {
    /// The options of earlier releases.
    #[serde(flatten)]
    pub base: TenantOptions,
    /// The others.
    #[serde(flatten)]
    pub extension: OptionsExtension,
}

impl ExtendedOptions {
    /// Reads a body. Fails for a key that neither part knows.
    pub fn read(body: Map<String, Value>) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Parts {
            #[serde(flatten)]
            extension: OptionsExtension,
            #[serde(flatten)]
            rest: Map<String, Value>,
        }

        let Parts { extension, rest } = serde_json::from_value(body.into())?;
        Ok(Self { base: serde_json::from_value(rest.into())?, extension })
    }
}

/// A request, with the extension of its options if it creates or changes a tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtendedRequest {
    /// The request of earlier releases.
    pub base: Request,
    /// The default one for a request without options.
    pub extension: OptionsExtension,
    /// The request adds a member, which is a witness.
    pub adds_witness: bool,
}

impl From<Request> for ExtendedRequest {
    fn from(base: Request) -> Self {
        Self { base, extension: OptionsExtension::default(), adds_witness: false }
    }
}

impl From<NewMember> for ExtendedRequest {
    fn from(new: NewMember) -> Self {
        Self { adds_witness: new.is_witness, ..Request::Add(new.base).into() }
    }
}

impl ExtendedRequest {
    /// The JSON for another member. Without an extension, it is that of the [`Request`].
    pub fn to_json(&self) -> Value {
        let mut body = json!(self.base);
        if self.extension != OptionsExtension::default() {
            body[EXTENSION_KEY] = json!(self.extension);
        }
        if self.adds_witness {
            body[ROLE_KEY] = WITNESS_ROLE.into();
        }
        body
    }

    /// The inverse of [`Self::to_json`].
    pub fn read(body: &[u8]) -> serde_json::Result<Self> {
        let mut body: Map<String, Value> = serde_json::from_slice(body)?;
        let extension = body.remove(EXTENSION_KEY).map(serde_json::from_value).transpose()?;
        let adds_witness = take_witness_role(&mut body);
        Ok(Self { base: serde_json::from_value(body.into())?, extension: extension.unwrap_or_default(), adds_witness })
    }
}

/// The body of `POST /v1/members`, whose role may also be that of a witness.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMember {
    /// The request of earlier releases. For a witness, it has the role of a voter.
    pub base: AddMember,
    /// The member gets the log, and never the data.
    pub is_witness: bool,
}

impl From<AddMember> for NewMember {
    fn from(base: AddMember) -> Self {
        Self { base, is_witness: false }
    }
}

impl Serialize for NewMember {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !self.is_witness {
            return self.base.serialize(serializer);
        }
        let mut body = json!(self.base);
        body[ROLE_KEY] = WITNESS_ROLE.into();
        body.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for NewMember {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut body = Map::deserialize(deserializer)?;
        let is_witness = take_witness_role(&mut body);
        let base = serde_json::from_value(body.into()).map_err(serde::de::Error::custom)?;
        Ok(Self { base, is_witness })
    }
}

impl NewMember {
    /// Explains a refusal by a member that knows no witnesses. Returns any other refusal as it is.
    pub fn explain(&self, refusal: ApiError) -> ApiError {
        let is_role_unknown = refusal.code == "bad_request" && refusal.message.contains("unknown variant");
        if self.is_witness && is_role_unknown { witness_needs_upgrade() } else { refusal }
    }
}

/// The refusal of a witness by a cluster whose feature level is too low.
pub fn witness_needs_upgrade() -> ApiError {
    let version = level::required_version(level::REPLICA_ROLES);
    ApiError::too_old(format!("a witness needs version {version} on all members"))
}

/// Removes the role of a witness from a request. Returns whether the request had it.
fn take_witness_role(body: &mut Map<String, Value>) -> bool {
    let is_witness = body.get(ROLE_KEY).is_some_and(|role| role == WITNESS_ROLE);
    if is_witness {
        body.remove(ROLE_KEY);
    }
    is_witness
}

/// The answer of a process that belongs to no group.
#[derive(Serialize, Deserialize)]
pub(crate) struct ExtendedNotJoined {
    #[serde(flatten)]
    pub(crate) base: NotJoined,
    /// The process will join as a witness.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) witness: bool,
}

/// The further fields of [`MembersView`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MembersExtension {
    /// The members that have the log, and not the data.
    pub witnesses: BTreeSet<MemberId>,
}

/// The members, as a response has them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExtendedMembersView {
    /// The fields of earlier releases.
    #[serde(flatten)]
    pub base: MembersView,
    /// The others.
    #[serde(flatten)]
    pub extension: MembersExtension,
}

/// The further fields of [`TenantView`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ViewExtension {
    /// The number of read replicas that each of its shards should have.
    pub read_replicas: usize,
    /// When the members sync its writes.
    pub appendfsync: TenantFsync,
}

/// A tenant, as a response has it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExtendedTenantView {
    /// The fields of earlier releases.
    #[serde(flatten)]
    pub base: TenantView,
    /// The others.
    #[serde(flatten)]
    pub extension: ViewExtension,
}

/// The further fields of a [`ShardsView`](super::ShardsView).
#[derive(Clone, Debug, Default, Deserialize)]
pub struct RolesView {
    /// The same shards, in the same order.
    pub shards: Vec<ShardRolesView>,
}

/// The further fields of a [`ShardView`](super::ShardView).
#[derive(Clone, Debug, Deserialize)]
pub struct ShardRolesView {
    /// Its id.
    pub group: GroupId,
    /// The number of read replicas that it should have.
    #[serde(default)]
    pub read_replicas: usize,
    /// The number of witnesses that it should have.
    #[serde(default)]
    pub witnesses: usize,
    /// Its replicas.
    pub replicas: Vec<ReplicaRoleView>,
}

/// The further field of a [`ReplicaView`](super::ReplicaView).
#[derive(Clone, Debug, Deserialize)]
pub struct ReplicaRoleView {
    /// The member that has it.
    pub member: MemberId,
    /// Its role, whatever its state is.
    #[serde(default)]
    pub role: ReplicaRole,
}

impl RolesView {
    /// Reads the response to `GET /v1/shards`.
    pub fn of(response: &Value) -> Self {
        Self::deserialize(response).unwrap_or_default()
    }

    /// The role of a member's replica of a group.
    pub fn role_of(&self, group: GroupId, member: MemberId) -> ReplicaRole {
        let replicas = self.shards.iter().filter(|shard| shard.group == group).flat_map(|shard| &shard.replicas);
        replicas.filter(|replica| replica.member == member).map(|replica| replica.role).next().unwrap_or_default()
    }
}

/// The [state](super::ReplicaView::state) of a read replica that works.
pub const READ_REPLICA: &str = "read replica";
/// The [state](super::ReplicaView::state) of a witness that votes.
pub const WITNESS: &str = "witness";
