//! Explains the bytes that the process has allocated, and decides which of them count towards `maxmemory`.
//!
//! | bytes | count without a policy | count with an eviction policy |
//! |---|---|---|
//! | the stored data of all tenants, and their search indexes | yes | yes |
//! | the member's [overhead](Metrics::overhead) | yes | no |
//! | the clients of `default`, and *unexplained* bytes | yes | up to a fifth of the room that the other tenants' data leaves |
//! | other tenants' clients, feeds, work with a [`Purpose`], and what a [`Hold`] covers | no | no |
//!
//! Invariant: with a policy, only stored data can take the other four fifths. So a cache has a *floor*, which no buffer
//! moves. Unexplained bytes count only once they have lasted for some seconds, so the copies of entries in flight evict
//! nothing. Nor do those that the sessions of other tenants may have caused.
//!
//! Invariant: data counts at least as its estimate, which is what a restart or a snapshot needs. The allocator sees
//! less while values share memory, as after COPY.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::memory::figures::{Ledger, Summed};
use crate::memory::hold::Hold;
use crate::memory::local::Purpose;
use crate::memory::sample;
use crate::memory::shard_sizes::ShardSizes;
use crate::metrics::Metrics;

/// Clients and unexplained bytes may take one of this many parts of a cache's room.
const BUFFER_PARTS: u64 = 5;
/// With a policy, this much of what does not count is left out of `used_memory` too, like the overhead.
const UNREPORTED_BYTES: u64 = 32 << 20;
/// With a policy, the count follows the data until it is wrong by one of this many parts of `maxmemory`, or by
/// [`TOLERANCE_BYTES`] if that is more.
const TOLERANCE_PARTS: u64 = 200;
const TOLERANCE_BYTES: u64 = 1 << 20;
/// Room for a few of the largest requests.
const LEAST_CLIENT_LIMIT: u64 = 256 << 20;
/// With a policy, this many unexplained bytes are like the overhead: a busy member has buffers that an idle one lacks.
const BUSY_BYTES: u64 = 8 << 20;
/// For each byte in the accounts of other tenants' clients, their sessions can take this many that no account has.
const SESSION_FACTOR: u64 = 3;
/// Unexplained bytes have lasted if three quarters of this many ticks have seen them.
const TICKS: usize = 40;

impl Metrics {
    /// The member's statistics, which are those of `default`.
    #[inline]
    pub(super) fn of_member(&self) -> &Self {
        self.member.as_deref().unwrap_or(self)
    }

    /// Records this replica's part of a figure.
    #[inline]
    pub(super) fn note(&self, figure: fn(&Self) -> &Summed, bytes: u64) {
        if figure(self).own() != bytes {
            figure(self).set(figure(self.of_member()), bytes);
        }
    }

    /// Records the estimated memory of the data. Invariant: what was removed is freed by now, or has a [`Hold`].
    pub fn note_data(&self, bytes: u64) {
        self.note(|metrics| &metrics.ledger.data, bytes);
        if self.shard_sizes().is_none() {
            self.note(|metrics| &metrics.ledger.cache_data, bytes);
        }
    }

    /// What this replica has recorded with [`Metrics::note_data`].
    #[inline]
    pub fn own_data(&self) -> u64 {
        self.ledger.data.own()
    }

