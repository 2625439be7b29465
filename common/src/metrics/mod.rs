//! The statistics of this member, for INFO, SLOWLOG, LATENCY and the Prometheus page.
//!
//! Each tenant has one [`Metrics`], passed by reference. Only the figures of memory are global, so one simulated
//! process can run many members. Recording never waits for a reader.
//!
//! Nothing here decides anything. `crate::memory` does that for memory, and this folder reports its figures.

pub mod backups;
pub mod commands;
mod compat;
pub mod cross_slot;
pub mod defrag;
pub mod histogram;
pub mod history;
pub mod latency;
pub mod process;
pub mod sampler;
pub mod slowlog;
pub mod text;
pub mod usage;
#[doc(hidden)]
pub mod waits;

pub use self::compat::*;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_keyspace::ScriptCalls;

use backups::Backups;
use commands::CommandStats;
use histogram::{Counter, Gauge, Histogram};
use history::History;
use latency::LatencyMonitor;
use sampler::Sampler;
use slowlog::SlowLog;
use text::{Page, Unit};

use crate::log_limit::LogLimit;
use crate::memory::local::LocalAccount;
use crate::memory::{Accounting, Ledger, TenantLimits};

/// Like Redis, stop distinguishing error prefixes after this many, because scripts can invent new ones.
const ERROR_KINDS: usize = 128;

/// A pause should stay below 20 ms, which powers of two cannot show. Times 1e-6, each prints as a short decimal.
const MOVE_PAUSE_BOUNDS_US: [u64; 12] =
    [1000, 2000, 5000, 10_000, 15_000, 20_000, 30_000, 60_000, 125_000, 250_000, 1_000_000, 5_000_000];

/// The reasons in the order of [`Metrics::denials`].
const DENIALS: [&str; 4] = ["command", "key", "channel", "database"];

/// All statistics.
#[derive(Debug)]
pub struct Metrics {
    /// Full names (`config|get`), ordered by the commands' index.
    names: Vec<String>,
    indexes: BTreeMap<String, usize>,
    /// Statistics per command.
    pub commands: CommandStats,
    /// Slow commands.
    pub slowlog: SlowLog,
    /// Large requests. This log counts bytes instead of microseconds.
    pub large_requests: SlowLog,
    /// Large replies, also in bytes.
    pub large_replies: SlowLog,
    /// The last minutes.
    pub history: History,
    /// Latency spikes.
    pub latency: LatencyMonitor,
    /// What slow requests have waited for.
    #[doc(hidden)]
    pub waits: waits::Waits,
    /// The requests that several shards would refuse.
    pub cross_slot: cross_slot::CrossSlot,
    /// What defragmenting has done.
    pub defrag: defrag::DefragStats,
    /// Clients and keys, for the dashboard.
    pub usage: usage::Usage,
    /// The memory that the tenant's clients cause on this member.
    pub local: Arc<LocalAccount>,
    /// Limits the log lines of `redis.log`.
    pub script_lines: LogLimit,
    /// Limits the other log lines that clients cause.
    pub client_lines: LogLimit,

