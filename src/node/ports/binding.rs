//! Binds the TCP ports that the settings name.
//!
//! A client port is bound on each host in `bind`. As in Redis, a host with the prefix `-` is *optional*: the machine
//! need not have that address.

use std::io;

use anyhow::{Context, anyhow};
use quorate_common::config::Settings;
use tokio::net::TcpListener;

pub(in crate::node) const NO_ADDRESS: &str = "'bind' is empty: set at least one address, for example 127.0.0.1";

/// A client port that is bound on one host.
pub(super) struct ClientPort {
    pub(super) socket: TcpListener,
    pub(super) kind: PortKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PortKind {
    Plain,
    Tls,
    Sentinel,
}

/// A client port in the settings.
struct WantedPort {
    setting: &'static str,
    /// 0 if the port is turned off.
    number: u16,
    kind: PortKind,
}

fn wanted_ports(settings: &Settings) -> [WantedPort; 4] {
    // A member that serves only TLS does so on the port for Cluster clients too.
    let cluster_kind = if settings.port() == 0 { PortKind::Tls } else { PortKind::Plain };
    let cluster_port = settings.cluster_client_port().unwrap_or(0);
    [
        WantedPort { setting: "port", number: settings.port(), kind: PortKind::Plain },
        WantedPort { setting: "tls-port", number: settings.tls_port(), kind: PortKind::Tls },
        WantedPort { setting: "cluster-client-port", number: cluster_port, kind: cluster_kind },
        WantedPort { setting: "sentinel-port", number: settings.sentinel_port(), kind: PortKind::Sentinel },
    ]
}

/// Binds the member's client ports. Fails if a required host cannot be bound, or none at all.
pub(super) async fn bind_client_ports(settings: &Settings) -> anyhow::Result<Vec<ClientPort>> {
    let mut ports = Vec::new();
    let mut last_error = None;

    for WantedPort { setting, number, kind } in wanted_ports(settings) {
        if number == 0 {
            continue;
        }
        for (host, is_optional) in settings.bind() {
            let address = address(&host, number);
            match listen(&address, settings).await.with_context(|| advice(&address, "the client port", setting)) {
                Ok(socket) => ports.push(ClientPort { socket, kind }),
                Err(error) if is_optional => last_error = Some(error),
                Err(error) => return Err(error),
            }
        }
    }

    if ports.is_empty() {
        return Err(last_error.unwrap_or_else(|| anyhow!(NO_ADDRESS)));
    }
    Ok(ports)
}

/// Binds a tenant's own port on each host. A port in use is an error even on an optional host.
pub(in crate::node) async fn bind_tenant_port(settings: &Settings, port: u16) -> anyhow::Result<Vec<TcpListener>> {
    let mut sockets = Vec::new();
    for (host, is_optional) in settings.bind() {
        let address = address(&host, port);
        match listen(&address, settings).await {
            Err(error) if is_optional && error.kind() != io::ErrorKind::AddrInUse => {}
            socket => sockets.push(socket.with_context(|| format!("cannot listen on {address}"))?),
        }
    }
    Ok(sockets)
}

pub(in crate::node) async fn bind_admin(settings: &Settings) -> anyhow::Result<TcpListener> {
    let address = settings.admin();
    listen(&address, settings).await.with_context(|| advice(&address, "the admin port", "admin"))
}

/// The message for a port that cannot be bound, and that `setting` has chosen.
fn advice(address: &str, purpose: &str, setting: &str) -> String {
    format!(
        "cannot listen on {address} ({purpose}): if another program uses this port, choose another one with --{setting}"
    )
}

/// Joins a host and a port. An IPv6 address needs brackets.
pub(in crate::node) fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Binds an address, with a queue of `tcp-backlog` connections.
#[cfg(not(madsim))]
pub(super) async fn listen(address: &str, settings: &Settings) -> io::Result<TcpListener> {
    let Ok(v6) = address.parse::<std::net::SocketAddrV6>() else {
        // Tokio resolves names, but chooses its own backlog. A second `listen` replaces that.
        let listener = TcpListener::bind(address).await?;
        socket2::SockRef::from(&listener).listen(settings.tcp_backlog().cast_signed())?;
        return Ok(listener);
    };

    // As in Redis, an IPv6 socket accepts IPv6 only, and `bind * -::*` names both.
    let socket = socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::STREAM, None)?;
    socket.set_only_v6(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&v6.into())?;
    socket.listen(settings.tcp_backlog().cast_signed())?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket.into())
}

/// The simulated network supports only IPv4.
#[cfg(madsim)]
pub(super) async fn listen(address: &str, _settings: &Settings) -> io::Result<TcpListener> {
    TcpListener::bind(address).await
}
