//! What sites cost beside a plain tenant, and how fast writes travel between them. `quorate dev` provides the network.

use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::{Bytes, BytesMut};
use quorate_keyspace::entry::encode_entry;
use quorate_keyspace::sites::{PAGE_BYTES, Reply, Site, Step};
use quorate_keyspace::{Keyspace, LEVEL, Proto, Stamp, UnitHead, UnitKind, encode_level_unit, encode_unit};
use quorate_testkit::dev::{Dev, MEMBERS};
use quorate_testkit::process::cpu_time_of;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, http, wait_for, wait_until};
use serde_json::json;

use crate::load::{self, Keys, Plan, SET, VALUE_BYTES, Wait};
use crate::options::Options;
use crate::rounds::quartiles;

const WARM: Duration = Duration::from_millis(300);
/// The timeout for copying or recording many keys.
const PATIENCE: Duration = Duration::from_secs(1800);
const ONE_CLIENT: Plan = Plan { clients: 1, pipeline: 1, mix: SET, wait: Wait::No, keys: Keys::Random(1000) };

/// Returns tables.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let sides = ["", "--sites 2", "--sites 2 --site-delay 100ms"].map(|args| Dev::start(&options.binary, args));
    let mut out = writes(&sides, options)?;
    let [plain, near, far] = sides;
    drop((plain, near));
    out += &travel(&far, options)?;
    drop(far);
    Ok(out + &sizes(options)?)
}

/// The CPU time of the first site's members in microseconds, and the bytes that it has sent. Waits for its backlog
/// first.
fn totals(dev: &Dev) -> [f64; 2] {
    let peer = wait_until("the peer has all writes", || {
        Some(dev.ask(0, 0, "/v1/site")["peers"][0].clone()).filter(|peer| peer.is_null() || peer["backlog_keys"] == 0)
    });
    let cpu = (0..MEMBERS).filter_map(|member| cpu_time_of(dev.ask(0, member, "/v1/status")["pid"].as_u64()? as u32));
    [cpu.sum::<Duration>().as_secs_f64() * 1e6, peer["sent_bytes"].as_f64().unwrap_or(0.0)]
}

/// The median and the p99 of the latency in milliseconds, and the [`totals`] for each write.
fn one_round(dev: &Dev, plan: Plan, options: &Options) -> anyhow::Result<[f64; 4]> {
    let before = totals(dev);
    let outcome = load::run(dev.leader(0), plan, WARM, Duration::from_secs_f64(options.seconds))?.checked()?;
    let after = totals(dev);
    let [cpu, bytes] = [0, 1].map(|at| (after[at] - before[at]) / outcome.requests_with_warm as f64);
    Ok([outcome.percentile_ms(50.0), outcome.percentile_ms(99.0), cpu, bytes])
}

fn writes(sides: &[Dev; 3], options: &Options) -> anyhow::Result<String> {
    let mut out = "\n| SET at one of two sites | plain tenant | sites, no delay | sites, round trip of 100 ms \
                   | relative to plain | goal |\n|---|---:|---:|---:|---:|---:|\n"
        .to_owned();
    for dev in sides {
        load::fill(dev.leader(0), SET.first, options.keys)?.checked()?;
    }
    // Each row has the index of its figure, a name and a goal. The latency's goal is not to depend on the delay.
    let workloads = [
        ("1 client", 1, 1, [(0, "median latency in ms", "–"), (1, "p99 in ms", "–")]),
        ("50 clients", 50, 1, [(2, "CPU µs of the writing site", "1.5"), (3, "bytes sent", "–")]),
        ("50 clients, pipeline 16", 50, 16, [(2, "CPU µs of the writing site", "3"), (3, "bytes sent", "–")]),
    ];
    for (workload, clients, pipeline, rows) in workloads {
        let plan = Plan { clients, pipeline, keys: Keys::Random(options.keys), ..ONE_CLIENT };
        let rounds = (0..options.rounds).map(|_| sides.iter().map(|dev| one_round(dev, plan, options)).collect());
        let rounds: Vec<Vec<[f64; 4]>> = rounds.collect::<anyhow::Result<_>>()?;
        for (at, name, goal) in rows {
            let [plain, near, far] = [0, 1, 2].map(|side| quartiles(rounds.iter().map(|round| round[side][at]))[1]);
            let ratio = if plain > 0.0 { format!("{:.2}", far / plain) } else { "–".to_owned() };
            writeln!(out, "| {workload}: {name} | {plain:.2} | {near:.2} | {far:.2} | {ratio} | {goal} |")?;
        }
        println!("  sites: {workload}");
    }
    Ok(out)
}

