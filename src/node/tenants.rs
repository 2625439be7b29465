//! Makes this member's tenants match the catalog. It serves the clients of each, and has replicas of some.
//!
//! A further shard of a tenant is opened like a tenant without clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quorate_admin::{AdminService, LiveBackend};
use quorate_common::config::Id;
use quorate_common::errors::with_causes;
use quorate_frontend::announce;
use quorate_frontend::server::Forwarded;
use quorate_frontend::session::{self, Listener, Shared};
use quorate_raft::{Catalog, ClientAddress, GroupId, ReplicaId, Skips, Spawner, Throttle};
use quorate_shard::executor::Router;
use quorate_shard::process::ProcessCx;
use quorate_shard::tasks::Task;
use quorate_shard::tenants::Tenant;
use quorate_shard::{Shard, ShardConfig};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tracing::Instrument;

use super::replicas::{Home, Job, Replicas};
use super::{ports, rebuild, services, tenant_dir};

/// The pause before this member tries again what has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A tenant that is open on this member.
pub(super) struct OpenTenant {
    pub(super) sessions: Arc<Shared>,
    pub(super) home: Arc<Home>,
    record: Tenant,
    _admin: Arc<AdminService>,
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

/// Why the tenants cannot go on.
pub(super) enum Failure {
    /// The data of a replica is damaged.
    Damage(anyhow::Error),
    /// A running group has failed, for this reason.
    Stopped(String),
}

impl From<Failure> for anyhow::Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Damage(error) => error,
            Failure::Stopped(reason) => rebuild::advise_stopped(&reason),
        }
    }
}

/// A job that has ended. `None` stands for the deletion of the tenant.
type Ended = (GroupId, Option<Job>, anyhow::Result<()>);

/// The tenants of a member, other than `default`.
pub(super) struct Tenants<'a> {
    replicas: Arc<Replicas<'a>>,
    /// The parts of `default`.
    sessions: Arc<Shared>,
    admin: Arc<AdminService>,
    sentinel: Option<Arc<Shared>>,
    pub(super) open: BTreeMap<GroupId, OpenTenant>,
    /// The version of the catalog that they match.
    version: Option<u64>,
    /// The groups below this id are open, or are being deleted, or their files are gone.
    checked_below: GroupId,
    /// The deleted tenants that may still have files, each with its parts if it was open.
    deleted: BTreeMap<GroupId, Option<Arc<Home>>>,
    /// The replicas that may have a log or files.
    stored: BTreeSet<ReplicaId>,
    /// Each group has one job at a time.
    jobs: FuturesUnordered<BoxFuture<'a, Ended>>,
    busy: BTreeMap<GroupId, Option<Job>>,
    /// Replicas are opened only after that of `default`.
    has_main: bool,
    /// What has failed, by group and by whether it concerns the replica, and when to try again.
    problems: BTreeMap<(GroupId, bool), String>,
    retry_at: Option<Instant>,
    logged: Throttle<GroupId>,
    failures: (mpsc::Sender<String>, mpsc::Receiver<String>),
}

impl<'a> Tenants<'a> {
    pub(super) fn new(
        replicas: Replicas<'a>,
        sessions: Arc<Shared>,
        admin: Arc<AdminService>,
        sentinel: Option<Arc<Shared>>,
    ) -> Self {
        Self {
            stored: replicas.node().replicas().into_iter().collect(),
            replicas: Arc::new(replicas),
            sessions,
            admin,
            sentinel,
            open: BTreeMap::new(),
            version: None,
            checked_below: 0,
            deleted: BTreeMap::new(),
            jobs: FuturesUnordered::new(),
            busy: BTreeMap::new(),
            has_main: false,
            problems: BTreeMap::new(),
            retry_at: None,
            logged: Throttle::default(),
            failures: mpsc::channel(1),
        }
    }

