//! The client port: accepts connections and starts a session for each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_common::acl::Proof;
use quorate_common::memory::Reservation;
use quorate_common::tls::Tls;
use quorate_raft::{Stream, Throttle, spawn};
use quorate_shard::member::Descriptor;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::connection::registry::Client;
use crate::context::{Port, Shared};
use crate::tenants::{Named, resolve_certificate};

/// Redis' error for a connection over `maxclients`.
const TOO_MANY: &[u8] = b"-ERR max number of clients reached\r\n";
/// The error of protected mode. Clients know the prefix, which is Redis'.
const PROTECTED: &[u8] = b"-DENIED This member runs in protected mode: it has no password and this connection does \
    not come from its own machine. Set 'requirepass', or set 'protected-mode no' if the network is trusted, or connect \
    from the same machine.\r\n";

/// The error while a member does not know its users.
const NO_USERS_YET: &[u8] = b"-LOADING Redis is loading the dataset in memory, including its users\r\n";

/// Maximum time to close a connection.
const CLOSING: Duration = Duration::from_secs(1);

/// A running client port.
pub struct Listener {
    /// The address that it listens on, with the actual port if 0 was requested.
    pub addr: SocketAddr,
    accepting: JoinHandle<()>,
}

impl Listener {
    /// Stops accepting connections. Open ones continue.
    pub fn stop(&self) {
        self.accepting.abort();
    }
}

/// Serves clients on an open port. With `tls`, all of them must use it.
pub fn listen(shared: Arc<Shared>, listener: TcpListener, tls: Option<Arc<dyn Tls>>) -> Listener {
    let addr = listener.local_addr().unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], 0)));
    let accepting = spawn(async move {
        let mut failures = Throttle::default();
        // The simulated network has no options, and no buffers in a kernel.
        #[cfg(not(madsim))]
        let mut options = super::socket_options::SocketOptions::default();

        loop {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    #[cfg(not(madsim))]
                    let receive_buffer = Some(options.apply(&listener, &stream, &shared));
                    #[cfg(madsim)]
                    let receive_buffer = None;

                    let local = stream.local_addr().unwrap_or(addr);
                    let descriptor = Descriptor::of(&stream);
                    let incoming = match tls.clone() {
                        Some(tls) => Incoming::Handshake(stream, tls),
                        None => Incoming::Ready(Stream::Plain(stream)),
                    };
                    accept(&shared, incoming, Origin { peer, local, descriptor }, receive_buffer).await;
                }
                Err(error) => pause_after(&error, &mut failures).await,
            }
        }
    });
    Listener { addr, accepting }
}

/// Serves clients on a Unix socket. They count as clients on loopback, with port 0.
#[cfg(not(madsim))]
pub fn listen_locally(shared: Arc<Shared>, listener: tokio::net::UnixListener) -> Listener {
    let addr = SocketAddr::from(([127, 0, 0, 1], 0));
    let accepting = spawn(async move {
        let mut failures = Throttle::default();
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let socket = Origin { peer: addr, local: addr, descriptor: Descriptor::of(&stream) };
                    // That variant holds any stream, so sessions are compiled only once.
                    accept(&shared, Incoming::Ready(Stream::Tls(Box::new(stream))), socket, None).await;
                }
                Err(error) => pause_after(&error, &mut failures).await,
            }
        }
    });
    Listener { addr, accepting }
}

/// The process is probably out of file descriptors; accepting again at once would spin.
async fn pause_after(error: &std::io::Error, failures: &mut Throttle<std::io::ErrorKind>) {
    if failures.is_due(error.kind()) {
        tracing::warn!(%error, "cannot accept a client connection");
    }
    // Nothing signals that a descriptor has become free.
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// A new connection.
enum Incoming {
    Ready(Stream),
    Handshake(TcpStream, Arc<dyn Tls>),
}

/// The addresses and the descriptor of a connection.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    peer: SocketAddr,
    local: SocketAddr,
    descriptor: Descriptor,
}

impl Origin {
    /// The origin of a session that no port has accepted.
    pub(super) fn of(client: &Client) -> Self {
        Self { peer: client.addr, local: client.local, descriptor: Descriptor::default() }
    }
}

