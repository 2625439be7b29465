//! The workloads, and their measurement on all sides.
//!
//! Each workload gets fresh servers. The sides then take turns in short rounds, in alternating order, so that a change
//! in the machine's speed affects them alike. A ratio is the median of the ratios of the rounds.

use crate::load::{self, GET, Mix, Plan, SET, Wait};
use crate::options::Options;
use crate::sides::Side;
use crate::subscribers::Subscribers;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// One row of the table.
#[derive(Debug)]
pub struct Workload {
    pub name: &'static str,
    clients: usize,
    pipeline: usize,
    mix: Mix,
    /// A template to send for each key before.
    fill: &'static str,
    /// Limits `--keys`, for large values.
    max_keys: u64,
    /// Whether all sides run with `appendfsync everysec`. Clients of a peer then wait with `WAIT 1`.
    syncs_later: bool,
    /// Number of clients that subscribe to `news`.
    subscribers: usize,
    /// Whether it also runs through a follower.
    through_follower: bool,
    /// The ratio to the faster peer that Quorate should reach.
    pub goal: f64,
}

const fn row(name: &'static str, pipeline: usize, mix: Mix, goal: f64) -> Workload {
    Workload {
        name,
        clients: 50,
        pipeline,
        mix,
        fill: SET.first,
        max_keys: u64::MAX,
        syncs_later: false,
        subscribers: 0,
        through_follower: false,
        goal,
    }
}

const MOSTLY_READS: Mix = Mix { first: SET.first, second: GET.first, first_percent: 10 };
/// The elements differ from their first byte on, so that the list cannot compress them.
const QUEUE: Mix = Mix { first: "LPUSH queue ?@", second: "RPOP queue", first_percent: 50 };
const SET_4_KB: Mix = Mix::only("SET key:# @4096");
const SET_64_KB: Mix = Mix::only("SET key:# @65536");
const ZADD: Mix = Mix::only("ZADD scores + member:#");
const ZRANGE: Mix = Mix::only("ZRANGE scores 1000 1099");
const XADD: Mix = Mix::only("XADD events MAXLEN ~ 1000000 * field @");
const HSET: Mix = Mix::only("HSET user:# name @");
/// A rate limiter of three commands. Templates are split at spaces, so it contains none.
const EVAL_LIMITER: &str = "EVAL \
    local\tcount=redis.call('INCR',KEYS[1])\nredis.call('PEXPIRE',KEYS[1],60000,'NX')\nreturn{count,redis.call('PTTL',KEYS[1])} \
    1 limit:#";
/// Calls [`EVAL_LIMITER`] by its digest.
const LIMITER: Mix = Mix::only("EVALSHA cba28a5e38fdecf78c7246aab41abdd8d02498dd 1 limit:#");
const PUBLISH: Mix = Mix::only("PUBLISH news @");

