//! The messages with which members run commands for each other's clients.
//!
//! Each request is one service call of the peer transport. The receiver answers it itself and never forwards it, so
//! members that disagree about the leader cannot send it in circles.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::config::ReadMode;
use quorate_common::wire::{Malformed, get_all, get_bytes, put_bytes};
use quorate_keyspace::reply::Proto;
use quorate_raft::Pieces;
use quorate_raft::services::{self, PeerRequest, PeerResponse};

pub use super::views::ViewRequest;

/// The id of this service on the peer transport.
pub const SERVICE: u8 = services::COMMANDS;
/// Size of the header before the replies.
const DONE_BYTES: usize = 1 + 4;

/// A request to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Proposes this unit.
    Write(Bytes),
    /// Runs a unit of reads after a barrier.
    Read {
        /// The unit, in the log's encoding.
        unit: Bytes,
        /// Whether to confirm leadership with a majority even if the lease is valid.
        quorum: bool,
        /// Whether the response should have a revision. Builds below feature level 3 know neither this nor the next
        /// flag.
        revision: bool,
        /// Whether scripts may not call commands that need memory, because `maxmemory` of the client's member is
        /// exceeded.
        no_memory: bool,
    },
    /// The revisions of these keys (WATCH). Without keys, that of the keyspace and the version of the users.
    Revisions(Vec<(u16, Bytes)>),
    /// Reads keys for MIGRATE: as many of the first ones as fit into one response.
    Portables {
        /// Their database.
        db: u16,
        /// The keys.
        keys: Vec<Bytes>,
    },
    /// Runs a server command whose reply depends on the latest keys.
    Server {
        /// RESP version of the client.
        proto: Proto,
        /// The client's database.
        db: u16,
        /// The command.
        args: Vec<Bytes>,
    },
    /// The highest feature level that the member supports, as one byte. Any member answers it.
    Level,
    /// The index of the last committed entry, that of the last applied one, and the position of the running unit in the
    /// next entry, as big-endian numbers.
    Position,
    /// A [`CallReport`](quorate_keyspace::snapshot::CallReport) for the sender.
    Calls {
        /// The sender's incarnation.
        owner: u128,
        /// It knows the outcomes up to this revision.
        seen: u64,
        /// It has no connection to the leader, so this request is its only sign of life.
        is_relayed: bool,
    },
    /// Evicts a batch of keys, unless the sender has not seen the last one. The response is the revision afterwards.
    Evict {
        /// The sender's revision.
        seen: u64,
        /// How much it has to free.
        bytes: u64,
    },
    /// Asks for the version of the users. Here and below, the mode says how the leader confirms that it leads: `Lease`
    /// or `Quorum`.
    Users(ReadMode),
    /// The index that a follower must apply before it reads, group time and its era, as big-endian numbers. With
    /// `Quorum`, this and the next two requests need [`SHARED_QUORUMS`](quorate_keyspace::level::SHARED_QUORUMS).
    ReadIndex(ReadMode),
    /// Units of reads from several clients, each with the flag `no_memory` of [`Request::Read`].
    /// `executor::read_batches` has the response.
    Reads(ReadMode, Vec<(Bytes, bool)>),
    /// Like [`Request::Reads`], for a few commands that take constant time. Needs feature level 6.
    FastReads(ReadMode, Vec<(Bytes, bool)>),
    /// Asks which other sites have some writes. `executor::sites` has the encoding of the receipt, which is also the
    /// response.
    Receipt {
        /// The writes.
        receipt: Bytes,
        /// The number of sites to wait for.
        wanted: u8,
        /// How long to wait for them.
        wait_ms: u64,
    },
    /// A [`Query`](quorate_keyspace::keyspace::link::Query) of a link.
    Link(Bytes),
    /// A [`Query`](quorate_keyspace::sites::compare::Query) of a comparison between sites.
    Compare(Bytes),
    /// Like [`Request::Write`], for the commands of several clients. The unit does not wait for locks.
    SharedWrite(Bytes),
    /// Runs a search query on this shard. The response is an encoded [`Answer`](quorate_search::Answer). Needs
    /// [`level::SEARCH`](quorate_keyspace::level::SEARCH).
    Search {
        /// Whether to confirm leadership with a majority even if the lease is valid.
        quorum: bool,
        /// The time that the query has left.
        timeout_ms: u32,
        /// The client's user, if its permissions are restricted.
        user: Option<Bytes>,
        /// The command.
        args: Vec<Bytes>,
    },
    /// Like [`Request::Evict`], for documents of search indexes. Needs
    /// [`level::SEARCH`](quorate_keyspace::level::SEARCH).
    EvictDocuments {
        /// The sender's revision.
        seen: u64,
        /// How many documents it has to lose.
        count: u64,
    },
    /// Concerns a view or the fence. Needs [`level::READ_VIEWS`](quorate_keyspace::level::READ_VIEWS).
    View(ViewRequest),
}

