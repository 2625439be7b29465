//! The steps of a member's start, and those of its stop.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use quorate_admin::join::Access;
use quorate_admin::waiting::{self, Waiting};
use quorate_admin::{AdminService, LiveBackend, forming, moved};
use quorate_common::config::{Appendfsync, Id, Settings, TlsMode};
use quorate_common::errors::with_causes;
use quorate_common::stop::{Stop, StopRequest};
use quorate_frontend::server::{Forwarded, catalog};
use quorate_frontend::session::Shared;
use quorate_frontend::session::registry::Clients;
use quorate_frontend::{announce, revocation};
use quorate_keyspace::View;
use quorate_raft::{Group, Limits, Node, NodeConfig, PeerTls, RaftTimings, Skips, Spawner, spawn};
use quorate_shard::executor::Executor;
use quorate_shard::process::ProcessCx;
use quorate_shard::roster::Listed;
use quorate_shard::tasks::Task;
use quorate_shard::{Replica, Shard, ShardConfig};
use quorate_storage::changes::Store;
use quorate_storage::checkpoint::CheckpointConfig;
use quorate_storage::disk::Disk;
use quorate_storage::identity::DataDir;
use quorate_storage::wal::{SyncPolicy, WalConfig};
use tokio::time::{Instant, sleep, timeout};

use super::environment::MemberEnvironment;
use super::identity::{self, CHANGES, MemberIdentity};
use super::ports::Ports;
use super::replicas::Replicas;
use super::tenants::{Failure, OpenTenant, Tenants};
use super::{FIRST_GROUP, Start, services, users};

/// A member from the moment its ports are bound.
struct Member {
    process: Arc<ProcessCx>,
    sessions: Arc<Shared>,
    ports: Ports,
    /// Locked while the member runs: a second process would corrupt it.
    dir: DataDir,
}

/// A member that has loaded its data.
pub(super) struct Running<'a> {
    member: Member,
    loaded: Loaded<'a>,
}

/// The groups of a member, and what serves them.
struct Loaded<'a> {
    shard: Shard,
    admin: Arc<AdminService>,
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
    let dir = DataDir::open(environment.disk(), &settings.dir())?;
    let process =
        ProcessCx::new(settings.clone(), environment.env(), environment.tls(), stop.clone(), catalog().names());
    users::prepare(&process, &dir)?;
    let sessions = Shared::new(process.clone());
    // Before the member joins or creates a group.
    let ports = Ports::bind(&process, sessions.clone()).await?;
    let mut member = Member { process, sessions, ports, dir };
    let started = tokio::select! {
        biased;
        () = stop.requested() => return Ok(None),
        started = member.start(start, environment) => started,
    };
    match started {
        Ok(loaded) => Ok(Some(Running { member, loaded })),
        Err(error) => {
            member.ports.release().await;
            Err(error)
        }
    }
}