    /// Call this once `default` is loaded. Returns when this member's replicas are, too.
    pub(super) async fn load(&mut self) -> Result<(), Failure> {
        (self.has_main, self.version) = (true, None);
        while self.version.is_none() || self.busy.values().any(|job| !matches!(job, Some(Job::Retire(_)))) {
            self.step().await?;
        }
        Ok(())
    }

    /// Follows the catalog until it fails. It can be cancelled at any time.
    pub(super) async fn run(&mut self) -> Failure {
        loop {
            if let Err(failure) = self.step().await {
                return failure;
            }
        }
    }

    async fn step(&mut self) -> Result<(), Failure> {
        let (replicas, version, retry_at) = (self.replicas.clone(), self.version, self.retry_at);
        let main = replicas.main.group();
        tokio::select! {
            biased;
            reason = main.failed() => return Err(Failure::Stopped(reason)),
            Some(reason) = self.failures.1.recv() => return Err(Failure::Stopped(reason)),
            Some(ended) = self.jobs.next() => self.end_job(ended)?,
            () = main.catalog_changed().until(|| Some(main.catalog().version) != version) => self.follow_catalog().await,
            () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {
                (self.version, self.retry_at) = (None, None);
            }
        }
        if let Some(version) = self.version {
            self.sessions.tenants.set_followed(version, self.problems.values().cloned().collect());
        }
        Ok(())
    }

    fn note(&mut self, group: GroupId, of_replica: bool, outcome: &anyhow::Result<()>) {
        let Err(error) = outcome else { return drop(self.problems.remove(&(group, of_replica))) };
        if self.logged.is_due(group) {
            tracing::error!(group, "{}; retrying", with_causes(error));
        }
        self.problems.insert((group, of_replica), with_causes(error));
        self.retry_at.get_or_insert_with(|| Instant::now() + RETRY_PAUSE);
    }

    /// Invariant: this member deletes a tenant only if its catalog has allocated the id, and no longer lists it.
    async fn follow_catalog(&mut self) {
        let catalog = self.replicas.main.group().catalog();
        let is_new = |id: &GroupId| *id >= self.checked_below || self.open.contains_key(id);
        let is_due = |id: &GroupId| {
            !catalog.records.contains_key(id) && (is_new(id) || self.problems.contains_key(&(*id, false)))
        };
        let (due, records): (Vec<GroupId>, _) = (catalog.allocated().filter(is_due).collect(), Tenant::all(&catalog));
        // First, so that requests to a shard that closes go to another.
        self.follow_routes(&catalog, &records);
        for id in due {
            self.close(id);
        }
        self.checked_below = self.checked_below.max(catalog.next_id());
        for (id, record) in &records {
            if !self.deleted.contains_key(id) {
                let followed = self.follow(*id, record.clone(), catalog.version).await;
                self.note(*id, false, &followed);
            }
        }
        self.follow_routes(&catalog, &records);
        let groups: Vec<GroupId> = self.open.keys().chain(self.deleted.keys()).copied().collect();
        groups.into_iter().for_each(|id| self.begin_job(id));
        self.version = Some(catalog.version);
    }

    /// Tells each tenant which of the open groups own its buckets.
    fn follow_routes(&self, catalog: &Catalog, records: &BTreeMap<GroupId, Tenant>) {
        let (main, default) = (&self.replicas.main, Tenant::of_default(catalog));
        let executor = |id: &GroupId| Some(self.open.get(id)?.home.shard.executor().clone());
        let mut shards: BTreeMap<GroupId, Vec<GroupId>> = BTreeMap::new();
        records.iter().for_each(|(id, record)| {
            record.shard_of.into_iter().for_each(|home| shards.entry(home).or_default().push(*id))
        });
        let tenants = records.iter().filter(|(_, record)| record.shard_of.is_none());
        for (home, record) in
            tenants.filter_map(|(id, record)| Some((executor(id)?, record))).chain([(main.clone(), &default)])
        {
            let shards = shards.remove(&home.group().id()).unwrap_or_default();
            let unknown = shards.iter().copied().find(|id| !self.open.contains_key(id)).unwrap_or(catalog.next_id());
            Router::new(home).follow(&record.sharding, shards.iter().filter_map(executor).collect(), unknown);
        }
    }

