//! Gets the buckets of a move to its target: the leader of the source proposes their adoption, and each replica fetches
//! them as a *parcel*. `keyspace/src/keyspace/shards/moves.rs` has the steps of a move.
//!
//! The resharder puts both shards on the same members first (`cluster/src/resharder/prepare.rs`), so that the replica
//! only takes pointers from the source's replica. That makes a move quick, but its safety does not depend on it: a
//! replica without a source nearby copies the buckets from the source's leader, and applies no further entry meanwhile.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_keyspace::steps::Step;
use quorate_keyspace::{Parcel, Rejection, View};
use quorate_raft::{Backoff, GroupId, Spawner, blocking};
use tokio::time::sleep;

use super::router::{Router, WeakRouter};
use crate::backup::HeldState;
use crate::shard::executor::{self, Executor};
use crate::task::Task;

/// How long a replica waits for the source's replica on its member before it also begins to copy.
const NEARBY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pauses between attempts to find the source, or to copy from it. They stay short, because the target applies no
/// entry meanwhile.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50));

/// Has the target adopt the buckets that this shard has released, while this member leads. Runs until the shard closes.
pub(super) async fn hand_over_buckets(router: Router, shard: Arc<Executor>) {
    let engine = shard.engine();
    let group = shard.group();

    // The number of the last move that needs nothing more from this task.
    let mut handed_over = 0;
    loop {
        let released = || engine.with(|view| view.layout().released()).filter(|outgoing| outgoing.number > handed_over);
        let outgoing = engine.reconfigured().find(released).await;

        if !group.is_leader() {
            tokio::select! {
                biased;
                () = group.leadership().until(|| group.is_leader()) => {}
                // A replica that was removed keeps its last state, so only a later move shows that this one has ended.
                () = engine.reconfigured().until(|| engine.moves() > outgoing.number) => handed_over = outgoing.number,
            }
            continue;
        }

        if propose_adoption(&router, &shard, outgoing.number, outgoing.to).await {
            handed_over = outgoing.number;
        } else {
            sleep(executor::RETRY_PAUSE).await;
        }
    }
}

/// Asks the target of the move with this number to adopt the buckets that `source` has released. Returns whether it
/// has.
async fn propose_adoption(router: &Router, source: &Executor, number: u64, target: GroupId) -> bool {
    // An outline would lack the marks of WATCH. The view is dropped at once, so it keeps no keys in memory.
    let mut metadata = Vec::new();
    let adoption = source.engine().with(View::clone).adoption(source.group().id(), &mut metadata);
    let adoption = adoption.filter(|adoption| adoption.number == number);
    let (Some(adoption), Some(target)) = (adoption, router.group(target)) else { return false };

    // Clients wait for this step. Repeating it does no harm, so it does without an epoch: opening one in a new shard
    // would take longer than the step itself.
    let reply = target.write_idempotent(&Step::Adopt(adoption).encode(), target.deadline()).await;
    reply.is_ok_and(|reply| Rejection::of_pieces(&reply).is_none())
}

/// Lets a shard's engine ask this module for the parcel of each move that it adopts.
pub(super) fn supply(router: &Router, shard: &Arc<Executor>) {
    // The engine keeps this function, so it must keep neither the router nor the shard alive.
    let router = router.downgrade();
    let target = Arc::downgrade(shard);
    let runtime = Spawner::current();

    shard.engine().supply_parcels_with(Box::new(move |number, from| {
        let delivery = deliver(router.clone(), target.clone(), number, from);
        let runtime = runtime.clone();
        // The delivery does not run on the thread of consensus, and not before consensus awaits it.
        Box::pin(async move { _ = Task::on(&runtime, delivery).opened().await })
    }));
}

/// Gets the parcel of a move from the shard `from`, and offers it to the target's engine.
async fn deliver(router: WeakRouter, target: Weak<Executor>, number: u64, from: GroupId) {
    // This member may not have opened the source yet.
    let mut backoff = RETRY_PAUSES;
    let source = loop {
        match router.upgrade().and_then(|router| router.group(from)) {
            Some(source) => break source,
            None => backoff.pause().await,
        }
    };

    let (parcel, is_independent) = tokio::select! {
        biased;
        parcel = take_nearby(&source, number) => (parcel, source.group().is_independent()),
        parcel = copy_from_leader(&source, number) => (parcel, false),
    };

    let Some(target) = target.upgrade() else { return };

    // Buckets from another member have any silent damage of that member, so the two must not outvote a third.
    if !is_independent {
        target.group().note_copied_data().await;
    }
    target.engine().offer(parcel);
}

/// Waits until this member's replica of the source has released the buckets, and takes them.
async fn take_nearby(source: &Executor, number: u64) -> Parcel {
    let engine = source.engine();
    match engine.progress().find(|| engine.take_parcel(number)).await {
        Ok(parcel) => parcel,
        // The finished parcel can be taken only once, but the keys are still there.
        Err(view) => build_parcel(number, view).await,
    }
}

/// Copies the buckets from the leader of the source. Tries until it succeeds.
async fn copy_from_leader(source: &Arc<Executor>, number: u64) -> Parcel {
    // Every member has a replica of the meta group. A witness has no keys to take.
    let group = source.group();
    let expects_nearby_replica = group.placement().replicas.contains_key(&group.member_id()) || !group.is_dependent();
    if expects_nearby_replica && !group.is_witness() {
        sleep(NEARBY_TIMEOUT).await;
    }

    tracing::info!(from = group.id(), "copying the buckets of a move from another member");
    let mut backoff = RETRY_PAUSES;
    loop {
        if let Some(held) = HeldState::of_move(source.clone(), number).await
            && let Some(view) = held.fetch(source.engine().flash_for_copy()).await
        {
            return build_parcel(number, view).await;
        }
        backoff.pause().await;
    }
}

/// Makes the parcel from a view of the released keys. That visits all of them, so it runs on another thread.
async fn build_parcel(number: u64, view: View) -> Parcel {
    match blocking(move || Parcel::of(number, &view)).await {
        Ok(parcel) => parcel,
        // A block of the source is damaged, so the copy from its leader must win. Otherwise the member stops.
        Err(_) => std::future::pending().await,
    }
}