impl Member {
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
        let skips = Arc::new(Skips::read(environment.disk(), self.dir.path(), FIRST_GROUP, Arc::default())?);
        let backend = LiveBackend::new(found.member, self.process.clone());
        let admin = AdminService::new(Arc::new(backend.with_skips(skips.clone(), environment.restart())));
        let is_forming = found.begins_group() && initial_members > 1;
        admin.set_forming(is_forming);
        if found.has_run_before() {
            // From here on health checks see a live process.
            self.ports.open(&admin, environment);
        }
        if found.begins_group() {
            users::mark_seeding(&self.process, &self.dir)?;
        }
        let shard = self.open(&found, skips, environment).await?;
        let (main, process) = (shard.executor(), self.process.clone());
        let (node, group) = (main.node(), main.group());
        let mut tasks = services::start(&process, &self.sessions, &admin, main);
        let here = Spawner::current();
        tasks.extend(self.ports.sentinel.clone().map(|sentinel| Task::on(&here, announce::sentinel_events(sentinel))));
        tasks.extend(self.ports.sentinel.clone().map(|sentinel| Task::on(&here, revocation::follow_users(sentinel))));
        tasks.push(Task::on(&here, users::mark_later(process.clone(), &self.dir)));
        tasks.push(Task::on(&here, services::sample_metrics(self.sessions.clone())));
        // Only the dashboard needs it, and the simulator has none.
        if !cfg!(madsim) {
            let admin = admin.clone();
            tasks.push(Task::on(&here, async move { admin.record_activity().await }));
        }
        let replicas = Replicas::new(environment, process.clone(), main.clone());
        let mut tenants = Tenants::new(replicas, self.sessions.clone(), admin.clone(), self.ports.sentinel.clone());
        let loaded = async {
            let serve_meanwhile = async {
                main.engine().progress().until(|| main.engine().is_informed() && found.has_run_before()).await;
                process.set_ready();
                tenants.run().await
            };
            tokio::select! {
                biased;
                loaded = self.load(&shard, &found, environment) => loaded?,
                failure = serve_meanwhile => return Err(failure.into()),
                // A founder's load includes its first writes, which it repeats until they succeed.
                reason = main.group().failed(), if found.begins_group() => return Err(Failure::Stopped(reason).into()),
            }
            if !found.begins_group() && (!found.has_run_before() || !main.engine().known(View::is_created)) {
                process.users.doubt();
            }
            tasks.push(Task::on(&here, admin.clone().place_shards()));
            if is_forming {
                tasks.push(Task::on(
                    &here,
                    until_formed(process.clone(), admin.clone(), group.clone(), initial_members),
                ));
            } else {
                process.set_ready();
            }
            tenants.load().await.map_err(anyhow::Error::from)
        };
        if let Err(error) = loaded.await {
            // Free the peer port for the next attempt.
            node.kill().await;
            return Err(error);
        }
        self.serve(main, environment);
        if found.has_run_before() {
            let access = Access::new(&self.process.settings, environment.tls());
            let (uuid, peer) = (found.cluster.to_string(), self.process.addresses().peer);
            spawn(moved::find_members(group.clone(), uuid, peer, urls, access));
        }
        self.ports.open(&admin, environment);
        environment.up(node, group);
        tracing::info!(
            member = found.member,
            group = %found.cluster,
            clients = %self.process.settings.advertise_client(),
            peers = %node.peer_addr(),
            admin = %self.process.settings.admin(),
            dir = %self.dir.path().display(),
            "ready"
        );
        Ok(Loaded { shard, admin, tenants, _tasks: tasks })
    }

    /// Reads the member's identity, or gets one. Also returns the number of initial members.
    async fn find_identity(
        &self,
        start: Start,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<(MemberIdentity, usize)> {
        let (process, me) = (&self.process, self.process.addresses());
        let initial_members = match &start {
            Start::Form { members, .. } => forming::sorted(members, process.settings.requires_https()),
            _ => Vec::new(),
        };
        let listed = initial_members.len();
        let state = Arc::new(Waiting::new(process.env.random(), initial_members));
        let admin_port = self.ports.admin_port.as_ref().context("the admin port is served already")?;
        let found = tokio::select! {
            biased;
            found = identity::find_or_create(&self.dir, &process.settings, start, &me, environment, &state) => found?,
            never = waiting::answer(admin_port, process.tls.clone(), &state) => match never {},
        };
        process.identify(found.cluster.to_string(), found.member);
        Ok((found, listed))
    }

    /// Opens log, checkpoints and the peer port, and `default` without its data.
    async fn open(
        &self,
        found: &MemberIdentity,
        skips: Arc<Skips>,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<Shard> {
        let hang_timeout = services::hang_timeout(&self.process.settings);
        environment.watch(&skips, hang_timeout).context("cannot start a thread")?;
        let (consensus, applying) = (environment.consensus(), skips.applying().clone());
        let node = NodeConfig { skips: Some((skips, hang_timeout)), ..node_config(&self.process, found, environment) };
        let node: Node = Task::on(&consensus, environment.open(node)).opened().await??;
        let (group, runner) = (node.main_group(FIRST_GROUP), Arc::new(Forwarded(self.sessions.clone())));
        if found.has_run_before() {
            node.preview(&group).await;
        }
        let config = ShardConfig { group, known_level: environment.known_level(), applying, consensus, runner };
        Ok(Shard::open(&self.process, &node, config))
    }

    /// Loads the data of `default`, and takes part in its group.
    async fn load(
        &self,
        shard: &Shard,
        found: &MemberIdentity,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<()> {
        let changes =
            Store::open(environment.disk(), self.dir.path().join(CHANGES)).context("cannot open the change log")?;
        if found.has_run_before() {
            environment.before_load().await;
        }
        let (start, node) = (found.start(self.process.addresses()), shard.executor().node().clone());
        shard.load(Replica::Main(start), environment.machine(shard.executor().engine().clone()), Some(changes)).await?;
        identity::settle(&self.dir, found, node.log_salt())?;
        self.process.settings.follow(&[Id::Appendfsync], move |settings| node.set_sync_policy(sync_policy(settings)));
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
                "the group is empty, and members do not load {0}: to load it, run 'quorate import {0}'",
                path.display()
            );
        }
    }

    /// Starts the tasks that the process has once.
    fn serve(&self, main: &Arc<Executor>, environment: &dyn MemberEnvironment) {
        let process = &self.process;
        environment.start_cluster_backups(main, process);
        if main.engine().with(View::keys) == 0 && main.group().catalog().records.is_empty() {
            self.mention_redis_files(&*environment.disk());
            // More accurate than the value from before the log and the checkpoint were opened.
            process.metrics.note_start();
        }
        if main.engine().with(View::revision) > 1 {
            process.unapplied_settings().iter().for_each(|warning| tracing::warn!("{warning}"));
        }
    }
}

