//! Answers admin [`Request`]s on any member, itself or through the leader.
//!
//! Invariants: it never forwards a request that came from a peer, and never repeats a change of unknown outcome.

mod members;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_cluster::tenants::generate_password;
use quorate_cluster::{Cluster, peers};
use quorate_link::Links;
use quorate_raft::{ChangeError, MemberId, Restart, Role, Service, Skips};
use quorate_shard::shard::Shard;
use quorate_shard::shard::executor::ExecError;
use quorate_shard::shard::roster::Listed;
use quorate_shard::tenant::{Router, Tenant};
use serde::Serialize;
use serde_json::{Value, json};

use crate::activity::{Activity, raise_local_bytes};
use crate::backend::{Backend, BoxFuture, LiveBackend};
use crate::flash;
use crate::indexes;
use crate::inventory::open_tenants;
use crate::local::ShardFacts;
use crate::site::SiteRow;
use quorate_cluster::api::extension::{ExtendedRequest, NewMember, OptionsExtension};
use quorate_cluster::api::{
    AddMember, ApiError, CheckView, LinkRequest, Request, SiteRequest, StatusView, TenantOptions, TenantRequest,
    TenantView,
};

/// How long a request waits for a known leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before a leader is asked again. It is no `Backoff`, because the few [`ATTEMPTS`] together must outlast a
/// change of the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Timeout of a membership change, which needs one or two commits.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a check, which reads all data on every member. The leader itself allows 15 minutes, and detects dead
/// members much earlier.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15 * 60 + 30);
/// Timeout for the status of another member.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of leaders to try, if each has just lost its leadership.
const ATTEMPTS: usize = 3;

/// The admin service of one member, for one tenant or shard, to which it is attached. The service of `default` also
/// serves the cluster.
pub struct AdminService {
    #[doc(hidden)]
    #[deprecated = "use `Member::tenants` and `Tenant::attachments`"]
    #[allow(deprecated)]
    pub tenants: quorate_shard::tenants::Registry<AdminService>,
    cluster: Option<Cluster>,
    backend: Arc<dyn Backend>,
    stopping: AtomicBool,
    forming: AtomicBool,
    /// Whether the last readiness check found that this member keeps up with its group.
    pub(super) keeps_up: AtomicBool,
    /// This member has been ready for all tenants since its start.
    pub(super) had_all_tenants: AtomicBool,
    /// Serializes additions, so that two requests cannot add the same address.
    adding: tokio::sync::Mutex<()>,
    links: OnceLock<Arc<Links>>,
    pub(super) activity: Activity,
}

impl AdminService {
    /// Creates the service over a backend.
    #[allow(deprecated, reason = "fills a field of earlier releases")]
    pub fn new(backend: Arc<dyn Backend>) -> Arc<Self> {
        let tenant = backend.local().process();
        let service = Arc::new(Self {
            tenants: quorate_shard::tenants::Registry::beside(tenant),
            cluster: tenant
                .filter(|tenant| tenant.controls_member())
                .map(|tenant| Cluster::new(tenant.member().clone())),
            backend: backend.clone(),
            stopping: AtomicBool::new(false),
            forming: AtomicBool::new(false),
            keeps_up: AtomicBool::new(false),
            had_all_tenants: AtomicBool::new(false),
            adding: tokio::sync::Mutex::new(()),
            links: OnceLock::new(),
            activity: Activity::default(),
        });
        if let Some(tenant) = tenant {
            tenant.attachments.insert(&service);
        }
        service
    }

    /// Creates the service of a tenant, which need not have a shard yet.
    pub fn of_tenant(tenant: Arc<Tenant>, skips: Arc<Skips>, restart: Restart) -> Arc<Self> {
        Self::new(Arc::new(LiveBackend::new(tenant.member().id(), tenant).with_skips(skips, restart)))
    }

    /// Creates the service of a shard that is not primary.
    pub fn of_shard(tenant: Arc<Tenant>, shard: &Arc<Shard>, skips: Arc<Skips>, restart: Restart) -> Arc<Self> {
        let backend = LiveBackend::new(tenant.member().id(), Arc::new(ShardFacts(tenant, shard.clone())));
        let service = Self::new(Arc::new(backend.with_skips(skips, restart)));
        shard.attachments.insert(&service);
        service
    }

    /// Runs the placer whenever this member leads a cluster with tenants.
    pub async fn place_shards(self: Arc<Self>) {
        if let Some(cluster) = &self.cluster {
            cluster.place_shards().await;
        }
    }

