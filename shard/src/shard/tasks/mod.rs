//! The background tasks of a shard. To add one, write its loop and list it in `start`.
//!
//! A member may have a thousand idle shards. So a task waits for a signal, or paces itself with [`Rounds`].

mod cached_values;
mod earlier_leases;
mod events;
mod profiles;
pub(crate) mod subscribers;
mod uses;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use quorate_raft::spawn;
use tokio::time::sleep;
use tracing::Instrument;

use super::Resources;
use super::executor::{Executor, Rounds, ServerCommandRunner};
use super::indexer::task::index_keys;
use crate::task::Task;

/// Minimum time between two removals of expired keys, so that one entry removes many. Otherwise the task sleeps until a
/// key is due, or the shard has an event.
const EXPIRE_EVERY: Duration = Duration::from_millis(100);
/// Maximum time between two checks for expired keys while some key has a TTL, because group time can jump.
const CLOCK_EVERY: Duration = Duration::from_secs(5);
/// Minimum time between two requests for a checkpoint that removes the buckets of a move. After the pause, the task
/// checks whether the checkpoint exists, and otherwise asks again.
const SHRINK_EVERY: Duration = Duration::from_secs(1);

/// Starts all tasks of a shard.
pub(super) fn start(
    executor: &Arc<Executor>,
    resources: &Resources,
    runner: Arc<dyn ServerCommandRunner>,
) -> Vec<Task<()>> {
    let Resources { settings, env, hub, active_expire, metrics, roster, .. } = resources;
    let (group, shard, evicting) = (executor.group(), || executor.clone(), executor.clone());
    // It ends with the group, so that it still logs the last checkpoint.
    spawn(events::log_events(group, metrics.clone(), env.clone()).in_current_span());
    macro_rules! method {
        ($name:ident) => {{
            let shard = shard();
            async move { shard.$name().await }
        }};
    }
    let mut tasks = vec![
        Task::start(expire_keys(shard(), active_expire.clone())),
        Task::start(async move { evicting.evict_keys(|| runner.evict_clients()).await }),
        Task::start(executor.engine().changes().clone().write_to_disk()),
        Task::start(executor.engine().clone().sweep_flash()),
        Task::start(index_keys(shard())),
        Task::start(uses::share_reads(shard())),
        Task::start(profiles::exchange(roster.clone(), shard())),
        Task::start(profiles::follow_priority(roster.clone(), shard())),
        Task::start(method!(follow_feed)),
        Task::start(method!(spread_interests)),
        Task::start(method!(send_read_batches)),
        Task::start(method!(cancel_calls)),
        Task::start(method!(sweep_calls)),
        Task::start(method!(acknowledge_outcomes)),
        Task::start(method!(follow_calls)),
        Task::start(shrink_checkpoint(shard())),
        Task::start(method!(forget_decisions)),
        Task::start(subscribers::drop_lost_subscribers(shard())),
        Task::start(cached_values::limit_staleness(shard(), hub.clone(), settings.clone())),
    ];
    // These concern the membership of the whole process, which is that of the meta group.
    if !group.is_dependent() {
        tasks.push(Task::start(events::warn_if_not_contacted(group.clone(), settings.advertise_peer())));
        tasks.push(Task::start(allow_eras(shard())));
        tasks.push(Task::start(earlier_leases::honour(shard())));
    }
    tasks
}

/// Lets group time go back after wrong clocks, once all members can follow it.
async fn allow_eras(meta: Arc<Executor>) {
    let engine = meta.engine();
    engine.progress().until(|| engine.level() >= quorate_keyspace::level::ERAS).await;
    engine.clock().allow_eras();
}

/// Removes expired keys while this member leads.
async fn expire_keys(executor: Arc<Executor>, is_active: Arc<AtomicBool>) {
    let mut rounds = Rounds::new(&executor, EXPIRE_EVERY);
    loop {
        executor.group().leadership().until(|| executor.group().is_leader()).await;
        if is_active.load(Relaxed) {
            executor.expire().await;
        }
        rounds.next_within(executor.engine().time_until_due().map(|time| time.min(CLOCK_EVERY))).await;
    }
}

/// Takes a checkpoint once the replica has dropped the buckets of a move. Until then they take room on the disk, and a
/// restart loads them.
async fn shrink_checkpoint(executor: Arc<Executor>) {
    let (engine, group, mut saved) = (executor.engine(), executor.group(), 0);
    loop {
        engine.reconfigured().until(|| engine.dropped_at() > saved).await;
        group.leadership().until(|| group.replica_number().is_some()).await;
        saved = group.status().await.checkpoint.unwrap_or(0);
        if engine.dropped_at() > saved {
            group.checkpoint_soon().await;
            sleep(SHRINK_EVERY).await;
        }
    }
}
