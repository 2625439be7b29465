//! The periodic tasks of a group. To add one, write its loop and list it in `start`.

#[path = "cached_values.rs"]
mod cached_values;
#[path = "earlier_leases.rs"]
mod earlier_leases;
#[path = "events.rs"]
mod events;
#[path = "profiles.rs"]
mod profiles;
#[path = "../../tenant/quota.rs"]
mod quota;
#[path = "../../tenant/subscribers.rs"]
pub mod subscribers;
#[path = "uses.rs"]
mod uses;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::settings::Settings as GroupSettings;
use quorate_keyspace::{Admission, View, encode_create_unit, encode_level_unit, encode_setting_unit, level};
use quorate_raft::{NodeError, Spawner, spawn};
use tokio::sync::MutexGuard;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::Instrument;

use crate::executor::{ExecError, Executor, Router, ServerCommandRunner, Unit};
use crate::process::ProcessCx;
use crate::users::{self, NewUsers};

/// Interval for removing expired keys.
const EXPIRE_EVERY: Duration = Duration::from_millis(100);
/// Interval at which the leader checks whether every member supports a newer feature level, until the group has reached
/// the leader's level.
const LEVEL_EVERY: Duration = Duration::from_secs(1);
/// Minimum time between two checkpoints that remove the buckets of a move.
const SHRINK_EVERY: Duration = Duration::from_secs(1);
/// The pause after a step of a new group's initialization has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A task that is aborted when this is dropped.
pub struct Task<T>(JoinHandle<T>);

