//! Reports the damaged replicas of this member, and their repairs.

use std::time::Duration;

use quorate_common::metrics::text::Page;
use quorate_raft::{GroupId, RepairStatus};
use quorate_shard::member::Member;
use serde::{Deserialize, Serialize};

use crate::inventory::open_tenants;

/// Begins each warning about damage or its repair, so that `quorate status` can show those of all members.
pub const REPAIR_WARNING: &str = "the replica of tenant";

/// How long the status mentions a completed repair.
const SHOWN_FOR: Duration = Duration::from_secs(24 * 3600);

/// A shard whose replica on this member is damaged or disputed, was repaired, or has kept lost writes.
struct Case {
    tenant: String,
    shard: GroupId,
    /// Commands select this shard by the tenant's name alone.
    is_primary: bool,
    status: RepairStatus,
}

fn cases(member: &Member) -> Vec<Case> {
    let mut cases = Vec::new();
    for tenant in open_tenants(member) {
        for shard in tenant.shards() {
            let mut status = shard.executor().engine().integrity().status();
            // The replica may have moved to another member.
            let has_replica = shard.group().replica_number().is_some();
            status.is_damaged &= has_replica;
            status.is_disputed &= has_replica && !shard.group().is_witness();
            // The operator ends this trouble by deleting the file.
            status.lost_writes.retain(|file| file.exists());
            if status.is_damaged || status.is_disputed || status.repairs > 0 || !status.lost_writes.is_empty() {
                let is_primary = shard.executor().engine().is_primary();
                cases.push(Case { tenant: tenant.name().to_owned(), shard: shard.id(), is_primary, status });
            }
        }
    }
    cases
}

/// A replica that is damaged, unloaded or disputed, as its member reports it for the overview.
#[derive(Serialize, Deserialize)]
pub(crate) struct DamagedReplica {
    pub(crate) tenant: String,
    pub(crate) shard: GroupId,
    pub(crate) member: u64,
}

pub(crate) fn damaged_replicas(member: &Member) -> Vec<DamagedReplica> {
    replicas_with(member, |status| status.is_damaged)
}

/// The replicas that differ from another, while no majority shows which is right.
pub(crate) fn disputed_replicas(member: &Member) -> Vec<DamagedReplica> {
    replicas_with(member, |status| status.is_disputed && !status.is_damaged)
}

/// The replicas that have kept acknowledged writes which the others have lost.
pub(crate) fn replicas_with_lost_writes(member: &Member) -> Vec<DamagedReplica> {
    replicas_with(member, |status| !status.lost_writes.is_empty())
}

fn replicas_with(member: &Member, is_wanted: fn(&RepairStatus) -> bool) -> Vec<DamagedReplica> {
    let Some(id) = member.meta().map(|meta| meta.group().member_id()) else { return Vec::new() };
    let wanted = cases(member).into_iter().filter(|case| is_wanted(&case.status));
    wanted.map(|Case { tenant, shard, .. }| DamagedReplica { tenant, shard, member: id }).collect()
}

pub(crate) fn metrics(page: &mut Page, member: &Member) {
    let cases = cases(member);
    let damaged = cases.iter().filter(|case| case.status.is_damaged).count();
    let repairs: u64 = cases.iter().map(|case| case.status.repairs).sum();

    page.gauge(
        "quorate_replicas_damaged",
        "Replicas of this member that are damaged or too large for its memory, and not replaced yet.",
        damaged as f64,
    );
    page.gauge(
        "quorate_lost_write_files",
        "Files in which this member keeps acknowledged writes that the other members have lost.",
        cases.iter().map(|case| case.status.lost_writes.len()).sum::<usize>() as f64,
    );
    page.counter("quorate_replica_repairs_total", "Completed repairs of this member's replicas.", repairs);
}

/// The warnings for `quorate status`.
pub(crate) fn warnings(member: &Member) -> Vec<String> {
    let cases = cases(member);
    let lost = Vec::from_iter(cases.iter().flat_map(lost_write_warnings));
    lost.into_iter().chain(cases.into_iter().filter_map(warning)).collect()
}

fn lost_write_warnings(Case { tenant, shard, status, .. }: &Case) -> impl Iterator<Item = String> {
    status.lost_writes.iter().map(move |file| {
        format!(
            "{REPAIR_WARNING} {tenant}, shard {shard}, had acknowledged writes that the other members have lost. Take \
             what you need from {}, and then delete that file",
            file.display()
        )
    })
}

fn warning(Case { tenant, shard, is_primary, status }: Case) -> Option<String> {
    let was_too_large = status.was_too_large();
    let RepairStatus { is_damaged, is_disputed, reason, obstacle, repairs, since_repair, kept_in, .. } = status;
    let kept = kept_in.map_or(String::new(), |path| format!(". The data in question is kept in {}", path.display()));
    let replica = format!("{REPAIR_WARNING} {tenant}, shard {shard},");

    if was_too_large {
        return is_damaged
            .then(|| format!("{replica} is unloaded: {reason}. Give the member more memory, or delete keys"));
    }
    if is_damaged {
        let progress = obstacle.map_or("It is being repaired".to_owned(), |why| format!("Its repair waits: {why}"));
        return Some(format!("{replica} is damaged: {reason}. {progress}{kept}"));
    }
    if is_disputed {
        let selection =
            if is_primary { format!("--tenant {tenant}") } else { format!("--tenant {tenant} --shard {shard}") };
        return Some(format!(
            "{replica} is disputed: the replicas have different data, and nothing shows yet which is right. No data \
             was changed. If this lasts, compare their data, and name a right member: quorate check {selection} --trust ID{kept}"
        ));
    }

    let minutes = since_repair.filter(|time| *time < SHOWN_FOR)?.as_secs() / 60;
    Some(format!(
        "{replica} was repaired {minutes} min ago (repair {repairs} since the start): {reason}. Check this machine's disk and memory{kept}"
    ))
}