/// The response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// Executed.
    Done {
        /// For a unit of reads: the number of executed commands, counted from the first. Request the others again.
        answered: u32,
        /// For writes: a revision that includes them. For reads, on request: a lower bound for the revision that they
        /// have seen. 0 if unknown.
        revision: u64,
        /// The replies in the client's format. (For [`Request::Revisions`]: big-endian numbers; for
        /// [`Request::Portables`]: the encoding of `executor::portable`.)
        replies: Pieces,
    },
    /// Certainly not executed: this member does not lead.
    NotLeader,
    /// Certainly not executed, for this reason (an error line).
    Refused(String),
    /// The outcome is unknown.
    Unknown(String),
}

// The first bytes of the requests that the consensus thread answers.
const READ_INDEX: u8 = 10;
const SHARED_WRITE: u8 = 16;
const FAST_READS: u8 = 17;
const EVICT_DOCUMENTS: u8 = 19;
const READS: u8 = 11;
/// Set in the first byte of a shared read that a majority must confirm.
const BY_QUORUM: u8 = 128;
/// The first byte of [`Request::View`].
const VIEW: u8 = 24;
/// A larger request may have to wait for memory, or for its share of the log.
const LIGHT_BYTES: usize = 16 << 10;

/// The first byte of a request for shared reads.
fn kind_in(mode: ReadMode, kind: u8) -> u8 {
    if mode == ReadMode::Lease { kind } else { kind | BY_QUORUM }
}

impl Request {
    /// Encodes [`Request::Write`]. `origin` are the first bytes of the unit.
    pub fn encode_write(origin: &[u8], unit: &[u8]) -> Bytes {
        Self::encode_unit(0, origin, unit)
    }

    /// Encodes [`Request::SharedWrite`]. `origin` are the first bytes of the unit.
    pub(super) fn encode_shared_write(origin: &[u8], unit: &[u8]) -> Bytes {
        Self::encode_unit(SHARED_WRITE, origin, unit)
    }

    /// Encodes a request that consists of its first byte, `kind`, and a unit.
    fn encode_unit(kind: u8, origin: &[u8], unit: &[u8]) -> Bytes {
        [&[kind][..], origin, unit].concat().into()
    }