impl<T: Send + 'static> Task<T> {
    /// Starts a task on a runtime. Its log lines name the tenant that those of the caller name.
    pub fn on(runtime: &Spawner, work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(runtime.spawn(work.in_current_span()))
    }

    /// Waits for the result of a task that opens a part of consensus.
    pub async fn opened(mut self) -> Result<T, NodeError> {
        (&mut self.0).await.map_err(|error| NodeError::Config(format!("consensus did not start: {error}")))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Starts all tasks of a group.
pub(crate) fn start(
    process: &Arc<ProcessCx>,
    executor: &Arc<Executor>,
    runner: Arc<dyn ServerCommandRunner>,
) -> Vec<Task<()>> {
    // It ends with the group, so that it still logs the last checkpoint.
    let events = events::log_events(executor.group().events(), process.metrics.clone(), process.env.clone());
    spawn(events.in_current_span());
    let (runtime, group, evicting) = (Spawner::current(), || executor.clone(), executor.clone());
    macro_rules! method {
        ($name:ident) => {{
            let group = group();
            async move { group.$name().await }
        }};
    }
    let mut tasks = vec![
        Task::on(&runtime, events::warn_if_not_contacted(executor.group().clone(), process.settings.advertise_peer())),
        Task::on(&runtime, raise_level(process.clone(), group())),
        Task::on(&runtime, expire_keys(process.clone(), group())),
        Task::on(&runtime, async move { evicting.evict_keys(|| runner.evict_clients()).await }),
        Task::on(&runtime, executor.engine().changes().clone().write_to_disk()),
        Task::on(&runtime, uses::share_reads(group())),
        Task::on(&runtime, profiles::exchange(process.clone(), group())),
        Task::on(&runtime, profiles::follow_priority(process.clone(), group())),
        Task::on(&runtime, method!(follow_feed)),
        Task::on(&runtime, method!(spread_interests)),
        Task::on(&runtime, method!(send_read_batches)),
        Task::on(&runtime, method!(cancel_calls)),
        Task::on(&runtime, method!(undo_pops)),
        Task::on(&runtime, method!(sweep_calls)),
        Task::on(&runtime, method!(acknowledge_outcomes)),
        Task::on(&runtime, method!(follow_calls)),
        Task::on(&runtime, method!(hand_over_buckets)),
        Task::on(&runtime, shrink_checkpoint(group())),
        Task::on(&runtime, method!(finish_transactions)),
        Task::on(&runtime, method!(forget_decisions)),
        Task::on(&runtime, quota::share_quota(group())),
        Task::on(&runtime, subscribers::drop_lost_subscribers(group())),
        Task::on(&runtime, cached_values::limit_staleness(group(), process.hub.clone(), process.settings.clone())),
    ];
    // A tenant's leader would not reveal the setting.
    if process.tenant.is_none() {
        tasks.push(Task::on(&runtime, earlier_leases::honour(group())));
    }
    if process.shard_of().is_none() {
        tasks.push(Task::on(&runtime, users::confirm_users(process.clone(), group())));
        tasks.push(Task::on(
            &runtime,
            subscribers::report_subscribers(group(), process.hub.clone(), process.env.clone()),
        ));
    }
    tasks
}

/// Removes expired keys while this member leads.
async fn expire_keys(process: Arc<ProcessCx>, executor: Arc<Executor>) {
    loop {
        executor.group().leadership().until(|| executor.group().is_leader()).await;
        // The member that has created the group may have failed before this step.
        init_keyspace(&process, &executor, false, process.initializing.lock().await).await;
        if process.shard_of().unwrap_or(&process).active_expire.load(Relaxed) {
            executor.expire().await;
        }
        sleep(EXPIRE_EVERY).await;
    }
}

/// Takes a checkpoint once the replica has dropped the buckets of a move. Until then they take room on the disk, and a restart
/// loads them.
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

/// Gives a new group its secret hash seed, its databases, and the users and settings of this member. `is_founder`: this member
/// begins the group and has served no client yet, so an earlier start may have ended between two of these entries.
pub(crate) async fn init_keyspace(
    process: &ProcessCx,
    executor: &Executor,
    is_founder: bool,
    _turn: MutexGuard<'_, ()>,
) {
    if let Some(home) = process.shard_of().and_then(|tenant| tenant.router()) {
        let first = home.main().engine().known(View::founding).filter(|_| !executor.engine().with(View::is_created));
        if let Some(first) = first {
            // If it fails, the next round tries again.
            let _ = executor.write(Unit::of_member(first.encode())).await;
        }
        return;
    }
    if is_founder || !executor.engine().with(View::is_created) {
        while let Err(error) = create_keyspace(process, executor).await {
            tracing::warn!(%error, "cannot initialize the keyspace yet, retrying");
            sleep(RETRY_PAUSE).await;
        }
    }
    share_disabled_commands(process, executor).await;
    if let Some(users) = process.users.initial_users.get().filter(|_| process.users.awaits_seeding())
        && let Err(error) = executor.change_users(&Admission::MEMBER, NewUsers::replacing(Some(0), users)).await
    {
        tracing::warn!(%error, "cannot store the users of the configuration yet, retrying");
    }
}

/// Makes scripts obey this member's `rename-command`. Every member runs them, so they cannot read a member's own list.
async fn share_disabled_commands(process: &ProcessCx, executor: &Executor) {
    if executor.engine().level() < level::DISABLED_COMMANDS {
        return;
    }
    let wanted = process.settings.disabled_commands();
    let changes = executor.engine().known(|view| view.settings().changes_to_disable(&wanted));
    let write = |(name, value): &(String, i64)| executor.write(Unit::of_member(encode_setting_unit(name, *value)));
    // The next round repeats what fails, and the member's status warns meanwhile.
    join_all(changes.iter().map(write).collect::<Vec<_>>()).await;
}

/// Repeating it changes nothing that has been done.
async fn create_keyspace(process: &ProcessCx, executor: &Executor) -> Result<(), ExecError> {
    // Zero means that the keyspace is not initialized.
    let seed = [process.env.random() | 1, process.env.random()];
    executor.write(Unit::of_member(encode_create_unit(process.settings.databases(), seed))).await?;
    // A single-member group starts with the newest level.
    next_level(process, executor).await?;
    let level = executor.engine().level();
    for (name, text) in process.configured.iter().filter(|(name, _)| GroupSettings::level_of(name) <= level) {
        let (default, value) = (GroupSettings::default().by_name(name), process.settings.replicated_number(name, text));
        // Another member may have stored a client's value already.
        let is_untouched = executor.engine().with(|view| view.get_setting(name)) == default;
        if let Some(value) = value.filter(|_| is_untouched && value != default) {
            executor.write(Unit::of_member(encode_setting_unit(name, value))).await?;
        }
    }
    Ok(())
}

/// A tenant takes the level of `default`, which all members support, even if some do not run now.
async fn next_level(process: &ProcessCx, executor: &Executor) -> Result<(), ExecError> {
    let Some(tenant) = &process.tenant else { return executor.raise_level().await };
    let level = tenant.member.router().map_or(0, Router::level);
    if level > executor.engine().level() && executor.engine().with(View::is_created) {
        executor.write(Unit::of_member(encode_level_unit(level))).await?;
    }
    Ok(())
}

/// Returns when the group has reached the level that this member supports.
async fn raise_level(process: Arc<ProcessCx>, executor: Arc<Executor>) {
    // A member that creates the group raises the level itself.
    executor.group().leadership().until(|| executor.group().is_leader()).await;
    drop(process.initializing.lock().await);
    while executor.engine().level() < executor.engine().known_level() {
        if executor.group().is_leader()
            && let Err(error) = next_level(&process, &executor).await
        {
            tracing::info!(%error, "cannot raise the feature level yet, retrying");
        }
        sleep(LEVEL_EVERY).await;
    }
}
