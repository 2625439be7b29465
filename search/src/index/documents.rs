//! The documents of an index, and their numbers.
//!
//! A document gets the next number when it changes, so the structures of the fields only append. Its old number
//! becomes *dead*: queries ignore it, and the next compaction removes it from those structures. `fingerprint.rs` has
//! the exception.
//!
//! Documents share words, so only a compaction shows how much memory the dead ones took. Until then, their *weight*
//! estimates their part: the number of their words, tags and other values.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quorate_keyspace::eviction::Policy;
use quorate_keyspace::{Buckets, Document};
use roaring::RoaringBitmap;

use crate::growth;
use crate::renumbering::Renumbering;

/// In place of the expiry of a document that has none.
const NEVER: u64 = u64::MAX;
/// No key has this revision.
const NO_REVISION: u64 = 0;
/// A key's allocation besides its bytes, on average.
const KEY_BYTES: usize = 24;
/// An element of `expiries`, with its share of the tree.
const EXPIRY_BYTES: usize = 28;
/// The weight of a document without values.
const LEAST_WEIGHT: u32 = 4;

/// What the index knows of a document.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) key: Arc<[u8]>,
    pub(crate) revision: u64,
    /// When the key or the next of its fields expires, or [`NEVER`].
    expiry_ms: u64,
    /// Whether the key itself expires.
    has_ttl: bool,
    bucket: u8,
    pub(super) weight: u32,
    /// The number of its indexed words, and how often the most frequent word or stem occurs. Each occurrence counts
    /// with the weight of its field.
    pub(crate) words: u32,
    pub(crate) top_frequency: u32,
}

impl Entry {
    pub(super) fn new(document: &Document<'_>, bucket: u8) -> Self {
        Self {
            key: document.key().into(),
            revision: document.revision(),
            expiry_ms: document.next_expiry_ms().unwrap_or(NEVER),
            has_ttl: document.has_ttl(),
            bucket,
            weight: LEAST_WEIGHT,
            words: 0,
            top_frequency: 0,
        }
    }
}

/// Whether a document is in the structures of the fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Indexed {
    Yes,
    /// One of its values is invalid.
    Failed,
    /// The definition's filter rejects it.
    Excluded,
}

/// A number of documents, including those that have failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DocumentCount {
    /// All documents.
    pub all: u64,
    /// The documents whose keys have a TTL.
    pub with_ttl: u64,
}

/// Sums of the weights of an index's documents.
#[derive(Clone, Copy, Default)]
pub(super) struct Weights {
    /// Of all documents, including the dead ones.
    pub(super) all: u64,
    pub(super) dead: u64,
}

#[derive(Clone, Default)]
pub(crate) struct Documents {
    numbers: HashMap<Arc<[u8]>, u32>,
    entries: Vec<Entry>,
    live: RoaringBitmap,
    failed: RoaringBitmap,
    /// The excluded documents in which something expires. The others have no number.
    excluded: RoaringBitmap,
    /// The documents whose keys have a TTL.
    with_ttl: RoaringBitmap,
    /// During a rescan: the documents that it has to find again.
    unconfirmed: RoaringBitmap,
    expiries: BTreeSet<(u64, u32)>,
    key_bytes: usize,
    /// The sum of the words of the live documents.
    words: u64,
    weights: Weights,
}

impl Documents {
    /// The documents that queries can find.
    pub(crate) fn live(&self) -> &RoaringBitmap {
        &self.live
    }

    pub(super) fn failed(&self) -> &RoaringBitmap {
        &self.failed
    }

    #[inline]
    pub(crate) fn entry(&self, number: u32) -> &Entry {
        &self.entries[number as usize]
    }

    pub(crate) fn number_of(&self, key: &[u8]) -> Option<u32> {
        self.numbers.get(key).copied()
    }

    pub(super) fn next_number(&self) -> u32 {
        self.entries.len() as u32
    }

    pub(crate) fn count(&self) -> DocumentCount {
        DocumentCount { all: self.numbers.len() as u64, with_ttl: self.with_ttl.len() }
    }

    /// The disjoint sets of the documents that a policy may evict.
    pub(crate) fn evictable(&self, policy: Policy) -> Vec<&RoaringBitmap> {
        if policy.is_volatile { vec![&self.with_ttl] } else { vec![&self.live, &self.failed, &self.excluded] }
    }

    pub(super) fn weights(&self) -> Weights {
        self.weights
    }

    pub(crate) fn average_words(&self) -> f64 {
        self.words as f64 / self.live.len().max(1) as f64
    }

