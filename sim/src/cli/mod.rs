//! The command line: which seeds to run, and what to print about them.

mod batches;
mod page;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::plan::Plan;
use crate::record::trace::{Event, Kind};
use crate::run::director::run;
use crate::run::mutants::{MutantSpec, ROWS};
use crate::run::panics::{self, ASSERTION, Printing};
use crate::run::report::Report;
use crate::scenarios::{self, Scenario};
use batches::BatchOptions;

/// Run the real server with a simulated network, disk and clock; the same seed always gives the same run
#[derive(Debug, Parser)]
#[command(name = "quorate-sim")]
struct Options {
    /// Number of seeds to run [default: 20]
    #[arg(long)]
    seeds: Option<u64>,
    /// Seed to run; with --seeds, the first of them [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Skip the seeds that have no shards
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_shards: bool,
    /// Skip the seeds that have no sites
    #[arg(long, conflicts_with_all = ["scenarios", "mutants", "only_shards"])]
    only_sites: bool,
    /// Skip the seeds that have no flash
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_flash: bool,
    /// Skip the seeds whose members have plenty of memory
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_headroom: bool,
    /// Skip the seeds that do not damage the blocks and checkpoints of several replicas
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_damage: bool,
    /// Skip the seeds without silent damage in memory
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_corruption: bool,
    /// Skip the seeds that may have no documents and filters
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_documents: bool,
    /// Skip the seeds without apply threads
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_apply_threads: bool,
    /// Skip the seeds without a search index
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_search: bool,
    /// Skip the seeds whose clients neither take fencing tokens nor check WATCH
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_revisions: bool,
    /// Skip the seeds without event streams
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_events: bool,
    /// Skip the seeds without a witness
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_witnesses: bool,
    /// Skip the seeds whose tenant always has three copies and no read replica
    #[arg(long, conflicts_with_all = ["scenarios", "mutants"])]
    only_roles: bool,
    /// Start no new seeds after this many seconds
    #[arg(long, value_name = "SECONDS")]
    seconds: Option<u64>,
    /// Number of parallel runs
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(1, std::num::NonZero::get))]
    jobs: usize,
    /// Print all events of each run
    #[arg(long)]
    trace: bool,
    /// Print the log of the members to standard error, with a filter as in RUST_LOG (info, quorate_raft=debug)
    #[arg(long, value_name = "FILTER")]
    log: Option<Targets>,
    /// Run each seed twice and compare the events
    #[arg(long)]
    twice: bool,
    /// With --scenarios: run them in reverse order, which must not change their events
    #[arg(long, requires = "scenarios")]
    reverse: bool,
    /// Continue after a failure
    #[arg(long)]
    keep_going: bool,
    /// Test the checks: find every deliberate fault within its expected number of seeds, or within --seeds
    #[arg(long)]
    mutants: bool,
    /// Run the scripted scenarios, or those with NAME in their name; with seed 1, unless --seed or --seeds is given
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = "")]
    scenarios: Option<String>,
    /// With --mutants: run without the deliberate faults and expect no failures
    #[arg(long)]
    sound: bool,
    /// Run some of the seeds on behalf of another process
    #[arg(long, hide = true)]
    batch: bool,
    /// With --seed, --scenarios or --mutants: use only this deliberate fault, named as in run/mutants.rs
    #[arg(long, value_name = "NAME", value_parser = mutant)]
    mutant: Option<&'static MutantSpec>,
    /// With --seed or one of the scenarios: write the run to an HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

impl Options {
    fn selects(&self, seed: u64) -> bool {
        let plan = Plan::random(seed);
        (!self.only_shards || plan.has_shards)
            && (!self.only_sites || plan.has_sites)
            && (!self.only_flash || !plan.flash_budgets.is_empty())
            && (!self.only_headroom || plan.has_little_headroom)
            && (!self.only_apply_threads || plan.has_apply_threads)
            && (!self.only_search || plan.searchers > 0)
            && (!self.only_revisions || plan.fencers + plan.watchers > 0)
            && (!self.only_events || plan.recorders > 0)
            && (!self.only_witnesses || plan.has_witnesses())
            && (!self.only_roles || plan.has_roles())
            && (!self.only_damage || plan.has_damage())
            && (!self.only_corruption || plan.has_canary())
            && (!self.only_documents
                || plan.retriers >= 2 && plan.tuning.known_level >= quorate_keyspace::level::DOCUMENTS)
    }
}

fn mutant(name: &str) -> Result<&'static MutantSpec, String> {
    let found = ROWS.iter().find(|row| row.name().eq_ignore_ascii_case(name));
    let known = || ROWS.iter().map(MutantSpec::name).collect::<Vec<_>>().join(", ");
    found.ok_or_else(|| format!("unknown fault; available: {}", known()))
}

