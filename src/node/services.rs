//! Opens a tenant or a shard with all that serves it: sessions, the admin service, the link and their tasks. `default`
//! takes the same way as the other tenants.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quorate_admin::AdminService;
use quorate_admin::backend::PEER_SERVICE;
use quorate_admin::service::PeerService;
use quorate_cluster::api::Request;
use quorate_common::config::Settings;
use quorate_frontend::server::{Forwarded, ForwardedToShard};
use quorate_frontend::session::Shared;
use quorate_frontend::{announce, revocation};
use quorate_link::{Links, follow, sender, site_contacts};
use quorate_raft::{Group, GroupId, Node, Skips};
use quorate_shard::Task;
use quorate_shard::catalog::DEFAULT_TENANT;
use quorate_shard::member::Member;
use quorate_shard::shard::ShardConfig;
use quorate_shard::shard::executor::{Executor, Rounds, ServerCommandRunner};
use quorate_shard::tenant::{OpenShard, Tenant};
use tokio::time::sleep;

use super::environment::MemberEnvironment;

/// A unit that runs for this many times `write-timeout` counts as hanging.
const HANG_AFTER_WRITE_TIMEOUTS: u32 = 12;
/// Interval for sampling rates and memory.
const TICK: Duration = Duration::from_millis(100);
/// Ticks between two samples of an idle tenant.
const IDLE_TICKS: u64 = 10;
/// How often to check whether a panic requires a comparison of the members.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

pub(super) fn hang_timeout(settings: &Settings) -> Duration {
    settings.write_timeout() * HANG_AFTER_WRITE_TIMEOUTS
}

/// A shard that is open on this member.
pub(super) struct ServedShard {
    pub(super) shard: OpenShard,
    pub(super) skips: Arc<Skips>,
    pub(super) admin: Arc<AdminService>,
}

/// A tenant whose admin service answers already, and whose primary shard is not open yet. Between these two steps, a
/// member that starts opens its log.
pub(super) struct OpeningTenant {
    sessions: Arc<Shared>,
    pub(super) skips: Arc<Skips>,
    pub(super) admin: Arc<AdminService>,
}

impl OpeningTenant {
    /// `id` is that of its primary group.
    pub(super) fn begin(
        environment: &dyn MemberEnvironment,
        sessions: Arc<Shared>,
        id: GroupId,
    ) -> anyhow::Result<Self> {
        let skips = watch_units(environment, &sessions, id, sessions.name(), &sessions.settings.dir())?;
        let admin = AdminService::of_tenant(sessions.tenant().clone(), skips.clone(), environment.restart());
        Ok(Self { sessions, skips, admin })
    }

    /// Opens the primary shard, still without a replica. Returns it, and the tasks that serve the tenant.
    pub(super) fn finish(
        self,
        environment: &dyn MemberEnvironment,
        node: &Node,
        group: Group,
    ) -> (ServedShard, Vec<Task<()>>) {
        let Self { sessions, skips, admin } = self;
        let (tenant, runner) = (sessions.tenant(), Arc::new(Forwarded(sessions.clone())));
        let shard = tenant.open_primary(node, shard_config(environment, group, &skips, runner));
        sessions.pubsub.serve_peers();
        let links = Links::new(tenant.clone(), shard.executor().clone());
        tenant.attachments.insert(&links);
        links.serve_status();
        admin.serve_links(links.clone());
        let served = ServedShard { shard, skips, admin };
        let tasks = vec![
            serve_admin(&served),
            Task::start(follow::run(links.clone())),
            Task::start(site_contacts::run(links.clone())),
            Task::start(sender::run(links, served.shard.executor().clone())),
            Task::start(tenant.hub.clone().run()),
            Task::start(sessions.masters.clone().run()),
            Task::start(announce::transfers(sessions.clone())),
            Task::start(revocation::follow_users(sessions.clone())),
            Task::start(sessions.clone().enforce_local_limit()),
        ];
        (served, tasks)
    }
}

