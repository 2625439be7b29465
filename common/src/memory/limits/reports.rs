//! Reports the memory and its limits to operators: warnings, log lines, and the figures of INFO. The periodic sample,
//! which also drives the ledger, starts here.

use std::sync::atomic::Ordering::Relaxed;

use super::maxmemory::NEAR_PERCENT;
use crate::memory::local::Purpose;
use crate::memory::outcomes::SWEEP_PERCENT;
use crate::memory::policy::Pressure;
use crate::metrics::Metrics;
use crate::metrics::process::format_size;

impl Metrics {
    /// Samples the memory, about every 100 ms. Logs when the member reaches its limit, and when it is no longer near
    /// it.
    pub(crate) fn watch_memory(&self, now_ms: u64) {
        let used = self.counted_memory(self.refresh_memory());

        if self.measures_process() {
            self.note_unexplained();
            self.watch_process_limit();

            let should_unload = self.member_exceeds(SWEEP_PERCENT) || self.local.headroom().pressure() > Pressure::Low;
            if should_unload {
                self.accounting.pressure.notify();
            }
        }

        self.count_time_over_limit(now_ms);
        self.log_change_at_limit(used);
    }

    /// Adds the time since the last sample, if that was above a limit.
    fn count_time_over_limit(&self, now_ms: u64) {
        let is_exceeded = self.is_memory_used_up();
        let mut history = self.accounting.history.lock();

        let passed_ms = history.exceeded_at_ms.map_or(0, |then_ms| now_ms.saturating_sub(then_ms));
        history.exceeded_at_ms = is_exceeded.then_some(now_ms);
        history.total_ms += passed_ms;
        history.current_ms = if is_exceeded { history.current_ms + passed_ms } else { 0 };
    }

    /// Logs that the limit is reached, and then nothing until the use is no longer near it.
    fn log_change_at_limit(&self, used: u64) {
        let was_exceeded = self.accounting.was_exceeded.swap(false, Relaxed);

        let mut history = self.accounting.history.lock();
        let was_reported = history.is_reported;
        let is_reported = was_exceeded || was_reported && self.limit_warning().is_some();
        history.is_reported = is_reported;
        drop(history);

        if is_reported == was_reported || !self.client_lines.admits() {
            return;
        }
        let maxmemory = self.memory_limit.get();
        if is_reported {
            tracing::warn!(
                used,
                maxmemory,
                "reached maxmemory: rejecting commands that need memory; delete keys or raise maxmemory"
            );
        } else {
            tracing::info!(used, maxmemory, "memory use is well below maxmemory again");
        }
    }

    /// Milliseconds above `maxmemory`: in total, and since the member last reached it.
    pub fn time_over_memory_limit(&self) -> (u64, u64) {
        let history = self.accounting.history.lock();
        (history.total_ms, history.current_ms)
    }

    /// Resets the total of [`Metrics::time_over_memory_limit`].
    pub(crate) fn reset_memory(&self) {
        self.accounting.history.lock().total_ms = 0;
    }

    /// A warning for operators, if this member is at or near `maxmemory`.
    pub fn memory_warning(&self) -> Option<String> {
        self.limit_warning().or_else(|| self.floor_warning()).or_else(|| self.process_limit_warning())
    }

    /// A warning if the member is at or near `maxmemory`, and cannot evict.
    fn limit_warning(&self) -> Option<String> {
        let used = self.counted_bytes();
        let limit = self.memory_limit.get();
        if limit == 0 || self.has_evictable_keys() || used <= limit / 100 * NEAR_PERCENT {
            return None;
        }
        let (state, effect) = if used > limit { ("has reached", "rejects") } else { ("is near", "will reject") };
        Some(format!(
            "this member {state} maxmemory ({} of {}) and {effect} commands that need memory; reads and deletions \
             work: delete keys or raise maxmemory",
            format_size(used),
            format_size(limit)
        ))
    }

    /// A warning for operators, if the floor of its cache keeps this member above `maxmemory`.
    pub fn floor_warning(&self) -> Option<String> {
        (self.bytes_beyond_floor() > 0).then(|| {
            let [limit, unexplained, clients] =
                [self.memory_limit.get(), self.unexplained_bytes(), self.local_bytes()].map(format_size);
            format!(
                "this member exceeds maxmemory ({limit}), and eviction has stopped at its floor: {unexplained} are unexplained, \
                 and clients take {clients}. Writes work. Set maxmemory-clients; if unexplained memory stays, restart the member \
                 and report this bug"
            )
        })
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
