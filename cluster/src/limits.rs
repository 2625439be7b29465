//! Warns when the limits of the tenants cannot keep them apart.

use std::collections::BTreeMap;

use quorate_common::metrics::process::format_size;
use quorate_keyspace::level;
use quorate_raft::{GroupId, MemberId};
use quorate_shard::catalog::{MAX_SHARDS, TenantRecord};
use quorate_shard::shard::roster::Listed;

use crate::cluster::Cluster;

/// The number of tenants that a warning names.
const NAMED: usize = 5;
/// A smaller quota has probably lost its unit.
const PLAUSIBLE_QUOTA_BYTES: u64 = 1 << 20;

type Records = BTreeMap<GroupId, TenantRecord>;

/// The sum of the quotas on each member. A shard counts for the part that its buckets have of all.
fn quotas_by_member(records: &Records) -> BTreeMap<MemberId, u64> {
    let mut sums = BTreeMap::<MemberId, u64>::new();
    for (primary, tenant) in records.iter().filter(|(_, tenant)| tenant.maxmemory > 0) {
        for (group, buckets) in tenant.sharding.buckets(*primary) {
            let part = u128::from(tenant.maxmemory) * u128::from(buckets.count_ones()) / MAX_SHARDS as u128;
            for (member, _) in records.get(&group).into_iter().flat_map(|shard| &shard.placement) {
                let sum = sums.entry(*member).or_default();
                *sum = sum.saturating_add(part as u64);
            }
        }
    }
    sums
}

/// `limits` has the `maxmemory` of each member.
fn excess_warning(records: &Records, limits: impl Iterator<Item = (MemberId, u64)>) -> Option<String> {
    let sums = quotas_by_member(records);
    let mut exceeded = limits
        .filter_map(|(id, limit)| Some((id, limit, *sums.get(&id)?)))
        .filter(|(_, limit, sum)| (1..*sum).contains(limit));
    let (id, limit, sum) = exceeded.next()?;
    let others = match exceeded.count() {
        0 => String::new(),
        1 => ", and likewise on 1 other member".to_owned(),
        count => format!(", and likewise on {count} other members"),
    };
    Some(format!(
        "the quotas on member {id} ({}) exceed its maxmemory ({}){others}, so one tenant can cause -OOM for all: lower \
         the quotas, raise maxmemory, or add members",
        format_size(sum),
        format_size(limit)
    ))
}

fn tiny_quota_warning(tenant: &TenantRecord) -> Option<String> {
    let TenantRecord { name, maxmemory, .. } = tenant;
    (1..PLAUSIBLE_QUOTA_BYTES).contains(maxmemory).then(|| {
        format!(
            "the quota of {name} is only {}, and a size without a unit means bytes: to raise it, run 'quorate tenant set \
             {name} --maxmemory SIZE' with a size such as 512mb or 8gb",
            format_size(*maxmemory)
        )
    })
}

fn unenforced_warning(records: &Records) -> Option<String> {
    let tenants = records.values().filter(|tenant| tenant.shard_of.is_none() && !tenant.enforced);
    let names: Vec<&str> = tenants.map(|tenant| tenant.name.as_str()).collect();
    let (named, others) = names.split_at(names.len().min(NAMED));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    (!named.is_empty()).then(|| {
        format!(
            "the memory limits of {}{more} are not enforced: check their use with 'quorate tenant list', then run \
             'quorate tenant set NAME --enforce'",
            named.join(", ")
        )
    })
}

impl Cluster {
    /// Whether all members can enforce both accounts of a tenant.
    pub fn can_enforce(&self) -> bool {
        self.meta().is_ok_and(|meta| meta.engine().level() >= level::ENFORCED_LIMITS)
    }

    /// A record with the limits of a new tenant, as far as all members support them.
    pub fn new_tenant(&self) -> TenantRecord {
        let limits_change_log = self.meta().is_ok_and(|meta| meta.engine().level() >= level::RESOURCE_LIMITS);
        TenantRecord {
            enforced: self.can_enforce(),
            change_log_bytes: limits_change_log.then_some(0),
            ..TenantRecord::default()
        }
    }

    /// The warnings for `quorate status`.
    pub fn limit_warnings(&self, members: &[Listed]) -> Vec<String> {
        let Ok(meta) = self.meta() else { return Vec::new() };
        let records = TenantRecord::all(&meta.group().catalog());
        let unenforced = unenforced_warning(&records).filter(|_| self.can_enforce());
        excess_warning(&records, members.iter().map(limit_of)).into_iter().chain(unenforced).collect()
    }

    /// The warning for the response to a change of this tenant: its quota is tiny, or all quotas exceed the memory of a
    /// member.
    pub(crate) async fn quota_warning(&self, tenant: &TenantRecord) -> Option<String> {
        let meta = self.meta().ok()?;
        let members = self.member.roster.list(meta, &meta.group().status().await);
        let excess = excess_warning(&TenantRecord::all(&meta.group().catalog()), members.iter().map(limit_of));
        tiny_quota_warning(tenant).into_iter().chain(excess).reduce(|first, second| format!("{first}; {second}"))
    }
}

fn limit_of(member: &Listed) -> (MemberId, u64) {
    (member.status.id, member.profile.maxmemory)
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

        let warning = |limits: [u64; 4]| excess_warning(&records, (1..).zip(limits));
        assert_eq!(warning([100, 350, 0, 1]), None);
        let said = warning([100, 349, 700, 1]).unwrap();
        assert!(said.contains("member 2 (350 B) exceed its maxmemory (349 B), and likewise on 1 other"), "{said}");
    }
}