/// Opens another shard of a tenant, still without a replica. `name` is that of its record, and `dir` its directory.
/// `group` registers its Raft group.
pub(super) fn open_shard(
    environment: &dyn MemberEnvironment,
    sessions: &Arc<Shared>,
    node: &Node,
    group: impl FnOnce() -> Group,
    (id, name, dir): (GroupId, &str, &Path),
) -> anyhow::Result<(ServedShard, Vec<Task<()>>)> {
    let (tenant, runner) = (sessions.tenant(), Arc::new(ForwardedToShard(sessions.clone(), id)));
    let links = tenant.attachments.get::<Links>().context("its tenant is not open")?;
    let skips = watch_units(environment, tenant, id, name, dir)?;
    let shard = tenant
        .open_shard(node, shard_config(environment, group(), &skips, runner))
        .context("its tenant is not open")?;
    let admin = AdminService::of_shard(tenant.clone(), &shard, skips.clone(), environment.restart());
    let served = ServedShard { shard, skips, admin };
    let tasks = vec![serve_admin(&served), Task::start(sender::run(links, served.shard.executor().clone()))];
    Ok((served, tasks))
}

/// Reads which units a group skips, and records those in which it crashes or hangs.
fn watch_units(
    environment: &dyn MemberEnvironment,
    tenant: &Tenant,
    id: GroupId,
    name: &str,
    dir: &Path,
) -> anyhow::Result<Arc<Skips>> {
    let skips = Skips::read(environment.disk(), dir, id, Arc::default())?;
    // Its messages advise `--tenant`, which `default` does not need.
    let skips = Arc::new(if name == DEFAULT_TENANT { skips } else { skips.of_tenant(name) });
    environment.watch(&skips, hang_timeout(&tenant.settings)).context("cannot start a thread")?;
    Ok(skips)
}

fn shard_config(
    environment: &dyn MemberEnvironment,
    group: Group,
    skips: &Skips,
    runner: Arc<dyn ServerCommandRunner>,
) -> ShardConfig {
    let (known_level, consensus) = (environment.known_level(), environment.consensus());
    ShardConfig { group, known_level, applying: skips.applying().clone(), consensus, runner }
}

fn serve_admin(ServedShard { shard, admin, .. }: &ServedShard) -> Task<()> {
    shard.executor().node().serve(shard.group().service(PEER_SERVICE), Arc::new(PeerService(admin.clone())));
    Task::start(compare_after_panics(shard.tenant().clone(), shard.executor().clone(), admin.clone()))
}

/// Samples the metrics of all tenants, and passes changes of the member's settings on to them.
pub(super) async fn sample_metrics(member: Arc<Member>) {
    let mut inherited = member.settings.generation();
    let mut sampled_traffic = BTreeMap::<String, u64>::new();
    let mut has_full_peer = false;
    for tick in 0_u64.. {
        super::memory::sample(&member);
        if std::mem::replace(&mut inherited, member.settings.generation()) != inherited {
            member.share_settings();
        }
        member.meta().inspect(|meta| meta.note_overhead());
        let is_round_of_all = tick % IDLE_TICKS == 0;
        if is_round_of_all {
            sampled_traffic.clear();
            member.count_other_leaders();
        }
        if is_round_of_all || has_full_peer {
            has_full_peer = member.follow_peer_capacities();
        }
        for tenant in member.tenants.all() {
            // The memory of the whole process also changes without clients.
            let (metrics, is_due) = (&tenant.metrics, is_round_of_all || tenant.metrics.measures_process());
            if !is_due && metrics.clients.get() == 0 {
                continue;
            }
            let _span = tenant.span.enter();
            // A sample reads the counters of all commands, which is too much for many idle tenants.
            let traffic = metrics.net_in.get() + metrics.net_out.get();
            if is_due || sampled_traffic.get(tenant.name()) != Some(&traffic) || metrics.rates() != (0, 0, 0) {
                metrics.tick(member.env.wall_ms());
                sampled_traffic.insert(tenant.name().to_owned(), traffic);
            }
            if let Some(sessions) = Shared::of(&tenant) {
                sessions.evict_clients();
            }
        }
        if is_round_of_all {
            member.samples.inc();
        }
        sleep(TICK).await;
    }
}

/// Compares the members soon after a command has panicked: a member with a different result needs a repair.
async fn compare_after_panics(tenant: Arc<Tenant>, shard: Arc<Executor>, admin: Arc<AdminService>) {
    let (mut rounds, mut seen) = (Rounds::new(&shard, COMPARE_EVERY), 0);
    loop {
        rounds.next(tenant.metrics.panics.get() > seen).await;
        let panics = tenant.metrics.panics.get();
        if panics > seen {
            match admin.respond(Request::Check).await {
                Ok(_) => seen = panics,
                Err(error) => tracing::info!(%error, "cannot compare the members' data yet, retrying"),
            }
        }
    }
}
