//! The messages with which a leader compares the states of its group's replicas.

use bytes::{BufMut, BytesMut};

use crate::codec::wire::{Malformed, Reader};

/// The digest of a state.
pub(crate) type Digest = [u8; 16];

/// A request about comparisons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ComparisonRequest {
    /// Asks a replica for its [`Testimony`] about the state after this entry.
    Testify { index: u64 },
    /// Tells a replica the result for its state after this entry.
    Judge { index: u64, verdict: Verdict },
    /// Asks the leader for a comparison after this entry.
    Schedule { after: u64 },
    /// Asks a replica for its [`Standing`].
    Standing,
    /// Asks a replica in a dispute for the [`Testimony`] that its checkpoint and its log give for this entry.
    Replay { index: u64 },
}

impl ComparisonRequest {
    pub(crate) fn put(self, out: &mut BytesMut) {
        match self {
            Self::Testify { index } => {
                out.put_u8(1);
                out.put_u64(index);
            }
            Self::Judge { index, verdict } => {
                out.put_u8(2);
                out.put_u64(index);
                verdict.put(out);
            }
            Self::Schedule { after } => {
                out.put_u8(3);
                out.put_u64(after);
            }
            Self::Standing => out.put_u8(4),
            Self::Replay { index } => {
                out.put_u8(5);
                out.put_u64(index);
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        match reader.u8()? {
            1 => Ok(Self::Testify { index: reader.u64()? }),
            2 => Ok(Self::Judge { index: reader.u64()?, verdict: Verdict::read(reader)? }),
            3 => Ok(Self::Schedule { after: reader.u64()? }),
            4 => Ok(Self::Standing),
            5 => Ok(Self::Replay { index: reader.u64()? }),
            _ => Err(Malformed::Bytes("request about a comparison")),
        }
    }
}

/// Whether a replica's state has a vote of its own. `consensus/independence.rs` explains the terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Independent,
    /// An unconfirmed copy. Only comparisons after the entry `since` can have seen it.
    Copy {
        since: u64,
    },
}

impl Standing {
    pub(crate) fn put(self, out: &mut BytesMut) {
        match self {
            Self::Independent => out.put_u8(1),
            Self::Copy { since } => {
                out.put_u8(2);
                out.put_u64(since);
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        match reader.u8()? {
            1 => Ok(Self::Independent),
            2 => Ok(Self::Copy { since: reader.u64()? }),
            _ => Err(Malformed::Bytes("standing of a replica")),
        }
    }
}

/// What a replica says about its state at the compared position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Testimony {
    pub(crate) digest: Digest,
    pub(crate) standing: Standing,
}

impl Testimony {
    pub(crate) fn put(self, out: &mut BytesMut) {
        out.put_slice(&self.digest);
        self.standing.put(out);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(Self { digest: read_digest(reader)?, standing: Standing::read(reader)? })
    }
}

/// The result of a comparison for one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Its state matches an independent one, or all others.
    Confirmed,
    /// A majority of the voters has this other digest, and does not owe it to a single replica.
    Outvoted(Digest),
    /// Replicas differ, and it is unknown which is right.
    Disputed,
}

impl Verdict {
    fn put(self, out: &mut BytesMut) {
        match self {
            Self::Confirmed => out.put_u8(1),
            Self::Outvoted(right) => {
                out.put_u8(2);
                out.put_slice(&right);
            }
            Self::Disputed => out.put_u8(3),
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        match reader.u8()? {
            1 => Ok(Self::Confirmed),
            2 => Ok(Self::Outvoted(read_digest(reader)?)),
            3 => Ok(Self::Disputed),
            _ => Err(Malformed::Bytes("verdict of a comparison")),
        }
    }
}

pub(crate) fn read_digest(reader: &mut Reader) -> Result<Digest, Malformed> {
    Ok(reader.u128()?.to_be_bytes())
}

pub(crate) fn hex(digest: &Digest) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}
