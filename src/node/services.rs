//! The services and tasks that each tenant has above its group, `default` included.

use std::sync::Arc;
use std::time::Duration;

use quorate_admin::AdminService;
use quorate_admin::api::Request;
use quorate_admin::backend::PEER_SERVICE;
use quorate_admin::service::PeerService;
use quorate_common::config::Settings;
use quorate_frontend::session::Shared;
use quorate_frontend::{announce, revocation};
use quorate_link::{Links, follow};
use quorate_raft::Spawner;
use quorate_shard::executor::Executor;
use quorate_shard::process::ProcessCx;
use quorate_shard::tasks::Task;
use tokio::time::sleep;

/// A unit that runs for this many times `write-timeout` counts as hanging.
const HANG_AFTER_WRITE_TIMEOUTS: u32 = 12;
/// Interval for sampling rates and memory.
const TICK: Duration = Duration::from_millis(100);
/// Ticks between two samples of a tenant without clients.
const IDLE_TICKS: u64 = 10;
/// How often to check whether a panic requires a comparison of the members.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

pub(super) fn hang_timeout(settings: &Settings) -> Duration {
    settings.write_timeout() * HANG_AFTER_WRITE_TIMEOUTS
}

/// Call this once the tenant's group is open. The tasks end when they are dropped.
pub(super) fn start(
    process: &Arc<ProcessCx>,
    sessions: &Arc<Shared>,
    admin: &Arc<AdminService>,
    executor: &Arc<Executor>,
) -> Vec<Task<()>> {
    executor.node().serve(executor.group().service(PEER_SERVICE), Arc::new(PeerService(admin.clone())));
    let runtime = Spawner::current();
    let compare =
        Task::on(&runtime, compare_after_panics(process.shard_of().unwrap_or(process).clone(), admin.clone()));
    if process.shard_of().is_some() {
        return vec![compare];
    }
    sessions.pubsub.serve_peers();
    let links = Links::new(process.clone(), executor.clone());
    admin.serve_links(links.clone());
    vec![
        Task::on(&runtime, follow::run(links)),
        Task::on(&runtime, process.hub.clone().run()),
        Task::on(&runtime, announce::transfers(sessions.clone())),
        Task::on(&runtime, revocation::follow_users(sessions.clone())),
        compare,
    ]
}

/// Samples the metrics of all tenants, and passes changes of the member's settings on to them.
pub(super) async fn sample_metrics(member: Arc<Shared>) {
    let mut inherited = member.settings.generation();
    for tick in 0_u64.. {
        let generation = member.settings.generation();
        let has_changed = std::mem::replace(&mut inherited, generation) != generation;
        for sessions in [member.clone()].into_iter().chain(member.other_tenants.all()) {
            if has_changed && sessions.tenant.is_some() {
                sessions.settings.inherit(&member.settings);
            }
            if sessions.tenant.is_none() || sessions.metrics.clients.get() > 0 || tick % IDLE_TICKS == 0 {
                let _span = sessions.tenant.as_ref().map(|tenant| tenant.span.enter());
                sessions.metrics.tick(sessions.env.wall_ms());
                sessions.evict_clients();
            }
        }
        sleep(TICK).await;
    }
}

/// Compares the members soon after a command has panicked: a member with a different result must stop.
async fn compare_after_panics(process: Arc<ProcessCx>, admin: Arc<AdminService>) {
    let mut seen = 0;
    loop {
        sleep(COMPARE_EVERY).await;
        let panics = process.metrics.panics.get();
        if panics > seen {
            match admin.handle(Request::Check).await {
                Ok(_) => seen = panics,
                Err(error) => tracing::info!(%error, "cannot compare the members' data yet, retrying"),
            }
        }
    }
}
