//! Assembles a member: data directory, group, sessions and admin service, and controls its start and stop.
//!
//! `life` has the steps of a start and a stop. `identity` decides which member a data directory is, `rebuild` replaces
//! a damaged one, and `offline` works on a directory without a running member. `tenants` opens and deletes the tenants
//! in the catalog, `replicas` this member's copies of their data, and `services` starts what serves a tenant or a
//! shard.

#[cfg(not(madsim))]
pub mod check;
mod environment;
mod identity;
mod life;
mod memory;
pub mod offline;
mod ports;
#[cfg(not(madsim))]
mod process;
#[cfg(not(madsim))]
pub(crate) mod reach;
mod rebuild;
mod replicas;
#[cfg(not(madsim))]
mod restart;
mod services;
mod tenants;
#[cfg(not(madsim))]
mod threads;
#[cfg(not(madsim))]
mod unix_socket;
mod users;
#[cfg(not(madsim))]
mod watchdog;

use std::sync::Arc;

#[cfg(not(madsim))]
use anyhow::Context;
use quorate_common::config::Settings;
use quorate_common::errors::with_causes;
pub use quorate_common::stop::{Stop, StopRequest};
use quorate_raft::GroupId;

pub use environment::MemberEnvironment;
#[cfg(not(madsim))]
pub use environment::Process;
#[cfg(not(madsim))]
use threads::Threads;

/// Maximum rebuild attempts per start. A second one helps if the first member that was asked had outdated information.
const REBUILDS: u32 = 3;
/// The id of the meta group, which holds the catalog, and is the primary shard of `default`.
pub(crate) const META_GROUP: GroupId = 1;

/// How a member starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Create a new group, unless the directory holds a member.
    Bootstrap,
    /// Form a group with the members at these admin addresses, or join theirs, unless the directory holds a member.
    Form {
        /// The initial members, including this one.
        members: Vec<String>,
        /// If the directory is damaged, remove the old member from the group and join as a new one.
        rebuild: bool,
    },
    /// Join the group of the members at these admin addresses, unless the directory holds a member.
    Join(Vec<String>),
    /// Like `Join`. If the directory is damaged, remove the old member from the group and join as a new one.
    Rebuild(Vec<String>),
    /// Continue as the member in the directory.
    Resume,
}

/// Runs one member until it is asked to stop. Errors are written for operators, and say what to do.
#[cfg(not(madsim))]
pub fn run(
    settings: Settings,
    start: Start,
    parent_exit: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    process::allow_clients(&settings);
    process::warn_if_backlog_is_capped(&settings);
    process::warn_if_readable(&settings.dir());
    if let Some(file) = settings.backup_key_file() {
        quorate_shard::packing::use_key_file(&file);
    }
    // Otherwise the first script would stop this member.
    quorate_keyspace::check_script_memory()
        .map_err(|failure| anyhow::anyhow!("this member cannot run scripts: {}", failure.0))?;
    let threads = Threads::start(settings.io_threads()).context("cannot start the threads")?;
    let consensus = threads.consensus();
    let result = threads.sessions().block_on(async move {
        let stop = Arc::new(Stop::default());
        let signals = quorate_raft::spawn(wait_for_signals(stop.clone(), parent_exit));
        let result = match Process::new(consensus, &settings) {
            Ok(process) => serve(settings, start, &process, stop).await,
            Err(error) => Err(error),
        };
        signals.abort();
        result
    });
    threads.end();
    result
}

/// Turns signals, and the end of a parent process if `parent_exit` watches one, into a request to stop.
#[cfg(not(madsim))]
async fn wait_for_signals(stop: Arc<Stop>, parent_exit: impl Future<Output = ()>) {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut term), Ok(mut int)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else {
        tracing::error!("cannot listen for signals: stop this member with SHUTDOWN");
        return;
    };
    let why = tokio::select! {
        biased;
        _ = term.recv() => "SIGTERM",
        _ = int.recv() => "SIGINT",
        () = parent_exit => "the parent process has exited",
    };
    tracing::info!(why, "shutting down");
    stop.request(StopRequest::default());
    tokio::select! {
        biased;
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
    tracing::info!("second signal: not waiting for clients to move");
    stop.hurry();
}

/// Runs one member: consensus on the runtime that `environment` names, everything else on the current one.
pub async fn serve(
    settings: Settings,
    start: Start,
    environment: &dyn MemberEnvironment,
    stop: Arc<Stop>,
) -> anyhow::Result<()> {
    let mut tries = 0;
    let up = loop {
        let attempt = rebuild::without_founding(&start, &settings.dir());
        let error = match life::bring_up(&settings, attempt, environment, stop.clone()).await {
            Ok(up) => break up,
            Err(error) => error,
        };
        let (Start::Rebuild(urls) | Start::Form { members: urls, rebuild: true }) = &start else {
            return Err(rebuild::advise(error));
        };
        tries += 1;
        if tries > REBUILDS || !(rebuild::is_damage(&error) || rebuild::is_forgotten(&error)) {
            return Err(error);
        }
        let (why, admin_port) = (with_causes(&error), ports::bind_admin(&settings).await?);
        tokio::select! {
            biased;
            () = stop.requested() => break None,
            rebuilt = rebuild::rebuild(&settings, environment, admin_port, urls, &why) => rebuilt?,
        }
    };
    let Some(mut running) = up else {
        tracing::info!("stopped before the data was loaded");
        return Ok(());
    };
    if let Err(reason) = running.until_stopped().await {
        // Acknowledge and save nothing more: neither disk nor state can be trusted.
        return Err(rebuild::advise_stopped(&reason));
    }
    running.bring_down(stop.take()).await;
    Ok(())
}

/// The folder with a directory for each tenant other than `default`.
const TENANTS: &str = "tenants";

/// The directory with a tenant's files on this member.
pub(crate) fn tenant_dir(dir: &std::path::Path, group: quorate_raft::GroupId) -> std::path::PathBuf {
    dir.join(TENANTS).join(group.to_string())
}

/// The directory with the checkpoint, the markers and the change log of a tenant's replica.
pub(crate) fn replica_dir(dir: &std::path::Path, id: quorate_raft::ReplicaId) -> std::path::PathBuf {
    tenant_dir(dir, id.group).join(id.number.to_string())
}
