//! Configures logging: `loglevel`, `logfile`, `log-format`. `loglevel` can change at run time. SIGHUP reopens the log
//! file, so that other programs can rotate it.

use std::backtrace::Backtrace;
use std::fs::{File, OpenOptions};
use std::io::{IsTerminal, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use quorate_common::config::{Id, LogFormat, LogLevel, Settings};
use quorate_common::env::{Env, SystemEnv};
use quorate_keyspace::LocalFailure;
use tokio::signal::unix::{SignalKind, signal};

use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

/// Directives that override `loglevel`, for debugging: `QUORATE_LOG=openraft=debug`.
const VARIABLE: &str = "QUORATE_LOG";

/// Initialises logging. Called once per process.
pub(super) fn init(settings: &Settings) -> anyhow::Result<()> {
    let file = settings.logfile().map(|path| LogFile::open(&path)).transpose()?;
    reopen_on_hangup(file.clone())?;
    let (writer, colour) = match file {
        Some(file) => (BoxMakeWriter::new(move || file.clone()), false),
        None => (BoxMakeWriter::new(std::io::stderr), std::io::stderr().is_terminal()),
    };
    // Do not report errors of the log itself, for example if its reader is gone: that would panic.
    let lines: Box<dyn Layer<Registry> + Send + Sync> = match settings.log_format() {
        LogFormat::Human => {
            fmt::layer().with_writer(writer).with_ansi(colour).with_target(false).log_internal_errors(false).boxed()
        }
        LogFormat::Json => {
            fmt::layer().with_writer(writer).json().flatten_event(true).log_internal_errors(false).boxed()
        }
    };
    let (filter, handle) = reload::Layer::new(directives(settings.loglevel())?);
    // The filter is a layer of its own. As the filter of `lines`, it would look up a tenant's span whenever one of its
    // tasks runs.
    tracing_subscriber::registry().with(lines).with(filter).try_init()?;
    // Log panics with a backtrace, where operators look for problems.
    std::panic::set_hook(Box::new(|panic| {
        if let Some(reason) = local_failure(panic) {
            SystemEnv.stop(&reason);
        }
        let thread = std::thread::current();
        let trace = Backtrace::force_capture();
        tracing::error!(thread = thread.name().unwrap_or_default(), "{panic}\n{trace}");

        let file = panic.location().map_or("", |location| location.file());
        if is_broken_replica(file, panic.payload_as_str().unwrap_or_default()) {
            SystemEnv.stop("an invariant of consensus or storage is broken. Report this bug, with the panic above");
        }
    }));
    settings.on_change(Id::Loglevel, move |settings| {
        let filter = directives(settings.loglevel()).map_err(|error| error.to_string())?;
        handle.reload(filter).map_err(|error| error.to_string())
    });
    Ok(())
}

/// Checks what [`init`] would refuse, apart from the file.
pub(super) fn check(settings: &Settings) -> anyhow::Result<()> {
    directives(settings.loglevel()).map(drop)
}

/// The reason of a panic that this machine has caused, and not a bug. tokio and the standard library report a thread
/// that cannot start in this way.
fn local_failure(panic: &PanicHookInfo<'_>) -> Option<String> {
    const NO_THREAD: [&str; 2] = ["OS can't spawn worker thread", "failed to spawn thread"];
    if let Some(LocalFailure(reason)) = panic.payload().downcast_ref() {
        return Some(reason.clone());
    }
    let text = panic.payload_as_str().filter(|text| NO_THREAD.iter().any(|start| text.starts_with(start)))?;
    Some(format!("{text}. Raise the limits of this process (ulimit, cgroup), or give its machine more memory"))
}

/// Returns whether a panic in this source file is a failed assertion of `raft` or `storage`.
///
/// The member must stop before that unwinds. Otherwise it could go on without one of its tasks, or blame the entry
/// that it is applying.
fn is_broken_replica(file: &str, message: &str) -> bool {
    let is_of_replica = ["raft/src/", "storage/src/"].iter().any(|folder| file.contains(folder));
    is_of_replica && message.contains("invariant: ")
}

/// The log file. Clones write to the same one.
#[derive(Clone)]
struct LogFile {
    path: Arc<str>,
    file: Arc<Mutex<File>>,
}

impl LogFile {
    fn open(path: &Arc<str>) -> anyhow::Result<Self> {
        Ok(Self { path: path.clone(), file: Arc::new(Mutex::new(open(path)?)) })
    }

    /// On an error, the log continues in the old file.
    fn reopen(&self) -> anyhow::Result<()> {
        let file = open(&self.path)?;
        *self.file.lock().unwrap_or_else(PoisonError::into_inner) = file;
        Ok(())
    }
}

fn open(path: &str) -> anyhow::Result<File> {
    OpenOptions::new().create(true).append(true).open(path).with_context(|| path.to_owned())
}

impl Write for LogFile {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Without a log file, SIGHUP has no effect, as in Redis.
fn reopen_on_hangup(file: Option<LogFile>) -> anyhow::Result<()> {
    // A runtime of its own: logging begins before that of the server.
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_io().build().context("cannot wait for signals")?;
    let mut hangups = {
        let _context = runtime.enter();
        signal(SignalKind::hangup()).context("cannot wait for signals")?
    };
    let wait = async move {
        while hangups.recv().await.is_some() {
            match file.as_ref().map(LogFile::reopen) {
                Some(Ok(())) => tracing::info!("reopened the log file after SIGHUP"),
                Some(Err(error)) => tracing::error!("cannot reopen the log file after SIGHUP: {error:#}"),
                None => {}
            }
        }
    };
    std::thread::Builder::new()
        .name("hangup".into())
        .spawn(move || runtime.block_on(wait))
        .context("cannot start a thread")?;
    Ok(())
}

/// Dependencies log at a higher minimum severity: operators want one line per event, and openraft logs every attempt.
/// This process reports its failures itself, and an orderly stop is none.
fn directives(level: LogLevel) -> anyhow::Result<Targets> {
    let base = match level {
        LogLevel::Debug => "trace,openraft=info,sled=info,hyper=info,mio=info",
        LogLevel::Verbose => "debug,openraft=warn,sled=warn,hyper=info,mio=info",
        LogLevel::Notice => "info,openraft=off,sled=warn",
        LogLevel::Warning => "warn,openraft=off,sled=warn",
        LogLevel::Nothing => "off",
    };
    match std::env::var(VARIABLE) {
        Ok(more) if !more.is_empty() => format!("{base},{more}").parse().context(VARIABLE),
        _ => Ok(base.parse()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_assertions_of_consensus_and_storage_stop_the_member() {
        assert!(is_broken_replica("raft/src/consensus/lease.rs", "invariant: the lease ends"));
        assert!(is_broken_replica("storage/src/flash.rs", "assertion `left == right` failed: invariant: no hole"));
        assert!(!is_broken_replica("keyspace/src/trie.rs", "invariant: a command that panics gets an error"));
        assert!(!is_broken_replica("raft/src/runtime.rs", "the runtime is shutting down"));
    }
}