    /// Encodes the request.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Request::Write(unit) => return Self::encode_write(&[], unit),
            Request::SharedWrite(unit) => return Self::encode_shared_write(&[], unit),
            Request::Read { unit, quorum, revision, no_memory } => {
                out.reserve(unit.len() + 2);
                out.put_u8(1);
                out.put_u8(u8::from(*quorum) | u8::from(*revision) << 1 | u8::from(*no_memory) << 2);
                out.put_slice(unit);
            }
            Request::Revisions(keys) => {
                out.put_u8(2);
                for (db, key) in keys {
                    out.put_u16(*db);
                    put_bytes(&mut out, key);
                }
            }
            Request::Server { proto, db, args } => {
                out.put_u8(3);
                out.put_u8(match proto {
                    Proto::Resp2 => 2,
                    Proto::Resp3 => 3,
                });
                out.put_u16(*db);
                for arg in args {
                    put_bytes(&mut out, arg);
                }
            }
            Request::Portables { db, keys } => {
                out.put_u8(4);
                out.put_u16(*db);
                for key in keys {
                    put_bytes(&mut out, key);
                }
            }
            Request::Receipt { receipt, wanted, wait_ms } => {
                out.put_slice(&[12, *wanted]);
                out.put_u64(*wait_ms);
                out.put_slice(receipt);
            }
            Request::Link(query) => {
                out.put_u8(15);
                out.put_slice(query);
            }
            Request::Compare(query) => {
                out.put_u8(13);
                out.put_slice(query);
            }
            Request::Search { quorum, timeout_ms, user, args } => {
                out.put_slice(&[18, u8::from(*quorum) | u8::from(user.is_some()) << 1]);
                out.put_u32(*timeout_ms);
                for arg in user.iter().chain(args) {
                    put_bytes(&mut out, arg);
                }
            }
            Request::View(request) => {
                out.put_u8(VIEW);
                request.put(&mut out);
            }
            Request::Level => out.put_u8(5),
            Request::Position => out.put_u8(6),
            Request::ReadIndex(mode) => out.put_u8(kind_in(*mode, READ_INDEX)),
            Request::Reads(mode, units) | Request::FastReads(mode, units) => {
                out.reserve(1 + units.iter().map(|(unit, _)| unit.len() + 5).sum::<usize>());
                out.put_u8(kind_in(*mode, if matches!(self, Request::Reads(..)) { READS } else { FAST_READS }));
                for (unit, no_memory) in units {
                    put_bytes(&mut out, unit);
                    out.put_u8(u8::from(*no_memory));
                }
            }
            Request::Users(mode) => out.put_slice(&[9, u8::from(*mode == ReadMode::Lease)]),
            Request::Evict { seen, bytes } => {
                out.put_u8(8);
                out.put_u64(*seen);
                out.put_u64(*bytes);
            }
            Request::EvictDocuments { seen, count } => {
                out.put_u8(EVICT_DOCUMENTS);
                out.put_u64(*seen);
                out.put_u64(*count);
            }
            Request::Calls { owner, seen, is_relayed } => {
                out.put_u8(7);
                out.put_u128(*owner);
                out.put_u64(*seen);
                out.put_u8(u8::from(*is_relayed));
            }
        }
        out.freeze()
    }

    /// Decodes a request.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        match get_u8(&mut bytes)? {
            0 => Ok(Request::Write(bytes)),
            12 => {
                let wanted = get_u8(&mut bytes)?;
                let wait_ms = bytes.try_get_u64().map_err(|_| Malformed)?;
                Ok(Request::Receipt { receipt: bytes, wanted, wait_ms })
            }
            SHARED_WRITE => Ok(Request::SharedWrite(bytes)),
            13 => Ok(Request::Compare(bytes)),
            15 => Ok(Request::Link(bytes)),
            1 => {
                let flags = get_u8(&mut bytes)?;
                if flags > 7 {
                    return Err(Malformed);
                }
                let is_set = |flag: u8| flags & flag != 0;
                Ok(Request::Read { unit: bytes, quorum: is_set(1), revision: is_set(2), no_memory: is_set(4) })
            }
            2 => {
                let mut keys = Vec::new();
                while bytes.has_remaining() {
                    let db = bytes.try_get_u16().map_err(|_| Malformed)?;
                    keys.push((db, get_bytes(&mut bytes)?));
                }
                Ok(Request::Revisions(keys))
            }
            3 => {
                let proto = match get_u8(&mut bytes)? {
                    2 => Proto::Resp2,
                    3 => Proto::Resp3,
                    _ => return Err(Malformed),
                };
                let db = bytes.try_get_u16().map_err(|_| Malformed)?;
                let args = get_all(bytes)?;
                if args.is_empty() {
                    return Err(Malformed);
                }
                Ok(Request::Server { proto, db, args })
            }
            4 => {
                let db = bytes.try_get_u16().map_err(|_| Malformed)?;
                Ok(Request::Portables { db, keys: get_all(bytes)? })
            }
            18 => {
                let flags = get_u8(&mut bytes)?;
                let timeout_ms = bytes.try_get_u32().map_err(|_| Malformed)?;
                let user = if flags & 2 != 0 { Some(get_bytes(&mut bytes)?) } else { None };
                let args = get_all(bytes)?;
                if flags > 3 || args.is_empty() {
                    return Err(Malformed);
                }
                Ok(Request::Search { quorum: flags & 1 != 0, timeout_ms, user, args })
            }
            VIEW => ViewRequest::decode(bytes).map(Request::View),
            5 if bytes.is_empty() => Ok(Request::Level),
            6 if bytes.is_empty() => Ok(Request::Position),
            7 if bytes.len() == 16 + 8 + 1 => {
                Ok(Request::Calls { owner: bytes.get_u128(), seen: bytes.get_u64(), is_relayed: bytes.get_u8() != 0 })
            }
            8 if bytes.len() == 16 => Ok(Request::Evict { seen: bytes.get_u64(), bytes: bytes.get_u64() }),
            EVICT_DOCUMENTS if bytes.len() == 16 => {
                Ok(Request::EvictDocuments { seen: bytes.get_u64(), count: bytes.get_u64() })
            }
            9 if bytes.len() == 1 => {
                let is_by_lease = bytes.get_u8() != 0;
                Ok(Request::Users(if is_by_lease { ReadMode::Lease } else { ReadMode::Quorum }))
            }
            first => Self::decode_shared_reads(first, bytes),
        }
    }

    /// Decodes a request for shared reads from its first byte and the rest.
    fn decode_shared_reads(first: u8, mut bytes: Bytes) -> Result<Self, Malformed> {
        let mode = if first & BY_QUORUM == 0 { ReadMode::Lease } else { ReadMode::Quorum };
        match first & !BY_QUORUM {
            READ_INDEX if bytes.is_empty() => Ok(Request::ReadIndex(mode)),
            kind @ (READS | FAST_READS) => {
                let mut units = Vec::new();
                while bytes.has_remaining() {
                    units.push((get_bytes(&mut bytes)?, get_u8(&mut bytes)? != 0));
                }
                Ok(if kind == FAST_READS { Request::FastReads(mode, units) } else { Request::Reads(mode, units) })
            }
            _ => Err(Malformed),
        }
    }
}

