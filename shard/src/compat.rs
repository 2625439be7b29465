//! The names and functions of earlier releases. Nothing in the project uses them.
//!
//! Up to 0.3.0, one `ProcessCx` stood for the member, a tenant, a shard and the Sentinel port. It is now a [`Tenant`],
//! and the fields that it no longer has are reached through `Deref`.

#![allow(deprecated, missing_docs, reason = "the replacements are documented")]

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use quorate_common::acl::Users;
use quorate_common::config::{ReadMode, Settings};
use quorate_common::env::Env;
use quorate_common::hub::Hub;
use quorate_common::stop::Stop;
use quorate_common::tls::Tls;
use quorate_keyspace::entry::is_definition;
use quorate_keyspace::{Admission, Rejection, View};
use quorate_raft::{ChangeError, GroupId, MemberId, Node, NodeError, Pieces, ReplicaId};

use crate::backup::{ClusterCut, Cut};
use crate::catalog::compat::ReleasedRecord;
use crate::catalog::{DEFAULT_TENANT, TenantRecord};
use crate::member::{Member, Planted, Seed};
use crate::shard::engine::Engine;
use crate::shard::executor::{
    ClientCommand, CommitPolicy, ExecError, Executor, Exporter, NotRun, Portable, SharedOutcome, SharedReads, Unit,
    UnitOutcome, WriteReplies,
};
use crate::shard::{Shard, ShardConfig};
use crate::tenant::export::{Export, Target};
use crate::tenant::{NewUsers, OpenShard, Provision, Router, Routes, Tenant, pops, subscribers};

/// The former modules of the crate's root.
pub(crate) mod paths {
    pub use crate::shard::{Replica, ShardConfig, changes, roster};
    pub use crate::tenant::{OpenShard as Shard, export};

    pub mod engine {
        pub use crate::shard::calls::{CallOutcome, Calls, Fate, SentWrite, Step, Ticket, UndeliveredReply};
        pub use crate::shard::engine::*;
    }

    pub mod executor {
        pub use crate::shard::calls::CallStart;
        pub use crate::shard::executor::*;
        pub use crate::tenant::{CrossShardReply as Joined, CrossShardRequest as Across, Retries, Router, Routes};
    }

    pub mod process {
        pub use crate::compat::{OtherTenants, Tenancy};
        pub use crate::member::Seed;
        pub use crate::tenant::{ServerFacts, Tenant as ProcessCx, node_id};
    }

    pub mod sharding {
        pub use crate::catalog::{MAX_SHARDS, Moving, Sharding};
    }

    pub mod tasks {
        pub use crate::task::Task;

        pub mod subscribers {
            pub use crate::compat::report_subscribers;
            pub use crate::shard::tasks::subscribers::drop_lost_subscribers;
        }
    }

    pub mod tenants {
        pub use crate::catalog::compat::ReleasedRecord as Tenant;
        pub use crate::catalog::{DEFAULT_TENANT, MAX_TENANTS, check_name};
        pub use crate::compat::Registry;
    }

    pub mod users {
        pub use crate::tenant::NewUsers;
    }
}

#[doc(hidden)]
#[deprecated = "use `Tenant::member` and the methods of `Tenant`"]
pub struct ReleasedFields {
    pub tenant: Option<Tenancy>,
    pub tenants: OtherTenants,
    pub tls: Option<Arc<dyn Tls>>,
    pub stop: Arc<Stop>,
}

impl ReleasedFields {
    fn of(tenant: &Tenant, shard_of: Option<Arc<Tenant>>) -> Box<Self> {
        let member = tenant.member();
        let default = member.tenants.get(DEFAULT_TENANT).filter(|_| !tenant.controls_member());
        let own = shard_of.as_ref().map_or_else(|| member.tenants.get(tenant.name()), |_| None);
        let tenancy = default.map(|member| Tenancy {
            name: tenant.name().to_owned(),
            member,
            shard_of,
            span: tenant.span.clone(),
            own: own.as_ref().map_or_else(Weak::new, Arc::downgrade),
            first_record: tenant.record(),
        });
        let open = Registry { own: RwLock::default(), view: tenancy.is_none().then(|| (member.clone(), Some as _)) };
        let stop = if tenancy.is_none() { member.stop.clone() } else { Arc::default() };
        let tenants = OtherTenants { open, member: member.clone() };
        Box::new(Self { tenant: tenancy, tenants, tls: member.tls.clone(), stop })
    }
}

