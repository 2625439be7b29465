//! Takes views of all tenants at one instant.
//!
//! After it has taken all views, this member asks each leader for its latest revision. If none has changed, all groups
//! had these states at the moment between the two steps. A pause of the writes only makes that likely.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::View;
use quorate_raft::{Capture, ChangeError, GroupId};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::remote::{APPLY_TIMEOUT, HeldState};
use super::shards::{self, Frozen, record_of};
use super::source::{Label, Part, Source};
use super::state::State;
use crate::catalog::{Sharding, TenantRecord};
use crate::member::Member;
use crate::shard::executor::{ExecError, Executor};
use crate::tenant::Router;

/// Maximum number of pauses for one backup.
const ATTEMPTS: u32 = 5;
/// The pause between two attempts. It is no `Backoff`, because shorter pauses would use up the few [`ATTEMPTS`] during
/// an election.
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// The states of all tenants at one instant.
pub struct ClusterCut {
    /// The state of `default`'s primary group.
    pub main: Capture,
    /// The states of all other groups. The further shards of a tenant follow its primary one.
    pub tenants: Vec<(TenantRecord, State)>,
}

impl ClusterCut {
    /// Returns `None` if the cluster has only the tenant `default`.
    ///
    /// # Errors
    /// If a tenant has no leader, or this member lags in it.
    pub async fn of_member(member: &Member) -> Result<Option<Self>, ChangeError> {
        let Some(meta) = member.meta() else { return Ok(None) };
        let mut attempts = 0;
        while !meta.group().catalog().records.is_empty() {
            let taken = Self::attempt(member, meta, attempts).await;
            attempts += 1;
            match taken {
                Ok(cut) => return Ok(Some(cut)),
                Err(why) if attempts == ATTEMPTS => {
                    return Err(ChangeError::Refused(format!("cannot read all tenants at one instant: {why}")));
                }
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
        Ok(None)
    }

    /// The state of a tenant that had one shard when the backup began.
    ///
    /// # Errors
    /// If it has some now.
    pub fn alone(main: Capture) -> Result<Self, ChangeError> {
        if crate::shard::engine::keyspace_of(&*main.view).is_some_and(super::remote::is_partial) {
            return Err(ChangeError::Refused("the tenant has just been split or merged; try again".into()));
        }
        Ok(Self { main, tenants: Vec::new() })
    }

    /// Takes views of all shards of one tenant at one instant. Returns `None` if it has one shard.
    ///
    /// # Errors
    /// If a shard does not respond, or this member has no replica of the tenant's primary group.
    pub async fn of_shards(router: &Router) -> Result<Option<Self>, ChangeError> {
        let refused = |error: ExecError| ChangeError::Refused(error.to_string());
        let Some(states) = shards::states(router).await.map_err(refused)? else { return Ok(None) };
        let mut states = states.into_iter();
        let Some((_, State::Here(main))) = states.next() else {
            return Err(ChangeError::Refused("this member has no replica of the tenant's first group".into()));
        };
        Ok(Some(Self { main, tenants: states.map(|(shard, state)| (record_of(&shard, router), state)).collect() }))
    }

    async fn attempt(member: &Member, meta: &Executor, failures: u32) -> Result<Self, String> {
        let (catalog, mut routers) = (meta.group().catalog(), Vec::new());
        let all =
            [(meta.group().id(), TenantRecord::of_default(&catalog))].into_iter().chain(TenantRecord::all(&catalog));
        for (id, tenant) in all.filter(|(_, tenant)| tenant.restoring_on.is_none() && tenant.shard_of.is_none()) {
            let router = member.tenants.get(&tenant.name).and_then(|open| open.router().cloned());
            let is_usable = |shard: &Executor| shard.group().id() == id && shard.engine().known(View::is_created);
            let router = router.filter(|router| is_usable(router.primary()));
            let router = router.ok_or_else(|| format!("this member has not loaded {}", tenant.name))?;
            routers.push((tenant, router));
        }
        let locks =
            join_all(routers.iter().map(|(_, router)| Frozen::take(router, failures)).collect::<Vec<_>>()).await;
        let (mut listed, mut frozen, mut is_frozen) = (Vec::new(), Vec::new(), Vec::new());
        for ((tenant, router), locks) in routers.into_iter().zip(locks) {
            let locks = locks.map_err(|error| format!("{}: {error}", tenant.name))?;
            let shards = locks.iter().flat_map(|locks| &locks.groups()[1..]);
            let shards: Vec<_> =
                shards.map(|locked| (record_of(&locked.shard, &router), locked.shard.clone())).collect();
            listed.extend(
                [(TenantRecord { sharding: Sharding::default(), ..tenant }, router.primary().clone())]
                    .into_iter()
                    .chain(shards),
            );
            is_frozen.resize(listed.len(), locks.is_some());
            frozen.extend(locks);
        }
        let indexes = meta.group().pause_all_writes().await;
        let taken = Self::capture(&listed, &indexes).await;
        meta.group().resume_all_writes().await;
        let states = taken?;
        let is_partial = states.iter().zip(is_frozen).any(|(state, is_frozen)| state.is_sharded() && !is_frozen);
        let thawed = join_all(frozen.into_iter().map(Frozen::thaw).collect::<Vec<_>>()).await;
        let has_all = meta.group().catalog().next_id() == catalog.next_id();
        let mut states = listed.into_iter().map(|(tenant, _)| tenant).zip(states);
        match states.next() {
            Some((_, State::Here(main))) if has_all && !is_partial && !thawed.contains(&false) => {
                Ok(Self { main, tenants: states.collect() })
            }
            _ => Err("the tenants or their shards have changed meanwhile".to_owned()),
        }
    }

    /// The states of groups whose writes pause.
    async fn capture(
        listed: &[(TenantRecord, Arc<Executor>)],
        indexes: &BTreeMap<GroupId, u64>,
    ) -> Result<Vec<State>, String> {
        let index = |name: &str, executor: &Executor| {
            indexes.get(&executor.group().id()).copied().ok_or_else(|| format!("the leader of {name} did not respond"))
        };
        let capture = async |name: &str, executor: &Executor| {
            let state = executor.group().capture(Some(index(name, executor)?), APPLY_TIMEOUT).await;
            state.map_err(|error| format!("{name}: {error}"))
        };
        let state_of = async |name: &str, executor: &Arc<Executor>| {
            if !executor.engine().is_fed() || !executor.group().is_dependent() {
                return capture(name, executor).await.map(State::Here);
            }
            let held = HeldState::take(executor.clone(), index(name, executor)?).await;
            held.map(State::Elsewhere).ok_or_else(|| format!("the leader of {name} did not respond"))
        };
        let captures =
            join_all(listed.iter().map(|(tenant, executor)| state_of(&tenant.name, executor)).collect::<Vec<_>>());
        let captures: Vec<State> = captures.await.into_iter().collect::<Result<_, _>>()?;

        let confirm = async |name: &str, executor: &Executor, revision: u64| {
            #[cfg(madsim)]
            if mutants::on(Mutant::BackupTrustsPause) {
                return Ok(());
            }
            match executor.latest_revision().await {
                Ok(latest) if latest == revision => Ok(()),
                Ok(_) => Err(format!("{name} has changed meanwhile")),
                Err(error) => Err(format!("{name}: {error}")),
            }
        };
        let others = listed
            .iter()
            .zip(&captures)
            .map(|((tenant, executor), state)| confirm(&tenant.name, executor, state.revision()));
        join_all(others.collect::<Vec<_>>()).await.into_iter().collect::<Result<(), _>>()?;
        Ok(captures)
    }

    /// The backup of these states.
    pub fn into_source(self, group_uuid: [u8; 16], member: u64, taken_ms: u64) -> Source {
        let label = Label { group_uuid, member, taken_ms };
        let part = |state| match state {
            State::Here(state) => Part::Here(Box::new(Source::labelled(label, state))),
            State::Elsewhere(held) => Part::Elsewhere(held.puller, label),
        };
        let others = self.tenants.into_iter().map(|(tenant, state)| (tenant, part(state))).collect();
        Source::labelled(label, self.main).followed_by(others)
    }
}
