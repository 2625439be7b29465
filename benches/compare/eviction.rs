//! Uses both sides as a cache that holds a tenth of the keys: clients read keys of a Zipf distribution, and write those
//! that they miss.

use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use quorate_testkit::ports::PortBlock;
use quorate_testkit::resp::encode_into;
use quorate_testkit::{Cluster, ClusterOptions, Conn, RedisServer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::options::Options;

/// On average. Values have half to one and a half of it, so that neither allocator gains from its size classes.
const VALUE_BYTES: usize = 1000;
const EXPONENT: f64 = 0.99;
const CLIENTS: u64 = 16;
const PIPELINE: usize = 32;

/// The results of one policy.
#[derive(Debug)]
pub struct Row {
    policy: &'static str,
    /// Of Redis, of Quorate, and of Quorate after its leader was killed.
    hit_ratios: [f64; 3],
    /// The highest `used_memory` of any member, relative to the limit.
    memory: f64,
    /// Relative to the same requests without a limit.
    throughput: f64,
}

/// What a load has seen.
struct Run {
    /// For each client and read, whether it has missed.
    misses: Vec<Vec<bool>>,
    took: Duration,
    peak_memory: u64,
}

impl Run {
    fn hit_ratio(&self) -> f64 {
        let reads = self.misses.concat();
        reads.iter().filter(|has_missed| !**has_missed).count() as f64 / reads.len() as f64
    }
}

/// The cumulative weights of the keys.
struct Zipf(Vec<f64>);

impl Zipf {
    fn new(keys: u64) -> Self {
        let mut sum = 0.0;
        let add = |rank: u64| {
            sum += (rank as f64).powf(-EXPONENT);
            sum
        };
        Self((1..=keys).map(add).collect())
    }

    /// Sends `reads` reads. With `script`, it writes where that has missed.
    fn client(&self, addr: SocketAddr, seed: u64, reads: u64, script: Option<&[bool]>) -> io::Result<Vec<bool>> {
        let (mut conn, mut rng, mut misses) = (Conn::open(addr)?, StdRng::seed_from_u64(seed), Vec::new());
        let (value, total) = ("v".repeat(2 * VALUE_BYTES), self.0[self.0.len() - 1]);
        while (misses.len() as u64) < reads {
            let ranks =
                [(); PIPELINE].map(|()| rng.random_range(0.0..total)).map(|at| self.0.partition_point(|sum| *sum < at));
            let keys =
                ranks.map(|rank| (format!("key:{rank:012}"), &value[..VALUE_BYTES / 2 + rank * 7919 % VALUE_BYTES]));
            let (mut gets, mut sets, mut written) = (Vec::new(), Vec::new(), 0);
            keys.iter().for_each(|(key, _)| encode_into(&["GET", key], &mut gets));
            conn.send_bytes(&gets)?;
            for (key, value) in &keys {
                let is_null = conn.read_raw()?.starts_with(b"$-1");
                misses.push(script.map_or(is_null, |script| script[misses.len()]));
                if misses.ends_with(&[true]) {
                    encode_into(&["SET", key, value], &mut sets);
                    written += 1;
                }
            }
            conn.send_bytes(&sets)?;
            for _ in 0..written {
                conn.read()?.error().map_or(Ok(()), |error| Err(io::Error::other(error)))?;
            }
        }
        Ok(misses)
    }

    /// Runs the clients against the first server, and samples the memory of all.
    fn run(&self, addrs: &[SocketAddr], seed: u64, reads: u64, script: Option<&Run>) -> io::Result<Run> {
        let (mut servers, began) = (addrs.iter().map(Conn::open).collect::<io::Result<Vec<_>>>()?, Instant::now());
        scope(|threads| {
            let start = |n: u64| {
                let script = script.map(|run| &run.misses[n as usize][..]);
                threads.spawn(move || self.client(addrs[0], seed * CLIENTS + n, reads / CLIENTS, script))
            };
            let (clients, mut peak_memory): (Vec<_>, _) = ((0..CLIENTS).map(start).collect(), 0);
            while !clients.iter().all(|client| client.is_finished()) {
                let mut figure = |conn: &mut Conn| {
                    let info = conn.cmd("INFO memory").ok()?.as_text()?;
                    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
                    peak_memory = peak_memory.max(field("used_memory:")? - field("mem_not_counted_for_evict:")?);
                    Some(())
                };
                servers.iter_mut().try_for_each(&mut figure).ok_or_else(|| io::Error::other("no reply to INFO"))?;
                sleep(Duration::from_millis(50));
            }
            let misses = clients.into_iter().map(|client| client.join().expect("no client panics"));
            let run = Run { took: began.elapsed(), misses: misses.collect::<io::Result<_>>()?, peak_memory };
            println!("  {reads} reads in {:.1?}: {:.3} hits", run.took, run.hit_ratio());
            Ok(run)
        })
    }
}

/// The running members, the leader first.
fn addrs(cluster: &Cluster) -> Vec<SocketAddr> {
    let (mut running, leader) = (cluster.running(), cluster.leader());
    running.sort_by_key(|at| *at != leader);
    running.into_iter().map(|at| cluster.members[at].client).collect()
}

pub fn measure(options: &Options) -> anyhow::Result<Vec<Row>> {
    let keys = options.cache_keys;
    let (zipf, limit, mut rows) = (Zipf::new(keys), keys * VALUE_BYTES as u64 / 10, Vec::new());
    let start = |args: &str| Cluster::start(ClusterOptions::new(&options.binary).full_size().args(args));
    for policy in ["allkeys-lru", "allkeys-lfu"] {
        println!("{policy}: Redis, Quorate, and Quorate without a limit");
        let warm_and_run = |addrs: &[SocketAddr], script: Option<&[Run; 2]>| -> io::Result<[Run; 2]> {
            let run = |seed: usize| zipf.run(addrs, seed as u64, keys, script.map(|runs| &runs[seed]));
            Ok([run(0)?, run(1)?])
        };
        let settings = [("maxmemory", &*limit.to_string()), ("maxmemory-policy", policy)];
        let redis = RedisServer::start(&mut PortBlock::take(), &settings);
        let [_, theirs] = warm_and_run(&[redis.addr], None)?;
        drop(redis);
        let mut cluster = start(&format!("--maxmemory {limit} --maxmemory-policy {policy}"));
        let ours = warm_and_run(&addrs(&cluster), None)?;
        let leader = cluster.leader();
        cluster.members[leader].kill();
        let after = zipf.run(&addrs(&cluster), 2, keys / 5, None)?;
        drop(cluster);
        let [_, unlimited] = warm_and_run(&addrs(&start("")), Some(&ours))?;
        rows.push(Row {
            policy,
            hit_ratios: [&theirs, &ours[1], &after].map(Run::hit_ratio),
            memory: ours[1].peak_memory.max(after.peak_memory) as f64 / limit as f64,
            throughput: unlimited.took.div_duration_f64(ours[1].took),
        });
    }
    Ok(rows)
}

pub fn table(rows: &[Row], out: &mut String) {
    if !rows.is_empty() {
        out.push_str("\n| policy | hits, Redis | Quorate | after a failover | peak memory | throughput |\n");
        out.push_str("|---|---:|---:|---:|---:|---:|\n");
    }
    for Row { policy, hit_ratios: [theirs, ours, after], memory, throughput } in rows {
        let cells = [theirs, ours, after, memory, throughput].map(|share| format!("{:.1} %", 100.0 * share));
        let _ = writeln!(out, "| `{policy}` | {} |", cells.join(" | "));
    }
}