#[doc(hidden)]
impl Deref for Tenant {
    type Target = ReleasedFields;

    fn deref(&self) -> &ReleasedFields {
        let fields = self.released_fields.get_or_init(|| ReleasedFields::of(self, None));
        fields.downcast_ref().expect("only this module sets them")
    }
}

#[deprecated = "use `Tenant`"]
pub struct Tenancy {
    pub name: String,
    pub member: Arc<Tenant>,
    pub shard_of: Option<Arc<Tenant>>,
    pub span: tracing::Span,
    own: Weak<Tenant>,
    first_record: TenantRecord,
}

impl Tenancy {
    pub fn record(&self) -> ReleasedRecord {
        ReleasedRecord::of(self.own.upgrade().map_or_else(|| self.first_record.clone(), |own| own.record()))
    }

    pub fn port_on(&self, id: MemberId) -> Option<u16> {
        let tenant = self.shard_of.clone().or_else(|| self.own.upgrade())?;
        tenant.member().port_of(&tenant, id)
    }
}

#[deprecated = "use `Member::tenants`"]
pub struct OtherTenants {
    pub open: Registry<Tenant>,
    member: Arc<Member>,
}

impl Default for OtherTenants {
    fn default() -> Self {
        let env = Arc::new(quorate_common::env::SystemEnv);
        let member = Member::new(Settings::default(), env, None, Arc::default(), Vec::new());
        Self { open: Registry::default(), member }
    }
}

impl OtherTenants {
    pub fn followed(&self) -> u64 {
        self.member.tenants.followed()
    }

    pub fn set_followed(&self, version: u64, problems: Vec<String>) {
        self.member.tenants.set_followed(version, problems);
    }

    pub async fn until_followed(&self, version: u64, name: &str) {
        self.member.tenants.until_followed(version, name).await;
    }

    pub fn offer_seed(&self, name: &str, state: View) -> Option<Seed<'_>> {
        self.member.tenants.offer_seed(name, state)
    }

    pub fn take_seed(&self, tenant: &ReleasedRecord, me: MemberId) -> Option<(View, Planted)> {
        self.member.tenants.take_seed(&tenant.current(), me)
    }
}

type PartOf<T> = fn(Arc<Tenant>) -> Option<Arc<T>>;

/// One layer's part of each tenant other than `default`: those that were inserted, and those of a member's tenants.
#[deprecated = "use `Member::tenants` and `Tenant::attachments`"]
pub struct Registry<T> {
    own: RwLock<BTreeMap<String, Weak<T>>>,
    view: Option<(Arc<Member>, PartOf<T>)>,
}

impl<T> Default for Registry<T> {
    fn default() -> Self {
        Self { own: RwLock::default(), view: None }
    }
}

impl<T> Registry<T> {
    /// Shows what is attached to the other tenants of the member, if `tenant` is `default`.
    pub fn beside(tenant: Option<&Tenant>) -> Self
    where
        T: Send + Sync + 'static,
    {
        let member = tenant.filter(|tenant| tenant.controls_member()).map(|tenant| tenant.member().clone());
        Self { own: RwLock::default(), view: member.zip(Some((|tenant| tenant.attachments.get()) as PartOf<T>)) }
    }

    pub fn insert(&self, name: &str, part: &Arc<T>) {
        self.own.write().insert(name.to_owned(), Arc::downgrade(part));
    }

    pub fn remove(&self, name: &str) {
        self.own.write().remove(name);
        if let Some((member, _)) = self.view.as_ref().filter(|_| name != DEFAULT_TENANT) {
            member.tenants.remove(name);
        }
    }

