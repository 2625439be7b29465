//! The admin interface's types for tenants: their options, their state, and the requests that change them.
//!
//! Two limits apply to a tenant's memory. Its *quota* limits the data that it stores. The limit of its *local memory*
//! applies to what its clients cause on each member, such as buffers.

use quorate_shard::catalog::TenantRecord;
use serde::{Deserialize, Serialize};

/// The properties of a tenant in a request. An absent property keeps its value.
///
/// Earlier versions reject the fields from `colocate` on, so the JSON omits these while they are absent.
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
    /// Its number of copies, from 2 to 5. Two or four copies get a witness.
    pub replicas: Option<usize>,
    /// The number of its shards, from 1 to 128.
    pub shards: Option<usize>,
    /// Add shards even if recent requests would then fail, because their keys would be in several shards.
    pub force: Option<bool>,
    /// All its colocation rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub colocate: Option<Vec<String>>,
    /// The limit of its local memory in bytes; 0: it follows from the quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_memory: Option<u64>,
    /// Whether the quota limits all that it stores, and its local memory is limited, too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enforce: Option<bool>,
    /// Whether its shards are balanced by size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<bool>,
    /// The bytes of its data that stay in memory, counting one replica of each shard. Its other keys move to flash. 0:
    /// no flash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ram: Option<u64>,
    /// The limit of its change log in bytes; 0: it follows from the quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change_log_bytes: Option<u64>,
    /// The commands that each member runs for its clients in a second; 0: no cap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_requests: Option<u64>,
    /// The bytes of write commands that each member accepts from its clients in a second; 0: no cap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_write_bytes: Option<u64>,
    /// The limit of its search indexes on each member in bytes; 0: the quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index_memory: Option<u64>,
}

impl TenantOptions {
    /// For a restore: takes each limit that these options lack from the record that the tenant has in the backup.
    #[must_use]
    pub fn or_limits_of(self, record: &TenantRecord) -> Self {
        // A cap of 0 is none. It stays absent, because earlier versions reject these fields.
        let cap = |cap: u64| Some(cap).filter(|cap| *cap > 0);
        Self {
            maxmemory: self.maxmemory.or(Some(record.maxmemory)),
            local_memory: self.local_memory.or(record.local_memory),
            change_log_bytes: self.change_log_bytes.or(record.change_log_bytes),
            max_requests: self.max_requests.or(cap(record.max_requests)),
            max_write_bytes: self.max_write_bytes.or(cap(record.max_write_bytes)),
            index_memory: self.index_memory.or(cap(record.index_memory)),
            ..self
        }
    }

    /// Returns whether the options have a limit that a group accepts only from feature level 6 on: the size of the
    /// change log, or a rate cap.
    pub(crate) fn has_resource_limits(&self) -> bool {
        self.change_log_bytes.is_some() || self.max_requests.is_some() || self.max_write_bytes.is_some()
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
    /// Whether both limits are enforced. Otherwise the quota limits only `used_memory`, without the contents of large
    /// hashes, sets and sorted sets.
    #[serde(default)]
    pub enforced: bool,
    /// Whether its shards are balanced by size.
    #[serde(default)]
    pub rebalance: bool,
    /// The bytes of its data that stay in memory, counting one replica of each shard; null without flash.
    pub ram: Option<u64>,
    /// Where its data is; null without flash, and in the response to a change.
    pub flash: Option<FlashView>,
    /// The limit of its change log in bytes; null if only `change-log-bytes` applies.
    pub change_log_bytes: Option<u64>,
    /// The commands that each member runs for its clients in a second; null without a cap.
    pub max_requests: Option<u64>,
    /// The bytes of write commands that each member accepts from its clients in a second; null without a cap.
    pub max_write_bytes: Option<u64>,
    /// The limit of `index_bytes`.
    pub index_memory: Option<u64>,
    /// The bytes that its search indexes take on a member. A list has the highest figure of any member.
    #[serde(default)]
    pub index_bytes: u64,
    /// Whether that member can evict some of their documents; false in the response to a change.
    #[serde(default)]
    pub index_can_evict: bool,
    /// Its first 50 search indexes by name; empty in the response to a change.
    #[serde(default)]
    pub indexes: Vec<IndexView>,
}

/// The figures of a search index, from the members that respond. Sizes count one replica of each shard. Texts are
/// escaped and cut.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IndexView {
    /// Its name.
    pub name: String,
    /// The documents that queries can find.
    pub documents: u64,
    /// Its estimated memory.
    pub bytes: u64,
    /// The documents that it leaves out, because one of their values is invalid.
    pub failed_documents: u64,
    /// The last of those in some shard. Only an overview has it, and not for the `viewer-token`, because keys are data.
    pub last_failure: Option<IndexFailureView>,
    /// For how long the oldest change has been waiting for the indexer, on the slowest member.
    pub lag_ms: u64,
    /// How much of it is built on the slowest member, from 0 to 1.
    pub progress: f64,
    /// Why a member has paused building it.
    pub paused: Option<String>,
}

/// A document that an index leaves out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IndexFailureView {
    /// Its key.
    pub key: String,
    /// What is wrong with it.
    pub reason: String,
}

/// The figures of a tenant with flash, from the members that respond. Sizes count one replica of each shard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FlashView {
    /// Its estimated memory: the index that finds its keys on flash, and the keys that are in memory.
    pub memory_bytes: u64,
    /// The part of that memory that cannot move to flash.
    pub index_bytes: u64,
    /// Its data on flash.
    pub flash_bytes: u64,
    /// The keys and values that the members have loaded since they started.
    pub loads: u64,
    /// The number of the members' reads that found a key, and of their writes.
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
    /// Delete a tenant; with `group`, only if that is still its primary group, so that a newer tenant of the same name
    /// stays.
    Delete { name: String, group: Option<u64> },
    /// The first step of a restore: add a tenant without clients, whose data `member` supplies.
    Reserve { name: String, options: TenantOptions, member: u64 },
    /// A step of a restore with several shards: split the tenant while it is empty. It imports its keys afterwards.
    Import { name: String, group: u64, importing: quorate_shard::catalog::Importing },
    /// The last step of a restore: let clients use the tenant.
    Activate { name: String, group: u64 },
    /// Asks a member whether it can open a tenant's port. `is_new`: the tenant does not have that port yet.
    Probe { tenant: TenantRecord, is_new: bool },
    /// Asks a member to respond once it has acted on this version of the catalog, and serves the named tenant if that
    /// exists.
    Follow { version: u64, name: String },
    /// Asks a member for the recent requests of a tenant that several shards would refuse.
    CrossSlot { name: String },
    /// Asks a member whether its replicas of a tenant can work with this much RAM.
    CheckRam { name: String, ram: u64 },
    /// The recent activity of a tenant on this member, for the dashboard.
    Activity { name: String },
}
