//! The admin interface's types for shards: on which members their replicas are, and what moves at present.
//!
//! The leader of the meta group runs the *placer*, which decides where the replicas go. Some requests come from an
//! operator. The others are that leader's requests to other members.

use serde::{Deserialize, Serialize};

use super::members::ProgressView;

/// A request about the placement of replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ShardRequest {
    /// All shards.
    List,
    /// Begin or end the drain of a member, which moves its replicas to other members.
    Drain { id: u64, drains: bool },
    /// Grant a member the permit to stop; without options, release the permit. Only one member has it at a time, so
    /// that a rolling restart costs no shard its majority.
    Permit { id: u64, options: Option<PermitOptions> },
    /// Asks a member for the report on its replicas that the placer needs.
    Report,
    /// Asks a member to transfer the leadership of groups. Each pair is a group and its next leader.
    Lead { moves: Vec<(u64, u64)> },
    /// Asks the leader of `group`, the target of the move with this `number`, to have its replicas checkpoint the
    /// adopted buckets. The source may drop its copy only afterwards. The response lists the members that are not done
    /// yet.
    Settle { group: u64, number: u64 },
    /// A part of a change of the colocation `rules`, which gives keys other slots. Asks the leader of `group` how many
    /// bytes of its keys would go to each of the `targets`. A target is a group and its buckets, with one bit for each
    /// bucket.
    ///
    /// With a `lock`, the leader sends those keys instead. It consists of the id of the change's transaction and the
    /// revision of its lock.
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
    /// How long the permit to stop lasts.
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
    /// The voters of the cluster, ordered by id. While a tenant has read replicas, also the learners.
    pub members: Vec<HostView>,
    /// The shard of `default` first, and then the others by their tenants' names.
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

/// The replicas that a member holds, without those of `default`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostView {
    /// Its id.
    pub id: u64,
    /// Its zone.
    pub zone: Option<String>,
    /// `up`, `down`, `lost` (silent for `replace-after`), `draining` or `drained`.
    pub state: String,
    /// Its number of replicas.
    pub replicas: usize,
    /// How many of them lead.
    pub leaders: usize,
    /// The estimated size of their data.
    pub bytes: u64,
}

/// One shard, which is one Raft group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardView {
    /// Its id.
    pub group: u64,
    /// The name of its tenant. For a shard other than the primary one, a colon and the shard's id follow.
    pub tenant: String,
    /// `ok`, `degraded`, `moving`, `waiting`, `no leader` or `restoring`.
    pub state: String,
    /// Why it moves or waits.
    pub why: Option<String>,
    /// The member that leads it.
    pub leader: Option<u64>,
    /// The estimated size of its data.
    pub bytes: u64,
    /// Its replicas, ordered by their members.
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
    /// `voter`, `learner`, `read replica`, `witness`, `copying`, `leaving`, `down`, `no data` (damaged or unloaded), or
    /// `unknown` without a leader.
    pub state: String,
    /// The snapshot being sent to it.
    pub progress: Option<ProgressView>,
}
