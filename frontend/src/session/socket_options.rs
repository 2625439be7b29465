//! Sets the options of clients' sockets, and bounds the kernel's buffers for them.
//!
//! Those buffers count towards the limit of a control group. A client that reads nothing would fill megabytes of its
//! send buffer, and a request that waits for memory stays in its receive buffer.
//!
//! The receive buffer is set on the listening socket, from which new connections inherit it. Shrinking it afterwards
//! would drop data that the handshake has already allowed, and the client would send that again only seconds later.

use std::time::Duration;

use quorate_common::memory::Reservation;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use crate::context::Shared;

/// Maximum number of bytes that the kernel takes and cannot send yet. It can exceed that by one packet of 64 KB.
const UNSENT_BYTES: usize = 128 << 10;
/// The receive buffer once a limit has ended. A socket cannot return to the size that the kernel chooses.
const RESTORED_RECEIVE_BYTES: u64 = 256 << 10;

/// The options of one listening socket.
#[derive(Default)]
pub(super) struct SocketOptions {
    /// The present limit for the buffers of new connections.
    buffer_limit: Option<u64>,
}

impl SocketOptions {
    /// Prepares a new connection, and the listener for the next one. Returns the reservation of the receive buffer.
    /// A socket that rejects an option still works.
    pub(super) fn apply(&mut self, listener: &TcpListener, stream: &TcpStream, shared: &Shared) -> Reservation {
        let socket = SockRef::from(stream);
        let _ = stream.set_nodelay(true);
        if let Some(idle) = shared.settings.tcp_keepalive() {
            let _ = socket.set_tcp_keepalive(&keepalive_after(idle));
        }

        let receive_bytes = socket.recv_buffer_size().unwrap_or(UNSENT_BYTES);
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES.min(receive_bytes) as u32);

        let headroom = shared.metrics.local.headroom();
        let reservation = headroom.reserve_socket(receive_bytes as u64);
        self.limit_buffers(listener, headroom.socket_buffer_limit(), shared);
        reservation
    }

    fn limit_buffers(&mut self, listener: &TcpListener, limit: Option<u64>, shared: &Shared) {
        if limit == self.buffer_limit {
            return;
        }

        if self.buffer_limit.is_none() && shared.metrics.client_lines.admits() {
            tracing::warn!(
                "the socket buffers of the clients have reached their part of memory-limit. New clients get small buffers, \
                 which slow large values down. Raise memory-limit, or use fewer connections"
            );
        }
        self.buffer_limit = limit;

        // Linux doubles the number, for its own bookkeeping.
        let bytes = limit.unwrap_or(RESTORED_RECEIVE_BYTES);
        let _ = SockRef::from(listener).set_recv_buffer_size(bytes as usize / 2);
    }
}

fn keepalive_after(idle: Duration) -> TcpKeepalive {
    // Linux rejects times outside of this range, and would then keep its defaults.
    let accepted = |time: Duration| time.clamp(Duration::from_secs(1), Duration::from_secs(32_767));
    TcpKeepalive::new().with_time(accepted(idle)).with_interval(accepted(idle / 3)).with_retries(3)
}
