//! Makes this member's tenants and shards match the catalog.
//!
//! Every member opens every tenant and shard, because it serves all clients. It has replicas of only some shards. One
//! task does this work in [steps](Tenants::step):
//!
//! * When the catalog has changed, it closes the shards that were deleted, opens the new ones (`opening.rs`), and
//!   updates routes, settings and ports (`open_tenant.rs`). All that is quick.
//! * Loading or deleting a replica takes long, so it runs as a *job* beside the steps (`jobs.rs`).
//! * What has failed is a *problem* (`problems.rs`). After a pause, the task compares everything with the catalog
//!   again.
//!
//! The catalog has one [`TenantRecord`] for each shard. That of a primary shard also describes its tenant. The others
//! name their primary shard in `shard_of`, and have names of the form `tenant:group`.
//!
//! Invariant: this member deletes a shard only if its catalog has allocated the id, and no longer lists it. So an
//! outdated catalog deletes nothing that is newer.

mod jobs;
mod open_tenant;
mod opening;
mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quorate_frontend::session::Shared;
use quorate_raft::{Catalog, GroupId, ReplicaId};
use quorate_shard::Task;
use quorate_shard::catalog::{RecordExtension, TenantRecord};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use self::jobs::{EndedJob, Job};
use self::open_tenant::OpenTenant;
use self::problems::{Problems, Stage};
use super::replicas::Replicas;
use super::services::{ServedShard, StartedShard};
use super::{META_GROUP, damage};

/// A shard that is open, and that the catalog lists.
struct ListedShard {
    served: Arc<ServedShard>,
    /// The record that this member has last applied.
    record: TenantRecord,
    _tasks: Vec<Task<()>>,
}

impl ListedShard {
    fn new(started: StartedShard, record: TenantRecord) -> Self {
        Self { served: started.served, record, _tasks: started.tasks }
    }
}

/// Why the member cannot go on.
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
            Failure::Stopped(reason) => damage::stopped_itself(&reason),
        }
    }
}

/// The tenants and shards of a member.
pub(super) struct Tenants<'a> {
    replicas: Arc<Replicas<'a>>,
    /// The sessions of the Sentinel port, if there is one.
    sentinel: Option<Arc<Shared>>,

    /// The open tenants, by their primary groups.
    tenants: BTreeMap<GroupId, OpenTenant>,
    shards: BTreeMap<GroupId, ListedShard>,
    /// The version of the catalog that the tenants and shards match. With `None`, the next step compares them again.
    followed_version: Option<u64>,
    /// The groups below this id are open, or are being deleted, or their files are gone.
    checked_below: GroupId,
    /// The deleted shards that may still have files. The value is `None` if the shard was not open.
    deleted: BTreeMap<GroupId, Option<Arc<ServedShard>>>,

    /// The replicas that may have a log or files.
    stored: BTreeSet<ReplicaId>,
    running_jobs: FuturesUnordered<BoxFuture<'a, EndedJob>>,
    /// What each of the `running_jobs` does. A group has one job at a time.
    job_of_group: BTreeMap<GroupId, Job>,
    /// No job begins before the replica of the meta group is loaded.
    is_meta_loaded: bool,

    problems: Problems,
    /// A task of each shard sends the reason here if its group fails. The first reason stops the member.
    failure_sender: mpsc::Sender<String>,
    failures: mpsc::Receiver<String>,
}

impl<'a> Tenants<'a> {
    /// Begins with the tenant `default`, and its primary shard `meta`.
    pub(super) fn new(
        replicas: Replicas<'a>,
        default: Arc<Shared>,
        meta: StartedShard,
        sentinel: Option<Arc<Shared>>,
    ) -> Self {
        let (failure_sender, failures) = mpsc::channel(1);
        Self {
            stored: replicas.node().replicas().into_iter().collect(),
            replicas: Arc::new(replicas),
            sentinel,
            shards: BTreeMap::from([(META_GROUP, ListedShard::new(meta, default.record()))]),
            tenants: BTreeMap::from([(META_GROUP, OpenTenant::new(default))]),
            followed_version: None,
            checked_below: 0,
            deleted: BTreeMap::new(),
            running_jobs: FuturesUnordered::new(),
            job_of_group: BTreeMap::new(),
            is_meta_loaded: false,
            problems: Problems::default(),
            failure_sender,
            failures,
        }
    }

    pub(super) fn served_shards(&self) -> Vec<Arc<ServedShard>> {
        self.shards.values().map(|listed| listed.served.clone()).collect()
    }

    /// The sessions of each open tenant.
    pub(super) fn sessions(&self) -> Vec<Arc<Shared>> {
        self.tenants.values().map(|tenant| tenant.sessions.clone()).collect()
    }

    /// Closes the ports that tenants have for themselves. Their connections stay open.
    pub(super) fn close_ports(&mut self) {
        self.tenants.values_mut().for_each(OpenTenant::close_port);
    }

    /// Loads this member's other replicas. Call this once that of the meta group is loaded.
    pub(super) async fn load(&mut self) -> Result<(), Failure> {
        self.is_meta_loaded = true;
        self.followed_version = None;

        while self.followed_version.is_none() || self.job_of_group.values().any(Job::delays_start) {
            self.step().await?;
        }
        Ok(())
    }

    /// Follows the catalog until the member cannot go on. The future can be cancelled at any time.
    pub(super) async fn run(&mut self) -> Failure {
        loop {
            if let Err(failure) = self.step().await {
                return failure;
            }
        }
    }

