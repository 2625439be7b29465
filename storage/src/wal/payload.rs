//! The bytes of an entry. It may have two pieces, so that the caller can put a header before its data without a copy.

use bytes::Bytes;

/// A tail of this size is never copied. It would take most of the cache, so it leaves that soon.
pub(super) const LONG_TAIL_BYTES: usize = 4 << 20;

#[derive(Clone, Debug)]
pub(super) struct Payload {
    pub(super) head: Bytes,
    /// Boxed, because few entries have one.
    pub(super) tail: Option<Box<Bytes>>,
}

impl Payload {
    pub(super) fn len(&self) -> usize {
        self.head.len() + self.tail.as_ref().map_or(0, |tail| tail.len())
    }

    /// Copies an entry with a short tail into one piece. Such a tail may be a slice of a larger buffer, which the cache
    /// must not keep.
    pub(super) fn join_if_short(&mut self) {
        if let Some(tail) = self.tail.take_if(|tail| tail.len() < LONG_TAIL_BYTES) {
            self.head = [&self.head[..], &tail[..]].concat().into();
        }
    }

    /// Copies an entry that has two pieces.
    pub(super) fn joined(self) -> Bytes {
        match self.tail {
            None => self.head,
            Some(tail) => [&self.head[..], &tail[..]].concat().into(),
        }
    }
}

impl From<Bytes> for Payload {
    fn from(head: Bytes) -> Self {
        Self { head, tail: None }
    }
}
