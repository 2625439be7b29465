//! The requests that the other side of a connection sends.
//!
//! Each runs in a task of its own, so that none delays another. Only the entries of one append stream, the pieces of
//! one snapshot and the beginnings of calls keep their order. A peer that exceeds the agreed limits is disconnected.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Buf;
use tokio::sync::{Semaphore, mpsc};

use super::frame::{Frame, Kind, code};
use super::handler::{Answers, Election, RequestHandler};
use super::handshake::Remote;
use super::lanes::Lanes;
use super::parts;
use super::shared::Shared;
use crate::api::ServiceId;
use crate::codec::rpc::{Append, read_append, read_transfer, read_vote_request};
use crate::codec::snapshot::{self, Begin};
use crate::types::{GroupId, MemberId};

/// Maximum number of append requests that wait in one stream. The sender stays well below it.
const STREAM_DEPTH: usize = 64;
/// Maximum number of append streams, and of snapshots, that one connection may have open. Each group needs a few.
const OPEN_STREAMS: usize = 16_384;
/// Maximum number of calls of one peer to one group that run, or have an answer that has not left yet.
const CALLS: usize = 1024;

/// The requests that a peer has open on one connection.
pub(super) struct Requests {
    from: MemberId,
    remote: Remote,
    shared: Arc<Shared>,
    lanes: Lanes,
    streams: BTreeMap<u64, mpsc::Sender<Append>>,
    snapshots: BTreeMap<u64, mpsc::Sender<Frame>>,
    calls: BTreeMap<GroupId, Arc<Semaphore>>,
    /// Limits the parts of answers that wait to leave.
    room: Arc<Semaphore>,
}

impl Requests {
    pub(super) fn new(from: MemberId, remote: Remote, shared: Arc<Shared>, lanes: Lanes) -> Self {
        let calls = BTreeMap::new();
        let room = Arc::new(Semaphore::new(parts::WAITING));
        Self { from, remote, shared, lanes, streams: BTreeMap::new(), snapshots: BTreeMap::new(), calls, room }
    }

    fn answers(&self, frame: &Frame) -> Answers {
        Answers::new(self.lanes.clone(), self.remote.revision(), frame.group, frame.request)
    }

    /// Starts what a frame asks for. An error ends the connection.
    pub(super) fn take(&mut self, frame: Frame) -> Result<(), String> {
        match frame.kind {
            Kind::AppendEnd => {
                self.streams.remove(&frame.request);
                Ok(())
            }
            Kind::SnapshotCancel => {
                self.snapshots.remove(&frame.request);
                Ok(())
            }
            Kind::SnapshotPiece | Kind::SnapshotEnd => self.continue_snapshot(frame),
            Kind::Call => self.call(frame),
            Kind::Append | Kind::Vote | Kind::PreVote | Kind::Transfer | Kind::SnapshotBegin => {
                let Some(handler) = self.shared.handler(frame.group) else {
                    self.answers(&frame).fail(code::NO_GROUP, "the group is not open on this member");
                    return Ok(());
                };
                self.start(handler, &frame).map_err(|error| error.to_string())
            }
            Kind::Ping | Kind::Reply | Kind::Failure | Kind::Goodbye | Kind::Part | Kind::Fragment => {
                Err(format!("received a frame of kind {:?} instead of a request", frame.kind))
            }
        }
    }

    fn start(&mut self, handler: Arc<dyn RequestHandler>, frame: &Frame) -> Result<(), Box<dyn std::error::Error>> {
        let body = frame.body.clone();
        let answers = self.answers(frame);
        let election = match frame.kind {
            Kind::Append => return Ok(self.append(handler, read_append(body)?, answers, frame.request)?),
            Kind::SnapshotBegin => return Ok(self.snapshot(handler, Begin::read(body)?, answers, frame.request)?),
            Kind::Transfer => Election::Transfer(read_transfer(body)?),
            Kind::PreVote => Election::PreVote(read_vote_request(body)?),
            _ => Election::Vote(read_vote_request(body)?),
        };
        crate::runtime::spawn(handler.elect(election, answers));
        Ok(())
    }

    fn append(
        &mut self,
        handler: Arc<dyn RequestHandler>,
        request: Append,
        answers: Answers,
        stream: u64,
    ) -> Result<(), &'static str> {
        handler.append_arrived(&request, &answers);
        if let Some(stream) = self.streams.get(&stream) {
            return match stream.try_send(request) {
                // A stream that ended with an error has reported it; the requests after that one are void.
                Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
                Err(mpsc::error::TrySendError::Full(_)) => Err("an append stream has too many requests in flight"),
            };
        }
        if self.streams.len() >= OPEN_STREAMS {
            return Err("too many append streams are open");
        }
        handler.stream_opened(&request, self.remote.run_id);
        let (tx, requests) = mpsc::channel(STREAM_DEPTH);
        let _ = tx.try_send(request);
        self.streams.insert(stream, tx);
        crate::runtime::spawn(handler.append(requests, answers));
        Ok(())
    }

    fn snapshot(
        &mut self,
        handler: Arc<dyn RequestHandler>,
        begin: Begin,
        answers: Answers,
        request: u64,
    ) -> Result<(), &'static str> {
        self.snapshots.retain(|_, tx| !tx.is_closed());
        if self.snapshots.len() >= OPEN_STREAMS {
            return Err("too many snapshots are open");
        }
        let (tx, frames) = mpsc::channel(snapshot::WINDOW + 2);
        self.snapshots.insert(request, tx);
        crate::runtime::spawn(handler.snapshot(begin, frames, answers));
        Ok(())
    }

    fn continue_snapshot(&mut self, frame: Frame) -> Result<(), String> {
        let Some(tx) = self.snapshots.get(&frame.request) else { return Ok(()) };
        match tx.try_send(frame) {
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err("a snapshot exceeds the agreed number of pieces in flight".into())
            }
        }
    }

    fn call(&mut self, mut frame: Frame) -> Result<(), String> {
        if frame.body.is_empty() {
            return Err("a call that names no service".into());
        }
        let service = ServiceId { number: frame.body.get_u8(), group: frame.group };
        let Some((home, handler)) = self.shared.service(service) else {
            self.answers(&frame).fail(code::NO_SERVICE, "this member doesn't offer the service");
            return Ok(());
        };
        let calls = self.calls.entry(frame.group).or_insert_with(|| Arc::new(Semaphore::new(CALLS)));
        let Ok(reservation) = calls.clone().try_acquire_owned() else {
            self.answers(&frame).fail(code::BUSY, "too many calls are in progress");
            return Ok(());
        };
        let lanes = self.lanes.clone();
        let room = self.room.clone();

        // Beside apply threads, even a light call could wait for a lock. This thread is then also the one that all
        // groups need.
        let is_light = handler.is_light(&frame.body) && !self.shared.apply_threads.may_hold_locks();
        let home = if is_light { &self.shared.home } else { &home };
        let work = handler.call(self.from, frame.body);
        home.spawn(async move { parts::send(work.await, frame.request, &lanes, &room, reservation).await });
        Ok(())
    }
}
