//! MEMORY, and the figures of memory that INFO shows too.

use quorate_common::allocator::PURGE_REQUESTS;
use quorate_common::metrics::process::{anonymous_bytes, format_size, machine_bytes, resident_bytes};
use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, KeySpec, Meta, flag, key};

use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

fn usage<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let mut args = Args::new(args, 2);
        let key = args.next()?;
        while let Some(word) = args.optional() {
            if !word.eq_ignore_ascii_case(b"samples") || args.is_empty() {
                return Err(CmdError::SYNTAX);
            }
            // Collections keep their size up to date, so nothing is sampled; the count is only validated.
            args.int_in(0, i64::MAX, CmdError::SYNTAX)?;
        }
        let db = cx.db;
        let mut bytes = None;
        cx.executor()?.inspect(&mut |keyspace, moment| bytes = keyspace.memory_usage(moment, db, key)).await?;
        match bytes {
            Some(bytes) => out.int(bytes as i64),
            None => out.null(),
        }
        Ok(())
    })
}

/// How the memory is used, for INFO and MEMORY.
pub(super) struct MemoryUse {
    /// Allocated bytes.
    pub(super) total: u64,
    /// Allocated bytes, with all that `used_memory` leaves out, such as the overhead and the accounts for work.
    pub(super) allocated: u64,
    /// The part of `total` that does not count towards `maxmemory`.
    pub(super) not_counted: u64,
    /// Resident memory of the process.
    pub(super) resident: u64,
    /// Resident memory without code: what the allocator has taken from the system, and the stacks and interpreters.
    pub(super) heap: u64,
    pub(super) peak: u64,
    /// Without data.
    pub(super) startup: u64,
    pub(super) clients: u64,
    pub(super) log_cache: u64,
    pub(super) log_queue: u64,
    /// Cached scripts, and function libraries.
    pub(super) scripts: [u64; 2],
}

impl MemoryUse {
    pub(super) fn of(cx: &ServerCx<'_>) -> Self {
        let (metrics, storage) = (&cx.metrics, cx.storage());
        let _ = cx.executor().inspect(|executor| executor.note_overhead());
        let total = metrics.refresh_memory();
        let [.., scripts, libraries] = cx.keyspace().script_counts();
        // The size of the process would show the load of other tenants.
        let (resident, heap) =
            if cx.controls_member() { (resident_bytes(), anonymous_bytes()) } else { (total, total) };
        Self {
            total,
            not_counted: total - metrics.counted_memory(total),
            resident,
            allocated: if cx.controls_member() { metrics.process_bytes().max(total) } else { total },
            heap,
            peak: metrics.memory_peak.get().max(total),
            startup: metrics.memory_at_start.get().saturating_sub(metrics.overhead.get()).min(total),
            clients: cx.clients.totals().buffers,
            log_cache: storage.log_cache_bytes,
            log_queue: storage.log_queue_bytes,
            scripts: [scripts, libraries].map(|bytes| bytes as u64),
        }
    }

    /// All memory except for keys and values.
    pub(super) fn overhead(&self) -> u64 {
        let parts = [self.startup, self.clients, self.log_cache, self.log_queue];
        parts.iter().chain(&self.scripts).sum::<u64>().min(self.total)
    }

    pub(super) fn dataset(&self) -> u64 {
        self.total - self.overhead()
    }

    /// The share of the dataset in what was allocated since the start.
    pub(super) fn dataset_percentage(&self) -> f64 {
        percentage(self.dataset(), self.total - self.startup)
    }

    pub(super) fn peak_percentage(&self) -> f64 {
        percentage(self.total, self.peak)
    }

    /// The resident memory of the process, compared with the allocated bytes.
    pub(super) fn fragmentation(&self) -> Excess {
        Excess::of(self.resident, self.total)
    }

    /// The heap, compared with the allocated bytes.
    pub(super) fn allocator_fragmentation(&self) -> Excess {
        Excess::of(self.heap, self.allocated)
    }

    /// The allocator's resident pages, compared with its active ones. mimalloc does not count active pages, so both are
    /// the heap, as in Redis with any allocator but jemalloc.
    pub(super) fn allocator_rss(&self) -> Excess {
        Excess::of(self.heap, self.heap)
    }

    /// The resident memory of the process, compared with the heap.
    pub(super) fn rss_overhead(&self) -> Excess {
        Excess::of(self.resident, self.heap)
    }
}

/// How much larger one size is than another.
pub(super) struct Excess {
    pub(super) ratio: f64,
    pub(super) bytes: i64,
}

impl Excess {
    fn of(size: u64, other: u64) -> Self {
        Self { ratio: size as f64 / other.max(1) as f64, bytes: size.cast_signed() - other.cast_signed() }
    }
}

fn percentage(part: u64, whole: u64) -> f64 {
    part as f64 * 100.0 / whole.max(1) as f64
}