    /// Ends a tenant that was deleted, or one of its shards.
    fn close(&mut self, id: GroupId) {
        let home = self.open.remove(&id).map(|tenant| {
            let name = &tenant.record.name;
            tracing::info!(tenant = name, "deleting the tenant's data");
            self.sessions.tenants.open.remove(name);
            self.sessions.other_tenants.remove(name);
            self.admin.tenants.remove(name);
            tenant.home.process.stop.request(Default::default());
            tenant.home.clone()
        });
        self.replicas.node().end_group(id);
        self.problems.remove(&(id, false));
        self.deleted.entry(id).or_insert(home);
    }

    fn stored_of(&self, group: GroupId) -> impl Iterator<Item = u32> {
        self.stored.range(ReplicaId { group, number: 0 }..=ReplicaId { group, number: u32::MAX }).map(|id| id.number)
    }

    fn begin_job(&mut self, id: GroupId) {
        if !self.has_main || self.busy.contains_key(&id) {
            return;
        }
        let replicas = self.replicas.clone();
        let (job, work): (_, BoxFuture<'a, anyhow::Result<()>>) = if let Some(home) = self.deleted.get(&id).cloned() {
            let numbers: BTreeSet<u32> = self.stored_of(id).chain(replicas.with_files(id)).collect();
            (None, Box::pin(delete_tenant(replicas, home, id, numbers)))
        } else {
            let Some(OpenTenant { home, record, .. }) = self.open.get(&id) else { return };
            let Some(job) = replicas.next_job(home, self.stored_of(id)) else { return };
            let (home, record) = (home.clone(), record.clone());
            let span = tracing::info_span!("tenant", name = record.name);
            (Some(job), Box::pin(async move { replicas.run(&home, &record, job).await }.instrument(span)))
        };
        if let Some(Job::Open(number)) = job {
            self.stored.insert(ReplicaId { group: id, number });
        }
        self.busy.insert(id, job);
        self.jobs.push(work.map(move |outcome| (id, job, outcome)).boxed());
    }

    fn end_job(&mut self, (id, job, outcome): Ended) -> Result<(), Failure> {
        self.busy.remove(&id);
        let outcome = match outcome {
            Err(error) if rebuild::is_damage(&error) && !self.deleted.contains_key(&id) => {
                return Err(Failure::Damage(error));
            }
            outcome => outcome,
        };
        self.note(id, true, &outcome);
        if outcome.is_err() {
            return Ok(());
        }
        match job {
            None => {
                self.deleted.remove(&id);
                self.stored.retain(|stored| stored.group != id);
            }
            Some(Job::Clear(number) | Job::Retire(number)) if !self.deleted.contains_key(&id) => {
                self.stored.remove(&ReplicaId { group: id, number });
            }
            Some(_) => {}
        }
        self.begin_job(id);
        Ok(())
    }

    async fn follow(&mut self, id: GroupId, record: Tenant, version: u64) -> anyhow::Result<()> {
        if !self.open.contains_key(&id) {
            let _span = tracing::info_span!("tenant", name = record.name).entered();
            let opened = self.open_tenant(id, record.clone());
            self.open.insert(id, opened.with_context(|| format!("cannot open the tenant {}", record.name))?);
            self.stored.extend(self.replicas.with_files(id).map(|number| ReplicaId { group: id, number }));
        }
        let Some(tenant) = self.open.get_mut(&id) else { return Ok(()) };
        let (settings, process) = (&self.sessions.settings, tenant.home.process.clone());
        tenant.home.shard.executor().group().set_placement(record.placement(version));
        if tenant.record != record {
            process.set_record(record.clone());
            tenant.record = record;
        }
        // A member that serves only TLS does so for its tenants too.
        let tls = tenant.record.tls || settings.port() == 0;
        let port = tenant.record.port_with(settings.tenant_port_offset()).map(|port| (port, tls));
        if tenant.port != port {
            tenant.close_port();
            let Some((port, tls)) = port else { return Ok(()) };
            // The port may be the same, with another kind of encryption.
            tokio::task::yield_now().await;
            let bound = ports::bind_each(settings, port).await;
            let bound = bound.with_context(|| format!("cannot open the port of the tenant {}", tenant.record.name))?;
            let (sessions, secure) = (&tenant.sessions, self.sessions.tls.clone().filter(|_| tls));
            tenant.listeners =
                bound.into_iter().map(|bound| session::listen(sessions.clone(), bound, secure.clone())).collect();
            tenant.port = Some((port, tls));
            let events = |sentinel: Arc<Shared>| announce::service_events(sentinel, process);
            tenant.sentinel_events =
                self.sentinel.clone().map(|sentinel| Task::on(&Spawner::current(), events(sentinel)));
        }
        Ok(())
    }

