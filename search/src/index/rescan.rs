//! A *rescan* compares the keys of some buckets with the index, when their changes are not known one by one.
//!
//! Its first pass removes the documents whose keys are gone, and its second one indexes the new and changed keys. In
//! this order, the index never holds the old and the new documents together, which could exceed its limit.
//!
//! It runs in pieces, each on a newer view. That is exact, because the changes between two pieces reach the index as
//! usual: a key either stays unchanged until the scan finds it, or is indexed because it has changed.

use quorate_keyspace::{ALL_BUCKETS, Buckets, Document};

use super::{Index, Update};

/// What a rescan does with the keys that it finds, in the order of its passes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pass {
    /// It confirms their documents. At the end, it removes all others.
    Pruning,
    Indexing,
}

/// The position of a rescan. Each pass scans the lowest bucket first.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Rescan {
    /// The buckets that the first pass has yet to scan.
    unpruned: Buckets,
    /// The buckets that are not complete.
    pub(crate) buckets: Buckets,
    /// The position in the present bucket.
    pub(crate) cursor: u64,
}

impl Rescan {
    pub(crate) fn pass(self) -> Pass {
        if self.unpruned == 0 { Pass::Indexing } else { Pass::Pruning }
    }

    /// The bucket that it is scanning. `None` at its end.
    pub(crate) fn bucket(self) -> Option<u8> {
        let pending = if self.pass() == Pass::Pruning { self.unpruned } else { self.buckets };
        (pending != 0).then(|| pending.trailing_zeros() as u8)
    }

    /// Moves on to this cursor, or else to the next bucket.
    pub(crate) fn advance(&mut self, cursor: Option<u64>) {
        self.cursor = cursor.unwrap_or(0);
        if cursor.is_none() {
            let pending = if self.pass() == Pass::Pruning { &mut self.unpruned } else { &mut self.buckets };
            *pending &= *pending - 1;
        }
    }
}

impl Index {
    /// Begins a rescan of buckets in which any key may have changed.
    pub(crate) fn begin_rescan(&mut self, buckets: Buckets) {
        self.documents.doubt(buckets);
        let unpruned = if self.documents.has_unconfirmed() { buckets } else { 0 };
        self.extend_rescan(unpruned, buckets);
    }

    /// Begins a rescan of buckets of which the index only lacks some documents.
    pub(super) fn begin_indexing(&mut self, buckets: Buckets) {
        self.extend_rescan(0, buckets);
    }

    fn extend_rescan(&mut self, unpruned: Buckets, buckets: Buckets) {
        let pending = self.rescan.unwrap_or_default();
        self.rescan =
            Some(Rescan { unpruned: unpruned | pending.unpruned, buckets: buckets | pending.buckets, cursor: 0 });
    }

    /// Begins a rescan that indexes every document again, even if its revision is the same.
    pub(crate) fn begin_rebuild(&mut self) {
        self.documents.forget_revisions();
        self.fingerprints.forget();
        self.begin_rescan(ALL_BUCKETS);
    }

    /// Records how far the rescan has got. After its first pass, the documents that it has not found are gone.
    pub(crate) fn continue_rescan(&mut self, position: Rescan) {
        self.rescan = Some(position).filter(|position| position.bucket().is_some());
        if position.pass() == Pass::Indexing {
            self.documents.take_unconfirmed().into_iter().for_each(|number| self.remove(number));
        }
    }
}

impl Update<'_> {
    /// Compares a document that the rescan has found with the index. Returns the work of indexing it, in about tenths
    /// of a microsecond.
    pub(crate) fn found(&mut self, document: &Document<'_>, pass: Pass) -> usize {
        let definition = &self.index.definition;
        if document.source() != definition.source || !definition.covers(document.key()) {
            return 0;
        }

        let former = self.index.documents.number_of(document.key());
        if pass == Pass::Pruning {
            let bucket = self.bucket_of(document.key());
            former.inspect(|number| self.index.documents.confirm(*number, bucket));
            return 0;
        }

        let is_current =
            former.is_some_and(|number| self.index.documents.entry(number).revision == document.revision());
        if is_current { 0 } else { self.insert(document, former) }
    }
}