    /// The cluster, if this is the service of `default`.
    pub(super) fn cluster(&self) -> Result<&Cluster, ApiError> {
        self.cluster.as_ref().ok_or_else(ApiError::loading)
    }

    /// Finds the service of a tenant by its name, or that of a shard by `TENANT:SHARD`.
    pub(super) fn find(&self, name: &str) -> Option<Arc<Self>> {
        let tenants = &self.cluster.as_ref()?.member.tenants;
        match tenants.shard(name) {
            Some((_, shard)) if !shard.executor().engine().is_primary() => shard.attachments.get(),
            Some((tenant, _)) => tenant.attachments.get(),
            None => tenants.get(name)?.attachments.get(),
        }
    }

    /// See [`crate::backend::Local::all_shards`].
    pub(super) fn router(&self) -> Result<Option<&Router>, ChangeError> {
        self.backend.local().all_shards()
    }

    /// Answers requests about links and sites from now on.
    pub fn serve_links(&self, links: Arc<Links>) {
        self.links.get_or_init(|| links);
    }

    pub(super) fn links(&self) -> Result<&Arc<Links>, ApiError> {
        self.router()?;
        self.links.get().ok_or_else(ApiError::loading)
    }

    /// The links of this tenant. The service of `default` also returns those of all other tenants.
    pub(super) fn all_links(&self) -> Vec<Arc<Links>> {
        let Some(cluster) = &self.cluster else { return Vec::from_iter(self.links.get().cloned()) };
        let tenants = cluster.member.tenants.all();
        tenants.iter().filter_map(|tenant| tenant.attachments.get::<Self>()?.links.get().cloned()).collect()
    }

    /// The sites among them.
    pub(super) async fn sites(&self) -> Vec<SiteRow> {
        let mut rows = Vec::new();
        for links in self.all_links() {
            rows.extend(links.site().await.map(|site| (links.tenant().name().to_owned(), site)));
        }
        rows
    }

    /// Marks this member as not ready because an orderly stop has begun.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    /// True once an orderly stop has begun.
    pub fn stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Marks this member as not ready while too few of the initial members vote.
    pub fn set_forming(&self, forming: bool) {
        self.forming.store(forming, Ordering::Release);
    }

    pub(super) fn forming(&self) -> bool {
        self.forming.load(Ordering::Acquire)
    }

    pub(super) fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    /// Answers a request from a client.
    pub async fn respond(&self, request: Request) -> Result<Value, ApiError> {
        self.respond_extended(request.into()).await
    }

    /// Like [`Self::respond`], with the further options of a tenant.
    #[doc(hidden)]
    pub async fn respond_extended(&self, mut request: ExtendedRequest) -> Result<Value, ApiError> {
        if let Request::Add(add) = &mut request.base {
            self.check_secret(add)?;
        }
        if !request.base.needs_leader() {
            return self.here_extended(request).await;
        }
        let members_only = request.base == Request::Members;
        match self.at_leader(request).await {
            // Every member knows the membership, and operators need it most when there is no leader.
            Err(_) if members_only => Ok(to_value(self.with_witnesses(self.members_here(false).await))),
            Err(error) if error.code == ApiError::NO_LEADER => {
                Err(self.members_here(false).await.lost_majority().map_or(error, ApiError::from))
            }
            result => result,
        }
    }

    /// Rejects a new member with a wrong secret, which could not connect to the others. Removes the proof, because an
    /// older leader would reject it.
    fn check_secret(&self, add: &mut AddMember) -> Result<(), ApiError> {
        if add.fits(&self.backend.local().secret()) {
            add.proof = None;
            return Ok(());
        }
        Err(ApiError::new(
            409,
            "wrong_secret",
            "the new member has another 'secret' than the cluster",
            "nothing was changed: set the same 'secret' on all members",
        ))
    }

