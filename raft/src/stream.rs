//! Connections with or without TLS. This crate knows no TLS library: the process passes in [`PeerTls`].

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::api::BoxFuture;

/// A stream of bytes in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// A TCP connection, with or without TLS.
pub enum Stream {
    /// Without TLS. This variant costs no dynamic call for each read and write.
    Plain(TcpStream),
    /// With TLS.
    Tls(Box<dyn Duplex>),
}

/// Maximum number of bytes that the kernel takes and cannot send yet. Urgent messages wait behind them.
#[cfg(all(not(madsim), any(target_os = "linux", target_os = "android")))]
const UNSENT_BYTES: u32 = 128 << 10;

/// Sets the options of a connection to a peer. Without them, messages only take longer.
pub(crate) fn prepare(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    #[cfg(all(not(madsim), any(target_os = "linux", target_os = "android")))]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES);
}

/// A value that only the two ends of one TLS session know (RFC 9266); empty without TLS. Members prove that they see
/// the same value, so nobody between them can decrypt and encrypt again, even with a certificate of the same authority.
pub type Binding = Vec<u8>;

/// Encrypts the connections between members. Both sides present certificates.
pub trait PeerTls: Send + Sync {
    /// Returns whether connections without TLS are refused. Otherwise members use TLS if both support it.
    fn is_required(&self) -> bool;
    /// Begins a TLS session on a new connection to a peer.
    fn connect(&self, stream: TcpStream) -> BoxFuture<io::Result<(Stream, Binding)>>;
    /// Accepts a connection of a peer. If the peer does not begin a TLS session, returns the connection unchanged.
    fn accept(&self, stream: TcpStream) -> BoxFuture<io::Result<(Stream, Binding)>>;
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Stream::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Stream::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Stream::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Plain(stream) => stream.is_write_vectored(),
            Stream::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
