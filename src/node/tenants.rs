//! Makes this member's tenants and shards match the catalog. It serves the clients of each tenant, and has replicas of
//! some shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quorate_common::config::Id;
use quorate_common::errors::with_causes;
use quorate_frontend::announce;
use quorate_frontend::session::{self, Listener, Shared};
use quorate_raft::{Catalog, ClientAddress, GroupId, ReplicaId, Throttle};
use quorate_shard::Task;
use quorate_shard::catalog::TenantRecord;
use quorate_shard::tenant::Tenant;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tracing::Instrument;

use super::replicas::{Job, Replicas};
use super::services::{self, OpeningTenant, ServedShard};
use super::{META_GROUP, ports, rebuild, tenant_dir};

/// The pause before this member tries again what has failed. The usual causes, such as a port in use or a full disk,
/// last until an operator acts, so earlier attempts would not help.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The clients of a tenant on this member. Dropping this disconnects them.
pub(super) struct OpenTenant {
    pub(super) sessions: Arc<Shared>,
    /// The port that `listeners` serve, and whether they use TLS.
    port: Option<(u16, bool)>,
    listeners: Vec<Listener>,
    sentinel_events: Option<Task<()>>,
}

impl OpenTenant {
    fn new(sessions: Arc<Shared>) -> Self {
        Self { sessions, port: None, listeners: Vec::new(), sentinel_events: None }
    }

    pub(super) fn close_port(&mut self) {
        self.listeners.drain(..).for_each(|listener| listener.stop());
        (self.port, self.sentinel_events) = (None, None);
    }

    /// Opens, changes or closes the tenant's own port.
    async fn follow_port(&mut self, record: &TenantRecord, sentinel: Option<&Arc<Shared>>) -> anyhow::Result<()> {
        let member = self.sessions.member().clone();
        // A member that serves only TLS does so for its tenants too.
        let tls = record.tls || member.settings.port() == 0;
        let port = record.port_with(member.settings.tenant_port_offset()).map(|port| (port, tls));
        if self.port == port {
            return Ok(());
        }
        self.close_port();
        let Some((port, tls)) = port else { return Ok(()) };
        // The port may be the same, with another kind of encryption.
        tokio::task::yield_now().await;
        let bound = ports::bind_each(&member.settings, port).await;
        let bound = bound.with_context(|| format!("cannot open the port of the tenant {}", record.name))?;
        let (sessions, secure) = (&self.sessions, member.tls.clone().filter(|_| tls));
        self.listeners =
            bound.into_iter().map(|bound| session::listen(sessions.clone(), bound, secure.clone())).collect();
        self.port = Some((port, tls));
        self.sentinel_events =
            sentinel.map(|sentinel| Task::start(announce::service_events(sentinel.clone(), sessions.tenant().clone())));
        Ok(())
    }
}

impl Drop for OpenTenant {
    fn drop(&mut self) {
        self.close_port();
        self.sessions.clients.dismiss();
        self.sessions.clients.list().iter().for_each(|client| client.kill());
    }
}

/// A shard in the catalog.
pub(super) struct ListedShard {
    pub(super) served: Arc<ServedShard>,
    record: TenantRecord,
    _tasks: Vec<Task<()>>,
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

/// A job that has ended. `None` stands for the deletion of the shard.
type Ended = (GroupId, Option<Job>, anyhow::Result<()>);

/// The tenants and shards of a member.
pub(super) struct Tenants<'a> {
    replicas: Arc<Replicas<'a>>,
    sentinel: Option<Arc<Shared>>,
    /// By their primary groups.
    pub(super) tenants: BTreeMap<GroupId, OpenTenant>,
    pub(super) shards: BTreeMap<GroupId, ListedShard>,
    /// The version of the catalog that they match.
    version: Option<u64>,
    /// The groups below this id are open, or are being deleted, or their files are gone.
    checked_below: GroupId,
    /// The deleted shards that may still have files, each with its parts if it was open.
    deleted: BTreeMap<GroupId, Option<Arc<ServedShard>>>,
    /// The replicas that may have a log or files.
    stored: BTreeSet<ReplicaId>,
    /// Each group has one job at a time.
    jobs: FuturesUnordered<BoxFuture<'a, Ended>>,
    busy: BTreeMap<GroupId, Option<Job>>,
    /// Replicas are opened only after that of the meta group.
    has_meta: bool,
    /// What has failed, by group and by whether it concerns the replica, and when to try again.
    problems: BTreeMap<(GroupId, bool), String>,
    retry_at: Option<Instant>,
    logged: Throttle<GroupId>,
    failures: (mpsc::Sender<String>, mpsc::Receiver<String>),
}