    pub fn get(&self, name: &str) -> Option<Arc<T>> {
        let viewed = self.view.as_ref().filter(|_| name != DEFAULT_TENANT);
        let own = self.own.read().get(name).and_then(Weak::upgrade);
        own.or_else(|| viewed.and_then(|(member, part)| part(member.tenants.get(name)?)))
    }

    pub fn all(&self) -> Vec<Arc<T>> {
        let mut names: Vec<String> = self.own.read().keys().cloned().collect();
        names.extend(self.view.iter().flat_map(|(member, _)| member.tenants.all()).map(|one| one.name().to_owned()));
        names.sort();
        names.dedup();
        names.iter().filter_map(|name| self.get(name)).collect()
    }
}

#[doc(hidden)]
impl Tenant {
    #[deprecated = "use `Member::new` and `Member::add_tenant`"]
    pub fn new(
        settings: Settings,
        env: Arc<dyn Env>,
        tls: Option<Arc<dyn Tls>>,
        stop: Arc<Stop>,
        commands: Vec<String>,
    ) -> Arc<Self> {
        Member::new(settings, env, tls, stop, commands).add_tenant(1, TenantRecord::of_default(&Default::default()))
    }

    #[deprecated = "use `Member::sentinel_tenant`"]
    pub fn without_data(&self, commands: Vec<String>) -> Arc<Self> {
        self.member().sentinel_tenant(commands)
    }

    #[deprecated = "use `Member::add_tenant`"]
    pub fn for_tenant(self: &Arc<Self>, group: GroupId, record: ReleasedRecord) -> Arc<Self> {
        self.member().add_tenant(group, record.current())
    }

    /// A context that only names a shard for `Shard::open`.
    #[deprecated = "use `Tenant::open_shard`"]
    pub fn for_shard(self: &Arc<Self>, record: ReleasedRecord) -> Arc<Self> {
        let (settings, users) = (self.settings.clone(), Users::of_tenant(self.settings.clone()));
        let shard =
            Self::with(record.current(), Provision { settings, users, ..self.member().for_other(0, &record.name) });
        shard.released_fields.get_or_init(|| ReleasedFields::of(&shard, Some(self.clone())));
        shard.set_ready();
        shard
    }

    #[deprecated = "use `Tenant::shards`"]
    pub fn shard_of(&self) -> Option<&Arc<Self>> {
        self.tenant.as_ref()?.shard_of.as_ref()
    }

    #[deprecated = "use `name`"]
    pub fn tenant_name(&self) -> &str {
        self.name()
    }

    #[deprecated = "use `Member::apply_record`"]
    pub fn set_record(&self, record: ReleasedRecord) {
        let TenantRecord { local_memory, enforced, rebalance, change_log_bytes, max_requests, max_write_bytes, .. } =
            self.record();
        let record = TenantRecord { local_memory, enforced, rebalance, ..record.current() };
        let record = TenantRecord { change_log_bytes, max_requests, max_write_bytes, ..record };
        let record = TenantRecord { index_memory: self.record().index_memory, ..record };
        if self.shard_of().is_some() { self.store_record(record) } else { self.member().apply_record(self, record) }
    }

    #[deprecated = "use `Tenants::until_usable`"]
    pub async fn until_usable(self: Arc<Self>) {
        if !self.controls_member() && self.shard_of().is_none() {
            self.member().tenants.until_usable(&self).await;
        }
    }

    #[deprecated = "use `Member::may_have_tenant`"]
    pub fn may_have_tenant(&self, name: &str) -> bool {
        self.member().may_have_tenant(name)
    }

    #[deprecated = "use `warnings` and `Tenants::problems`"]
    pub fn unapplied_settings(&self) -> Vec<String> {
        let problems = if self.controls_member() { self.member().tenants.problems() } else { Vec::new() };
        [problems, self.warnings()].concat()
    }

