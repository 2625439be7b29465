//! How far a peer has got within buckets that take several pages, so that a round after an interruption continues
//! there.

use std::collections::BTreeMap;

use crate::base::buckets::Buckets;
use crate::state::sites::held::PartId;
use crate::state::sites::peers::indexes;

/// A place among the cells of a key, in the order in which rounds send them. The default precedes all.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CellPlace {
    /// See [`changes`](super::changes).
    pub(super) section: u16,
    pub(super) name: Vec<u8>,
}

/// The pages of a key that the peer [holds back](crate::state::sites::held).
#[derive(Clone, Copy, Debug)]
pub(super) struct Chain {
    /// The checksum of the first one, which tells the chains of a key apart.
    pub(super) first: u64,
    pub(super) last: PartId,
    /// The size of their cells.
    pub(super) bytes: u64,
}

/// The peer has all changes before a place in a bucket, up to a revision.
#[derive(Clone, Debug)]
pub(super) struct Bookmark {
    pub(super) db: u16,
    pub(super) key: Vec<u8>,
    pub(super) cell: CellPlace,
    pub(super) revision: u64,
    /// The peer has those of this key only as long as it holds this chain.
    pub(super) chain: Option<Chain>,
}

/// What a sender learns from the fate of a page.
#[derive(Clone, Debug, Default)]
pub struct Receipt {
    pub(super) buckets: Buckets,
    /// Where the page ends, if it does not complete its bucket and the peer has promised to sync it.
    pub(super) end: Option<Bookmark>,
    pub(super) is_last: bool,
    /// Whether its bucket exceeds a page.
    pub(super) is_large: bool,
    /// Whether it continues a chain.
    pub(super) follows_parts: bool,
}

/// The bookmarks of one sender. They are valid while the list of sites stays the same.
#[derive(Clone, Default)]
pub struct Bookmarks {
    /// Invariant: within a bucket, the places descend and the revisions ascend.
    marks: BTreeMap<usize, Vec<Bookmark>>,
    /// Rounds send these buckets last, in this order.
    postponed: Vec<Buckets>,
}

impl Bookmarks {
    /// The peer has accepted a page, and all earlier ones of its round.
    pub fn accept(&mut self, receipt: Receipt) {
        if receipt.is_last {
            self.marks.retain(|bucket, _| receipt.buckets >> bucket & 1 == 0);
            self.postponed.retain(|bucket| bucket & receipt.buckets == 0);
        } else if let Some((new, bucket)) = receipt.end.zip(indexes(receipt.buckets).next()) {
            let marks = self.marks.entry(bucket).or_default();
            marks.retain(|old| (old.db, &old.key, &old.cell) > (new.db, &new.key, &new.cell));
            marks.push(new);
        }
    }

    /// The peer has rejected a page after it has accepted all earlier ones. If the page continues a key, the peer may
    /// have dropped the earlier pages of that key, so the next round sends them again.
    #[doc(hidden)]
    pub fn reject(&mut self, receipt: &Receipt) {
        if !receipt.follows_parts {
            return;
        }

        let of_buckets = self.marks.iter_mut().filter(|(bucket, _)| receipt.buckets >> **bucket & 1 == 1);
        for mark in of_buckets.flat_map(|(_, marks)| marks).filter(|mark| mark.chain.is_some()) {
            (mark.cell, mark.chain) = (CellPlace::default(), None);
        }
    }

    /// A page was lost. If its bucket is large, it must not keep the others waiting, however often that happens.
    pub fn postpone(&mut self, receipt: &Receipt) {
        if receipt.is_large {
            self.postponed.retain(|bucket| bucket & receipt.buckets == 0);
            self.postponed.push(receipt.buckets);
        }
    }

    /// The part of `buckets` that a round sends first.
    pub(super) fn first_of(&self, buckets: Buckets) -> Buckets {
        let others = self.postponed.iter().fold(!0, |others, bucket| others & !bucket);
        [others].iter().chain(&self.postponed).map(|next| next & buckets).find(|next| *next != 0).unwrap_or(0)
    }

    /// The revisions after which the peer lacks the changes of a key. It has those of the bucket up to `since`.
    pub(super) fn starts(&self, bucket: usize, db: u16, key: &[u8], since: u64) -> Starts {
        let mut starts = Starts { lowest: since, before: Vec::new(), held: Vec::new(), chain: None };
        // The peer has dropped the chains of earlier revisions when it has completed the bucket.
        for mark in self.marks.get(&bucket).into_iter().flatten().filter(|mark| mark.revision > since) {
            match (mark.db, &mark.key[..]).cmp(&(db, key)) {
                std::cmp::Ordering::Greater => starts.lowest = starts.lowest.max(mark.revision),
                std::cmp::Ordering::Equal => starts.add(mark),
                std::cmp::Ordering::Less => {}
            }
        }
        starts
    }
}

/// See [`Bookmarks::starts`].
pub(super) struct Starts {
    pub(super) lowest: u64,
    /// The peer has merged the cells before each of these places up to its revision.
    before: Vec<(CellPlace, u64)>,
    /// The same for the cells in `chain`, which a round that omits them must continue.
    held: Vec<(CellPlace, u64)>,
    pub(super) chain: Option<Chain>,
}

impl Starts {
    /// Adds a bookmark within the key. It must be newer than those that were added before.
    fn add(&mut self, mark: &Bookmark) {
        let Some(chain) = mark.chain else { return self.before.push((mark.cell.clone(), mark.revision)) };
        if self.chain.is_some_and(|older| older.first != chain.first) {
            self.abandon_chain();
        }
        self.held.push((mark.cell.clone(), mark.revision));
        self.chain = Some(chain);
    }

    /// Makes the round send the cells again that the peer holds back.
    pub(super) fn abandon_chain(&mut self) {
        self.held.clear();
        self.chain = None;
    }

    /// The revision for the cell at a place.
    pub(super) fn at(&self, section: u16, name: &[u8]) -> u64 {
        let later =
            self.before.iter().chain(&self.held).filter(|(end, _)| (section, name) < (end.section, &end.name[..]));
        later.fold(self.lowest, |start, (_, revision)| start.max(*revision))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_that_has_failed_last_holds_up_no_other() {
        let mut bookmarks = Bookmarks::default();
        for buckets in [1, 4, 1] {
            bookmarks.postpone(&Receipt { buckets, is_large: true, ..Receipt::default() });
        }
        assert_eq!([7, 5, 1, 0].map(|left| bookmarks.first_of(left)), [2, 4, 1, 0]);
    }
}