    /// Gives a document the next number. Its former version must have been removed.
    pub(super) fn push(&mut self, entry: Entry, indexed: Indexed) {
        let number = self.next_number();
        match indexed {
            Indexed::Yes => self.live.insert(number),
            Indexed::Failed => self.failed.insert(number),
            Indexed::Excluded => self.excluded.insert(number),
        };
        if entry.has_ttl {
            self.with_ttl.insert(number);
        }
        if entry.expiry_ms != NEVER {
            self.expiries.insert((entry.expiry_ms, number));
        }

        self.key_bytes += KEY_BYTES + entry.key.len();
        self.words += u64::from(entry.words);
        self.weights.all += u64::from(entry.weight);
        self.numbers.insert(entry.key.clone(), number);
        growth::push(&mut self.entries, entry);
    }

    /// Records a new version of a document that keeps its number.
    pub(super) fn revise(&mut self, number: u32, document: &Document<'_>, bucket: u8) {
        self.confirm(number, bucket);
        let entry = &mut self.entries[number as usize];
        entry.revision = document.revision();

        let expiry_ms = document.next_expiry_ms().unwrap_or(NEVER);
        if expiry_ms != entry.expiry_ms {
            self.expiries.remove(&(entry.expiry_ms, number));
            self.expiries.extend((expiry_ms != NEVER).then_some((expiry_ms, number)));
            entry.expiry_ms = expiry_ms;
        }

        entry.has_ttl = document.has_ttl();
        if entry.has_ttl {
            self.with_ttl.insert(number);
        } else {
            self.with_ttl.remove(number);
        }
    }

    pub(super) fn remove(&mut self, number: u32) {
        let entry = &self.entries[number as usize];
        self.numbers.remove(&entry.key);
        self.expiries.remove(&(entry.expiry_ms, number));
        self.words -= u64::from(entry.words);
        self.weights.dead += u64::from(entry.weight);

        for set in [&mut self.live, &mut self.failed, &mut self.excluded, &mut self.with_ttl, &mut self.unconfirmed] {
            set.remove(number);
        }
    }

    /// When the next document or field expires.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.expiries.first().map(|(at_ms, _)| *at_ms)
    }

    /// The keys of the documents that have expired by this time, or of which fields have.
    pub(super) fn expired_keys(&self, now_ms: u64) -> Vec<Arc<[u8]>> {
        self.expiries.range(..=(now_ms, u32::MAX)).map(|(_, number)| self.entry(*number).key.clone()).collect()
    }

    /// Begins a rescan of these buckets.
    pub(super) fn doubt(&mut self, buckets: Buckets) {
        let known = &self.live | &self.failed | &self.excluded;
        let doubted = known.into_iter().filter(|number| buckets >> self.entries[*number as usize].bucket & 1 == 1);
        self.unconfirmed.extend(doubted);
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    /// Makes the next rescan index every document again.
    pub(super) fn forget_revisions(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.revision = NO_REVISION);
    }

    /// Records that a rescan has found a document's key.
    pub(super) fn confirm(&mut self, number: u32, bucket: u8) {
        self.unconfirmed.remove(number);
        self.entries[number as usize].bucket = bucket;
    }

    /// Ends the first pass of a rescan, and returns the documents that it has not found.
    pub(super) fn take_unconfirmed(&mut self) -> RoaringBitmap {
        std::mem::take(&mut self.unconfirmed)
    }

    /// Removes the dead numbers.
    pub(super) fn compact(&mut self) -> Renumbering {
        let renumbering = Renumbering::keeping(&(&self.live | &self.failed | &self.excluded), self.entries.len());
        renumbering.apply_to_column(&mut self.entries);
        for set in [&mut self.live, &mut self.failed, &mut self.excluded, &mut self.with_ttl, &mut self.unconfirmed] {
            renumbering.apply_to_set(set);
        }

        let renumbered = |old: u32| renumbering.get(old).expect("only dead documents are removed");
        self.numbers.values_mut().for_each(|number| *number = renumbered(*number));
        self.numbers.shrink_to(2 * self.numbers.len());
        self.expiries = self.expiries.iter().map(|(at_ms, number)| (*at_ms, renumbered(*number))).collect();
        self.key_bytes = self.entries.iter().map(|entry| KEY_BYTES + entry.key.len()).sum();
        self.weights = Weights { all: self.weights.all - self.weights.dead, dead: 0 };
        renumbering
    }

    pub(super) fn bytes(&self) -> usize {
        let table = self.numbers.capacity() * (size_of::<(Arc<[u8]>, u32)>() + 1) * 8 / 7;
        table + self.entries.capacity() * size_of::<Entry>() + self.key_bytes + self.expiries.len() * EXPIRY_BYTES
    }
}
