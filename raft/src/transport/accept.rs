//! Accepts connections on the peer port and decides which of them may stay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};

use super::connection::Connection;
use super::dial::peer_in;
use super::driver::NewConnection;
use super::handshake::{self, Credentials, Dialler, HandshakeError, Hello, Refusal};
use super::runs::WENT_BACK;
use super::shared::{Security, Shared};
use crate::runtime::Instant;
use crate::stream::{self, Binding, Stream};
use crate::throttle::Throttle;
use crate::unauthenticated::Unauthenticated;

/// Maximum number of handshakes at a time. A further one replaces the oldest of the busiest network.
const HANDSHAKES: usize = 128;
/// How long a dialler waits for the verdict while this node dials it, too.
const CROSSING: Duration = Duration::from_millis(250);

pub(super) async fn accept_loop(listener: TcpListener, shared: Arc<Shared>) {
    let handshakes = Arc::new(Unauthenticated::default());
    let mut failures = Throttle::default();
    loop {
        let accepted = tokio::select! {
            biased;
            () = shared.stop.notified() => return,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Usually the process has no file descriptors left: wait until some are closed.
                if failures.is_due(error.kind()) {
                    tracing::warn!(%error, "cannot accept a peer");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let (pending, replaced) = handshakes.enter(address.ip(), HANDSHAKES);
        let shared = shared.clone();
        crate::runtime::spawn(async move {
            let began = Instant::now();
            let greeted = tokio::select! {
                biased;
                greeted = greet(stream, address, &shared) => greeted,
                () = replaced => {
                    shared.log_rejection(address, "too many connections have not authenticated");
                    None
                }
            };
            drop(pending);
            if let Some((dialler, stream)) = greeted {
                welcome(dialler, stream, address, began, &shared).await;
            }
        });
    }
}

async fn greet(stream: TcpStream, address: SocketAddr, shared: &Shared) -> Option<(Dialler, Stream)> {
    stream::prepare(&stream);
    // A probe sends nothing, and deserves no warning.
    #[cfg(not(madsim))]
    if matches!(tokio::time::timeout(CROSSING, stream.peek(&mut [0])).await, Ok(Ok(0))) {
        return None;
    }

    if let Some(admits) = &shared.security.filter
        && !admits(address, stream.local_addr().ok()?)
    {
        shared.log_rejection(address, "it is not of this member's system user: give all members the same 'secret'");
        return None;
    }

    match tokio::time::timeout(handshake::TIMEOUT, authenticate(stream, &shared.security)).await {
        Ok(Ok(authenticated)) => Some(authenticated),
        Ok(Err(error)) => {
            shared.log_rejection(address, &error.to_string());
            None
        }
        Err(_) => {
            shared.log_rejection(address, "the handshake took too long");
            None
        }
    }
}

async fn authenticate(stream: TcpStream, security: &Security) -> Result<(Dialler, Stream), HandshakeError> {
    let (mut stream, binding) = match &security.tls {
        Some(tls) => tls.accept(stream).await?,
        None => (Stream::Plain(stream), Binding::new()),
    };
    let lacks_tls = matches!(stream, Stream::Plain(_)) && security.requires_tls();
    let credentials = Credentials { secret: &security.secret, binding: &binding };
    let dialler = handshake::authenticate(&mut stream, credentials, lacks_tls).await?;
    Ok((dialler, stream))
}

/// Decides about a dialler that has proven that it knows the secret, and answers it.
async fn welcome(dialler: Dialler, mut stream: Stream, address: SocketAddr, began: Instant, shared: &Arc<Shared>) {
    let me = shared.directory.me();
    let hello = &dialler.hello;
    let mut taken = shared.directory.judge(hello);
    // This node's own dial would win: the other one is of use only if this one fails.
    if taken.is_ok()
        && me.member < hello.from
        && let Some(peer) = shared.peer(hello.from)
    {
        let _ = tokio::time::timeout(CROSSING, peer.has_dialled()).await;
        taken = shared.directory.judge(hello);
    }
    if taken.is_ok() && !shared.runs.admits(&hello.remote, began) {
        taken = Err((Refusal::WentBack, format!("member {} {WENT_BACK}: replace it", hello.from)));
    }
    let taken = taken.and_then(|()| accept(shared, hello));
    let refused = taken.as_ref().err().map(|(refusal, reason)| (*refusal, &reason[..]));
    if let Some((refusal, reason)) = refused {
        if refusal == handshake::Refusal::Crossed {
            tracing::debug!(peer = hello.from, "a connection crossed another");
        } else {
            shared.log_rejection(address, reason);
        }
    }
    let answer = dialler.answer(&mut stream, shared.run_id, me.incarnation, refused);
    let answered = tokio::time::timeout(handshake::TIMEOUT, answer).await;
    let Ok(accepted) = taken else { return };
    if !matches!(answered, Ok(Ok(()))) {
        accepted.connection.break_off("it disconnected during the handshake");
    }
    accepted.start(stream, shared);
}

/// Makes the connection of a dialler that may come in the current one of its peer.
fn accept(shared: &Arc<Shared>, hello: &Hello) -> Result<NewConnection, (Refusal, String)> {
    let mut peers = shared.peers.lock();
    let me = shared.directory.me().member;
    if shared.is_stopped() {
        return Err((Refusal::Busy, format!("member {me} is stopping")));
    }
    let peer = peer_in(shared, &mut peers, hello.from);
    let (connection, queues) = Connection::new(hello.remote, false);
    if !peer.is_replaced_by(hello) {
        return Err((Refusal::Crossed, format!("member {me} is connected already")));
    }
    shared.last_accepted.lock().insert(hello.from, hello.remote.name);
    if !peer.adopt(&connection) {
        return Err((Refusal::Busy, format!("member {me} is stopping")));
    }
    Ok(NewConnection { peer, connection, queues })
}