impl Response {
    /// A response to a request that was executed completely.
    pub fn done(replies: Bytes) -> Self {
        Self::Done { answered: u32::MAX, revision: 0, replies: vec![replies] }
    }

    /// Adds a revision to the response.
    #[must_use]
    pub fn at(self, revision: u64) -> Self {
        match self {
            Self::Done { answered, replies, .. } => Self::Done { answered, revision, replies },
            other => other,
        }
    }

    /// Encodes the response without copying the replies.
    pub fn encode(self) -> Pieces {
        let line = |kind: u8, text: &str| vec![[&[kind][..], text.as_bytes()].concat().into()];
        match self {
            Response::Done { answered, revision, mut replies } => {
                let mut head = BytesMut::with_capacity(DONE_BYTES + 8);
                head.put_u8(if revision > 0 { 4 } else { 0 });
                head.put_u32(answered);
                if revision > 0 {
                    head.put_u64(revision);
                }
                replies.insert(0, head.freeze());
                replies
            }
            Response::NotLeader => line(1, ""),
            Response::Refused(text) => line(2, &text),
            Response::Unknown(why) => line(3, &why),
        }
    }

    /// Decodes a response from any pieces, as long as the first one contains the whole header.
    pub fn decode(mut pieces: Pieces) -> Result<Self, Malformed> {
        let first = pieces.first_mut().ok_or(Malformed)?;
        let kind = get_u8(first)?;
        if kind == 0 || kind == 4 {
            let answered = first.try_get_u32().map_err(|_| Malformed)?;
            let revision = if kind == 0 { 0 } else { first.try_get_u64().map_err(|_| Malformed)? };
            return Ok(Response::Done { answered, revision, replies: pieces });
        }
        let text = || String::from_utf8(pieces.concat()).map_err(|_| Malformed);
        match kind {
            1 => Ok(Response::NotLeader),
            2 => Ok(Response::Refused(text()?)),
            3 => Ok(Response::Unknown(text()?)),
            _ => Err(Malformed),
        }
    }
}

impl PeerRequest for Request {
    const SERVICE: u8 = SERVICE;
    type Response = Response;

    fn encode(&self) -> Bytes {
        Request::encode(self)
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        Request::decode(bytes)
    }
}

/// A [`Request`] that its receiver decodes itself, because that may take long.
pub(super) struct Encoded(pub(super) Bytes);

impl PeerRequest for Encoded {
    const SERVICE: u8 = SERVICE;
    type Response = Response;