    /// Connections accepted.
    pub connections: Counter,
    /// Connections rejected (`maxclients`, protected mode).
    pub connections_rejected: Counter,
    /// Open connections.
    pub clients: Gauge,
    /// Maximum number of open connections so far.
    pub clients_peak: Gauge,
    /// Connections closed because their output buffer exceeded its limit.
    pub output_limit_closed: Counter,
    /// Connections closed because an incomplete request exceeded its limit.
    pub query_limit_closed: Counter,
    /// Bytes received from clients.
    pub net_in: Counter,
    /// Bytes sent to clients.
    pub net_out: Counter,
    /// Reads from the sockets of clients.
    pub socket_reads: Counter,
    /// Writes to the sockets of clients.
    pub socket_writes: Counter,
    /// Commands that ran in a pool of connections.
    pub pooled: Counter,
    /// Commands forwarded to the leader.
    pub proxied: Counter,
    /// Error replies sent.
    pub errors: Counter,
    /// Reads that found their key.
    pub hits: Counter,
    /// Reads that did not find their key.
    pub misses: Counter,
    /// Keys removed because they had expired.
    pub expired_keys: Counter,
    /// Keys removed because of `maxmemory`.
    pub evicted_keys: Counter,
    /// Connections closed because of `maxmemory-clients` or the limit of the local account.
    pub evicted_clients: Counter,
    /// Fields of hashes removed because they had expired.
    pub expired_fields: Counter,
    /// Removed values that the background thread has not freed yet.
    pub lazyfree_pending: Gauge,
    /// Removed values that the background thread has freed.
    pub lazyfreed: Counter,
    /// Messages of PUBLISH that another member did not receive.
    pub messages_lost: Counter,
    /// Failed AUTH and HELLO AUTH.
    pub auth_failures: Counter,
    /// Commands that were denied because of the command, a key, and a channel.
    pub denials: [Counter; 4],
    /// Units that ended as an error because a command panicked.
    pub panics: Counter,
    /// Nanoseconds from the proposal of a unit to its reply.
    pub propose: Histogram,
    /// Nanoseconds to apply one entry.
    pub apply: Histogram,
    /// Nanoseconds that reads waited for their barrier.
    pub barrier: Histogram,
    /// Microseconds that requests waited because their keys were moving to another shard.
    pub move_pause: Histogram,

    /// Unix time in seconds of the last checkpoint; that of the start if there was none since, as in Redis.
    pub last_checkpoint_s: Gauge,
    /// The writes in that checkpoint, counted as `View::writes` does.
    pub checkpoint_writes: Gauge,
    /// This member's periodic backups.
    pub backups: Backups,

    /// Allocated memory without data, in bytes.
    pub memory_at_start: Gauge,
    /// Allocated memory at the last tick, in bytes.
    pub memory: Gauge,
    /// `maxmemory`; 0: no limit.
    pub memory_limit: Gauge,
    /// The bytes that eviction cannot free. With a policy, all other figures leave them out.
    pub overhead: Gauge,
    /// The part of it that this member needs without data and log.
    pub fixed_overhead: Gauge,
    /// Highest allocated memory at any tick, in bytes.
    pub memory_peak: Gauge,

    /// For a tenant other than `default`: the statistics of that one, which cover the memory of the whole process.
    pub(crate) member: Option<Arc<Metrics>>,
    pub(crate) ledger: Ledger,
    pub(crate) accounting: Accounting,
    pub(crate) limits: Arc<TenantLimits>,
    ops: Sampler,
    net_in_rate: Sampler,
    net_out_rate: Sampler,
    error_kinds: Mutex<BTreeMap<String, u64>>,
}

impl Default for Metrics {
    /// Statistics without commands.
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

impl Metrics {
    /// Creates the statistics for commands with these full names, ordered by index.
    pub fn new(names: Vec<String>) -> Self {
        let local = Arc::default();
        Self {
            commands: CommandStats::new(names.len()),
            indexes: names.iter().cloned().zip(0..).collect(),
            names,
            slowlog: SlowLog::charging(&local),
            large_requests: SlowLog::charging(&local),
            large_replies: SlowLog::charging(&local),
            local,
            script_lines: LogLimit::default(),
            client_lines: LogLimit::default(),
            history: History::default(),
            cross_slot: Default::default(),
            usage: Default::default(),
            latency: LatencyMonitor::default(),
            waits: waits::Waits::default(),
            connections: Counter::new(),
            connections_rejected: Counter::new(),
            clients: Gauge::new(),
            clients_peak: Gauge::new(),
            output_limit_closed: Counter::new(),
            query_limit_closed: Counter::new(),
            net_in: Counter::new(),
            net_out: Counter::new(),
            socket_reads: Counter::new(),
            socket_writes: Counter::new(),
            pooled: Counter::new(),
            proxied: Counter::new(),
            errors: Counter::new(),
            hits: Counter::new(),
            misses: Counter::new(),
            expired_keys: Counter::new(),
            evicted_keys: Counter::new(),
            evicted_clients: Counter::new(),
            expired_fields: Counter::new(),
            lazyfree_pending: Gauge::new(),
            lazyfreed: Counter::new(),
            messages_lost: Counter::new(),
            auth_failures: Counter::new(),
            denials: DENIALS.map(|_| Counter::new()),
            panics: Counter::new(),
            last_checkpoint_s: Gauge::new(),
            checkpoint_writes: Gauge::new(),
            propose: Histogram::new(),
            apply: Histogram::new(),
            barrier: Histogram::new(),
            move_pause: Histogram::with_bounds(&MOVE_PAUSE_BOUNDS_US),
            defrag: defrag::DefragStats::default(),
            backups: Backups::new(),
            memory_at_start: Gauge::new(),
            memory: Gauge::new(),
            memory_limit: Gauge::new(),
            overhead: Gauge::new(),
            fixed_overhead: Gauge::new(),
            memory_peak: Gauge::new(),
            member: None,
            ledger: Ledger::default(),
            accounting: Accounting::default(),
            limits: Arc::default(),
            ops: Sampler::default(),
            net_in_rate: Sampler::default(),
            net_out_rate: Sampler::default(),
            error_kinds: Mutex::default(),
        }
    }

