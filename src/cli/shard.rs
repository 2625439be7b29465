//! `quorate shard`: shows where the replicas of tenants are. `quorate member drain` follows its progress here too.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use quorate_cluster::api::extension::{READ_REPLICA, RolesView, WITNESS};
use quorate_cluster::api::{MembersView, NO_DATA, ReplicaView, ReshardingView, ShardView, ShardsView, TenantView};
use quorate_raft::ReplicaRole;
use quorate_shard::catalog::DEFAULT_TENANT;
use serde_json::Value;

use super::Target;
use super::http::{self, Client, Patience, Problem, refused};
use super::progress::{Line, removed};
use super::table::{bytes, table};

/// The pause between two requests for the progress. The admin interface does not push changes, and an operator is
/// waiting.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Show where the replicas of tenants are
#[derive(Debug, Args)]
#[command(mut_arg("tenant", |arg| arg.hide(true)))]
pub(super) struct ShardCommand {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List each tenant's replicas and leader, what is moving, and why
    List,
}

impl ShardCommand {
    pub(super) fn run(&self) -> Result<(), Problem> {
        let Action::List = self.action;
        let client = self.target.client_for_cluster("the list has the shards of all tenants")?;
        let answer = client.get("/v1/shards")?;
        if self.target.json {
            http::print_json(&answer);
        } else {
            let roles = RolesView::of(&answer);
            print!("{}", tables(&http::view(&client, answer)?, &roles));
        }
        Ok(())
    }
}

/// The members with a damaged or unloaded replica of any shard.
pub(super) fn members_without_data(view: &ShardsView) -> BTreeSet<u64> {
    let replicas = view.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.filter(|replica| replica.state == NO_DATA).map(|replica| replica.member).collect()
}

fn replica_text(replica: &ReplicaView, role: ReplicaRole) -> String {
    let percent = replica.progress.and_then(|sent| (sent.bytes * 100).checked_div(sent.total));
    let state = match (role, replica.state.as_str()) {
        (ReplicaRole::Voter, state) | (_, state @ (READ_REPLICA | WITNESS | "learner")) => state.to_owned(),
        (ReplicaRole::ReadReplica, state) => format!("{READ_REPLICA}, {state}"),
        (ReplicaRole::Witness, state) => format!("{WITNESS}, {state}"),
    };
    match (state.as_str(), percent) {
        ("voter", _) => replica.member.to_string(),
        (state, Some(percent)) => format!("{} ({state} {percent} %)", replica.member),
        (state, None) => format!("{} ({state})", replica.member),
    }
}

fn replicas_text(shard: &ShardView, roles: &RolesView) -> String {
    let text = |replica: &ReplicaView| replica_text(replica, roles.role_of(shard.group, replica.member));
    shard.replicas.iter().map(text).collect::<Vec<_>>().join(", ")
}

fn tables(view: &ShardsView, roles: &RolesView) -> String {
    let shards = view.shards.iter().map(|shard| {
        let leader = shard.leader.map_or_else(|| "-".to_owned(), |id| id.to_string());
        let why = shard.why.clone().unwrap_or_default();
        vec![
            shard.tenant_name().to_owned(),
            shard.group.to_string(),
            shard.state.clone(),
            leader,
            bytes(shard.bytes),
            shard.buckets.to_string(),
            replicas_text(shard, roles),
            why,
        ]
    });
    let members = view.members.iter().map(|member| {
        let (zone, state) = (member.zone.clone().unwrap_or_else(|| "-".to_owned()), member.state.clone());
        let counts = [member.replicas.to_string(), member.leaders.to_string(), bytes(member.bytes)];
        [member.id.to_string(), zone, state].into_iter().chain(counts).collect()
    });
    let resharding: String = view.resharding.iter().map(|tenant| format!("\n{}\n", resharding_text(tenant))).collect();
    format!(
        "{}{resharding}\nWithout 'default', which every member holds:\n\n{}",
        table(
            &["tenant", "shard", "state", "leader", "data", "buckets", "replicas", "why"],
            &shards.collect::<Vec<_>>()
        ),
        table(&["member", "zone", "state", "replicas", "leaders", "data"], &members.collect::<Vec<_>>()),
    )
}

