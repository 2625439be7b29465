//! What the change log costs a tenant with four shards, and how far a Redis replica lags behind it.

use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use quorate_testkit::ports::PortBlock;
use quorate_testkit::{Cluster, ClusterOptions, Conn, RedisServer, Value, wait_for, wait_until};

use crate::load::{self, Keys, Plan, Wait};
use crate::options::Options;
use crate::rounds::{Medians, in_turns};
use crate::shards::run;

const CLIENTS: usize = 50;
const WARM: Duration = Duration::from_millis(200);
const PROBES: usize = 500;

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let start = |args| Cluster::start(ClusterOptions::new(&options.binary).full_size().args(args));
    let clusters = ["--change-log no", "--change-log yes"].map(start);
    for cluster in &clusters {
        let split = format!("tenant set default --shards 4 --admin {}", cluster.members[0].admin_url());
        wait_for(Duration::from_secs(60), || run(&options.binary, &split).ok()).context("the tenant gets no shards")?;
    }
    let [without, with] = clusters.each_ref().map(|cluster| cluster.members[0].client);
    let mut out =
        "\n| SET on four shards, pipeline | without the change log | with it | ratio |\n|---:|---:|---:|---:|\n"
            .to_owned();
    let mut full_rate = 0.0;
    for pipeline in [16, 1] {
        let rate = |addr| {
            let plan =
                Plan { clients: CLIENTS, pipeline, mix: load::SET, wait: Wait::No, keys: Keys::Random(options.keys) };
            let outcome = load::run(addr, plan, WARM, Duration::from_secs_f64(options.seconds))?.checked()?;
            Ok(outcome.per_second())
        };
        let Medians { first: off, second: on, ratio } = in_turns(options, [without, with], rate)?;
        writeln!(out, "| {pipeline} | {off:.0}/s | {on:.0}/s | {ratio:.2} |")?;
        full_rate = on;
    }

    let mut ports = PortBlock::take();
    let replica = RedisServer::start(&mut ports, &[]);
    replica.conn().cmd(&format!("REPLICAOF {} {}", with.ip(), with.port()))?;
    wait_until("it follows", || (replica.conn().info("replication", "master_link_status") == "up").then_some(()));
    let is_over = AtomicBool::new(false);
    let (lags, rate) = scope(|scope| {
        let writer = scope.spawn(|| write_at(with, full_rate / 2.0, options.keys, &is_over));
        let lags = probe(with, replica.addr);
        is_over.store(true, Relaxed);
        anyhow::Ok((lags?, writer.join().expect("the writer does not panic")?))
    })?;
    let (median, p99) = (lags[PROBES / 2], lags[PROBES * 99 / 100]);
    writeln!(out, "\nLag of a Redis replica at {rate:.0} SETs a second: median {median:.0?}, p99 {p99:.0?}")?;
    Ok(out)
}

/// Lets the clients send SETs in turn, at most at this rate. Returns the rate that they have reached.
fn write_at(addr: SocketAddr, rate: f64, keys: u64, is_over: &AtomicBool) -> anyhow::Result<f64> {
    let mut conns = (0..CLIENTS).map(|_| Conn::open(addr)).collect::<Result<Vec<_>, _>>()?;
    let (began, value, mut sent) = (Instant::now(), "x".repeat(100), 0);
    while !is_over.load(Relaxed) {
        sleep(Duration::from_secs_f64(sent as f64 / rate).saturating_sub(began.elapsed()));
        let conn = &mut conns[sent % CLIENTS];
        ensure!(sent < CLIENTS || conn.read()? == Value::ok(), "a write has failed");
        conn.send(&["SET", &format!("key:{:012}", sent as u64 % keys), &value])?;
        sent += 1;
    }
    Ok(sent as f64 / began.elapsed().as_secs_f64())
}

/// The times from the reply to a push until the replica has it, in ascending order.
fn probe(source: SocketAddr, replica: SocketAddr) -> anyhow::Result<Vec<Duration>> {
    let (mut source, mut replica, mut lags) = (Conn::open(source)?, Conn::open(replica)?, Vec::new());
    for number in 0..PROBES {
        // Otherwise each probe would meet the same moment of a round.
        sleep(Duration::from_millis(number as u64 % 17));
        ensure!(source.cmd(&format!("XADD probe:{number} * f v"))?.error().is_none(), "a probe has failed");
        let began = Instant::now();
        ensure!(replica.cmd(&format!("XREAD BLOCK 0 STREAMS probe:{number} 0"))?.items().len() == 1, "a probe is lost");
        lags.push(began.elapsed());
    }
    lags.sort_unstable();
    Ok(lags)
}
