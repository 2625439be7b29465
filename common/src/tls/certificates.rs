//! The certificates of this member.
//!
//! The files are read again when they change, and when CONFIG SET names others. If they are invalid, the previous
//! certificates stay in use. Open connections keep the certificate with which they began.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quorate_raft::{Binding, BoxFuture, PeerTls, RejectionThrottle, Stream, spawn};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::{ConnectionCommon, Error, InvalidMessage};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Tls;
use super::contexts::{Contexts, Files};
use crate::config::{Id, Settings, TlsMode};

/// Time between two checks whether the files changed. It is also the time for which new content must stay the same.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two warnings that the certificate expires soon.
const WARN_EVERY: Duration = Duration::from_secs(24 * 3600);
/// Maximum duration of a handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// The first byte of a TLS session. Neither HTTP nor the peer protocol begins with it.
const HANDSHAKE_RECORD: u8 = 22;
/// Maximum size of a request that is refused.
const REQUEST_BYTES: u64 = 64 << 10;
/// The response to a request without TLS, in the format of the admin interface.
const HTTPS_REQUIRED: &str = r#"{"code":"https_required","message":"this admin port requires HTTPS","hint":"use https://HOST:PORT, and pass the certificate authority with --cacert FILE"}"#;

/// Loads the certificates in the settings, if there are any, and keeps them up to date.
///
/// # Errors
/// If a file cannot be read or is invalid, or if other members would refuse the certificate; the error names the file.
pub fn open(settings: &Settings) -> anyhow::Result<Arc<dyn Tls>> {
    let files = Files::read(settings);
    let contexts = contexts(settings, &files)?;
    let certificates = Arc::new(Certificates {
        settings: settings.clone(),
        contexts: RwLock::new(contexts),
        tried: Mutex::new(files),
        rejections: Arc::default(),
        client_port: Port::new("tls-port", settings),
        admin_port: Port::new("admin", settings),
        io_threads: Handle::current(),
    });
    for id in [Id::TlsCertFile, Id::TlsKeyFile, Id::TlsCaCertFile, Id::TlsAuthClients, Id::TlsCluster] {
        let certificates = certificates.clone();
        // The first sentence is Redis'.
        let refused = |why: String| format!("Unable to update TLS configuration. {why}");
        settings.on_change(id, move |_| certificates.reload().map_err(refused));
    }
    spawn(certificates.clone().watch());
    Ok(certificates)
}

/// Checks the certificates in the settings.
///
/// # Errors
/// As [`open`].
pub fn check(settings: &Settings) -> anyhow::Result<()> {
    contexts(settings, &Files::read(settings)).map(drop)
}

fn contexts(settings: &Settings, files: &Result<Files, String>) -> anyhow::Result<Arc<Contexts>> {
    let files = files.as_ref().map_err(|why| anyhow::anyhow!("{why}"))?;
    Contexts::new(settings, files).map(Arc::new).map_err(anyhow::Error::msg)
}

struct Certificates {
    settings: Settings,
    contexts: RwLock<Arc<Contexts>>,
    /// The files that were loaded last, or could not be loaded.
    tried: Mutex<Result<Files, String>>,
    rejections: Arc<Mutex<RejectionThrottle>>,
    client_port: Port,
    admin_port: Port,
    /// Runs the handshakes: they need much CPU time, and must not delay consensus.
    io_threads: Handle,
}

/// What the handshakes on one port share.
struct Port {
    name: &'static str,
    /// See [`in_turn`].
    turns: Arc<Semaphore>,
}

impl Port {
    fn new(name: &'static str, settings: &Settings) -> Self {
        Self { name, turns: Arc::new(Semaphore::new((settings.io_threads() / 2).max(1))) }
    }
}

/// Runs each step of a handshake in turn with the others on the same port. A client without credentials can begin any
/// number of handshakes, and a step takes up to a millisecond of CPU time. With turns, handshakes use at most half of
/// the `io-threads`, and other tasks run in between.
///
/// Invariant: a handshake has no turn while it waits for the other side, so a silent connection holds up nobody.
async fn in_turn<T>(turns: Arc<Semaphore>, handshake: impl Future<Output = T>) -> T {
    let mut handshake = pin!(handshake);
    loop {
        let turn = turns.acquire().await;
        if let Poll::Ready(done) = futures_util::poll!(handshake.as_mut()) {
            return done;
        }
        drop(turn);
        // What the handshake waits for wakes this task.
        futures_util::pending!();
    }
}

/// Replaces errors that do not show their cause.
fn explained(error: io::Error) -> io::Error {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
    match (cause, error.kind()) {
        (Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)), _) => {
            io::Error::new(ErrorKind::InvalidData, "the other side does not use TLS")
        }
        (None, ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => io::Error::new(
            ErrorKind::ConnectionAborted,
            "the other side closed the connection during the TLS handshake: perhaps it does not use TLS",
        ),
        _ => error,
    }
}

