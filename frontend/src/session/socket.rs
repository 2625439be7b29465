//! The socket of a client. Sends replies and notices, and disconnects slow readers.

use std::future::poll_fn;
use std::io::{ErrorKind, Result};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use quorate_common::hub::Take;
use quorate_common::memory::{Need, Reservation};
use quorate_common::offload::{LARGE_BYTES, Placement};
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_raft::Stream;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::KEEP_OUTPUT_BYTES;
use crate::connection::memory::Part;
use crate::connection::registry::Client;
use crate::context::Shared;

/// Approximate size of the notices in one write.
const NOTICE_BYTES: usize = 16 << 10;

/// For how long a connection does not grow while the memory is exhausted. The request may be one that frees memory.
const LONGEST_WAIT_TO_GROW: Duration = Duration::from_secs(1);

/// A client that takes nothing for this long loses the protection of the replies to its writes (`write_replies.rs`).
const DRAIN_PATIENCE: Duration = Duration::from_secs(5);

/// Free space in the read buffer before each read.
pub(super) const READ_BYTES: usize = 16 << 10;
/// The read buffer of an idle connection.
pub(super) const IDLE_READ_BYTES: usize = 512;
/// A read buffer that has held more is freed when it is empty.
pub(super) const KEEP_INPUT_BYTES: usize = 64 << 10;

/// A connection with its read buffer.
pub(super) struct BufferedStream {
    pub(super) inner: Stream,
    /// Where the session runs.
    pub(super) placement: Arc<Placement>,
    /// What the client has sent, and what is not parsed yet.
    pub(super) input: BytesMut,
    /// The largest size of `input` since it was allocated.
    largest_input: usize,
    /// Its largest capacity. Parsed requests reduce the capacity, but free nothing.
    pub(super) input_memory: usize,
    /// The memory of the requests that arrive while the client takes no replies.
    backlog_room: Option<Box<Reservation>>,
}

/// How an attempt to write has ended.
enum Written {
    Bytes(usize),
    /// The client takes nothing, and the read buffer needs this much memory for its further requests.
    NeedsRoom(usize),
}

impl BufferedStream {
    fn poll_read(&mut self, shared: &Shared, client: &Client, room: usize, cx: &mut Context<'_>) -> Poll<Result<bool>> {
        if self.input.len() >= LARGE_BYTES {
            ready!(self.placement.poll_move(shared.long_reads.workers(), cx));
        }
        self.input.reserve(room);
        if self.input.capacity() > self.input_memory {
            self.input_memory = self.input.capacity();
            client.charge(Part::Input, self.input_memory);
        }
        if self.input_memory > KEEP_INPUT_BYTES && client.is_killed() {
            // The rest of a large request must not take more memory.
            return Poll::Ready(Ok(false));
        }
        let read = ready!(pin!(self.inner.read_buf(&mut self.input)).poll(cx))?;
        client.count_input(&shared.metrics, read);
        shared.metrics.socket_reads.inc();
        self.largest_input = self.largest_input.max(self.input.len());
        Poll::Ready(Ok(read > 0))
    }

    /// Writes some bytes. Reads requests as long as the client takes none, up to `client-query-buffer-limit`: many
    /// clients send a whole pipeline before they read a reply.
    async fn write(&mut self, shared: &Shared, client: &Client, bytes: &[u8]) -> Result<usize> {
        loop {
            let mut has_ended = false;
            match poll_fn(|cx| self.poll_write_or_read(shared, client, bytes, &mut has_ended, cx)).await? {
                Written::Bytes(written) => return Ok(written),
                Written::NeedsRoom(room) => {
                    // Boxed, to keep the future of every session small.
                    if let Some(written) = Box::pin(self.write_or_grow(shared, client, bytes, room)).await {
                        return written;
                    }
                }
            }
        }
    }