impl Running<'_> {
    /// Follows the catalog until this member is asked to stop. The error is the reason why one of its groups has failed.
    pub(super) async fn until_stopped(&mut self) -> Result<(), String> {
        tokio::select! {
            biased;
            () = self.member.process.stop.requested() => Ok(()),
            failure = self.loaded.tenants.run() => Err(match failure {
                Failure::Damage(error) => with_causes(&error),
                Failure::Stopped(reason) => reason,
            }),
        }
    }

    /// Stops in order: leave the lists that clients get, hand over leadership, let clients move, close their connections
    /// between two commands, take a checkpoint.
    ///
    /// Clients have `shutdown-timeout` to move. The later steps share the same time again, and their limits add up to less,
    /// so that some is left for the checkpoint.
    pub(super) async fn bring_down(self, request: StopRequest) {
        let Self { member, loaded: Loaded { shard, admin, mut tenants, _tasks, .. } } = self;
        let (limit, began) = (member.process.settings.shutdown_timeout(), Instant::now());
        let left = || (limit * 2).saturating_sub(began.elapsed());
        let (node, group) = (shard.executor().node().clone(), shard.executor().group());
        let others =
            tenants.open.values().map(|tenant| (tenant.sessions.clone(), tenant.home.shard.executor().clone()));
        let all: Vec<_> = [(member.sessions.clone(), shard.executor().clone())].into_iter().chain(others).collect();
        let all_closed = || join_all(all.iter().map(|(sessions, _)| sessions.clients.all_closed()));
        admin.set_stopping();
        all.iter().for_each(|(sessions, _)| sessions.roster.set_stopping());
        if !request.now {
            join_all(all.iter().map(|(sessions, executor)| hand_over(sessions, executor))).await;
            let moved: Vec<_> = all.iter().filter(|(_, executor)| !executor.group().is_leader()).collect();
            let time = limit.saturating_sub(began.elapsed());
            for (sessions, executor) in &all {
                announce::moving(sessions, &sessions.members(&executor.group().status().await), time);
            }
            member.let_clients_move(group, all_closed(), time).await;
            // It may have been elected meanwhile.
            let again = moved.into_iter().map(|(sessions, executor)| hand_over(sessions, executor));
            let _ = timeout(limit / 8, join_all(again)).await;
        }
        member.ports.close_to_clients();
        tenants.open.values_mut().for_each(OpenTenant::close_port);
        let clients =
            || all.iter().map(|(sessions, _)| sessions).chain(&member.ports.sentinel).map(|sessions| &sessions.clients);
        clients().for_each(Clients::dismiss);
        if !request.now {
            let _ = timeout(limit / 4, all_closed()).await;
        }
        clients().flat_map(Clients::list).for_each(|client| client.kill());
        let _ = timeout(limit / 16, all_closed()).await;
        let time = left().min(limit / 4);
        let others = tenants.open.values().map(|tenant| tenant.home.shard.until_calls_end(time));
        tokio::join!(shard.until_calls_end(time), join_all(others));
        drop((shard, tenants));
        member.ports.close_admin();
        node.shutdown(left()).await;
        tracing::info!("stopped");
    }
}