/// Starts the task of a connection, which keeps `receive_buffer` until it ends.
async fn accept(shared: &Arc<Shared>, incoming: Incoming, origin: Origin, receive_buffer: Option<Reservation>) {
    let Ok(mut open) = Open::new(shared, origin) else {
        // Like Redis, sends nothing on a TLS port: there would be no limit on the number of handshakes. A new socket
        // takes the reply at once, and must be closed before the next one takes another descriptor.
        if let Incoming::Ready(mut stream) = incoming {
            refuse(&mut stream, TOO_MANY).await;
        }
        return;
    };
    let client = open.client.clone();
    // A TLS handshake takes time, too. Until it ends, the connection must be able to make room for others.
    if matches!(incoming, Incoming::Handshake(..)) || shared.users.initial().is_none() {
        shared.clients.expect_authentication(&client, shared.settings.authentication_timeout());
    }
    let shared = shared.clone();
    spawn(async move {
        let (mut stream, names) = match incoming {
            Incoming::Ready(stream) => (stream, Vec::new()),
            Incoming::Handshake(stream, tls) => tokio::select! {
                biased;
                () = client.killed() => return,
                accepted = tls.accept_named_client(stream) => match accepted {
                    Ok(accepted) => accepted,
                    Err(_) => return,
                },
            },
        };
        if shared.users.is_unknown() || matches!(shared.port, Port::Tenant) && !shared.is_loaded() {
            refuse(&mut stream, NO_USERS_YET).await;
            return linger(&mut stream).await;
        }
        // Sentinel clients often have the password of the data only, and the Sentinel port shows just addresses.
        let is_open = shared.users.initial().is_some() && shared.accounts().users.initial().is_some();
        if shared.settings.protected_mode() && is_open && !origin.peer.ip().to_canonical().is_loopback() {
            shared.count_rejected();
            refuse(&mut stream, PROTECTED).await;
            return;
        }
        let mut login = None;
        for name in &names {
            match resolve_certificate(&shared, name) {
                Some(Named::User(tenant, user)) => {
                    login = tenant
                        .users
                        .get(user)
                        .and_then(|user| tenant.login(user, Proof::Certificate))
                        .zip(Some(tenant));
                }
                // The client must not continue in another tenant.
                Some(Named::Loading) => {
                    refuse(&mut stream, NO_USERS_YET).await;
                    return linger(&mut stream).await;
                }
                None => {}
            }
            if login.is_some() {
                break;
            }
        }
        if let Some((login, tenant)) = login {
            if !Arc::ptr_eq(&tenant, &shared) {
                let Ok(moved) = Open::new(&tenant, origin) else { return refuse(&mut stream, TOO_MANY).await };
                open = moved;
            }
            open.client.set_login(Some(login));
        }
        super::serve(shared, stream, open).await;
        drop(receive_buffer);
    });
}

async fn refuse(stream: &mut Stream, reason: &[u8]) {
    let _ = stream.write_all(reason).await;
    close(stream).await;
}

/// Closes a connection. On a TLS connection that means to send a last record, for which a client that reads nothing may
/// leave no room.
pub(super) async fn close(stream: &mut (impl AsyncWrite + Unpin)) {
    let _ = tokio::time::timeout(CLOSING, stream.shutdown()).await;
}

/// Reads until the client closes, after [`close`]. Closing with unread requests resets the connection, and the client
/// could lose the last replies.
pub(super) async fn linger(stream: &mut (impl AsyncRead + Unpin)) {
    let mut ignored = vec![0; 4096];
    let _ = tokio::time::timeout(CLOSING, async { while let Ok(1..) = stream.read(&mut ignored).await {} }).await;
}

/// A connection in the registry of a tenant. It is removed when its task ends for any reason.
pub(super) struct Open {
    pub(super) shared: Arc<Shared>,
    pub(super) client: Arc<Client>,
    pub(super) origin: Origin,
}

/// What a tenant lacks for another connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lack {
    /// It has its maximum number.
    Connections,
    Descriptors,
}

impl Open {
    pub(super) fn new(shared: &Arc<Shared>, origin: Origin) -> Result<Self, Lack> {
        shared.clients.accepted.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        shared.metrics.connections.inc();
        if !shared.may_keep(origin.descriptor) {
            // The next client gets its descriptor.
            shared.clients.close_unauthenticated();
            return Err(Lack::Descriptors);
        }
        if shared.clients.count() as u64 >= shared.max_connections() && !shared.clients.close_unauthenticated() {
            shared.count_rejected();
            return Err(Lack::Connections);
        }

        shared.metrics.clients.inc();
        Ok(Self { shared: shared.clone(), client: shared.clients.open(origin.peer, origin.local), origin })
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.shared.metrics.clients.dec();
        self.shared.clients.close(&self.client);
        self.client.release_memory();
        self.shared.report_local_limit(u64::from(self.client.has_overdrawn()));
        if self.client.mailbox.in_use() {
            while !self.shared.hub.leave(self.client.id) {}
            while !self.shared.hub.untrack(self.client.id) {}
        }
        // Another client may have redirected its invalidations to this one.
        self.client.kill();
    }
}
