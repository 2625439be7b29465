//! Measures what a checkpoint costs concurrent clients, and in memory, compared with BGSAVE of Redis.
//!
//! All servers of a side get BGSAVE at once under the same load. The measurement lasts until the last one has finished;
//! before it, the same load runs as long without a checkpoint. Memory is that of the leader including the process that
//! Redis forks; shared pages count once.

use crate::load::{self, SET};
use crate::options::Options;
use crate::sides::Side;
use hdrhistogram::Histogram;
use quorate_testkit::Conn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

/// Disables timed checkpoints, so that none distorts the load without checkpoints.
pub const SETTINGS: &str = "--checkpoint-interval 86400000";

const CLIENTS: usize = 50;
const TIMEOUT: Duration = Duration::from_secs(300);
/// Reading the memory figures takes the system a few milliseconds.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Memory still in use after this time counts as kept. An idle thread ends after ten seconds, and its freed memory then
/// returns to the system.
const SETTLE: Duration = Duration::from_secs(12);

/// The measurements without checkpoints, or during them.
#[derive(Debug)]
pub struct Window {
    latency: Histogram<u64>,
    requests: u64,
    elapsed: Duration,
    /// Maximum memory above the level before.
    extra: u64,
    first_error: Option<String>,
}

impl Window {
    fn new() -> anyhow::Result<Window> {
        let latency = Histogram::new_with_bounds(1_000, 120_000_000_000, 3)?;
        Ok(Window { latency, requests: 0, elapsed: Duration::ZERO, extra: 0, first_error: None })
    }

    fn add(&mut self, outcome: load::Outcome, extra: u64) -> anyhow::Result<()> {
        self.latency.add(outcome.latency)?;
        self.requests += outcome.requests;
        self.elapsed += outcome.elapsed;
        self.extra = self.extra.max(extra);
        self.first_error = self.first_error.take().or(outcome.first_error);
        Ok(())
    }

    fn ms(&self, percentile: f64) -> f64 {
        self.latency.value_at_percentile(percentile) as f64 / 1e6
    }
}

/// The result of one side.
#[derive(Debug)]
pub struct Checkpoints {
    name: &'static str,
    without: Window,
    during: Window,
    /// Duration of each checkpoint on the slowest server.
    took: Vec<Duration>,
    /// The leader's memory for its keys, as it reports it.
    data: u64,
    /// Memory above the level before, some time after each checkpoint.
    kept: Vec<u64>,
}

pub fn measure(name: &'static str, mut side: Side, options: &Options) -> anyhow::Result<Checkpoints> {
    side.preload(options.checkpoint_keys)?;
    let data = side.used_memory().unwrap_or(0);
    let (mut without, mut during, mut took, mut kept) = (Window::new()?, Window::new()?, Vec::new(), Vec::new());
    let warm = Duration::from_secs_f64(options.seconds.min(1.0));
    // Overwrite every key once, so that the memory effect of overwriting is not attributed to the checkpoint.
    side.preload(options.checkpoint_keys)?;
    sleep(SETTLE);
    let mut length = Duration::from_secs_f64(4.0 * options.seconds);
    for round in 1..=options.rounds {
        let (outcome, extra, _) = run(&mut side, options, warm, Some(length))?;
        without.add(outcome, extra)?;
        let before = side.leader_process().memory_with_children().unwrap_or(0);
        let (outcome, extra, time) = run(&mut side, options, warm, None)?;
        during.add(outcome, extra)?;
        took.push(time);
        length = length.max(time);
        println!(
            "  {name} {round}: {:.1} s, p99 {:.2} ms, without {:.2} ms",
            time.as_secs_f64(),
            during.ms(99.0),
            without.ms(99.0)
        );
        sleep(SETTLE);
        kept.push(side.leader_process().memory_with_children().unwrap_or(0).saturating_sub(before));
    }
    Ok(Checkpoints { name, without, during, took, data, kept })
}