    /// `has_ended` is set once the client has closed its side. It can still take replies then.
    #[inline]
    fn poll_write_or_read(
        &mut self,
        shared: &Shared,
        client: &Client,
        bytes: &[u8],
        has_ended: &mut bool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Written>> {
        loop {
            if let Poll::Ready(written) = Pin::new(&mut self.inner).poll_write(cx, bytes) {
                shared.metrics.socket_writes.inc();
                return Poll::Ready(written.map(Written::Bytes));
            }

            // Before it logs in, a client counts for `default`, which has no limit of local memory.
            let most = if client.has_login() { shared.settings.client_query_buffer_limit() } else { KEEP_INPUT_BYTES };
            if *has_ended || self.input.len() >= most {
                return Poll::Pending;
            }

            // A full buffer is copied into one of twice its size.
            let is_full = self.input.capacity() - self.input.len() < IDLE_READ_BYTES;
            if is_full && !self.input.is_empty() {
                return Poll::Ready(Ok(Written::NeedsRoom(self.input.len().max(READ_BYTES))));
            }

            *has_ended = !ready!(self.poll_read(shared, client, IDLE_READ_BYTES, cx))?;
            client.update(|view| view.input_bytes = self.input.len() as u64);
        }
    }

    /// Waits until the client takes some bytes, and returns their number. Returns `None` if the member admits `room`
    /// more bytes for the read buffer before that. If it refuses them, the client's requests would never arrive.
    async fn write_or_grow(
        &mut self,
        shared: &Shared,
        client: &Client,
        bytes: &[u8],
        room: usize,
    ) -> Option<Result<usize>> {
        self.backlog_room = None;
        let admission = tokio::select! {
            biased;
            written = self.inner.write(bytes) => return Some(written),
            admission = shared.metrics.local.reserve_for_client(Need::Request, room as u64) => admission,
        };

        let Ok(mut reservation) = admission else {
            // The caller notices that, and decides whether to go on sending.
            client.close_for_memory();
            return Some(self.inner.write(bytes).await);
        };
        self.input.reserve(room);
        reservation.note_allocated();
        self.backlog_room = Some(Box::new(reservation));
        None
    }

    /// Frees the unused part of a small read buffer.
    pub(super) fn compact_input(&mut self, client: &Client) {
        if self.input_memory <= KEEP_INPUT_BYTES {
            self.input = BytesMut::from(&self.input[..]);
            self.input_memory = self.input.capacity();
            client.charge(Part::Input, self.input_memory);
        }
    }

    /// Frees a large read buffer that is empty.
    pub(super) fn shrink_input(&mut self) {
        if self.input.is_empty() && self.largest_input > KEEP_INPUT_BYTES {
            self.free_input();
        }
    }

    /// Frees the read buffer, which must be empty.
    pub(super) fn free_input(&mut self) {
        self.input = BytesMut::new();
        self.largest_input = 0;
        self.input_memory = 0;
        self.backlog_room = None;
    }
}

/// Waits until the member has closed other connections, or this one. Thousands of connections could grow faster than it
/// does that.
async fn await_closings(shared: &Shared, client: &Client) {
    let headroom = shared.metrics.local.headroom();
    let may_continue = || !headroom.is_exhausted() || client.is_killed();
    let _ = timeout(LONGEST_WAIT_TO_GROW, headroom.changed().until(may_continue)).await;
}

/// The state of the replies to a connection's writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteReplies {
    None,
    /// The present batch has begun a write.
    Owed,
    /// The socket has taken all of them, but the client may not have them yet.
    Sent,
}

pub(super) struct Socket {
    pub(super) stream: BufferedStream,
    shared: Arc<Shared>,
    client: Arc<Client>,
    /// The mailbox's arrivals when it was last emptied.
    pub(super) seen: u64,
    write_replies: WriteReplies,
}

impl Socket {
    pub(super) fn new(stream: Stream, shared: Arc<Shared>, client: Arc<Client>) -> Self {
        let input = BytesMut::new();
        Self {
            stream: BufferedStream {
                inner: stream,
                placement: Arc::default(),
                input,
                largest_input: 0,
                input_memory: 0,
                backlog_room: None,
            },
            shared,
            client,
            seen: 0,
            write_replies: WriteReplies::None,
        }
    }

