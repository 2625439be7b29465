//! Takes views of all shards of a tenant at one instant.
//!
//! A transaction locks them all, and commits once this member has the views. So no view has half of another
//! transaction, and each bucket is in exactly one. If the transaction was aborted meanwhile, the views are of no use.
//! The change log catches up under the locks, so its position in the view of the primary shard continues all views.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_keyspace::record_transfer::CLOCK_START;
use quorate_keyspace::{CmdError, View};

use super::remote::{APPLY_TIMEOUT, HeldState};
use super::state::State;
use crate::catalog::TenantRecord;
use crate::shard::executor::{ExecError, Executor, Refusal};
use crate::tenant::cross_shard::{Locked, LockedShard};
use crate::tenant::router::Router;

/// Maximum number of transactions for the views of one tenant.
const ATTEMPTS: u32 = 3;

/// The shards of a tenant, while none changes.
pub(super) struct Frozen(Locked);

impl Frozen {
    /// `None` if the tenant has one shard. The locks last longer after `failures` of the same backup.
    pub(super) async fn take(router: &Router, failures: u32) -> Result<Option<Self>, ExecError> {
        router.through_moves(|| Self::attempt(router, failures)).await
    }

    async fn attempt(router: &Router, failures: u32) -> Result<Option<Self>, ExecError> {
        let has_outbox = router.primary().engine().known(View::has_outbox);
        // After a merge, the change log needs a moment to catch up with the only shard.
        let Some(routes) = router.routes() else { return if has_outbox { Err(ExecError::MOVED) } else { Ok(None) } };
        if has_outbox {
            // Clients should not wait for a backlog.
            router.flush_changes().await?;
        }
        let mut locked = routes.freeze(failures).await?;
        if locked.shards[0].revision >= CLOCK_START {
            locked.shards[0].revision = router.flush_changes().await?;
        }
        Ok(Some(Self(locked)))
    }

    /// The groups, the primary one first, each with a revision that its state must have.
    pub(super) fn groups(&self) -> &[LockedShard] {
        &self.0.shards
    }

    /// Ends the locks. Returns whether they have lasted until now, and the change log has nothing new.
    pub(super) async fn thaw(self) -> bool {
        let is_logged = self.0.shards[0].revision >= CLOCK_START;
        let is_unchanged = |reply: &Result<Bytes, ExecError>| reply.as_ref().is_ok_and(|reply| !CmdError::is_in(reply));
        matches!(self.0.commit().await, Ok(Some(replies)) if !is_logged || replies.iter().all(is_unchanged))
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
pub(crate) async fn states(router: &Router) -> Result<Option<Vec<(Arc<Executor>, State)>>, ExecError> {
    for failures in 0..ATTEMPTS {
        let Some(frozen) = Frozen::take(router, failures).await? else { return Ok(None) };
        let states =
            join_all(frozen.groups().iter().map(|locked| state_of(&locked.shard, locked.revision)).collect::<Vec<_>>())
                .await;
        let Some(states) = states.into_iter().collect::<Option<Vec<_>>>() else { break };
        if frozen.thaw().await {
            return Ok(Some(states));
        }
    }
    Err(unavailable("Not all shards have responded in time; try again"))
}

async fn state_of(shard: &Arc<Executor>, revision: u64) -> Option<(Arc<Executor>, State)> {
    let state = if shard.engine().is_fed() {
        State::Elsewhere(HeldState::take(shard.clone(), 0).await?)
    } else {
        shard.until_applied(revision).await;
        State::Here(shard.group().capture(None, APPLY_TIMEOUT).await.ok()?)
    };
    (state.revision() >= revision).then(|| (shard.clone(), state))
}

fn unavailable(why: &str) -> ExecError {
    ExecError::NotDone(Refusal::Unavailable(why.to_owned()))
}
