//! Runs many seeds in batches, each in its own process, which returns the memory that the runs leave behind.
//!
//! A killed server is not torn down, as in reality, and its parts refer to each other. So each run leaves some
//! megabytes behind.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::record::coverage::Coverage;
use crate::run::report::{Figures, Report};

/// Maximum number of seeds per process.
const BATCH: u64 = 25;
/// A seed that takes this long in real time hangs. The slowest ones take about half a minute.
const HANGS_AFTER: Duration = Duration::from_secs(300);

/// What to run.
pub struct BatchOptions {
    pub seeds: Range<u64>,
    /// How many of them the flags select.
    pub selected: u64,
    /// Number of parallel processes.
    pub jobs: usize,
    /// Start no further seed after this time.
    pub limit: Option<Duration>,
    /// Continue after a failure.
    pub keep_going: bool,
    /// Print a line for each seed.
    pub each: bool,
    /// Additional flags for each process.
    pub flags: Vec<String>,
}

/// The result of a seed.
struct Verdict {
    seed: u64,
    fingerprint: u64,
    figures: Figures,
    broken: Option<String>,
    text: String,
}

/// In a batch process: prints the result of a run for the parent process. `text` is for people.
pub fn print(report: &Report, text: &str) {
    let f = &report.figures;
    let line = json!({
        "seed": report.seed,
        "fingerprint": report.fingerprint,
        "figures": [f.done, f.unknown, f.failed, f.applied, f.leaders, f.not_judged],
        "seen": f.seen.counts(),
        "broken": report.violations.first().map(|violation| violation.invariant),
        "text": text,
    });
    let mut out = std::io::stdout().lock();
    // The parent process may have stopped reading.
    if writeln!(out, "{line}").and_then(|()| out.flush()).is_err() {
        std::process::exit(1);
    }
}

fn parse(line: &str) -> Option<Verdict> {
    let line: Value = serde_json::from_str(line).ok()?;
    let figure = |at: usize| line["figures"][at].as_u64().unwrap_or(0) as usize;
    Some(Verdict {
        seed: line["seed"].as_u64()?,
        fingerprint: line["fingerprint"].as_u64()?,
        figures: Figures {
            done: figure(0),
            unknown: figure(1),
            failed: figure(2),
            applied: figure(3),
            leaders: figure(4),
            not_judged: figure(5),
            seen: serde_json::from_value(line["seen"].clone()).map(Coverage::of).unwrap_or_default(),
        },
        broken: line["broken"].as_str().map(str::to_owned),
        text: line["text"].as_str().unwrap_or_default().to_owned(),
    })
}

/// Runs all batches and prints the progress. Returns the number of failures.
pub fn run(options: &BatchOptions) -> usize {
    let began = Instant::now();
    let count = options.selected;
    let todo = Mutex::new(options.seeds.clone());
    let (sender, verdicts) = mpsc::channel();
    let mut failures = BTreeMap::new();
    let (mut done, mut sum) = (0, Figures::default());
    std::thread::scope(|scope| {
        for _ in 0..options.jobs.clamp(1, count.max(1) as usize) {
            let (sender, todo) = (sender.clone(), &todo);
            scope.spawn(move || while batch(options, began, todo, &sender) {});
        }
        drop(sender);
        for verdict in verdicts {
            done += 1;
            sum.add(&verdict.figures);
            if options.each {
                println!("seed {}: fingerprint {:016x}, {}", verdict.seed, verdict.fingerprint, verdict.figures);
            }
            print!("{}", verdict.text);
            if let Some(invariant) = verdict.broken {
                failures.insert(verdict.seed, invariant);
                if !options.keep_going {
                    break;
                }
            }
            if done % 20 == 0 {
                progress(done, count, failures.len(), &sum, began);
            }
        }
        if done % 20 != 0 || done == 0 {
            progress(done, count, failures.len(), &sum, began);
        }
    });
    for (seed, invariant) in &failures {
        println!("failed: seed {seed}: {invariant}");
    }
    // A selection may rule out some events.
    if count < options.seeds.end - options.seeds.start {
        return failures.len();
    }
    let (missing, early) = sum.seen.missing(done);
    if !early.is_empty() {
        println!("not checked: {done} seeds are too few to expect these events: {}", early.join(", "));
    }
    if !missing.is_empty() {
        println!("failed: the simulator is blind: {done} seeds had none of these events: {}", missing.join(", "));
        return failures.len() + 1;
    }
    failures.len()
}

