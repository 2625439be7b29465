//! The part of a catalog record that is newer than [`TenantRecord`], whose fields a release has fixed.
//!
//! Both types read the same JSON object, and each ignores the keys of the other. A record without the newer features
//! has none of these keys, so its bytes are those of earlier versions.
//!
//! Invariant: code that changes a record writes both parts, with [`update`] or [`RecordExtension::encode_with`].

use bytes::Bytes;
use quorate_common::config::Appendfsync;
use quorate_raft::{Catalog, CatalogChange, GroupId, MemberId, ReplicaRole, Roles};
use serde::{Deserialize, Serialize};

use super::TenantRecord;

/// Maximum number of read replicas of a shard.
#[doc(hidden)]
pub const MAX_READ_REPLICAS: usize = 5;

/// When the members sync a tenant's writes.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TenantFsync {
    /// Each member follows its own `appendfsync`.
    #[default]
    Members,
    /// Before they acknowledge a write.
    Always,
    /// Within a second.
    Everysec,
}

impl TenantFsync {
    /// The value that replaces the members' setting.
    pub fn own(self) -> Option<Appendfsync> {
        match self {
            Self::Members => None,
            Self::Always => Some(Appendfsync::Always),
            Self::Everysec => Some(Appendfsync::Everysec),
        }
    }

    /// Its name in JSON and on the command line.
    pub fn word(self) -> &'static str {
        match self {
            Self::Members => "members",
            Self::Always => "always",
            Self::Everysec => "everysec",
        }
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_of_members(&self) -> bool {
        *self == Self::Members
    }
}

/// The further fields of a [`TenantRecord`].
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordExtension {
    /// Only in the record of a tenant: how many read replicas each of its shards should have.
    #[serde(skip_serializing_if = "is_zero")]
    pub read_replicas: usize,
    /// The roles of the replicas in [`TenantRecord::placement`].
    #[serde(skip_serializing_if = "Roles::is_empty")]
    pub roles: Roles,
    /// Only in the record of a tenant.
    #[serde(skip_serializing_if = "TenantFsync::is_of_members")]
    pub appendfsync: TenantFsync,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &usize) -> bool {
    *number == 0
}

impl RecordExtension {
    /// Reads the extension of a group, which may be the meta group. A deleted group has the default one.
    pub fn of(catalog: &Catalog, group: GroupId) -> Self {
        let is_meta_group = group < *catalog.allocated().start();
        let record = if is_meta_group { Some(&catalog.main) } else { catalog.records.get(&group) };
        record.and_then(|record| serde_json::from_slice(record).ok()).unwrap_or_default()
    }

    /// The whole record.
    pub fn encode_with(&self, record: &TenantRecord) -> Bytes {
        #[derive(Serialize)]
        struct Whole<'a> {
            #[serde(flatten)]
            record: &'a TenantRecord,
            #[serde(flatten)]
            extension: &'a RecordExtension,
        }

        serde_json::to_vec(&Whole { record, extension: self }).unwrap_or_default().into()
    }

    /// The role of a member that the placement lists.
    pub fn role_of(&self, member: MemberId) -> ReplicaRole {
        self.roles.get(&member).copied().unwrap_or_default()
    }

    /// Records the role of a member that the placement lists.
    pub fn set_role(&mut self, member: MemberId, role: ReplicaRole) {
        if role == ReplicaRole::Voter {
            self.roles.remove(&member);
        } else {
            self.roles.insert(member, role);
        }
    }

    /// This extension for a new group, which may have a witness.
    #[must_use]
    pub fn with_witness(mut self, witness: Option<MemberId>) -> Self {
        self.roles.extend(witness.map(|id| (id, ReplicaRole::Witness)));
        self
    }

    /// The members whose replicas have this role.
    pub fn members_in(&self, record: &TenantRecord, role: ReplicaRole) -> Vec<MemberId> {
        record.placement.iter().map(|(id, _)| *id).filter(|id| self.role_of(*id) == role).collect()
    }
}

/// Returns the change that replaces a group's record, and keeps its extension.
#[doc(hidden)]
pub fn update(catalog: &Catalog, group: GroupId, record: &TenantRecord) -> CatalogChange {
    CatalogChange::Update(group, RecordExtension::of(catalog, group).encode_with(record))
}
