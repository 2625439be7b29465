//! The queues of frames that leave on one connection, and their priorities.
//!
//! First come small frames for which a timeout or a window waits: heartbeats, votes, and the answers to them, to
//! entries and to pieces of snapshots. Then entries and the answers to calls take turns, so that neither starves the
//! other. Calls, snapshots and large answers come last. Each queue keeps the order of each group.
//!
//! Entries and calls can be long: their frames leave in fragments, and the other queues get their turns in between. So
//! does bulk data while a long entry leaves, and so do the short frames of other groups in the same queue.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use bytes::{Bytes, BytesMut};
use openraft_rt::MpscReceiver;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;

use super::frame::{self, FRAGMENT_BYTES, FRAGMENTED_QUEUES, FrameInPieces, Kind, WHOLE_BODY_BYTES};
use super::write_batch::WriteBatch;
use crate::api::Pieces;
use crate::runtime::mpsc;

/// A write ends with the frame that brings it to this size.
const WRITE_BYTES: usize = FRAGMENT_BYTES;

/// The queue of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Urgent,
    Log,
    Bulk,
}

/// A frame in a queue.
pub(super) struct Outgoing {
    /// An empty frame ends the connection: nothing after it is sent.
    pub(super) frame: Bytes,
    /// The pieces with which the frame continues. None is empty.
    pub(super) rest: VecDeque<Bytes>,
    /// Set by the writer when it sends the frame, or by the caller when it gives up, whichever comes first.
    pub(super) taken: Option<Arc<AtomicBool>>,
    /// Released when the frame is written.
    pub(super) reservation: Option<OwnedSemaphorePermit>,
}

impl Outgoing {
    pub(super) fn plain(frame: Bytes) -> Self {
        Self::in_pieces(FrameInPieces { start: frame, rest: Pieces::new() })
    }

    pub(super) fn in_pieces(frame: FrameInPieces) -> Self {
        Self { frame: frame.start, rest: frame.rest.into(), taken: None, reservation: None }
    }

    pub(super) fn size(&self) -> usize {
        self.frame.len() + self.rest.iter().map(Bytes::len).sum::<usize>()
    }

    fn is_long(&self) -> bool {
        self.size() > FRAGMENT_BYTES
    }

    /// Moves the body of the next fragment to `out`. Afterwards `frame` is empty only if nothing is left.
    fn take_fragment(&mut self, out: &mut BytesMut) {
        let mut missing = self.size().min(WHOLE_BODY_BYTES);
        out.reserve(missing);

        while missing > 0 {
            let piece = self.frame.split_to(self.frame.len().min(missing));
            out.extend_from_slice(&piece);
            missing -= piece.len();
            if self.frame.is_empty() {
                self.frame = self.rest.pop_front().unwrap_or_default();
            }
        }
    }

    /// Takes the frame for sending. Returns false if its caller has given up, and knows that the request was not sent.
    fn claim(&self) -> bool {
        !self.taken.as_ref().is_some_and(|taken| taken.swap(true, SeqCst))
    }
}

/// The sending end of the queues. A frame without a lane answers a call.
#[derive(Clone)]
pub(crate) struct Lanes(mpsc::Sender<(Option<Lane>, Outgoing)>);

