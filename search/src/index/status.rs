//! The figures of an index, for FT.INFO, the metrics and the accounts of memory.

use quorate_keyspace::Buckets;

use super::Index;
use super::field::FieldIndex;

/// The estimated memory of indexes, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// What their present documents need.
    pub used: u64,
    /// What removed documents still take, until the next compaction.
    pub wasted: u64,
}

impl Memory {
    pub(crate) fn total(self) -> u64 {
        self.used + self.wasted
    }
}

/// The figures of an index in one shard, or their sum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexStatus {
    /// The name of the index.
    pub name: Vec<u8>,
    /// The documents that queries can find.
    pub documents: u64,
    /// The documents that are left out, because one of their values is invalid.
    pub failed_documents: u64,
    /// The key of one of those, and the reason.
    pub failure: Option<(Vec<u8>, String)>,
    /// Its estimated memory in bytes.
    pub bytes: u64,
    /// The part of `bytes` that vectors and their graphs take.
    pub vector_bytes: u64,
    /// The number of distinct words, counted for each field.
    pub words: u64,
    /// The number of pairs of a word and a document.
    pub records: u64,
    /// The vectors that queries compare one by one, because they are not in their graph yet.
    pub unlinked_vectors: u64,
    /// The buckets of the shard that a rescan has yet to compare with the index.
    pub pending_buckets: u64,
    /// The number of the shard's buckets.
    pub buckets: u64,
    /// For how long its oldest change has been waiting for the indexer, in milliseconds. Queries wait for such changes.
    pub lag_ms: u64,
}

impl IndexStatus {
    /// Adds the figures of another shard.
    pub fn add(&mut self, other: &Self) {
        self.documents += other.documents;
        self.failed_documents += other.failed_documents;
        self.failure = self.failure.take().or_else(|| other.failure.clone());
        self.bytes += other.bytes;
        self.vector_bytes += other.vector_bytes;
        self.words += other.words;
        self.records += other.records;
        self.unlinked_vectors += other.unlinked_vectors;
        self.pending_buckets += other.pending_buckets;
        self.buckets += other.buckets;
        self.lag_ms = self.lag_ms.max(other.lag_ms);
    }

    /// How much of the index is complete, from 0 to 1.
    pub fn progress(&self) -> f64 {
        1.0 - self.pending_buckets as f64 / self.buckets.max(1) as f64
    }
}

impl Index {
    fn vector_memory(&self) -> Memory {
        let vectors = || self.fields.iter().filter_map(FieldIndex::vectors);
        let all: usize = vectors().map(|index| index.bytes()).sum();
        let wasted: usize = vectors().map(|index| index.wasted_bytes()).sum();
        Memory { used: (all - wasted) as u64, wasted: wasted as u64 }
    }

    pub(crate) fn memory(&self) -> Memory {
        let all = self.documents.bytes() + self.fields.iter().map(FieldIndex::bytes).sum::<usize>();
        let weights = self.documents.weights();
        let wasted = (all as u128 * u128::from(weights.dead) / u128::from(weights.all.max(1))) as usize;

        // The definition exists encoded and parsed, and its stopwords and prefixes have a third copy.
        let definition = 3 * self.encoded.len();
        let vectors = self.vector_memory();
        Memory { used: (definition + all - wasted) as u64 + vectors.used, wasted: wasted as u64 + vectors.wasted }
    }

    /// `owned` are the buckets of the shard.
    pub(crate) fn status(&self, owned: Buckets) -> IndexStatus {
        let failed = self.documents.failed();
        let pending = self.rescan.map_or(0, |rescan| (rescan.buckets & owned).count_ones().max(1));

        IndexStatus {
            name: self.definition.name.clone(),
            documents: self.documents.live().len(),
            failed_documents: failed.len(),
            failure: self.last_failure.clone().filter(|_| !failed.is_empty()),
            bytes: self.memory().used,
            vector_bytes: self.vector_memory().used,
            words: self.texts().map(|index| index.words().len() as u64).sum(),
            records: self.texts().map(|index| index.records()).sum(),
            unlinked_vectors: self
                .fields
                .iter()
                .filter_map(FieldIndex::vectors)
                .map(|index| index.unlinked_count())
                .sum(),
            pending_buckets: pending.into(),
            buckets: owned.count_ones().max(pending).into(),
            lag_ms: 0,
        }
    }
}
