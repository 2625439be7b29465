//! What a process needs before it runs a member: file descriptors, and a data directory that only its user can read.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use quorate_common::config::{Id, Settings};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of file descriptors that `maxclients` leaves for files, other members and admin connections.
const RESERVED: u64 = 512;

/// Raises the limit of open files for `maxclients`, now and when the setting changes. As in Redis, `maxclients` falls
/// to what the system allows.
pub(super) fn allow_clients(settings: &Settings) {
    // The Sentinel port has a limit of its own.
    let ports = 1 + u64::from(settings.sentinel_port() != 0);
    let allow = move |clients: u64| {
        // The member refuses clients before they reach its reserve, which is in addition to the files that it has open.
        let _ = allow(clients * ports + RESERVED);
        allow(clients * ports).map_err(|possible| possible.div_ceil(ports))
    };
    if let Err(possible) = allow(settings.maxclients()) {
        tracing::warn!(
            maxclients = possible,
            "lowered maxclients, because this process may not open more files: raise its limit (ulimit -n)"
        );
        let change = settings.plan(&[(b"maxclients", possible.to_string().as_bytes())]);
        let _ = change.and_then(|change| settings.apply(&change));
    }
    settings.on_change(Id::Maxclients, move |settings| {
        allow(settings.maxclients()).map_err(|possible| {
            format!("The operating system is not able to handle the specified number of clients, try with {possible}")
        })
    });
}

/// Raises the limit of open files as far as possible, because each tenant has files, a port and `maxclients` of its
/// own.
pub(super) fn allow_tenants() {
    let _ = allow(1 << 20);
}

/// Makes room for this many clients. The error is the number that is possible.
fn allow(clients: u64) -> Result<(), u64> {
    let (wanted, limit) = (clients.saturating_add(RESERVED), getrlimit(Resource::Nofile));
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    let raised = limit.maximum.map_or(wanted, |maximum| maximum.min(wanted));
    let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum: limit.maximum });
    match getrlimit(Resource::Nofile).current {
        Some(current) if current < wanted => Err(current.saturating_sub(RESERVED).max(1)),
        _ => Ok(()),
    }
}

/// Warns if the kernel shortens the queues of the ports, which it does without an error.
pub(super) fn warn_if_backlog_is_capped(settings: &Settings) {
    let text = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap_or_default();
    if let Some(somaxconn) = text.trim().parse::<u32>().ok().filter(|most| *most < settings.tcp_backlog()) {
        tracing::warn!(
            somaxconn,
            "the kernel allows fewer waiting connections than tcp-backlog: raise it with sysctl net.core.somaxconn"
        );
    }
}

/// Warns if other users can read the data directory. A new one is private, because the process has a strict umask.
pub(super) fn warn_if_readable(dir: &Path) {
    let mode = dir.metadata().map_or(0, |found| found.permissions().mode());
    if mode & 0o007 != 0 {
        tracing::warn!(
            dir = %dir.display(),
            "other users of this machine can read the data directory: to prevent that, run chmod -R go= on it"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_open_files_bounds_the_clients() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        assert_eq!(allow(1), Ok(()));
        match maximum {
            Some(maximum) => assert_eq!(allow(u64::MAX), Err(maximum - RESERVED)),
            None => assert_eq!(allow(u64::MAX), Ok(())),
        }
    }
}
