//! Warns operators about tenants: limits that cannot keep the tenants apart, copies that one zone has a majority of,
//! and requests that are about to fail because they copy too much between shards. A warning refuses nothing.

use std::collections::{BTreeMap, BTreeSet};

use quorate_common::metrics::cross_slot::LARGE_COPY;
use quorate_common::metrics::process::format_size;
use quorate_keyspace::colocation::advice;
use quorate_keyspace::level;
use quorate_raft::{Catalog, Group, GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::{DEFAULT_TENANT, MAX_SHARDS, RecordExtension, TenantRecord};
use quorate_shard::shard::roster::Listed;

use crate::cluster::Cluster;

/// The number of tenants that a warning names.
const MAX_NAMED_TENANTS: usize = 5;
/// A smaller quota has probably lost its unit.
const PLAUSIBLE_QUOTA_BYTES: u64 = 1 << 20;

type Records = BTreeMap<GroupId, TenantRecord>;

/// A member's `maxmemory`; 0: none.
struct MemberLimit {
    id: MemberId,
    maxmemory: u64,
}

impl MemberLimit {
    fn of(member: &Listed) -> Self {
        Self { id: member.status.id, maxmemory: member.profile.maxmemory }
    }
}

impl Cluster {
    /// Whether all members can enforce both limits of a tenant's memory: its quota, and that of its local memory.
    pub fn can_enforce(&self) -> bool {
        self.meta().is_ok_and(|meta| meta.engine().level() >= level::ENFORCED_LIMITS)
    }

    /// The warnings about limits for `quorate status`.
    pub fn limit_warnings(&self, members: &[Listed]) -> Vec<String> {
        let Ok(meta) = self.meta() else { return Vec::new() };
        let records = records_without_witnesses(&meta.group().catalog());

        let mut warnings = Vec::new();
        warnings.extend(excess_warning(&records, members.iter().map(MemberLimit::of)));
        if self.can_enforce() {
            warnings.extend(unenforced_warning(&records));
        }

        let default = TenantRecord::of_default(&meta.group().catalog());
        let tenants = records.values().filter(|record| record.shard_of.is_none());
        warnings.extend(zone_warning(meta.group(), members, [&default].into_iter().chain(tenants)));
        warnings
    }

    /// The warning for the response to a change of this tenant: its quota is tiny, all quotas exceed the memory of a
    /// member, or it would not survive the loss of a zone.
    pub(crate) async fn quota_warning(&self, tenant: &TenantRecord) -> Option<String> {
        let meta = self.meta().ok()?;
        let members = self.member.roster.list(meta, &meta.group().status().await);
        let records = records_without_witnesses(&meta.group().catalog());

        let mut warnings = Vec::new();
        warnings.extend(tiny_quota_warning(tenant));
        warnings.extend(zone_warning(meta.group(), &members, [tenant].into_iter()));
        warnings.extend(excess_warning(&records, members.iter().map(MemberLimit::of)));
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    /// Warnings about the recent requests of this member's clients that have copied large values between shards.
    pub fn large_copies(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for tenant in self.member.tenants.all() {
            let Some(routes) = tenant.ready().and_then(|router| router.routes()) else { continue };

            // The kind of such a request ends with the rule that would avoid its copies. The tenant may have that rule
            // by now.
            let recent = tenant.metrics.cross_slot.recent(self.member.env.wall_ms());
            let rules = recent.keys().filter_map(|kind| kind.strip_prefix(LARGE_COPY));
            for rule in rules.filter(|rule| !routes.colocation().covers(rule.as_bytes())) {
                warnings.push(large_copy_warning(tenant.name(), rule));
            }
        }
        warnings
    }
}

/// Returns all records, with only those replicas in their placements that hold data.
fn records_without_witnesses(catalog: &Catalog) -> Records {
    let mut records = TenantRecord::all(catalog);
    for (group, record) in &mut records {
        let extension = RecordExtension::of(catalog, *group);
        record.placement.retain(|(id, _)| extension.role_of(*id) != ReplicaRole::Witness);
    }
    records
}

/// Warns if the quotas of the replicas on a member add up to more than its `maxmemory`. Names the first such member.
fn excess_warning(records: &Records, limits: impl Iterator<Item = MemberLimit>) -> Option<String> {
    let sums = quotas_by_member(records);
    let quotas_on = |id: MemberId| sums.get(&id).copied().unwrap_or(0);

    let mut exceeded = limits.filter(|limit| limit.maxmemory > 0 && quotas_on(limit.id) > limit.maxmemory);
    let MemberLimit { id, maxmemory } = exceeded.next()?;
    let others = match exceeded.count() {
        0 => String::new(),
        1 => ", and likewise on 1 other member".to_owned(),
        count => format!(", and likewise on {count} other members"),
    };

    Some(format!(
        "the quotas on member {id} ({}) exceed its maxmemory ({}){others}, so one tenant can cause -OOM for all: lower \
         the quotas, raise maxmemory, or add members",
        format_size(quotas_on(id)),
        format_size(maxmemory)
    ))
}

/// Returns the sum of the quotas on each member. A shard counts for its share of the tenant's buckets.
fn quotas_by_member(records: &Records) -> BTreeMap<MemberId, u64> {
    let mut sums = BTreeMap::<MemberId, u64>::new();
    for (primary, tenant) in records.iter().filter(|(_, tenant)| tenant.maxmemory > 0) {
        for (group, buckets) in tenant.sharding.buckets(*primary) {
            let Some(shard) = records.get(&group) else { continue };
            let share = u128::from(tenant.maxmemory) * u128::from(buckets.count_ones()) / MAX_SHARDS as u128;

            for (member, _) in &shard.placement {
                let sum = sums.entry(*member).or_default();
                *sum = sum.saturating_add(share as u64);
            }
        }
    }
    sums
}

/// Warns if a cluster has a witness member beside two zones with data, and a tenant's copies are an odd number. The
/// cluster then survives the loss of either zone, but that tenant does not. Names the first such tenant.
fn zone_warning<'a>(
    meta: &Group,
    members: &[Listed],
    mut tenants: impl Iterator<Item = &'a TenantRecord>,
) -> Option<String> {
    let with_data = meta.voters_with_data();
    let hosts = members.iter().filter(|member| with_data.contains(&member.status.id));
    let zones: BTreeSet<&str> = hosts.map(|member| member.profile.zone.as_deref()).collect::<Option<_>>()?;
    if zones.len() != 2 || meta.witnesses().is_empty() {
        return None;
    }

    let is_placed = |tenant: &TenantRecord| tenant.name != DEFAULT_TENANT || tenant.sharding.wanted > 1;
    let has_odd_copies = |tenant: &TenantRecord| !tenant.replicas.min(with_data.len()).is_multiple_of(2);
    let name = &tenants.find(|tenant| is_placed(tenant) && has_odd_copies(tenant))?.name;
    Some(format!(
        "one zone has most copies of {name}, so the loss of that zone can lose writes: run 'quorate tenant set {name} \
         --replicas 2', or 4"
    ))
}

fn tiny_quota_warning(tenant: &TenantRecord) -> Option<String> {
    let name = &tenant.name;
    let is_tiny = tenant.maxmemory > 0 && tenant.maxmemory < PLAUSIBLE_QUOTA_BYTES;

    is_tiny.then(|| {
        format!(
            "the quota of {name} is only {}, and a size without a unit means bytes: to raise it, run 'quorate tenant \
             set {name} --maxmemory SIZE' with a size such as 512mb or 8gb",
            format_size(tenant.maxmemory)
        )
    })
}

fn unenforced_warning(records: &Records) -> Option<String> {
    let unenforced = records.values().filter(|tenant| tenant.shard_of.is_none() && !tenant.enforced);
    let names: Vec<&str> = unenforced.map(|tenant| tenant.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }

    let (named, others) = names.split_at(names.len().min(MAX_NAMED_TENANTS));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!(
        "the memory limits of {}{more} are not enforced: check their use with 'quorate tenant list', then run \
         'quorate tenant set NAME --enforce'",
        named.join(", ")
    ))
}

