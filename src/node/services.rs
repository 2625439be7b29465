//! Opens a tenant or a shard with all that serves it: sessions, the admin service, the link and their tasks.
//!
//! These services belong to crates above `shard`, so a tenant cannot start them itself. A shard opens without a replica
//! and forwards its commands; `replicas.rs` may load one later. `default` takes the same way as the other tenants.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quorate_admin::AdminService;
use quorate_admin::backend::PEER_SERVICE;
use quorate_admin::service::PeerService;
use quorate_cluster::api::Request;
use quorate_frontend::server::{Forwarded, ForwardedToShard, serve_peers};
use quorate_frontend::session::Shared;
use quorate_frontend::{announce, revocation};
use quorate_link::{Links, follow, sender, site_contacts};
use quorate_raft::{Group, GroupId, Node, Skips};
use quorate_shard::Task;
use quorate_shard::catalog::DEFAULT_TENANT;
use quorate_shard::shard::ShardConfig;
use quorate_shard::shard::executor::{Executor, Rounds, ServerCommandRunner};
use quorate_shard::tenant::{OpenShard, Tenant};

use super::environment::MemberEnvironment;
use super::raft_config::hang_timeout;

/// How often to check whether a panic requires a comparison of the members.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

/// A shard that is open on this member.
pub(super) struct ServedShard {
    pub(super) shard: OpenShard,
    /// The units that an operator has ordered the shard to skip, because they crash or hang a member.
    pub(super) skips: Arc<Skips>,
    pub(super) admin: Arc<AdminService>,
}

/// A shard that has just been opened.
pub(super) struct StartedShard {
    pub(super) served: Arc<ServedShard>,
    /// The tasks that serve the shard, and for a primary shard also its tenant. Dropping them ends them.
    pub(super) tasks: Vec<Task<()>>,
}

/// Identifies a shard on this member.
#[derive(Clone, Copy)]
pub(super) struct ShardLocation<'a> {
    pub(super) id: GroupId,
    /// The name in its catalog record.
    pub(super) name: &'a str,
    pub(super) dir: &'a Path,
}

/// A tenant whose admin service answers already, and whose primary shard is not open yet. Between these two steps, a
/// member that starts opens its log.
pub(super) struct OpeningTenant {
    sessions: Arc<Shared>,
    pub(super) skips: Arc<Skips>,
    pub(super) admin: Arc<AdminService>,
}

impl OpeningTenant {
    pub(super) fn begin(
        environment: &dyn MemberEnvironment,
        sessions: Arc<Shared>,
        primary_group: GroupId,
    ) -> anyhow::Result<Self> {
        let dir = sessions.settings.dir();
        let location = ShardLocation { id: primary_group, name: sessions.name(), dir: &dir };
        let skips = watch_units(environment, &sessions, location)?;

        let admin = AdminService::of_tenant(sessions.tenant().clone(), skips.clone(), environment.restart());
        Ok(Self { sessions, skips, admin })
    }

    /// Opens the primary shard, and starts the tasks of the tenant.
    pub(super) fn finish(self, environment: &dyn MemberEnvironment, node: &Node, group: Group) -> StartedShard {
        let Self { sessions, skips, admin } = self;
        let tenant = sessions.tenant();

        let runner = Arc::new(Forwarded(sessions.clone()));
        let shard = tenant.open_primary(node, shard_config(environment, group, &skips, runner));
        sessions.pubsub.serve_peers();

        // The tenant's other shards find the links in its attachments.
        let links = Links::new(tenant.clone(), shard.executor().clone());
        tenant.attachments.insert(&links);
        links.serve_status();
        admin.serve_links(links.clone());

        let served = Arc::new(ServedShard { shard, skips, admin });
        let tasks = vec![
            serve_admin(&served),
            Task::start(follow::run(links.clone())),
            Task::start(site_contacts::run(links.clone())),
            Task::start(sender::run(links, served.shard.executor().clone())),
            Task::start(tenant.hub.clone().run()),
            Task::start(sessions.masters.clone().run()),
            Task::start(serve_peers(sessions.clone())),
            Task::start(announce::transfers(sessions.clone())),
            Task::start(revocation::follow_users(sessions.clone())),
            Task::start(sessions.clone().enforce_local_limit()),
        ];
        StartedShard { served, tasks }
    }
}

/// Opens a shard that is not the primary one of its tenant. `register_group` is called only once the shard's files have
/// been read, so that an attempt that fails there leaves no Raft group behind.
pub(super) fn open_shard(
    environment: &dyn MemberEnvironment,
    sessions: &Arc<Shared>,
    node: &Node,
    location: ShardLocation<'_>,
    register_group: impl FnOnce() -> Group,
) -> anyhow::Result<StartedShard> {
    let tenant = sessions.tenant();
    let links = tenant.attachments.get::<Links>().context("its tenant is not open")?;
    let skips = watch_units(environment, tenant, location)?;

    let runner = Arc::new(ForwardedToShard(sessions.clone(), location.id));
    let config = shard_config(environment, register_group(), &skips, runner);
    let shard = tenant.open_shard(node, config).context("its tenant is not open")?;
    let admin = AdminService::of_shard(tenant.clone(), &shard, skips.clone(), environment.restart());

    let served = Arc::new(ServedShard { shard, skips, admin });
    let tasks = vec![serve_admin(&served), Task::start(sender::run(links, served.shard.executor().clone()))];
    Ok(StartedShard { served, tasks })
}

/// Reads which units a shard skips. From now on, the environment records the units in which it crashes or hangs.
fn watch_units(
    environment: &dyn MemberEnvironment,
    tenant: &Tenant,
    location: ShardLocation<'_>,
) -> anyhow::Result<Arc<Skips>> {
    let skips = Skips::read(environment.disk(), location.dir, location.id, Arc::default())?;
    // With a name, the messages about skips advise `--tenant`, which `default` does not need.
    let skips = Arc::new(if location.name == DEFAULT_TENANT { skips } else { skips.of_tenant(location.name) });

    environment.watch(&skips, hang_timeout(&tenant.settings)).context("cannot start a thread")?;
    Ok(skips)
}

/// `runner` runs the server commands that other members forward to the shard.
fn shard_config(
    environment: &dyn MemberEnvironment,
    group: Group,
    skips: &Skips,
    runner: Arc<dyn ServerCommandRunner>,
) -> ShardConfig {
    ShardConfig {
        group,
        known_level: environment.known_level(),
        applying: skips.applying().clone(),
        consensus: environment.consensus(),
        runner,
    }
}

/// Lets other members call the shard's admin service. Returns the task that uses this service after panics.
fn serve_admin(served: &ServedShard) -> Task<()> {
    let ServedShard { shard, admin, .. } = served;
    shard.executor().node().serve(shard.group().service(PEER_SERVICE), Arc::new(PeerService(admin.clone())));
    Task::start(compare_after_panics(shard.tenant().clone(), shard.executor().clone(), admin.clone()))
}

/// Compares the members soon after a command has panicked: a member with a different result needs a repair.
async fn compare_after_panics(tenant: Arc<Tenant>, shard: Arc<Executor>, admin: Arc<AdminService>) {
    let mut rounds = Rounds::new(&shard, COMPARE_EVERY);
    let mut compared_panics = 0;

    loop {
        rounds.next(tenant.metrics.panics.get() > compared_panics).await;

        let panics = tenant.metrics.panics.get();
        if panics > compared_panics {
            match admin.respond(Request::Check).await {
                Ok(_) => compared_panics = panics,
                Err(error) => tracing::info!(%error, "cannot compare the members' data yet, retrying"),
            }
        }
    }
}
