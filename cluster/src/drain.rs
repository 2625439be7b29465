//! Begins and ends the *drain* of a member. A drain is only a mark in the catalog; the placer then moves the member's
//! replicas to other members.

use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::{RecordExtension, TenantRecord};
use serde_json::{Value, json};

use crate::api::ApiError;
use crate::cluster::Cluster;

impl Cluster {
    /// Marks a member as draining, if the others can hold its replicas. Leader only.
    pub(crate) async fn begin_drain(&self, id: MemberId) -> Result<Value, ApiError> {
        self.supports_tenants()?;
        let is_member = self.has_member(id)?;

        self.change_catalog(|catalog, voters| {
            if !is_member {
                return Err(ChangeError::NoSuchMember(id).into());
            }
            let other_hosts = catalog.hosts(&voters).into_iter().filter(|other| *other != id).count();
            check_enough_hosts(catalog, other_hosts)?;
            Ok(CatalogChange::Draining(id, true))
        })
        .await?;

        tracing::info!(member = id, "draining a member on request");
        Ok(json!({ "id": id, "draining": true }))
    }

    /// Lets a member take replicas again. Leader only.
    pub(crate) async fn end_drain(&self, id: MemberId) -> Result<Value, ApiError> {
        self.supports_tenants()?;
        let is_member = self.has_member(id)?;

        self.change_catalog(|_, _| {
            if !is_member {
                return Err(ChangeError::NoSuchMember(id).into());
            }
            Ok(CatalogChange::Draining(id, false))
        })
        .await?;

        tracing::info!(member = id, "drain ended on request");
        Ok(json!({ "id": id, "draining": false }))
    }
}

/// Checks that this number of members can hold the replicas of each shard.
///
/// All shards count, not only those on the drained member: a replica that leaves another drained member may need this
/// one. Read replicas do not count, because a shard can do without them.
fn check_enough_hosts(catalog: &Catalog, hosts: usize) -> Result<(), ApiError> {
    let copies = |group: GroupId, record: &TenantRecord| {
        RecordExtension::of(catalog, group).members_in(record, ReplicaRole::Voter).len()
    };
    let needs_more = |(group, record): &(GroupId, TenantRecord)| copies(*group, record).min(record.replicas) > hosts;

    let why = match TenantRecord::all(catalog).into_iter().find(needs_more) {
        Some((group, record)) => format!(
            "the tenant {} has {} replicas, but only {hosts} other members could hold them",
            record.name,
            copies(group, &record)
        ),
        None if hosts == 0 => "no other member could take over".to_owned(),
        None => return Ok(()),
    };
    Err(ApiError::new(409, "too_few_members", why, "nothing was changed: add a member first"))
}
