//! The start of a member, in these steps:
//!
//! 1. It locks the data directory and binds the ports. So it fails early, before it has joined or created a cluster.
//! 2. It reads its identity, or gets one (`identity.rs`).
//! 3. It opens the log and the peer port.
//! 4. It loads its replica of the meta group, and then all other replicas (`tenants.rs`).
//!
//! A load can take minutes. So a member that has run before serves clients as soon as it has the state of the meta
//! group from the other members, and forwards their commands.
//!
//! Invariant: a start that fails releases its ports, because another attempt may follow in the same process.

use std::sync::Arc;

use anyhow::Context;
use quorate_admin::AdminService;
use quorate_cluster::join::Access;
use quorate_cluster::waiting::{self, Waiting};
use quorate_cluster::{forming, moved};
use quorate_common::config::{Id, Settings};
use quorate_common::memory::Need;
use quorate_common::stop::Stop;
use quorate_frontend::server::catalog;
use quorate_frontend::session::Shared;
use quorate_frontend::{announce, revocation};
use quorate_keyspace::{MIN_FLASH_BUDGET, View};
use quorate_raft::{Catalog, Group, Node, NodeConfig, Skips, spawn};
use quorate_shard::Task;
use quorate_shard::catalog::TenantRecord;
use quorate_shard::member::Member;
use quorate_shard::shard::Replica;
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::{OpenShard, Tenant};
use quorate_storage::changes::Store;
use quorate_storage::identity::DataDir;
use quorate_storage::scratch::ScratchDir;
use quorate_storage::space::{Borrower, Reserve};
use tokio::time::timeout;

use super::environment::MemberEnvironment;
use super::identity::{MemberIdentity, first_start, log_owner};
use super::layout::CHANGES;
use super::ports::Ports;
use super::replicas::Replicas;
use super::running::{BoundMember, Running, Workload};
use super::services::OpeningTenant;
use super::tenants::{Failure, Tenants};
use super::{META_GROUP, Start, memory, raft_config, sampling, users};

/// When a member is ready, once it has loaded the meta group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Readiness {
    AtOnce,
    /// The member creates a cluster for several initial members. It is ready when a majority of them votes.
    OnceFormed {
        initial_members: usize,
    },
}

impl Readiness {
    fn of(identity: &MemberIdentity, initial_members: usize) -> Self {
        if identity.is_founder() && initial_members > 1 { Self::OnceFormed { initial_members } } else { Self::AtOnce }
    }
}

/// Starts a member. `None` means that it was asked to stop before it had joined or loaded its data.
pub(super) async fn start_member<'a>(
    settings: &Settings,
    start: Start,
    environment: &'a dyn MemberEnvironment,
    stop: Arc<Stop>,
) -> anyhow::Result<Option<Running<'a>>> {
    check_settings(settings)?;

    // Even opening a checkpoint store writes to the disk. So the start may use the reserve if the disk is full.
    let dir = DataDir::open(environment.disk(), &settings.dir())?;
    let reserve = Reserve::open(environment.disk(), settings.dir());
    let _loan = reserve.lend(Borrower::Start);

    let member = Member::new(settings.clone(), environment.env(), environment.tls(), stop.clone(), catalog().names());
    member.flash.use_disk(environment.disk());
    member.metrics.local.headroom().set_scratch_dir(ScratchDir::new(environment.disk(), settings.dir()));

    // The catalog is not known yet, so `default` begins with an empty record.
    let default = Shared::new(member.add_tenant(META_GROUP, TenantRecord::of_default(&Catalog::default())));
    users::prepare(&default, &dir)?;

    let ports = Ports::bind(default.clone()).await?;
    let mut bound = BoundMember { member, default, ports, dir, reserve };
    let started = tokio::select! {
        biased;
        () = stop.requested() => return Ok(None),
        started = bound.start(start, environment) => started,
    };

    match started {
        Ok(workload) => Ok(Some(Running { bound, workload })),
        Err(error) => {
            bound.ports.release().await;
            Err(error)
        }
    }
}

fn check_settings(settings: &Settings) -> anyhow::Result<()> {
    settings.check().map_err(anyhow::Error::new)?;

    let flash_ram_bytes = settings.number(Id::FlashRam).unsigned_abs();
    anyhow::ensure!(
        flash_ram_bytes == 0 || flash_ram_bytes >= MIN_FLASH_BUDGET,
        "flash-ram is too small: use at least {}mb, or 0 for no flash",
        MIN_FLASH_BUDGET >> 20
    );
    Ok(())
}

