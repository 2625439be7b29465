//! Keeps the buffers of all connections within the member's headroom ([`quorate_common::memory`]).
//!
//! While the member has plenty of memory, a connection reads ahead and keeps its buffers, and reserves only for a large
//! request. Otherwise:
//!
//! * It reads only enough to see the size of its next request. It reserves that much, or waits, and meanwhile leaves
//!   the rest in the socket. A tiny request is complete by then, and needs no reservation.
//! * It reserves the memory of the replies to its reads. If it cannot, it drops them, waits, and reads again.
//! * It frees its buffers after each batch.
//!
//! Invariant: a session holds no reservation while it waits for that of a request or a reply. Only reading ahead for
//! a client that takes no replies is different (`socket.rs`), and that wait ends as soon as the client takes some.

use std::pin::Pin;
use std::time::Duration;

use bytes::BytesMut;
use quorate_common::memory::{Headroom, Limit, Need, Reservation, no_room_for_request};
use quorate_common::metrics::waits::Cause;
use quorate_common::resp::Parser;
#[cfg(madsim)]
use quorate_keyspace::base::mutants::{self, Mutant};
use quorate_keyspace::error::CmdError;
use quorate_shard::shard::executor::ANSWER_BYTES;
use tokio::time::{Instant, Sleep, sleep};

use super::Session;
use super::socket::{IDLE_READ_BYTES, KEEP_INPUT_BYTES, READ_BYTES};
use crate::connection::memory::Part;
use crate::connection::state::ReplyMode;

/// With plenty of memory, a connection may receive this much of a request without a reservation.
const UNRESERVED_REQUEST_BYTES: usize = 24 << 10;
/// A connection may hold this much output without a reservation.
pub(super) const UNRESERVED_REPLY_BYTES: usize = 4 << 10;
/// The arguments of a request are copied into the log, and into the data.
const REQUEST_COPIES: usize = 2;
/// A reply is in its buffer, which may have twice its size, or else also in the kernel's.
const REPLY_COPIES: usize = 2;
/// A request keeps its reservation for as long as this much of it arrives in each [`PROGRESS_TIME`].
const PROGRESS_BYTES: usize = 64 << 10;
const PROGRESS_TIME: Duration = Duration::from_secs(1);

/// The reservation of a request, from its first bytes until it has run.
pub(super) struct RequestRoom {
    reservation: Reservation,
    /// The read buffer and the reservation together, when that was made.
    planned_bytes: u64,
    /// Ends when the client counts as stalled.
    stall_timer: Pin<Box<Sleep>>,
    /// The bytes that had arrived when the timer was set.
    arrived_bytes: usize,
}

/// How far the present request is with its memory.
#[derive(Default)]
pub(super) enum RequestMemory {
    /// It needs no reservation so far, or has given it up.
    #[default]
    Unreserved,
    /// It has to wait for this many bytes.
    Awaited(u64),
    Reserved(Box<RequestRoom>),
    /// Its wait has been in vain.
    Refused,
}

impl RequestMemory {
    /// Whether the session must read no further, until the request has its memory or its error.
    #[inline]
    pub(super) fn stops_reading(&self) -> bool {
        matches!(self, Self::Awaited(_) | Self::Refused)
    }

    /// Ends the reservation, if there is one.
    #[inline]
    pub(super) fn release(&mut self) {
        *self = Self::Unreserved;
    }

    /// Returns when the client holds a reservation, but has stopped sending its request.
    pub(super) async fn until_stalled(&mut self) {
        match self {
            Self::Reserved(room) => room.stall_timer.as_mut().await,
            _ => std::future::pending().await,
        }
    }
}

impl RequestRoom {
    fn new(reservation: Reservation, input: &BytesMut) -> Box<Self> {
        let planned_bytes = input.capacity() as u64 + reservation.bytes();
        let stall_timer = Box::pin(sleep(PROGRESS_TIME));
        Box::new(Self { reservation, planned_bytes, stall_timer, arrived_bytes: input.len() })
    }

    fn note_arrived(&mut self, bytes: usize) {
        if bytes >= self.arrived_bytes + PROGRESS_BYTES {
            self.arrived_bytes = bytes;
            self.stall_timer.as_mut().reset(Instant::now() + PROGRESS_TIME);
        }
    }
}

/// Replies were dropped, because they need this much memory. See [`Session::await_reply_room`].
#[derive(Clone, Copy)]
pub(super) struct ReplyShortage(u64);

/// The result of [`Session::reads`].
pub(super) enum ReadOutcome {
    /// This many reads have their replies, at least one.
    Answered(usize),
    /// The member has no memory for the replies, so the reads must run again.
    Dropped(ReplyShortage),
}

impl Session {
    #[inline]
    pub(super) fn headroom(&self) -> &Headroom {
        self.shared.metrics.local.headroom()
    }