pub(super) fn resharding_text(view: &ReshardingView) -> String {
    format!(
        "{} gets {} shard{}; {} of 128 buckets have yet to move; {}",
        view.tenant,
        view.shards,
        if view.shards == 1 { "" } else { "s" },
        view.buckets_left,
        view.state
    )
}

/// The number of shards that a tenant has, or is getting. `None` if the tenant with this first group was deleted.
fn target_of(view: &ShardsView, name: &str, group: u64) -> Option<usize> {
    let exists = name == DEFAULT_TENANT || view.shards.iter().any(|shard| shard.group == group);
    let moving = view.resharding.iter().find(|tenant| tenant.tenant == name);
    let prefix = format!("{name}:");
    let further = view.shards.iter().filter(|shard| shard.tenant.starts_with(&prefix) && shard.buckets > 0);
    exists.then(|| moving.map_or_else(|| further.count().max(1), |tenant| tenant.shards))
}

/// Shows the progress until the tenant in a response has `shards` shards. The moves go on if this is interrupted.
pub(super) fn follow_resharding(client: &Client, response: &Value, shards: usize) -> Result<(), Problem> {
    let TenantView { name, group, .. } = http::view(client, response["tenant"].clone())?;
    let mut line = Line::new();
    let mut patience = Patience::default();
    loop {
        if let Some(answer) = patience.get(client, "/v1/shards")? {
            let view: ShardsView = http::view(client, answer)?;
            match target_of(&view, &name, group) {
                Some(target) if target == shards => {}
                Some(target) => {
                    let message = format!("another command has changed the shards of {name} from {shards} to {target}");
                    return Err(refused(
                        "superseded",
                        message,
                        "the later number holds: 'quorate shard list' shows the moves",
                    ));
                }
                None => {
                    let message = format!("the tenant {name} was deleted while this command waited for its shards");
                    return Err(refused("no_such_tenant", message, "'quorate tenant list' shows the tenants"));
                }
            }
            let Some(tenant) = view.resharding.iter().find(|tenant| tenant.tenant == name) else { return Ok(()) };
            line.show(&resharding_text(tenant));
        }
        std::thread::sleep(PROGRESS_POLL_INTERVAL);
    }
}

/// Shows the progress of a drain until the member has no replica left.
pub(super) fn follow_drain(client: &Client, id: u64, limit: Duration) -> Result<(), Problem> {
    let (began, mut line, mut state) = (Instant::now(), Line::new(), "the cluster has no leader".to_owned());
    let mut patience = Patience::default();
    loop {
        if let Some(answer) = patience.get(client, "/v1/shards")? {
            let roles = RolesView::of(&answer);
            let view: ShardsView = http::view(client, answer)?;
            let Some(member) = view.members.iter().find(|member| member.id == id) else {
                // A learner is listed only while a tenant has read replicas.
                let all: MembersView = http::view(client, client.get("/v1/members")?)?;
                return all.members.iter().any(|member| member.id == id).then_some(()).ok_or_else(|| removed(id));
            };
            if member.state == "drained" {
                return Ok(());
            }
            if member.state != "draining" {
                return Err(refused("cancelled", format!("the drain of member {id} was cancelled"), "start it again"));
            }
            let held = view.shards.iter().skip(1).filter(|shard| shard.replicas.iter().any(|one| one.member == id));
            let next = held.min_by_key(|shard| (shard.state != "moving", shard.state == "ok")).map(|shard| {
                let why = shard.why.clone().filter(|_| shard.state == "waiting");
                format!("; {}: {}", shard.tenant, why.unwrap_or_else(|| replicas_text(shard, &roles)))
            });
            state =
                format!("{} replicas with {} left{}", member.replicas, bytes(member.bytes), next.unwrap_or_default());
            line.show(&state);
        }
        if began.elapsed() >= limit {
            let hint = "the drain goes on: 'quorate shard list' shows it";
            return Err(refused("timeout", format!("member {id} is not drained yet: {state}"), hint));
        }
        std::thread::sleep(PROGRESS_POLL_INTERVAL);
    }
}
