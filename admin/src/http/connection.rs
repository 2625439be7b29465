//! One connection of the admin port, with its limits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use axum::extract::Extension;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use quorate_common::socket_owner::is_own_user;
use quorate_common::tls::{self, Tls};
use quorate_raft::Pending;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use quorate_cluster::api::ApiError;

/// A connection past its maximum duration is closed once it has taken no data of a backup for this time.
const STALLED: Duration = Duration::from_secs(60);

pub(super) async fn serve(
    stream: TcpStream,
    tls: Option<Arc<dyn Tls>>,
    state: Connection,
    router: Router,
    head: Duration,
    lifetime: Duration,
) {
    let _ = stream.set_nodelay(true);
    let Ok(stream) = tls::accept_admin(tls.as_ref(), stream).await else { return };
    let state = Arc::new(state);
    let router = router.layer(Extension(state.clone()));
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        // A client that has closed its sending side (`nc -N`) still gets its response.
        .half_close(true)
        .header_read_timeout(head)
        .max_buf_size(64 << 10)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    // Errors here are caused by the client (invalid bytes, a closed connection, slowness) and affect no other
    // connection.
    tokio::select! {
        biased;
        served = served => {
            if let Err(error) = served {
                tracing::debug!(%error, "an admin connection ended");
            }
        }
        () = outlived(&state, lifetime) => {}
    }
}

/// The part of a connection's state that handlers see.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) address: SocketAddr,
    /// The address to which it has connected, unless the connection was broken at once.
    port: Option<SocketAddr>,
    place: Mutex<Place>,
    /// Number of pieces of a backup that it has taken.
    pub(super) pieces: AtomicU64,
}

/// Which limit a connection counts against.
#[derive(Debug)]
enum Place {
    Other { _pending: Pending },
    Authorized { _permit: OwnedSemaphorePermit },
}

impl Connection {
    pub(super) fn new(address: SocketAddr, port: Option<SocketAddr>, pending: Pending) -> Self {
        let place = Mutex::new(Place::Other { _pending: pending });
        Self { address, port, place, pieces: AtomicU64::new(0) }
    }

    /// Whether root or the member's system user has made it.
    pub(super) fn is_of_own_user(&self) -> bool {
        self.port.is_some_and(|port| is_own_user(self.address, port))
    }

    /// Other connections cannot replace this one from now on.
    pub(super) fn authorize(&self, authorized: &Arc<Semaphore>) -> Result<(), ApiError> {
        let mut place = self.place.lock();
        if matches!(*place, Place::Other { .. }) {
            let busy = || ApiError::new(503, "busy", "too many connections to the admin port", "try again in a moment");
            let permit = authorized.clone().try_acquire_owned().map_err(|_| busy())?;
            *place = Place::Authorized { _permit: permit };
        }
        Ok(())
    }
}

/// Returns when the connection has exceeded its maximum duration. A backup may exceed it while data flows.
async fn outlived(connection: &Connection, lifetime: Duration) {
    tokio::time::sleep(lifetime).await;
    let mut before = 0;
    loop {
        let now = connection.pieces.load(Relaxed);
        if now == before {
            return;
        }
        before = now;
        tokio::time::sleep(STALLED).await;
    }
}
