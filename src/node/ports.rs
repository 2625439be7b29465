//! The client and admin ports: bound early, and served once the member can answer.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_admin::AdminService;
use quorate_common::config::Settings;
use quorate_frontend::session::{self, Listener, Shared};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use super::environment::MemberEnvironment;

/// Time until the operating system releases a closed port.
const RELEASE_DELAY: Duration = Duration::from_millis(100);

/// See the module's documentation.
pub(super) struct Ports {
    shared: Arc<Shared>,
    /// Those that are not served yet, each with whether its clients use TLS.
    client_ports: Vec<(TcpListener, bool)>,
    /// `None` once it is served.
    pub(super) admin_port: Option<TcpListener>,
    listeners: Vec<Listener>,
    admin_stop: Arc<Notify>,
}

impl Ports {
    pub(super) async fn bind(shared: Arc<Shared>) -> anyhow::Result<Self> {
        let client_ports = bind_clients(&shared.settings).await?;
        let admin_port = Some(bind_admin(&shared.settings).await?);
        Ok(Self { shared, client_ports, admin_port, listeners: Vec::new(), admin_stop: Arc::default() })
    }

    /// Starts to serve clients.
    pub(super) fn open_to_clients(&mut self) {
        let shared = &self.shared;
        let listen = |(port, secure)| session::listen(shared.clone(), port, shared.tls.clone().filter(|_| secure));
        self.listeners.extend(self.client_ports.drain(..).map(listen));
    }

    /// Starts to serve the ports that are not served yet.
    pub(super) fn open(&mut self, admin: &Arc<AdminService>, environment: &dyn MemberEnvironment) {
        self.open_to_clients();
        if let Some(port) = self.admin_port.take() {
            environment.serve_admin(port, admin.clone(), &self.shared.settings, self.admin_stop.clone());
        }
    }

    /// Accepts no more clients.
    pub(super) fn close_to_clients(&self) {
        self.listeners.iter().for_each(Listener::stop);
    }

    /// Asks all sessions to close their connections.
    pub(super) fn disconnect_clients(&self) {
        self.shared.clients.list().iter().for_each(|client| client.kill());
    }

    pub(super) fn close_admin(&self) {
        self.admin_stop.notify_one();
    }

    /// Closes all ports and connections, because this start has failed and the next one needs the ports.
    pub(super) async fn release(&self) {
        self.close_to_clients();
        self.disconnect_clients();
        self.close_admin();
        tokio::time::sleep(RELEASE_DELAY).await;
    }
}

/// Binds the client ports. Each has whether its clients use TLS.
async fn bind_clients(settings: &Settings) -> anyhow::Result<Vec<(TcpListener, bool)>> {
    let mut ports = Vec::new();
    let mut last = None;
    let wanted = [(settings.port(), "port", false), (settings.tls_port(), "tls-port", true)];
    for (port, setting, secure) in wanted.into_iter().filter(|(port, ..)| *port != 0) {
        for (host, optional) in settings.bind() {
            let addr = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            match bind(&addr, "the client port", setting).await {
                Ok(listener) => ports.push((listener, secure)),
                Err(error) if optional => last = Some(error),
                Err(error) => return Err(error),
            }
        }
    }
    match (ports.is_empty(), last) {
        (true, Some(error)) => Err(error),
        (true, None) => bail!("'bind' is empty: set at least one address, for example 127.0.0.1"),
        (false, _) => Ok(ports),
    }
}

pub(super) async fn bind_admin(settings: &Settings) -> anyhow::Result<TcpListener> {
    bind(&settings.admin(), "the admin port", "admin").await
}

async fn bind(addr: &str, what: &str, setting: &str) -> anyhow::Result<TcpListener> {
    listen(addr).await.with_context(|| {
        format!(
            "cannot listen on {addr} ({what}): if another program uses this port, choose another one with --{setting}"
        )
    })
}

/// Binds an address. As in Redis, an IPv6 socket accepts IPv6 only, and `bind * -::*` names both.
#[cfg(not(madsim))]
async fn listen(addr: &str) -> std::io::Result<TcpListener> {
    let Ok(v6) = addr.parse::<std::net::SocketAddrV6>() else {
        return TcpListener::bind(addr).await;
    };
    let socket = socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::STREAM, None)?;
    socket.set_only_v6(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&v6.into())?;
    socket.listen(1024)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket.into())
}

/// The simulated network supports only IPv4.
#[cfg(madsim)]
async fn listen(addr: &str) -> std::io::Result<TcpListener> {
    TcpListener::bind(addr).await
}