    /// New statistics for another tenant of this member. Its memory is the estimated size of its data.
    #[must_use]
    pub fn for_tenant(self: &Arc<Self>) -> Self {
        let tenant = Self { member: Some(self.clone()), ..Self::new(self.names.clone()) };
        tenant.local.belong_to(&self.local);
        tenant
    }

    /// Whether these come from [`Metrics::for_tenant`].
    pub fn is_of_tenant(&self) -> bool {
        self.member.is_some()
    }

    /// The name of a command by its index.
    pub fn name(&self, index: usize) -> &str {
        self.names.get(index).map_or("?", String::as_str)
    }

    /// Counts an error reply by its first word (`WRONGTYPE`, `ERR`, …). `line` is the reply without its `-`.
    pub fn error_reply(&self, line: &[u8]) {
        self.errors.inc();
        let word = line.split(|b| *b == b' ').next().unwrap_or_default();
        self.count_errors(String::from_utf8_lossy(&word[..word.len().min(64)]).into_owned(), 1);
    }

    /// Counts a denial by its reason in ACL LOG.
    pub fn count_denial(&self, reason: &str) {
        let at = DENIALS.iter().position(|known| *known == reason);
        at.map_or(&self.auth_failures, |at| &self.denials[at]).inc();
    }

    fn count_errors(&self, word: String, count: u64) {
        let mut kinds = self.error_kinds.lock();
        if kinds.len() < ERROR_KINDS || kinds.contains_key(&word) {
            *kinds.entry(word).or_default() += count;
        }
    }

    /// Adds the statistics of the commands that a script has called.
    pub fn count_script(&self, script: &ScriptCalls) {
        for ([name, sub], counts) in &script.counts {
            let index = match *sub {
                "" => self.indexes.get(*name),
                sub => self.indexes.get(&format!("{name}|{sub}")),
            };
            if let Some(index) = index {
                self.commands.called(*index, counts.calls, counts.micros * 1000);
                self.commands.refused(*index, counts.rejected, counts.failed);
            }
        }
        for (word, count) in script.errors.iter().filter(|(_, count)| **count > 0) {
            self.errors.add(*count);
            self.count_errors(word.clone(), *count);
        }
    }

    /// Error replies by their first word.
    pub fn error_kinds(&self) -> Vec<(String, u64)> {
        self.error_kinds.lock().iter().map(|(k, n)| (k.clone(), *n)).collect()
    }

    /// Samples rates and memory; call it about every 100 ms.
    pub fn tick(&self, now_ms: u64) {
        self.ops.sample(now_ms, self.commands.total_calls());
        self.net_in_rate.sample(now_ms, self.net_in.get());
        self.net_out_rate.sample(now_ms, self.net_out.get());
        self.watch_memory(now_ms);
    }

    /// Commands, bytes in and bytes out per second.
    pub fn rates(&self) -> (u64, u64, u64) {
        (self.ops.per_second(), self.net_in_rate.per_second(), self.net_out_rate.per_second())
    }