    fn encode(&self) -> Bytes {
        self.0.clone()
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        Ok(Self(bytes))
    }

    fn is_light(body: &[u8]) -> bool {
        let kind = body.first().map(|first| first & !BY_QUORUM);
        matches!(kind, Some(READ_INDEX | SHARED_WRITE | FAST_READS)) && body.len() < LIGHT_BYTES
    }
}

impl PeerResponse for Response {
    fn encode(self) -> Pieces {
        Response::encode(self)
    }

    fn decode(pieces: Pieces) -> Result<Self, Malformed> {
        Response::decode(pieces)
    }
}

fn get_u8(bytes: &mut Bytes) -> Result<u8, Malformed> {
    bytes.try_get_u8().map_err(|_| Malformed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn messages_round_trip() {
        let requests = [
            Request::Write(Bytes::from_static(b"unit")),
            Request::Read { unit: Bytes::from_static(b"unit"), quorum: true, revision: false, no_memory: true },
            Request::Read { unit: Bytes::from_static(b"unit"), quorum: false, revision: true, no_memory: false },
            Request::Revisions(vec![(0, Bytes::from_static(b"a")), (15, Bytes::new())]),
            Request::Server { proto: Proto::Resp3, db: 9, args: vec![Bytes::from_static(b"memory")] },
            Request::Evict { seen: 7, bytes: 1 << 40 },
            Request::EvictDocuments { seen: 7, count: 3 },
            Request::Users(ReadMode::Lease),
            Request::Users(ReadMode::Quorum),
            Request::Portables { db: 15, keys: vec![Bytes::from_static(b"a"), Bytes::new()] },
            Request::Search { quorum: true, timeout_ms: 7, user: None, args: vec![Bytes::from_static(b"ft.info")] },
            Request::Search { quorum: false, timeout_ms: 0, user: Some(Bytes::new()), args: vec![Bytes::new()] },
            Request::View(ViewRequest::Read {
                id: 7,
                now: quorate_raft::GroupTime { era: 1, ms: 8 },
                may_need_memory: true,
                unit: Bytes::from("unit"),
            }),
            Request::View(ViewRequest::LowerFence { id: u64::MAX }),
            Request::Level,
            Request::Position,
            Request::ReadIndex(ReadMode::Lease),
            Request::ReadIndex(ReadMode::Quorum),
            Request::FastReads(ReadMode::Quorum, vec![(Bytes::from_static(b"unit"), false)]),
            Request::Reads(ReadMode::Lease, vec![(Bytes::from_static(b"unit"), true), (Bytes::new(), false)]),
            Request::Calls { owner: u128::MAX, seen: 7, is_relayed: true },
        ];
        for request in requests {
            assert_eq!(Request::decode(request.encode()).unwrap(), request);
        }
        let responses = [Response::NotLeader, Response::Refused("ERR no".into()), Response::Unknown("why".into())];
        for response in responses {
            assert_eq!(Response::decode(response.clone().encode()).unwrap(), response);
        }
    }

    #[test]
    fn replies_survive_any_split_between_frames() {
        let replies = [&b"$5\r\nfirst\r\n"[..], b"$6\r\nsecond\r\n"].map(Bytes::from_static);
        let whole = replies.concat();
        for (seen, head) in [(0, DONE_BYTES), (7, DONE_BYTES + 8)] {
            let sent = Response::Done { answered: 2, revision: seen, replies: replies.to_vec() }.encode().concat();
            for cut in head..=sent.len() {
                let came = [&sent[..cut], &sent[cut..]].map(Bytes::copy_from_slice);
                let Response::Done { answered, revision, replies } = Response::decode(came.to_vec()).unwrap() else {
                    panic!()
                };
                assert_eq!((answered, revision, replies.concat()), (2, seen, whole.clone()));
            }
        }
        assert!(Response::decode(vec![Bytes::from_static(&[0, 0, 0])]).is_err());
        assert!(Response::decode(Vec::new()).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let bytes = Bytes::from(bytes);
            if let Ok(request) = Request::decode(bytes.clone()) {
                prop_assert_eq!(Request::decode(request.encode()).unwrap(), request);
            }
            let _ = Response::decode(vec![bytes]);
        }
    }
}
