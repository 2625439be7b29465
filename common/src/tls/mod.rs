//! TLS for clients, admin HTTP and other members.
//!
//! The rest of the server sees only streams and the trait [`Tls`]. `certificates` implements it with what `contexts`
//! makes of the files. `trust` verifies the other side, and `x509` reads the fields of a certificate that rustls does
//! not return. The simulator has no TLS.

#[cfg(not(madsim))]
mod certificates;
#[cfg(not(madsim))]
mod contexts;
#[cfg(not(madsim))]
mod https;
#[cfg(not(madsim))]
mod trust;
#[cfg(not(madsim))]
mod x509;

use std::io;
use std::sync::Arc;

use quorate_raft::{BoxFuture, PeerTls, Stream};
use tokio::net::TcpStream;

#[cfg(not(madsim))]
pub use certificates::{check, open};
#[cfg(not(madsim))]
pub use trust::{Authorities, provider};

/// Where systems keep their certificate authorities.
pub const SYSTEM_AUTHORITIES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// Performs the TLS handshakes of this member's connections, and logs those that fail because of the peer.
pub trait Tls: PeerTls {
    /// Accepts a client on `tls-port`.
    fn accept_client(&self, stream: TcpStream) -> BoxFuture<io::Result<Stream>>;
    /// Accepts a client on `tls-port`, and also returns the user names in the client's certificate, as
    /// `tls-auth-clients-user` selects them.
    fn accept_named_client(&self, stream: TcpStream) -> BoxFuture<io::Result<(Stream, Vec<Vec<u8>>)>> {
        let accepted = self.accept_client(stream);
        Box::pin(async { Ok((accepted.await?, Vec::new())) })
    }
    /// Accepts a connection to the admin port, with or without TLS: the peer chooses, as far as `tls-admin` allows.
    fn accept_admin(&self, stream: TcpStream) -> BoxFuture<io::Result<Stream>>;
    /// Begins a session on a connection to the admin port of the member at `host`.
    fn connect_admin(&self, host: &str, stream: TcpStream) -> BoxFuture<io::Result<Stream>>;
    /// Begins a session on a connection to the target of a MIGRATE, if `tls-cluster` is set.
    fn connect_target(&self, stream: TcpStream) -> BoxFuture<io::Result<Stream>>;
    /// When this member's certificate becomes valid and when it expires, in seconds since 1970. `None` without a
    /// certificate.
    fn validity(&self) -> Option<(u64, u64)> {
        None
    }
}

/// Accepts a connection to the admin port. `tls`: `None` in the simulator.
///
/// # Errors
/// If the TLS handshake fails. `tls` has then logged the reason.
pub async fn accept_admin(tls: Option<&Arc<dyn Tls>>, stream: TcpStream) -> io::Result<Stream> {
    match tls {
        Some(tls) => tls.accept_admin(stream).await,
        None => Ok(Stream::Plain(stream)),
    }
}

/// Prepares a connection to the target of a MIGRATE, as `tls-cluster` says.
///
/// # Errors
/// If the TLS session cannot begin. This is logged.
pub async fn connect_target(tls: Option<&Arc<dyn Tls>>, stream: TcpStream) -> io::Result<Stream> {
    match tls {
        Some(tls) => tls.connect_target(stream).await,
        None => Ok(Stream::Plain(stream)),
    }
}