/// Runs what the command line asks for.
pub fn main() -> ExitCode {
    let options = Options::parse();
    if let Some(filter) = &options.log {
        let lines = tracing_subscriber::fmt::layer().with_timer(SimTime).with_writer(std::io::stderr).with_ansi(false);
        tracing_subscriber::registry().with(lines).with(filter.clone()).init();
    }

    // Mutants panic often: print one line each. Use --mutant for the backtrace.
    let runs_all_mutants = options.mutants && options.mutant.is_none();
    panics::set_hook(if runs_all_mutants { Printing::Brief } else { Printing::Usual });

    let fresh =
        || SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_micros() as u64 % 1_000_000_000);
    let first = options.seed.unwrap_or_else(fresh);
    let count = options.seeds.unwrap_or(if options.seed.is_some() { 1 } else { 20 });
    if options.mutants {
        return mutants(&options, options.seed.unwrap_or(1));
    }
    if let Some(name) = &options.scenarios {
        return scenarios(&options, name);
    }
    if options.mutant.is_some() || options.html.is_some() {
        return drawn(&options);
    }
    if options.batch {
        batch(&options, first..first + count);
        return ExitCode::SUCCESS;
    }
    println!("seeds {first} to {}", first + count - 1);
    let failures = all(&options, first, count);
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the scenarios whose name contains `name`.
fn scenarios(options: &Options, name: &str) -> ExitCode {
    let mut wanted: Vec<Scenario> =
        scenarios::ALL.iter().filter(|scenario| scenario.name.contains(name)).copied().collect();
    if wanted.is_empty() || options.html.is_some() && wanted.len() > 1 {
        let names: Vec<&str> = scenarios::ALL.iter().map(|scenario| scenario.name).collect();
        eprintln!("{} scenarios have \"{name}\" in their name; there are:\n  {}", wanted.len(), names.join("\n  "));
        return ExitCode::FAILURE;
    }
    if options.reverse {
        wanted.reverse();
    }
    if name.is_empty() {
        quorate_raft::run_openrafts_suite();
        println!("openraft's test suite: the simulated runtime passes");
    }
    let first = options.seed.unwrap_or(1);
    let seeds = first..first + options.seeds.unwrap_or(1);
    let wanted: Vec<_> = seeds.flat_map(|seed| wanted.iter().map(move |scenario| (scenario, seed))).collect();
    let failed = count_failures(options, &wanted, |&(scenario, seed)| {
        let plan = || Plan { mutant: options.mutant.map(|row| row.mutant), ..scenario.plan(seed) };
        let report = twice_if(options.twice, || run(plan()));
        let _together = std::io::stdout().lock();
        let flag = if seed == 1 { String::new() } else { format!(" --seed {seed}") };
        print_report(&report, options, &format!("scenario {}{flag}", scenario.name)) == ExitCode::SUCCESS
    });
    println!("{} scenarios, {failed} failed", wanted.len());
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed and writes its page.
fn drawn(options: &Options) -> ExitCode {
    let Some(seed) = options.seed else {
        eprintln!("--html draws a single run: select it with --seed");
        return ExitCode::FAILURE;
    };
    let plan = options.mutant.map_or_else(|| Plan::random(seed), |row| row.plan(seed));
    let report = run(plan);
    let named = match options.mutant {
        Some(row) => format!("seed {seed} --mutant {}", row.name()),
        None => format!("seed {seed}"),
    };
    print_report(&report, options, &named)
}

/// Prints the result of a run, writes its page if requested, and returns the exit code.
fn print_report(report: &Report, options: &Options, named: &str) -> ExitCode {
    if options.trace {
        report.events.iter().for_each(|event| println!("{event}"));
    }
    println!("{named}: fingerprint {:016x}, {}", report.fingerprint, report.figures);
    if let Some(file) = &options.html {
        if let Err(error) = std::fs::write(file, page::draw(report, named, options.mutant.map(|row| row.words))) {
            eprintln!("cannot write {}: {error}", file.display());
            return ExitCode::FAILURE;
        }
        println!("wrote {}", file.display());
    }
    if report.violations.is_empty() {
        return ExitCode::SUCCESS;
    }
    print!("{}", failure(report, named));
    ExitCode::FAILURE
}

/// Prefixes the members' log lines with simulated time, as in the trace.
struct SimTime;

impl tracing_subscriber::fmt::time::FormatTime for SimTime {
    fn format_time(&self, line: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        match madsim::time::TimeHandle::try_current() {
            Some(time) => write!(line, "{:>9.4} s", time.elapsed().as_secs_f64()),
            None => Ok(()),
        }
    }
}

/// Prints a line per mutant: the first seed in which an assertion or one of the expected oracles detects it, and
/// the first such check.
fn mutants(options: &Options, first: u64) -> ExitCode {
    let rows: Vec<&MutantSpec> = options.mutant.map_or_else(|| ROWS.iter().collect(), |row| vec![row]);
    println!("| deliberate fault | seeds | found by |\n|---|---|---|");
    let missed = count_failures(options, &rows, |row| {
        let (words, within) = (row.words, options.seeds.unwrap_or(row.within));
        let mut others = BTreeSet::new();
        let found = (first..first + within).find_map(|seed| {
            let plan = row.plan(seed);
            let report = run(if options.sound { Plan { mutant: None, ..plan } } else { plan });
            others.extend(report.violations.iter().map(|violation| violation.invariant));

            let counts = |by: &'static str| options.sound || by == ASSERTION || row.oracles.contains(&by);
            let violation = report.violations.iter().find(|violation| counts(violation.invariant))?;
            let check = if violation.invariant == ASSERTION {
                format!("{ASSERTION}: {}", violation.text)
            } else {
                violation.invariant.to_owned()
            };
            Some((seed - first + 1, check))
        });
        match &found {
            None if options.sound => println!("| {words} | none of {within} | |"),
            Some((seeds, check)) => println!("| {words} | {seeds} | {check} |"),
            None => println!("| {words} | NOT within {within} | only {others:?} |"),
        }
        found.is_some() != options.sound
    });
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Tests the items on `--jobs` threads, and counts those that do not pass.
fn count_failures<T: Sync>(options: &Options, items: &[T], passes: impl Fn(&T) -> bool + Sync) -> usize {
    let (next, failures) = (AtomicUsize::new(0), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for _ in 0..options.jobs.clamp(1, items.len().max(1)) {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, SeqCst)) {
                    failures.fetch_add((!passes(item)).into(), SeqCst);
                }
            });
        }
    });
    failures.into_inner()
}

