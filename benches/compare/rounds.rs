//! The workloads, and one round of them on both sides.

use crate::load::{self, GET, Mix, SET};
use crate::options::Options;
use crate::sides::Side;
use crate::subscribers::Subscribers;
use quorate_testkit::process;
use std::net::SocketAddr;
use std::time::Duration;

/// How to judge a workload.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Measure {
    Throughput,
    /// Median latency; a ratio above one means that Quorate is faster.
    LatencyP50,
}

/// One row of the table.
#[derive(Debug)]
pub struct Workload {
    pub name: &'static str,
    pub clients: usize,
    pub pipeline: usize,
    pub mix: Mix,
    /// A template to send for each key before.
    pub fill: Option<&'static str>,
    /// Number of clients that subscribe to `news`.
    pub subscribers: usize,
    pub measure: Measure,
    /// The ratio that Quorate must reach.
    pub target: f64,
    /// RedisRaft's figure on a comparable machine, and the target as a multiple of it. RedisRaft can no longer be
    /// built.
    pub ancestor: Option<(f64, f64)>,
}

const fn row(name: &'static str, clients: usize, pipeline: usize, mix: Mix, target: f64) -> Workload {
    Workload {
        name,
        clients,
        pipeline,
        mix,
        fill: None,
        subscribers: 0,
        measure: Measure::Throughput,
        target,
        ancestor: None,
    }
}

const MOSTLY_READS: Mix = Mix { first: SET.first, second: GET.first, first_percent: 10 };
/// The elements differ from their first byte on, so that the list cannot compress them.
const QUEUE: Mix = Mix { first: "LPUSH queue ?@", second: "RPOP queue", first_percent: 50 };
const SADD: Mix = Mix::only("SADD visitors:# +");
const ZADD: Mix = Mix::only("ZADD scores + member:#");
const ZRANGE: Mix = Mix::only("ZRANGE scores 1000 1099");
const XADD: Mix = Mix::only("XADD events MAXLEN ~ 1000000 * field @");
const HSET: Mix = Mix::only("HSET user:# name @");
/// A rate limiter of three commands. Templates are split at spaces, so it contains none.
const EVAL_LIMITER: &str = "EVAL \
    local\tcount=redis.call('INCR',KEYS[1])\nredis.call('PEXPIRE',KEYS[1],60000,'NX')\nreturn{count,redis.call('PTTL',KEYS[1])} \
    1 limit:#";
/// The same by its digest.
const LIMITER: Mix = Mix::only("EVALSHA cba28a5e38fdecf78c7246aab41abdd8d02498dd 1 limit:#");
const PUBLISH: Mix = Mix::only("PUBLISH news @");

pub const WORKLOADS: [Workload; 22] = [
    Workload { ancestor: Some((17_800.0, 2.0)), ..row("SET, 50 clients", 50, 1, SET, 2.0) },
    Workload { ancestor: Some((26_000.0, 6.0)), ..row("SET, 50 clients, pipeline 16", 50, 16, SET, 2.0) },
    row("SET, 200 clients", 200, 1, SET, 2.0),
    Workload { measure: Measure::LatencyP50, ..row("SET, 1 client, latency p50", 1, 1, SET, 1.0) },
    row("GET, 50 clients", 50, 1, GET, 1.3),
    Workload { ancestor: Some((59_000.0, 10.0)), ..row("GET, 50 clients, pipeline 16", 50, 16, GET, 2.0) },
    row("90 % GET, 10 % SET, 50 clients", 50, 1, MOSTLY_READS, 2.5),
    row("LPUSH and RPOP, 50 clients", 50, 1, QUEUE, 1.5),
    row("LPUSH and RPOP, 50 clients, pipeline 16", 50, 16, QUEUE, 1.5),
    row("SADD, 50 clients", 50, 1, SADD, 1.5),
    row("SADD, 50 clients, pipeline 16", 50, 16, SADD, 1.5),
    row("ZADD, 50 clients", 50, 1, ZADD, 1.5),
    row("ZADD, 50 clients, pipeline 16", 50, 16, ZADD, 1.5),
    Workload { fill: Some(ZADD.first), ..row("ZRANGE of 100, 50 clients", 50, 1, ZRANGE, 1.0) },
    Workload { fill: Some(ZADD.first), ..row("ZRANGE of 100, 50 clients, pipeline 16", 50, 16, ZRANGE, 1.0) },
    row("XADD, 50 clients", 50, 1, XADD, 1.5),
    row("XADD, 50 clients, pipeline 16", 50, 16, XADD, 1.5),
    row("HSET, 50 clients", 50, 1, HSET, 1.5),
    row("HSET, 50 clients, pipeline 16", 50, 16, HSET, 1.5),
    Workload { fill: Some(EVAL_LIMITER), ..row("EVALSHA, 50 clients", 50, 1, LIMITER, 1.5) },
    Workload { fill: Some(EVAL_LIMITER), ..row("EVALSHA, 50 clients, pipeline 16", 50, 16, LIMITER, 1.5) },
    Workload { subscribers: 100, ..row("PUBLISH to 100 subscribers, 50 clients", 50, 1, PUBLISH, 1.0) },
];

