//! Runs a connection: reads what the other side sends, writes what waits, and watches for its end.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use tokio::io::AsyncRead;

use super::connection::{Connection, SILENCE};
use super::frame::{self, FrameReader, Kind, read_failure};
use super::handshake::Refusal;
use super::lanes::Queues;
use super::peer::Peer;
use super::requests::Requests;
use super::shared::Shared;
use crate::runtime::branch::rare;
use crate::stream::Stream;

/// Number of frames to read before the writer gets its turn.
const TURN: usize = 64;
const PARTED: &str = "it is no longer a member";

/// A connection that has become its peer's current one and does not run yet.
pub(super) struct NewConnection {
    pub(super) peer: Arc<Peer>,
    pub(super) connection: Arc<Connection>,
    pub(super) queues: Queues,
}

impl NewConnection {
    /// Runs the connection in the background. Then checks whether it may stay: the directory may have changed since the
    /// handshake, and a peer that this node has dialled was not checked at all.
    pub(super) fn start(self, stream: Stream, shared: &Arc<Shared>) {
        self.connection.encrypted.store(matches!(stream, Stream::Tls(_)), SeqCst);
        shared.home.spawn(self.run(stream, shared.clone()));
        shared.settle();
    }

    async fn run(self, stream: Stream, shared: Arc<Shared>) {
        let Self { peer, connection, queues } = self;
        let running = Running::new(&shared);
        shared.connections_begun.fetch_add(1, SeqCst);
        shared.connected.notify();

        let run = connection.remote.run_id;
        let has_restarted = peer.last_run.lock().replace(run).is_some_and(|before| before != run);
        if has_restarted {
            shared.suspicion.notify();
        }

        let (reader, writer) = tokio::io::split(stream);
        #[cfg(madsim)]
        let reader = super::outages::LossyReader::new(reader, peer.clone());
        let ended = tokio::select! {
            biased;
            () = rare(connection.closed()) => Err(io::Error::other("this member closed it")),
            read = read(&connection, reader, &peer, &shared) => read,
            // The writer ends without an error only after a goodbye.
            written = queues.write_to(writer) => written.and(Err(io::Error::other(PARTED))),
            () = rare(connection.parted(|| shared.is_stopped())) => Err(io::Error::other(PARTED)),
            () = rare(connection.watch()) => Err(io::Error::other(format!("no data received for {SILENCE:?}"))),
        };
        drop(running);
        let bad = matches!(&ended, Err(error) if error.kind() == io::ErrorKind::InvalidData);
        let why = ended.map_or_else(|error| error.to_string(), |()| "it closed the connection".to_owned());
        if bad {
            tracing::warn!(peer = peer.id, %why, "closed the connection of a peer");
        } else if connection.is_open() {
            tracing::info!(peer = peer.id, %why, "lost the connection to a peer");
        }
        connection.fail(&why);
        peer.release(&connection);
        shared.connections_ended.fetch_add(1, SeqCst);
        shared.settle();
    }
}

/// Reads until the connection has to end. The error is the reason.
async fn read<R: AsyncRead + Unpin>(
    connection: &Connection,
    reader: R,
    peer: &Peer,
    shared: &Arc<Shared>,
) -> io::Result<()> {
    let mut frames = FrameReader::new(reader, shared.frame_limit, || connection.record_received());
    let mut requests = Requests::new(peer.id, connection.remote, shared.clone(), connection.lanes.clone());
    loop {
        for _ in 0..TURN {
            let Some(frame) = frames.next().await? else { return Ok(()) };
            match frame.kind {
                Kind::Failure => connection.answered(frame),
                Kind::Reply | Kind::Part => {
                    connection.count_part(&frame, |bytes| shared.answer_fits.get().is_none_or(|fits| fits(bytes)));
                    connection.answered(frame);
                }
                Kind::Goodbye => {
                    // The other side waits for the answers that this node owes it, and then closes.
                    let (code, reason) = read_failure(&frame.body);
                    if let Some(refusal) = Refusal::from_u8(code)
                        && peer.is_news(&reason)
                    {
                        shared.refused(peer.id, refusal, &reason);
                    }
                    connection.fail(&reason);
                }
                Kind::Ping => {
                    connection.lanes.answer(frame::encode(Kind::Reply, frame.group, frame.request, |_| {}));
                }
                _ if connection.is_leaving() => {}
                _ => requests.take(frame).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?,
            }
        }
        tokio::task::yield_now().await;
    }
}

/// Counts a connection while it runs.
struct Running<'a>(&'a Shared);

impl<'a> Running<'a> {
    fn new(shared: &'a Shared) -> Self {
        shared.running.fetch_add(1, Relaxed);
        Self(shared)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Relaxed);
    }
}