    /// CONFIG RESETSTAT.
    pub fn reset(&self) {
        self.commands.reset();
        self.defrag.reset();
        for counter in [
            &self.connections,
            &self.connections_rejected,
            &self.output_limit_closed,
            &self.query_limit_closed,
            &self.net_in,
            &self.net_out,
            &self.socket_reads,
            &self.socket_writes,
            &self.pooled,
            &self.proxied,
            &self.errors,
            &self.hits,
            &self.misses,
            &self.expired_keys,
            &self.expired_fields,
            &self.lazyfreed,
            &self.messages_lost,
            &self.auth_failures,
            &self.evicted_keys,
            &self.evicted_clients,
        ] {
            counter.reset();
        }
        self.denials.iter().for_each(Counter::reset);
        for sampler in [&self.ops, &self.net_in_rate, &self.net_out_rate] {
            sampler.reset();
        }
        self.error_kinds.lock().clear();
        self.reset_memory();
    }

    /// Writes all metrics to a page. Consensus and storage add their own.
    pub fn write(&self, page: &mut Page) {
        self.write_clients(page);
        self.backups.write(page);
        self.write_commands(page);
        page.histogram(
            "quorate_propose_seconds",
            "Time from proposing writes to receiving their replies.",
            Unit::Nanoseconds,
            &self.propose,
        );
        page.histogram(
            "quorate_apply_seconds",
            "Time to apply one entry to the keyspace, including the wait for its lock.",
            Unit::Nanoseconds,
            &self.apply,
        );
        page.histogram(
            "quorate_read_barrier_seconds",
            "Time that reads waited for the read barrier.",
            Unit::Nanoseconds,
            &self.barrier,
        );
        page.bounded_histogram(
            "quorate_move_pause_seconds",
            "Time that a move of their keys to another shard has added to requests.",
            &self.move_pause.buckets(),
            1e-6,
        );
        let cpu = process::cpu_times();
        page.gauge("process_resident_memory_bytes", "Resident memory size in bytes.", process::resident_bytes() as f64);
        self.write_memory(page);
        page.counters(
            "process_cpu_seconds_total",
            "CPU time used by the process.",
            [(Vec::new(), cpu.user + cpu.system)],
        );
    }

    fn write_memory(&self, page: &mut Page) {
        let used = self.refresh_memory();
        let gauges = [
            ("quorate_memory_used_bytes", "Allocated memory.", used),
            (
                "quorate_memory_counted_bytes",
                "Allocated memory that counts towards maxmemory.",
                self.counted_memory(used),
            ),
            ("quorate_memory_limit_bytes", "The setting maxmemory; 0: no limit.", self.memory_limit.get()),
            (
                "quorate_memory_data_limit_bytes",
                "The setting maxmemory, or else the data that fits into memory-limit.",
                self.effective_maxmemory(),
            ),
            (
                "quorate_memory_process_limit_bytes",
                "The setting memory-limit, or the detected limit.",
                self.process_limit(),
            ),
            (
                "quorate_memory_kernel_bytes",
                "The kernel's memory that counts towards the limit of the control group, such as socket buffers.",
                self.local.headroom().kernel_bytes(),
            ),
            (
                "quorate_memory_unexplained_bytes",
                "Allocated memory that belongs to no account.",
                self.unexplained_bytes(),
            ),
            (
                "quorate_memory_beyond_floor_bytes",
                "Memory above maxmemory that eviction leaves, because clients or unexplained memory take it.",
                self.bytes_beyond_floor(),
            ),
        ];
        for (name, help, bytes) in gauges {
            page.gauge(name, help, bytes as f64);
        }

        let accounts = self.memory_accounts().into_iter();
        page.gauges(
            "quorate_memory_account_bytes",
            "Allocated memory by its account, for all tenants together.",
            accounts.map(|(name, bytes)| (vec![("account", name.to_owned())], bytes as f64)),
        );
    }

