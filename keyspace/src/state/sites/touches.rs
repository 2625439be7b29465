//! Touches: the parts of keys that the running command has written, in a tenant with sites.
//!
//! Only the touch of a document holds values. After the command, [`shadows`](super::shadows) reads all others from the
//! visible key.

use quorate_json::Change;

use crate::types::stream::Id;

/// A write to a part of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Touch {
    /// Sets or removes a field or a member.
    Element(Vec<u8>),
    /// Sets or removes the TTL of a field, or removes the field.
    FieldExpiry(Vec<u8>),
    /// Adds to a string (with the empty name), a field or a score. A floating-point increment names no amount: the
    /// difference to the new value counts, so that rounding errors do not accumulate.
    Increment(Vec<u8>, Option<i64>),
    /// Removes elements from a list at an index, and inserts others there.
    Splice { index: usize, removed: usize, inserted: usize },
    /// Replaces the element of a list at an index.
    Replace(usize),
    /// Changes at most the last id of a stream. The touches below include this.
    LastId,
    /// Adds or deletes an entry of a stream.
    Entry(Id),
    /// Lets a consumer group begin after an id, or destroys it.
    Group(Vec<u8>, Option<Id>),
    /// May advance the frontier of a consumer group, which was at this id.
    Acks(Vec<u8>, Id),
    /// Changes values within a JSON document.
    Document(Box<DocumentEdit>),
}

/// One round of edits in a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DocumentEdit {
    pub(crate) change: Change,
    pub(crate) replacement: Replacement,
    /// The document before the edits, if its cell omits that.
    pub(crate) former_text: Option<Vec<u8>>,
}

/// What it means if an edit replaces a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replacement {
    Write,
    Increment,
}

impl Touch {
    pub(super) fn document_edit(&self) -> Option<&DocumentEdit> {
        if let Self::Document(edit) = self { Some(edit) } else { None }
    }

    pub(crate) fn element(name: &[u8]) -> Self {
        Self::Element(name.to_vec())
    }

    /// The field or the member that it concerns.
    pub(crate) fn name(&self) -> Option<&[u8]> {
        match self {
            Self::Element(name) | Self::FieldExpiry(name) | Self::Increment(name, _) => Some(name),
            _ => None,
        }
    }

    pub(crate) fn inserted(index: usize, count: usize) -> Self {
        Self::Splice { index, removed: 0, inserted: count }
    }

    pub(crate) fn removed(positions: std::ops::Range<usize>) -> Self {
        Self::Splice { index: positions.start, removed: positions.len(), inserted: 0 }
    }
}

/// What a command has done to one key.
#[derive(Default)]
pub(crate) struct Touched {
    /// It has set or removed the key.
    pub(crate) is_replaced: bool,
    /// It has changed a collection in place, so it must report touches.
    pub(crate) is_edited: bool,
    /// It has set or cleared the key's TTL.
    pub(crate) has_expiry: bool,
    /// If there are any, they describe the whole change of the value.
    pub(crate) touches: Vec<Touch>,
}

impl Touched {
    /// A write of the whole key with its TTL, or its removal.
    pub(crate) const WHOLE: Self = Self { is_replaced: true, is_edited: false, has_expiry: true, touches: Vec::new() };

    /// Whether the new value replaces all cells.
    pub(crate) fn is_whole(&self) -> bool {
        debug_assert!(!self.is_edited || !self.touches.is_empty(), "a handler has edited a key without a touch");
        self.touches.is_empty() && (self.is_replaced || self.is_edited)
    }
}

/// The keys that the running command has written. Empty between commands.
#[derive(Default)]
pub(crate) struct Touches {
    pub(crate) keys: Vec<(u16, Vec<u8>, Touched)>,
    /// The number of cells that the command has changed. Scripts pay for them.
    pub(crate) work: usize,
}

impl Touches {
    /// The record of a key. Only consecutive changes of a key share one.
    #[cold]
    pub(crate) fn of(&mut self, db: u16, key: &[u8]) -> &mut Touched {
        if self.keys.last().is_none_or(|(last_db, last, _)| (*last_db, last.as_slice()) != (db, key)) {
            self.keys.push((db, key.to_vec(), Touched::default()));
        }
        let last = self.keys.len() - 1;
        &mut self.keys[last].2
    }
}
