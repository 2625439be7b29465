//! The client and admin ports: bound early, and served once the member can answer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_admin::AdminService;
use quorate_common::config::Settings;
use quorate_frontend::announce;
use quorate_frontend::server::sentinel_of;
use quorate_frontend::session::{self, Listener, Shared};
use quorate_raft::{Backoff, Throttle, spawn};
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;

use super::environment::MemberEnvironment;
#[cfg(not(madsim))]
use super::unix_socket::{self, SocketFile};

pub(super) const NO_ADDRESS: &str = "'bind' is empty: set at least one address, for example 127.0.0.1";
/// Time until the operating system releases a closed port.
const RELEASE_DELAY: Duration = Duration::from_millis(100);
/// How often a member checks whether its Sentinel port should stay open. It does not close on a signal, because a
/// moment between two connections to a peer should not send all subscribers away.
const SENTINEL_CHECK: Duration = Duration::from_millis(100);

/// See the module's documentation.
pub(super) struct Ports {
    shared: Arc<Shared>,
    /// What the sessions of the Sentinel port share, if there is one.
    pub(super) sentinel: Option<Arc<Shared>>,
    /// The client ports that are not served yet.
    client_ports: Vec<(TcpListener, Kind)>,
    /// `None` once it is served.
    pub(super) admin_port: Option<TcpListener>,
    /// The listener is `None` once it is served.
    #[cfg(not(madsim))]
    unix: Option<(Option<tokio::net::UnixListener>, SocketFile)>,
    listeners: Vec<Listener>,
    /// One for each address of `bind`.
    sentinel_ports: Vec<SentinelPort>,
    admin_stop: Arc<Notify>,
}

/// The kinds of client ports.
#[derive(Clone, Copy)]
enum Kind {
    Plain,
    Tls,
    Sentinel,
}

impl Ports {
    pub(super) async fn bind(shared: Arc<Shared>) -> anyhow::Result<Self> {
        let mut client_ports = bind_clients(&shared.settings).await?;
        let admin_port = Some(bind_admin(&shared.settings).await?);
        let sentinel = (shared.settings.sentinel_port() != 0).then(|| sentinel_of(shared.tenant()));
        #[cfg(not(madsim))]
        let unix = unix_socket::bind(&shared.settings)?.map(|(listener, file)| (Some(listener), file));

        // Binding these has only shown that they are free.
        let addresses = client_ports
            .extract_if(.., |(_, kind)| matches!(kind, Kind::Sentinel))
            .flat_map(|(port, _)| port.local_addr());
        let sentinel_ports =
            addresses.filter_map(|address| Some(SentinelPort::start(sentinel.clone()?, address))).collect();
        Ok(Self {
            #[cfg(not(madsim))]
            unix,
            sentinel_ports,
            shared,
            sentinel,
            client_ports,
            admin_port,
            listeners: Vec::new(),
            admin_stop: Arc::default(),
        })
    }

    /// Starts to serve clients.
    pub(super) fn open_to_clients(&mut self) {
        #[cfg(not(madsim))]
        if let Some(listener) = self.unix.as_mut().and_then(|(listener, _)| listener.take()) {
            self.listeners.push(session::listen_locally(self.shared.clone(), listener));
        }
        for (port, kind) in self.client_ports.drain(..) {
            let tls = self.shared.member().tls.clone().filter(|_| matches!(kind, Kind::Tls));
            self.listeners.push(session::listen(self.shared.clone(), port, tls));
        }
    }

    /// Opens the Sentinel port now if the member can name a master, and returns when that is done. It waits for no
    /// other member.
    pub(super) async fn open_sentinel(&mut self) {
        for port in &self.sentinel_ports {
            let (asker, done) = oneshot::channel();
            if port.checks.send(asker).await.is_ok() {
                let _ = done.await;
            }
        }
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
        self.sentinel_ports.iter().for_each(|port| port.task.abort());
    }

    pub(super) fn close_admin(&self) {
        self.admin_stop.notify_one();
    }

    /// Closes all ports and connections, because this start has failed and the next one needs the ports.
    pub(super) async fn release(&self) {
        self.close_to_clients();
        let clients = self.sentinel.iter().chain([&self.shared]).flat_map(|shared| shared.clients.list());
        clients.for_each(|client| client.kill());
        self.close_admin();
        tokio::time::sleep(RELEASE_DELAY).await;
    }
}

/// Closes a port when it is dropped.
struct OpenPort(Listener);

