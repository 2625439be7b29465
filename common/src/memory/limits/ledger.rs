//! Decides which of the bytes that the process has allocated count towards `maxmemory`. `unexplained.rs` finds those
//! that no account has.
//!
//! | bytes | count without a policy | count with an eviction policy |
//! |---|---|---|
//! | the stored data of all tenants, and their search indexes | yes | yes |
//! | the member's [overhead](Metrics::overhead) | yes | no |
//! | the clients of `default`, and *unexplained* bytes | yes | up to a fifth of the room that the other tenants' data leaves |
//! | other tenants' clients, feeds, work with a `Purpose`, and what a `Hold` covers | no | no |
//!
//! A member is a *cache* while `default` has an eviction policy. The figures derive from each other like this:
//!
//! | figure | is |
//! |---|---|
//! | `process_bytes` | the allocator's count |
//! | `all_allocated_bytes` | that, without other tenants' clients, feeds and work |
//! | `measured_bytes` | that, without the overhead, which is 0 unless the member is a cache |
//! | `unheld_bytes` | that, without what holds cover, but at least `least_counted_bytes` |
//! | `counted_in_cache` | the estimate of the data, and the *buffers*: clients and unexplained bytes, up to their fifth |
//! | `counted_bytes` | what limits apply to: `counted_in_cache` in a cache, and otherwise `unheld_bytes` |
//! | `allocated_bytes` | what INFO reports as `used_memory` |
//!
//! Only the member has an allocator to ask. For other roles, and in the simulator, estimates take its place.
//!
//! Invariant: with a policy, only stored data can take the other four fifths. So a cache has a *floor*, which no buffer
//! moves. Unexplained bytes count only once they have lasted for some seconds, so the copies of entries in flight evict
//! nothing. Nor do those that the sessions of other tenants may have caused.
//!
//! Invariant: data counts at least as its estimate, which is what a restart or a snapshot needs. The allocator sees
//! less while values share memory, as after COPY.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::memory::sample;
use crate::memory::shard_sizes::ShardSizes;
use crate::metrics::Metrics;

/// Clients and unexplained bytes may take one of this many parts of a cache's room.
const BUFFER_PARTS: u64 = 5;
/// With a policy, this much of what does not count is left out of `used_memory` too, like the overhead.
const UNREPORTED_BYTES: u64 = 32 << 20;
/// Room for a few of the largest requests.
const LEAST_CLIENT_LIMIT: u64 = 256 << 20;

// The estimates that replicas report.
impl Metrics {
    /// Records the estimated memory of the data. Invariant: what was removed is freed by now, or has a
    /// [`Hold`](crate::memory::Hold).
    pub fn note_data(&self, bytes: u64) {
        self.note(|metrics| &metrics.ledger.data, bytes);
        if self.is_of_default() {
            self.note(|metrics| &metrics.ledger.cache_data, bytes);
        }
    }

    /// What this replica has recorded with [`Metrics::note_data`].
    #[inline]
    pub fn own_data(&self) -> u64 {
        self.ledger.data.own()
    }

    /// The ledger's part of [`Metrics::note_indexes`].
    pub(super) fn note_indexes_in_ledger(&self, bytes: u64) {
        self.note(|metrics| &metrics.ledger.indexes, bytes);
        if self.is_of_default() {
            self.note(|metrics| &metrics.ledger.cache_indexes, bytes);
        }
    }

    /// What this replica has recorded with [`Metrics::note_indexes`].
    #[inline]
    pub fn own_index_bytes(&self) -> u64 {
        self.ledger.indexes.own()
    }

    /// The stored data and the indexes of all tenants if these metrics measure the process, and otherwise
    /// [`Metrics::own_data`].
    pub(super) fn data(&self) -> u64 {
        if self.measures_process() { self.ledger.data.total() + self.ledger.indexes.total() } else { self.own_data() }
    }

    /// For a member: the data and the indexes of `default`.
    fn cache_data(&self) -> u64 {
        self.ledger.cache_data.total() + self.ledger.cache_indexes.total()
    }

    /// The data and the indexes of all replicas on the member.
    pub fn member_data(&self) -> u64 {
        self.of_member().data()
    }

    /// Records what the member needs besides data and clients. Under a policy, that is its
    /// [overhead](Metrics::overhead).
    pub fn note_needs(&self, bytes: u64) {
        self.ledger.needs.store(bytes, Relaxed);
    }

    /// The size of the effects that the member keeps for the feeds of others. Their own limit applies, and not
    /// `maxmemory`.
    pub fn feed_bytes(&self) -> &Arc<AtomicUsize> {
        &self.of_member().ledger.feed_bytes
    }
}

// The figures in the table above.
impl Metrics {
    /// Whether the allocator's count is that of these metrics. Tenants share one allocator, and so do simulated
    /// members.
    pub(super) fn has_allocator(&self) -> bool {
        !cfg!(madsim) && self.measures_process()
    }

    /// Whether this is a member whose `default` has an eviction policy. Only then does its engine set an overhead.
    #[inline]
    pub(super) fn is_cache(&self) -> bool {
        self.measures_process() && self.overhead.get() > 0
    }

    /// The allocated bytes of all accounts, and the unexplained ones.
    pub fn process_bytes(&self) -> u64 {
        if !self.has_allocator() {
            return self.all_allocated_bytes();
        }
        sample::allocated_bytes()
    }

