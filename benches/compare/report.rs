//! The results, as a table for the terminal and as Markdown for `docs/benchmarks.md`.

use crate::checkpoint::{self, Checkpoints};
use crate::eviction;
use crate::failover::Gaps;
use crate::options::Options;
use crate::plot;
use crate::restart::{self, Restart};
use crate::rounds::{Column, Role, Row};
use crate::slow;
use crate::soak;
use std::fmt::Write as _;
use std::fs;
use std::io::{Seek, SeekFrom, Write as _};
use std::time::{Duration, Instant};

/// All results.
pub struct Report {
    pub machine: String,
    settings: String,
    restart_keys: u64,
    /// Redis, then ours.
    pub restarts: Vec<Restart>,
    pub load: Vec<Row>,
    pub memory: String,
    /// Redis, then ours.
    pub checkpoints: Vec<Checkpoints>,
    checkpoint_keys: u64,
    pub soak: Vec<soak::Line>,
    pub slow: Vec<slow::Row>,
    slow_keys: u64,
    pub eviction: Vec<eviction::Row>,
    pub tenants: String,
    pub killed: Option<Gaps>,
    pub returned: Option<Gaps>,
    pub handed_over: Option<Gaps>,
    pub through_sentinel: Vec<(&'static str, Gaps)>,
}

impl Report {
    pub fn new(options: &Options) -> Report {
        let (rounds, seconds, keys) = (options.rounds, options.seconds, options.keys);
        let binary = options.binary.display();
        Report {
            machine: machine(),
            settings: format!("{binary}, {rounds} rounds of {seconds} s, {keys} keys of 16 bytes, values of 100 bytes"),
            restart_keys: options.restart_keys,
            restarts: Vec::new(),
            load: Vec::new(),
            memory: String::new(),
            checkpoints: Vec::new(),
            checkpoint_keys: options.checkpoint_keys,
            soak: Vec::new(),
            slow: Vec::new(),
            slow_keys: options.slow_keys,
            eviction: Vec::new(),
            tenants: String::new(),
            killed: None,
            returned: None,
            handed_over: None,
            through_sentinel: Vec::new(),
        }
    }

    pub fn markdown(&self) -> String {
        let mut out = format!("Machine: {}.\nSettings: {}.\n", self.machine, self.settings);
        self.load_table(&mut out);
        out.push_str(&self.memory);
        restart::table(&self.restarts, self.restart_keys, &mut out);
        checkpoint::table(&self.checkpoints, self.checkpoint_keys, &mut out);
        soak::table(&self.soak, &mut out);
        slow::table(&self.slow, self.slow_keys, &mut out);
        eviction::table(&self.eviction, &mut out);
        out.push_str(&self.tenants);
        self.gaps_table(&mut out);
        out
    }

    /// Writes `compare.md`, `compare.svg` when there was load, and `failover.svg` when there were kills.
    pub fn write(&self, options: &Options) -> anyhow::Result<()> {
        fs::create_dir_all(&options.out)?;
        fs::write(options.out.join("compare.md"), self.markdown())?;
        if !self.load.is_empty() {
            fs::write(options.out.join("compare.svg"), plot::ratios(&self.load))?;
        }
        if !self.through_sentinel.is_empty() {
            fs::write(options.out.join("failover.svg"), plot::gaps(&self.through_sentinel))?;
        }
        println!("written to {}", options.out.display());
        Ok(())
    }

    fn load_table(&self, out: &mut String) {
        let rate = |column: Option<&Column>| {
            column.map_or(String::new(), |column| format!("{:.1}", column.per_second() / 1e3))
        };
        let Some(first) = self.load.first() else { return };
        let names = first.columns.iter().filter(|column| column.role != Role::Follower);
        let names: Vec<_> = names.map(|column| &column.name[..]).collect();
        let _ = writeln!(
            out,
            "\n| thousands a second | {} | through a follower | ratio (quartiles) | goal | ratio to the baseline | p99 ms: peer, Quorate | CPU µs: peer, Quorate | of these, the leader |\n|---|{}",
            names.join(" | "),
            "---:|".repeat(names.len() + 7)
        );
        for row in &self.load {
            let direct = names.iter().map(|name| row.columns.iter().find(|column| column.name == *name));
            let rates: Vec<_> = direct.chain([row.best(Role::Follower)]).map(rate).collect();
            let _ = write!(out, "| {} | {} |", row.workload.name, rates.join(" | "));
            if let Some((peer, ours)) = row.best(Role::Peer).zip(row.best(Role::Ours)) {
                let ([low, ratio, high], goal) = (ours.ratio_to(peer), row.workload.goal);
                let bold = if ratio < goal { "**" } else { "" };
                let _ = write!(out, " {ratio:.2} ({low:.2} to {high:.2}) | {bold}{goal:?}{bold} |");
                let _ = write!(out, " {} |", baseline_ratio(row));
                for figure in [Column::p99_ms, Column::cpu_us, Column::leader_cpu_us] {
                    let _ = write!(out, " {:.1}, {:.1} |", figure(peer), figure(ours));
                }
            } else {
                let _ = write!(out, " | | {} |", baseline_ratio(row));
            }
            out.push('\n');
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

/// The throughput relative to the fastest other build, with its quartiles. Empty without one.
fn baseline_ratio(row: &Row) -> String {
    let Some((baseline, ours)) = row.best(Role::Baseline).zip(row.best(Role::Ours)) else { return String::new() };
    let [low, ratio, high] = ours.ratio_to(baseline);
    format!("{ratio:.2} ({low:.2} to {high:.2})")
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