/// The times from the acknowledgement of a write until the peer serves it, in ascending order.
fn lags(from: SocketAddr, to: SocketAddr, count: u64) -> anyhow::Result<Vec<Duration>> {
    let (mut writer, mut reader, mut lags) = (Conn::open(from)?, Conn::open(to)?, Vec::new());
    for number in 0..count {
        // Otherwise each write would start at the same point between two rounds.
        sleep(Duration::from_millis(number * 7 % 23));
        let written = writer.cmd("INCR lag")?.as_int().context("INCR has failed")?;
        let began = Instant::now();
        while reader.cmd("GET lag")?.as_int() != Some(written) {
            ensure!(began.elapsed() < PATIENCE, "a write has not arrived");
            sleep(Duration::from_millis(1));
        }
        lags.push(began.elapsed());
    }
    lags.sort();
    Ok(lags)
}

fn travel(dev: &Dev, options: &Options) -> anyhow::Result<String> {
    let mut out = "\n| at a round trip of 100 ms | measured | goal |\n|---|---:|---:|\n".to_owned();
    let (from, to, count) = (dev.leader(0), dev.leader(1), if options.quick { 20 } else { 300 });
    let (idle, is_done) = (lags(from, to, count)?, AtomicBool::new(false));
    let (busy, outcome) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| load::run_until(from, ONE_CLIENT, WARM, |_| is_done.load(Relaxed)));
        let lags = lags(from, to, count);
        is_done.store(true, Relaxed);
        (lags, writer.join().expect("the load does not panic"))
    });
    outcome?.checked()?;
    for (name, lags) in [("without other writes", idle), ("beside a client that keeps writing", busy?)] {
        let [median, p99] = [50, 99].map(|percent| lags[lags.len() * percent / 100]);
        writeln!(out, "| lag {name}: median, p99 | {median:.0?}, {p99:.0?} | p99 < 100 ms |")?;
    }

    let ([_, sent], mut reader) = (totals(dev), Conn::open(to)?);
    dev.run("dev --cut");
    load::fill(from, "SET cut:# @", options.keys)?.checked()?;
    let (size, began) = (Conn::open(from)?.cmd("DBSIZE")?, Instant::now());
    dev.run("dev --heal");
    wait_for(PATIENCE, || reader.cmd("DBSIZE").ok().filter(|found| *found == size)).context("no catch-up")?;
    let (took, bytes) = (began.elapsed(), (totals(dev)[1] - sent) / options.keys as f64);
    writeln!(out, "| catching up with {} new keys after a cut, with the reconnect | {took:.1?} | – |", options.keys)?;
    writeln!(out, "| bytes sent for each of them | {bytes:.0} | – |")?;
    Ok(out)
}

fn sizes(options: &Options) -> anyhow::Result<String> {
    let mut out = "\n| keys | bytes for each: plain tenant | site | ratio | `site create` | round with 100 changes |\n\
                   |---:|---:|---:|---:|---:|---:|\n"
        .to_owned();
    for keys in [options.site_keys, 10 * options.site_keys] {
        let (([plain, site], created), round) = (memory(keys, options)?, round_time(keys)?);
        writeln!(out, "| {keys} | {plain:.0} | {site:.0} | {:.2} | {created:.1?} | {round:.2?} |", site / plain)?;
        println!("  sites: {keys} keys");
    }
    Ok(out + "\nGoals: at most 1.8 × the memory, and 3 × the time of a round at ten times the keys.\n")
}

