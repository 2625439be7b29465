//! The records of the catalog, in which the meta group lists all tenants and shards.

pub(crate) mod compat;
mod extension;
mod sharding;

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_raft::{Catalog, GroupId, MemberId, Placement};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use self::extension::{MAX_READ_REPLICAS, RecordExtension, TenantFsync, update};
pub use self::sharding::{MAX_SHARDS, Moving, Sharding};

/// The name of the tenant that every cluster has.
pub const DEFAULT_TENANT: &str = "default";
/// Maximum number of other tenants.
pub const MAX_TENANTS: usize = 1000;
/// Maximum length of a tenant's name.
const NAME_BYTES: usize = 63;
/// Bounds of the default limit of local memory: room for the connections of a small tenant, and for the longest string.
const DEFAULT_LOCAL_BYTES: (u64, u64) = (32 << 20, 1 << 30);
/// The default limit of the change log is this many quotas, but at least this size.
const CHANGE_LOG_QUOTAS: u64 = 4;
const LEAST_CHANGE_LOG_BYTES: u64 = 64 << 20;

/// A tenant's record in the catalog and in backups. JSON; unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantRecord {
    /// Its name.
    pub name: String,
    /// Its quota in bytes; 0: none.
    pub maxmemory: u64,
    /// The limit of its local memory in bytes, if an operator has chosen one. See [`TenantRecord::local_limit`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_memory: Option<u64>,
    /// Whether both accounts of its memory are enforced. Otherwise the quota limits only its keys.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub enforced: bool,
    /// The limit of its change log in bytes; 0: it follows from the quota. A tenant from before level 6 has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change_log_bytes: Option<u64>,
    /// The limit of its search indexes on each member in bytes; 0: the quota. See [`TenantRecord::index_limit`].
    #[serde(skip_serializing_if = "is_zero")]
    pub index_memory: u64,
    /// The commands that each member runs for its clients in a second; 0: no cap.
    #[serde(skip_serializing_if = "is_zero")]
    pub max_requests: u64,
    /// The bytes of write commands that each member accepts from its clients in a second; 0: no cap.
    #[serde(skip_serializing_if = "is_zero")]
    pub max_write_bytes: u64,
    /// Its own port, before a member adds its `tenant-port-offset`; 0: none.
    pub port: u16,
    /// Whether that port requires TLS.
    pub tls: bool,
    /// Whether its users may run MIGRATE, which connects to any address.
    pub allow_migrate: bool,
    /// See [`quorate_raft::Dependent::founders`].
    pub founders: Vec<MemberId>,
    /// The member that restores it from a backup. Clients cannot use the tenant meanwhile.
    pub restoring_on: Option<MemberId>,
    /// Set while a tenant that is being restored is split, and imports its keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub importing: Option<Importing>,
    /// How many replicas it should have. It has fewer while the cluster has fewer members.
    pub replicas: usize,
    /// The members that should have them, each with the [placement number](quorate_raft::Placement).
    pub placement: Vec<(MemberId, u32)>,
    /// The reason for the last change of the placement.
    pub moved_because: String,
    /// Its shards.
    #[serde(skip_serializing_if = "Sharding::is_default")]
    pub sharding: Sharding,
    /// Whether its shards are balanced by size.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rebalance: bool,
    /// The shard that should own each bucket, by its position among the shards that stay. Empty: all get equal numbers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub plan: Vec<u8>,
    /// When sizes have last changed that plan, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub planned_at_ms: Option<u64>,
    /// The revisions of its groups after a shard has last lost all buckets. See [`quorate_keyspace::cuts::find`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub floors: BTreeMap<GroupId, u64>,
    /// Set if the record is not a tenant's, but that of a shard of the tenant with this primary group. Its name is that
    /// of the tenant, a colon and its own group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard_of: Option<GroupId>,
    /// Only in the record of `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_permit: Option<StopPermit>,
}

/// The cluster's only permit to stop a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopPermit {
    /// That member.
    pub member: MemberId,
    /// When it expires, in milliseconds since 1970.
    pub until_ms: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The import that completes a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Importing {
    /// The estimated size of the keys, so that the placer spreads the shards while they are empty.
    pub bytes: u64,
    /// The settings of the backup that take effect afterwards.
    pub settings: Vec<(String, i64)>,
}

impl Default for TenantRecord {
    fn default() -> Self {
        Self {
            name: String::new(),
            maxmemory: 0,
            local_memory: None,
            enforced: false,
            change_log_bytes: None,
            index_memory: 0,
            max_requests: 0,
            max_write_bytes: 0,
            port: 0,
            tls: false,
            allow_migrate: false,
            founders: Vec::new(),
            restoring_on: None,
            importing: None,
            replicas: 3,
            placement: Vec::new(),
            moved_because: String::new(),
            sharding: Sharding::default(),
            rebalance: false,
            plan: Vec::new(),
            planned_at_ms: None,
            floors: BTreeMap::new(),
            shard_of: None,
            stop_permit: None,
        }
    }
}

impl TenantRecord {
    /// The limit of the memory that its clients cause on each member. By default it follows from the quota, if there is
    /// one.
    pub fn local_limit(&self) -> Option<u64> {
        let (least, most) = DEFAULT_LOCAL_BYTES;
        self.local_memory.or((self.maxmemory > 0).then_some(self.maxmemory.clamp(least, most)))
    }