    #[deprecated = "use `Member::identify`"]
    pub fn identify(&self, group: String, member: u64) {
        self.change_facts(|facts| facts.identify(group, member));
    }
}

#[doc(hidden)]
impl OpenShard {
    #[deprecated = "use `Tenant::open_primary` or `Tenant::open_shard`"]
    pub fn open(process: &Arc<Tenant>, node: &Node, config: ShardConfig) -> Self {
        let Some(tenant) = process.shard_of() else { return process.open_primary(node, config) };
        let shard = tenant.open_shard(node, config).expect("the primary shard is opened first");
        process.set_router(Router::of(shard.executor().clone()));
        shard
    }

    pub async fn unload(&self, id: ReplicaId) -> Result<(), NodeError> {
        Shard::unload(self, id).await
    }

    pub fn executor(&self) -> &Arc<Executor> {
        Shard::executor(self)
    }

    pub async fn until_calls_end(&self, timeout: Duration) {
        Shard::until_calls_end(self, timeout).await;
    }
}

#[doc(hidden)]
impl Router {
    #[deprecated = "use `Tenant::router`"]
    pub fn new(home: Arc<Executor>) -> Self {
        Self::attached_to(&home).unwrap_or_else(|| {
            let router = Self::of(home);
            router.attach_to(router.primary());
            router
        })
    }

    #[deprecated = "use `primary`"]
    pub fn main(&self) -> &Arc<Executor> {
        self.primary()
    }

    #[deprecated = "use `routes`, which knows all shards"]
    pub fn of_call<'a>(&self, _call: &impl ClientCommand<'a>) -> &Arc<Executor> {
        self.primary()
    }

    #[deprecated = "use `routes`, which knows all shards"]
    pub fn of_key(&self, _key: &[u8]) -> &Arc<Executor> {
        self.primary()
    }

    #[deprecated = "use `groups`, which knows all shards"]
    pub fn all(&self) -> impl Iterator<Item = &Arc<Executor>> {
        std::iter::once(self.primary())
    }
}

#[doc(hidden)]
impl Routes {
    #[deprecated = "use `primary`"]
    pub fn home(&self) -> &Arc<Executor> {
        self.primary()
    }

    #[deprecated = "use `with_metadata`"]
    pub fn defined(&self) -> Vec<&Arc<Executor>> {
        self.with_metadata()
    }
}

#[doc(hidden)]
impl Engine {
    #[deprecated = "use `is_primary`"]
    pub fn is_home(&self) -> bool {
        self.is_primary()
    }
}

#[doc(hidden)]
impl Executor {
    /// The router of its tenant. An executor that belongs to none is the only shard of one.
    fn router(&self) -> Router {
        Router::attached_to(self).unwrap_or_else(|| Router::of(self.this.upgrade().expect("it is borrowed")))
    }

    #[deprecated = "use `commit`, or `Router::change_metadata`"]
    pub async fn write(&self, unit: Unit) -> Result<Pieces, ExecError> {
        if is_definition(&unit.bytes.first) {
            self.router().change_metadata(unit.bytes.joined()).await
        } else {
            self.commit(unit).await
        }
    }

    #[deprecated = "use `Router::routes`"]
    pub fn routes(&self) -> Option<Arc<Routes>> {
        self.router().routes()
    }

    #[deprecated = "use `Router::group`"]
    pub fn sibling(&self, id: GroupId) -> Option<Arc<Self>> {
        self.router().group(id)
    }

    #[deprecated = "use `Router::totals`"]
    pub fn totals(&self) -> View {
        if self.engine().is_primary() { self.router().totals() } else { self.engine().known(View::clone) }
    }

    #[deprecated = "an open shard runs this itself"]
    pub async fn undo_pops(&self) {
        pops::undo_pops(self.router(), self.this.upgrade().expect("it is borrowed")).await;
    }

    #[deprecated = "use `Router::change_users`"]
    pub async fn change_users(&self, admission: &Admission<'_>, change: NewUsers<'_>) -> Result<(), ExecError> {
        self.router().change_users(admission, change).await
    }
}