    /// Waits for one event, and handles it.
    async fn step(&mut self) -> Result<(), Failure> {
        let replicas = self.replicas.clone();
        let meta = replicas.meta.group();
        let followed_version = self.followed_version;
        let is_behind_catalog = || Some(meta.catalog().version) != followed_version;
        let retry_at = self.problems.retry_at();

        tokio::select! {
            biased;
            reason = meta.failed() => return Err(Failure::Stopped(reason)),
            reason = replicas.meta.node().gone_back() => return Err(Failure::Stopped(reason)),
            Some(reason) = self.failures.recv() => return Err(Failure::Stopped(reason)),
            Some(ended) = self.running_jobs.next() => self.end_job(ended)?,
            () = meta.catalog_changed().until(is_behind_catalog) => self.follow_catalog().await,
            () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {
                self.problems.begin_retry();
                self.followed_version = None;
            }
        }

        // Admin requests that have changed the catalog wait for this report.
        if let Some(version) = self.followed_version {
            replicas.member.tenants.set_followed(version, self.problems.messages());
        }
        Ok(())
    }

    /// Compares all tenants and shards with the current catalog, and mends the differences.
    async fn follow_catalog(&mut self) {
        let catalog = self.replicas.meta.group().catalog();
        let newly_deleted = self.newly_deleted(&catalog);
        let mut records = TenantRecord::all(&catalog);
        records.insert(META_GROUP, TenantRecord::of_default(&catalog));

        // The routes change first, so that requests to a shard that closes go to another.
        self.follow_routes(&catalog, &records);
        for id in newly_deleted {
            self.close_deleted(id);
        }
        self.checked_below = self.checked_below.max(catalog.next_id());

        for (id, record) in &records {
            if !self.deleted.contains_key(id) {
                let outcome = self.follow_record(*id, record, &catalog).await;
                self.problems.note(*id, Stage::Record, &outcome);
            }
        }

        // Now the routes can include the shards that have just opened.
        self.follow_routes(&catalog, &records);

        let groups: Vec<GroupId> = self.shards.keys().chain(self.deleted.keys()).copied().collect();
        for id in groups {
            self.begin_job(id);
        }
        self.followed_version = Some(catalog.version);
    }

    /// The groups that the catalog has deleted, and that this member has not closed yet.
    fn newly_deleted(&self, catalog: &Catalog) -> Vec<GroupId> {
        let may_have_remains = |id: &GroupId| {
            // A shard that has failed to open may have a directory.
            *id >= self.checked_below || self.shards.contains_key(id) || self.problems.has(*id, Stage::Record)
        };
        catalog.allocated().filter(|id| !catalog.records.contains_key(id) && may_have_remains(id)).collect()
    }

    /// Tells each tenant which of its open shards own its buckets.
    fn follow_routes(&self, catalog: &Catalog, records: &BTreeMap<GroupId, TenantRecord>) {
        let mut other_shards_of: BTreeMap<GroupId, Vec<GroupId>> = BTreeMap::new();
        for (id, record) in records {
            if let Some(primary) = record.shard_of {
                other_shards_of.entry(primary).or_default().push(*id);
            }
        }

        for (primary, tenant) in &self.tenants {
            let Some(record) = records.get(primary) else { continue };
            let other_shards = other_shards_of.remove(primary).unwrap_or_default();
            tenant.sessions.follow_routes(&record.sharding, &other_shards, catalog.next_id());
        }
    }

    /// Closes a deleted shard, and its tenant if it is the primary one. A job deletes the files later.
    fn close_deleted(&mut self, id: GroupId) {
        if let Some(tenant) = self.tenants.remove(&id) {
            self.replicas.member.tenants.remove(tenant.sessions.name());
        }

        let served = self.shards.remove(&id).map(|listed| {
            tracing::info!(tenant = listed.record.name, "deleting the data of a shard that no longer exists");
            listed.served.shard.set_deleted();
            listed.served
        });
        self.replicas.node().end_group(id);

        self.problems.clear(id, Stage::Record);
        self.deleted.entry(id).or_insert(served);
    }

    /// Opens a shard if it is new, and applies its record. That of a primary shard also applies to its tenant.
    async fn follow_record(&mut self, id: GroupId, record: &TenantRecord, catalog: &Catalog) -> anyhow::Result<()> {
        if !self.shards.contains_key(&id) {
            let _span = tracing::info_span!("tenant", name = record.name).entered();
            self.open(id, record).with_context(|| format!("cannot open the tenant {}", record.name))?;
            self.stored.extend(self.replicas.numbers_with_files(id).map(|number| ReplicaId { group: id, number }));
        }

        let Some(listed) = self.shards.get_mut(&id) else { return Ok(()) };
        let group = listed.served.shard.group();
        let extension = RecordExtension::of(catalog, id);
        if group.is_dependent() {
            group.set_placement_with_roles(record.placement(catalog.version), extension.roles);
        }
        let has_changed = listed.record != *record;
        listed.record = record.clone();

        let Some(tenant) = self.tenants.get_mut(&id) else { return Ok(()) };
        if has_changed {
            self.replicas.member.apply_record(&tenant.sessions, record.clone());
        }
        if !tenant.sessions.controls_member() {
            tenant.sessions.settings.set_own_appendfsync(extension.appendfsync.own(), &self.replicas.member.settings);
        }
        tenant.follow_port(record, self.sentinel.as_ref()).await
    }
}
