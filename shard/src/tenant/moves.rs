//! Gets the buckets of a move to its target: the leader of the source proposes their adoption, and each replica fetches
//! them.
//!
//! The placer puts both shards on the same members first, so that the replica only takes pointers from the source's
//! replica. That makes a move quick, but its safety does not depend on it: a replica without a source nearby copies the
//! buckets from the source's leader, and applies no further entry meanwhile.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_keyspace::steps::Step;
use quorate_keyspace::{Parcel, Rejection, View};
use quorate_raft::{Backoff, GroupId, Spawner, blocking};
use tokio::time::sleep;

use super::router::{Router, WeakRouter};
use crate::backup::HeldState;
use crate::shard::executor::{self, ExecError, Executor};
use crate::task::Task;

/// How long a replica waits for the source's replica on its member before it also begins to copy.
const NEARBY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pauses between attempts to find the source, or to copy from it. They stay short, because the target applies no
/// entry meanwhile.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50));

/// Has the target adopt the buckets that this shard has released, while this member leads. Runs until the shard closes.
pub(super) async fn hand_over_buckets(router: Router, shard: Arc<Executor>) {
    let (engine, group, mut adopted) = (shard.engine(), shard.group(), 0);
    loop {
        let released = || engine.with(|view| view.layout().released()).filter(|open| open.number > adopted);
        let outgoing = engine.reconfigured().find(released).await;
        if !group.is_leader() {
            tokio::select! {
                biased;
                () = group.leadership().until(|| group.is_leader()) => {}
                // A replica that was removed keeps its last state.
                () = engine.reconfigured().until(|| engine.moves() > outgoing.number) => adopted = outgoing.number,
            }
            continue;
        }
        let (view, mut metadata) = (engine.with(View::outline), Vec::new());
        let done = match (view.adoption(group.id(), &mut metadata), router.group(outgoing.to)) {
            (Some(adoption), Some(target)) if adoption.number == outgoing.number => {
                // Clients wait for this, and opening an epoch in a new shard would take longer than the step itself.
                target.write_idempotent(&Step::Adopt(adoption).encode(), target.deadline()).await
            }
            _ => Err(ExecError::MOVED),
        };
        match done {
            Ok(reply) if Rejection::of_pieces(&reply).is_none() => adopted = outgoing.number,
            _ => sleep(executor::RETRY_PAUSE).await,
        }
    }
}

/// Makes a shard's engine get the ranges that it adopts from here.
pub(super) fn supply(router: &Router, shard: &Arc<Executor>) {
    let (router, target, runtime) = (router.downgrade(), Arc::downgrade(shard), Spawner::current());
    shard.engine().supply_parcels_with(Box::new(move |number, from| {
        let delivery = deliver(router.clone(), target.clone(), number, from);
        let runtime = runtime.clone();
        // The delivery does not run on the thread of consensus, and not before consensus awaits it.
        Box::pin(async move { _ = Task::on(&runtime, delivery).opened().await })
    }));
}

async fn deliver(router: WeakRouter, target: Weak<Executor>, number: u64, from: GroupId) {
    let mut backoff = RETRY_PAUSES;
    let source = loop {
        match router.upgrade().and_then(|router| router.group(from)) {
            Some(source) => break source,
            None => backoff.pause().await,
        }
    };
    let nearby = async {
        let take = || source.engine().take_parcel(number);
        match source.engine().progress().find(take).await {
            Ok(parcel) => parcel,
            Err(view) => index(number, view).await,
        }
    };
    let copied = async {
        if source.group().placement().replicas.contains_key(&source.group().member_id())
            || !source.group().is_dependent()
        {
            sleep(NEARBY_TIMEOUT).await;
        }
        tracing::info!(from, "copying the buckets of a move from another member");
        let mut backoff = RETRY_PAUSES;
        loop {
            if let Some(held) = HeldState::of_move(source.clone(), number).await
                && let Some(view) = held.fetch(source.engine().flash_for_copy()).await
            {
                return index(number, view).await;
            }
            backoff.pause().await;
        }
    };
    let (parcel, is_independent) = tokio::select! {
        biased;
        parcel = nearby => (parcel, source.group().is_independent()),
        parcel = copied => (parcel, false),
    };

    let Some(target) = target.upgrade() else { return };
    // Buckets from another member have any silent damage of that member, so the two must not outvote a third.
    if !is_independent {
        target.group().note_copied_data().await;
    }
    target.engine().offer(parcel);
}

async fn index(number: u64, view: View) -> Parcel {
    match blocking(move || Parcel::of(number, &view)).await {
        Ok(parcel) => parcel,
        // A block of the source is damaged, so the copy from its leader is needed. Otherwise the member stops.
        Err(_) => std::future::pending().await,
    }
}
