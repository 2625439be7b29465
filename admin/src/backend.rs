//! What the admin service needs from the process, and its implementation for a real Raft group.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_common::metrics::text::Page;
use quorate_keyspace::Level;
use quorate_raft::{
    CallError, ChangeError, CheckReport, Group, GroupStatus, Joined, Member, MemberId, ReadError, Restart, Skips,
};
use quorate_shard::backup::{ClusterCut, Source};
use quorate_shard::shard::executor::Executor;
use quorate_shard::shard::roster::Listed;
use quorate_shard::tenant::{Router, Tenant};

use crate::skip::SkipService;

/// A boxed future that borrows.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The number of the admin service among the services between peers.
pub const PEER_SERVICE: u8 = quorate_raft::services::ADMIN;

/// How long a backup waits until this member has applied the required entries.
pub(crate) const APPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// Facts about a tenant or a shard on this member, besides those of its Raft group.
pub trait Local: Send + Sync + 'static {
    /// The group's UUID.
    fn group(&self) -> String;
    /// This member's addresses.
    fn addresses(&self) -> Member;
    /// The secret that members share.
    fn secret(&self) -> Arc<str>;
    /// The wall clock, in milliseconds since 1970.
    fn now_ms(&self) -> u64;
    /// When the process started.
    fn started(&self) -> Instant;
    /// Keys in all databases.
    fn keys(&self) -> u64;
    /// The group's feature level.
    fn level(&self) -> Level;
    /// Why the disk is no longer writable, if it failed.
    fn disk_failure(&self) -> Option<String>;
    /// A warning, if this member is at or near `maxmemory`.
    fn memory_warning(&self) -> Option<String> {
        None
    }
    /// Warnings about settings of this member that have no effect.
    fn unapplied_settings(&self) -> Vec<String> {
        Vec::new()
    }
    /// The group's eviction policy, unless it is `noeviction`.
    fn eviction_policy(&self) -> Option<String> {
        None
    }
    /// Adds the metrics that are counted outside the group.
    fn metrics(&self, page: &mut Page);
    /// The members in this status, with their profiles.
    fn profiles(&self, _status: &GroupStatus) -> Vec<Listed> {
        Vec::new()
    }
    /// The tenant, unless these are the facts of one shard, or a substitute.
    fn process(&self) -> Option<&Tenant> {
        None
    }
    /// The shard that the service concerns, once it is open.
    fn main(&self) -> Option<&Executor> {
        None
    }
    /// Whether clients wait until the cluster has the changed lines of this member's configuration.
    fn applies_configuration(&self) -> bool {
        false
    }
    /// The router of the tenant; `None` while it loads.
    ///
    /// # Errors
    /// If the service concerns only one shard.
    fn all_shards(&self) -> Result<Option<&Router>, ChangeError> {
        Ok(self.main().and(self.process()).and_then(Tenant::router))
    }
}

/// A member as the admin service uses it.
pub trait Backend: Send + Sync + 'static {
    /// Facts about the process.
    fn local(&self) -> &dyn Local;
    /// The state of the group.
    fn status(&self) -> BoxFuture<'_, GroupStatus>;
    /// True while this member does not serve its own copy of the data.
    fn loading(&self) -> bool {
        false
    }
    /// Adds a member that supports feature levels up to `level`. Works only on the leader, like the next three methods.
    fn add_member(&self, member: Member, voter: bool, level: Level) -> BoxFuture<'_, Result<Joined, ChangeError>>;
    /// Makes a learner a voter.
    fn promote(&self, id: MemberId) -> BoxFuture<'_, Result<(), ChangeError>>;
    /// Removes a member.
    fn remove(&self, id: MemberId) -> BoxFuture<'_, Result<(), ChangeError>>;
    /// Transfers leadership. Returns the new leader.
    fn transfer(&self, to: Option<MemberId>) -> BoxFuture<'_, Result<MemberId, ChangeError>>;
    /// Takes a checkpoint. Returns the index of its last entry.
    fn checkpoint(&self) -> BoxFuture<'_, Result<u64, ChangeError>>;
    /// Compares the data of all members, and ends a dispute in favor of `trusted`. Works only on the leader.
    fn check(&self, trusted: Option<MemberId>) -> BoxFuture<'_, Result<CheckReport, ChangeError>>;
    /// Starts a backup of this member's state once it has applied `after`.
    fn backup(&self, after: Option<u64>) -> BoxFuture<'_, Result<Source, ChangeError>>;
    /// Confirms with a majority that this member leads.
    fn barrier(&self) -> BoxFuture<'_, Result<(), ReadError>>;
    /// See [`Group::reaches`].
    fn reaches(&self, index: u64, applied: bool, timeout: Duration) -> BoxFuture<'_, bool>;
    /// The service for `/v1/skip`, and the group once its data is loaded.
    fn skips(&self) -> Option<(&SkipService, Option<&Group>)> {
        None
    }
    /// Sends a request to another member's admin service.
    fn call(&self, to: MemberId, body: Bytes, timeout: Duration) -> BoxFuture<'_, Result<Bytes, CallError>>;
}

