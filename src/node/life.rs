//! The steps of a member's start, and those of its stop.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use quorate_admin::AdminService;
use quorate_cluster::join::Access;
use quorate_cluster::waiting::{self, Waiting};
use quorate_cluster::{forming, moved};
use quorate_common::config::{Appendfsync, Id, Settings, TlsMode};
use quorate_common::errors::with_causes;
use quorate_common::stop::{Stop, StopRequest};
use quorate_frontend::server::catalog;
use quorate_frontend::session::Shared;
use quorate_frontend::session::registry::Clients;
use quorate_frontend::{announce, revocation};
use quorate_keyspace::{MIN_FLASH_BUDGET, View};
use quorate_raft::{Catalog, Group, Limits, Node, NodeConfig, PeerTls, RaftTimings, Skips, spawn};
use quorate_shard::Task;
use quorate_shard::catalog::TenantRecord;
use quorate_shard::member::Member;
use quorate_shard::shard::Replica;
use quorate_shard::shard::executor::Executor;
use quorate_shard::shard::roster::Listed;
use quorate_shard::tenant::{OpenShard, Tenant};
use quorate_storage::changes::Store;
use quorate_storage::checkpoint::CheckpointConfig;
use quorate_storage::disk::Disk;
use quorate_storage::identity::DataDir;
use quorate_storage::scratch::ScratchDir;
use quorate_storage::space::{Borrower, Reserve};
use quorate_storage::wal::{SyncPolicy, WalConfig};
use tokio::time::{Instant, sleep, timeout};

use super::environment::MemberEnvironment;
use super::identity::{self, CHANGES, MemberIdentity};
use super::ports::Ports;
use super::replicas::Replicas;
use super::services::{OpeningTenant, ServedShard};
use super::tenants::{Failure, OpenTenant, Tenants};
use super::{META_GROUP, Start, memory, services, users};

/// A member from the moment its ports are bound.
struct Bound {
    member: Arc<Member>,
    /// The sessions of `default`, which the member's ports serve.
    default: Arc<Shared>,
    ports: Ports,
    /// Locked while the member runs: a second process would corrupt it.
    dir: DataDir,
    reserve: Arc<Reserve>,
}

/// A member that has loaded its data.
pub(super) struct Running<'a> {
    bound: Bound,
    loaded: Loaded<'a>,
}

/// The tenants of a member, and its own tasks.
struct Loaded<'a> {
    meta: Arc<ServedShard>,
    tenants: Tenants<'a>,
    _tasks: Vec<Task<()>>,
}

/// Starts a member. `None` means that it was asked to stop before it had joined or loaded its data.
pub(super) async fn bring_up<'a>(
    settings: &Settings,
    start: Start,
    environment: &'a dyn MemberEnvironment,
    stop: Arc<Stop>,
) -> anyhow::Result<Option<Running<'a>>> {
    settings.check().map_err(anyhow::Error::new)?;
    anyhow::ensure!(
        !(1..MIN_FLASH_BUDGET).contains(&settings.number(Id::FlashRam).unsigned_abs()),
        "flash-ram is too small: use at least {}mb, or 0 for no flash",
        MIN_FLASH_BUDGET >> 20
    );
    let dir = DataDir::open(environment.disk(), &settings.dir())?;
    let reserve = Reserve::open(environment.disk(), settings.dir());
    // Even opening a checkpoint store writes to the disk.
    let _loan = reserve.lend(Borrower::Start);
    let member = Member::new(settings.clone(), environment.env(), environment.tls(), stop.clone(), catalog().names());
    member.flash.use_disk(environment.disk());
    member.metrics.local.headroom().set_scratch_dir(ScratchDir::new(environment.disk(), settings.dir()));
    let default = Shared::new(member.add_tenant(META_GROUP, TenantRecord::of_default(&Catalog::default())));
    users::prepare(&default, &dir)?;
    // Before the member joins or creates a group.
    let ports = Ports::bind(default.clone()).await?;
    let mut bound = Bound { member, default, ports, dir, reserve };
    let started = tokio::select! {
        biased;
        () = stop.requested() => return Ok(None),
        started = bound.start(start, environment) => started,
    };
    match started {
        Ok(loaded) => Ok(Some(Running { bound, loaded })),
        Err(error) => {
            bound.ports.release().await;
            Err(error)
        }
    }
}