    /// The allocated bytes, without those that have their own limit or are known to take no memory.
    pub fn all_allocated_bytes(&self) -> u64 {
        if !self.has_allocator() {
            return self.data() + self.overhead.get();
        }

        let feed_bytes = self.ledger.feed_bytes.load(Relaxed) as u64;
        let exempt = feed_bytes + self.local.of_tenants() + self.local.measured_work();
        self.process_bytes().saturating_sub(exempt)
    }

    /// [`Metrics::all_allocated_bytes`] without [`Metrics::overhead`].
    pub(super) fn measured_bytes(&self) -> u64 {
        self.all_allocated_bytes().saturating_sub(self.overhead.get())
    }

    /// The least that counts: the estimate of the data, and without a policy the log's cache and the tables. The rest
    /// of the overhead is too rough a figure.
    #[inline]
    pub(super) fn least_counted_bytes(&self) -> u64 {
        if self.is_cache() { self.data() } else { self.data() + self.log_and_table_bytes() }
    }

    /// The part of the member's needs that changes: the log's cache and index, and the keyspace's tables.
    #[inline]
    fn log_and_table_bytes(&self) -> u64 {
        if self.has_allocator() { self.ledger.needs.load(Relaxed).saturating_sub(self.fixed_overhead.get()) } else { 0 }
    }

    /// The part of `measured` bytes that no `Hold` covers, with shared values in full.
    #[inline]
    fn unheld_bytes(&self, measured: u64) -> u64 {
        (measured - self.held_part(measured)).max(self.least_counted_bytes())
    }

    /// The most that the buffers count in a cache. Data that tenants store above their quotas does not reduce it.
    fn buffer_share(&self) -> u64 {
        let of_others = self.data().saturating_sub(self.cache_data() + self.accounting.excess.total());
        match self.memory_limit.get() {
            0 => u64::MAX,
            limit => limit.saturating_sub(of_others) / BUFFER_PARTS,
        }
    }

    /// The bytes that count in a cache. They follow the data at once, and the buffers only with each sample.
    fn counted_in_cache(&self) -> u64 {
        self.data() + self.ledger.buffers.load(Relaxed).min(self.buffer_share())
    }

    /// The bytes that count towards `maxmemory` now.
    #[inline]
    pub(super) fn counted_bytes(&self) -> u64 {
        if self.is_cache() { self.counted_in_cache() } else { self.unheld_bytes(self.measured_bytes()) }
    }

    /// The part of `allocated` bytes that counts towards `maxmemory`.
    pub fn counted_memory(&self, allocated: u64) -> u64 {
        let counted = if self.is_cache() { self.counted_in_cache() } else { self.unheld_bytes(allocated) };
        counted.min(allocated)
    }

    /// The figure for `used_memory`.
    pub(super) fn allocated_bytes(&self) -> u64 {
        if self.is_cache() {
            self.counted_in_cache().max(self.measured_bytes().saturating_sub(UNREPORTED_BYTES))
        } else {
            self.measured_bytes().max(self.least_counted_bytes())
        }
    }

    /// Records that the process has no data yet.
    pub fn note_start(&self) {
        self.memory_at_start.set(self.refresh_memory());
    }

    /// Samples the allocated bytes and returns them. For a tenant, that is the size of its data, wherever its shards
    /// are.
    pub fn refresh_memory(&self) -> u64 {
        if self.measures_process() {
            self.compare_with_allocator();
        }

        let bytes = self.shard_sizes().map_or_else(|| self.allocated_bytes(), ShardSizes::total);
        self.memory.set(bytes);
        self.memory_peak.raise(bytes);
        bytes
    }
}

// Questions that need more than one figure.
impl Metrics {
    /// The least that the member's data would allocate in addition if no values shared memory.
    #[doc(hidden)]
    pub fn shared_bytes(&self) -> u64 {
        let member = self.of_member();
        if !member.has_allocator() {
            return 0;
        }
        (member.data() + member.log_and_table_bytes()).saturating_sub(member.all_allocated_bytes())
    }

    /// The bytes by which clients and unexplained memory keep a cache above `maxmemory`, because its floor stops
    /// eviction.
    pub fn bytes_beyond_floor(&self) -> u64 {
        let limit = self.memory_limit.get();
        if !self.is_cache() || limit == 0 {
            return 0;
        }

        let uncounted_buffers = self.ledger.buffers.load(Relaxed).saturating_sub(self.buffer_share());
        let after_eviction = self.counted_in_cache().min(limit) + uncounted_buffers;
        after_eviction.saturating_sub(limit.saturating_add(UNREPORTED_BYTES))
    }

    /// The most that the clients of a tenant without any limit may take beside a cache, which cannot make room for
    /// more.
    pub fn client_limit_beside_cache(&self) -> Option<u64> {
        let member = self.of_member();
        let limit = member.memory_limit.get();
        let needs_limit = member.is_cache() && limit > 0 && self.local.limit().is_none();
        needs_limit.then(|| limit.max(LEAST_CLIENT_LIMIT))
    }

    /// Whether the member would exceed `maxmemory` even if `default` evicted all its keys. Every unexplained byte
    /// counts at once.
    pub fn exceeds_limit_without_cache(&self) -> bool {
        let member = self.of_member();
        let limit = member.memory_limit.get();
        let evictable = if member.has_evictable_keys() { member.cache_data() } else { 0 };
        limit > 0 && member.unheld_bytes(member.measured_bytes()) > limit.saturating_add(evictable)
    }
}
