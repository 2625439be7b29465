//! Frames: the messages on a connection after the handshake.
//!
//! ```text
//! length u32 · kind u8 · group u64 · request u64 · body      (the length counts what follows it)
//! ```
//!
//! Both sides send requests, and each numbers its own. An answer carries the number of its request. So in kinds below
//! 32 the number is the sender's, in the others the receiver's. A frame that is too long or of an unknown kind ends the
//! connection.
//!
//! A frame of more than [`FRAGMENT_BYTES`] travels in fragments, so that heartbeats can pass it. Each fragment is the
//! body of a frame of its own, with the number of its queue as the group. Both limits apply: to each frame that carries
//! a fragment, and to the frame that the fragments make up.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::api::Pieces;

/// Size of the fields between length and body.
const HEAD_BYTES: usize = 17;
/// Maximum size of a frame that leaves whole.
pub(super) const FRAGMENT_BYTES: usize = 256 << 10;
/// Maximum size of a body that leaves whole.
pub(super) const WHOLE_BODY_BYTES: usize = FRAGMENT_BYTES - HEAD_BYTES - 4;
/// Number of queues whose long frames travel in fragments. Each has at most one under way.
pub(super) const FRAGMENTED_QUEUES: usize = 2;
/// Once this much of a frame has arrived, room for all of it is reserved.
const PROOF_BYTES: usize = 1 << 20;

/// The kind of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// One append request of a stream. The request number identifies the stream.
    Append = 1,
    /// The end of an append stream.
    AppendEnd = 2,
    Vote = 3,
    PreVote = 4,
    Transfer = 5,
    /// The beginning of a snapshot. The request number names the snapshot.
    SnapshotBegin = 6,
    /// A piece of a snapshot. Each is answered.
    SnapshotPiece = 7,
    /// The end of a snapshot, which is installed then.
    SnapshotEnd = 8,
    /// The sender has given up a snapshot.
    SnapshotCancel = 9,
    /// A call to a service.
    Call = 10,
    Ping = 11,
    /// The answer to a request.
    Reply = 32,
    /// A request has failed on the other side, with a code and a text.
    Failure = 33,
    /// The other side closes the connection, with a code and a text.
    Goodbye = 34,
    /// A part of the answer to a call. The last part is a `Reply`.
    Part = 35,
    /// A fragment of a long frame.
    Fragment = 36,
}

impl Kind {
    fn from_u8(n: u8) -> Option<Kind> {
        Some(match n {
            1 => Kind::Append,
            2 => Kind::AppendEnd,
            3 => Kind::Vote,
            4 => Kind::PreVote,
            5 => Kind::Transfer,
            6 => Kind::SnapshotBegin,
            7 => Kind::SnapshotPiece,
            8 => Kind::SnapshotEnd,
            9 => Kind::SnapshotCancel,
            10 => Kind::Call,
            11 => Kind::Ping,
            32 => Kind::Reply,
            33 => Kind::Failure,
            34 => Kind::Goodbye,
            35 => Kind::Part,
            36 => Kind::Fragment,
            _ => return None,
        })
    }
}

/// A decoded frame.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) kind: Kind,
    pub(crate) group: u64,
    pub(crate) request: u64,
    pub(crate) body: Bytes,
}

/// Encodes a frame. `body` appends to the buffer after the head.
pub(crate) fn encode(kind: Kind, group: u64, request: u64, body: impl FnOnce(&mut BytesMut)) -> Bytes {
    let whole = |out: &mut BytesMut| {
        body(out);
        Pieces::new()
    };
    encode_pieces(kind, group, request, whole).start
}

/// An encoded frame whose body continues in buffers that were not copied.
pub(super) struct FrameInPieces {
    pub(super) start: Bytes,
    pub(super) rest: Pieces,
}

/// Encodes a frame whose body continues with the pieces that `body` returns.
pub(super) fn encode_pieces(
    kind: Kind,
    group: u64,
    request: u64,
    body: impl FnOnce(&mut BytesMut) -> Pieces,
) -> FrameInPieces {
    let mut out = BytesMut::with_capacity(if kind == Kind::Append { 512 } else { 128 });
    out.extend_from_slice(&[0, 0, 0, 0, kind as u8]);
    out.extend_from_slice([group, request].map(u64::to_be_bytes).as_flattened());
    let rest = body(&mut out);
    let length = out.len() - 4 + rest.iter().map(Bytes::len).sum::<usize>();
    out[..4].copy_from_slice(&u32::try_from(length).expect("limits keep frames below 4 GiB").to_be_bytes());
    FrameInPieces { start: out.freeze(), rest }
}

