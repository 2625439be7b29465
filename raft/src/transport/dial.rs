//! Dials the peers that this node has no connection to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::connection::Connection;
use super::driver::NewConnection;
use super::frame::{Kind, encode_failure};
use super::handshake::{self, Credentials, HandshakeError, Hello, Refusal, Remote};
use super::peer::{FIRST_PAUSE, Peer};
use super::runs::WENT_BACK;
use super::shared::Shared;
use crate::runtime::Instant;
use crate::stream::{self, Binding, Stream};
use crate::types::MemberId;

/// The pause after a refusal. The answer would be the same a moment later.
const REFUSED_PAUSE: Duration = Duration::from_millis(500);

/// Returns a peer. A new one is dialled from now on, once its address is known.
pub(super) fn peer_in(shared: &Arc<Shared>, peers: &mut BTreeMap<MemberId, Arc<Peer>>, id: MemberId) -> Arc<Peer> {
    let new = || {
        let peer = Arc::new(Peer::new(id, shared.directory.me().member));
        shared.home.spawn(keep_connected(peer.clone(), shared.clone()));
        peer
    };
    peers.entry(id).or_insert_with(new).clone()
}

/// Dials a peer whenever there is no connection to it, until it is stopped.
async fn keep_connected(peer: Arc<Peer>, shared: Arc<Shared>) {
    let mut tries_suggested = false;
    loop {
        peer.until(|peer| peer.is_stopped() || peer.may_dial()).await;
        if peer.is_stopped() {
            return;
        }
        let left = peer.backoff.lock().until - Instant::now();
        tokio::select! {
            biased;
            () = peer.until(|peer| peer.is_stopped() || !peer.may_dial()) => continue,
            () = tokio::time::sleep(left) => {}
        }
        tries_suggested = !tries_suggested;
        let suggested = peer.suggested.lock().clone().filter(|_| tries_suggested);
        let Some(address) = suggested.or_else(|| peer.address.lock().clone()) else { continue };
        peer.dialling.store(true, SeqCst);
        let attempt = tokio::time::timeout(handshake::TIMEOUT, dial(&peer, &shared, &address));
        let dialled = tokio::select! {
            biased;
            () = peer.until(Peer::dial_is_obsolete) => None,
            dialled = attempt => Some(dialled),
        };
        match dialled {
            None => {}
            Some(Ok(Ok((stream, remote)))) => {
                let (connection, queues) = Connection::new(remote, true);
                if peer.adopt(&connection) {
                    NewConnection { peer: peer.clone(), connection, queues }.start(stream, &shared);
                }
            }
            Some(Ok(Err(error))) => failed(&peer, &shared, &address, error),
            Some(Err(_)) => {
                failed(&peer, &shared, &address, HandshakeError::Protocol("no response in time".into()));
            }
        }
        peer.dialling.store(false, SeqCst);
        peer.changed.notify_waiters();
    }
}

async fn dial(peer: &Peer, shared: &Shared, address: &str) -> Result<(Stream, Remote), HandshakeError> {
    let me = shared.directory.me();
    let to = shared.directory.incarnation_of(peer.id);
    let began = Instant::now();
    // Before anything else: what it accepts from here on crosses this dial.
    let hello = Hello::new(me, shared.run_id, peer.id, to, shared.last_accepted(peer.id));
    #[cfg(madsim)]
    super::outages::deliver_syn(address).await;
    let stream = TcpStream::connect(address).await?;
    stream::prepare(&stream);
    let security = &shared.security;
    let (mut stream, binding) = match &security.tls {
        Some(tls) if tls.is_required() || !peer.dials_plain.swap(false, SeqCst) => {
            let begun = tls.connect(stream).await;
            peer.dials_plain.store(begun.is_err(), SeqCst);
            begun?
        }
        _ => (Stream::Plain(stream), Binding::new()),
    };
    let credentials = Credentials { secret: &security.secret, binding: &binding };
    let remote = handshake::dial(&mut stream, &hello, credentials).await;
    // In TLS 1.3, `connect` succeeds before the peer has verified this member's certificate.
    if matches!(stream, Stream::Tls(_)) && matches!(remote, Err(HandshakeError::Io(_))) {
        peer.dials_plain.store(true, SeqCst);
    }

    let remote = remote?;
    if !shared.runs.admits(&remote, began) {
        // The peer takes the connection for good, so it might never dial and learn the reason.
        let reason = format!("member {} {WENT_BACK}: replace it", peer.id);
        stream.write_all(&encode_failure(Kind::Goodbye, 0, 0, Refusal::WentBack as u8, &reason)).await?;
        stream.flush().await?;
        // Closing with unread bytes would reset the connection, and could discard the goodbye.
        let _ = tokio::time::timeout(REFUSED_PAUSE, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
        return Err(HandshakeError::Protocol(format!("it {WENT_BACK}")));
    }
    Ok((stream, remote))
}

/// Records why there is no connection, logs a new reason, and sets the pause before the next attempt.
fn failed(peer: &Peer, shared: &Shared, address: &str, error: HandshakeError) {
    let pause = match error {
        HandshakeError::Refused(Refusal::Crossed, _) => FIRST_PAUSE,
        HandshakeError::Refused(..) => REFUSED_PAUSE,
        _ => peer.backoff.lock().pauses.next_pause(),
    };
    peer.backoff.lock().until = Instant::now() + pause;
    if matches!(error, HandshakeError::Refused(Refusal::Crossed, _)) || peer.is_connected() {
        return;
    }
    if matches!(error, HandshakeError::Io(_)) {
        shared.suspect(peer);
    }

    let reason = error.to_string();
    if !peer.is_news(&reason) {
        return;
    }
    if let HandshakeError::Refused(refusal, _) = error {
        // The group reports it.
        tracing::debug!(peer = peer.id, %address, reason = %reason, "a peer refuses this member");
        shared.refused(peer.id, refusal, &reason);
    } else {
        tracing::info!(peer = peer.id, %address, reason = %reason, "cannot connect to the peer");
    }
}
