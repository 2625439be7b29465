//! The bytes of an entry. A large entry has two pieces, so that the caller can put a header before its data without a copy.

use bytes::Bytes;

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
