//! For the simulator: how Linux' TCP behaves when a machine's link drops all packets for a while.
//!
//! madsim's own cuts refuse a connection at once, and repeat lost data after a millisecond. Linux repeats a SYN after a
//! second and data after about 200 ms, and doubles these pauses. So a connection can stall for much longer than the
//! outage.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use madsim::task::NodeId;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::peer::Peer;

const SYN_TIMEOUT: Duration = Duration::from_secs(1);
const DATA_TIMEOUT: Duration = Duration::from_millis(204);

struct Outage {
    machine: NodeId,
    peer_address: String,
    time: Range<Instant>,
}

thread_local!(static OUTAGES: RefCell<Vec<Outage>> = const { RefCell::new(Vec::new()) });

/// Drops all packets between a simulated machine and the other members, from now on for this time.
pub fn drop_packets(machine: NodeId, peer_address: String, time: Duration) {
    let now = Instant::now();
    OUTAGES.with_borrow_mut(|outages| {
        outages.retain(|outage| outage.time.end > now);
        outages.push(Outage { machine, peer_address, time: now..now + time });
    });
}

/// The time until a retransmission gets through between this machine and a peer. `None`: the packet is not lost.
fn delay(peer_address: &str, first_timeout: Duration) -> Option<Duration> {
    let concerns = |outage: &&Outage| outage.machine == madsim::plugin::node() || outage.peer_address == peer_address;
    let is_lost = |at| OUTAGES.with_borrow(|all| all.iter().filter(concerns).any(|outage| outage.time.contains(&at)));

    let mut delay = Duration::ZERO;
    while is_lost(Instant::now() + delay) {
        delay = 2 * delay + first_timeout;
    }
    (!delay.is_zero()).then_some(delay)
}

/// Waits until a SYN reaches this peer.
pub(super) async fn deliver_syn(peer_address: &str) {
    if let Some(delay) = delay(peer_address, SYN_TIMEOUT) {
        sleep(delay).await;
    }
}

/// Delays the data that arrives during an outage until its retransmission. Later data waits behind it.
pub(super) struct LossyReader<R> {
    reader: R,
    /// A member that joins learns its address only after the connection has begun.
    peer: Arc<Peer>,
    lost: Bytes,
    retransmission: Option<Pin<Box<Sleep>>>,
}

impl<R> LossyReader<R> {
    pub(super) fn new(reader: R, peer: Arc<Peer>) -> Self {
        Self { reader, peer, lost: Bytes::new(), retransmission: None }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for LossyReader<R> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.lost.is_empty() && this.retransmission.is_none() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.reader).poll_read(cx, buf))?;
            let address = this.peer.address.lock().clone().unwrap_or_default();
            let Some(delay) = delay(&address, DATA_TIMEOUT) else { return Poll::Ready(Ok(())) };

            this.lost = Bytes::copy_from_slice(&buf.filled()[before..]);
            this.retransmission = Some(Box::pin(sleep(delay)));
            buf.set_filled(before);
        }

        if let Some(retransmission) = &mut this.retransmission {
            ready!(retransmission.as_mut().poll(cx));
            this.retransmission = None;
        }
        let length = this.lost.len().min(buf.remaining());
        buf.put_slice(&this.lost.split_to(length));
        Poll::Ready(Ok(()))
    }
}