    /// Whether the incomplete request in the read buffer needs a reservation before more of it is read.
    #[inline]
    pub(super) fn must_reserve_request(&self, parser: &Parser) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::RequestsNotReserved) {
            return false;
        }

        // Without a header, there is no size. The parser's own limits bound a header, and an inline command.
        let is_announced = !parser.is_idle() && parser.announced() != (0, 0);
        let is_large = self.socket.stream.input.len() >= UNRESERVED_REQUEST_BYTES;
        let is_refused = matches!(self.request_memory, RequestMemory::Refused);
        is_announced && (is_large || is_refused || !self.headroom().has_plenty())
    }

    /// Reserves the memory for all that the incomplete request has announced. If that needs a wait, the session must
    /// read no further, and call [`Session::await_request_room`]. Fails if that wait has been in vain.
    pub(super) fn reserve_request(&mut self, parser: &Parser) -> Result<(), CmdError> {
        let (argument_bytes, buffer_bytes) = parser.announced();
        let input = &self.socket.stream.input;
        let arrived_bytes = input.len();
        let missing_buffer = buffer_bytes.saturating_add(READ_BYTES).saturating_sub(input.capacity());
        let bytes = missing_buffer.saturating_add(REQUEST_COPIES * argument_bytes) as u64;

        if let RequestMemory::Reserved(room) = &mut self.request_memory
            && room.reservation.expect(bytes.max(room.planned_bytes.saturating_sub(input.capacity() as u64))).is_ok()
        {
            room.note_arrived(arrived_bytes);
            return Ok(());
        }

        let has_outgrown_room = match self.request_memory {
            RequestMemory::Refused => {
                self.request_memory.release();
                return Err(no_room_for_request(bytes));
            }
            RequestMemory::Reserved(_) => true,
            RequestMemory::Unreserved | RequestMemory::Awaited(_) => false,
        };
        self.request_memory.release();

        self.request_memory = match self.headroom().try_reserve(Need::Request, bytes) {
            Ok(reservation) => RequestMemory::Reserved(RequestRoom::new(reservation, input)),
            // A request with many arguments shows its size little by little, and must not wait again for each of them.
            Err(_) if has_outgrown_room => {
                let with_growth = (2 * bytes).min(self.headroom().share() as u64 / 2);
                RequestMemory::Awaited(bytes.max(with_growth))
            }
            Err(_) => RequestMemory::Awaited(bytes),
        };
        Ok(())
    }

    /// Waits for the memory of the incomplete request. The session then parses that request again.
    pub(super) async fn await_request_room(&mut self, bytes: u64) {
        self.free_output();
        self.client.charge(Part::Batch, 0);

        // The wait shrinks the buffer, which then has to grow by that much more.
        let input = &self.socket.stream.input;
        let spare_bytes = (input.capacity() - input.len()).min(KEEP_INPUT_BYTES);

        self.request_memory = match self.await_reservation(Need::Request, bytes + spare_bytes as u64).await {
            Ok(reservation) => RequestMemory::Reserved(RequestRoom::new(reservation, &self.socket.stream.input)),
            Err(_) => RequestMemory::Refused,
        };
    }

    /// Leaves the reservation of a stalled request to others. The request reserves again when more of it arrives.
    pub(super) fn give_up_request_room(&mut self) {
        // The next read must not double the buffer before that.
        self.socket.stream.input.reserve(IDLE_READ_BYTES);
        self.request_memory.release();
    }

    /// Reserves the memory of the session's output, and of these further bytes that a read has returned.
    #[inline]
    pub(super) fn reserve_replies(&mut self, returned_bytes: usize) -> Result<(), ReplyShortage> {
        let bytes = self.out.bytes().len() + returned_bytes;
        if bytes <= UNRESERVED_REPLY_BYTES {
            return Ok(());
        }

        // A long reply has reserved while it was built, and a suppressed one is dropped anyway.
        let is_exempt = returned_bytes > ANSWER_BYTES || self.state.reply != ReplyMode::On;
        if is_exempt || self.headroom().has_plenty() {
            return Ok(());
        }

        let bytes = (REPLY_COPIES * bytes) as u64;
        let headroom = self.shared.metrics.local.headroom();
        headroom.try_cover(&mut self.reply_room, Need::Reply, bytes).map_err(|_| ReplyShortage(bytes))
    }

    /// Sends the earlier replies, and waits for the memory of those that were dropped. The caller then reads again.
    pub(super) async fn await_reply_room(&mut self, ReplyShortage(bytes): ReplyShortage) -> Result<(), CmdError> {
        self.state.closing |= self.flush().await.is_err();
        self.free_output();

        // The request has arrived, and a read makes no copies of it.
        self.request_memory.release();
        let reservation = self.await_reservation(Need::Reply, bytes).await.map_err(|limit| {
            let name = limit.name();
            CmdError::new(format!("OOM the replies that other clients have not read fill {name}; try again later"))
        })?;
        self.reply_room = Some(reservation);
        Ok(())
    }

    /// Ends the session's reservations, because a read of several shards may wait for one of its own. What they were
    /// for is allocated, and shows in the sample.
    pub(super) fn release_before_reads(&mut self) {
        self.request_memory.release();
        self.reply_room = None;
    }

    /// Waits in the member's queue, unless the connection is closed meanwhile.
    async fn await_reservation(&mut self, need: Need, bytes: u64) -> Result<Reservation, Limit> {
        debug_assert!(
            !matches!(self.request_memory, RequestMemory::Reserved(_)) && self.reply_room.is_none(),
            "invariant: a session holds no reservation while it waits for one"
        );

        // Thousands may wait, so each keeps only the input that it has.
        self.socket.stream.compact_input(&self.client);

        let _wait = self.shared.metrics.waits.begin(Cause::Memory);
        tokio::select! {
            biased;
            reservation = self.shared.metrics.local.reserve_for_client(need, bytes) => reservation,
            () = self.client.killed() => Err(Limit::Member),
            () = self.client.dismissed() => Err(Limit::Member),
        }
    }
}
