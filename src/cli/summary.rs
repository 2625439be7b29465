//! The part of `quorate status` that sums up the cluster, and names the tenants in trouble.

use std::collections::BTreeMap;

use quorate_admin::summary::{ClusterView, REPAIR_WARNING, SHARD_ADVICE, TroubleView};
use quorate_cluster::api::extension::{READ_REPLICA, WITNESS};
use quorate_cluster::api::{MembersView, ShardsView, StatusView, TenantView};
use quorate_common::metrics::backups::BACKUP_WARNING;
use serde::Deserialize;

use super::Target;
use super::shard::{members_without_data, resharding_text};
use super::table::bytes;

/// The number of tenants that a line names. The loss of one member can affect hundreds.
const NAMED: usize = 5;

/// The fields of `GET /v1/overview` that the summary needs.
#[derive(Deserialize)]
pub(super) struct Summary {
    pub(super) cluster: ClusterView,
    group: MembersView,
    placement: Option<ShardsView>,
    #[serde(default)]
    pub(super) tenants: Vec<TenantView>,
    #[serde(default)]
    reports: Vec<Report>,
}

/// What one member reports.
#[derive(Deserialize)]
struct Report {
    status: StatusView,
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

impl Summary {
    /// `None` if the member is still starting, or runs an older version. With `--tenant`, it has only that tenant and
    /// its troubles.
    pub(super) fn fetch(target: &Target) -> Option<Self> {
        let mut of_cluster = target.clone();
        let tenant = of_cluster.access.tenant.take();
        let mut summary: Self = serde_json::from_value(of_cluster.client().ok()?.get("/v1/overview").ok()?).ok()?;
        if let Some(name) = tenant.as_ref().and_then(|tenant| tenant.split(':').next()) {
            summary.cluster.troubles.retain(|trouble| trouble.tenant == name);
            summary.tenants.retain(|tenant| tenant.name == name);
        }
        Some(summary)
    }

    /// The totals and the moves, one per line.
    pub(super) fn totals(&self) -> String {
        let Self { cluster, group, placement, .. } = self;
        let lacks_data = placement.as_ref().map(members_without_data).unwrap_or_default();
        let healthy =
            group.members.iter().filter(|member| member.health == "ok" && !lacks_data.contains(&member.id)).count();
        let mut moves: Vec<String> = placement.iter().flat_map(|view| &view.resharding).map(resharding_text).collect();
        if cluster.moving_shards > 0 {
            moves.push(format!("replicas of {}: see 'quorate shard list'", counted(cluster.moving_shards, "shard")));
        }
        let lines = [
            ("members", format!("{}, {healthy} healthy", group.members.len())),
            ("tenants", format!("{}, with {}", cluster.tenants, counted(cluster.shards, "shard"))),
            ("keys", cluster.keys.to_string()),
            (
                "memory",
                format!("{} of data; the members use {}", bytes(cluster.data_bytes), bytes(cluster.used_memory)),
            ),
            ("moves", if moves.is_empty() { "none".to_owned() } else { moves.join("\n              ") }),
        ];
        let roles = self.roles().map(|text| ("roles", text));
        lines.into_iter().chain(roles).map(|(label, text)| format!("  {label:<12}{text}\n")).collect()
    }

    /// Counts the working replicas that are no voters with data. `None` if there are none.
    fn roles(&self) -> Option<String> {
        let replicas = self.placement.iter().flat_map(|view| &view.shards).flat_map(|shard| &shard.replicas);
        let count = |(state, noun)| {
            let working = replicas.clone().filter(|replica| replica.state == state).count();
            (working > 0).then(|| counted(working, noun))
        };

        let roles = [(READ_REPLICA, READ_REPLICA), (WITNESS, "witness replica")];
        let counts = Vec::from_iter(roles.into_iter().filter_map(count));
        (!counts.is_empty()).then(|| counts.join(", "))
    }

    /// One line for each damaged or repaired replica of any member.
    pub(super) fn repairs(&self) -> String {
        let mut lines = String::new();
        for Report { status } in &self.reports {
            for warning in status.warnings.iter().filter(|warning| warning.starts_with(REPAIR_WARNING)) {
                lines += &format!("  REPAIR      member {}: {warning}\n", status.id);
            }
        }
        lines
    }

    /// One line for each problem with the backups of a member other than `asked`, whose own warnings are shown anyway.
    pub(super) fn backup_problems(&self, asked: u64) -> String {
        let mut lines = String::new();
        for Report { status } in self.reports.iter().filter(|report| report.status.id != asked) {
            for problem in status.warnings.iter().filter_map(|warning| warning.strip_prefix(BACKUP_WARNING)) {
                lines += &format!("  BACKUPS     member {}: {problem}\n", status.id);
            }
        }
        lines
    }

    /// One line for each saturated shard whose leader is not `asked`, whose own warnings are shown anyway.
    pub(super) fn shard_advice(&self, asked: u64) -> String {
        let mut lines = String::new();
        for Report { status } in self.reports.iter().filter(|report| report.status.id != asked) {
            for advice in status.warnings.iter().filter(|warning| warning.starts_with(SHARD_ADVICE)) {
                lines += &format!("  WARNING     member {}: {advice}\n", status.id);
            }
        }
        lines
    }

    /// One line for each problem, with the tenants that have it.
    pub(super) fn troubles(&self) -> String {
        let mut by_message: BTreeMap<&str, BTreeMap<&str, Vec<u64>>> = BTreeMap::new();
        for TroubleView { tenant, shard, message, .. } in &self.cluster.troubles {
            by_message.entry(message).or_default().entry(tenant).or_default().extend(shard);
        }
        let name = |(tenant, shards): (&str, Vec<u64>)| match shards[..] {
            [] => tenant.to_owned(),
            [shard] => format!("{tenant} (shard {shard})"),
            _ => format!("{tenant} ({} shards)", shards.len()),
        };
        let line = |(message, tenants): (&str, BTreeMap<&str, Vec<u64>>)| {
            let names: Vec<String> = tenants.into_iter().map(name).collect();
            let (named, others) = names.split_at(names.len().min(NAMED));
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            format!("  TROUBLE     {}{more}: {message}\n", named.join(", "))
        };
        by_message.into_iter().map(line).collect()
    }
}