impl<'a> Tenants<'a> {
    /// Begins with `default`, which has these sessions, and the meta group with its tasks.
    pub(super) fn new(
        replicas: Replicas<'a>,
        sessions: Arc<Shared>,
        (served, tasks): (Arc<ServedShard>, Vec<Task<()>>),
        sentinel: Option<Arc<Shared>>,
    ) -> Self {
        Self {
            stored: replicas.node().replicas().into_iter().collect(),
            replicas: Arc::new(replicas),
            sentinel,
            shards: BTreeMap::from([(META_GROUP, ListedShard { served, record: sessions.record(), _tasks: tasks })]),
            tenants: BTreeMap::from([(META_GROUP, OpenTenant::new(sessions))]),
            version: None,
            checked_below: 0,
            deleted: BTreeMap::new(),
            jobs: FuturesUnordered::new(),
            busy: BTreeMap::new(),
            has_meta: false,
            problems: BTreeMap::new(),
            retry_at: None,
            logged: Throttle::default(),
            failures: mpsc::channel(1),
        }
    }

    /// Call this once `default` is loaded. Returns when this member's replicas are, too.
    pub(super) async fn load(&mut self) -> Result<(), Failure> {
        (self.has_meta, self.version) = (true, None);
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
        let meta = replicas.meta.group();
        tokio::select! {
            biased;
            reason = meta.failed() => return Err(Failure::Stopped(reason)),
            Some(reason) = self.failures.1.recv() => return Err(Failure::Stopped(reason)),
            Some(ended) = self.jobs.next() => self.end_job(ended)?,
            () = meta.catalog_changed().until(|| Some(meta.catalog().version) != version) => self.follow_catalog().await,
            () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {
                (self.version, self.retry_at) = (None, None);
            }
        }
        if let Some(version) = self.version {
            replicas.member.tenants.set_followed(version, self.problems.values().cloned().collect());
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

    /// Invariant: this member deletes a shard only if its catalog has allocated the id, and no longer lists it.
    async fn follow_catalog(&mut self) {
        let catalog = self.replicas.meta.group().catalog();
        let is_new = |id: &GroupId| *id >= self.checked_below || self.shards.contains_key(id);
        let is_due = |id: &GroupId| {
            !catalog.records.contains_key(id) && (is_new(id) || self.problems.contains_key(&(*id, false)))
        };
        let (due, mut records): (Vec<GroupId>, _) =
            (catalog.allocated().filter(is_due).collect(), TenantRecord::all(&catalog));
        records.insert(META_GROUP, TenantRecord::of_default(&catalog));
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
        let groups: Vec<GroupId> = self.shards.keys().chain(self.deleted.keys()).copied().collect();
        groups.into_iter().for_each(|id| self.begin_job(id));
        self.version = Some(catalog.version);
    }

    /// Tells each tenant which of its open shards own its buckets.
    fn follow_routes(&self, catalog: &Catalog, records: &BTreeMap<GroupId, TenantRecord>) {
        let mut listed: BTreeMap<GroupId, Vec<GroupId>> = BTreeMap::new();
        for (id, record) in records {
            if let Some(primary) = record.shard_of {
                listed.entry(primary).or_default().push(*id);
            }
        }
        for (id, tenant) in &self.tenants {
            if let Some(record) = records.get(id) {
                tenant.sessions.follow_routes(
                    &record.sharding,
                    &listed.remove(id).unwrap_or_default(),
                    catalog.next_id(),
                );
            }
        }
    }

    /// Ends a shard that was deleted, and its tenant if it is the primary one.
    fn close(&mut self, id: GroupId) {
        if let Some(tenant) = self.tenants.remove(&id) {
            self.replicas.member.tenants.remove(tenant.sessions.name());
        }
        let served = self.shards.remove(&id).map(|ListedShard { served, record, .. }| {
            tracing::info!(tenant = record.name, "deleting the tenant's data");
            served.shard.set_deleted();
            served
        });
        self.replicas.node().end_group(id);
        self.problems.remove(&(id, false));
        self.deleted.entry(id).or_insert(served);
    }

    fn stored_of(&self, group: GroupId) -> impl Iterator<Item = u32> {
        self.stored.range(ReplicaId { group, number: 0 }..=ReplicaId { group, number: u32::MAX }).map(|id| id.number)
    }

    fn begin_job(&mut self, id: GroupId) {
        // The member itself loads the meta group, and never deletes it.
        if !self.has_meta || id == META_GROUP || self.busy.contains_key(&id) {
            return;
        }
        let replicas = self.replicas.clone();
        let (job, work): (_, BoxFuture<'a, anyhow::Result<()>>) = if let Some(served) = self.deleted.get(&id).cloned() {
            let numbers: BTreeSet<u32> = self.stored_of(id).chain(replicas.with_files(id)).collect();
            (None, Box::pin(delete_shard(replicas, served, id, numbers)))
        } else {
            let Some(ListedShard { served, record, .. }) = self.shards.get(&id) else { return };
            let Some(job) = replicas.next_job(served, self.stored_of(id)) else { return };
            let (served, record) = (served.clone(), record.clone());
            let span = tracing::info_span!("tenant", name = record.name);
            (Some(job), Box::pin(async move { replicas.run(&served, &record, job).await }.instrument(span)))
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

    async fn follow(&mut self, id: GroupId, record: TenantRecord, version: u64) -> anyhow::Result<()> {
        if !self.shards.contains_key(&id) {
            let _span = tracing::info_span!("tenant", name = record.name).entered();
            self.open(id, &record).with_context(|| format!("cannot open the tenant {}", record.name))?;
            self.stored.extend(self.replicas.with_files(id).map(|number| ReplicaId { group: id, number }));
        }
        let Some(listed) = self.shards.get_mut(&id) else { return Ok(()) };
        let group = listed.served.shard.group();
        if group.is_dependent() {
            group.set_placement(record.placement(version));
        }
        let has_changed = std::mem::replace(&mut listed.record, record.clone()) != record;
        let Some(tenant) = self.tenants.get_mut(&id) else { return Ok(()) };
        if has_changed {
            self.replicas.member.apply_record(&tenant.sessions, record.clone());
        }
        tenant.follow_port(&record, self.sentinel.as_ref()).await
    }

    /// Opens a shard, and its tenant if it is the primary one.
    fn open(&mut self, id: GroupId, record: &TenantRecord) -> anyhow::Result<()> {
        let Replicas { environment, member, meta, .. } = &*self.replicas;
        let (node, dir) = (meta.node(), tenant_dir(&member.settings.dir(), id));
        #[cfg(not(madsim))]
        super::process::allow_tenants();
        environment.disk().create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let group_of = |tenant: &Arc<Tenant>| node.dependent_group(id, meta.group(), client_address(tenant));
        let (served, mut tasks) = if let Some(primary) = record.shard_of {
            let sessions = &self.tenants.get(&primary).context("its tenant is not open")?.sessions;
            services::open_shard(
                *environment,
                sessions,
                node,
                || group_of(sessions.tenant()),
                (id, &record.name, &dir),
            )?
        } else {
            let tenant = member.add_tenant(id, record.clone());
            tenant.settings.assign(Id::Dir, &dir.to_string_lossy());
            let sessions = Shared::new(tenant.clone());
            let opening = OpeningTenant::begin(*environment, sessions.clone(), id)?;
            let (served, mut tasks) = opening.finish(*environment, node, group_of(&tenant));
            self.tenants.insert(id, OpenTenant::new(sessions));
            environment.tenant_up(&tenant);
            tasks.push(Task::start(async move { tenant.member().tenants.until_usable(&tenant).await }));
            (served, tasks)
        };
        let (failures, name, group) = (self.failures.0.clone(), record.name.clone(), served.shard.group().clone());
        tasks.push(Task::start(
            async move { _ = failures.try_send(format!("tenant {name}: {}", group.failed().await)) },
        ));
        self.shards.insert(id, ListedShard { served: Arc::new(served), record: record.clone(), _tasks: tasks });
        Ok(())
    }
}

async fn delete_shard(
    replicas: Arc<Replicas<'_>>,
    served: Option<Arc<ServedShard>>,
    group: GroupId,
    numbers: BTreeSet<u32>,
) -> anyhow::Result<()> {
    for number in numbers {
        let served = served.as_deref().filter(|served| served.shard.group().replica_number() == Some(number));
        replicas.delete(served, ReplicaId { group, number }).await?;
    }
    replicas.node().forget_group(group);
    let dir = tenant_dir(&replicas.member.settings.dir(), group);
    replicas.environment.remove_dir(dir).await.context("cannot delete the files of a deleted tenant")
}

/// A member serves a tenant on the host of its client address: on the tenant's port, or else on the shared one.
fn client_address(tenant: &Arc<Tenant>) -> ClientAddress {
    let tenant = Arc::downgrade(tenant);
    Arc::new(move |member, shared| {
        let port = tenant.upgrade().and_then(|tenant| tenant.member().port_of(&tenant, member));
        port.zip(shared.rsplit_once(':'))
            .map_or_else(|| shared.to_owned(), |(port, (host, _))| format!("{host}:{port}"))
    })
}
