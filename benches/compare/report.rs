//! The results, as a table for the terminal and as Markdown for `docs/benchmarks.md`.

use crate::checkpoint::{self, Checkpoints};
use crate::eviction;
use crate::failover::Gaps;
use crate::memory;
use crate::options::Options;
use crate::plot;
use crate::restart::{self, Restart};
use crate::rounds::{Measure, Run, Runs, WORKLOADS};
use crate::slow;
use crate::soak;
use std::fmt::Write as _;
use std::fs;
use std::io::{Seek, SeekFrom, Write as _};
use std::time::{Duration, Instant};

const ROWS: usize = WORKLOADS.len();

/// All results.
pub struct Report {
    pub machine: String,
    settings: String,
    memory_keys: u64,
    restart_keys: u64,
    /// Redis, then ours.
    pub restarts: Vec<Restart>,
    pub runs: Runs,
    /// Redis, then ours.
    pub memory: Vec<Vec<memory::Row>>,
    /// Redis, then ours.
    pub checkpoints: Vec<Checkpoints>,
    checkpoint_keys: u64,
    pub soak: Vec<soak::Line>,
    pub slow: Vec<slow::Row>,
    slow_keys: u64,
    pub eviction: Vec<eviction::Row>,
    pub killed: Option<Gaps>,
    pub returned: Option<Gaps>,
    pub handed_over: Option<Gaps>,
    pub through_sentinel: Vec<(&'static str, Gaps)>,
}

impl Report {
    pub fn new(options: &Options) -> Report {
        let (rounds, seconds, keys) = (options.rounds, options.seconds, options.keys);
        Report {
            machine: machine(),
            settings: format!(
                "{rounds} rounds, {seconds} s measured per workload, {keys} keys of 16 bytes, values of 100 bytes"
            ),
            memory_keys: options.memory_keys,
            restart_keys: options.restart_keys,
            restarts: Vec::new(),
            runs: Runs::default(),
            memory: Vec::new(),
            checkpoints: Vec::new(),
            checkpoint_keys: options.checkpoint_keys,
            soak: Vec::new(),
            slow: Vec::new(),
            slow_keys: options.slow_keys,
            eviction: Vec::new(),
            killed: None,
            returned: None,
            handed_over: None,
            through_sentinel: Vec::new(),
        }
    }

    pub fn markdown(&self) -> String {
        let mut out = format!("Machine: {}.\nSettings: {}.\n", self.machine, self.settings);
        self.load_table(&mut out);
        self.ancestor_table(&mut out);
        memory::table(&self.memory, self.memory_keys, &mut out);
        restart::table(&self.restarts, self.restart_keys, &mut out);
        checkpoint::table(&self.checkpoints, self.checkpoint_keys, &mut out);
        soak::table(&self.soak, &mut out);
        slow::table(&self.slow, self.slow_keys, &mut out);
        eviction::table(&self.eviction, &mut out);
        self.gaps_table(&mut out);
        out
    }

    /// Writes `compare.md`, `compare.svg` when there was load, and `failover.svg` when there were kills.
    pub fn write(&self, options: &Options) -> anyhow::Result<()> {
        fs::create_dir_all(&options.out)?;
        fs::write(options.out.join("compare.md"), self.markdown())?;
        let panels: Vec<plot::Panel<'_>> = (0..ROWS)
            .filter(|row| !self.runs.redis[*row].is_empty())
            .map(|row| plot::Panel {
                title: WORKLOADS[row].name,
                redis: &self.runs.redis[row],
                ours: &self.runs.ours[row],
            })
            .collect();
        if !panels.is_empty() {
            fs::write(options.out.join("compare.svg"), plot::svg(&panels))?;
        }
        if !self.through_sentinel.is_empty() {
            fs::write(options.out.join("failover.svg"), plot::gaps(&self.through_sentinel))?;
        }
        println!("written to {}", options.out.display());
        Ok(())
    }

    fn load_table(&self, out: &mut String) {
        if self.runs.ours.iter().all(Vec::is_empty) {
            return;
        }
        out.push_str("\n| workload | Redis 7.0, `WAIT 1` | Quorate | ratio | target | | through a follower |\n");
        out.push_str("|---|---:|---:|---:|---:|---|---:|\n");
        for (row, workload) in WORKLOADS.iter().enumerate() {
            let (redis, ours) = (&self.runs.redis[row], &self.runs.ours[row]);
            if redis.is_empty() || ours.is_empty() {
                continue;
            }
            let value = |run: &Run| figure(workload.measure, run);
            let ratio = |(theirs, ours): (&Run, &Run)| match workload.measure {
                Measure::Throughput => value(ours) / value(theirs),
                Measure::LatencyP50 => value(theirs) / value(ours),
            };
            let ratio = median(redis.iter().zip(ours).map(ratio));
            let show = |runs: &[Run]| match runs {
                [] => String::new(),
                some => shown(workload.measure, median(some.iter().map(value))),
            };
            let verdict = if ratio >= workload.target { "reached" } else { "**missed**" };
            let _ = writeln!(
                out,
                "| {} | {} | {} | {ratio:.2} × | {} × | {verdict} | {} |",
                workload.name,
                show(redis),
                show(ours),
                workload.target,
                show(&self.runs.follower[row]),
            );
        }
        for (name, side) in
            [("Redis", &self.runs.redis), ("Quorate", &self.runs.ours), ("a follower", &self.runs.follower)]
        {
            let errors: u64 = side.iter().flatten().map(|run| run.load.errors).sum();
            let first = side.iter().flatten().find_map(|run| run.load.first_error.clone());
            if let Some(first) = first {
                let _ = writeln!(out, "\n{name} returned {errors} errors, the first: `{first}`");
            }
        }
        out.push_str("\n| latency, ms | Redis p50 | p99 | p99.9 | Quorate p50 | p99 | p99.9 |\n|---|");
        out.push_str(&"---:|".repeat(6));
        out.push('\n');
        for (row, workload) in WORKLOADS.iter().enumerate() {
            let _ = write!(out, "| {} ", workload.name);
            for side in [&self.runs.redis[row], &self.runs.ours[row]] {
                for percentile in [50.0, 99.0, 99.9] {
                    let _ = write!(out, "| {:.2} ", median(side.iter().map(|run| run.load.percentile_ms(percentile))));
                }
            }
            out.push_str("|\n");
        }
    }