impl BoundMember {
    /// Takes the steps after the ports are bound.
    async fn start<'a>(
        &mut self,
        start: Start,
        environment: &'a dyn MemberEnvironment,
    ) -> anyhow::Result<Workload<'a>> {
        // A member that creates the group is ready within moments, so let its first clients wait. All others may take
        // long, and reply with -LOADING until they have found a leader.
        if start != Start::Bootstrap {
            self.ports.open_to_clients();
        }

        let initial_members = match &start {
            Start::Form { members, .. } => forming::sorted(members, self.member.settings.requires_https()),
            _ => Vec::new(),
        };
        let identity = self.find_identity(&start, &initial_members, environment).await?;
        let readiness = Readiness::of(&identity, initial_members.len());

        let mut workload = self.open_default(&identity, readiness, environment).await?;
        let meta = workload.meta.shard.executor().clone();
        if let Err(error) = self.load(&mut workload, &identity, readiness, environment).await {
            // Free the peer port for the next attempt.
            meta.node().kill().await;
            return Err(error);
        }

        // A witness would have to fetch all data for a backup, and would keep the turn from a member that has it.
        if !identity.is_witness() {
            environment.start_cluster_backups(&meta, self.default.tenant());
        }
        self.review_loaded_data(&meta);
        if identity.has_run_before() {
            self.find_moved_members(meta.group(), &identity, &start, environment);
        }

        self.ports.open_sentinel().await;
        self.ports.open(&workload.meta.admin, environment);
        environment.up(meta.node(), meta.group());
        tracing::info!(
            member = identity.member,
            group = %identity.cluster,
            clients = %self.member.settings.advertise_client(),
            peers = %meta.node().peer_addr(),
            admin = %self.member.settings.admin(),
            dir = %self.dir.path().display(),
            "ready"
        );
        Ok(workload)
    }

    /// Reads the member's identity, or gets one. Meanwhile the admin port reports what the process waits for.
    async fn find_identity(
        &self,
        start: &Start,
        initial_members: &[String],
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<MemberIdentity> {
        let member = &self.member;
        let addresses = self.default.addresses();
        let waiting = Waiting::new(member.env.random(), initial_members.to_vec());
        let progress = Arc::new(waiting.with_witness_role(member.settings.joins_as_witness()));
        let admin_port = self.ports.admin_port.as_ref().context("the admin port is served already")?;

        let finding =
            first_start::find_or_create(&self.dir, &member.settings, start, &addresses, environment, &progress);
        let identity = tokio::select! {
            biased;
            identity = finding => identity?,
            never = waiting::answer(admin_port, member.tls.clone(), &progress) => match never {},
        };

        member.identify(identity.cluster.to_string(), identity.member);
        Ok(identity)
    }

    /// Opens the log and the tenant `default`, still without its data, and starts the member's own tasks.
    async fn open_default<'a>(
        &mut self,
        identity: &MemberIdentity,
        readiness: Readiness,
        environment: &'a dyn MemberEnvironment,
    ) -> anyhow::Result<Workload<'a>> {
        let opening = OpeningTenant::begin(environment, self.default.clone(), META_GROUP)?;
        opening.admin.set_forming(readiness != Readiness::AtOnce);
        if identity.has_run_before() {
            // Opening the log may take long. From here on, health checks see a live process.
            self.ports.open(&opening.admin, environment);
        }
        if identity.is_founder() {
            users::mark_before_founding(&self.default, &self.dir)?;
        }

        let node = self.open_node(identity, opening.skips.clone(), environment).await?;
        let group = node.main_group(META_GROUP);
        if identity.has_run_before() {
            node.preview(&group).await;
        }

        let started = opening.finish(environment, &node, group);
        let meta = started.served.clone();
        let tasks = self.start_tasks(&meta.admin);
        let replicas = Replicas::new(environment, self.member.clone(), meta.shard.executor().clone());
        let tenants = Tenants::new(replicas, self.default.clone(), started, self.ports.sentinel.clone());
        Ok(Workload { meta, tenants, tasks })
    }

    /// Opens the log, the checkpoints of the meta group and the peer port, and gives them the member's limits.
    async fn open_node(
        &self,
        identity: &MemberIdentity,
        skips: Arc<Skips>,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<Node> {
        let settings = &self.member.settings;
        let config = NodeConfig {
            skips: Some((skips, raft_config::hang_timeout(settings))),
            progress: self.default.progress.clone(),
            ..raft_config::node_config(&self.member, identity.for_raft(), environment)
        };
        let node = Task::on(&environment.consensus(), environment.open(config)).opened().await??;
        node.keep_reserve(self.reserve.clone());
        if identity.is_witness() {
            node.become_witness();
        }
        let capped = node.clone();
        settings.follow_witness_log_bytes(move |bytes| capped.cap_kept_logs(bytes));

        let threads = node.apply_threads().clone();
        settings.follow(&[Id::ApplyThreads, Id::ApplyThreadsAlwaysActive], move |settings| {
            threads.configure(settings.apply_threads(), settings.apply_activation());
        });

        let flash = self.member.flash.clone();
        node.watch_file(move || flash.pending_transfer());

        let headroom = self.member.metrics.local.headroom().clone();
        node.limit_answers(move |bytes| headroom.may_keep(Need::Answer, bytes));
        Ok(node)
    }

    /// Starts the tasks that belong to the member, and not to a tenant or a shard.
    fn start_tasks(&self, admin: &Arc<AdminService>) -> Vec<Task<()>> {
        let mut tasks = vec![
            Task::start(users::keep_marked(self.default.tenant().clone(), &self.dir)),
            Task::start(sampling::run(self.member.clone())),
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

        // Only the dashboard shows the activity, and the simulator has none.
        if !cfg!(madsim) {
            let admin = admin.clone();
            tasks.push(Task::start(async move { admin.record_activity().await }));
        }
        tasks
    }

    /// Loads all replicas of this member, applies the changes of its configuration, and makes `default` ready.
    async fn load(
        &self,
        workload: &mut Workload<'_>,
        identity: &MemberIdentity,
        readiness: Readiness,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<()> {
        let Workload { meta, tenants, tasks } = workload;
        let default = self.default.tenant();
        let engine = meta.shard.executor().engine();
        let group = meta.shard.group();
        let configuration = default.configuration.get().context("the configuration was not read")?;

        // Until the replica is loaded, a feed from another member supplies the catalog and the users.
        let serve_meanwhile = async {
            engine.progress().until(|| engine.is_informed() && identity.has_run_before()).await;
            if !configuration.has_changes() {
                default.set_ready();
            }
            tenants.run().await
        };
        tokio::select! {
            biased;
            loaded = self.load_meta_replica(&meta.shard, identity, environment) => loaded?,
            failure = serve_meanwhile => return Err(failure.into()),
            // A founder's load includes its first writes, which it repeats until they succeed.
            reason = group.failed(), if identity.is_founder() => return Err(Failure::Stopped(reason).into()),
        }

        default.users.end_replay();

        // A member that has just joined, or has received no data yet, does not know the users of its cluster.
        let is_newcomer = !identity.is_founder() && (!identity.has_run_before() || !engine.known(View::is_created));
        if is_newcomer {
            default.users.doubt();
        }

        tasks.push(Task::start(meta.admin.clone().place_shards()));
        match readiness {
            Readiness::AtOnce if configuration.has_changes() => {}
            Readiness::AtOnce => default.set_ready(),
            Readiness::OnceFormed { initial_members } => {
                let waiting =
                    set_ready_once_formed(default.clone(), meta.admin.clone(), group.clone(), initial_members);
                tasks.push(Task::start(waiting));
            }
        }

        tenants.load().await?;

        // Clients should meet no user or setting that the operator has just removed. Without a majority, they have to.
        tasks.push(Task::start(default.clone().apply_configuration()));
        let _ = timeout(default.settings.write_timeout(), configuration.until_applied()).await;
        if readiness == Readiness::AtOnce {
            default.set_ready();
        }
        Ok(())
    }

    /// Loads this member's replica of the meta group, which then takes part in that group.
    async fn load_meta_replica(
        &self,
        shard: &OpenShard,
        identity: &MemberIdentity,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<()> {
        let dir = self.dir.path();
        let engine = shard.executor().engine();
        let changes = Store::open(environment.disk(), dir.join(CHANGES)).context("cannot open the change log")?;
        engine.open_blocks(dir).context("cannot open the blocks of flash")?;
        shard.cache_graphs_in(environment.disk(), dir).await;

        if identity.has_run_before() {
            environment.before_load().await;
        }
        let replica = Replica::Main(identity.group_start(self.default.addresses()));
        shard.load(replica, environment.machine(engine.clone()), Some(changes)).await?;

        let node = shard.executor().node().clone();
        log_owner::record(&self.dir, identity, node.log_salt())?;
        self.member
            .settings
            .follow(&[Id::Appendfsync], move |settings| node.set_sync_policy(raft_config::sync_policy(settings)));
        Ok(())
    }

    /// Logs what an operator may have overlooked. In an empty cluster, also measures the memory that is not data.
    fn review_loaded_data(&self, meta: &Executor) {
        let is_cluster_empty = meta.engine().with(View::keys) == 0 && meta.group().catalog().records.is_empty();
        if is_cluster_empty {
            // This is more accurate than the measurement from before the log and the checkpoint were opened.
            self.member.metrics.note_start();
        }

        let has_been_written = meta.engine().with(View::revision) > 1;
        if has_been_written {
            for warning in [self.member.tenants.problems(), self.default.warnings()].concat() {
                tracing::warn!("{warning}");
            }
        }
    }

    /// Asks the listed members for their peer addresses in the background. These may have changed while this member was
    /// down.
    fn find_moved_members(
        &self,
        group: &Group,
        identity: &MemberIdentity,
        start: &Start,
        environment: &dyn MemberEnvironment,
    ) {
        let urls = start.listed_members().unwrap_or_default().to_vec();
        let access = Access::new(&self.member.settings, environment.tls());
        let own_peer_address = self.default.addresses().peer;
        spawn(moved::find_members(group.clone(), identity.cluster.to_string(), own_peer_address, urls, access));
    }
}

/// Makes the member that has created the cluster ready, once a majority of the initial members votes.
async fn set_ready_once_formed(default: Arc<Tenant>, admin: Arc<AdminService>, group: Group, initial_members: usize) {
    let mut events = group.events();
    while !forming::majority_votes(&group.members(), initial_members) {
        if events.next().await.is_none() {
            return;
        }
    }

    default.set_ready();
    admin.set_forming(false);
}
