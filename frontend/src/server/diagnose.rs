//! SLOWLOG and LATENCY.

use quorate_common::metrics::histogram::Histogram;
use quorate_common::metrics::slowlog::SlowLog;
use quorate_common::metrics::waits::{SLOW, Summary, Waits};
use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, flag};

use super::catalog;
use crate::dispatch::Entry;
use crate::dispatch::{Place, ServerCx, ServerHandler};

fn slowlog_get(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    write_entries(&cx.metrics.slowlog, args, out)
}

/// Replies with as many entries as the next argument asks for.
pub(super) fn write_entries(log: &SlowLog, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const TOO_LOW: CmdError = CmdError::fixed("ERR count should be greater than or equal to -1");
    let count = match args.is_empty() {
        true => 10,
        false => args.int_in(-1, i64::MAX, TOO_LOW).map_err(|_| TOO_LOW)?,
    };
    let entries = log.newest(usize::try_from(count).unwrap_or(usize::MAX));
    out.array(entries.len());
    for entry in entries {
        out.array(6);
        out.int(entry.id as i64);
        out.int(entry.at_s as i64);
        out.int(entry.took_us as i64);
        out.array(entry.args.len());
        for arg in &entry.args {
            out.bulk(arg);
        }
        out.bulk(entry.addr.as_bytes());
        out.bulk(entry.name.as_bytes());
    }
    Ok(())
}

fn slowlog_len(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.int(cx.metrics.slowlog.len() as i64);
    Ok(())
}

fn slowlog_reset(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    cx.metrics.slowlog.reset();
    out.ok();
    Ok(())
}

fn slowlog_help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "SLOWLOG",
        &[
            "GET [<count>]",
            "    Return the newest <count> slow commands (default: 10; -1: all), each with its",
            "    id, Unix time, duration in microseconds, arguments, client address and client name.",
            "LEN",
            "    Return the number of entries in the slow log.",
            "RESET",
            "    Delete all entries of the slow log.",
        ],
    );
    Ok(())
}

fn latency_latest(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let events = cx.metrics.latency.events();
    out.array(events.len());
    for (name, event) in events {
        let (at, took) = event.samples.back().copied().unwrap_or_default();
        out.array(4);
        out.bulk(name.as_bytes());
        out.int(at as i64);
        out.int(took as i64);
        out.int(event.max_ms as i64);
    }
    Ok(())
}

fn latency_history(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let name = String::from_utf8_lossy(args.next()?).to_ascii_lowercase();
    let samples = cx.metrics.latency.event(&name).unwrap_or_default().samples;
    out.array(samples.len());
    for (at, took) in samples {
        out.array(2);
        out.int(at as i64);
        out.int(took as i64);
    }
    Ok(())
}

fn latency_graph(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let asked = String::from_utf8_lossy(args.next()?).into_owned();
    let name = asked.to_ascii_lowercase();
    let Some(event) = cx.metrics.latency.event(&name) else {
        return Err(CmdError::new(format!("ERR No samples available for event '{asked}'")));
    };
    const STEPS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let low = event.samples.iter().map(|(_, ms)| *ms).min().unwrap_or(0);
    let high = event.samples.iter().map(|(_, ms)| *ms).max().unwrap_or(0);
    let step = |ms: u64| STEPS[((ms - low) * 7).checked_div(high - low).unwrap_or(0) as usize];
    let line: String = event.samples.iter().map(|(_, ms)| step(*ms)).collect();
    let text = format!("{name} - high {high} ms, low {low} ms (all time high {} ms)\n{line}\n", event.max_ms);
    out.verbatim("txt", text.as_bytes());
    Ok(())
}

fn latency_reset(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let resets_all = args.is_empty();
    let names: Vec<&str> = args.rest().iter().filter_map(|name| std::str::from_utf8(name).ok()).collect();
    // Invalid UTF-8 matches no event. It must not be treated like a missing name, which means all events.
    let forgotten = if names.is_empty() && !resets_all { 0 } else { cx.metrics.latency.reset(&names) };
    if resets_all {
        cx.metrics.waits.reset();
    }
    out.int(forgotten as i64);
    Ok(())
}

