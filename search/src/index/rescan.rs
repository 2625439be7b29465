//! A *rescan* compares the keys of some buckets with the index, when their changes are not known one by one.
//!
//! It runs in pieces, each on a newer view. That is exact, because the changes between two pieces reach the index as usual: a key
//! either stays unchanged until the scan finds it, or is indexed because it has changed.

use quorate_keyspace::{ALL_BUCKETS, Buckets, Document};

use super::{Index, Update};

/// The position of a rescan. It scans the lowest bucket first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rescan {
    /// The buckets that are not complete.
    pub(crate) buckets: Buckets,
    /// The position in the lowest of those.
    pub(crate) cursor: u64,
}

impl Index {
    pub(crate) fn begin_rescan(&mut self, buckets: Buckets) {
        self.documents.doubt(buckets);
        let pending = self.rescan.map_or(0, |rescan| rescan.buckets);
        self.rescan = Some(Rescan { buckets: buckets | pending, cursor: 0 });
    }

    /// Begins a rescan that indexes every document again, even if its revision is the same.
    pub(crate) fn begin_rebuild(&mut self) {
        self.documents.forget_revisions();
        self.begin_rescan(ALL_BUCKETS);
    }

    /// Records how far the rescan has got. At its end, the documents that it has not found are gone.
    pub(crate) fn continue_rescan(&mut self, position: Rescan) {
        self.rescan = Some(position).filter(|position| position.buckets != 0);
        if self.rescan.is_none() {
            self.documents.take_unconfirmed().into_iter().for_each(|number| self.remove(number));
        }
    }
}

impl Update<'_> {
    /// Compares a document that the rescan has found with the index. Returns the work, in about tenths of a microsecond.
    pub(crate) fn found(&mut self, document: &Document<'_>) -> usize {
        let definition = &self.index.definition;
        if document.source() != definition.source || !definition.covers(document.key()) {
            return 0;
        }

        let documents = &self.index.documents;
        match documents.number_of(document.key()) {
            Some(number) if documents.entry(number).revision == document.revision() => {
                let bucket = self.bucket_of(document.key());
                self.index.documents.confirm(number, bucket);
                1
            }
            former => self.insert(document, former),
        }
    }
}
