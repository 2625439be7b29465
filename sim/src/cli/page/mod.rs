//! Draws a run as a self-contained HTML page: one lane each for the network, every machine and every client, with time
//! from left to right.
//!
//! It shows only recorded events. The page must work without the simulator.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::record::history::{Op, Outcome};
use crate::record::trace::{Kind, Lane, Mark};
use crate::run::report::Report;

const PAGE: &str = include_str!("page.html");
const SCRIPT: &str = include_str!("page.js");

/// Draws the page. `named` says what was run; `fault` describes the mutant, if any.
pub fn draw(report: &Report, named: &str, fault: Option<&str>) -> String {
    // The data must not close the script element that contains it.
    let data = data(report, named, fault).to_string().replace("</", "<\\/");
    PAGE.replace("/*SCRIPT*/", SCRIPT).replace("\"DATA\"", &data)
}

/// Explains what a violation of this invariant means.
fn meaning(invariant: &str) -> &'static str {
    match invariant {
        "linearizability" => {
            "No order of the operations explains all replies: a read was stale, or a write was lost or applied twice."
        }
        "strict serializability" => "No order of the transactions explains all replies.",
        "durability of acknowledged writes" => "An acknowledged write was lost or applied twice.",
        "failed writes never take effect" => "A write took effect, although its client received an error.",
        "election safety" => "Two leaders were elected in the same term.",
        "log matching" | "leader completeness" => "Two members have different entries at a committed log position.",
        "state machine safety" => "Two members applied the same entries, but have different data.",
        "time never decreases" => "The group's time decreased, so expired keys may reappear.",
        "one reply for each command, in order" => "A client received a reply to a different command.",
        "read freshness" => "A read returned a value older than a write that was acknowledged before the read started.",
        "monotonic local reads" => "A client that reads from one member saw a value, and later an older one.",
        "membership" => "A membership change allowed two majorities, or a removed member took part in a decision.",
        "recovery after faults" => "After the faults, the group did not recover, or its members differ.",
        "scenario outcome" => "The outcome differs from what the scenario expects.",
        _ => "An invariant was violated.",
    }
}

fn lane(lane: Lane) -> String {
    match lane {
        Lane::Run => "run".into(),
        Lane::Member(n) => format!("m{n}"),
        Lane::Client(n) => format!("c{n}"),
    }
}

fn data(report: &Report, named: &str, fault: Option<&str>) -> Value {
    let end = report.events.last().map_or(0.0, |event| event.at.as_secs_f64());
    let healed = report.events.iter().find(|event| event.text == "all faults have ended");
    let healed = healed.map(|event| event.at.as_secs_f64());
    let machines: BTreeSet<usize> = report
        .marks
        .iter()
        .filter_map(|(_, lane, _)| if let Lane::Member(n) = lane { Some(*n) } else { None })
        .collect();
    let lanes: BTreeSet<usize> = report.ops.iter().map(|op| op.client).collect();
    let places: BTreeMap<(usize, u64), usize> =
        report.ops.iter().enumerate().map(|(at, op)| ((op.client, op.call), at)).collect();
    let violations = report.violations.iter().map(|violation| {
        let ops: Vec<usize> = violation.ops.iter().filter_map(|op| places.get(op).copied()).collect();
        json!({
            "at": violation.at.as_secs_f64(),
            "invariant": violation.invariant,
            "meaning": meaning(violation.invariant),
            "text": violation.text,
            "ops": ops,
        })
    });
    let events = report.events.iter().filter(|event| !matches!(event.kind, Kind::Op | Kind::Violation));
    json!({
        "named": named,
        "replay": format!("{} --trace", replay(named)),
        "fault": fault,
        "end": end,
        "healed": healed,
        "machines": machines,
        "clients": lanes,
        "scripted": named.starts_with("scenario "),
        "violations": violations.collect::<Vec<_>>(),
        "marks": report.marks.iter().map(|(at, of, mark)| drawn(at.as_secs_f64(), *of, mark)).collect::<Vec<_>>(),
        "ops": report.ops.iter().map(operation).collect::<Vec<_>>(),
        "events": events.map(|e| json!([e.at.as_secs_f64(), lane(e.lane), e.text])).collect::<Vec<_>>(),
        "figures": {
            "done": report.figures.done,
            "failed": report.figures.failed,
            "unknown": report.figures.unknown,
            "applied": report.figures.applied,
            "leaders": report.figures.leaders,
        },
    })
}

/// The command that repeats the run.
pub fn replay(named: &str) -> String {
    let how = named.replace("scenario ", "scenarios ");
    format!("cargo run -p quorate-sim -- --{how}")
}

fn drawn(at: f64, of: Lane, mark: &Mark) -> Value {
    let lane = lane(of);
    match mark {
        Mark::Starts => json!([at, lane, "starts"]),
        Mark::Serves => json!([at, lane, "serves"]),
        Mark::Ends { killed } => json!([at, lane, if *killed { "killed" } else { "ended" }]),
        Mark::Leads(term) => json!([at, lane, "leads", term]),
        Mark::LeadsNoMore => json!([at, lane, "leads no more"]),
        Mark::Over(impairment) => json!([at, lane, "over", format!("{impairment:?}").to_lowercase()]),
        Mark::Impaired { impairment, lasts, text } => {
            json!([at, lane, "harm", format!("{impairment:?}").to_lowercase(), lasts.as_secs_f64(), text])
        }
    }
}

fn operation(op: &Op) -> Value {
    let outcome = match op.outcome {
        Outcome::Done(_) | Outcome::Aborted => "ok",
        Outcome::Failed(_) => "error",
        Outcome::Unknown(_) => "unknown",
    };
    let kind = if op.is_read() { "read" } else { "write" };
    json!([op.client, op.machine, op.call as f64 / 1e9, op.ret as f64 / 1e9, kind, outcome, op.to_string()])
}
