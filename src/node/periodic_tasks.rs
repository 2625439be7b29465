//! Periodic tasks: initializing a new group's keyspace, removing expired keys, updating the member's copy of the group
//! settings, and sampling rates.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_admin::AdminService;
use quorate_admin::api::Request;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::metrics::Metrics;
use quorate_keyspace::settings::Settings as GroupSettings;
use quorate_keyspace::{encode_create_unit, encode_setting_unit};
use quorate_shard::executor::{ExecError, Executor, Router, Unit};
use tokio::time::sleep;

use super::server_cx;

/// Interval for removing expired keys and sampling rates.
const TICK: Duration = Duration::from_millis(100);
/// Interval at which the leader checks whether every member supports a newer feature level, until the group has reached
/// the leader's level.
const LEVEL_EVERY: Duration = Duration::from_secs(1);
/// How often to check whether a panic requires a comparison of the members.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

/// Starts the tasks for the rest of the process.
pub(super) fn start(
    router: Arc<Router>,
    settings: Settings,
    server: Arc<server_cx::State>,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
) {
    for executor in router.all() {
        tokio::spawn(raise_level(executor.clone()));
        let (cancelling, undoing, sweeping) = (executor.clone(), executor.clone(), executor.clone());
        tokio::spawn(async move { cancelling.cancel_calls().await });
        tokio::spawn(async move { undoing.undo_pops().await });
        tokio::spawn(async move { sweeping.sweep_calls().await });
        let (acknowledging, following) = (executor.clone(), executor.clone());
        tokio::spawn(async move { acknowledging.acknowledge_outcomes().await });
        tokio::spawn(async move { following.follow_calls().await });
    }
    tokio::spawn(async move {
        loop {
            for executor in router.all().filter(|executor| executor.group().is_leader()) {
                init_keyspace(executor, &settings, &*env).await;
                if server.active_expire() {
                    executor.expire().await;
                }
            }
            follow_settings(router.main(), &settings);
            metrics.tick(env.wall_ms());
            sleep(TICK).await;
        }
    });
}

/// Gives a new group its secret hash seed, its databases, and the settings of the bootstrapping member.
pub(super) async fn init_keyspace(executor: &Executor, settings: &Settings, env: &dyn Env) {
    if executor.engine().with(|keyspace| keyspace.is_created()) {
        return;
    }
    // Zero means that the keyspace is not initialized.
    let seed = [env.random() | 1, env.random()];
    if let Err(error) = begin(executor, settings, encode_create_unit(settings.databases(), seed)).await {
        // On a failure, the next leader or the next tick retries.
        tracing::warn!(%error, "cannot initialize the keyspace yet, retrying");
    }
}

async fn begin(executor: &Executor, settings: &Settings, found: Bytes) -> Result<(), ExecError> {
    executor.write(Unit::of_member(found)).await?;
    // A single-member group starts with the newest level.
    executor.raise_level().await?;
    let level = executor.engine().level();
    let known = settings.replicated().into_iter().filter(|(name, _)| GroupSettings::level_of(name) <= level);
    for (name, text) in known {
        if let Ok(value) = text.parse() {
            executor.write(Unit::of_member(encode_setting_unit(name, value))).await?;
        }
    }
    Ok(())
}

/// Compares the members soon after a command has panicked: a member with a different result must stop.
pub(super) async fn compare_after_panics(admin: Arc<AdminService>, metrics: Arc<Metrics>) {
    let mut seen = 0;
    loop {
        sleep(COMPARE_EVERY).await;
        let panics = metrics.panics.get();
        if panics > seen {
            match admin.handle(Request::Check).await {
                Ok(_) => seen = panics,
                Err(error) => tracing::info!(%error, "cannot compare the members' data yet, retrying"),
            }
        }
    }
}

/// Returns when the group has reached the level that this member supports.
async fn raise_level(executor: Arc<Executor>) {
    while executor.engine().level() < executor.engine().known_level() {
        if executor.group().is_leader()
            && let Err(error) = executor.raise_level().await
        {
            tracing::info!(%error, "cannot raise the feature level yet, retrying");
        }
        sleep(LEVEL_EVERY).await;
    }
}

fn follow_settings(executor: &Executor, settings: &Settings) {
    let values: Vec<(&'static str, i64)> = executor.engine().with(|keyspace| {
        let names = settings.replicated().into_iter();
        names.filter_map(|(name, _)| Some((name, keyspace.get_setting(name)?))).collect()
    });
    for (name, value) in values {
        settings.set_replicated(name, &value.to_string());
    }
}