fn progress(done: u64, count: u64, failed: usize, sum: &Figures, began: Instant) {
    let rate = done as f64 * 60.0 / began.elapsed().as_secs_f64();
    println!("{done} of {count} seeds, {failed} failed, {rate:.0} seeds a minute; {sum}");
}

/// Runs one batch. Returns false if nothing is left to do, or if the receiver is gone.
fn batch(options: &BatchOptions, began: Instant, todo: &Mutex<Range<u64>>, sender: &Sender<Verdict>) -> bool {
    let mut seeds = {
        let mut todo = todo.lock();
        // Batches shrink towards the end, so that all jobs finish at about the same time.
        let fair = (todo.end - todo.start).div_ceil(2 * options.jobs.max(1) as u64);
        let to = todo.end.min(todo.start + fair.clamp(1, BATCH));
        let mine = todo.start..to;
        todo.start = to;
        mine
    };
    loop {
        let left = options.limit.map(|limit| limit.saturating_sub(began.elapsed()));
        if seeds.is_empty() || left.is_some_and(|left| left.is_zero()) {
            return false;
        }
        let mut child =
            start(options, &seeds, left).unwrap_or_else(|error| panic!("cannot start another process: {error}"));
        let ended = relay(&mut child, &mut seeds, sender);
        let _ = child.kill();
        let _ = child.wait();
        let why = match ended {
            Ok(goes_on) => return goes_on,
            Err(why) => why,
        };
        // Another process runs the seeds after this one.
        let seed = seeds.next().unwrap_or(seeds.end - 1);
        let (text, broken) = (format!("\nseed {seed}: {why}\n"), Some("the simulator itself".to_owned()));
        if sender.send(Verdict { seed, fingerprint: 0, figures: Figures::default(), broken, text }).is_err() {
            return false;
        }
        if seeds.is_empty() {
            return true;
        }
    }
}

/// Passes the verdicts of a process on, and removes their seeds from `seeds`. Returns false if the receiver is gone.
///
/// # Errors
/// Why the next seed has no verdict.
fn relay(child: &mut Child, seeds: &mut Range<u64>, sender: &Sender<Verdict>) -> Result<bool, String> {
    let (give, verdicts) = mpsc::channel();
    let lines = child.stdout.take().map(|out| BufReader::new(out).lines()).into_iter().flatten();
    std::thread::spawn(move || {
        lines.map_while(Result::ok).filter_map(|line| parse(&line)).try_for_each(|one| give.send(one).ok())
    });
    loop {
        match verdicts.recv_timeout(HANGS_AFTER) {
            Ok(verdict) => {
                seeds.start = verdict.seed + 1;
                if sender.send(verdict).is_err() {
                    return Ok(false);
                }
            }
            Err(RecvTimeoutError::Timeout) => {
                return Err(format!("no result after {HANGS_AFTER:?} of real time; killed"));
            }
            Err(RecvTimeoutError::Disconnected) => {
                return match child.wait() {
                    Ok(status) if status.success() => Ok(true),
                    ended => Err(format!("the process ended during the run: {ended:?}")),
                };
            }
        }
    }
}

fn start(options: &BatchOptions, seeds: &Range<u64>, left: Option<Duration>) -> std::io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--batch", "--seed", &seeds.start.to_string()]);
    command.args(["--seeds", &(seeds.end - seeds.start).to_string()]).args(&options.flags);
    if let Some(left) = left {
        command.args(["--seconds", &left.as_secs().max(1).to_string()]);
    }
    command.stdout(Stdio::piped()).spawn()
}