impl Drop for OpenPort {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// The task that opens and closes the Sentinel port on one address.
struct SentinelPort {
    task: JoinHandle<()>,
    /// Asks the task to check now whether the port should be open. It drops the enclosed sender when it has acted.
    checks: mpsc::Sender<oneshot::Sender<()>>,
}

impl SentinelPort {
    fn start(sentinel: Arc<Shared>, address: SocketAddr) -> Self {
        let (checks, requests) = mpsc::channel(1);
        Self { task: spawn(serve_sentinel(sentinel, address, requests)), checks }
    }
}

/// Listens only while the member can name a master. Many clients ask the next Sentinel only if a connection is refused.
/// Ends when its [`SentinelPort`] is dropped.
async fn serve_sentinel(sentinel: Arc<Shared>, address: SocketAddr, mut checks: mpsc::Receiver<oneshot::Sender<()>>) {
    let mut open = None;
    let mut failures = Throttle::default();
    let mut backoff = Backoff::brief();
    let mut asker = None;
    loop {
        let has_masters = announce::has_masters(&sentinel);
        if !has_masters {
            if open.take().is_some() {
                tracing::info!(%address, "closing the Sentinel port until this member reaches a majority");
                announce::dismiss_subscribers(&sentinel);
            }
        } else if open.is_none() {
            let tls = sentinel.member().tls.clone().filter(|_| sentinel.settings.tls_sentinel());
            match listen(&address.to_string(), &sentinel.settings).await {
                Ok(port) => {
                    open = Some(OpenPort(session::listen(sentinel.clone(), port, tls)));
                    backoff.reset();
                }
                Err(error) if failures.is_due(()) => tracing::warn!(%address, %error, "cannot open the Sentinel port"),
                Err(_) => {}
            }
        }
        drop(asker.take());

        let is_open = open.is_some();
        let next_check = async {
            if is_open {
                tokio::time::sleep(SENTINEL_CHECK).await;
            } else if has_masters {
                // Binding has failed.
                backoff.pause().await;
            } else {
                announce::until_has_masters(&sentinel).await;
            }
        };
        tokio::select! {
            biased;
            request = checks.recv() => match request {
                Some(request) => asker = Some(request),
                None => return,
            },
            () = next_check => {}
        }
    }
}

pub(super) fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Binds the client ports.
async fn bind_clients(settings: &Settings) -> anyhow::Result<Vec<(TcpListener, Kind)>> {
    let mut ports = Vec::new();
    let mut last = None;
    let wanted = [
        (settings.port(), "port", Kind::Plain),
        (settings.tls_port(), "tls-port", Kind::Tls),
        (
            settings.cluster_client_port().unwrap_or(0),
            "cluster-client-port",
            if settings.port() == 0 { Kind::Tls } else { Kind::Plain },
        ),
        (settings.sentinel_port(), "sentinel-port", Kind::Sentinel),
    ];
    for (port, setting, kind) in wanted.into_iter().filter(|(port, ..)| *port != 0) {
        for (host, optional) in settings.bind() {
            match bind(&address(&host, port), "the client port", setting, settings).await {
                Ok(listener) => ports.push((listener, kind)),
                Err(error) if optional => last = Some(error),
                Err(error) => return Err(error),
            }
        }
    }
    match (ports.is_empty(), last) {
        (true, Some(error)) => Err(error),
        (true, None) => bail!(NO_ADDRESS),
        (false, _) => Ok(ports),
    }
}

/// Binds one port on each address of `bind`.
pub(super) async fn bind_each(settings: &Settings, port: u16) -> anyhow::Result<Vec<TcpListener>> {
    let mut bound = Vec::new();
    for (host, optional) in settings.bind() {
        let address = address(&host, port);
        match listen(&address, settings).await {
            Err(error) if optional && error.kind() != std::io::ErrorKind::AddrInUse => {}
            listener => bound.push(listener.with_context(|| format!("cannot listen on {address}"))?),
        }
    }
    Ok(bound)
}

pub(super) async fn bind_admin(settings: &Settings) -> anyhow::Result<TcpListener> {
    bind(&settings.admin(), "the admin port", "admin", settings).await
}

async fn bind(addr: &str, what: &str, setting: &str, settings: &Settings) -> anyhow::Result<TcpListener> {
    listen(addr, settings).await.with_context(|| {
        format!(
            "cannot listen on {addr} ({what}): if another program uses this port, choose another one with --{setting}"
        )
    })
}

/// Binds an address, with a queue of `tcp-backlog` connections.
#[cfg(not(madsim))]
async fn listen(addr: &str, settings: &Settings) -> std::io::Result<TcpListener> {
    let Ok(v6) = addr.parse::<std::net::SocketAddrV6>() else {
        // Tokio resolves names, but chooses its own backlog. A second `listen` replaces that.
        let listener = TcpListener::bind(addr).await?;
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
async fn listen(addr: &str, _settings: &Settings) -> std::io::Result<TcpListener> {
    TcpListener::bind(addr).await
}
