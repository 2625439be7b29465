//! Makes this member's tenants match the catalog: opens, reconfigures and deletes them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::FutureExt;
use futures_util::future::select_all;
use quorate_admin::{AdminService, LiveBackend};
use quorate_common::config::Id;
use quorate_common::errors::with_causes;
use quorate_frontend::announce;
use quorate_frontend::server::Forwarded;
use quorate_frontend::session::{self, Listener, Shared};
use quorate_keyspace::View;
use quorate_raft::{
    Catalog, ClientAddress, Dependent, Group, GroupId, Member, Node, Skips, Spawner, Throttle, blocking,
};
use quorate_shard::engine::state_of;
use quorate_shard::executor::Executor;
use quorate_shard::process::ProcessCx;
use quorate_shard::tasks::Task;
use quorate_shard::tenants::Tenant;
use quorate_shard::{Shard, ShardConfig};
use quorate_storage::changes::Store;
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore};
use tracing::Instrument;

use super::environment::MemberEnvironment;
use super::identity::CHANGES;
use super::{ports, rebuild, services, tenant_dir};

/// The pause before this member tries again to open a tenant or its port.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A tenant that is open on this member.
pub(super) struct OpenTenant {
    pub(super) sessions: Arc<Shared>,
    process: Arc<ProcessCx>,
    _admin: Arc<AdminService>,
    pub(super) shard: Shard,
    /// The port that `listeners` serve, and whether they use TLS.
    port: Option<(u16, bool)>,
    listeners: Vec<Listener>,
    _tasks: Vec<Task<()>>,
    sentinel_events: Option<Task<()>>,
}

impl OpenTenant {
    pub(super) fn close_port(&mut self) {
        self.listeners.drain(..).for_each(|listener| listener.stop());
        (self.port, self.sentinel_events) = (None, None);
    }
}

impl Drop for OpenTenant {
    fn drop(&mut self) {
        self.close_port();
        self.sessions.clients.dismiss();
        self.sessions.clients.list().iter().for_each(|client| client.kill());
    }
}

/// The tenants of a member, other than `default`.
pub(super) struct Tenants {
    /// The parts of `default`.
    process: Arc<ProcessCx>,
    sessions: Arc<Shared>,
    admin: Arc<AdminService>,
    main: Arc<Executor>,
    sentinel: Option<Arc<Shared>>,
    pub(super) open: BTreeMap<GroupId, OpenTenant>,
    /// The groups below this id are open, or their files are gone.
    checked_below: GroupId,
    failures: Throttle<GroupId>,
}

impl Tenants {
    pub(super) fn new(
        process: Arc<ProcessCx>,
        sessions: Arc<Shared>,
        admin: Arc<AdminService>,
        main: Arc<Executor>,
        sentinel: Option<Arc<Shared>>,
    ) -> Self {
        let (open, failures) = (BTreeMap::new(), Throttle::default());
        Self { process, sessions, admin, main, sentinel, open, checked_below: 0, failures }
    }

    /// Waits until there is work for [`Tenants::follow_catalog`], or returns why a tenant's group has failed.
    pub(super) async fn next_change(&self, is_complete: bool) -> Result<(), String> {
        let group = self.main.group();
        let failures = self.open.values().map(|tenant| {
            let (group, name) = (tenant.shard.executor().group(), tenant.process.tenant_name());
            async move { format!("tenant {name}: {}", group.failed().await) }.boxed()
        });
        let failures: Vec<_> = failures.chain([group.failed().boxed()]).collect();
        tokio::select! {
            biased;
            (reason, ..) = select_all(failures) => Err(reason),
            () = group.catalog_changed().until(|| group.catalog().version != self.process.tenants.followed()) => Ok(()),
            () = tokio::time::sleep(RETRY_PAUSE), if !is_complete => Ok(()),
        }
    }