/// Says what slow requests have waited for.
fn describe_waits(waits: &Waits) -> String {
    let slow_ms = SLOW.as_millis();
    let summaries = waits.summaries();
    if summaries.is_empty() {
        return format!(
            "No request has waited {slow_ms} ms or longer on this member since its start or LATENCY RESET. If clients are \
             slow anyway, check SLOWLOG GET, the member's CPU, the tenant's rate caps and the network.\n"
        );
    }

    let describe = |summary: Summary| {
        format!(
            "{}: {} waits, {} ms in total, {} ms at worst, the last {} s ago.\n  {}\n",
            summary.cause.name(),
            summary.count,
            summary.total.as_millis(),
            summary.longest.as_millis(),
            summary.last.elapsed().as_secs(),
            summary.cause.advice()
        )
    };
    let lines: String = summaries.into_iter().map(describe).collect();
    format!("Waits of {slow_ms} ms or longer on this member, since its start or LATENCY RESET:\n{lines}")
}

fn latency_doctor(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let events = cx.metrics.latency.events();
    let threshold = cx.settings.get("latency-monitor-threshold").unwrap_or_default();
    let mut text = describe_waits(&cx.metrics.waits) + "\n";
    if threshold == "0" {
        text.push_str(
            "Latency monitoring is disabled. For a history of spikes, run CONFIG SET latency-monitor-threshold <milliseconds>.\n",
        );
    } else if events.is_empty() {
        text.push_str(&format!(
            "No event has taken {threshold} ms or longer since the monitor was enabled or reset.\n"
        ));
    }
    for (name, event) in events {
        let sum: u64 = event.samples.iter().map(|(_, ms)| ms).sum();
        let mean = sum / (event.samples.len() as u64).max(1);
        text.push_str(&format!(
            "{name}: {} spikes, {mean} ms on average, {} ms at worst.\n",
            event.samples.len(),
            event.max_ms
        ));
    }
    out.verbatim("txt", text.as_bytes());
    Ok(())
}

/// For each command that was called: the number of calls, and how many took at most 1, 2, 4, … microseconds.
fn latency_histogram(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let mut wanted: Vec<&Entry> = Vec::new();
    if args.is_empty() {
        wanted.extend(catalog().entries());
    }
    for name in args.rest() {
        if let Some(entry) = catalog().lookup_full(name) {
            wanted.push(entry);
            wanted.extend(entry.subcommands.iter().map(|at| &catalog().entries()[*at]));
        }
    }
    let stats = &cx.metrics.commands;
    let found: Vec<(&Entry, u64, &Histogram)> = wanted
        .into_iter()
        .filter_map(|entry| stats.get(entry.index).and_then(|s| Some((entry, s.calls(), s.latency()?))))
        .collect();
    out.map(found.len());
    for (entry, calls, histogram) in found {
        out.bulk(entry.full_name.as_bytes());
        out.map(2);
        out.bulk(b"calls");
        out.int(calls as i64);
        out.bulk(b"histogram_usec");
        let steps = histogram_steps(histogram);
        out.map(steps.len());
        for (upto, count) in steps {
            out.int(upto as i64);
            out.int(count as i64);
        }
    }
    Ok(())
}

/// `(microseconds, calls that took at most this long)`, only where the count grows. The histogram has powers of two in
/// nanoseconds, and this treats 2^10 ns as one microsecond: an error of 2.4 %, while each bucket spans a factor of two.
fn histogram_steps(histogram: &Histogram) -> Vec<(u64, u64)> {
    let mut steps = Vec::new();
    let mut last = 0;
    for power in 0..=30u32 {
        let below = histogram.below_power(power + 10);
        if below > last {
            steps.push((1 << power, below));
            last = below;
        }
    }
    steps
}

