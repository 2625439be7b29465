//! The record of earlier releases. New code does not use it.

#![allow(missing_docs, reason = "`TenantRecord` is documented")]

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_raft::{Catalog, GroupId, MemberId, Placement};
use serde::{Deserialize, Serialize};

use super::{Sharding, TenantRecord};

/// A [`TenantRecord`] with only the fields of version 0.3.0. Each reads the JSON of the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleasedRecord {
    pub name: String,
    pub maxmemory: u64,
    pub port: u16,
    pub tls: bool,
    pub allow_migrate: bool,
    pub founders: Vec<MemberId>,
    pub restoring_on: Option<MemberId>,
    pub replicas: usize,
    pub placement: Vec<(MemberId, u32)>,
    pub moved_because: String,
    #[serde(skip_serializing_if = "Sharding::is_default")]
    pub sharding: Sharding,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard_of: Option<GroupId>,
}

impl Default for ReleasedRecord {
    fn default() -> Self {
        Self::of(TenantRecord::default())
    }
}

impl ReleasedRecord {
    pub(crate) fn of(record: TenantRecord) -> Self {
        Self {
            name: record.name,
            maxmemory: record.maxmemory,
            port: record.port,
            tls: record.tls,
            allow_migrate: record.allow_migrate,
            founders: record.founders,
            restoring_on: record.restoring_on,
            replicas: record.replicas,
            placement: record.placement,
            moved_because: record.moved_because,
            sharding: record.sharding,
            shard_of: record.shard_of,
        }
    }

    /// The record of a tenant that is not enforced.
    pub(crate) fn current(&self) -> TenantRecord {
        TenantRecord::decode(&self.encode())
    }

    pub fn placement(&self, version: u64) -> Placement {
        self.current().placement(version)
    }

    pub fn number_on(&self, member: MemberId) -> Option<u32> {
        self.current().number_on(member)
    }

    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    pub fn decode(record: &[u8]) -> Self {
        Self::of(TenantRecord::decode(record))
    }

    pub fn of_default(catalog: &Catalog) -> Self {
        Self::of(TenantRecord::of_default(catalog))
    }

    pub fn all(catalog: &Catalog) -> BTreeMap<GroupId, Self> {
        TenantRecord::all(catalog).into_iter().map(|(id, record)| (id, Self::of(record))).collect()
    }

    pub fn port_with(&self, offset: i32) -> Option<u16> {
        self.current().port_with(offset)
    }
}