/// A command whose last argument is a document of 1 KB.
macro_rules! with_document {
    ($command:literal) => {
        with_document!(
            $command,
            r#"{"sku":"A-1001","name":"Stoneware-teapot-with-strainer","count":2,"price":19.5,"gift":false,"tags":["kitchen","tea"],"image":"images/products/kitchen/stoneware-teapot-with-strainer/front-large.webp","stock":{"warehouse":"north-2","shelf":117}}"#
        )
    };
    ($command:literal, $item:literal) => {
        concat!($command, r#" {"id":42,"items":["#, $item, ",", $item, ",", $item, ",", $item, "]}")
    };
}
const SET_TEXT: Mix = Mix::only(with_document!("SET key:#"));
const JSON_SET: Mix = Mix::only(with_document!("JSON.SET order:# $"));
const JSON_GET: Mix = Mix::only("JSON.GET order:#");
const JSON_EDIT: Mix = Mix::only("JSON.NUMINCRBY order:# $.items[2].count 1");

const WORKLOADS: [Workload; 29] = [
    Workload { through_follower: true, ..row("SET", 1, SET, 2.2) },
    row("SET, pipeline 16", 16, SET, 2.5),
    Workload { clients: 200, ..row("SET, 200 clients", 1, SET, 1.8) },
    Workload { clients: 1, ..row("SET, 1 client", 1, SET, 1.4) },
    Workload { max_keys: 10_000, ..row("SET, 4 KB", 1, SET_4_KB, 1.0) },
    Workload { max_keys: 1000, ..row("SET, 64 KB", 1, SET_64_KB, 1.0) },
    Workload { syncs_later: true, ..row("SET, everysec", 1, SET, 1.0) },
    Workload { syncs_later: true, ..row("SET, everysec, pipeline 16", 16, SET, 1.0) },
    Workload { syncs_later: true, clients: 1, ..row("SET, everysec, 1 client", 1, SET, 1.0) },
    Workload { through_follower: true, ..row("GET", 1, GET, 1.05) },
    Workload { through_follower: true, ..row("GET, pipeline 16", 16, GET, 1.3) },
    Workload { fill: SET_4_KB.first, max_keys: 10_000, ..row("GET, 4 KB", 1, GET, 1.0) },
    Workload { fill: SET_64_KB.first, max_keys: 1000, ..row("GET, 64 KB", 1, GET, 1.0) },
    Workload { through_follower: true, ..row("90 % GET, 10 % SET", 1, MOSTLY_READS, 1.6) },
    row("90 % GET, pipeline 16", 16, MOSTLY_READS, 1.0),
    Workload { clients: 1, ..row("90 % GET, 1 pipeline of 100", 100, MOSTLY_READS, 1.0) },
    row("LPUSH and RPOP", 1, QUEUE, 2.0),
    Workload { fill: HSET.first, ..row("HSET", 1, HSET, 1.8) },
    Workload { fill: ZADD.first, ..row("ZADD, pipeline 16", 16, ZADD, 1.8) },
    Workload { fill: ZADD.first, ..row("ZRANGE of 100", 1, ZRANGE, 1.0) },
    Workload { fill: SET_TEXT.first, ..row("SET, 1 KB, pipeline 16", 16, SET_TEXT, 1.0) },
    Workload { fill: SET_TEXT.first, ..row("GET, 1 KB, pipeline 16", 16, GET, 1.0) },
    Workload { fill: JSON_SET.first, ..row("JSON.SET, 1 KB, pipeline 16", 16, JSON_SET, 1.0) },
    Workload { fill: JSON_SET.first, ..row("JSON.GET, 1 KB, pipeline 16", 16, JSON_GET, 1.0) },
    Workload { fill: JSON_SET.first, ..row("JSON.NUMINCRBY, pipeline 16", 16, JSON_EDIT, 1.0) },
    row("XADD", 1, XADD, 1.5),
    Workload { fill: EVAL_LIMITER, ..row("EVALSHA", 1, LIMITER, 1.5) },
    Workload { fill: EVAL_LIMITER, ..row("EVALSHA, pipeline 16", 16, LIMITER, 1.2) },
    Workload { subscribers: 100, ..row("PUBLISH to 100 subscribers", 1, PUBLISH, 1.0) },
];

/// What a column of the table stands for.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Role {
    /// Redis or Valkey with the promise that is closest to ours.
    Peer,
    /// Another build of Quorate.
    Baseline,
    /// Redis or Valkey with `everysec`, and without waiting for a replica.
    Relaxed,
    Ours,
    /// Quorate, through a follower.
    Follower,
}

/// The rounds of a workload on one side.
#[derive(Debug)]
pub struct Column {
    pub name: String,
    pub role: Role,
    pub runs: Vec<Run>,
}

/// One round.
#[derive(Debug)]
pub struct Run {
    pub load: load::Outcome,
    /// CPU time of each server per request in microseconds, the leader first. Includes the warm-up.
    pub cpu_us: Vec<f64>,
}

/// A workload on all sides.
#[derive(Debug)]
pub struct Row {
    pub workload: &'static Workload,
    pub columns: Vec<Column>,
}

impl Column {
    /// The median of a figure over the rounds.
    pub fn median(&self, figure: impl Fn(&Run) -> f64) -> f64 {
        quartiles(self.runs.iter().map(figure))[1]
    }

    pub fn per_second(&self) -> f64 {
        self.median(|run| run.load.per_second())
    }

    pub fn p99_ms(&self) -> f64 {
        self.median(|run| run.load.percentile_ms(99.0))
    }

    /// CPU time of all servers per request.
    pub fn cpu_us(&self) -> f64 {
        self.median(|run| run.cpu_us.iter().sum())
    }

    /// CPU time of the leader per request. On separate machines, it limits the throughput.
    pub fn leader_cpu_us(&self) -> f64 {
        self.median(|run| run.cpu_us[0])
    }

    /// The quartiles of the ratio of this throughput to another.
    pub fn ratio_to(&self, other: &Column) -> [f64; 3] {
        quartiles(
            self.runs.iter().zip(&other.runs).map(|(this, other)| this.load.per_second() / other.load.per_second()),
        )
    }
}

impl Row {
    /// The fastest column with a role.
    pub fn best(&self, role: Role) -> Option<&Column> {
        let columns = self.columns.iter().filter(|column| column.role == role);
        columns.max_by(|one, other| one.per_second().total_cmp(&other.per_second()))
    }
}

pub fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let last = values.len() - 1;
    [values[last / 4], f64::midpoint(values[last / 2], values[last.div_ceil(2)]), values[last - last / 4]]
}

/// The medians of a figure on two sides, and the median of its ratio, second to first.
pub struct Medians {
    pub first: f64,
    pub second: f64,
    pub ratio: f64,
}

