//! Messages whose large pieces are shared instead of copied.

use bytes::{Bytes, BytesMut};

/// Data of this size is not copied on its way to the log or to a peer.
pub(crate) const SHARED_BYTES: usize = 4 << 20;

/// The consensus thread copies the data of an entry only up to this size. For shorter data, a copy costs less than
/// another piece.
pub(crate) const COPIED_BYTES: usize = 8 << 10;

/// Consecutive pieces of one message. Unlike [`Pieces`](crate::Pieces), it allocates nothing for a single piece.
#[derive(Clone, Debug, Default)]
pub struct Chain {
    /// The first piece.
    pub first: Bytes,
    /// The other pieces.
    pub rest: Vec<Bytes>,
}

impl Chain {
    /// The size of the message in bytes.
    pub fn size(&self) -> usize {
        self.first.len() + self.rest.iter().map(Bytes::len).sum::<usize>()
    }

    /// The message in one piece. Copies it if it has several.
    pub fn joined(&self) -> Bytes {
        if self.rest.is_empty() { self.first.clone() } else { self.pieces().concat().into() }
    }

    /// The message with `prefix` before it. Copies the first piece.
    #[must_use]
    pub fn after(&self, prefix: &[u8]) -> Self {
        Self { first: [prefix, &self.first[..]].concat().into(), rest: self.rest.clone() }
    }

    /// Appends a small message to `out`. Returns the pieces of a large one instead.
    pub(crate) fn put(&self, out: &mut BytesMut) -> Vec<Bytes> {
        if self.size() >= SHARED_BYTES {
            return self.pieces();
        }
        out.reserve(self.size());
        std::iter::once(&self.first).chain(&self.rest).for_each(|piece| out.extend_from_slice(piece));
        Vec::new()
    }

    fn pieces(&self) -> Vec<Bytes> {
        std::iter::once(&self.first).chain(&self.rest).filter(|piece| !piece.is_empty()).cloned().collect()
    }
}

impl From<Bytes> for Chain {
    fn from(first: Bytes) -> Self {
        Self { first, rest: Vec::new() }
    }
}