/// `rule` is the colocation rule that would avoid the copies; empty if there is none.
fn large_copy_warning(tenant: &str, rule: &str) -> String {
    let or_rule =
        if rule.is_empty() { String::new() } else { format!(", or the colocation rule {}", advice::quoted(rule)) };
    format!(
        "requests to {tenant} have copied over 1 MB between shards, and fail at 16 MB: give their keys one hash \
         tag{or_rule}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(members: &[MemberId], maxmemory: u64) -> TenantRecord {
        TenantRecord { maxmemory, placement: members.iter().map(|id| (*id, 0)).collect(), ..TenantRecord::default() }
    }

    #[test]
    fn a_member_counts_the_quotas_of_its_replicas() {
        let mut split = on(&[1], 1000);
        split.sharding.owners = (0..MAX_SHARDS).map(|bucket| if bucket < 32 { 4 } else { 5 }).collect();
        let records = Records::from([(2, on(&[1, 2], 100)), (3, split), (4, on(&[2], 0)), (5, on(&[3], 0))]);
        assert_eq!(quotas_by_member(&records), BTreeMap::from([(1, 100), (2, 350), (3, 750)]));

        let limit = |(id, maxmemory)| MemberLimit { id, maxmemory };
        let warning = |limits: [u64; 4]| excess_warning(&records, (1..).zip(limits).map(limit));
        assert_eq!(warning([100, 350, 0, 1]), None);
        let said = warning([100, 349, 700, 1]).unwrap();
        assert!(said.contains("member 2 (350 B) exceed its maxmemory (349 B), and likewise on 1 other"), "{said}");
    }
}