    /// Takes the stream. A dummy takes its place.
    pub(super) fn take_stream(&mut self) -> Stream {
        std::mem::replace(&mut self.stream.inner, Stream::Tls(Box::new(tokio::io::empty())))
    }

    /// Notes that the following output includes replies to writes, until [`Socket::settle_write_replies`].
    #[inline]
    pub(super) fn owe_write_replies(&mut self) {
        self.write_replies = WriteReplies::Owed;
    }

    /// Notes that all replies so far are sent.
    #[inline]
    pub(super) fn settle_write_replies(&mut self) {
        if self.owes_write_replies() {
            self.write_replies = WriteReplies::Sent;
        }
    }

    #[inline]
    pub(super) fn owes_write_replies(&self) -> bool {
        self.write_replies == WriteReplies::Owed
    }

    /// Whether the client has ever begun a write.
    pub(super) fn has_written(&self) -> bool {
        self.write_replies != WriteReplies::None
    }

    /// Continues as a client of another tenant.
    pub(super) fn move_to(&mut self, shared: Arc<Shared>, client: Arc<Client>) {
        client.charge(Part::Input, self.stream.input_memory);
        (self.shared, self.client, self.seen) = (shared, client, 0);
    }

    /// Waits for data and reads it into at least `room` bytes. Returns false if the client has closed the connection.
    pub(super) async fn read(&mut self, room: usize) -> Result<bool> {
        self.stream.backlog_room = None;
        poll_fn(|cx| self.stream.poll_read(&self.shared, &self.client, room, cx)).await
    }

    /// Waits while the member's memory is exhausted, before an idle session takes the memory of a busy one. Returns
    /// false if it was closed meanwhile.
    #[inline]
    pub(super) async fn may_grow(&mut self) -> bool {
        if !self.shared.metrics.local.headroom().is_exhausted() {
            return true;
        }

        // Boxed, to keep the future of every session small.
        Box::pin(await_closings(&self.shared, &self.client)).await;
        !self.client.is_killed()
    }

    /// Sends some notices from the mailbox. Returns false if there was none. Call it only between two replies.
    pub(super) async fn send_notices(&mut self, proto: Proto, take: Take) -> Result<bool> {
        let mailbox = &self.client.mailbox;
        let arrivals = mailbox.arrivals();
        if arrivals == self.seen {
            return Ok(false);
        }
        if mailbox.size().1 >= LARGE_BYTES as u64 {
            self.stream.placement.move_to(self.shared.long_reads.workers()).await;
        }
        let mut out = ReplyBuf::new(proto);
        let (is_empty, rest) = mailbox.take_with_rest(take, NOTICE_BYTES, &mut out);
        let bytes = out.bytes().len();
        if bytes == 0 {
            if is_empty {
                self.seen = arrivals;
            }
            return Ok(false);
        }
        self.client.count_output(&self.shared.metrics, bytes + rest.len());
        self.send(out.bytes(), rest.len(), None).await?;
        if !rest.is_empty() {
            self.send(&rest, 0, None).await?;
        }
        self.client.mailbox.sent();
        Ok(true)
    }

    /// Sends the notices that wait now. Call it only between two replies. Later notices stay queued, so that they
    /// cannot delay the client's requests.
    pub(super) async fn send_waiting_notices(&mut self, proto: Proto) -> Result<()> {
        let (notices, bytes) = self.client.mailbox.size();
        let mut steps = if notices == 0 { 0 } else { bytes as usize / NOTICE_BYTES + 1 };
        while steps > 0 && self.send_notices(proto, Take::All).await? {
            steps -= 1;
        }
        Ok(())
    }

