//! Takes views of all shards of a tenant at one instant.
//!
//! A transaction locks them all, and commits once this member has the views. So no view has half of another transaction, and each
//! bucket is in exactly one. If the transaction was aborted meanwhile, the views are of no use.

use std::sync::Arc;

use futures_util::future::join_all;
use quorate_keyspace::{ALL_BUCKETS, Buckets, Keyspace, View};
use quorate_raft::blocking;

use super::remote::{APPLY_TIMEOUT, HeldState};
use super::state::State;
use crate::catalog::TenantRecord;
use crate::shard::engine::keyspace_of;
use crate::shard::executor::{ExecError, Executor, Refusal};
use crate::tenant::cross_shard::Locked;
use crate::tenant::router::{Retries, Router};

/// Maximum number of transactions for the views of one tenant.
const ATTEMPTS: u32 = 3;

/// The shards of a tenant, while none changes.
pub(super) struct Frozen(Locked);

impl Frozen {
    /// `None` if the tenant has one shard. The locks last longer after `failures` of the same backup.
    pub(super) async fn take(router: &Router, failures: u32) -> Result<Option<Self>, ExecError> {
        let mut retries = Retries::default();
        loop {
            let Some(routes) = router.routes() else { return Ok(None) };
            match routes.freeze(failures).await {
                Err(error) if error == ExecError::MOVED && retries.pause(router.primary().write_timeout()).await => {}
                locked => return locked.map(|locked| Some(Self(locked))),
            }
        }
    }

    /// The groups, the primary one first, each with a revision that its state must have.
    pub(super) fn groups(&self) -> &[(Arc<Executor>, u64)] {
        &self.0.shards
    }

    /// Ends the locks. Returns whether they have lasted until now.
    pub(super) async fn thaw(self) -> bool {
        matches!(self.0.commit().await, Ok(Some(_)))
    }
}

/// What a backup says about a shard that is not primary. It follows the backup of the primary one.
pub(super) fn record_of(shard: &Executor, router: &Router) -> TenantRecord {
    TenantRecord {
        name: format!("shard:{}", shard.group().id()),
        shard_of: Some(router.primary().group().id()),
        ..TenantRecord::default()
    }
}

/// The states of all groups of a tenant at one instant, the primary one first. `None` if it has one shard.
pub(super) async fn states(router: &Router) -> Result<Option<Vec<(Arc<Executor>, State)>>, ExecError> {
    for failures in 0..ATTEMPTS {
        let Some(frozen) = Frozen::take(router, failures).await? else { return Ok(None) };
        let states = join_all(frozen.groups().iter().map(state_of).collect::<Vec<_>>()).await;
        let Some(states) = states.into_iter().collect::<Option<Vec<_>>>() else { break };
        if frozen.thaw().await {
            return Ok(Some(states));
        }
    }
    Err(unavailable("Not all shards have responded in time; try again"))
}

async fn state_of((shard, revision): &(Arc<Executor>, u64)) -> Option<(Arc<Executor>, State)> {
    let state = if shard.engine().is_fed() {
        State::Elsewhere(HeldState::take(shard.clone(), 0).await?)
    } else {
        shard.until_applied(*revision).await;
        State::Here(shard.group().capture(None, APPLY_TIMEOUT).await.ok()?)
    };
    (state.revision() >= *revision).then(|| (shard.clone(), state))
}

fn unavailable(why: &str) -> ExecError {
    ExecError::NotDone(Refusal::Unavailable(why.to_owned()))
}

/// The keys of some buckets of a tenant with several shards, in one view. This copies the shards of which this member has no replica.
///
/// # Errors
/// If a shard does not respond, or the copies would exceed `maxmemory`.
pub async fn joined(router: &Router, buckets: Buckets) -> Result<Option<View>, ExecError> {
    let Some(mut states) = states(router).await? else { return Ok(None) };
    if buckets != ALL_BUCKETS {
        states.retain(|(shard, _)| {
            shard.engine().is_primary() || shard.engine().known(View::layout).buckets & buckets != 0
        });
    }
    let copied = states
        .iter()
        .filter(|(shard, state)| matches!(state, State::Elsewhere(_)) && shard.engine().flash_for_copy().is_none());
    if !router
        .primary()
        .engine()
        .memory()
        .has_room_for(copied.map(|(shard, _)| shard.engine().known(View::footprint)).sum())
    {
        let why = "this member has no room below maxmemory for a copy of the other shards: use one with more memory, or take a backup";
        return Err(ExecError::NotDone(Refusal::Invalid(why.to_owned())));
    }
    let mut views = Vec::new();
    for (shard, state) in states {
        let view = match state {
            State::Here(state) => keyspace_of(&*state.view).cloned(),
            State::Elsewhere(held) => held.fetch(shard.engine().flash_for_copy()).await,
        };
        views.push(view.ok_or_else(|| unavailable("A member has failed that held one of the shards; try again"))?);
    }
    let joined = blocking(move || Keyspace::join_buckets(&views, buckets)).await.ok().and_then(Result::ok);
    joined.map(Some).ok_or_else(|| unavailable("The shards have changed meanwhile; try again"))
}