    fn write_clients(&self, page: &mut Page) {
        page.gauge("quorate_clients", "Number of open client connections.", self.clients.get() as f64);
        let counters = [
            ("quorate_connections_total", "Accepted client connections.", &self.connections),
            ("quorate_connections_rejected_total", "Rejected client connections.", &self.connections_rejected),
            (
                "quorate_output_limit_closed_total",
                "Connections closed because the client did not read its replies.",
                &self.output_limit_closed,
            ),
            (
                "quorate_query_limit_closed_total",
                "Connections closed because a request exceeded its size limit.",
                &self.query_limit_closed,
            ),
            ("quorate_network_in_bytes_total", "Bytes read from clients.", &self.net_in),
            ("quorate_network_out_bytes_total", "Bytes written to clients.", &self.net_out),
            ("quorate_proxied_commands_total", "Commands forwarded to the leader.", &self.proxied),
            ("quorate_error_replies_total", "Error replies sent to clients.", &self.errors),
            ("quorate_keyspace_hits_total", "Key lookups by reads that found the key.", &self.hits),
            ("quorate_keyspace_misses_total", "Key lookups by reads that did not find the key.", &self.misses),
            (
                "quorate_messages_lost_total",
                "Published messages that another member did not receive.",
                &self.messages_lost,
            ),
            ("quorate_auth_failures_total", "Failed authentication attempts.", &self.auth_failures),
            ("quorate_evicted_keys_total", "Keys removed because a voter reached maxmemory.", &self.evicted_keys),
            (
                "quorate_evicted_clients_total",
                "Connections closed because of maxmemory-clients or a tenant's limit of local memory.",
                &self.evicted_clients,
            ),
            ("quorate_panics_total", "Units of commands that panicked and were not applied.", &self.panics),
        ];
        for (name, help, counter) in counters {
            page.counter(name, help, counter.get());
        }
        let denials = DENIALS.iter().zip(&self.denials);
        page.counters(
            "quorate_acl_denials_total",
            "Commands that the rules of their user denied.",
            denials.map(|(reason, count)| (vec![("reason", (*reason).to_owned())], count.get() as f64)),
        );
    }

    fn write_commands(&self, page: &mut Page) {
        let label = |index: usize| vec![("command", self.name(index).to_owned())];
        let used = || self.commands.iter().filter(|(_, s)| s.calls() + s.rejected() > 0);
        page.counters(
            "quorate_commands_total",
            "Executed commands.",
            used().map(|(i, s)| (label(i), s.calls() as f64)),
        );
        page.counters(
            "quorate_commands_rejected_total",
            "Commands rejected before execution.",
            used().map(|(i, s)| (label(i), s.rejected() as f64)),
        );
        page.counters(
            "quorate_commands_failed_total",
            "Executed commands that returned an error.",
            used().map(|(i, s)| (label(i), s.failed() as f64)),
        );
        page.histograms(
            "quorate_command_seconds",
            "Execution time of commands.",
            Unit::Nanoseconds,
            self.commands.iter().filter_map(|(i, s)| Some((label(i), s.latency()?))),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_names_each_family_once_and_only_commands_that_were_called() {
        let metrics = Metrics::new(vec!["get".to_owned(), "config|get".to_owned()]);
        metrics.commands.called(1, 3, 9_000);
        metrics.error_reply(b"WRONGTYPE Operation against");
        let mut page = Page::new();
        metrics.write(&mut page);
        let text = page.finish();
        assert!(text.contains("quorate_commands_total{command=\"config|get\"} 3\n"), "{text}");
        assert!(!text.contains("command=\"get\""));
        let mut types: Vec<&str> = text.lines().filter(|l| l.starts_with("# TYPE")).collect();
        let all = types.len();
        types.sort_unstable();
        types.dedup();
        assert_eq!(types.len(), all);
        assert_eq!(metrics.error_kinds(), [("WRONGTYPE".to_owned(), 1)]);
    }

    #[test]
    fn made_up_error_words_are_bounded() {
        let metrics = Metrics::new(Vec::new());
        (0..1000).for_each(|i| metrics.error_reply(format!("E{i} x").as_bytes()));
        assert_eq!(metrics.error_kinds().len(), ERROR_KINDS);
        assert_eq!(metrics.errors.get(), 1000);
        metrics.reset();
        assert!(metrics.error_kinds().is_empty());
    }
}