/// The group of an encoded frame.
pub(super) fn group_of(frame: &[u8]) -> Option<u64> {
    frame.get(5..)?.first_chunk().copied().map(u64::from_be_bytes)
}

/// Encodes a failure or a goodbye.
pub(crate) fn encode_failure(kind: Kind, group: u64, request: u64, code: u8, reason: &str) -> Bytes {
    encode(kind, group, request, |out| {
        out.put_u8(code);
        out.put_slice(reason.as_bytes());
    })
}

/// Reads the code and the text of a failure or a goodbye.
pub(crate) fn read_failure(body: &Bytes) -> (u8, String) {
    let code = body.first().copied().unwrap_or(0);
    let text = body.get(1..body.len().min(1024)).unwrap_or_default();
    (code, String::from_utf8_lossy(text).into_owned())
}

/// Codes for failed requests.
pub(crate) mod code {
    /// The group is not open on this node.
    pub(crate) const NO_GROUP: u8 = 1;
    /// The service is unknown. Nothing was done.
    pub(crate) const NO_SERVICE: u8 = 2;
    /// Too many requests are running. Nothing was done.
    pub(crate) const BUSY: u8 = 3;
    /// openraft has rejected the request, or has stopped.
    pub(crate) const RAFT: u8 = 4;
    /// This member does not vote now.
    pub(crate) const GUARD: u8 = 5;
    /// The snapshot is invalid.
    pub(crate) const SNAPSHOT: u8 = 6;
    /// The disk of this member is full.
    pub(crate) const NO_ROOM: u8 = 7;
    /// The disk of this member hangs.
    pub(crate) const DISK_HANGS: u8 = 8;
    /// The replica has applied entries that the group has lost. The reason ends with its last committed index.
    pub(crate) const FORKED: u8 = 9;
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// Reads frames from a stream, and puts fragments together.
pub(crate) struct FrameReader<R, F> {
    io: R,
    /// Called whenever bytes have arrived.
    received: F,
    buffer: BytesMut,
    /// The fragments of the long frames under way, by queue.
    fragments: [BytesMut; FRAGMENTED_QUEUES],
    limit: usize,
}

impl<R: AsyncRead + Unpin, F: Fn()> FrameReader<R, F> {
    pub(crate) fn new(io: R, limit: usize, received: F) -> Self {
        Self { io, received, buffer: BytesMut::with_capacity(64 << 10), fragments: Default::default(), limit }
    }

    /// Returns the next frame, or `None` when the stream has ended between two frames.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            while let Some(frame) = take(&mut self.buffer, self.limit)? {
                if frame.kind != Kind::Fragment {
                    return Ok(Some(frame));
                }
                if let Some(frame) = self.add(&frame)? {
                    return Ok(Some(frame));
                }
                // Other connections and groups share this thread.
                tokio::task::yield_now().await;
            }
            let read = self.io.read_buf(&mut self.buffer).await?;
            if read > 0 {
                (self.received)();
            } else {
                return if self.buffer.is_empty() && self.fragments.iter().all(BytesMut::is_empty) {
                    Ok(None)
                } else {
                    Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection ended inside a frame"))
                };
            }
        }
    }

    /// Adds a fragment. Returns the frame that it completes.
    fn add(&mut self, fragment: &Frame) -> io::Result<Option<Frame>> {
        let queue = usize::try_from(fragment.group).ok().and_then(|queue| self.fragments.get_mut(queue));
        let queue = queue.ok_or_else(|| invalid(format!("a fragment of queue {}", fragment.group)))?;
        queue.extend_from_slice(&fragment.body);
        let Some(frame) = take(queue, self.limit)? else { return Ok(None) };
        // The rest shares the memory of the frame, so it must not stay.
        if frame.kind == Kind::Fragment || !std::mem::take(queue).is_empty() {
            return Err(invalid("fragments that make up more than one frame"));
        }
        Ok(Some(frame))
    }
}

