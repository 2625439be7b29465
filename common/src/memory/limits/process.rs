//! Compares the member's data with its `memory-limit`.
//!
//! The `Headroom` derives a *data limit* from that setting. Without `maxmemory`, the member rejects growing writes from
//! there on, but evicts nothing for it. With `maxmemory`, it does so only if it is also
//! [overfull](Metrics::is_overfull).

use std::sync::atomic::Ordering::Relaxed;

use super::maxmemory::NEAR_PERCENT;
use crate::memory::marks::fitting_maxmemory;
use crate::memory::policy::Pressure;
use crate::memory::sample;
use crate::metrics::Metrics;
use crate::metrics::process::format_size;

impl Metrics {
    /// Applies a member's `memory-limit` and `maxmemory`, and warns if they do not fit together. A limit of 0 is
    /// detected.
    pub fn set_process_limit(&self, configured: u64, maxmemory: u64) {
        // Simulated members share one process, and must not depend on the machine.
        let limit = if configured > 0 || cfg!(madsim) { configured } else { sample::detect_limit() };
        self.local.headroom().configure(limit, maxmemory);
        if limit == 0 {
            return;
        }

        if !cfg!(madsim) {
            quorate_keyspace::limit_code_of_threads(self.local.headroom().share());
        }
        if maxmemory > fitting_maxmemory(limit) {
            tracing::warn!(
                "maxmemory ({}) does not fit into memory-limit ({}), so the kernel may kill this member. Lower maxmemory to {} or \
                 less, or add memory",
                format_size(maxmemory),
                format_size(limit),
                format_size(fitting_maxmemory(limit))
            );
        }
    }

    /// The member's `memory-limit`, as it is set or was detected; 0: none.
    pub fn process_limit(&self) -> u64 {
        self.local.headroom().limit()
    }

    /// For a member: `maxmemory`, or else the data that fits into its limit. 0: neither is known.
    pub fn effective_maxmemory(&self) -> u64 {
        match self.memory_limit.get() {
            0 => self.local.headroom().data_limit().unwrap_or(0),
            maxmemory => maxmemory,
        }
    }

    /// The pressure for the views and the deleted values of the member, and for the entries that make them keep more.
    ///
    /// What they free mostly becomes gaps, which later entries fill, but which stay resident. So the allocated bytes
    /// decide before the resident ones do, and entries continue as soon as a view has released a part.
    #[inline]
    pub fn pressure_on_views(&self) -> Pressure {
        let headroom = self.local.headroom();
        let by_allocation = headroom.allocation_pressure();
        let is_caused_by_views = by_allocation > Pressure::Low && self.held_bytes() > headroom.share() as u64;
        if is_caused_by_views { by_allocation.max(headroom.pressure()) } else { headroom.pressure() }
    }

    /// Logs when the member gets near its limit.
    pub(super) fn watch_process_limit(&self) {
        let headroom = self.local.headroom();
        let warning = self.process_limit_warning();
        let has_warned = headroom.has_warned.swap(warning.is_some(), Relaxed);
        if let Some(warning) = warning.filter(|_| !has_warned && self.client_lines.admits()) {
            tracing::warn!("{warning}");
        }
    }

    /// Whether the member has as much data as its limit allows. With `maxmemory`, that happens only if eviction fails
    /// or lags.
    #[inline]
    pub(super) fn is_process_full(&self) -> bool {
        let member = self.of_member();
        let Some(data_limit) = member.local.headroom().data_limit() else { return false };

        // This bound is cheaper than the count, and usually below the limit.
        let upper_bound = sample::allocated_bytes().max(member.least_counted_bytes());
        if upper_bound <= data_limit || member.counted_bytes() <= data_limit {
            return false;
        }

        let has_maxmemory = member.memory_limit.get() > 0;
        !has_maxmemory || member.is_overfull()
    }

    /// Whether the member must reject even the data that may exceed `maxmemory`, such as that of other sites.
    pub fn is_overfull(&self) -> bool {
        let headroom = self.local.headroom();
        // Values that share memory cause no pressure until they are loaded again.
        let is_pressed = headroom.pressure() > Pressure::Low || self.shared_bytes() > 0;
        is_pressed && !headroom.can_hold(self.of_member().counted_bytes())
    }

    /// A warning for operators, if the member has no `maxmemory`, and nearly as much data as its limit allows.
    pub fn process_limit_warning(&self) -> Option<String> {
        let is_near = self.of_member().memory_limit.get() == 0 && self.member_exceeds(NEAR_PERCENT);
        let data_limit = self.local.headroom().data_limit().filter(|_| is_near)?;
        Some(format!(
            "this member uses {}. From {}, it rejects commands that need memory, because of its memory-limit ({}). Delete keys, add \
             memory, or set maxmemory",
            format_size(self.of_member().counted_bytes()),
            format_size(data_limit),
            format_size(self.process_limit())
        ))
    }
}
