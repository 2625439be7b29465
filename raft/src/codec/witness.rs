//! The messages that only a group with a witness sends.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::wire::{Malformed, Reader, put_bool, put_log_id};
use crate::types::{GroupId, LogId, MemberId};

/// The header of a snapshot without data, if the copies have synced all entries in it.
pub(crate) const SETTLED_POSITION: &[u8] = b"witness: settled";
/// The header if they may not have. A witness then only confirms the entries that its log has anyway.
pub(crate) const UNSETTLED_POSITION: &[u8] = b"witness: unsettled";

/// Asks a replica to sync its log. The answer is the last entry that it had applied before.
///
/// Only the replica that the sender's membership lists may answer: not its successor on the same member, and no
/// replica without the data in place of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SyncRequest {
    /// The placement number.
    pub(crate) number: u32,
    pub(crate) is_witness: bool,
}

impl SyncRequest {
    /// Its kind among the requests about a group.
    pub(crate) const KIND: u8 = 18;

    /// Encodes the whole request.
    pub(crate) fn encode(self, group: GroupId) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64(group);
        out.put_u8(Self::KIND);
        out.put_u32(self.number);
        put_bool(&mut out, self.is_witness);
        out.freeze()
    }

    /// Reads what follows the kind.
    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(Self { number: reader.u32()?, is_witness: reader.bool()? })
    }

    /// Encodes what follows the outcome in an answer.
    pub(crate) fn encode_answer(applied: &LogId) -> BytesMut {
        let mut out = BytesMut::new();
        put_log_id(&mut out, applied);
        out
    }

    /// Returns the entry in an answer, unless the member has rejected the request.
    pub(crate) fn read_answer(answer: Bytes) -> Option<LogId> {
        let mut reader = Reader(answer);
        let is_done = reader.u8().ok()? == 0;
        reader.log_id().ok().filter(|_| is_done)
    }
}

/// The log that a witness keeps only because copies lack it.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeptLog {
    /// Its size. Zero while the copies keep up.
    pub bytes: u64,
    /// From this size on, the group rejects writes that add data.
    pub cap_bytes: u64,
    /// The copies that lack it.
    pub awaited: Vec<MemberId>,
}

impl KeptLog {
    /// Returns whether the log has reached its cap.
    pub fn is_full(&self) -> bool {
        self.bytes >= self.cap_bytes
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.bytes);
        out.put_u64(self.cap_bytes);
        out.put_u32(self.awaited.len() as u32);
        self.awaited.iter().for_each(|id| out.put_u64(*id));
    }

    pub(crate) fn read(body: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader(body);
        let bytes = reader.u64()?;
        let cap_bytes = reader.u64()?;
        let awaited = (0..reader.count(8)?).map(|_| reader.u64()).collect::<Result<_, _>>()?;
        Ok(Self { bytes, cap_bytes, awaited })
    }
}
