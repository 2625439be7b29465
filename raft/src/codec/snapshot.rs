//! The messages that carry a snapshot: its beginning, pieces of its chunks, and its end. Each is answered.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::catalog::Catalog;
use crate::codec::system::SystemState;
use crate::codec::wire::{Malformed, Reader, put_bool, put_bytes, put_maybe_log_id, put_stored_membership, put_vote};
use crate::types::{LogId, StoredMembership, Vote};

/// Maximum number of pieces without an answer. A sender stays below it.
pub(crate) const WINDOW: usize = 8;
/// Room that a piece takes in addition to its bytes.
const PIECE_HEAD_BYTES: usize = 64;

/// The first message of a snapshot.
pub(crate) struct Begin {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) system: SystemState,
    /// What the state machine reads before the chunks.
    pub(crate) header: Bytes,
    /// The whole message. It identifies the snapshot when the sender resumes it on another connection.
    pub(crate) message: Bytes,
}

pub(crate) fn put_begin(
    out: &mut BytesMut,
    vote: &Vote,
    last_log_id: Option<&LogId>,
    membership: &StoredMembership,
    system: &SystemState,
    header: &[u8],
) {
    put_vote(out, vote);
    put_maybe_log_id(out, last_log_id);
    put_stored_membership(out, membership);
    system.put(out);
    put_bytes(out, header);
    system.catalog.put_last(out);
}

impl Begin {
    pub(crate) fn read(message: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader(message.clone());
        let mut begin = Self {
            vote: reader.vote()?,
            last_log_id: reader.maybe_log_id()?,
            membership: reader.stored_membership()?,
            system: SystemState::read(&mut reader)?,
            header: reader.bytes()?,
            message,
        };
        begin.system.catalog = Catalog::read_last(&mut reader)?;
        Ok(begin)
    }
}

/// How much of a snapshot the receiver has already. It answers the beginning with this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Resume {
    /// The first chunk to send.
    pub(crate) from: u128,
    /// Complete chunks that the receiver has.
    pub(crate) chunks: u64,
    /// Their bytes.
    pub(crate) bytes: u64,
}

impl Resume {
    pub(crate) fn put(self, out: &mut BytesMut) {
        out.put_u128(self.from);
        out.put_u64(self.chunks);
        out.put_u64(self.bytes);
    }

    pub(crate) fn read(body: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader(body);
        let resume = Self { from: reader.u128()?, chunks: reader.u64()?, bytes: reader.u64()? };
        reader.end()?;
        Ok(resume)
    }
}

/// Appends a piece of a chunk: whether it is the chunk's last one, and its bytes with a checksum.
pub(crate) fn put_piece(out: &mut BytesMut, chunk: u128, last: bool, bytes: &[u8]) {
    out.reserve(PIECE_HEAD_BYTES + bytes.len());
    out.put_u128(chunk);
    put_bool(out, last);
    out.put_u32(checksum(chunk, last, bytes));
    put_bytes(out, bytes);
}

fn checksum(chunk: u128, last: bool, bytes: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&chunk.to_be_bytes());
    sum.update(&[u8::from(last)]);
    sum.update(bytes);
    sum.finalize()
}

pub(crate) fn read_piece(body: Bytes) -> Result<(u128, bool, Bytes), Malformed> {
    let mut reader = Reader(body);
    let (chunk, last, sum, bytes) = (reader.u128()?, reader.bool()?, reader.u32()?, reader.bytes()?);
    reader.end()?;
    if checksum(chunk, last, &bytes) != sum {
        return Err(Malformed::Bytes("snapshot piece: its checksum is wrong"));
    }
    Ok((chunk, last, bytes))
}

/// Appends the totals of a snapshot.
pub(crate) fn put_end(out: &mut BytesMut, chunks: u64, bytes: u64) {
    out.put_u64(chunks);
    out.put_u64(bytes);
}

pub(crate) fn read_end(body: Bytes) -> Result<(u64, u64), Malformed> {
    let mut reader = Reader(body);
    Ok((reader.u64()?, reader.u64()?))
}