fn doctor(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    /// Less unused memory is not worth a report.
    const NOTABLE_BYTES: i64 = 64 << 20;
    let (memory, machine) = (MemoryUse::of(cx), machine_bytes());
    let mut findings = Vec::new();
    findings.extend(cx.metrics.memory_warning().map(|warning| format!("Warning: {warning}.")));
    if machine > 0 && memory.resident > machine / 10 * 8 {
        findings.push(
            "The process uses more than 80% of the machine's memory: set maxmemory or use a larger machine.".to_owned(),
        );
    }
    let unused = memory.allocator_fragmentation();
    if unused.ratio > 1.5 && unused.bytes > NOTABLE_BYTES {
        findings.push(format!(
            "The process holds {} of unused memory, usually gaps that deleted keys have left. The member closes them \
             near its limits, or after CONFIG SET activedefrag yes. They do not count towards maxmemory.",
            format_size(unused.bytes.cast_unsigned())
        ));
    }
    if findings.is_empty() {
        findings.push("No problems found.".to_owned());
    }
    let [used, peak, resident, machine] = [memory.total, memory.peak, memory.resident, machine].map(format_size);
    let text = format!(
        "Used memory: {used}, peak: {peak}. Resident memory: {resident}, machine: {machine}.\n{}\n",
        findings.join("\n")
    );
    out.verbatim("txt", text.as_bytes());
    Ok(())
}

fn stats(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let memory = MemoryUse::of(cx);
    let keys = cx.keyspace().keys();
    let numbers = [
        ("peak.allocated", memory.peak),
        ("total.allocated", memory.total),
        ("startup.allocated", memory.startup),
        ("replication.backlog", memory.log_cache),
        ("clients.slaves", 0),
        ("clients.normal", memory.clients),
        ("cluster.links", 0),
        ("aof.buffer", memory.log_queue),
        ("lua.caches", memory.scripts[0]),
        ("functions.caches", memory.scripts[1]),
        ("overhead.total", memory.overhead()),
        ("keys.count", keys),
        ("keys.bytes-per-key", (memory.total - memory.startup).checked_div(keys).unwrap_or(0)),
        ("dataset.bytes", memory.dataset()),
        ("allocator.allocated", memory.allocated),
        ("allocator.active", memory.heap),
        ("allocator.resident", memory.heap),
    ];
    let percentages =
        [("dataset.percentage", memory.dataset_percentage()), ("peak.percentage", memory.peak_percentage())];
    let excesses = [
        ("allocator-fragmentation.ratio", "allocator-fragmentation.bytes", memory.allocator_fragmentation()),
        ("allocator-rss.ratio", "allocator-rss.bytes", memory.allocator_rss()),
        ("rss-overhead.ratio", "rss-overhead.bytes", memory.rss_overhead()),
        ("fragmentation", "fragmentation.bytes", memory.fragmentation()),
    ];
    out.map(numbers.len() + percentages.len() + 2 * excesses.len());
    for (name, value) in numbers {
        out.bulk(name.as_bytes());
        out.int(value as i64);
    }
    for (name, value) in percentages {
        out.bulk(name.as_bytes());
        out.double(value);
    }
    for (ratio, bytes, excess) in excesses {
        out.bulk(ratio.as_bytes());
        out.double(excess.ratio);
        out.bulk(bytes.as_bytes());
        out.int(excess.bytes);
    }
    Ok(())
}

fn purge(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    PURGE_REQUESTS.notify_one();
    out.ok();
    Ok(())
}

fn malloc_stats(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let MemoryUse { total: allocated, resident, .. } = MemoryUse::of(cx);
    let text = format!("Allocator: mimalloc. Allocated: {allocated} bytes. Resident memory: {resident} bytes.\n");
    out.verbatim("txt", text.as_bytes());
    Ok(())
}

fn memory_help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "MEMORY",
        &[
            "DOCTOR",
            "    Report memory problems in plain text.",
            "MALLOC-STATS",
            "    Return statistics of the allocator.",
            "PURGE",
            "    Start to return unused memory to the operating system.",
            "STATS",
            "    Return details of memory usage.",
            "USAGE <key> [SAMPLES <count>]",
            "    Estimate the memory usage of <key> and its value in bytes.",
        ],
    );
    Ok(())
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "memory",
        summary: "Container for memory diagnostics commands.",
        since: "4.0.0",
        group: Group::Server,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        Command {
            meta: Meta {
                name: "doctor",
                summary: "Reports memory problems in plain text.",
                since: "4.0.0",
                group: Group::Server,
                arity: 2,
                tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, doctor),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "help",
                summary: "Lists the subcommands with a description of each.",
                since: "4.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, memory_help),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "malloc-stats",
                summary: "Returns statistics of the allocator.",
                since: "4.0.0",
                group: Group::Server,
                arity: 2,
                tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, malloc_stats),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "purge",
                summary: "Starts to return unused memory to the operating system.",
                since: "4.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::OPERATOR_ONLY,
                tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, purge),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "stats",
                summary: "Returns details of memory usage.",
                since: "4.0.0",
                group: Group::Server,
                arity: 2,
                tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, stats),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "usage",
                summary: "Estimates the memory usage of a key in bytes.",
                since: "4.0.0",
                group: Group::Server,
                complexity: "O(N) with N the number of samples",
                arity: -3,
                flags: flag::READONLY,
                keys: &[KeySpec::at(2, key::RO)],
                args: &[Arg::key("key", 0), Arg::int("count").token("SAMPLES").optional()],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Leader, usage),
            subcommands: &[],
        },
    ],
}];