    async fn at_leader(&self, request: ExtendedRequest) -> Result<Value, ApiError> {
        let mut last = ApiError::no_leader();
        let timeout = if request.base == Request::Members { RETRY_PAUSE } else { LEADER_TIMEOUT };
        for _ in 0..ATTEMPTS {
            let leader = self.find_leader(timeout).await?;
            let result = match leader {
                None => self.here_extended(request.clone()).await,
                Some(leader) => {
                    let is_long = matches!(
                        request.base,
                        Request::Check
                            | Request::EndDispute { .. }
                            | Request::Tenant(TenantRequest::Set {
                                options: TenantOptions { colocate: Some(_), .. },
                                ..
                            })
                            | Request::Link(LinkRequest::Verify(_) | LinkRequest::Promote(_))
                            | Request::Site(SiteRequest::Join(_) | SiteRequest::Leave(_) | SiteRequest::Verify(_))
                    );
                    let timeout = if is_long { CHECK_TIMEOUT } else { CHANGE_TIMEOUT };
                    self.send(leader, request.to_json().to_string().into(), timeout).await
                }
            };
            match result {
                // Both mean that nothing was done.
                Err(error) if matches!(error.code.as_str(), "not_leader" | "unreachable") => {
                    last = error;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
        Err(last)
    }

    /// The current leader; `None` if this member leads.
    async fn find_leader(&self, timeout: Duration) -> Result<Option<MemberId>, ApiError> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let changed = self.backend.local().main().map(|main| main.group().leadership().next());
            let status = self.backend.status().await;
            if status.role == Role::Leader {
                return Ok(None);
            }
            if let Some(silent) = status.cut_off {
                return Err(ChangeError::NoMajority(silent).into());
            }
            if let Some(leader) = status.leader.filter(|leader| *leader != status.id) {
                return Ok(Some(leader));
            }
            let left = deadline.saturating_duration_since(tokio::time::Instant::now());
            match changed {
                _ if left.is_zero() => return Err(ApiError::no_leader()),
                Some(changed) => drop(tokio::time::timeout(left, changed).await),
                // The member is still loading its data.
                None => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Sends a request to another member, which answers it itself.
    pub(super) async fn ask(&self, to: MemberId, request: &Request, timeout: Duration) -> Result<Value, ApiError> {
        self.send(to, peers::encode_request(request)?, timeout).await
    }

    async fn send(&self, to: MemberId, request: Bytes, timeout: Duration) -> Result<Value, ApiError> {
        peers::decode_answer(&self.backend.call(to, request, timeout).await?)
    }

    /// Answers a request from a peer. Never forwards it.
    pub async fn handle_peer(&self, body: &[u8]) -> Bytes {
        let result = match ExtendedRequest::read(body) {
            Ok(request) => self.here_extended(request).await,
            Err(error) => Err(ApiError::bad_request(
                format!("unknown request from another member: {error}"),
                "the members may run incompatible versions",
            )),
        };
        peers::encode_answer(result)
    }

    /// Answers a request on this member. The box lets handlers call it again, and keeps their state out of the callers'
    /// types, which the compiler would inspect for each route.
    pub(super) fn here(&self, request: Request) -> BoxFuture<'_, Result<Value, ApiError>> {
        self.here_extended(request.into())
    }

    fn here_extended(&self, request: ExtendedRequest) -> BoxFuture<'_, Result<Value, ApiError>> {
        Box::pin(self.dispatch(request))
    }

    async fn dispatch(&self, request: ExtendedRequest) -> Result<Value, ApiError> {
        let ExtendedRequest { base, extension, adds_witness } = request;
        match base {
            Request::Tenant(request) => self.answer_tenants(request, &extension).await,
            Request::Shards(request) => self.cluster()?.answer_shards(request).await,
            Request::Status => Ok(to_value(self.status().await)),
            Request::Activity => {
                Ok(self.cluster().map_or(Value::Null, |cluster| self.activity.of_member(&cluster.member)))
            }
            Request::Backup => {
                let process = self.backend.local().process().filter(|process| process.settings.backup_dir().is_some());
                let hint = "set backup-dir and restart it, or run 'quorate backup FILE'";
                let no_dir = || ApiError::new(409, "refused", "this member has no directory for backups", hint);
                process.ok_or_else(no_dir)?.metrics.backups.request();
                Ok(json!({}))
            }
            Request::Members => {
                let status = self.backend.status().await;
                if status.role != Role::Leader {
                    return Err(ApiError::not_leader());
                }
                Ok(to_value(self.with_witnesses(self.members_here(true).await)))
            }
            Request::Add(base) => Ok(to_value(self.add(NewMember { base, is_witness: adds_witness }).await?)),
            Request::Promote { id } => {
                let answer = self.answer_to_change(id, true).await;
                self.backend.promote(id).await?;
                tracing::info!(member = id, "promotion requested");
                Ok(answer)
            }
            Request::Remove { id } => self.remove(id).await,
            Request::Transfer(to) => {
                let leader = self.backend.transfer(to.to).await?;
                tracing::info!(leader, "leadership transferred on request");
                Ok(json!({ "leader": leader }))
            }
            Request::Snapshot => {
                let index = self.backend.checkpoint().await?;
                Ok(json!({ "id": self.backend.status().await.id, "index": index }))
            }
            Request::Check => Ok(to_value(CheckView::from(self.backend.check(None).await?))),
            Request::EndDispute { trust } => Ok(to_value(CheckView::from(self.backend.check(Some(trust)).await?))),
            Request::ResetDefaultUser => {
                let loading = || ChangeError::Refused("this member is still loading its data: try again later".into());
                self.router()?.ok_or_else(loading)?;
                let tenant = self.backend.local().process().ok_or_else(loading)?;
                let member = &self.cluster()?.member;
                let configured = member.settings.requirepass();
                let password = configured.as_deref().map_or_else(|| generate_password(member), str::to_owned);
                tenant.reset_default_user(password.as_bytes()).await.map_err(|error| match error {
                    ExecError::NotDone(refusal) => ChangeError::Refused(refusal.to_string()).into(),
                    ExecError::Unknown(_) => ApiError::unknown_outcome("no majority confirmed the change in time"),
                })?;
                tracing::warn!("the user 'default' was reset on request");
                Ok(json!({ "user": "default", "password": configured.is_none().then_some(password) }))
            }
            Request::Link(_) | Request::Site(_) if self.backend.status().await.role != Role::Leader => {
                Err(ApiError::not_leader())
            }
            Request::Link(request) => crate::link::answer(self.links()?, request).await,
            Request::Site(request) => crate::site::answer(self.links()?, request).await,
            Request::Barrier => {
                self.backend.barrier().await?;
                Ok(Value::Null)
            }
        }
    }

    /// Adds the dashboard's part to what the cluster answers.
    async fn answer_tenants(&self, request: TenantRequest, extension: &OptionsExtension) -> Result<Value, ApiError> {
        let cluster = self.cluster()?;
        if let TenantRequest::Activity { name } = &request {
            return Ok(self.activity.of_tenant(&cluster.member, name));
        }
        if request == TenantRequest::List {
            return self.list_tenants(cluster).await;
        }
        let answer = cluster.answer_extended(request.clone(), extension).await?;
        if let TenantRequest::Set { name, options } = request {
            // The catalog has none of these, so the other members record no event.
            let policy = options.maxmemory_policy.map(|policy| format!("eviction policy {policy}"));
            let rules = options.colocate.map(|rules| format!("colocation rules {rules:?}"));
            for change in policy.into_iter().chain(rules).chain(options.password.map(|_| "new password".to_owned())) {
                self.activity.tenant_events.record(
                    cluster.member.env.wall_ms(),
                    &name,
                    format!("was changed: {change}"),
                );
            }
        }
        Ok(answer)
    }

    /// Lists the tenants, each with its highest local memory on any member that responds, and the figures of its flash
    /// and indexes.
    async fn list_tenants(&self, cluster: &Cluster) -> Result<Value, ApiError> {
        let (group, mut tenants) = (cluster.meta()?.group(), cluster.tenants());
        let mut others: Vec<MemberId> = group.members().into_iter().map(|(id, ..)| id).collect();
        let open = open_tenants(&cluster.member);
        flash::add_report(&mut tenants, &flash::report(&cluster.member, &open));
        indexes::add_report(&mut tenants, &indexes::report(&open));
        drop(open);

        let is_spread = |tenant: &TenantView| tenant.ram.is_some() || tenant.shards > 1 || !tenant.indexes.is_empty();
        let has_figures = tenants.len() > 1 || tenants.iter().any(is_spread);
        others.retain(|id| has_figures && *id != group.member_id());
        let request = Request::Activity;
        let asked: Vec<_> = others.into_iter().map(|id| self.ask(id, &request, STATUS_TIMEOUT)).collect();
        for activity in join_all(asked).await.into_iter().flatten() {
            raise_local_bytes(&mut tenants, &activity);
            flash::add_report(&mut tenants, &activity["flash"]);
            indexes::add_report(&mut tenants, &activity["indexes"]);
        }

        // The `viewer-token` gets this list, and must see no key.
        tenants.iter_mut().flat_map(|tenant| &mut tenant.indexes).for_each(|index| index.last_failure = None);
        Ok(json!({ "tenants": cluster.extend_views(tenants) }))
    }

    /// Whether this is the service of a tenant whose replicas are all on other members.
    pub(super) fn is_elsewhere(&self) -> bool {
        self.backend.local().main().is_some_and(|main| {
            let group = main.group();
            group.is_dependent()
                && main.engine().is_fed()
                && !group.placement().replicas.contains_key(&group.member_id())
        })
    }

    /// The status of this member.
    pub async fn status(&self) -> StatusView {
        let status = self.backend.status().await;
        let local = self.backend.local();
        let (addresses, profiles) = (local.addresses(), local.profiles(&status));
        StatusView {
            id: status.id,
            group: local.group(),
            role: if self.is_elsewhere() { "proxy" } else { status.role.as_str() }.to_owned(),
            leader: status.leader,
            term: status.term,
            applied: status.applied.unwrap_or(0),
            committed: status.committed.unwrap_or(0),
            last_log: status.last_log.unwrap_or(0),
            snapshot: status.checkpoint.unwrap_or(0),
            purged: status.purged.unwrap_or(0),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: local.level(),
            client: addresses.client,
            peer: addresses.peer,
            admin: addresses.admin,
            uptime_seconds: local.started().elapsed().as_secs(),
            pid: std::process::id(),
            keys: local.keys(),
            clock_skew_ms: status.members.iter().find(|m| m.id == status.id).and_then(|m| m.clock_skew_ms),
            time_ahead_ms: status.time_ahead.as_millis() as u64,
            warnings: (self.cluster.iter().flat_map(|cluster| cluster.member.tenants.problems()))
                .chain(self.cluster.iter().flat_map(Cluster::large_copies))
                .chain(self.cluster.iter().flat_map(|cluster| crate::repairs::warnings(&cluster.member)))
                .chain(local.unapplied_settings())
                .chain(self.links.get().and_then(|links| links.warning()))
                .chain(local.process().into_iter().flat_map(|tenant| {
                    tenant.member().metrics.backups.warnings(self.cluster.is_none().then(|| tenant.name()))
                }))
                .chain(self.cluster.iter().filter_map(|cluster| cluster.member.metrics.floor_warning()))
                .chain(self.cluster.iter().filter_map(|cluster| cluster.member.metrics.process_limit_warning()))
                .chain(self.cluster.iter().flat_map(|cluster| cluster.member.peer_capacity_warnings()))
                .chain(status.disk_hangs.map(disk_hangs))
                .chain(self.cluster.iter().filter_map(|cluster| flash::warning(&cluster.member)))
                .chain(self.activity.saturation.advice())
                .chain(mixed_sync_policies(&profiles))
                .chain(self.cluster.iter().flat_map(|cluster| cluster.limit_warnings(&profiles)))
                .collect(),
            failed: status.failed.or_else(|| local.disk_failure()),
        }
    }
}

/// Offers the service to peers.
pub struct PeerService(pub Arc<AdminService>);

impl Service for PeerService {
    fn call(&self, _from: MemberId, body: Bytes) -> quorate_raft::BoxFuture<quorate_raft::Pieces> {
        let service = self.0.clone();
        Box::pin(async move { vec![service.handle_peer(&body).await] })
    }
}

/// The health of a member whose disk hangs.
pub(super) const DISK_HANGS: &str = "disk hangs";

/// The warning of a member whose disk has hung for this time.
pub(super) fn disk_hangs(time: Duration) -> String {
    format!(
        "the disk hangs: an operation on the log or the flash file has not returned for {} seconds, so this member accepts no \
         entries. Check the disk and the kernel's log",
        time.as_secs()
    )
}

/// A warning if only some voters sync before they acknowledge.
fn mixed_sync_policies(members: &[Listed]) -> Option<String> {
    let voters = members.iter().filter(|member| member.status.voter);
    let (lazy, strict): (Vec<_>, Vec<_>) = voters.partition(|member| member.profile.syncs_later);
    let (lazy, strict) = (lazy.first()?.status.id, strict.first()?.status.id);
    Some(format!(
        "member {strict} has appendfsync always, but member {lazy} does not, so a power failure can lose acknowledged writes: \
         set it on all members"
    ))
}

fn to_value<T: Serialize>(view: T) -> Value {
    serde_json::to_value(view).unwrap_or(Value::Null)
}

#[cfg(test)]
#[path = "service_tests.rs"]
pub(crate) mod tests;