/// Runs the seeds in batch processes.
fn all(options: &Options, first: u64, count: u64) -> usize {
    let mut flags = Vec::new();
    flags.extend(options.twice.then(|| "--twice".to_owned()));
    flags.extend(options.only_shards.then(|| "--only-shards".to_owned()));
    flags.extend(options.only_sites.then(|| "--only-sites".to_owned()));
    flags.extend(options.only_documents.then(|| "--only-documents".to_owned()));
    flags.extend(options.only_flash.then(|| "--only-flash".to_owned()));
    flags.extend(options.only_headroom.then(|| "--only-headroom".to_owned()));
    flags.extend(options.only_apply_threads.then(|| "--only-apply-threads".to_owned()));
    flags.extend(options.only_search.then(|| "--only-search".to_owned()));
    flags.extend(options.only_revisions.then(|| "--only-revisions".to_owned()));
    flags.extend(options.only_events.then(|| "--only-events".to_owned()));
    flags.extend(options.only_witnesses.then(|| "--only-witnesses".to_owned()));
    flags.extend(options.only_roles.then(|| "--only-roles".to_owned()));
    flags.extend(options.only_damage.then(|| "--only-damage".to_owned()));
    flags.extend(options.only_corruption.then(|| "--only-corruption".to_owned()));
    flags.extend(options.trace.then(|| "--trace".to_owned()));
    flags.extend(options.log.iter().map(|filter| format!("--log={filter}")));
    batches::run(&BatchOptions {
        seeds: first..first + count,
        selected: (first..first + count).filter(|seed| options.selects(*seed)).count() as u64,
        jobs: options.jobs,
        limit: options.seconds.map(Duration::from_secs),
        keep_going: options.keep_going,
        each: options.trace || count <= 10,
        flags,
    })
}

/// Runs in a batch process.
fn batch(options: &Options, seeds: Range<u64>) {
    let began = Instant::now();
    for seed in seeds.filter(|seed| options.selects(*seed)) {
        if options.seconds.is_some_and(|limit| began.elapsed().as_secs() >= limit) {
            return;
        }
        let report = twice_if(options.twice, || run(Plan::random(seed)));
        let mut text = String::new();
        if options.trace {
            report.events.iter().for_each(|event| text += &format!("{event}\n"));
        }
        if !report.violations.is_empty() {
            text += &failure(&report, &format!("seed {seed}"));
        }
        batches::print(&report, &text);
    }
}

/// Runs once, or twice to check that both runs are identical.
fn twice_if(twice: bool, run: impl Fn() -> Report) -> Report {
    let mut report = run();
    if twice {
        let again = run();
        if again.fingerprint != report.fingerprint {
            let at = report.events.iter().zip(&again.events).position(|(a, b)| a.to_string() != b.to_string());
            let (a, b) = at.map_or((None, None), |at| (report.events.get(at), again.events.get(at)));
            let show = |event: Option<&Event>| event.map_or_else(|| "nothing".to_owned(), Event::to_string);
            report.violations.push(crate::record::trace::Violation {
                at: a.map(|event| event.at).unwrap_or_default(),
                invariant: "the same seed is the same run",
                text: format!("first {}\n    then {}", show(a), show(b)),
                ops: Vec::new(),
            });
        }
    }
    report
}

/// Seed, invariant, and the events before it.
fn failure(report: &Report, named: &str) -> String {
    let violation = &report.violations[0];
    let mut text = format!(
        "\n{named} breaks: {}\n  at {:.4} s: {}\n  recent events of the members:\n",
        violation.invariant,
        violation.at.as_secs_f64(),
        violation.text
    );
    let before = report.events.iter().filter(|e| e.at <= violation.at && !matches!(e.kind, Kind::Op));
    let before: Vec<&Event> = before.collect();
    for event in &before[before.len().saturating_sub(40)..] {
        text += &format!("  {event}\n");
    }
    let again = page::replay(named);
    text + &format!("  all events:   {again} --trace\n  as HTML page: {again} --html run.html\n\n")
}
