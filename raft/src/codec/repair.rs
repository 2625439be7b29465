//! The messages with which a damaged replica copies the state of an intact one, and the file with a checkpoint's
//! position.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::manifest::{decode_manifest, encode_manifest};
use crate::codec::snapshot::{put_piece, read_piece};
use crate::codec::system::SystemState;
use crate::codec::wire::{Malformed, Reader, put_bytes};
use crate::types::SnapshotMeta;

/// A request of a damaged replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairRequest {
    /// Asks for the [`Condition`] of a replica.
    Condition,
    /// Asks it to hold a view of its state. The answer is an [`Offer`].
    Hold,
    /// Asks for some chunks of the view at `index`, and confirms all before the `first`.
    Chunks { index: u64, first: u64 },
}

impl RepairRequest {
    pub(crate) fn put(self, out: &mut BytesMut) {
        match self {
            Self::Condition => out.put_u8(1),
            Self::Hold => out.put_u8(2),
            Self::Chunks { index, first } => {
                out.put_u8(3);
                out.put_u64(index);
                out.put_u64(first);
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        match reader.u8()? {
            1 => Ok(Self::Condition),
            2 => Ok(Self::Hold),
            3 => Ok(Self::Chunks { index: reader.u64()?, first: reader.u64()? }),
            _ => Err(Malformed::Bytes("request for a repair")),
        }
    }
}

/// What a replica can contribute to a repair. An index is 0 if there is no such entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Intact {
        applied: u64,
        last_log: u64,
    },
    /// Its log continues any state from the index `purged` on. Before 0.7.0, it does not say how far.
    Damaged {
        purged: u64,
        last_log: Option<u64>,
    },
    /// It is getting the state of another replica.
    Receiving,
    /// It never has a state. Its log continues any state from the index `purged` on.
    Witness {
        purged: u64,
        last_log: u64,
    },
}

impl Condition {
    /// For a replica without a state: the index from which its log continues the state of another one.
    pub(crate) fn continues_from(self) -> Option<u64> {
        match self {
            Self::Damaged { purged, .. } | Self::Witness { purged, .. } => Some(purged),
            Self::Intact { .. } | Self::Receiving => None,
        }
    }

    pub(crate) fn put(self, out: &mut BytesMut) {
        match self {
            Self::Intact { applied, last_log } => {
                out.put_u8(1);
                out.put_u64(applied);
                out.put_u64(last_log);
            }
            Self::Damaged { purged, last_log } => {
                out.put_u8(2);
                out.put_u64(purged);
                last_log.into_iter().for_each(|last_log| out.put_u64(last_log));
            }
            Self::Receiving => out.put_u8(3),
            Self::Witness { purged, last_log } => {
                out.put_u8(4);
                out.put_u64(purged);
                out.put_u64(last_log);
            }
        }
    }

    pub(crate) fn read(body: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader(body);
        match reader.u8()? {
            1 => Ok(Self::Intact { applied: reader.u64()?, last_log: reader.u64()? }),
            2 => Ok(Self::Damaged { purged: reader.u64()?, last_log: reader.u64().ok() }),
            3 => Ok(Self::Receiving),
            4 => Ok(Self::Witness { purged: reader.u64()?, last_log: reader.u64()? }),
            _ => Err(Malformed::Bytes("condition of a replica")),
        }
    }
}

/// A view that an intact replica holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    /// The last entry in it.
    pub(crate) index: u64,
    pub(crate) chunks: u64,
    pub(crate) header: Bytes,
}

impl Offer {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.index);
        out.put_u64(self.chunks);
        put_bytes(out, &self.header);
    }

    pub(crate) fn read(body: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader(body);
        Ok(Self { index: reader.u64()?, chunks: reader.u64()?, header: reader.bytes()? })
    }
}

/// Appends a whole chunk as a piece of a snapshot, after the length of that piece.
pub(crate) fn put_chunk(out: &mut BytesMut, id: u128, bytes: &[u8]) {
    let mut piece = BytesMut::new();
    put_piece(&mut piece, id, true, bytes);
    put_bytes(out, &piece);
}

/// Reads and verifies the answer to [`RepairRequest::Chunks`].
pub(crate) fn read_chunks(body: Bytes) -> Result<Vec<(u128, Bytes)>, Malformed> {
    let mut reader = Reader(body);
    let mut chunks = Vec::new();
    while !reader.0.is_empty() {
        let (id, _, bytes) = read_piece(reader.bytes()?)?;
        chunks.push((id, bytes));
    }
    Ok(chunks)
}

/// Encodes a checksum, and a manifest with an empty header.
pub(crate) fn encode_position(meta: &SnapshotMeta, system: &SystemState) -> Vec<u8> {
    let manifest = encode_manifest(meta, system, &[]);
    [&crc32fast::hash(&manifest).to_be_bytes()[..], &manifest].concat()
}

pub(crate) fn decode_position(bytes: Bytes) -> Result<(SnapshotMeta, SystemState), Malformed> {
    let mut reader = Reader(bytes);
    let checksum = reader.u32()?;
    let manifest = reader.rest();
    if crc32fast::hash(&manifest) != checksum {
        return Err(Malformed::Bytes("position: its checksum is wrong"));
    }
    decode_manifest(manifest).map(|(meta, system, _)| (meta, system))
}