/// Takes the first frame out of a buffer, if it is complete.
fn take(buffer: &mut BytesMut, limit: usize) -> io::Result<Option<Frame>> {
    let Some(head) = buffer.get(..4) else { return Ok(None) };
    let length = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize;
    if length < HEAD_BYTES || length > limit {
        return Err(invalid(format!("a frame of {length} bytes (allowed: {HEAD_BYTES} to {limit})")));
    }
    if buffer.len() < 4 + length {
        // A wrong length must not take memory for data that never arrives. But a buffer that grows in steps is copied,
        // and that delays heartbeats.
        let missing = 4 + length - buffer.len();
        buffer.reserve(if buffer.len() < PROOF_BYTES { missing.min(PROOF_BYTES) } else { missing });
        return Ok(None);
    }
    buffer.advance(4);
    let mut frame = buffer.split_to(length).freeze();
    let kind = frame.get_u8();
    let kind = Kind::from_u8(kind).ok_or_else(|| invalid(format!("a frame of kind {kind}")))?;
    Ok(Some(Frame { kind, group: frame.get_u64(), request: frame.get_u64(), body: frame }))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_all(bytes: &[u8], limit: usize) -> io::Result<Vec<Frame>> {
        let mut reader = FrameReader::new(bytes, limit, || {});
        let mut frames = Vec::new();
        while let Some(frame) = reader.next().await? {
            frames.push(frame);
        }
        Ok(frames)
    }

    #[tokio::test]
    async fn frames_survive_a_round_trip_and_bad_ones_are_rejected() {
        let mut bytes = encode(Kind::Vote, 3, 4, |out| out.put_slice(b"body")).to_vec();
        bytes.extend_from_slice(&encode_failure(Kind::Failure, 1, 2, 7, "no"));
        let frames = read_all(&bytes, 1000).await.unwrap();
        assert_eq!((frames[0].kind, frames[0].group, frames[0].request), (Kind::Vote, 3, 4));
        assert_eq!(&frames[0].body[..], b"body");
        assert_eq!(&frames[1].body[..], b"\x07no");

        assert!(read_all(&bytes[..bytes.len() - 1], 1000).await.is_err(), "half a frame");
        assert!(read_all(&bytes, 18).await.is_err(), "longer than the limit");
        assert!(read_all(&[0, 0, 0, 3, 1, 2, 3], 1000).await.is_err(), "shorter than a head");
        let mut unknown = bytes.clone();
        unknown[4] = 99;
        assert!(read_all(&unknown, 1000).await.is_err(), "an unknown kind");
    }

    fn fragment(queue: u64, body: &[u8]) -> Bytes {
        encode(Kind::Fragment, queue, 0, |out| out.put_slice(body))
    }

    #[tokio::test]
    async fn fragments_of_two_frames_and_other_frames_may_alternate() {
        let [first, second] = [b"first", b"other"].map(|body| encode(Kind::Call, 1, 2, |out| out.put_slice(body)));
        let ping = encode(Kind::Ping, 0, 0, |_| {});
        // The head of the second frame is cut, too.
        let sent = [
            fragment(0, &first[..22]),
            ping.clone(),
            fragment(1, &second[..2]),
            fragment(0, &first[22..]),
            fragment(1, &second[2..3]),
            ping,
            fragment(1, &second[3..]),
            fragment(0, &first),
        ];
        let frames = read_all(&sent.concat(), 1000).await.unwrap();
        let bodies: Vec<&[u8]> = frames.iter().map(|frame| &frame.body[..]).collect();
        assert_eq!(bodies, [&b""[..], b"first", b"", b"other", b"first"]);
        assert!(read_all(&sent[..1].concat(), 1000).await.is_err(), "the connection ended inside a long frame");
    }

    #[tokio::test]
    async fn bad_fragments_end_the_connection_before_they_take_memory() {
        let frame = encode(Kind::Call, 1, 2, |out| out.put_slice(&[7; 100]));
        assert!(read_all(&fragment(0, &frame), frame.len() + 17).await.is_ok());
        let too_long = 1000_u32.to_be_bytes();
        for (bad, what) in [
            (fragment(FRAGMENTED_QUEUES as u64, &frame), "an unknown queue"),
            (fragment(u64::MAX, &frame), "an unknown queue"),
            (fragment(0, &too_long), "the frame would be longer than the limit"),
            (fragment(0, &[0; 4]), "the frame would be shorter than a head"),
            (fragment(0, &[&frame[..], b"x"].concat()), "bytes behind the frame"),
            (fragment(0, &fragment(0, &frame)), "fragments of fragments"),
        ] {
            let error = read_all(&bad, 200).await.expect_err(what);
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{what}");
        }
    }

    #[tokio::test]
    async fn incomplete_frames_are_a_sign_of_life() {
        let (mut writer, io) = tokio::io::duplex(1000);
        let signs = std::cell::Cell::new(0);
        let mut reader = FrameReader::new(io, 1000, || signs.set(signs.get() + 1));
        let ping = encode(Kind::Ping, 0, 0, |_| {});
        for (at, byte) in ping.iter().enumerate() {
            assert_eq!(signs.get(), at);
            tokio::io::AsyncWriteExt::write_all(&mut writer, &[*byte]).await.unwrap();
            let next = reader.next();
            assert_eq!(futures_util::FutureExt::now_or_never(next).is_some(), at + 1 == ping.len());
        }
        assert_eq!(signs.get(), ping.len());
    }
}
