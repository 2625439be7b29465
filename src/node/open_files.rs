//! Raises the process's limit of open files, which by default is too low for many clients or tenants.

use quorate_common::config::{Id, Settings};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of file descriptors that `maxclients` leaves for files, other members and admin connections.
const RESERVED: u64 = 512;
/// The number of connections for which a member with tenants asks.
const CONNECTIONS_WITH_TENANTS: u64 = 1 << 20;

/// The system allows fewer connections than were asked for.
#[derive(Debug, PartialEq, Eq)]
struct TooFewFiles {
    possible: u64,
}

/// Raises the limit of open files for `maxclients`, now and when the setting changes. As in Redis, `maxclients` falls
/// to what the system allows.
pub(super) fn allow_clients(settings: &Settings) {
    // `maxclients` applies to the Sentinel port separately.
    let ports = 1 + u64::from(settings.sentinel_port() != 0);

    if let Err(TooFewFiles { possible }) = allow_on_each_port(settings.maxclients(), ports) {
        tracing::warn!(
            maxclients = possible,
            "lowered maxclients, because this process may not open more files: raise its limit (ulimit -n)"
        );
        let change = settings.plan(&[(b"maxclients", possible.to_string().as_bytes())]);
        let _ = change.and_then(|change| settings.apply(&change));
    }

    settings.on_change(Id::Maxclients, move |settings| {
        allow_on_each_port(settings.maxclients(), ports).map_err(|TooFewFiles { possible }| {
            format!("The operating system is not able to handle the specified number of clients, try with {possible}")
        })
    });
}

/// Raises the limit of open files as far as possible, because each tenant has files, a port and `maxclients` of its
/// own.
pub(super) fn allow_tenants() {
    let _ = allow_connections(CONNECTIONS_WITH_TENANTS);
}

/// Makes room for this many clients on each of several ports. The error has the number for one port.
fn allow_on_each_port(clients: u64, ports: u64) -> Result<(), TooFewFiles> {
    let connections = clients * ports;

    // The member refuses clients before they reach its reserve, which is in addition to the files that it has open. So
    // ask for more than is required.
    let _ = allow_connections(connections + RESERVED);
    allow_connections(connections).map_err(|error| TooFewFiles { possible: error.possible.div_ceil(ports) })
}

/// Makes room for this many connections, as far as the hard limit allows.
fn allow_connections(connections: u64) -> Result<(), TooFewFiles> {
    let wanted = connections.saturating_add(RESERVED);
    // `None` means no limit.
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }

    let raised = limit.maximum.map_or(wanted, |maximum| maximum.min(wanted));
    let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum: limit.maximum });

    match getrlimit(Resource::Nofile).current {
        Some(current) if current < wanted => Err(TooFewFiles { possible: current.saturating_sub(RESERVED).max(1) }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_open_files_bounds_the_clients() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        assert_eq!(allow_connections(1), Ok(()));
        match maximum {
            Some(maximum) => assert_eq!(allow_connections(u64::MAX), Err(TooFewFiles { possible: maximum - RESERVED })),
            None => assert_eq!(allow_connections(u64::MAX), Ok(())),
        }
    }
}
