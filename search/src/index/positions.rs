//! The positions of the words of one text field, for phrases and `SLOP`.
//!
//! Invariant: no result depends on whether positions are stored. For a document without them, a query splits its texts
//! into words again. So each replica can give them up when it lacks memory, and they count towards no limit.

use super::varint;
use crate::growth;
use crate::renumbering::Renumbering;

/// The lowest bit of an entry that begins a document.
const IS_DOCUMENT: u64 = 1;

/// The positions of one word.
#[derive(Default)]
struct List {
    /// Each document, followed by its positions. An entry is the difference from the previous one of its kind, above
    /// the bit [`IS_DOCUMENT`].
    bytes: Vec<u8>,
    last_document: u32,
    last_position: u32,
}

impl Clone for List {
    /// Keeps the capacity, which [`Positions::bytes`] has counted.
    fn clone(&self) -> Self {
        Self { bytes: growth::copy(&self.bytes), ..*self }
    }
}

impl List {
    #[inline]
    fn push(&mut self, document: u32, position: u32) {
        if document != self.last_document || self.bytes.is_empty() {
            varint::push(&mut self.bytes, u64::from(document - self.last_document) << 1 | IS_DOCUMENT);
            self.last_document = document;
            self.last_position = 0;
        }

        varint::push(&mut self.bytes, u64::from(position - self.last_position) << 1);
        self.last_position = position;
    }

    fn compact(&mut self, renumbering: &Renumbering) {
        let former = std::mem::take(self);
        self.bytes.reserve_exact(former.bytes.len());

        let mut cursor = Cursor::new(&former.bytes);
        while cursor.document != Cursor::END {
            match renumbering.get(cursor.document) {
                Some(document) => cursor.advance(|position| self.push(document, position)),
                None => cursor.advance(drop),
            }
        }
        self.bytes.shrink_to_fit();
    }
}

/// Reads the positions of one word. Cursors compare by their documents first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cursor<'a> {
    /// The document whose positions come next, or [`Cursor::END`].
    pub(crate) document: u32,
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    const END: u32 = u32::MAX;

    fn new(bytes: &'a [u8]) -> Self {
        let mut cursor = Self { document: 0, rest: bytes };
        cursor.advance(drop);
        cursor
    }

    /// Passes the positions in its document to `each`, and moves to the next document.
    #[inline]
    pub(crate) fn advance(&mut self, mut each: impl FnMut(u32)) {
        let mut position = 0;
        while let Some(entry) = varint::take(&mut self.rest) {
            let difference = (entry >> 1) as u32;
            if entry & IS_DOCUMENT != 0 {
                self.document += difference;
                return;
            }
            position += difference;
            each(position);
        }
        self.document = Self::END;
    }
}

#[derive(Clone, Default)]
pub(crate) struct Positions {
    /// By the numbers of the words. The last words may have none.
    lists: Vec<List>,
    list_bytes: usize,
}

impl Positions {
    /// About the most memory that this many occurrences of this many words need.
    pub(super) fn estimate(words: usize, occurrences: u64) -> u64 {
        const WORD_BYTES: u64 = 48;
        const OCCURRENCE_BYTES: u64 = 3;

        words as u64 * WORD_BYTES + occurrences * OCCURRENCE_BYTES
    }

    /// Documents and their positions must come in ascending order.
    #[inline]
    pub(super) fn push(&mut self, word: u32, document: u32, position: u32) {
        let word = word as usize;
        if word >= self.lists.len() {
            growth::reserve(&mut self.lists, word + 1);
            self.lists.resize_with(word + 1, List::default);
        }

        let list = &mut self.lists[word];
        let capacity = list.bytes.capacity();
        list.push(document, position);
        self.list_bytes += list.bytes.capacity() - capacity;
    }

    pub(crate) fn of_word(&self, word: u32) -> Cursor<'_> {
        Cursor::new(self.lists.get(word as usize).map_or(&[], |list| &list.bytes))
    }

    pub(super) fn compact(&mut self, words: &Renumbering, documents: &Renumbering) {
        words.apply_to_column(&mut self.lists);
        self.lists.iter_mut().for_each(|list| list.compact(documents));
        self.list_bytes = self.lists.iter().map(|list| list.bytes.capacity()).sum();
    }

    pub(super) fn bytes(&self) -> usize {
        self.lists.capacity() * size_of::<List>() + self.list_bytes
    }
}