/// The receiving end of a queue.
#[derive(Default)]
struct Queue {
    /// The first frame, or what is left of it.
    first: Option<Outgoing>,
    /// The group of the first frame, once fragments of it have left.
    begun: Option<u64>,
    /// The frames that leave before the next fragment.
    ahead: VecDeque<Outgoing>,
    /// The frames after `first`.
    behind: VecDeque<Outgoing>,
    /// The number of this queue in fragments. `None`: all frames leave whole.
    number: Option<u64>,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.first.is_none() && self.ahead.is_empty() && self.behind.is_empty()
    }

    /// Returns the next frame, or the next fragment of a long one.
    fn try_next(&mut self) -> Option<Outgoing> {
        while let Some(one) = self.ahead.pop_front() {
            if one.claim() {
                return Some(one);
            }
        }
        let mut one = self.first.take().or_else(|| self.behind.pop_front())?;
        while self.begun.is_none() && !one.claim() {
            one = self.behind.pop_front()?;
        }
        let Some(number) = self.number.filter(|_| self.begun.is_some() || one.is_long()) else {
            return Some(one);
        };
        let group = self.begun.take().or_else(|| frame::group_of(&one.frame)).unwrap_or(0);
        let fragment = frame::encode(Kind::Fragment, number, 0, |out| one.take_fragment(out));
        if one.frame.is_empty() {
            return Some(Outgoing { frame: fragment, ..one });
        }
        (self.first, self.begun) = (Some(one), Some(group));
        self.let_others_pass(group);
        Some(Outgoing::plain(fragment))
    }

    /// Moves the short frames of other groups ahead of the long frame of `group`. Frames for the whole node (group 0)
    /// keep their place.
    fn let_others_pass(&mut self, group: u64) {
        let mut blocked = BTreeSet::from([0, group]);
        let mut has_ended = false;
        for one in std::mem::take(&mut self.behind) {
            let group = frame::group_of(&one.frame).unwrap_or(0);
            has_ended |= one.frame.is_empty();
            if has_ended || one.is_long() || blocked.contains(&group) {
                blocked.insert(group);
                self.behind.push_back(one);
            } else {
                self.ahead.push_back(one);
            }
        }
    }
}

/// The receiving ends of the queues.
pub(crate) struct Queues {
    arriving: mpsc::Receiver<(Option<Lane>, Outgoing)>,
    urgent: Queue,
    log: Queue,
    answers: Queue,
    bulk: Queue,
    /// Whether the log has the next turn.
    log_first: bool,
}

impl Lanes {
    pub(crate) fn new() -> (Lanes, Queues) {
        let (lanes, arriving) = mpsc::unbounded();
        let [urgent, log, answers, bulk] = Default::default();
        (Lanes(lanes), Queues { arriving, urgent, log, answers, bulk, log_first: true })
    }

    /// Queues a request. Returns false if the connection has ended.
    pub(super) fn push(&self, lane: Lane, outgoing: Outgoing) -> bool {
        self.0.push((Some(lane), outgoing))
    }

    /// Queues an answer of consensus. Returns false if the connection has ended.
    pub(crate) fn answer(&self, frame: Bytes) -> bool {
        self.push(Lane::Urgent, Outgoing::plain(frame))
    }

    /// Queues the answer to a call. The call's reservation is released when the answer has left.
    pub(super) fn answer_call(&self, frame: Bytes, reservation: OwnedSemaphorePermit) {
        self.0.push((None, Outgoing { reservation: Some(reservation), ..Outgoing::plain(frame) }));
    }

    /// Ends the connection after the frames that are queued now.
    pub(super) fn end(&self) {
        self.push(Lane::Bulk, Outgoing::plain(Bytes::new()));
    }
}

impl Queues {
    /// Lets long frames leave in fragments from now on. The other side must support that.
    pub(super) fn allow_fragments(&mut self) {
        let queues: [&mut Queue; FRAGMENTED_QUEUES] = [&mut self.log, &mut self.bulk];
        for (number, queue) in (0..).zip(queues) {
            queue.number = Some(number);
        }
    }

    fn enqueue(&mut self, lane: Option<Lane>, outgoing: Outgoing) {
        let queue = match lane {
            Some(Lane::Urgent) => &mut self.urgent,
            Some(Lane::Log) => &mut self.log,
            Some(Lane::Bulk) => &mut self.bulk,
            None => &mut self.answers,
        };
        if queue.behind.is_empty() {
            queue.behind.shrink_to(mpsc::KEPT_MESSAGES);
        }
        queue.behind.push_back(outgoing);
    }

    pub(super) fn try_next(&mut self) -> Option<Outgoing> {
        while let Ok((lane, outgoing)) = self.arriving.try_recv() {
            self.enqueue(lane, outgoing);
        }
        if [&self.urgent, &self.log, &self.answers, &self.bulk].into_iter().all(Queue::is_empty) {
            return None;
        }
        if let Some(one) = self.urgent.try_next() {
            return Some(one);
        }
        let log_first = self.log_first;
        let log_is_long = self.log.begun.is_some();
        self.log_first = !log_first;
        let Self { log, answers, bulk, .. } = self;
        let order = match (log_first, log_is_long) {
            (true, _) => [log, answers, bulk],
            (false, false) => [answers, log, bulk],
            (false, true) => [answers, bulk, log],
        };
        order.into_iter().find_map(Queue::try_next)
    }