    /// Returns false if something has failed that may work later.
    ///
    /// # Errors
    /// If the data of a tenant is damaged.
    pub(super) async fn follow_catalog(&mut self, environment: &dyn MemberEnvironment) -> anyhow::Result<bool> {
        let catalog = self.main.group().catalog();
        let mut failed = self.delete_unlisted(&catalog, environment).await;
        for (id, record) in Tenant::all(&catalog) {
            let span = tracing::info_span!("tenant", name = record.name);
            match self.follow(id, record, environment).instrument(span).await {
                Err(error) if rebuild::is_damage(&error) => return Err(error),
                followed => failed.extend(followed.err().map(|error| (id, error))),
            }
        }
        for (id, error) in failed.iter().filter(|(id, _)| self.failures.is_due(*id)) {
            tracing::error!(group = id, "{}; retrying", with_causes(error));
        }
        self.process
            .tenants
            .set_followed(catalog.version, failed.iter().map(|(_, error)| with_causes(error)).collect());
        Ok(failed.is_empty())
    }

    /// Invariant: this member deletes a group only if its catalog has allocated the id, and no longer lists it.
    async fn delete_unlisted(
        &mut self,
        catalog: &Catalog,
        environment: &dyn MemberEnvironment,
    ) -> Vec<(GroupId, anyhow::Error)> {
        let is_due = |id: &GroupId| {
            !catalog.records.contains_key(id) && (*id >= self.checked_below || self.open.contains_key(id))
        };
        let (mut failed, ids): (_, Vec<GroupId>) = (Vec::new(), catalog.allocated().filter(is_due).collect());
        for id in ids {
            let executor = self.open.remove(&id).map(|tenant| {
                let name = tenant.process.tenant_name();
                tracing::info!(tenant = name, "deleting the tenant's data");
                self.unregister(name);
                tenant.shard.executor().clone()
            });
            let delete = async {
                let (node, dir) = (self.main.node().clone(), self.dir_of(id));
                Task::on(&environment.consensus(), async move { node.delete_group(id).await }).opened().await??;
                executor.inspect(|executor| executor.engine().discard());
                Ok::<(), anyhow::Error>(environment.remove_dir(dir).await?)
            };
            failed.extend(
                delete.await.context("cannot delete the files of a deleted tenant").err().map(|error| (id, error)),
            );
        }
        // A group that could not be opened may have files too.
        let unfinished =
            failed.iter().map(|(id, _)| id).chain(catalog.records.keys().filter(|id| !self.open.contains_key(id)));
        self.checked_below = unfinished.min().copied().unwrap_or(catalog.next_id());
        failed
    }

    fn unregister(&self, name: &str) {
        self.process.tenants.open.remove(name);
        self.sessions.other_tenants.remove(name);
        self.admin.tenants.remove(name);
    }

    fn dir_of(&self, id: GroupId) -> PathBuf {
        tenant_dir(&self.process.settings.dir(), id)
    }

    async fn follow(&mut self, id: GroupId, record: Tenant, environment: &dyn MemberEnvironment) -> anyhow::Result<()> {
        if self.main.node().is_deleted(id) {
            return Ok(());
        }
        if !self.open.contains_key(&id) {
            let seed = self.process.tenants.take_seed(&record, self.main.group().member_id());
            let (state, planted) = seed.unzip();
            let opened = self.open_tenant(id, &record, state, environment).await;
            let opened = opened.with_context(|| format!("cannot open the tenant {}", record.name));
            if let Some(planted) = planted {
                let _ = planted.send(opened.as_ref().map(|open| open.shard.executor().clone()).map_err(with_causes));
            }
            self.open.insert(id, opened.inspect_err(|_| self.unregister(&record.name))?);
        }
        let Some(tenant) = self.open.get_mut(&id) else { return Ok(()) };
        let settings = &self.process.settings;
        // A member that serves only TLS does so for its tenants too.
        let port =
            record.port_with(settings.tenant_port_offset()).map(|port| (port, record.tls || settings.port() == 0));
        let name = record.name.clone();
        tenant.process.set_record(record);
        if tenant.port != port {
            tenant.close_port();
            let Some((port, tls)) = port else { return Ok(()) };
            // The port may be the same, with another kind of encryption.
            tokio::task::yield_now().await;
            let bound = ports::bind_each(settings, port)
                .await
                .with_context(|| format!("cannot open the port of the tenant {name}"))?;
            let (sessions, secure) = (&tenant.sessions, self.process.tls.clone().filter(|_| tls));
            tenant.listeners =
                bound.into_iter().map(|bound| session::listen(sessions.clone(), bound, secure.clone())).collect();
            tenant.port = Some((port, tls));
            let events = |sentinel: Arc<Shared>| announce::service_events(sentinel, tenant.process.clone());
            tenant.sentinel_events =
                self.sentinel.clone().map(|sentinel| Task::on(&Spawner::current(), events(sentinel)));
        }
        Ok(())
    }