/// `Settings::check` prevents this error.
fn missing() -> io::Error {
    io::Error::other("this member has no certificate, or no certificate authority")
}

/// Completes a handshake, or fails after [`HANDSHAKE`].
async fn in_time<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match tokio::time::timeout(HANDSHAKE, handshake).await {
        Ok(done) => done.map_err(explained),
        Err(_) => Err(io::Error::new(ErrorKind::TimedOut, "the TLS handshake took too long")),
    }
}

/// Returns whether the other side begins a TLS session. Reads nothing.
async fn begins_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(stream.peek(&mut first).await? == 1 && first[0] == HANDSHAKE_RECORD)
}

fn binding<Side>(session: &ConnectionCommon<Side>) -> io::Result<Binding> {
    session.export_keying_material(vec![0; 32], b"EXPORTER-Channel-Binding", None).map_err(io::Error::other)
}

impl Certificates {
    fn contexts(&self) -> Arc<Contexts> {
        self.contexts.read().clone()
    }

    /// Reads the files again. After an error, the previous certificates stay in use.
    fn reload(&self) -> Result<(), String> {
        self.settings.check().map_err(|error| error.to_string())?;
        let files = Files::read(&self.settings);
        *self.tried.lock() = files.clone();
        let contexts = Contexts::new(&self.settings, &files?)?;
        *self.contexts.write() = Arc::new(contexts);
        Ok(())
    }

    /// Loads changed files, and warns before the certificate expires.
    async fn watch(self: Arc<Self>) {
        let (mut before, mut warned) = (None, None::<Instant>);
        loop {
            if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) && self.warn_of_expiry() {
                warned = Some(Instant::now());
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            let now = Files::read(&self.settings);
            // Load files only if two checks in a row read the same content: a file may be incomplete while it is
            // written, and a key is replaced after its certificate.
            let is_complete = before.as_ref() == Some(&now);
            if is_complete && now != *self.tried.lock() {
                match self.reload() {
                    Ok(()) => {
                        tracing::info!("loaded the changed TLS certificates");
                        warned = None;
                    }
                    Err(why) => tracing::error!(
                        "cannot load the changed TLS certificates, the previous ones stay in use: {why}"
                    ),
                }
            }
            before = Some(now);
        }
    }

    /// Returns whether it has logged a warning.
    fn warn_of_expiry(&self) -> bool {
        let Some(left) = self.contexts().validity.and_then(|validity| validity.left_if_short(UnixTime::now())) else {
            return false;
        };
        let file = self.settings.tls_cert_file().unwrap_or_default();
        if left.is_zero() {
            tracing::error!(%file, "the TLS certificate has expired, so others refuse it: replace the file");
        } else {
            let hours_left = left.as_secs() / 3600;
            tracing::warn!(%file, hours_left, "the TLS certificate expires soon: replace the file");
        }
        true
    }

    /// Completes the handshake of a connection to this port. Logs why it failed, unless the other side has just closed
    /// the connection, as some health checks do.
    fn accept_on<T: Send + 'static>(
        &self,
        port: &Port,
        address: io::Result<SocketAddr>,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> BoxFuture<io::Result<T>> {
        let (port, turns, rejections) = (port.name, port.turns.clone(), self.rejections.clone());
        Box::pin(async move {
            let accepted = in_time(in_turn(turns, handshake)).await;
            if let (Err(error), Ok(address)) = (&accepted, address)
                && error.kind() != ErrorKind::ConnectionAborted
                && rejections.lock().is_due(&address.ip().to_string(), &error.to_string())
            {
                tracing::warn!(%address, port, %error, "refused a connection");
            }
            accepted
        })
    }

    /// Runs a handshake outside the consensus thread. Dropping the future cancels it.
    fn on_io_threads<T: Send + 'static>(
        &self,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> BoxFuture<io::Result<T>> {
        let mut task = JoinSet::new();
        task.spawn_on(in_time(handshake), &self.io_threads);
        Box::pin(async move {
            match task.join_next().await {
                Some(Ok(done)) => done,
                _ => Err(io::Error::other("this member is stopping")),
            }
        })
    }
}

/// Answers a request without TLS.
async fn refuse_http(mut stream: TcpStream) -> io::Result<()> {
    let answer = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close\r\ncontent-length: {}\r\n\r\n\
         {HTTPS_REQUIRED}",
        HTTPS_REQUIRED.len()
    );
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing with unread bytes would discard the response.
    tokio::io::copy(&mut stream.take(REQUEST_BYTES), &mut tokio::io::sink()).await.map(drop)
}

impl Tls for Certificates {
    fn validity(&self) -> Option<(u64, u64)> {
        self.contexts().validity.map(|validity| (validity.begin.as_secs(), validity.end.as_secs()))
    }

    fn accept_client(&self, stream: TcpStream) -> BoxFuture<io::Result<Stream>> {
        let accepted = self.accept_named_client(stream);
        Box::pin(async { Ok(accepted.await?.0) })
    }

