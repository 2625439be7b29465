//! The log's metrics, as atomic counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::histogram::{Buckets, Histogram};
use crate::stalls::Stalls;

/// Bucket bounds for the latency of a sync in microseconds; the last bucket has no bound.
pub const LATENCY_BOUNDS_US: [u64; 14] =
    [50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 102_400, 409_600, 1_638_400];

/// Bucket bounds for the size of a batch in bytes; the last bucket has no bound.
pub const BYTES_BOUNDS: [u64; 10] =
    [1 << 10, 1 << 12, 1 << 13, 1 << 14, 1 << 15, 1 << 16, 1 << 18, 1 << 20, 1 << 22, 1 << 24];

/// Bucket bounds for the number of operations per batch; the last bucket has no bound.
pub const OPS_BOUNDS: [u64; 9] = [1, 2, 4, 8, 16, 32, 64, 128, 512];

/// Counters since the log was opened.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WalStats {
    /// Latency of each sync, in microseconds.
    pub sync_us: Buckets,
    /// Size of each batch on disk, including padding.
    pub batch_bytes: Buckets,
    /// Operations in each batch.
    pub batch_ops: Buckets,
    /// Failed syncs. Any failure ends the log.
    pub sync_failures: u64,
    /// Batches with acknowledged but unsynced entries.
    pub unsynced_batches: u64,
    /// Background syncs so slow that the log waited for them.
    pub delayed_syncs: u64,
    /// Segment files with live records, including the active one.
    pub live_segments: u64,
    /// Segment files ready for use or reuse.
    pub spare_segments: u64,
    /// Size of all segment files.
    pub disk_bytes: u64,
    /// Bytes from the oldest live segment to the end of the log, which a restart has to read.
    pub live_bytes: u64,
    /// Number of reused segments.
    pub recycled: u64,
    /// Bytes in the write queue.
    pub queue_bytes: u64,
    /// Bytes of cached entries.
    pub cache_bytes: u64,
    /// Memory for the positions of all entries.
    pub index_bytes: u64,
    /// Entries read from the cache.
    pub cache_hits: u64,
    /// Entries read from disk.
    pub cache_misses: u64,
    /// Indexed entries of all groups.
    pub entries: u64,
}

/// The live counters behind [`WalStats`].
#[derive(Debug)]
pub(crate) struct Counters {
    sync_us: Histogram,
    pub(crate) slow_syncs: Stalls,
    batch_bytes: Histogram,
    batch_ops: Histogram,
    pub(crate) sync_failures: AtomicU64,
    pub(crate) unsynced_batches: AtomicU64,
    pub(crate) delayed_syncs: AtomicU64,
    pub(crate) live_segments: AtomicU64,
    pub(crate) spare_segments: AtomicU64,
    pub(crate) disk_bytes: AtomicU64,
    pub(crate) live_bytes: AtomicU64,
    pub(crate) recycled: AtomicU64,
    pub(crate) cache_hits: AtomicU64,
    pub(crate) cache_misses: AtomicU64,
    /// The time that the log's thread has spent on batches.
    pub(crate) busy_ns: AtomicU64,
}

impl Counters {
    pub(crate) fn new() -> Self {
        let zero = || AtomicU64::new(0);
        Self {
            sync_us: Histogram::with_bounds(&LATENCY_BOUNDS_US),
            slow_syncs: Stalls::default(),
            batch_bytes: Histogram::with_bounds(&BYTES_BOUNDS),
            batch_ops: Histogram::with_bounds(&OPS_BOUNDS),
            sync_failures: zero(),
            unsynced_batches: zero(),
            delayed_syncs: zero(),
            live_segments: zero(),
            spare_segments: zero(),
            disk_bytes: zero(),
            live_bytes: zero(),
            recycled: zero(),
            cache_hits: zero(),
            cache_misses: zero(),
            busy_ns: zero(),
        }
    }

    pub(crate) fn synced(&self, took: Duration) {
        self.sync_us.record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        self.slow_syncs.record(took);
    }

    pub(crate) fn wrote(&self, bytes: u64, ops: u64) {
        self.batch_bytes.record(bytes);
        self.batch_ops.record(ops);
    }

    /// Reads all fields but those under the log's lock.
    pub(crate) fn read(&self) -> WalStats {
        WalStats {
            sync_us: self.sync_us.buckets(),
            batch_bytes: self.batch_bytes.buckets(),
            batch_ops: self.batch_ops.buckets(),
            sync_failures: self.sync_failures.load(Relaxed),
            unsynced_batches: self.unsynced_batches.load(Relaxed),
            delayed_syncs: self.delayed_syncs.load(Relaxed),
            live_segments: self.live_segments.load(Relaxed),
            spare_segments: self.spare_segments.load(Relaxed),
            disk_bytes: self.disk_bytes.load(Relaxed),
            live_bytes: self.live_bytes.load(Relaxed),
            recycled: self.recycled.load(Relaxed),
            cache_hits: self.cache_hits.load(Relaxed),
            cache_misses: self.cache_misses.load(Relaxed),
            ..WalStats::default()
        }
    }
}