    /// Waits for the result of a command. Meanwhile sends notices if that is allowed.
    ///
    /// Invalidations that have to follow the reply are also sent ahead of it after `election-timeout-ms`. Otherwise a
    /// slow command would let the client use outdated values for longer than `quorate_shard::tasks::cached_values`
    /// promises.
    pub(super) async fn meanwhile<T>(&mut self, notices: Option<(Proto, Take)>, work: impl Future<Output = T>) -> T {
        let Some((proto, take)) = notices else { return work.await };
        let mailbox = self.client.mailbox.clone();
        let mut work = pin!(work);
        let mut seen = self.seen;
        let mut copy_at = None;
        loop {
            let take = tokio::select! {
                biased;
                done = &mut work => return done,
                () = tokio::time::sleep_until(copy_at.unwrap_or_else(Instant::now)), if copy_at.is_some() => Take::Copies,
                () = mailbox.beyond(seen) => take,
            };
            let arrivals = mailbox.arrivals();
            let delay = self.shared.settings.election_timeout().0;
            let mut sending = pin!(self.send_notices(proto, take));
            let sent = tokio::select! {
                biased;
                done = &mut work => {
                    // The reply must not interrupt a notice. A socket error shows when the reply is sent.
                    let _ = sending.await;
                    return done;
                }
                sent = &mut sending => sent,
            };
            match sent {
                Ok(true) => {}
                Ok(false) if take == Take::Copies => copy_at = None,
                Ok(false) => {
                    seen = arrivals;
                    copy_at.get_or_insert_with(|| Instant::now() + delay);
                }
                Err(_) => return work.await,
            }
        }
    }

