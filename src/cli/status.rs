//! `quorate status`: shows the cluster, and the member that answers.

use std::process::ExitCode;

use clap::Args;
use quorate_cluster::api::extension::ExtendedMembersView;
use quorate_cluster::api::{ApiError, MemberView, StatusView};

use super::http::{self, Problem};
use super::indexes::indexes_text;
use super::summary::Summary;
use super::table::{bytes, duration, table};
use super::{ShardChoice, Target};

/// Group time ahead by less than this, in milliseconds, is not shown.
const SHOWN_AHEAD_MS: u64 = 1000;

/// Sum up the cluster, name the tenants in trouble, and show the state of a member
///
/// The command fails if no majority of the voters responds to the member, or if the member has stopped.
#[derive(Debug, Args)]
pub(super) struct Status {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    pub(super) shard: ShardChoice,
}

impl Status {
    pub(super) fn run(&self) -> Result<ExitCode, Problem> {
        let client = self.target.client()?;
        let mut answer = client.get("/v1/status")?;
        let status: StatusView = http::view(&client, answer.clone())?;
        let members = client.get("/v1/members").and_then(|answer| http::view::<ExtendedMembersView>(&client, answer));
        let lost = members.as_ref().ok().and_then(|members| members.base.lost_majority());
        let code = if lost.is_some() || status.failed.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
        let summary = Summary::fetch(&self.target);
        let of_cluster = summary.as_ref().filter(|_| self.target.access.tenant.is_none());
        if self.target.json {
            if let Some(summary) = &summary {
                answer["cluster"] = serde_json::json!(summary.cluster);
            }
            http::print_json(&answer);
            return Ok(code);
        }
        if let Some(lost) = lost {
            let error = ApiError::from(lost);
            println!("FAILED: {}\n  hint: {}\n", error.message, error.hint);
        }
        let leader = status.leader.map_or("unknown".to_owned(), |id| format!("member {id}"));
        println!("{}, term {}, leader: {leader}\n", self.subject(&status)?, status.term);
        let totals = of_cluster.map(Summary::totals).unwrap_or_default();
        let repairs = summary.as_ref().map(Summary::repairs).unwrap_or_default();
        let backups = of_cluster.map(|summary| summary.backup_problems(status.id)).unwrap_or_default();
        let advice = of_cluster.map(|summary| summary.shard_advice(status.id)).unwrap_or_default();
        let lines =
            totals + &repairs + &backups + &advice + &summary.as_ref().map(Summary::troubles).unwrap_or_default();
        if !lines.is_empty() {
            println!("{lines}");
        }
        match members {
            Ok(members) => print!("{}", members_table(&members)),
            // The member's own status is available even so.
            Err(problem) => println!("  Cannot list the members: {problem}"),
        }
        if let Some(summary) = &summary {
            print!("{}", indexes_text(&summary.tenants));
        }
        println!("\nMember {} ({}) at {}", status.id, status.role, client.base());
        println!("  version     {}, process {}, up {}", status.version, status.pid, duration(status.uptime_seconds));
        match status.feature_level {
            0 => println!("  features    no level yet: this member is loading, or some member runs version 0.1.0"),
            level => println!("  features    level {level}"),
        }
        if of_cluster.is_none() {
            println!("  keys        {}", status.keys);
        }
        println!(
            "  log         last entry {}, committed {}, applied {}, checkpoint {}",
            status.last_log, status.committed, status.applied, status.snapshot
        );
        if status.time_ahead_ms > SHOWN_AHEAD_MS {
            println!(
                "  time        {} ahead after a clock error: keys expire early until real time catches up",
                duration(status.time_ahead_ms / 1000)
            );
        }
        status.warnings.iter().for_each(|warning| println!("  WARNING     {warning}"));
        if let Some(failed) = &status.failed {
            println!("  FAILED      {failed}");
        }
        Ok(code)
    }

    /// Names the cluster, and the tenant or shard to which the term and the leader belong.
    fn subject(&self, status: &StatusView) -> Result<String, Problem> {
        let Some(name) = &self.target.access.tenant else { return Ok(format!("Cluster {}", status.group)) };

        // Operators copy this UUID into `expected-group`, and the status of a tenant has another one.
        let client = self.target.with_tenant(None).client()?;
        let cluster: StatusView = http::view(&client, client.get("/v1/status")?)?;
        Ok(match name.split_once(':') {
            Some((tenant, shard)) => format!("Cluster {}, tenant {tenant}, shard {shard}", cluster.group),
            None => format!("Cluster {}, tenant {name}", cluster.group),
        })
    }
}

/// Formats the offset of a clock from the agreed time.
fn skew(ms: i64) -> String {
    format!("{:+.3} s", ms as f64 / 1e3)
}

/// Formats the members, one per line.
pub(super) fn members_table(members: &ExtendedMembersView) -> String {
    let (view, witnesses) = (&members.base, &members.extension.witnesses);
    // A witness leads only until it can hand over.
    let role = |member: &MemberView| {
        let is_witness = witnesses.contains(&member.id) && member.role != "leader";
        if is_witness { "witness".to_owned() } else { member.role.clone() }
    };
    let yes = |is: bool| if is { "yes" } else { "no" }.to_owned();
    let number = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
    let has_zones = view.members.iter().any(|member| member.zone.is_some());
    let rows: Vec<Vec<String>> = view
        .members
        .iter()
        .map(|member| {
            [
                member.id.to_string(),
                role(member),
                yes(member.voter),
                health(member),
                number(member.applied),
                number(member.lag),
                member.clock_skew_ms.map_or("-".to_owned(), skew),
                member.encrypted.map_or("-".to_owned(), yes),
                member.client.clone(),
                member.peer.clone(),
                member.admin.clone(),
            ]
            .into_iter()
            .chain(has_zones.then(|| member.zone.clone().unwrap_or_else(|| "-".to_owned())))
            .collect()
        })
        .collect();
    let head =
        ["member", "role", "vote", "health", "applied", "lag", "clock", "tls", "clients", "peers", "admin", "zone"];
    let mut text = table(&head[..head.len() - usize::from(!has_zones)], &rows);
    if let Some(warning) = view.zone_warning() {
        text.push_str(&format!("  Warning: {warning}.\n"));
    }
    if let Some(policy) = &view.eviction_policy {
        let copies = view.members.iter().filter(|member| member.voter && !witnesses.contains(&member.id));
        let limits = copies.filter_map(|member| Some((member.maxmemory?, member.id)));
        text.push_str(&match limits.min() {
            Some((limit, id)) => format!(
                "  Eviction ({policy}): the smallest maxmemory of a voter decides, {} on member {id}.\n",
                bytes(limit)
            ),
            None => format!("  Eviction ({policy}): no voter has a maxmemory, so no key is evicted.\n"),
        });
    }
    if view.removed {
        text.push_str(
            "  This member was removed from the cluster and shows the cluster as it was then. Ask another member \
             (--admin).\n",
        );
    }
    if view.changing {
        text.push_str(
            "  A membership change is in progress. Until it completes, writes also need a majority of the old \
             voters.\n",
        );
    }
    text
}

fn health(member: &MemberView) -> String {
    match &member.progress {
        Some(progress) if progress.total > 0 => {
            let percent = (progress.bytes.min(progress.total) * 100) / progress.total;
            format!("catching up: {percent} % of {}", bytes(progress.total))
        }
        Some(progress) => format!("catching up: {}", bytes(progress.bytes)),
        None => member.health.clone(),
    }
}
