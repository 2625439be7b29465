//! Runs a member as a real process: its threads, its signals, and the [`MemberEnvironment`] of the operating system.
//! The simulator replaces all of this.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quorate_admin::AdminService;
use quorate_admin::http::{self, HttpConfig};
use quorate_common::config::Settings;
use quorate_common::env::{Env, SystemEnv};
use quorate_common::stop::{Stop, StopRequest};
use quorate_common::tls::Tls;
use quorate_raft::{Group, Node, Restart, Skips, Spawner, spawn};
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::Tenant;
use quorate_storage::disk::{Disk, OsDisk};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

use super::environment::MemberEnvironment;
use super::threads::{self, Threads};
use super::{Start, open_files, restart, serve, watchdog};

/// The bits of a file's mode that apply to users other than its owner and its group.
const MODE_OF_OTHERS: u32 = 0o007;

/// Runs one member until it is asked to stop. Errors are written for operators, and say what to do.
pub fn run(
    settings: Settings,
    start: Start,
    parent_exit: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    prepare(&settings)?;

    let threads = Threads::start(settings.io_threads()).context("cannot start the threads")?;
    let consensus = threads.consensus();
    let result = threads.sessions().block_on(async move {
        let stop = Arc::new(Stop::default());
        let signals = spawn(wait_for_signals(stop.clone(), parent_exit));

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

/// Sets up and checks what belongs to the whole process, before it has threads.
fn prepare(settings: &Settings) -> anyhow::Result<()> {
    open_files::allow_clients(settings);
    warn_if_backlog_is_capped(settings);
    warn_if_readable(&settings.dir());
    if let Some(file) = settings.backup_key_file() {
        quorate_shard::packing::use_key_file(&file);
    }

    // Without this check, the first script would stop this member.
    quorate_keyspace::check_script_memory()
        .map_err(|failure| anyhow::anyhow!("this member cannot run scripts: {}", failure.0))?;
    Ok(())
}

/// Warns if the kernel shortens the queues of the ports, which it does without an error.
fn warn_if_backlog_is_capped(settings: &Settings) {
    let text = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap_or_default();
    if let Some(somaxconn) = text.trim().parse::<u32>().ok().filter(|most| *most < settings.tcp_backlog()) {
        tracing::warn!(
            somaxconn,
            "the kernel allows fewer waiting connections than tcp-backlog: raise it with sysctl net.core.somaxconn"
        );
    }
}

/// Warns if other users can read the data directory. A new one is private, because the process has a strict umask.
fn warn_if_readable(dir: &Path) {
    let mode = dir.metadata().map_or(0, |found| found.permissions().mode());
    if mode & MODE_OF_OTHERS != 0 {
        tracing::warn!(
            dir = %dir.display(),
            "other users of this machine can read the data directory: to prevent that, run chmod -R go= on it"
        );
    }
}

/// Turns signals, and the end of a parent process if `parent_exit` watches one, into a request to stop. A second signal
/// shortens the stop.
async fn wait_for_signals(stop: Arc<Stop>, parent_exit: impl Future<Output = ()>) {
    let (Ok(mut terminate), Ok(mut interrupt)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        tracing::error!("cannot listen for signals: stop this member with SHUTDOWN");
        return;
    };

    let why = tokio::select! {
        biased;
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
        () = parent_exit => "the parent process has exited",
    };
    tracing::info!(why, "shutting down");
    stop.request(StopRequest::default());

    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("second signal: not waiting for clients to move");
    stop.hurry();
}

/// A real process.
pub struct Process {
    consensus: Spawner,
    tls: Arc<dyn Tls>,
}

impl Process {
    /// Runs consensus on this runtime, and everything else on the current one.
    ///
    /// # Errors
    /// If the certificates in the settings cannot be loaded.
    pub fn new(consensus: Spawner, settings: &Settings) -> anyhow::Result<Self> {
        Ok(Self { consensus, tls: quorate_common::tls::open(settings)? })
    }
}

impl MemberEnvironment for Process {
    fn quiet_before_founding(&self) -> std::time::Duration {
        // Members dial a missing peer at least twice a second.
        std::time::Duration::from_secs(1)
    }

    fn env(&self) -> Arc<dyn Env> {
        Arc::new(SystemEnv)
    }

    fn consensus(&self) -> Spawner {
        self.consensus.clone()
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(OsDisk)
    }

    fn tls(&self) -> Option<Arc<dyn Tls>> {
        Some(self.tls.clone())
    }

    fn restart(&self) -> Restart {
        Arc::new(restart::in_place)
    }

    fn watch(&self, skips: &Arc<Skips>, timeout: Duration) -> io::Result<()> {
        watchdog::start(skips, timeout)
    }

    fn up(&self, node: &Node, _group: &Group) {
        threads::include_in_purges(node.apply_threads());
    }

    fn start_cluster_backups(&self, _executor: &Executor, default: &Arc<Tenant>) {
        quorate_shard::backup::schedule::start_for_cluster(default);
    }

    fn serve_admin(&self, port: TcpListener, admin: Arc<AdminService>, settings: &Settings, stopped: Arc<Notify>) {
        let mut config = HttpConfig::new(settings.admin_token().map(|token| token.to_string()));
        config.tls = self.tls();
        spawn(http::serve(port, admin, config, async move { stopped.notified().await }));
    }
}