/// Measures two sides in turns, once each in every round.
pub fn in_turns<S: Copy>(
    options: &Options,
    [first, second]: [S; 2],
    measure: impl Fn(S) -> anyhow::Result<f64>,
) -> anyhow::Result<Medians> {
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        rounds.push((measure(first)?, measure(second)?));
    }

    let median = |figure: fn(&(f64, f64)) -> f64| quartiles(rounds.iter().map(figure))[1];
    Ok(Medians { first: median(|round| round.0), second: median(|round| round.1), ratio: median(|(a, b)| b / a) })
}

/// Measures the workloads that the options select.
pub fn run(options: &Options) -> anyhow::Result<Vec<Row>> {
    let is_wanted = |name: &str| options.workload.is_empty() || options.workload.iter().any(|wanted| wanted == name);
    WORKLOADS.iter().filter(|workload| is_wanted(workload.name)).map(|workload| compare(workload, options)).collect()
}

fn start_sides(workload: &Workload, options: &Options) -> Vec<(Role, String, Side)> {
    let appendfsync = if workload.syncs_later { "everysec" } else { "always" };
    let start_ours = |binary: &PathBuf| Side::start_ours_with(binary, &format!("--appendfsync {appendfsync}"));
    let named = |role: Role, side: Side, suffix: &str| (role, side.name() + suffix, side);
    let build = |path: &PathBuf| named(Role::Baseline, start_ours(path), &format!(" {}", path.display()));
    let mut sides: Vec<_> = options.baseline.iter().map(build).collect();
    if options.wants_side("redis") {
        sides.extend(options.peers.iter().map(|peer| named(Role::Peer, Side::start_peer(peer, appendfsync), "")));
        let relaxed = |peer: &PathBuf| named(Role::Relaxed, Side::start_peer(peer, "everysec"), ", no wait");
        sides.extend(options.peers.last().map(relaxed));
    }
    if options.wants_side("ours") {
        sides.push(named(Role::Ours, start_ours(&options.binary), ""));
    }
    sides
}

fn compare(workload: &'static Workload, options: &Options) -> anyhow::Result<Row> {
    println!("{}", workload.name);
    let (mut sides, mut turns) = (start_sides(workload, options), Vec::new());
    // Peers have JSON only with a module.
    sides.retain(|(.., side)| !workload.fill.starts_with("JSON.") || side.has_json());
    let keys = options.keys.min(workload.max_keys);
    for (number, (role, name, side)) in sides.iter().enumerate() {
        side.fill(workload.fill, keys)?;
        side.await_replicas()?;
        let mut plan = side.plan(workload.clients, workload.pipeline, workload.mix, keys);
        let column = |role: Role| Column { name: name.clone(), role, runs: Vec::new() };
        if *role == Role::Relaxed {
            plan.wait = Wait::No;
        } else if workload.syncs_later && plan.wait == Wait::Synced {
            plan.wait = Wait::Received;
        }
        turns.push((number, side.leader(), plan, column(*role)));
        if let Some(follower) = side.follower().filter(|_| *role == Role::Ours && workload.through_follower) {
            turns.push((
                number,
                follower,
                plan,
                Column { name: "through a follower".to_owned(), ..column(Role::Follower) },
            ));
        }
    }
    for round in 0..options.rounds {
        let mut order: Vec<_> = turns.iter_mut().collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for (side, addr, plan, column) in order {
            column.runs.push(measure(&mut sides[*side].2, *addr, *plan, workload, options)?);
        }
    }
    let row = Row { workload, columns: turns.into_iter().map(|(.., column)| column).collect() };
    for column in &row.columns {
        let ratio = row.best(Role::Peer).map_or([1.0; 3], |peer| column.ratio_to(peer));
        println!(
            "  {:24} {:>8.0}/s  ratio {ratio:.2?}  p99 {:>6.2} ms  CPU {:>6.2} µs, leader {:.2}",
            column.name,
            column.per_second(),
            column.p99_ms(),
            column.cpu_us(),
            column.leader_cpu_us(),
        );
    }
    if let Some((baseline, ours)) = row.best(Role::Baseline).zip(row.best(Role::Ours)) {
        println!("  ratio to the baseline {:.2?}", ours.ratio_to(baseline));
    }
    Ok(row)
}

fn measure(
    side: &mut Side,
    addr: SocketAddr,
    plan: Plan,
    workload: &Workload,
    options: &Options,
) -> anyhow::Result<Run> {
    let (subscribers, length) =
        (Subscribers::start(addr, workload.subscribers)?, Duration::from_secs_f64(options.seconds));
    let before = side.cpu_times();
    let load = load::run(addr, plan, length / 5, length)?;
    subscribers.stop()?;
    anyhow::ensure!(load.first_error.is_none(), "{} returned an error: {:?}", side.name(), load.first_error);
    // Replicas that lag would work during the next side's turn.
    side.await_replicas()?;
    let per_request =
        |(after, before): (Duration, Duration)| (after - before).as_secs_f64() * 1e6 / load.requests_with_warm as f64;
    Ok(Run { cpu_us: side.cpu_times().into_iter().zip(before).map(per_request).collect(), load })
}