    pub(super) fn note_indexes_in_ledger(&self, bytes: u64) {
        self.note(|metrics| &metrics.ledger.indexes, bytes);
        if self.shard_sizes().is_none() {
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
    fn data(&self) -> u64 {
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

    /// Whether the memory is that of the whole process, as the allocator counts it. Otherwise it is the estimated size
    /// of the data.
    pub fn measures_process(&self) -> bool {
        self.member.is_none()
    }

    /// Tenants share one allocator, and so do simulated members.
    fn has_allocator(&self) -> bool {
        !cfg!(madsim) && self.measures_process()
    }

    /// Whether this is a member whose `default` has an eviction policy.
    #[inline]
    fn is_cache(&self) -> bool {
        self.measures_process() && self.overhead.get() > 0
    }

    /// The allocated bytes, without those that have their own limit or are known to take no memory.
    pub fn all_allocated_bytes(&self) -> u64 {
        if !self.has_allocator() {
            return self.data() + self.overhead.get();
        }
        let exempt = self.ledger.feed_bytes.load(Relaxed) as u64 + self.local.of_tenants() + self.local.measured_work();
        self.process_bytes().saturating_sub(exempt)
    }

    /// The allocated bytes of all accounts, and the unexplained ones.
    pub fn process_bytes(&self) -> u64 {
        if !self.has_allocator() {
            return self.all_allocated_bytes();
        }
        sample::allocated_bytes()
    }

    /// [`Metrics::all_allocated_bytes`] without [`Metrics::overhead`].
    fn measured_bytes(&self) -> u64 {
        self.all_allocated_bytes().saturating_sub(self.overhead.get())
    }

    /// The least that counts: the estimate of the data, and without a policy the log's cache and the tables. The rest
    /// of the overhead is too rough a figure.
    #[inline]
    pub(super) fn least_counted_bytes(&self) -> u64 {
        if self.is_cache() { self.data() } else { self.data() + self.log_and_table_bytes() }
    }

    #[inline]
    fn log_and_table_bytes(&self) -> u64 {
        if self.has_allocator() { self.ledger.needs.load(Relaxed).saturating_sub(self.fixed_overhead.get()) } else { 0 }
    }

    /// The least that the member's data would allocate in addition if no values shared memory.
    #[doc(hidden)]
    pub fn shared_bytes(&self) -> u64 {
        let member = self.of_member();
        if !member.has_allocator() {
            return 0;
        }
        (member.data() + member.log_and_table_bytes()).saturating_sub(member.all_allocated_bytes())
    }

    /// The figure for `used_memory`.
    pub(super) fn allocated_bytes(&self) -> u64 {
        if self.is_cache() {
            self.counted_in_cache().max(self.measured_bytes().saturating_sub(UNREPORTED_BYTES))
        } else {
            self.measured_bytes().max(self.least_counted_bytes())
        }
    }

    fn client_bytes(&self) -> u64 {
        if self.has_allocator() { self.local_bytes() } else { 0 }
    }

    /// The part of `measured` bytes that is neither data nor that of clients.
    fn rest(&self, measured: u64) -> i64 {
        measured.cast_signed() - (self.data() + self.client_bytes()).cast_signed()
    }

    /// The part of `measured` bytes that is put down to a [`Hold`].
    fn held_part(&self, measured: u64) -> u64 {
        let bound = Hold::total_bound();
        if bound == 0 || !self.measures_process() {
            return 0;
        }
        (self.rest(measured) - self.ledger.baseline.load(Relaxed)).max(0).cast_unsigned().min(measured.min(bound))
    }

    /// The bytes that the member's [`Hold`]s cover.
    pub fn held_bytes(&self) -> u64 {
        let member = self.of_member();
        member.held_part(member.measured_bytes())
    }

    /// The bytes that no account explains. They include the error in the estimate of the data.
    pub fn unexplained_bytes(&self) -> u64 {
        let measured = self.measured_bytes();
        let needs = if self.is_cache() { 0 } else { self.ledger.needs.load(Relaxed) };
        self.rest(measured - self.held_part(measured)).max(0).cast_unsigned().saturating_sub(needs)
    }

    /// The most that clients and unexplained bytes count under a policy.
    fn buffer_share(&self) -> u64 {
        let of_others = self.data().saturating_sub(self.cache_data() + self.accounting.excess.total());
        match self.memory_limit.get() {
            0 => u64::MAX,
            limit => limit.saturating_sub(of_others) / BUFFER_PARTS,
        }
    }

    fn counted_in_cache(&self) -> u64 {
        self.data() + self.ledger.buffers.load(Relaxed).min(self.buffer_share())
    }

    /// The part of `measured` bytes that no [`Hold`] covers, with shared values in full.
    #[inline]
    fn unheld_bytes(&self, measured: u64) -> u64 {
        (measured - self.held_part(measured)).max(self.least_counted_bytes())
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

    /// The bytes by which clients and unexplained memory keep a cache above `maxmemory`, because its floor stops
    /// eviction.
    pub fn bytes_beyond_floor(&self) -> u64 {
        let limit = self.memory_limit.get();
        if !self.is_cache() || limit == 0 {
            return 0;
        }
        let uncounted = self.ledger.buffers.load(Relaxed).saturating_sub(self.buffer_share());
        (self.counted_in_cache().min(limit) + uncounted).saturating_sub(limit.saturating_add(UNREPORTED_BYTES))
    }

    /// The most that the clients of a tenant without any limit may take beside a cache, which cannot make room for
    /// more.
    pub fn client_limit_beside_cache(&self) -> Option<u64> {
        let member = self.of_member();
        let limit = member.memory_limit.get();
        (member.is_cache() && limit > 0 && self.local.limit().is_none()).then(|| limit.max(LEAST_CLIENT_LIMIT))
    }

    /// Whether the member would exceed `maxmemory` even if `default` evicted all its keys. Every unexplained byte
    /// counts at once.
    pub fn exceeds_limit_without_cache(&self) -> bool {
        let member = self.of_member();
        let limit = member.memory_limit.get();
        let evictable = if member.has_evictable_keys() { member.cache_data() } else { 0 };
        limit > 0 && member.unheld_bytes(member.measured_bytes()) > limit.saturating_add(evictable)
    }

    /// Records that the process has no data yet.
    pub fn note_start(&self) {
        self.memory_at_start.set(self.refresh_memory());
    }

    /// Samples the allocated bytes and returns them. For a tenant, that is the size of its data, wherever its shards
    /// are.
    pub fn refresh_memory(&self) -> u64 {
        if self.measures_process() {
            self.correct();
        }
        let bytes = self.shard_sizes().map_or_else(|| self.allocated_bytes(), ShardSizes::total);
        self.memory.set(bytes);
        self.memory_peak.raise(bytes);
        bytes
    }

    /// Compares the accounts with the allocator's count.
    fn correct(&self) {
        let Ledger { baseline, lasting, buffers, .. } = &self.ledger;
        let was_held = Hold::total_bound() > 0;
        let rest = self.rest(self.measured_bytes());
        if !was_held && Hold::total_bound() == 0 {
            baseline.store(rest, Relaxed);
        }

        let tolerance = TOLERANCE_BYTES.max(self.memory_limit.get() / TOLERANCE_PARTS);
        let buffer_bytes = self.client_bytes() + self.suspect_bytes().min(lasting.load(Relaxed));
        if buffer_bytes.abs_diff(buffers.load(Relaxed)) > tolerance {
            buffers.store(buffer_bytes, Relaxed);
        }
    }

    /// The unexplained bytes that may evict keys, once they have lasted.
    fn suspect_bytes(&self) -> u64 {
        self.unexplained_bytes().saturating_sub(BUSY_BYTES + SESSION_FACTOR * self.local.of_tenants())
    }

    /// Records the present [`Metrics::suspect_bytes`], and how many bytes have lasted through the latest ticks.
    pub(super) fn note_unexplained(&self) {
        let mut ticks = self.ledger.ticks.lock();
        ticks.insert(0, self.suspect_bytes());
        ticks.resize(TICKS, 0);
        self.ledger.lasting.store(*ticks.clone().select_nth_unstable(TICKS / 4).1, Relaxed);
    }

    /// Returns the name and the bytes of each account. A member's accounts cover all tenants. Together with the
    /// [unexplained bytes](Metrics::unexplained_bytes), they add up to its allocated memory. A tenant other than
    /// `default` has accounts only for its own clients, work and indexes.
    pub fn memory_accounts(&self) -> Vec<(&'static str, u64)> {
        let mut accounts = vec![("clients", self.local_bytes())];
        if !self.measures_process() {
            accounts.extend(Purpose::NAMED.map(|(purpose, name)| (name, self.local.work_bytes(purpose))));
            accounts.push(("indexes", self.index_bytes()));
            return accounts;
        }

        let held = self.held_bytes();
        let views = self.local.work_of_member(Purpose::Views).min(held);
        let of_work = |purpose| if purpose == Purpose::Views { views } else { self.local.work_of_member(purpose) };
        accounts.extend(Purpose::NAMED.map(|(purpose, name)| (name, of_work(purpose))));
        accounts.extend([
            ("background", held - views),
            ("feeds", self.ledger.feed_bytes.load(Relaxed) as u64),
            ("tenant_clients", self.local.of_tenants()),
            ("overhead", self.ledger.needs.load(Relaxed)),
            ("indexes", self.ledger.indexes.total()),
            ("data", self.ledger.data.total()),
        ]);
        accounts
    }
}
