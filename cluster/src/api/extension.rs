//! The fields of requests and responses that are newer than their types, whose fields a release has fixed.
//!
//! An *extension* has further keys of the same JSON object, so a client of the admin interface sees no difference.

use quorate_raft::{GroupId, MemberId, ReplicaRole};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{Request, TenantOptions, TenantView};

/// The key under which a request to the leader carries its [`OptionsExtension`].
const EXTENSION_KEY: &str = "extension";

/// The further fields of [`TenantOptions`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OptionsExtension {
    /// The number of read replicas of each shard, from 0 to 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_replicas: Option<usize>,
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
}

impl From<Request> for ExtendedRequest {
    fn from(base: Request) -> Self {
        Self { base, extension: OptionsExtension::default() }
    }
}

impl ExtendedRequest {
    /// The JSON for another member. Without an extension, it is that of the [`Request`].
    pub fn to_json(&self) -> Value {
        let mut body = json!(self.base);
        if self.extension != OptionsExtension::default() {
            body[EXTENSION_KEY] = json!(self.extension);
        }
        body
    }

    /// The inverse of [`Self::to_json`].
    pub fn read(body: &[u8]) -> serde_json::Result<Self> {
        let mut body: Map<String, Value> = serde_json::from_slice(body)?;
        let extension = body.remove(EXTENSION_KEY).map(serde_json::from_value).transpose()?;
        Ok(Self { base: serde_json::from_value(body.into())?, extension: extension.unwrap_or_default() })
    }
}

/// The further fields of [`TenantView`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ViewExtension {
    /// The number of read replicas that each of its shards should have.
    pub read_replicas: usize,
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