    fn ancestor_table(&self, out: &mut String) {
        if self.runs.ours.iter().all(Vec::is_empty) {
            return;
        }
        out.push_str("\n| workload | RedisRaft (fixed figure) | Quorate | ratio | target | |\n");
        out.push_str("|---|---:|---:|---:|---:|---|\n");
        for (row, workload) in WORKLOADS.iter().enumerate() {
            let (Some((figure, target)), false) = (workload.ancestor, self.runs.ours[row].is_empty()) else {
                continue;
            };
            let ours = median(self.runs.ours[row].iter().map(|run| run.load.per_second()));
            let verdict = if ours / figure >= target { "reached" } else { "**missed**" };
            let (theirs, shown_ours) = (shown(Measure::Throughput, figure), shown(Measure::Throughput, ours));
            let ratio = ours / figure;
            let name = workload.name;
            let _ = writeln!(out, "| {name} | {theirs} | {shown_ours} | {ratio:.1} × | {target} × | {verdict} |");
        }
    }

    fn gaps_table(&self, out: &mut String) {
        let rows = [
            ("`kill -9` of the leader", &self.killed, "p99 < 1 s"),
            ("restart of the killed member", &self.returned, "–"),
            ("planned leadership transfer", &self.handed_over, "max < 100 ms, no error"),
        ];
        let rows = rows.into_iter().filter_map(|(name, gaps, target)| Some((name, gaps.as_ref()?, target)));
        let rows: Vec<_> = rows.chain(self.through_sentinel.iter().map(|(name, gaps)| (*name, gaps, "–"))).collect();
        if rows.is_empty() {
            return;
        }
        out.push_str("\n| longest interruption of any of 50 writing clients | runs | p50 | p99 | max | target ");
        out.push_str(
            "| `-UNKNOWN` | other errors | broken connections | writes lost |\n|---|---:|---:|---:|---:|---|---:|---:|---:|---:|\n",
        );
        for (name, gaps, target) in rows {
            let ms = |gap: Duration| format!("{} ms", gap.as_millis());
            let _ = writeln!(
                out,
                "| {name} | {} | {} | {} | {} | {target} | {} | {} | {} | {} |",
                gaps.longest.len(),
                ms(gaps.percentile(50)),
                ms(gaps.percentile(99)),
                ms(gaps.percentile(100)),
                gaps.unknown,
                gaps.errors,
                gaps.broken,
                gaps.lost,
            );
            if let Some(error) = &gaps.first_error {
                let _ = writeln!(out, "\nThe first other error: `{error}`\n");
            }
        }
    }
}

fn figure(measure: Measure, run: &Run) -> f64 {
    match measure {
        Measure::Throughput => run.load.per_second(),
        Measure::LatencyP50 => run.load.percentile_ms(50.0),
    }
}

fn shown(measure: Measure, value: f64) -> String {
    match measure {
        Measure::Throughput => format!("{:.1} k/s", value / 1000.0),
        Measure::LatencyP50 => format!("{value:.3} ms"),
    }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 1 => values[count / 2],
        count => f64::midpoint(values[count / 2 - 1], values[count / 2]),
    }
}

/// Describes the machine in one line.
fn machine() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let after = |text: &str, name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name));
        value.map(|value| value.trim_start_matches([':', ' ', '\t']).trim().to_owned()).unwrap_or_default()
    };
    let model = after(&read("/proc/cpuinfo"), "model name");
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let memory = after(&read("/proc/meminfo"), "MemTotal").trim_end_matches(" kB").parse().unwrap_or(0) / 1_048_576;
    let kernel = read("/proc/sys/kernel/osrelease");
    let sync = sync_time().map_or_else(|error| error.to_string(), |time| format!("{time:.0?}"));
    let kernel = kernel.trim();
    format!("{cores} cores ({model}), {memory} GB of memory, Linux {kernel}, fdatasync of 4 KB in place takes {sync}")
}

/// Median time of a 4 KB overwrite with fdatasync, the minimum cost of every write on both sides.
fn sync_time() -> std::io::Result<Duration> {
    let mut file = tempfile::tempfile()?;
    let block = [7; 4096];
    for _ in 0..64 {
        file.write_all(&block)?;
    }
    file.sync_all()?;
    let mut times = Vec::new();
    for number in 0..200 {
        file.seek(SeekFrom::Start(number % 64 * 4096))?;
        let begin = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(begin.elapsed());
    }
    times.sort();
    Ok(times[times.len() / 2])
}
