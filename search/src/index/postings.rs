//! The documents of one word in one field.

use roaring::RoaringBitmap;

use super::varint;
use crate::growth;
use crate::renumbering::Renumbering;

/// The documents of a word, in ascending order.
#[derive(Default)]
pub(crate) struct Postings {
    /// For each document: the difference between its number and the previous one, and the frequency.
    bytes: Vec<u8>,
    last_document: u32,
    len: u32,
}

impl Clone for Postings {
    /// Keeps the capacity, which its field has counted.
    fn clone(&self) -> Self {
        Self { bytes: growth::copy(&self.bytes), ..*self }
    }
}

impl Postings {
    #[inline]
    pub(super) fn push(&mut self, document: u32, frequency: u32) {
        varint::push(&mut self.bytes, (document - self.last_document).into());
        varint::push(&mut self.bytes, frequency.into());
        self.last_document = document;
        self.len += 1;
    }

    /// The number of documents, including dead ones.
    pub(crate) fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Each document with its frequency.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, u32)> {
        let mut rest = &self.bytes[..];
        let mut document = 0;
        std::iter::from_fn(move || {
            document += varint::take(&mut rest)? as u32;
            Some((document, varint::take(&mut rest)? as u32))
        })
    }

    /// The documents, including dead ones.
    pub(crate) fn documents(&self) -> RoaringBitmap {
        self.iter().map(|(document, _)| document).collect()
    }

    /// Removes the dead documents. Returns how often the word occurs in the others.
    pub(super) fn compact(&mut self, renumbering: &Renumbering) -> u64 {
        let former = std::mem::take(self);
        self.bytes.reserve_exact(former.bytes.len());

        let mut occurrences = 0;
        for (document, frequency) in former.iter() {
            if let Some(new) = renumbering.get(document) {
                self.push(new, frequency);
                occurrences += u64::from(frequency);
            }
        }
        self.bytes.shrink_to_fit();
        occurrences
    }
}
