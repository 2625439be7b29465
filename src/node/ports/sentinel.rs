//! Keeps the Sentinel port open only while this member can name a master.
//!
//! Many clients ask the next Sentinel only if a connection is refused. So a member that reaches no majority closes the
//! port, instead of replying with an error.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_frontend::announce;
use quorate_frontend::session::{self, Listener, Shared};
use quorate_raft::{Backoff, Throttle, spawn};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::binding::listen;

/// How often a member checks whether its Sentinel port should stay open. It does not close on a signal, because a
/// moment between two connections to a peer should not send all subscribers away.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Asks the task to check now whether the port should be open. The task drops the request when it has acted.
type CheckRequest = oneshot::Sender<()>;

/// The task that opens and closes the Sentinel port on one address. It ends when this is dropped.
pub(super) struct SentinelPort {
    task: JoinHandle<()>,
    checks: mpsc::Sender<CheckRequest>,
}

impl SentinelPort {
    pub(super) fn start(sentinel: Arc<Shared>, address: SocketAddr) -> Self {
        let (checks, requests) = mpsc::channel(1);
        Self { task: spawn(follow_masters(sentinel, address, requests)), checks }
    }

    /// Returns once the task has opened or closed the port according to the member's current state.
    pub(super) async fn check_now(&self) {
        let (request, done) = oneshot::channel();
        if self.checks.send(request).await.is_ok() {
            let _ = done.await;
        }
    }

    /// Closes the port permanently.
    pub(super) fn close(&self) {
        self.task.abort();
    }
}

/// Closes a port when it is dropped.
struct OpenPort(Listener);

impl Drop for OpenPort {
    fn drop(&mut self) {
        self.0.stop();
    }
}

async fn follow_masters(sentinel: Arc<Shared>, address: SocketAddr, mut checks: mpsc::Receiver<CheckRequest>) {
    let mut open_port = None;
    let mut logged_failures = Throttle::default();
    let mut backoff = Backoff::brief();
    let mut pending_request = None;

    loop {
        let has_masters = announce::has_masters(&sentinel);
        if has_masters && open_port.is_none() {
            match open(&sentinel, address).await {
                Ok(port) => {
                    open_port = Some(port);
                    backoff.reset();
                }
                Err(error) if logged_failures.is_due(()) => {
                    tracing::warn!(%address, %error, "cannot open the Sentinel port");
                }
                Err(_) => {}
            }
        } else if !has_masters && open_port.is_some() {
            open_port = None;
            tracing::info!(%address, "closing the Sentinel port until this member reaches a majority");
            announce::dismiss_subscribers(&sentinel);
        }
        drop(pending_request.take());

        let is_open = open_port.is_some();
        let next_check = async {
            if is_open {
                sleep(CHECK_EVERY).await;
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
                Some(request) => pending_request = Some(request),
                None => return,
            },
            () = next_check => {}
        }
    }
}

async fn open(sentinel: &Arc<Shared>, address: SocketAddr) -> std::io::Result<OpenPort> {
    let tls = sentinel.member().tls.clone().filter(|_| sentinel.settings.tls_sentinel());
    let socket = listen(&address.to_string(), &sentinel.settings).await?;
    Ok(OpenPort(session::listen(sentinel.clone(), socket, tls)))
}