/// Transfers the leadership of a tenant, if this member leads it and has a successor.
async fn hand_over(process: &ProcessCx, executor: &Executor) {
    let (group, tenant) = (executor.group(), process.tenant.as_ref().map(|tenant| &tenant.name));
    if !group.is_leader() || group.voters().len() < 2 {
        return;
    }
    let preferred = process.roster.successor(executor, &group.status().await).map(|member| member.status.id);
    let transferred = match group.transfer_preferring(preferred).await {
        Err(_) if preferred.is_some() && group.is_leader() => group.transfer(None).await,
        transferred => transferred,
    };
    match transferred {
        Ok(to) => tracing::info!(to, tenant, "leadership transferred"),
        Err(error) => tracing::warn!(%error, tenant, "cannot transfer leadership"),
    }
}

impl Member {
    /// Serves clients until they have left, at most for `time`, and only while another member could serve them. New
    /// connections are still accepted, because a load balancer needs time to notice that `/readyz` fails.
    async fn let_clients_move(&self, group: &Group, all_closed: impl Future, time: Duration) {
        let process = &self.process;
        let nowhere_to_go = async {
            loop {
                let changed = process.roster.next_change(group);
                if group.is_removed() || !process.members(&group.status().await).iter().any(Listed::serves) {
                    return;
                }
                changed.await;
            }
        };
        tokio::select! {
            biased;
            _ = all_closed => {}
            () = process.stop.hurried() => {}
            () = nowhere_to_go => {}
            () = sleep(time) => {}
        }
    }
}

/// Makes the member that has created the group ready, once a majority of the initial members votes.
async fn until_formed(process: Arc<ProcessCx>, admin: Arc<AdminService>, group: Group, listed: usize) {
    let mut events = group.events();
    while !forming::majority_votes(&group.members(), listed) {
        if events.next().await.is_none() {
            return;
        }
    }
    process.set_ready();
    admin.set_forming(false);
}

fn node_config(process: &ProcessCx, found: &MemberIdentity, environment: &dyn MemberEnvironment) -> NodeConfig {
    let settings = &process.settings;
    let (election_min, election_max) = settings.election_timeout();
    let mut config = NodeConfig::new(found.identity(), settings.dir(), settings.peer());
    config.disk = environment.disk();
    config.clock = process.clock.clone();
    config.progress = process.progress.clone();
    config.restart = Some(environment.restart());
    if settings.tls_replication() != TlsMode::No {
        config.tls = process.tls.clone().map(|tls| -> Arc<dyn PeerTls> { tls });
    }
    config.secret = settings.secret().to_string();
    config.timings = RaftTimings { heartbeat: settings.heartbeat(), election_min, election_max };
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
    config
}

fn sync_policy(settings: &Settings) -> SyncPolicy {
    match settings.appendfsync() {
        Appendfsync::Always => SyncPolicy::Always,
        Appendfsync::Everysec => SyncPolicy::EverySecond,
        Appendfsync::No => SyncPolicy::Never,
    }
}