    /// The limit of each member's copy of its change log. By default it follows from the quota, if that is enforced.
    pub fn change_log_limit(&self) -> Option<u64> {
        let of_quota = self.maxmemory.saturating_mul(CHANGE_LOG_QUOTAS).max(LEAST_CHANGE_LOG_BYTES);
        match self.change_log_bytes? {
            0 => (self.enforced && self.maxmemory > 0).then_some(of_quota),
            bytes => Some(bytes),
        }
    }

    /// The limit of the memory that its search indexes take on each member. By default it is the quota, if there is
    /// one.
    pub fn index_limit(&self) -> Option<u64> {
        [self.index_memory, self.maxmemory].into_iter().find(|bytes| *bytes > 0)
    }

    /// Whether a restore still copies the first state to its replicas. Its placement and its shards must stay
    /// meanwhile.
    pub fn is_seeding(&self) -> bool {
        self.restoring_on.is_some() && self.importing.is_none()
    }

    /// Its placement, according to this version of the catalog.
    pub fn placement(&self, version: u64) -> Placement {
        Placement { version, replicas: self.placement.iter().copied().collect() }
    }

    /// The placement number of the replica that a member should have.
    pub fn number_on(&self, member: MemberId) -> Option<u32> {
        self.placement.iter().find(|(id, _)| *id == member).map(|(_, number)| *number)
    }

    /// The record.
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Reads a record. An invalid one yields a tenant without a name, which nobody can reach, and whose data stays.
    pub fn decode(record: &[u8]) -> Self {
        serde_json::from_slice(record).unwrap_or_default()
    }

    /// The record of `default`. Only its shards and their number of replicas count.
    pub fn of_default(catalog: &Catalog) -> Self {
        Self { name: DEFAULT_TENANT.to_owned(), allow_migrate: true, ..Self::decode(&catalog.main) }
    }

    /// All other tenants of a catalog, and all shards that are not primary, by their groups.
    pub fn all(catalog: &Catalog) -> BTreeMap<GroupId, Self> {
        catalog.records.iter().map(|(id, record)| (*id, Self::decode(record))).collect()
    }

    /// The port on a member with this `tenant-port-offset`.
    pub fn port_with(&self, offset: i32) -> Option<u16> {
        u16::try_from(i32::from(self.port) + offset).ok().filter(|port| self.port != 0 && *port != 0)
    }
}

/// Checks the name of a new tenant. It has no dot, because that separates it from the user in `AUTH shop.alice`.
///
/// # Errors
/// What is wrong with it.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
    if name.len() > NAME_BYTES
        || !name.bytes().all(is_valid)
        || !name.starts_with(|first: char| first.is_ascii_alphanumeric())
    {
        return Err(format!(
            "a tenant's name has 1 to {NAME_BYTES} lower-case letters, digits, '-' and '_', and starts with a letter or a digit"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A renamed field would silently get its default.
    #[test]
    fn a_stored_record_is_read_and_written_unchanged() {
        let files = [
            (include_str!("../../../tests/formats/tenant-v1.json"), false, 1 << 30, None),
            (include_str!("../../../tests/formats/tenant-enforced-v1.json"), true, 64 << 20, None),
            (include_str!("../../../tests/formats/tenant-balanced-v1.json"), false, 1 << 30, None),
            (include_str!("../../../tests/formats/tenant-capped-v1.json"), true, 64 << 20, Some(32 << 30)),
        ];
        for (stored, enforced, local_limit, change_log_limit) in files {
            let record = TenantRecord::decode(stored.as_bytes());
            assert_eq!((record.enforced, record.local_limit()), (enforced, Some(local_limit)));
            assert_eq!(record.change_log_limit(), change_log_limit);
            assert_eq!(record.encode(), stored.trim_end());
        }
    }

    #[test]
    fn roles_are_stored_beside_the_fields_of_earlier_versions() {
        let stored = include_str!("../../../tests/formats/tenant-roles-v1.json");
        let catalog = Catalog { main: stored.into(), ..Catalog::default() };
        let extension = RecordExtension::of(&catalog, 1);
        let record = TenantRecord::decode(stored.as_bytes());

        assert_eq!(extension.members_in(&record, quorate_raft::ReplicaRole::ReadReplica), [4]);
        assert_eq!(extension.encode_with(&record), stored.trim_end());
        assert_eq!(RecordExtension::default().encode_with(&record), record.encode());
    }

    #[test]
    fn a_tenants_own_appendfsync_is_stored() {
        let stored = include_str!("../../../tests/formats/tenant-fsync-v1.json");
        let extension = RecordExtension::of(&Catalog { main: stored.into(), ..Catalog::default() }, 1);

        assert_eq!(extension.appendfsync, TenantFsync::Everysec);
        assert_eq!(extension.encode_with(&TenantRecord::decode(stored.as_bytes())), stored.trim_end());
    }

    #[test]
    fn the_limit_of_indexes_is_stored_and_defaults_to_the_quota() {
        let stored = include_str!("../../../tests/formats/tenant-indexed-v1.json");
        let record = TenantRecord::decode(stored.as_bytes());
        assert_eq!(record.encode(), stored.trim_end());
        assert_eq!(record.index_limit(), Some(2 << 30));

        assert_eq!(TenantRecord { index_memory: 0, ..record }.index_limit(), Some(8 << 30));
        assert_eq!(TenantRecord::default().index_limit(), None);
    }
}