    /// Sends `bytes` bytes, and frees each piece when it is sent.
    pub(super) async fn send_large(
        &mut self,
        bytes: usize,
        pieces: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<()> {
        let limit = self.shared.settings.client_output_buffer_limits()[0];
        if limit.hard_bytes > 0 && bytes as u64 > limit.hard_bytes {
            return Err(self.over_output_limit(bytes as u64));
        }
        self.client.count_output(&self.shared.metrics, bytes);
        self.client.update(|view| view.output_bytes = bytes as u64);
        let soft_until = Instant::now() + Duration::from_secs(limit.soft_seconds.max(1));
        let soft = (limit.soft_bytes > 0).then_some((limit.soft_bytes, soft_until));
        if bytes >= LARGE_BYTES {
            self.stream.placement.move_to(self.shared.long_reads.workers()).await;
        }
        let mut behind = bytes;
        for piece in pieces {
            behind -= piece.as_ref().len();
            self.send(piece.as_ref(), behind, soft).await?;
        }
        self.client.update(|view| view.output_bytes = 0);
        Ok(())
    }

    /// Returns when the socket has taken all bytes. Like Redis, closes the connection if the client takes nothing for
    /// `timeout`, or leaves more than the soft limit waiting for that limit's time. `behind` is the number of bytes
    /// that follow; `soft` holds the limit and the end of its time.
    pub(super) async fn send(&mut self, bytes: &[u8], behind: usize, soft: Option<(u64, Instant)>) -> Result<()> {
        // Most replies fit into the socket's buffer, and need no timer.
        let sent = self.stream.write(&self.shared, &self.client, bytes).now_or_never().unwrap_or(Ok(0))?;
        if sent == bytes.len()
            && let Some(flushed) = self.stream.inner.flush().now_or_never()
        {
            return flushed;
        }
        Box::pin(self.send_rest(bytes, sent, behind, soft)).await
    }

    /// Sends piece by piece, to observe how much the client takes.
    async fn send_rest(
        &mut self,
        bytes: &[u8],
        mut sent: usize,
        behind: usize,
        soft: Option<(u64, Instant)>,
    ) -> Result<()> {
        let began = Instant::now();
        // Like in Redis, only the limits of buffers close subscribers.
        let (subscribes, authenticate_until) =
            self.client.update(|view| (view.subscriptions != [0; 3], view.authenticate_until));
        let idle_end = || {
            let idle = self.shared.settings.timeout().filter(|_| !subscribes).map(|idle| Instant::now() + idle);
            [idle, authenticate_until].into_iter().flatten().min()
        };
        let mut idle_until = idle_end();
        let large = bytes.len() + behind > KEEP_OUTPUT_BYTES;
        let mut stalled = large.then(|| Stalled::begin(&self.shared));
        let owes_write_replies = self.owes_write_replies();
        let protection_end = || owes_write_replies.then(|| Instant::now() + DRAIN_PATIENCE);
        let mut protected_until = protection_end();
        loop {
            let rest = &bytes[sent..];
            let waiting = (rest.len() + behind) as u64;
            let soft_until = soft.filter(|(bytes, _)| waiting > *bytes).map(|(_, until)| until);
            // The notices in the mailbox count too.
            let check_at = self.client.mailbox.check_soft_limit();
            let stalled_until = stalled.as_ref().map(|stalled| stalled.until);
            let until = [soft_until, idle_until, check_at, stalled_until, protected_until].into_iter().flatten().min();
            let outlasts_kill = protected_until.is_some() && lacks_memory(&self.client);
            let step = async {
                match rest {
                    [] => self.stream.inner.flush().await.map(|()| 0),
                    rest => self.stream.write(&self.shared, &self.client, rest).await,
                }
            };
            let took = tokio::select! {
                biased;
                took = step => took?,
                () = self.client.killed(), if !outlasts_kill => {
                    if protected_until.is_some() && lacks_memory(&self.client) {
                        continue;
                    }
                    return Err(ErrorKind::ConnectionAborted.into());
                }
                () = tokio::time::sleep_until(until.unwrap_or(began)), if until.is_some() => {
                    if until == soft_until {
                        return Err(self.over_output_limit((rest.len() + behind) as u64));
                    }
                    if until == protected_until {
                        protected_until = None;
                        expose_write_replies(&self.client);
                    }
                    if until == stalled_until {
                        if stalled.is_some_and(|stalled| stalled.costs_others(&self.shared)) {
                            if self.shared.metrics.client_lines.admits() {
                                tracing::warn!(client = %self.client.addr, "closed the connection: the client reads no replies, and other clients need their memory");
                            }
                            return Err(ErrorKind::TimedOut.into());
                        }
                        stalled = Some(Stalled::begin(&self.shared));
                    }
                    if until != idle_until {
                        continue;
                    }
                    tracing::debug!(client = %self.client.addr, "closed the connection: the client has read no replies for too long");
                    return Err(ErrorKind::TimedOut.into());
                }
            };
            match (rest.len(), took) {
                (0, _) => return Ok(()),
                (_, 0) => return Err(ErrorKind::WriteZero.into()),
                (_, took) => sent += took,
            }
            idle_until = idle_end();
            protected_until = protection_end();
            stalled = large.then(|| Stalled::begin(&self.shared));
        }
    }

    /// Closes the connection because of `client-output-buffer-limit`, as Redis does.
    pub(super) fn over_output_limit(&self, bytes: u64) -> std::io::Error {
        self.shared.metrics.output_limit_closed.inc();
        if self.shared.metrics.client_lines.admits() {
            tracing::warn!(
                client = self.client.id,
                bytes,
                "closed the connection: unread replies exceed client-output-buffer-limit or the limit of local memory"
            );
        }
        ErrorKind::ConnectionAborted.into()
    }
}

/// Whether a connection is being closed because of its memory, or that of its notices.
fn lacks_memory(client: &Client) -> bool {
    client.is_evicted() || client.mailbox.overflowed().is_some()
}

/// Makes the replies to a client's writes count like other replies, so that the connection may be closed for them.
fn expose_write_replies(client: &Client) {
    let bytes = client.write_reply_bytes();
    if bytes > 0 {
        client.charge_write_replies(0);
        client.charge(Part::Replies, bytes);
    }
}

/// How long a client may leave a large reply unread while other clients get none for lack of memory.
const STALLED: Duration = Duration::from_secs(30);

/// The client has taken nothing since this began.
struct Stalled {
    until: Instant,
    /// The number of replies for which there was no memory.
    refused: u64,
}

impl Stalled {
    fn begin(shared: &Shared) -> Self {
        Self { until: Instant::now() + STALLED, refused: refused_replies(shared) }
    }

    fn costs_others(&self, shared: &Shared) -> bool {
        refused_replies(shared) != self.refused
    }
}

/// Counts only the replies that share their memory with those of this tenant.
fn refused_replies(shared: &Shared) -> u64 {
    shared.router().map_or(0, |router| router.primary().refused_replies())
}