    async fn open_tenant(
        &self,
        id: GroupId,
        record: &Tenant,
        seed: Option<View>,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<OpenTenant> {
        let (node, main, dir) = (self.main.node(), self.main.group(), self.dir_of(id));
        #[cfg(not(madsim))]
        super::process::allow_tenants();
        // openraft reserves 2 MB for each group, which would otherwise get the pages that sled has just used.
        #[cfg(not(madsim))]
        let _purge = quorate_common::metrics::allocator::EagerPurge::begin();
        if record.restoring_on.is_some() && !node.has_log(id) {
            // An interrupted restore may have left a checkpoint without a log.
            environment.remove_dir(dir.clone()).await?;
        }
        environment.disk().create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let process = self.process.for_tenant(id, record.clone());
        process.settings.assign(Id::Dir, &dir.to_string_lossy());
        let sessions = Shared::new(process.clone());
        let skips = Arc::new(Skips::read(environment.disk(), &dir, id, Arc::default())?.of_tenant(&record.name));
        let hang_timeout = services::hang_timeout(&process.settings);
        environment.watch(&skips, hang_timeout).context("cannot start a thread")?;
        let backend =
            LiveBackend::new(main.member_id(), process.clone()).with_skips(skips.clone(), environment.restart());
        let admin = AdminService::new(Arc::new(backend));
        // Before the group opens, which may wait for `quorate skip`.
        self.admin.tenants.insert(&record.name, &admin);

        let checkpoints = self.open_store(id, &dir, seed, environment).await?;
        let dependent = Dependent {
            founders: record.founders.clone(),
            dir: dir.clone(),
            checkpoints,
            skips: Some((skips.clone(), hang_timeout)),
            progress: process.progress.clone(),
            client_address: client_address(&process),
        };
        let own = Member { incarnation: main.incarnation(), ..Member::default() };
        let config = ShardConfig {
            id,
            start: quorate_raft::Start::Open(own),
            dependent: Some((Group::clone(main), dependent)),
            known_level: environment.known_level(),
            applying: skips.applying().clone(),
            consensus: environment.consensus(),
            runner: Arc::new(Forwarded(sessions.clone())),
            changes: Some(Store::open(environment.disk(), dir.join(CHANGES)).context("cannot open the change log")?),
        };
        let shard = Shard::open(&process, node, config, |engine| engine).await?;
        let mut tasks = services::start(&process, &sessions, &admin, shard.executor());
        tasks.push(Task::on(&Spawner::current(), process.clone().until_usable()));
        self.process.tenants.open.insert(&record.name, &process);
        self.sessions.other_tenants.insert(&record.name, &sessions);
        environment.tenant_up(&process);
        let (port, listeners, sentinel_events) = (None, Vec::new(), None);
        Ok(OpenTenant { sessions, process, _admin: admin, shard, port, listeners, _tasks: tasks, sentinel_events })
    }

    /// Opens a tenant's checkpoints, and writes the state with which a restored one begins.
    async fn open_store(
        &self,
        id: GroupId,
        dir: &Path,
        seed: Option<View>,
        environment: &dyn MemberEnvironment,
    ) -> anyhow::Result<CheckpointStore> {
        let cache_bytes = self.process.settings.checkpoint_cache_bytes();
        let config = CheckpointConfig { cache_bytes, ..CheckpointConfig::default() };
        let store = environment.open_checkpoints(dir.to_owned(), config).await?;
        if let Some(view) = seed {
            let (node, store): (Node, _) = (self.main.node().clone(), store.clone());
            blocking(move || node.seed_group(id, &store, &*state_of(view))).await??;
        }
        Ok(store)
    }
}

/// A member serves a tenant on the host of its client address: on the tenant's port, or else on the shared one.
fn client_address(process: &Arc<ProcessCx>) -> ClientAddress {
    let process = Arc::downgrade(process);
    Arc::new(move |member, shared| {
        let port = process.upgrade().and_then(|process| process.tenant.as_ref()?.port_on(member));
        port.zip(shared.rsplit_once(':'))
            .map_or_else(|| shared.to_owned(), |(port, (host, _))| format!("{host}:{port}"))
    })
}