impl Bound {
    async fn start<'a>(&mut self, start: Start, environment: &'a dyn MemberEnvironment) -> anyhow::Result<Loaded<'a>> {
        // A member that creates the group is ready within moments, so let its first clients wait. All others may take
        // long, and reply with -LOADING until they have found a leader.
        if start != Start::Bootstrap {
            self.ports.open_to_clients();
        }
        let urls = match &start {
            Start::Form { members: urls, .. } | Start::Join(urls) | Start::Rebuild(urls) => urls.clone(),
            Start::Bootstrap | Start::Resume => Vec::new(),
        };
        let (found, initial_members) = self.find_identity(start, environment).await?;
        let opening = OpeningTenant::begin(environment, self.default.clone(), META_GROUP)?;
        let admin = opening.admin.clone();
        let is_forming = found.begins_group() && initial_members > 1;
        admin.set_forming(is_forming);
        if found.has_run_before() {
            // From here on health checks see a live process.
            self.ports.open(&admin, environment);
        }
        if found.begins_group() {
            users::mark_seeding(&self.default, &self.dir)?;
        }
        let node = self.open_node(&found, opening.skips.clone(), environment).await?;
        node.keep_reserve(self.reserve.clone());
        self.configure_apply_threads(&node);
        let flash = self.member.flash.clone();
        node.watch_file(move || flash.pending_transfer());
        let headroom = self.member.metrics.local.headroom().clone();
        node.limit_answers(move |bytes| bytes <= headroom.share() || !headroom.is_exhausted());
        let group = node.main_group(META_GROUP);
        if found.has_run_before() {
            node.preview(&group).await;
        }
        let (meta, services) = opening.finish(environment, &node, group.clone());
        let (meta, default) = (Arc::new(meta), self.default.tenant().clone());
        let (shard, engine) = (&meta.shard, meta.shard.executor().engine());
        let mut tasks = self.start_tasks(&admin);
        let replicas = Replicas::new(environment, self.member.clone(), shard.executor().clone());
        let mut tenants =
            Tenants::new(replicas, self.default.clone(), (meta.clone(), services), self.ports.sentinel.clone());
        let loaded = async {
            let serve_meanwhile = async {
                engine.progress().until(|| engine.is_informed() && found.has_run_before()).await;
                default.set_ready();
                tenants.run().await
            };
            tokio::select! {
                biased;
                loaded = self.load(shard, &found, environment) => loaded?,
                failure = serve_meanwhile => return Err(failure.into()),
                // A founder's load includes its first writes, which it repeats until they succeed.
                reason = group.failed(), if found.begins_group() => return Err(Failure::Stopped(reason).into()),
            }
            if !found.begins_group() && (!found.has_run_before() || !engine.known(View::is_created)) {
                default.users.doubt();
            }
            tasks.push(Task::start(admin.clone().place_shards()));
            if is_forming {
                tasks.push(Task::start(until_formed(default.clone(), admin.clone(), group.clone(), initial_members)));
            } else {
                default.set_ready();
            }
            tenants.load().await.map_err(anyhow::Error::from)
        };
        if let Err(error) = loaded.await {
            // Free the peer port for the next attempt.
            node.kill().await;
            return Err(error);
        }
        self.serve(shard.executor(), environment);
        if found.has_run_before() {
            let access = Access::new(&self.member.settings, environment.tls());
            let (uuid, peer) = (found.cluster.to_string(), self.default.addresses().peer);
            spawn(moved::find_members(group.clone(), uuid, peer, urls, access));
        }
        self.ports.open_sentinel().await;
        self.ports.open(&admin, environment);
        environment.up(&node, &group);
        tracing::info!(
            member = found.member,
            group = %found.cluster,
            clients = %self.member.settings.advertise_client(),
            peers = %node.peer_addr(),
            admin = %self.member.settings.admin(),
            dir = %self.dir.path().display(),
            "ready"
        );
        Ok(Loaded { meta, tenants, _tasks: tasks })
    }

    /// Reads the member's identity, or gets one. Also returns the number of initial members.
    async fn find_identity(
        &self,
        start: Start,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<(MemberIdentity, usize)> {
        let (member, me) = (&self.member, self.default.addresses());
        let initial_members = match &start {
            Start::Form { members, .. } => forming::sorted(members, member.settings.requires_https()),
            _ => Vec::new(),
        };
        let listed = initial_members.len();
        let state = Arc::new(Waiting::new(member.env.random(), initial_members));
        let admin_port = self.ports.admin_port.as_ref().context("the admin port is served already")?;
        let found = tokio::select! {
            biased;
            found = identity::find_or_create(&self.dir, &member.settings, start, &me, environment, &state) => found?,
            never = waiting::answer(admin_port, member.tls.clone(), &state) => match never {},
        };
        member.identify(found.cluster.to_string(), found.member);
        Ok((found, listed))
    }

    /// Opens the log, the checkpoints of the meta group and the peer port.
    async fn open_node(
        &self,
        found: &MemberIdentity,
        skips: Arc<Skips>,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<Node> {
        let skips = Some((skips, services::hang_timeout(&self.member.settings)));
        let progress = self.default.progress.clone();
        let config = NodeConfig { skips, progress, ..node_config(&self.member, found, environment) };
        Ok(Task::on(&environment.consensus(), environment.open(config)).opened().await??)
    }

    /// Makes the apply threads follow their settings.
    fn configure_apply_threads(&self, node: &Node) {
        let threads = node.apply_threads().clone();
        self.member.settings.follow(&[Id::ApplyThreads, Id::ApplyThreadsAlwaysActive], move |settings| {
            threads.configure(settings.apply_threads(), settings.apply_activation());
        });
    }

    /// Starts the tasks that the process has once.
    fn start_tasks(&self, admin: &Arc<AdminService>) -> Vec<Task<()>> {
        let mut tasks = vec![
            Task::start(users::mark_later(self.default.tenant().clone(), &self.dir)),
            Task::start(services::sample_metrics(self.member.clone())),
            Task::start(memory::relieve_pressure(self.member.clone())),
            Task::start(self.member.clone().enforce_caps()),
        ];
        if let Some(sentinel) = &self.ports.sentinel {
            tasks.push(Task::start(announce::sentinel_events(sentinel.clone())));
            tasks.push(Task::start(revocation::follow_users(sentinel.clone())));
        }
        // Simulated members share one allocator, and must not depend on addresses.
        #[cfg(not(madsim))]
        tasks.push(Task::start(self.member.clone().defragment()));
        // Only the dashboard needs it, and the simulator has none.
        if !cfg!(madsim) {
            let admin = admin.clone();
            tasks.push(Task::start(async move { admin.record_activity().await }));
        }
        tasks
    }

    /// Loads the data of `default`, and takes part in its group.
    async fn load(
        &self,
        shard: &OpenShard,
        found: &MemberIdentity,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<()> {
        let changes =
            Store::open(environment.disk(), self.dir.path().join(CHANGES)).context("cannot open the change log")?;
        shard.executor().engine().open_blocks(self.dir.path()).context("cannot open the blocks of flash")?;
        shard.cache_graphs_in(environment.disk(), self.dir.path()).await;
        if found.has_run_before() {
            environment.before_load().await;
        }
        let (start, node) = (found.start(self.default.addresses()), shard.executor().node().clone());
        shard.load(Replica::Main(start), environment.machine(shard.executor().engine().clone()), Some(changes)).await?;
        identity::settle(&self.dir, found, node.log_salt())?;
        self.member.settings.follow(&[Id::Appendfsync], move |settings| node.set_sync_policy(sync_policy(settings)));
        Ok(())
    }

    /// An operator who points a member at the directory of a Redis expects its data.
    fn mention_redis_files(&self, disk: &dyn Disk) {
        let is_data = |name: &String| [".rdb", ".aof"].iter().any(|suffix| name.ends_with(suffix));
        let files = disk.list(self.dir.path()).unwrap_or_default().into_iter().filter(is_data);
        let directory = Some("appendonlydir".to_owned())
            .filter(|name| disk.list(&self.dir.path().join(name)).is_ok_and(|files| !files.is_empty()));
        if let Some(path) = directory.into_iter().chain(files).next().map(|name| self.dir.path().join(name)) {
            tracing::warn!(
                "the cluster is empty, and members do not load {0}: to load it, run 'quorate import {0}'",
                path.display()
            );
        }
    }

    /// Starts the backups, and logs what an operator may have overlooked.
    fn serve(&self, meta: &Arc<Executor>, environment: &dyn MemberEnvironment) {
        environment.start_cluster_backups(meta, self.default.tenant());
        if meta.engine().with(View::keys) == 0 && meta.group().catalog().records.is_empty() {
            self.mention_redis_files(&*environment.disk());
            // More accurate than the value from before the log and the checkpoint were opened.
            self.member.metrics.note_start();
        }
        if meta.engine().with(View::revision) > 1 {
            for warning in [self.member.tenants.problems(), self.default.warnings()].concat() {
                tracing::warn!("{warning}");
            }
        }
    }
}

impl Running<'_> {
    /// Follows the catalog until this member is asked to stop. The error is the reason why one of its groups has
    /// failed.
    pub(super) async fn until_stopped(&mut self) -> Result<(), String> {
        tokio::select! {
            biased;
            () = self.bound.member.stop.requested() => Ok(()),
            failure = self.loaded.tenants.run() => Err(match failure {
                Failure::Damage(error) => with_causes(&error),
                Failure::Stopped(reason) => reason,
            }),
        }
    }

    /// Stops in order: leave the lists that clients get, hand over leadership, let clients move, close their
    /// connections between two commands, take a checkpoint.
    ///
    /// Clients have `shutdown-timeout` to move. The later steps share the same time again, and their limits add up to
    /// less, so that some is left for the checkpoint.
    pub(super) async fn bring_down(self, request: StopRequest) {
        let Self { bound, loaded: Loaded { meta, mut tenants, _tasks, .. } } = self;
        let (limit, began) = (bound.member.settings.shutdown_timeout(), Instant::now());
        let left = || (limit * 2).saturating_sub(began.elapsed());
        let (node, group) = (meta.shard.executor().node().clone(), meta.shard.group().clone());
        let shards: Vec<_> = tenants.shards.values().map(|listed| listed.served.clone()).collect();
        let all: Vec<_> = tenants.tenants.values().map(|tenant| tenant.sessions.clone()).collect();
        let all_closed = || join_all(all.iter().map(|sessions| sessions.clients.all_closed()));
        meta.admin.set_stopping();
        shards.iter().for_each(|served| served.shard.roster.set_stopping());
        if !request.now {
            join_all(shards.iter().map(|served| hand_over(&served.shard))).await;
            let moved: Vec<_> = shards.iter().filter(|served| !served.shard.group().is_leader()).collect();
            let time = limit.saturating_sub(began.elapsed());
            for sessions in &all {
                if let Some(router) = sessions.router() {
                    announce::moving(sessions, &sessions.members(&router.primary().group().status().await), time);
                }
            }
            bound.let_clients_move(&group, all_closed(), time).await;
            // It may have been elected meanwhile.
            let again = moved.into_iter().map(|served| hand_over(&served.shard));
            let _ = timeout(limit / 8, join_all(again)).await;
        }
        bound.ports.close_to_clients();
        tenants.tenants.values_mut().for_each(OpenTenant::close_port);
        let clients = || all.iter().chain(&bound.ports.sentinel).map(|sessions| &sessions.clients);
        clients().for_each(Clients::dismiss);
        if !request.now {
            let _ = timeout(limit / 4, all_closed()).await;
        }
        clients().flat_map(Clients::list).for_each(|client| client.kill());
        let _ = timeout(limit / 16, all_closed()).await;
        let time = left().min(limit / 4);
        join_all(shards.iter().map(|served| served.shard.until_calls_end(time))).await;
        drop((shards, meta, tenants));
        bound.ports.close_admin();
        node.shutdown(left()).await;
        tracing::info!("stopped");
    }
}

/// Transfers the leadership of a shard, if this member leads it and has a successor.
async fn hand_over(open: &OpenShard) {
    let (executor, group) = (open.executor(), open.group());
    let (tenant, shard) = Some((open.tenant().name(), group.id())).filter(|_| group.is_dependent()).unzip();
    if !group.is_leader() || group.voters().len() < 2 {
        return;
    }
    let preferred = open.roster.successor(executor, &group.status().await).map(|member| member.status.id);
    let transferred = match group.transfer_preferring(preferred).await {
        Err(_) if preferred.is_some() && group.is_leader() => group.transfer(None).await,
        transferred => transferred,
    };
    match transferred {
        Ok(to) => tracing::info!(to, tenant, shard, "leadership transferred"),
        Err(error) => tracing::warn!(%error, tenant, shard, "cannot transfer leadership"),
    }
}

impl Bound {
    /// Serves clients until they have left, at most for `time`, and only while another member could serve them. New
    /// connections are still accepted, because a load balancer needs time to notice that `/readyz` fails.
    async fn let_clients_move(&self, group: &Group, all_closed: impl Future, time: Duration) {
        let member = &self.member;
        let nowhere_to_go = async {
            loop {
                let changed = member.roster.next_change(group);
                if group.is_removed() || !self.default.members(&group.status().await).iter().any(Listed::serves) {
                    return;
                }
                changed.await;
            }
        };
        tokio::select! {
            biased;
            _ = all_closed => {}
            () = member.stop.hurried() => {}
            () = nowhere_to_go => {}
            () = sleep(time) => {}
        }
    }
}

/// Makes the member that has created the group ready, once a majority of the initial members votes.
async fn until_formed(default: Arc<Tenant>, admin: Arc<AdminService>, group: Group, listed: usize) {
    let mut events = group.events();
    while !forming::majority_votes(&group.members(), listed) {
        if events.next().await.is_none() {
            return;
        }
    }
    default.set_ready();
    admin.set_forming(false);
}

fn node_config(member: &Member, found: &MemberIdentity, environment: &dyn MemberEnvironment) -> NodeConfig {
    let settings = &member.settings;
    let mut config = NodeConfig::new(found.identity(), settings.dir(), settings.peer());
    config.disk = environment.disk();
    config.clock = member.clock.clone();
    config.restart = Some(environment.restart());
    if settings.tls_replication() != TlsMode::No {
        config.tls = member.tls.clone().map(|tls| -> Arc<dyn PeerTls> { tls });
    }
    apply_settings(&mut config, settings);
    config
}

fn apply_settings(config: &mut NodeConfig, settings: &Settings) {
    let (election_min, election_max) = settings.election_timeout();
    config.secret = settings.secret().to_string();
    config.timings = RaftTimings { heartbeat: settings.heartbeat(), election_min, election_max };
    config.silence = settings.failover_silence();
    config.wal = WalConfig {
        segment_bytes: settings.segment_bytes(),
        cache_bytes: settings.log_cache_bytes(),
        sync: sync_policy(settings),
        ..WalConfig::default()
    };
    config.checkpoint =
        CheckpointConfig { cache_bytes: settings.checkpoint_cache_bytes(), ..CheckpointConfig::default() };
    config.limits = Limits {
        checkpoint_log_bytes: settings.checkpoint_log_bytes(),
        checkpoint_interval: settings.checkpoint_interval(),
        keep_log_bytes: settings.keep_log_bytes(),
        check_interval: settings.check_interval(),
        snapshot_rate: settings.snapshot_rate(),
        ..Limits::default()
    };
}

fn sync_policy(settings: &Settings) -> SyncPolicy {
    match settings.appendfsync() {
        Appendfsync::Always => SyncPolicy::Always,
        Appendfsync::Everysec => SyncPolicy::EverySecond,
        Appendfsync::No => SyncPolicy::Never,
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::Identity;

    use super::*;

    fn config_with(settings: &[(&str, &str)]) -> NodeConfig {
        let identity = Identity { cluster: Default::default(), member: 1, incarnation: Default::default() };
        let mut config = NodeConfig::new(identity, "", "");
        apply_settings(&mut config, &Settings::of(settings).unwrap());
        config
    }

    #[test]
    fn the_node_gets_its_times_and_caches_from_the_settings() {
        let config = config_with(&[
            ("heartbeat-ms", "70"),
            ("election-timeout-ms", "900"),
            ("failover-silence-ms", "400"),
            ("snapshot-rate", "3mb"),
            ("log-cache-bytes", "4mb"),
            ("checkpoint-cache-bytes", "5mb"),
        ]);
        assert_eq!(config.timings.heartbeat, Duration::from_millis(70));
        assert_eq!(config.timings.election_min, Duration::from_millis(900));
        assert_eq!(config.silence, Some(Duration::from_millis(400)));
        assert_eq!(config.limits.snapshot_rate, 3 << 20);
        assert_eq!(config.wal.cache_bytes, 4 << 20);
        assert_eq!(config.checkpoint.cache_bytes, 5 << 20);

        assert_eq!(config_with(&[("fast-failover", "no")]).silence, None);
    }
}