#[doc(hidden)]
impl Export {
    #[deprecated = "use `of`"]
    pub async fn take(executor: &Executor, target: Target, has_keys: bool) -> Result<Self, ExecError> {
        Self::of(&executor.router(), target, has_keys).await
    }
}

#[doc(hidden)]
impl Cut {
    #[deprecated = "use `ClusterCut::of_member`"]
    pub async fn take(process: &Tenant) -> Result<Option<Self>, ChangeError> {
        Ok(ClusterCut::of_member(process.member()).await?.map(Self::of))
    }

    #[deprecated = "use `ClusterCut::of_shards`"]
    pub async fn of_tenant(home: &Executor) -> Result<Option<Self>, ChangeError> {
        Ok(ClusterCut::of_shards(&home.router()).await?.map(Self::of))
    }
}

#[deprecated = "an open tenant runs this itself"]
pub async fn report_subscribers(executor: Arc<Executor>, hub: Arc<Hub>, env: Arc<dyn Env>) {
    subscribers::report_subscribers(executor.router(), hub, env).await;
}

#[doc(hidden)]
impl crate::shard::executor::LongReads {
    #[deprecated = "the member does this for each tenant"]
    #[must_use]
    pub fn for_tenant(&self) -> Self {
        self.with_own_threads()
    }
}

impl ExecError {
    /// [`Rejection::of_pieces`] replaces this.
    pub fn unless_outdated(replies: Pieces) -> Result<Pieces, Self> {
        if Rejection::of_pieces(&replies) == Some(Rejection::UsersChanged) {
            Err(Self::USERS_CHANGED)
        } else {
            Ok(replies)
        }
    }
}

impl Executor {
    /// [`Rejection::of_pieces`] replaces this.
    pub fn was_moved(&self, reply: &[Bytes]) -> bool {
        matches!(Rejection::of_pieces(reply), Some(Rejection::Moved(_) | Rejection::Locked))
    }
}

impl Executor {
    /// Reads the first of these keys at one moment; `None` for missing keys. Returns at least one result; call again
    /// for the rest.
    pub async fn portables(&self, db: u16, keys: &[Bytes]) -> Result<Vec<Option<Portable>>, ExecError> {
        Exporter::of(self).portables(db, keys).await
    }

    /// Like [`Executor::commit`], for a pipeline of clients' commands, which the shard may end early.
    pub async fn commit_pipeline(&self, unit: Unit) -> Result<WriteReplies, ExecError> {
        self.commit_with(unit, CommitPolicy::Resend).await.into_result()
    }

    /// Like [`Executor::commit_pipeline`], but fails with `Refusal::Locked` instead of sending the unit again.
    pub async fn commit_bundle(&self, unit: Unit) -> Result<WriteReplies, ExecError> {
        match self.commit_with(unit, CommitPolicy::Once).await {
            UnitOutcome::NotRun(NotRun::OverBudget(_)) => Err(Rejection::Locked.into()),
            outcome => outcome.into_result(),
        }
    }

    /// Commits the writes of several clients. Returns the replies to those that have run, counted from the first.
    pub async fn commit_shared(&self, unit: Unit) -> Result<Bytes, ExecError> {
        match self.commit_with(unit, CommitPolicy::Shared).await {
            UnitOutcome::Ran(written) => Ok(written.replies.concat().into()),
            UnitOutcome::NotRun(_) => Ok(Bytes::new()),
            UnitOutcome::Failed(error) => Err(error),
        }
    }

    /// Runs this many reads under the lease, of which `fast` have that flag. Returns the replies to those that have
    /// run, counted from the first.
    pub async fn read_shared(&self, unit: Unit, reads: usize, fast: usize) -> Bytes {
        match self.read_together(ReadMode::Lease, SharedReads::new(&unit, reads, fast)).await {
            SharedOutcome::Read(replies) => replies,
            _ => Bytes::new(),
        }
    }
}
