//! The answers of a replica to a leader's questions about its state, and their bytes.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::wire::{Malformed, Reader};
use crate::group::messages::{MALFORMED, outcome};

/// See the module's documentation.
pub(super) enum Answer<T> {
    Known(T),
    /// The replica is still working, so ask again.
    Pending,
    /// The replica has not applied the entry in question yet.
    Behind {
        applied: u64,
    },
    /// The replica has no such state.
    Missing,
}

impl<T> Answer<T> {
    pub(super) fn put(self, out: &mut BytesMut, put_known: impl FnOnce(T, &mut BytesMut)) {
        match self {
            Self::Known(known) => {
                out.put_u8(outcome::DONE);
                put_known(known, out);
            }
            Self::Pending => out.put_u8(outcome::NOT_YET),
            Self::Behind { applied } => {
                out.put_u8(outcome::NOT_YET);
                out.put_u64(applied);
            }
            Self::Missing => out.put_u8(outcome::REJECTED),
        }
    }

    pub(super) fn read(bytes: Bytes, read_known: impl FnOnce(&mut Reader) -> Result<T, Malformed>) -> Self {
        let mut reader = Reader(bytes);
        match reader.u8() {
            Ok(outcome::DONE) => read_known(&mut reader).map_or(Self::Missing, Self::Known),
            Ok(outcome::NOT_YET) => reader.u64().map_or(Self::Pending, |applied| Self::Behind { applied }),
            _ => Self::Missing,
        }
    }
}

/// Returns whether a member has rejected a request about comparisons, because it runs a version before 0.7.0.
pub(super) fn is_of_earlier_version(answer: &Bytes) -> bool {
    answer.split_first() == Some((&outcome::REJECTED, MALFORMED))
}
