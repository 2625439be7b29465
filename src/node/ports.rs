//! The member's client and admin ports.
//!
//! A member *binds* them first, so that a port in use fails the start before it has changed anything. It *opens* each
//! port once it can answer there; until then, connections wait in the kernel's queue. The Sentinel port has its own
//! rule (`sentinel.rs`), and tenants open their own ports (`tenants/open_tenant.rs`).

mod binding;
mod sentinel;

use std::sync::Arc;
use std::time::Duration;

use quorate_admin::AdminService;
use quorate_frontend::server::sentinel_of;
use quorate_frontend::session::{self, Listener, Shared};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use self::binding::{ClientPort, PortKind, bind_client_ports};
#[cfg(not(madsim))]
pub(super) use self::binding::{NO_ADDRESS, address};
pub(super) use self::binding::{bind_admin, bind_tenant_port};
use self::sentinel::SentinelPort;
use super::environment::MemberEnvironment;
#[cfg(not(madsim))]
use super::unix_socket::UnixSocket;

/// Time until the operating system releases a closed port.
const RELEASE_DELAY: Duration = Duration::from_millis(100);

/// The ports of a member, each bound or open.
pub(super) struct Ports {
    /// The sessions of the tenant `default`, with which every connection to a client port begins.
    default: Arc<Shared>,
    /// The sessions of the Sentinel port, if there is one.
    pub(super) sentinel: Option<Arc<Shared>>,

    /// The client ports that are not open yet.
    bound_client_ports: Vec<ClientPort>,
    /// `None` once it is open.
    pub(super) admin_port: Option<TcpListener>,
    #[cfg(not(madsim))]
    unix_socket: Option<UnixSocket>,

    /// The client ports that are open.
    listeners: Vec<Listener>,
    /// One for each address of `bind`.
    sentinel_ports: Vec<SentinelPort>,
    /// Ends the server of the admin port.
    admin_stop: Arc<Notify>,
}

impl Ports {
    pub(super) async fn bind(default: Arc<Shared>) -> anyhow::Result<Self> {
        let mut bound_client_ports = bind_client_ports(&default.settings).await?;
        let admin_port = Some(bind_admin(&default.settings).await?);
        let sentinel = (default.settings.sentinel_port() != 0).then(|| sentinel_of(default.tenant()));
        #[cfg(not(madsim))]
        let unix_socket = UnixSocket::bind(&default.settings)?;

        // Binding the Sentinel ports has only shown that they are free. Each is closed before its task starts.
        let sentinel_ports = bound_client_ports
            .extract_if(.., |port| port.kind == PortKind::Sentinel)
            .filter_map(|port| port.socket.local_addr().ok())
            .filter_map(|address| Some(SentinelPort::start(sentinel.clone()?, address)))
            .collect();

        Ok(Self {
            default,
            sentinel,
            bound_client_ports,
            admin_port,
            #[cfg(not(madsim))]
            unix_socket,
            listeners: Vec::new(),
            sentinel_ports,
            admin_stop: Arc::default(),
        })
    }

    /// Opens the client ports, unless they are open.
    pub(super) fn open_to_clients(&mut self) {
        #[cfg(not(madsim))]
        if let Some(listener) = self.unix_socket.as_mut().and_then(UnixSocket::take_listener) {
            self.listeners.push(session::listen_locally(self.default.clone(), listener));
        }

        for ClientPort { socket, kind } in self.bound_client_ports.drain(..) {
            let tls = self.default.member().tls.clone().filter(|_| kind == PortKind::Tls);
            self.listeners.push(session::listen(self.default.clone(), socket, tls));
        }
    }

    /// Opens the Sentinel port now if the member can name a master, and returns when that is done. It waits for no
    /// other member.
    pub(super) async fn open_sentinel(&mut self) {
        for port in &self.sentinel_ports {
            port.check_now().await;
        }
    }

    /// Opens the client ports and the admin port, unless they are open.
    pub(super) fn open(&mut self, admin: &Arc<AdminService>, environment: &dyn MemberEnvironment) {
        self.open_to_clients();
        if let Some(port) = self.admin_port.take() {
            environment.serve_admin(port, admin.clone(), &self.default.settings, self.admin_stop.clone());
        }
    }

    /// Accepts no more clients.
    pub(super) fn close_to_clients(&self) {
        self.listeners.iter().for_each(Listener::stop);
        self.sentinel_ports.iter().for_each(SentinelPort::close);
    }

    pub(super) fn close_admin(&self) {
        self.admin_stop.notify_one();
    }

    /// Closes all ports and connections, because this start has failed and the next one needs the ports.
    pub(super) async fn release(&self) {
        self.close_to_clients();
        for sessions in self.sentinel.iter().chain([&self.default]) {
            sessions.clients.list().iter().for_each(|client| client.kill());
        }
        self.close_admin();

        tokio::time::sleep(RELEASE_DELAY).await;
    }
}