/// The bytes for each key of a single member before and after `site create`, and the duration of that.
fn memory(keys: u64, options: &Options) -> anyhow::Result<([f64; 2], Duration)> {
    let cluster = Cluster::start(ClusterOptions::new(&options.binary).full_size().members(1));
    let member = &cluster.members[0];
    let used = || {
        sleep(Duration::from_secs(2));
        member.conn().info("memory", "used_memory").parse::<f64>()
    };
    // The caches of the log do not grow with the data, so they must be full beforehand.
    load::fill(member.client, "SET warm-up @", 200_000)?.checked()?;
    let empty = used()?;
    load::fill(member.client, SET.first, keys)?.checked()?;
    let (plain, began) = (used()?, Instant::now());
    let answer = http::post(member.admin, "/v1/site", &json!({ "name": "a", "addresses": [member.client] }))?;
    ensure!(answer.is_ok(), "{}", answer.body);
    wait_for(PATIENCE, || member.ask("/v1/site").ok().filter(|answer| answer.json()["state"] == "active"))
        .context("the site still records its keys")?;
    let took = began.elapsed();
    ensure!(member.conn().cmd("DBSIZE")? == Value::Int(keys as i64 + 1), "keys are missing");
    Ok(([plain, used()?].map(|bytes| (bytes - empty) / keys as f64), took))
}

fn apply(keyspace: &mut Keyspace, unit: Bytes) -> anyhow::Result<Bytes> {
    let mut entry = BytesMut::new();
    encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, &[unit], &mut entry);
    Ok(keyspace.apply(&entry, true)?.remove(0))
}

fn set(keyspace: &mut Keyspace, numbers: impl Iterator<Item = u64>) -> anyhow::Result<Bytes> {
    let calls: Vec<_> = numbers.map(|n| ["SET".to_owned(), format!("key:{n:012}"), "v".repeat(VALUE_BYTES)]).collect();
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    apply(keyspace, encode_unit(head, calls.iter().map(|call| (0, &call[..]))))
}

/// The median time to find and encode 100 changed keys. This runs in the benchmark's process, because a network would
/// hide it.
fn round_time(keys: u64) -> anyhow::Result<Duration> {
    let begin = |own: u16| {
        let list = [1, 2].map(|id| Site { id, name: id.to_string(), ..Site::default() }).to_vec();
        let mut keyspace = Keyspace::new(16, [1, 2]);
        apply(&mut keyspace, encode_level_unit(LEVEL))?;
        apply(&mut keyspace, Step::Begin { token: &[0; 16], own, credentials: 0, list }.encode())?;
        anyhow::Ok(keyspace)
    };
    let (mut site, mut peer) = (begin(1)?, begin(2)?);
    let probe = site.probe(2).context("no peer")?;
    let reply = apply(&mut peer, Step::Merge { page: &probe, has_memory: true }.encode())?;
    let Some(Reply::Resume(start)) = Reply::decode(&reply) else { bail!("the probe got the reply {reply:?}") };
    for first in (0..keys).step_by(1000) {
        set(&mut site, first..keys.min(first + 1000))?;
    }
    let (mut since, mut times) = (site.round(2, &start, PAGE_BYTES).context("no peer")?.progress(), Vec::new());
    for _ in 0..200 {
        set(&mut site, (0..100).map(|_| rand::random_range(0..keys)))?;
        let began = Instant::now();
        let round = site.round(2, &since, PAGE_BYTES).context("no peer")?;
        since = round.progress();
        let bytes: usize = round.map(|page| page.bytes.len()).sum();
        times.push(began.elapsed().as_secs_f64());
        ensure!((50 * VALUE_BYTES..200 * VALUE_BYTES).contains(&bytes), "a round has {bytes} bytes");
    }
    Ok(Duration::from_secs_f64(quartiles(times.into_iter())[1]))
}
