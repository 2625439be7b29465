//! Finds the allocated bytes that no account has, and decides when they count in a cache.
//!
//! The *rest* is what the member measures beyond its data and the clients of `default`. It is divided like this:
//!
//! 1. While a [`Hold`] exists, the growth of the rest is put down to it, up to its bound. The *baseline* for that
//!    growth is the rest at the last sample without a hold.
//! 2. What is left, beyond the member's own needs, is *unexplained*.
//! 3. Unexplained bytes beyond what a busy member usually has are *suspect*.
//! 4. Suspect bytes that have *lasted* for some seconds join the clients' bytes as the cache's buffers.
//!
//! Invariant: a short peak evicts nothing, because an evicted key does not come back when the peak ends.

use std::sync::atomic::Ordering::Relaxed;

use crate::memory::figures::Ledger;
use crate::memory::hold::Hold;
use crate::metrics::Metrics;

/// With a policy, this many unexplained bytes are like the overhead: a busy member has buffers that an idle one lacks.
const BUSY_BYTES: u64 = 8 << 20;
/// For each byte in the accounts of other tenants' clients, their sessions can take this many that no account has.
const SESSION_FACTOR: u64 = 3;
/// Unexplained bytes have lasted if three quarters of this many ticks have seen them.
const TICKS: usize = 40;
/// With a policy, the count follows the data until it is wrong by one of this many parts of `maxmemory`, or by
/// [`TOLERANCE_BYTES`] if that is more.
const TOLERANCE_PARTS: u64 = 200;
const TOLERANCE_BYTES: u64 = 1 << 20;

impl Metrics {
    /// The part of the measured bytes that the clients of `default` take.
    fn client_bytes(&self) -> u64 {
        if self.has_allocator() { self.local_bytes() } else { 0 }
    }

    /// The part of `measured` bytes that is neither data nor that of clients. It is negative if the estimate of the
    /// data is too high, as while values share memory.
    fn rest(&self, measured: u64) -> i64 {
        measured.cast_signed() - (self.data() + self.client_bytes()).cast_signed()
    }

    /// The part of `measured` bytes that is put down to a [`Hold`].
    pub(super) fn held_part(&self, measured: u64) -> u64 {
        let bound = Hold::total_bound();
        if bound == 0 || !self.measures_process() {
            return 0;
        }

        let growth = self.rest(measured) - self.ledger.baseline.load(Relaxed);
        growth.max(0).cast_unsigned().min(bound).min(measured)
    }

    /// The bytes that the member's [`Hold`]s cover.
    pub fn held_bytes(&self) -> u64 {
        let member = self.of_member();
        member.held_part(member.measured_bytes())
    }

    /// The bytes that no account explains. They include the error in the estimate of the data.
    pub fn unexplained_bytes(&self) -> u64 {
        let measured = self.measured_bytes();
        let unheld_rest = self.rest(measured - self.held_part(measured)).max(0).cast_unsigned();

        // In a cache, the needs are the overhead, which the measured bytes lack already.
        let needs = if self.is_cache() { 0 } else { self.ledger.needs.load(Relaxed) };
        unheld_rest.saturating_sub(needs)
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

        let mut by_size = ticks.clone();
        let (_, lower_quartile, _) = by_size.select_nth_unstable(TICKS / 4);
        self.ledger.lasting.store(*lower_quartile, Relaxed);
    }

    /// Updates the baseline and the buffers from the allocator's count.
    pub(super) fn compare_with_allocator(&self) {
        let Ledger { baseline, lasting, buffers, .. } = &self.ledger;

        // A hold can begin or end during the measurement, and its bytes must not get into the baseline.
        let was_held = Hold::total_bound() > 0;
        let rest = self.rest(self.measured_bytes());
        let is_held = Hold::total_bound() > 0;
        if !was_held && !is_held {
            baseline.store(rest, Relaxed);
        }

        // Suspect bytes stop counting as soon as they are freed.
        let buffer_bytes = self.client_bytes() + self.suspect_bytes().min(lasting.load(Relaxed));
        let tolerance = TOLERANCE_BYTES.max(self.memory_limit.get() / TOLERANCE_PARTS);
        if buffer_bytes.abs_diff(buffers.load(Relaxed)) > tolerance {
            buffers.store(buffer_bytes, Relaxed);
        }
    }
}