    fn open_tenant(&self, id: GroupId, record: Tenant) -> anyhow::Result<OpenTenant> {
        let Replicas { environment, process: member, main, .. } = &*self.replicas;
        let dir = tenant_dir(&member.settings.dir(), id);
        #[cfg(not(madsim))]
        super::process::allow_tenants();
        environment.disk().create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let process = match record.shard_of {
            None => {
                let process = member.for_tenant(id, record.clone());
                process.settings.assign(Id::Dir, &dir.to_string_lossy());
                process
            }
            Some(home) if home == main.group().id() => member.for_shard(record.clone()),
            Some(home) => {
                self.open.get(&home).context("its tenant is not open")?.home.process.for_shard(record.clone())
            }
        };
        let sessions = Shared::new(process.clone());
        let skips = Arc::new(Skips::read(environment.disk(), &dir, id, Arc::default())?.of_tenant(&record.name));
        environment.watch(&skips, services::hang_timeout(&process.settings)).context("cannot start a thread")?;
        let backend = LiveBackend::new(main.group().member_id(), process.clone());
        let admin = AdminService::new(Arc::new(backend.with_skips(skips.clone(), environment.restart())));

        let group = main.node().dependent_group(id, main.group(), client_address(&process));
        let config = ShardConfig {
            group: group.clone(),
            known_level: environment.known_level(),
            applying: skips.applying().clone(),
            consensus: environment.consensus(),
            runner: Arc::new(Forwarded(sessions.clone())),
        };
        let shard = Shard::open(&process, main.node(), config);
        let mut tasks = services::start(&process, &sessions, &admin, shard.executor());
        let (failures, name) = (self.failures.0.clone(), record.name.clone());
        let report_failure = async move { _ = failures.try_send(format!("tenant {name}: {}", group.failed().await)) };
        tasks.push(Task::on(&Spawner::current(), report_failure));
        tasks.push(Task::on(&Spawner::current(), process.clone().until_usable()));
        member.tenants.open.insert(&record.name, &process);
        if record.shard_of.is_none() {
            self.sessions.other_tenants.insert(&record.name, &sessions);
        }
        self.admin.tenants.insert(&record.name, &admin);
        environment.tenant_up(&process);
        let (home, port, listeners) = (Arc::new(Home { process, shard, skips }), None, Vec::new());
        Ok(OpenTenant { sessions, home, record, _admin: admin, port, listeners, _tasks: tasks, sentinel_events: None })
    }
}

async fn delete_tenant(
    replicas: Arc<Replicas<'_>>,
    home: Option<Arc<Home>>,
    group: GroupId,
    numbers: BTreeSet<u32>,
) -> anyhow::Result<()> {
    for number in numbers {
        let home = home.as_deref().filter(|home| home.shard.executor().group().replica_number() == Some(number));
        replicas.delete(home, ReplicaId { group, number }).await?;
    }
    replicas.node().forget_group(group);
    let dir = tenant_dir(&replicas.process.settings.dir(), group);
    replicas.environment.remove_dir(dir).await.context("cannot delete the files of a deleted tenant")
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
