//! Measures the slowest requests of a steady, moderate load, through each kind of background work.
//!
//! Each row has fresh servers, and one side runs at a time. A run lasts as long as its work, and at least five times
//! `--seconds`. So its percentiles cover all of the work, and usually some calm time.

use std::fmt::Write as _;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::background::{SET_500, Work};
use crate::load::Wait;
use crate::options::Options;
use crate::plot::{self, Curve, Panel};
use crate::schedule::{self, CLIENTS, Kind, REQUESTS_PER_SECOND, Sample, Schedule};
use crate::sides::Side;

/// The chart shows the slowest request of each such interval.
const CHART_INTERVAL: Duration = Duration::from_millis(200);

/// One of the compared deployments.
#[derive(Clone, Copy)]
enum Rival<'a> {
    Ours,
    /// Another build of Quorate.
    Baseline(&'a Path),
    /// A peer with `appendfsync always`, whose writers wait for the sync of a replica.
    Durable(&'a Path),
    /// A peer with `everysec`, whose writers wait for nothing.
    Usual(&'a Path),
}

impl Rival<'_> {
    fn start(self, options: &Options) -> Side {
        match self {
            Rival::Ours => Side::start_ours(&options.binary),
            Rival::Baseline(binary) => Side::start_ours(binary),
            Rival::Durable(binary) => Side::start_peer(binary, "always"),
            Rival::Usual(binary) => Side::start_peer(binary, "everysec"),
        }
    }

    fn name(self, side: &Side) -> String {
        match self {
            Rival::Ours => side.name(),
            Rival::Baseline(binary) => binary.display().to_string(),
            Rival::Durable(_) => format!("durable {}", side.name()),
            Rival::Usual(_) => format!("usual {}", side.name()),
        }
    }

    fn colour(self) -> &'static str {
        match self {
            Rival::Ours => "#1f6fb2",
            Rival::Baseline(_) => "#8e44ad",
            Rival::Durable(_) => "#c0392b",
            Rival::Usual(_) => "#aaa",
        }
    }
}

/// The requests of one side through one kind of work.
struct Run {
    name: String,
    colour: &'static str,
    work_time: Duration,
    samples: Vec<Sample>,
}

impl Run {
    /// The latencies in milliseconds that these fractions of the chosen requests do not exceed.
    fn percentiles(&self, fractions: &[f64], is_chosen: impl Fn(Kind) -> bool) -> String {
        let chosen = self.samples.iter().filter(|sample| is_chosen(sample.kind));
        let mut latencies = Vec::from_iter(chosen.map(|sample| sample.latency));
        latencies.sort_unstable();

        let at = |fraction: &f64| latencies[((latencies.len() - 1) as f64 * fraction) as usize];
        let texts = fractions.iter().map(|fraction| format!("{:.2}", at(fraction).as_secs_f64() * 1e3));
        Vec::from_iter(texts).join(" / ")
    }

    fn row(&self, work: Work) -> String {
        let usual = [0.5, 0.99, 0.999];
        format!(
            "| {} | {} | {:.1} | {} | {} | {} |",
            work.name(),
            self.name,
            self.work_time.as_secs_f64(),
            self.percentiles(&usual, |kind| kind == Kind::Read),
            self.percentiles(&usual, |kind| kind == Kind::Write),
            self.percentiles(&[0.999, 1.0], |_| true),
        )
    }

    fn curve(&self, kind: Kind) -> Curve {
        let mut slowest: Vec<Duration> = Vec::new();
        for sample in self.samples.iter().filter(|sample| sample.kind == kind) {
            let interval = (sample.planned.as_millis() / CHART_INTERVAL.as_millis()) as usize;
            slowest.resize(slowest.len().max(interval + 1), Duration::ZERO);
            slowest[interval] = slowest[interval].max(sample.latency);
        }
        Curve { name: self.name.clone(), colour: self.colour, interval: CHART_INTERVAL, latencies: slowest }
    }
}

/// Returns the table, and writes the chart to `steady.svg`.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut table = format!(
        "\n{CLIENTS} clients send {REQUESTS_PER_SECOND} requests a second, to {} keys of 500 bytes.\n\n\
         | ms | | work, s | GET p50 / p99 / p99.9 | SET p50 / p99 / p99.9 | all, p99.9 / max |\n\
         |---|---|---:|---:|---:|---:|\n",
        options.steady_keys
    );
    let mut panels = Vec::new();

    let is_wanted =
        |work: &Work| options.workload.is_empty() || options.workload.iter().any(|name| name == work.name());
    for work in Work::ALL.into_iter().filter(is_wanted) {
        let mut runs = Vec::new();
        for rival in rivals(options) {
            let run = run(work, rival, options)?;
            println!("{}", run.row(work));
            writeln!(table, "{}", run.row(work))?;
            runs.push(run);
        }

        for (command, kind) in [("GET", Kind::Read), ("SET", Kind::Write)] {
            let curves = runs.iter().map(|run| run.curve(kind)).collect();
            panels.push(Panel { title: format!("{}: {command}", work.name()), curves });
        }
    }

    std::fs::create_dir_all(&options.out)?;
    std::fs::write(options.out.join("steady.svg"), plot::latencies(&panels))?;
    Ok(table)
}

fn rivals(options: &Options) -> Vec<Rival<'_>> {
    let mut rivals = Vec::new();
    if let Some(peer) = options.peers.last().filter(|_| options.wants_side("redis")) {
        rivals.extend([Rival::Usual(peer), Rival::Durable(peer)]);
    }

    rivals.extend(options.baseline.iter().map(|binary| Rival::Baseline(binary)));
    if options.wants_side("ours") {
        rivals.push(Rival::Ours);
    }
    rivals
}

fn run(work: Work, rival: Rival<'_>, options: &Options) -> anyhow::Result<Run> {
    // The kernel must not still be freeing the files of the previous run.
    rustix::fs::sync();
    let mut side = rival.start(options);
    work.prepare(&side, options.steady_keys)?;

    let wait = if matches!(rival, Rival::Durable(_)) { Wait::Synced } else { Wait::No };
    let schedule = Schedule { write: SET_500, wait, keys: work.key_range(options.steady_keys) };
    let least_time = Duration::from_secs_f64(5.0 * options.seconds);

    let mut work_time = Duration::ZERO;
    let samples = schedule::during(side.leader(), schedule, || {
        let start = Instant::now();
        work.perform(&mut side, options.steady_keys)?;
        work_time = start.elapsed();

        sleep(least_time.saturating_sub(work_time));
        Ok(())
    })?;
    Ok(Run { name: rival.name(&side), colour: rival.colour(), work_time, samples })
}