/// Runs the load for a fixed time, or as long as a checkpoint takes. Returns the measurements, the maximum extra memory
/// and the duration.
fn run(
    side: &mut Side,
    options: &Options,
    warm: Duration,
    length: Option<Duration>,
) -> anyhow::Result<(load::Outcome, u64, Duration)> {
    let plan = side.plan(CLIENTS, 1, SET, options.checkpoint_keys);
    let (leader, servers) = (side.leader(), side.servers());
    let process = side.leader_process();
    let before = process.memory_with_children().unwrap_or(0);
    let over = AtomicBool::new(false);
    scope(|threads| {
        let load = threads.spawn(|| load::run_until(leader, plan, warm, |_| over.load(SeqCst)));
        sleep(warm);
        if length.is_none() {
            for server in &servers {
                Conn::open(*server)?.cmd("BGSAVE")?;
            }
        }
        let (begun, mut most) = (Instant::now(), before);
        let mut looked = begun;
        loop {
            sleep(Duration::from_millis(20));
            if looked.elapsed() >= MEMORY_SAMPLE_INTERVAL {
                looked = Instant::now();
                most = most.max(process.memory_with_children().unwrap_or(0));
            }
            let ended = match length {
                Some(length) => begun.elapsed() >= length,
                // Poll INFO only every 20 ms per server, to add no load.
                None if looked.elapsed() < Duration::from_millis(20) => !servers.iter().any(|server| saves(*server)),
                None => false,
            };
            if ended || load.is_finished() || begun.elapsed() >= TIMEOUT {
                break;
            }
        }
        let took = begun.elapsed();
        over.store(true, SeqCst);
        let outcome = load.join().map_err(|_| anyhow::anyhow!("the load has ended in a panic"))??;
        anyhow::ensure!(took < TIMEOUT, "a checkpoint did not end");
        Ok((outcome, most - before, took))
    })
}

fn saves(server: SocketAddr) -> bool {
    let info = Conn::open(server).ok().and_then(|mut conn| conn.cmd("INFO persistence").ok()?.as_text());
    info.is_some_and(|info| info.contains("rdb_bgsave_in_progress:1"))
}

pub fn table(rows: &[Checkpoints], keys: u64, out: &mut String) {
    use std::fmt::Write as _;
    if rows.is_empty() {
        return;
    }
    let _ = writeln!(
        out,
        "\n| SET, {CLIENTS} clients, {keys} keys | requests | p50 | p99 | p99.9 | max | p99, ratio | most extra memory | of the data |"
    );
    let _ = writeln!(out, "|---|---:|---:|---:|---:|---:|---:|---:|---:|");
    for row in rows {
        let share = |extra: u64| extra as f64 * 100.0 / row.data.max(1) as f64;
        for (name, window) in [("the same without", &row.without), (row.name, &row.during)] {
            let _ = writeln!(
                out,
                "| {name} | {:.1} k/s | {:.2} ms | {:.2} ms | {:.2} ms | {:.1} ms | {:.2} × | {} MB | {:.0} % |",
                window.requests as f64 / window.elapsed.as_secs_f64().max(1e-9) / 1000.0,
                window.ms(50.0),
                window.ms(99.0),
                window.ms(99.9),
                window.ms(100.0),
                window.ms(99.0) / row.without.ms(99.0),
                window.extra / 1_000_000,
                share(window.extra),
            );
            if let Some(error) = &window.first_error {
                let _ = writeln!(out, "\nThe first error: `{error}`\n");
            }
        }
    }
    out.push('\n');
    for row in rows {
        let took: Vec<String> = row.took.iter().map(|time| format!("{:.1}", time.as_secs_f64())).collect();
        let kept: Vec<String> = row.kept.iter().map(|bytes| (bytes / 1_000_000).to_string()).collect();
        let _ = writeln!(
            out,
            "{}: {} s until all three servers had ended; {} MB of data in the leader's memory, {} MB more than before \
             were kept {} s after each.",
            row.name,
            took.join(", "),
            row.data / 1_000_000,
            kept.join(", "),
            SETTLE.as_secs()
        );
    }
    let _ = writeln!(
        out,
        "\nTarget: p99 latency at most 1.3 ×; additional memory less than 25 % of the data, and released afterwards."
    );
}
