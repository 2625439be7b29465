//! Waits for the next request of a client, and sends notices meanwhile.

use std::pin::Pin;
use std::time::Duration;

use futures_util::FutureExt;
use quorate_common::hub::Take;
use quorate_common::offload::LARGE_BYTES;
use quorate_common::resp::Parser;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep};

use super::Session;
use super::reservations::RequestMemory;
use super::socket::{IDLE_READ_BYTES, READ_BYTES, Socket};

/// A connection frees its buffers after one to two times this long without a request.
pub(super) const IDLE_AFTER: Duration = Duration::from_millis(50);

/// The wait of a session for its client.
pub(super) enum Pause<'a> {
    Idle,
    WithinRequest,
    /// Between two requests, until the second tick of this timer. A busy connection sets it once for many requests.
    Until(Pin<&'a mut Sleep>),
}

impl Pause<'_> {
    async fn tick(&mut self) {
        let Pause::Until(timer) = self else { return std::future::pending().await };
        timer.as_mut().await;
        timer.as_mut().reset(Instant::now() + IDLE_AFTER);
    }
}

impl Session {
    /// Whether the client's last batch has fitted into the buffer of an idle connection.
    #[inline]
    fn sends_little(&self) -> bool {
        self.batch_size.bytes < IDLE_READ_BYTES
    }

    /// The free space for which the next read of the socket may allocate. That happens before any input arrives, so
    /// thousands of clients that have sent one short command must not get a large buffer each.
    #[inline]
    fn read_room(&self, pause: &Pause<'_>) -> usize {
        let expects_much = match pause {
            Pause::Idle => false,
            Pause::Until(_) => !self.sends_little(),
            Pause::WithinRequest => true,
        };
        let is_reserved = matches!(self.request_memory, RequestMemory::Reserved(_));

        if is_reserved || expects_much && self.headroom().has_plenty() { READ_BYTES } else { IDLE_READ_BYTES }
    }

    /// Reads once more after a short read has filled its buffer, because what still waits belongs into the same batch.
    /// If this read finds the end of the connection instead, the next one finds it again.
    #[inline]
    pub(super) fn read_ahead(&mut self, parser: &Parser) -> std::io::Result<()> {
        let is_full = self.socket.stream.input.len() >= IDLE_READ_BYTES && self.sends_little() && parser.is_idle();
        if is_full && !self.request_memory.stops_reading() && self.headroom().has_plenty() {
            self.socket.read(READ_BYTES).now_or_never().transpose()?;
        }
        Ok(())
    }

    /// Waits for requests and sends notices meanwhile. Returns false if the connection has to be closed, and true
    /// without new input if a [`Pause::Until`] has ended.
    pub(super) async fn read(&mut self, mut pause: Pause<'_>) -> std::io::Result<bool> {
        let mut has_ticked = false;
        // A new `timeout` wakes the session, and counts from here. Other pauses are short, or end with each piece of a
        // request.
        let mut idle_since = matches!(pause, Pause::Idle).then(Instant::now);
        loop {
            if self.socket.stream.input.len() > self.unread.after_batch {
                // They came while replies or notices were sent.
                return Ok(true);
            }
            self.socket.stream.shrink_input();
            if self.socket.stream.input.len() < LARGE_BYTES {
                self.socket.stream.placement.release();
            }
            // A client that only listens is not idle.
            let timeout = self.shared.settings.timeout().filter(|_| self.state.subscriptions == [0; 3]);
            let mut idle =
                timeout.map(|timeout| idle_since.map_or(timeout, |since| timeout.saturating_sub(since.elapsed())));
            if self.state.user.is_none()
                && let Some(until) = self.client.update(|view| view.authenticate_until)
            {
                let left = until.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Ok(false);
                }
                idle = Some(idle.map_or(left, |idle| idle.min(left)));
            }
            let seen = self.socket.seen;
            if self.client.must_leave() {
                return Ok(false);
            }
            let room = self.read_room(&pause);
            tokio::select! {
                biased;
                // Read available data without registering for a wake-up. A kill is noticed after this batch.
                read = read_in_time(&mut self.socket, room, idle) => return read,
                () = self.client.mailbox.beyond(seen) => {}
                () = self.request_memory.until_stalled() => {
                    self.give_up_request_room();
                    continue;
                }
                () = pause.tick() => {
                    if std::mem::replace(&mut has_ticked, true) {
                        return Ok(true);
                    }
                    continue;
                }
            }
            if self.client.is_killed() {
                return Ok(false);
            }
            if self.client.mailbox.size().0 > 0 {
                idle_since = idle_since.map(|_| Instant::now());
            }
            self.socket.send_notices(self.state.proto, Take::All).await?;
            if self.client.mailbox.size().0 > 0 {
                // Many subscribers with a backlog must not keep other clients waiting.
                yield_now().await;
            }
        }
    }
}

/// Reads available data. A client that is idle for too long ends like one that has closed.
async fn read_in_time(socket: &mut Socket, room: usize, idle: Option<Duration>) -> std::io::Result<bool> {
    match idle {
        None => socket.read(room).await,
        Some(idle) => tokio::time::timeout(idle, socket.read(room)).await.unwrap_or(Ok(false)),
    }
}