/// Workloads that also run through a follower, on Quorate only.
pub const THROUGH_FOLLOWER: [usize; 4] = [0, 1, 4, 5];

/// The runs of all rounds, by side and workload.
#[derive(Default)]
pub struct Runs {
    pub redis: [Vec<Run>; WORKLOADS.len()],
    pub ours: [Vec<Run>; WORKLOADS.len()],
    pub follower: [Vec<Run>; WORKLOADS.len()],
}

/// One round: all workloads on Redis, then on Quorate, both freshly started.
pub fn run(options: &Options, runs: &mut Runs) -> anyhow::Result<()> {
    if options.wants_side("redis") {
        let mut redis = Side::start_redis();
        redis.preload(options.keys)?;
        let leader = redis.leader();
        for (number, workload) in wanted(options) {
            let outcome = measure(&mut redis, leader, workload, options)?;
            println!("  Redis    {:32} {}", workload.name, line(&outcome));
            runs.redis[number].push(outcome);
        }
    }
    if options.wants_side("ours") {
        let mut ours = Side::start_ours(&options.binary);
        ours.preload(options.keys)?;
        let leader = ours.leader();
        for (number, workload) in wanted(options) {
            let outcome = measure(&mut ours, leader, workload, options)?;
            println!("  Quorate  {:32} {}", workload.name, line(&outcome));
            runs.ours[number].push(outcome);
        }
        for (number, workload) in wanted(options).filter(|(number, _)| THROUGH_FOLLOWER.contains(number)) {
            let Some(follower) = ours.follower() else {
                continue;
            };
            let outcome = measure(&mut ours, follower, workload, options)?;
            println!("  follower {:32} {}", workload.name, line(&outcome));
            runs.follower[number].push(outcome);
        }
    }
    Ok(())
}

fn wanted(options: &Options) -> impl Iterator<Item = (usize, &'static Workload)> {
    let wanted = options.workload.clone().unwrap_or_default();
    WORKLOADS.iter().enumerate().filter(move |(_, workload)| workload.name.contains(&wanted))
}

/// One workload on one side, with its CPU cost.
#[derive(Debug)]
pub struct Run {
    pub load: load::Outcome,
    /// CPU time of all servers per request in microseconds, including the warm-up.
    pub server_cpu_us: f64,
    /// The same for the load.
    pub load_cpu_us: f64,
}

fn measure(side: &mut Side, addr: SocketAddr, workload: &Workload, options: &Options) -> anyhow::Result<Run> {
    let plan = side.plan(workload.clients, workload.pipeline, workload.mix, options.keys);
    if let Some(template) = workload.fill {
        side.fill(template, options.keys)?;
    }
    let subscribers = Subscribers::start(addr, workload.subscribers)?;
    let warm = Duration::from_secs_f64(options.seconds.min(1.0));
    let (server_before, load_before) = (side.cpu_time(), own_cpu_time());
    let load = load::run(addr, plan, warm, Duration::from_secs_f64(options.seconds))?;
    subscribers.stop()?;
    let all = load.requests_with_warm as f64;
    let server_cpu_us = (side.cpu_time() - server_before).as_secs_f64() * 1e6 / all;
    let load_cpu_us = (own_cpu_time() - load_before).as_secs_f64() * 1e6 / all;
    Ok(Run { load, server_cpu_us, load_cpu_us })
}

fn own_cpu_time() -> Duration {
    process::cpu_time_of(std::process::id()).unwrap_or_default()
}

fn line(run: &Run) -> String {
    let outcome = &run.load;
    let errors = match &outcome.first_error {
        Some(error) => format!("  {} errors, the first: {error}", outcome.errors),
        None => String::new(),
    };
    format!(
        "{:>9.0}/s  p50 {:>7.3} ms  p99 {:>7.3} ms  p99.9 {:>7.3} ms  cpu {:>6.2} + {:.2} us{errors}",
        outcome.per_second(),
        outcome.percentile_ms(50.0),
        outcome.percentile_ms(99.0),
        outcome.percentile_ms(99.9),
        run.server_cpu_us,
        run.load_cpu_us,
    )
}