fn latency_help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "LATENCY",
        &[
            "DOCTOR",
            "    Say what slow requests have waited for, and summarize the recorded latency spikes.",
            "GRAPH <event>",
            "    Draw the latency spikes of <event> as an ASCII graph.",
            "HISTOGRAM [<command> ...]",
            "    Return the latency distribution of commands in microseconds.",
            "HISTORY <event>",
            "    Return the latency spikes of <event> with their times.",
            "LATEST",
            "    Return the latest and the worst latency spike of each event.",
            "RESET [<event> ...]",
            "    Delete the recorded latency spikes of these events, or of all.",
        ],
    );
    Ok(())
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    Command {
        meta: Meta {
            name: "latency",
            summary: "Container for latency monitoring commands.",
            since: "2.8.13",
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
                    summary: "Says what slow requests have waited for, and summarizes the recorded latency spikes.",
                    since: "2.8.13",
                    group: Group::Server,
                    arity: 2,
                    flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                    tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, latency_doctor),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "graph",
                    summary: "Draws the latency spikes of an event as an ASCII graph.",
                    since: "2.8.13",
                    group: Group::Server,
                    arity: 3,
                    flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                    args: &[Arg::string("event")],
                    tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, latency_graph),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "help",
                    summary: "Lists the subcommands with a description of each.",
                    since: "2.8.13",
                    group: Group::Server,
                    arity: 2,
                    flags: flag::LOADING | flag::STALE,
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, latency_help),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "histogram",
                    summary: "Returns the latency distribution of commands.",
                    since: "7.0.0",
                    group: Group::Server,
                    complexity: "O(N) with N the number of commands",
                    arity: -2,
                    flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                    args: &[Arg::string("COMMAND").optional().multiple()],
                    tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, latency_histogram),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "history",
                    summary: "Returns the latency spikes of an event with their times.",
                    since: "2.8.13",
                    group: Group::Server,
                    arity: 3,
                    flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                    args: &[Arg::string("event")],
                    tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, latency_history),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "latest",
                    summary: "Returns the latest and the worst latency spike of each event.",
                    since: "2.8.13",
                    group: Group::Server,
                    arity: 2,
                    flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                    tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, latency_latest),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "reset",
                    summary: "Deletes the recorded latency spikes of some or all events.",
                    since: "2.8.13",
                    group: Group::Server,
                    arity: -2,
                    flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                    args: &[Arg::string("event").optional().multiple()],
                    tips: &["request_policy:all_nodes", "response_policy:agg_sum"],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, latency_reset),
                subcommands: &[],
            },
        ],
    },
    Command {
        meta: Meta {
            name: "slowlog",
            summary: "Container for slow log commands.",
            since: "2.2.12",
            group: Group::Server,
            complexity: "Depends on the subcommand.",
            arity: -2,
            ..Meta::BASE
        },
        handler: ServerHandler::Container,
        subcommands: &[
            Command {
                meta: Meta {
                    name: "get",
                    summary: "Returns the newest entries of the slow log.",
                    since: "2.2.12",
                    group: Group::Server,
                    complexity: "O(N) with N the number of returned entries",
                    arity: -2,
                    flags: flag::ADMIN | flag::LOADING | flag::STALE,
                    args: &[Arg::int("count").optional()],
                    tips: &["request_policy:all_nodes", "nondeterministic_output"],
                    history: &[("4.0.0", "Entries hold the client's address and name.")],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, slowlog_get),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "help",
                    summary: "Lists the subcommands with a description of each.",
                    since: "6.2.0",
                    group: Group::Server,
                    arity: 2,
                    flags: flag::LOADING | flag::STALE,
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, slowlog_help),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "len",
                    summary: "Returns the number of entries in the slow log.",
                    since: "2.2.12",
                    group: Group::Server,
                    arity: 2,
                    flags: flag::ADMIN | flag::LOADING | flag::STALE,
                    tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, slowlog_len),
                subcommands: &[],
            },
            Command {
                meta: Meta {
                    name: "reset",
                    summary: "Deletes all entries of the slow log.",
                    since: "2.2.12",
                    group: Group::Server,
                    complexity: "O(N) with N the number of entries",
                    arity: 2,
                    flags: flag::ADMIN | flag::LOADING | flag::STALE,
                    tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                    ..Meta::BASE
                },
                handler: ServerHandler::Now(Place::Here, slowlog_reset),
                subcommands: &[],
            },
        ],
    },
];
