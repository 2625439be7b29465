//! Gets the buckets of a move to a replica of its target.
//!
//! The placer puts both shards on the same members first, so that the replica only takes pointers from the source's replica. That
//! makes a move quick, but its safety does not depend on it: a replica without a source nearby copies the buckets from the source's
//! leader, and applies no further entry meanwhile.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_keyspace::{Parcel, View};
use quorate_raft::{GroupId, Spawner, blocking};
use tokio::time::sleep;

use crate::backup::HeldState;
use crate::executor::Executor;
use crate::tasks::Task;

/// How long a replica waits for the source's replica on its member before it also begins to copy.
const NEARBY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two attempts to find the source, or to copy from it.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Makes a group's engine get its parcels from here.
pub(crate) fn supply(executor: &Arc<Executor>) {
    let (target, runtime) = (Arc::downgrade(executor), Spawner::current());
    executor.engine().supply_parcels_with(Box::new(move |number, from| {
        // Not on the thread of consensus.
        let task = Task::on(&runtime, deliver(target.clone(), number, from));
        Box::pin(async move { _ = task.opened().await })
    }));
}

async fn deliver(target: Weak<Executor>, number: u64, from: GroupId) {
    let source = loop {
        match target.upgrade().map(|target| target.sibling(from)) {
            Some(Some(source)) => break source,
            _ => sleep(RETRY_PAUSE).await,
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
        loop {
            if let Some(held) = HeldState::of_move(source.clone(), number).await
                && let Some(view) = held.fetch().await
            {
                return index(number, view).await;
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    let parcel = tokio::select! {
        biased;
        parcel = nearby => parcel,
        parcel = copied => parcel,
    };
    target.upgrade().into_iter().zip([parcel]).for_each(|(target, parcel)| target.engine().offer(parcel));
}

async fn index(number: u64, view: View) -> Parcel {
    match blocking(move || Parcel::of(number, &view)).await {
        Ok(parcel) => parcel,
        // The member stops.
        Err(_) => std::future::pending().await,
    }
}