    fn accept_named_client(&self, stream: TcpStream) -> BoxFuture<io::Result<(Stream, Vec<Vec<u8>>)>> {
        let (acceptor, field) = (self.contexts().clients.clone(), self.settings.text(Id::TlsAuthClientsUser));
        self.accept_on(&self.client_port, stream.peer_addr(), async move {
            let stream = acceptor.ok_or_else(missing)?.accept(stream).await?;
            // The handshake has verified it.
            let certificate =
                stream.get_ref().1.peer_certificates().and_then(|chain| super::x509::Fields::of(chain.first()?));
            let names = match (certificate, &*field) {
                (Some(certificate), "CN") => certificate.common_name().into_iter().map(<[u8]>::to_vec).collect(),
                (Some(certificate), "URI") => certificate.uris().map(<[u8]>::to_vec).collect(),
                _ => Vec::new(),
            };
            Ok((Stream::Tls(Box::new(stream)), names))
        })
    }

    fn accept_admin(&self, stream: TcpStream) -> BoxFuture<io::Result<Stream>> {
        let (mode, acceptor) = (self.settings.tls_admin(), self.contexts().admin.clone());
        self.accept_on(&self.admin_port, stream.peer_addr(), async move {
            if mode == TlsMode::No {
                return Ok(Stream::Plain(stream));
            }
            if begins_tls(&stream).await? {
                let stream = acceptor.ok_or_else(missing)?.accept(stream).await?;
                return Ok(Stream::Tls(Box::new(stream)));
            }
            if mode == TlsMode::Optional {
                return Ok(Stream::Plain(stream));
            }
            refuse_http(stream).await?;
            Err(io::Error::new(ErrorKind::InvalidData, "the request does not use HTTPS, which 'tls-admin' requires"))
        })
    }

    fn connect_admin(&self, host: &str, stream: TcpStream) -> BoxFuture<io::Result<Stream>> {
        let (name, connector) = (ServerName::try_from(host.to_owned()), self.contexts().https.clone());
        Box::pin(in_time(async move {
            let name = name.map_err(|_| io::Error::new(ErrorKind::InvalidInput, "it is no host name"))?;
            let connector =
                connector.ok_or_else(|| io::Error::other("HTTPS to other members needs 'tls-ca-cert-file'"))?;
            Ok(Stream::Tls(Box::new(connector.connect(name, stream).await?)))
        }))
    }

    fn connect_target(&self, stream: TcpStream) -> BoxFuture<io::Result<Stream>> {
        if !self.settings.tls_cluster() {
            return Box::pin(std::future::ready(Ok(Stream::Plain(stream))));
        }
        let (connector, rejections) = (self.contexts().targets.clone(), self.rejections.clone());
        Box::pin(async move {
            let address = stream.peer_addr()?;
            let name = ServerName::IpAddress(address.ip().into());
            let connected = in_time(async { connector.ok_or_else(missing)?.connect(name, stream).await }).await;
            if let Err(error) = &connected
                && rejections.lock().is_due(&address.ip().to_string(), &error.to_string())
            {
                tracing::warn!(%address, %error, "MIGRATE cannot begin a TLS session with the target");
            }
            Ok(Stream::Tls(Box::new(connected?)))
        })
    }
}

impl PeerTls for Certificates {
    fn is_required(&self) -> bool {
        self.settings.tls_replication() == TlsMode::Yes
    }

    fn connect(&self, stream: TcpStream) -> BoxFuture<io::Result<(Stream, Binding)>> {
        let peers = self.contexts().peers.clone();
        self.on_io_threads(async move {
            let (_, connector) = peers.ok_or_else(missing)?;
            let name = ServerName::IpAddress(stream.peer_addr()?.ip().into());
            let stream = connector.connect(name, stream).await?;
            let binding = binding(stream.get_ref().1)?;
            Ok((Stream::Tls(Box::new(stream)), binding))
        })
    }

    fn accept(&self, stream: TcpStream) -> BoxFuture<io::Result<(Stream, Binding)>> {
        let peers = self.contexts().peers.clone();
        self.on_io_threads(async move {
            if !begins_tls(&stream).await? {
                return Ok((Stream::Plain(stream), Binding::new()));
            }
            let (acceptor, _) = peers.ok_or_else(missing)?;
            let stream = acceptor.accept(stream).await?;
            let binding = binding(stream.get_ref().1)?;
            Ok((Stream::Tls(Box::new(stream)), binding))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn handshakes_take_turns_and_a_silent_one_holds_up_nobody() {
        let turns = Arc::new(Semaphore::new(1));
        let mut silent = pin!(in_turn(turns.clone(), pending::<()>()));
        assert!(futures_util::poll!(silent.as_mut()).is_pending());
        assert_eq!(in_turn(turns.clone(), ready(1)).await, 1);

        let other = turns.acquire().await;
        let mut next = pin!(in_turn(turns.clone(), ready(2)));
        assert!(futures_util::poll!(next.as_mut()).is_pending(), "another one computes");
        drop(other);
        assert_eq!(next.await, 2);
    }
}