    async fn next(&mut self) -> Option<Outgoing> {
        loop {
            if let Some(one) = self.try_next() {
                return Some(one);
            }
            let (lane, outgoing) = self.arriving.recv().await?;
            self.enqueue(lane, outgoing);
        }
    }

    /// Writes frames until the connection ends.
    pub(super) async fn write_to<W: AsyncWrite + Unpin>(mut self, mut writer: W) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        let mut held = Vec::new();
        while let Some(first) = self.next().await {
            let mut next = Some(first);
            let mut has_large_frame = false;
            let mut is_last = false;
            while let Some(one) = next.take() {
                if one.frame.is_empty() {
                    is_last = true;
                    break;
                }

                has_large_frame = one.size() >= WRITE_BYTES;
                held.extend(one.reservation);
                batch.add(one.frame);
                one.rest.into_iter().for_each(|piece| batch.add(piece));
                if batch.bytes() < WRITE_BYTES {
                    next = self.try_next();
                }
            }

            batch.write_to(&mut writer).await?;
            writer.flush().await?;
            held.clear();

            if has_large_frame {
                // Other connections and groups share this thread.
                tokio::task::yield_now().await;
            }
            if is_last {
                let _ = writer.shutdown().await;
                return Ok(());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::sync::Semaphore;

    use super::super::frame::FrameReader;
    use super::*;

    fn put(lanes: &Lanes, lane: Lane, text: &'static str) {
        assert!(lanes.push(lane, Outgoing::plain(Bytes::from_static(text.as_bytes()))));
    }

    async fn written(queues: Queues) -> String {
        let (writer, mut reader) = tokio::io::duplex(1 << 20);
        queues.write_to(writer).await.unwrap();
        let mut out = String::new();
        reader.read_to_string(&mut out).await.unwrap();
        out
    }

    #[tokio::test]
    async fn answers_overtake_bulk_data_and_alternate_with_the_log() {
        let (lanes, queues) = Lanes::new();
        let semaphore = Arc::new(Semaphore::new(2));
        put(&lanes, Lane::Bulk, "b1 ");
        put(&lanes, Lane::Log, "l1 ");
        put(&lanes, Lane::Log, "l2 ");
        for answer in ["a1 ", "a2 "] {
            let reservation = semaphore.clone().try_acquire_owned().unwrap();
            lanes.answer_call(Bytes::from_static(answer.as_bytes()), reservation);
        }
        put(&lanes, Lane::Bulk, "b2 ");
        lanes.answer(Bytes::from_static(b"u1 "));
        put(&lanes, Lane::Urgent, "u2 ");
        assert_eq!(semaphore.available_permits(), 0, "a call counts until its answer has left");
        lanes.end();
        put(&lanes, Lane::Bulk, "never");
        assert_eq!(written(queues).await, "u1 u2 l1 a1 l2 a2 b1 b2 ");
        assert_eq!(semaphore.available_permits(), 2);
        assert!(!lanes.answer(Bytes::from_static(b"too late")), "the connection has ended");
    }

    fn long_frame(kind: Kind) -> Bytes {
        frame::encode(kind, 1, 2, |out| out.resize(3 * FRAGMENT_BYTES, 7))
    }

    #[tokio::test]
    async fn other_frames_pass_long_ones() {
        let (lanes, mut queues) = Lanes::new();
        queues.allow_fragments();
        let semaphore = Arc::new(Semaphore::new(2));
        for (lane, kind) in [(Lane::Bulk, Kind::Call), (Lane::Log, Kind::Append)] {
            let (taken, reservation) = (Arc::default(), semaphore.clone().try_acquire_owned().unwrap());
            lanes.push(
                lane,
                Outgoing { taken: Some(taken), reservation: Some(reservation), ..Outgoing::plain(long_frame(kind)) },
            );
        }
        let (mut kinds, mut sent) = (Vec::new(), Vec::new());
        while let Some(one) = queues.try_next() {
            assert!(one.frame.len() <= FRAGMENT_BYTES, "{} bytes at a time", one.frame.len());
            kinds.push(one.frame[4]);
            sent.push(one.frame);
            if kinds.ends_with(&[Kind::Fragment as u8]) {
                lanes.answer(frame::encode(Kind::Ping, 0, 0, |_| {}));
            }
            drop(one.reservation);
            // Both have four fragments and take turns, and a ping follows each fragment.
            let gone = kinds.len().div_ceil(2).saturating_sub(6);
            assert_eq!(semaphore.available_permits(), gone, "a frame counts until all of it has left");
        }
        assert_eq!(kinds, [Kind::Fragment as u8, Kind::Ping as u8].repeat(8));
        let sent = sent.concat();
        let mut reader = FrameReader::new(&sent[..], 1 << 20, || {});
        let mut long = Vec::new();
        while let Some(frame) = reader.next().await.unwrap() {
            if frame.kind != Kind::Ping {
                assert!(frame.body.len() == 3 * FRAGMENT_BYTES - 21 && frame.body.iter().all(|byte| *byte == 7));
                long.push(frame.kind);
            }
        }
        assert_eq!(long, [Kind::Append, Kind::Call]);
    }

    #[tokio::test]
    async fn a_frame_in_pieces_arrives_whole_and_only_other_groups_pass_it() {
        for (has_fragments, expected) in [(true, [3, 1, 2]), (false, [1, 2, 3])] {
            let (lanes, mut queues) = Lanes::new();
            if has_fragments {
                queues.allow_fragments();
            }
            let pieces = vec![Bytes::from(vec![7; 2 * FRAGMENT_BYTES]), Bytes::from_static(b"end")];
            lanes.push(Lane::Log, Outgoing::in_pieces(frame::encode_pieces(Kind::Append, 8, 1, |_| pieces.clone())));
            for (group, request) in [(8, 2), (9, 3)] {
                lanes.push(Lane::Log, Outgoing::plain(frame::encode(Kind::Append, group, request, |_| {})));
            }
            drop(lanes);
            let mut sent = Vec::new();
            queues.write_to(&mut sent).await.unwrap();
            let (mut reader, mut requests) = (FrameReader::new(&sent[..], 1 << 20, || {}), Vec::new());
            while let Some(frame) = reader.next().await.unwrap() {
                assert!(frame.request != 1 || frame.body == pieces.concat());
                requests.push(frame.request);
            }
            assert_eq!(requests, expected);
        }
    }

    #[tokio::test]
    async fn short_pieces_share_a_frame_or_a_fragment() {
        for (pieces, frames) in [(3, 1), (100, 4)] {
            let (lanes, mut queues) = Lanes::new();
            queues.allow_fragments();
            let pieces = Vec::from_iter((0..pieces).map(|byte| Bytes::from(vec![byte; 10_000])));
            lanes.push(Lane::Log, Outgoing::in_pieces(frame::encode_pieces(Kind::Append, 8, 1, |_| pieces.clone())));

            let leaving = Vec::from_iter(std::iter::from_fn(|| queues.try_next()));
            assert_eq!(leaving.len(), frames);
            let sent =
                Vec::from_iter(leaving.into_iter().flat_map(|one| std::iter::once(one.frame).chain(one.rest))).concat();
            let frame = FrameReader::new(&sent[..], 1 << 20, || {}).next().await.unwrap().unwrap();
            assert_eq!(frame.body, pieces.concat());
        }
    }

    #[test]
    fn earlier_builds_get_long_frames_whole() {
        let (lanes, mut queues) = Lanes::new();
        let frame = long_frame(Kind::Append);
        lanes.push(Lane::Log, Outgoing::plain(frame.clone()));
        assert!(queues.try_next().is_some_and(|one| one.frame == frame) && queues.try_next().is_none());
    }

    #[tokio::test]
    async fn cancelled_requests_in_the_queue_are_not_sent() {
        let (lanes, queues) = Lanes::new();
        let given_up = Some(Arc::new(AtomicBool::new(true)));
        lanes.push(Lane::Log, Outgoing { taken: given_up, ..Outgoing::plain(Bytes::from_static(b"no")) });
        let taken = Arc::new(AtomicBool::new(false));
        let frame = Bytes::from_static(b"yes");
        lanes.push(Lane::Log, Outgoing { taken: Some(taken.clone()), ..Outgoing::plain(frame) });
        lanes.end();
        assert_eq!(written(queues).await, "yes");
        assert!(taken.load(SeqCst));
    }
}