/// The real implementation. Little information is available until the member is open.
pub struct LiveBackend {
    id: MemberId,
    local: Arc<dyn Local>,
    skips: Option<SkipService>,
}

impl LiveBackend {
    /// Creates the backend of a member, which need not be open yet.
    pub fn new(id: MemberId, local: Arc<dyn Local>) -> Self {
        Self { id, local, skips: None }
    }

    /// Adds the records for `/v1/skip`.
    #[must_use]
    pub fn with_skips(self, skips: Arc<Skips>, restart: Restart) -> Self {
        Self { skips: Some(SkipService { id: self.id, group: self.local.group(), skips, restart }), ..self }
    }

    fn group(&self) -> Result<&Group, ChangeError> {
        let loading = || ChangeError::Refused("this member is still loading its data: try again later".into());
        self.local.main().map(Executor::group).ok_or_else(loading)
    }
}

impl Backend for LiveBackend {
    fn local(&self) -> &dyn Local {
        &*self.local
    }
    fn status(&self) -> BoxFuture<'_, GroupStatus> {
        Box::pin(async {
            match self.group() {
                Ok(group) => group.status().await,
                Err(_) => GroupStatus::loading(self.id),
            }
        })
    }
    fn loading(&self) -> bool {
        // A witness is always fed.
        let serves =
            |main: &Executor| !main.engine().is_fed() || main.group().is_witness() && main.engine().is_informed();
        !self.local.main().is_some_and(serves) || self.local.applies_configuration()
    }
    fn skips(&self) -> Option<(&SkipService, Option<&Group>)> {
        Some((self.skips.as_ref()?, self.group().ok().filter(|group| group.replica_number().is_some())))
    }
    fn add_member(&self, member: Member, voter: bool, level: Level) -> BoxFuture<'_, Result<Joined, ChangeError>> {
        Box::pin(async move { self.group()?.add_member(member, voter, || self.local.level() <= level).await })
    }
    fn promote(&self, id: MemberId) -> BoxFuture<'_, Result<(), ChangeError>> {
        Box::pin(async move { self.group()?.promote(id).await })
    }
    fn remove(&self, id: MemberId) -> BoxFuture<'_, Result<(), ChangeError>> {
        Box::pin(async move { self.group()?.remove(id).await })
    }
    fn transfer(&self, to: Option<MemberId>) -> BoxFuture<'_, Result<MemberId, ChangeError>> {
        Box::pin(async move { self.group()?.transfer(to).await })
    }
    fn checkpoint(&self) -> BoxFuture<'_, Result<u64, ChangeError>> {
        Box::pin(async move { self.group()?.checkpoint().await })
    }
    fn check(&self, trusted: Option<MemberId>) -> BoxFuture<'_, Result<CheckReport, ChangeError>> {
        Box::pin(async move {
            match trusted {
                Some(id) => self.group()?.end_dispute(id).await,
                None => self.group()?.check().await,
            }
        })
    }
    fn backup(&self, after: Option<u64>) -> BoxFuture<'_, Result<Source, ChangeError>> {
        Box::pin(async move {
            let group = self.group()?;
            let state = ClusterCut::alone(group.capture(after, APPLY_TIMEOUT).await?)?.main;
            Ok(Source::new(*group.cluster().as_bytes(), group.member_id(), self.local.now_ms(), state))
        })
    }
    fn barrier(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            match self.group() {
                Ok(group) => group.read_index().await,
                Err(_) => Err(ReadError::NotLeader { leader: None }),
            }
        })
    }
    fn reaches(&self, index: u64, applied: bool, timeout: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            match self.group() {
                Ok(group) => group.reaches(index, applied, timeout).await,
                Err(_) => false,
            }
        })
    }
    fn call(&self, to: MemberId, body: Bytes, timeout: Duration) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            match self.local.main().map(|main| (main.node(), main.group())) {
                Some((node, group)) => {
                    let never = std::future::pending();
                    let answer = node.call_unless(to, group.service(PEER_SERVICE), body, timeout, never).await?;
                    Ok(answer.concat().into())
                }
                None => Err(CallError::NotSent("this member is still loading its data".into())),
            }
        })
    }
}
