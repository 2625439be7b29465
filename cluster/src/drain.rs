//! Begins and ends the *drain* of a member. A drain is only a mark in the catalog; the placer then moves the member's
//! replicas to other members.

use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::{RecordExtension, TenantRecord};
use serde_json::{Value, json};

use crate::api::ApiError;
use crate::cluster::Cluster;
use crate::hosts::Hosts;

impl Cluster {
    /// Marks a member as draining, if the others can hold its replicas. Leader only.
    pub(crate) async fn begin_drain(&self, id: MemberId) -> Result<Value, ApiError> {
        self.supports_tenants()?;
        let is_member = self.has_member(id)?;

        self.change_catalog(|catalog, _| {
            if !is_member {
                return Err(ChangeError::NoSuchMember(id).into());
            }
            check_enough_hosts(catalog, &Hosts::of(catalog, self.meta()?.group(), Some(id)))?;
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

/// Checks that these members can hold the replicas of each shard.
///
/// All shards count, not only those on the drained member: a replica that leaves another drained member may need this
/// one. Read replicas do not count, because a shard can do without them.
fn check_enough_hosts(catalog: &Catalog, hosts: &Hosts) -> Result<(), ApiError> {
    let records = TenantRecord::all(catalog);
    let why = match records.iter().find_map(|(group, record)| why_too_few(catalog, *group, record, hosts)) {
        Some(why) => why,
        None if hosts.for_copies == 0 => "no other member could take over".to_owned(),
        None => return Ok(()),
    };
    Err(ApiError::new(409, "too_few_members", why, "nothing was changed: add a member first"))
}

/// Returns why these members could not hold the voters of a shard, if they could not.
fn why_too_few(catalog: &Catalog, group: GroupId, record: &TenantRecord, hosts: &Hosts) -> Option<String> {
    let extension = RecordExtension::of(catalog, group);
    let placed = extension.members_in(record, ReplicaRole::Voter).len();
    let has_witness = !extension.members_in(record, ReplicaRole::Witness).is_empty();

    // A shard's own record keeps the number that its tenant had at the shard's creation.
    let wanted = match record.shard_of {
        Some(primary) => {
            catalog
                .records
                .get(&primary)
                .map_or_else(|| TenantRecord::of_default(catalog), |tenant| TenantRecord::decode(tenant))
                .replicas
        }
        None => record.replicas,
    };
    let copies = placed.min(wanted);
    let name = &record.name;

    if copies > hosts.for_copies {
        let others = hosts.for_copies;
        return Some(format!(
            "the tenant {name} has {placed} replicas, but only {others} other members could hold them"
        ));
    }
    let needs_witness = copies.is_multiple_of(2) && (has_witness || copies == wanted);
    (needs_witness && hosts.voters() == copies).then(|| {
        format!(
            "the tenant {name} has {copies} replicas and a witness, but only {copies} other members could hold them"
        )
    })
}
