//! Throughput against the number of members, each of which gets the same small part of a core.

use std::fmt::Write;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_testkit::ports::PortBlock;
use quorate_testkit::process::{Process, cpu_time_of};
use quorate_testkit::{Cluster, ClusterOptions, Conn, RedisServer, Value, wait_for, wait_until};

use crate::cpu_quota::{CpuQuota, SHARE};
use crate::load::{self, GET, Keys, Mix, Plan, SET, Server, Wait};
use crate::options::Options;
use crate::rounds::quartiles;
use crate::{plot, shards};

const SETTINGS: &str = "--election-timeout-ms 2000 --write-timeout 30s";
const CLIENTS_PER_MEMBER: usize = 40;
/// With so little CPU time, a strict pipeline takes over a second.
const WARM: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq)]
enum Clients {
    Cluster,
    Plain,
    /// Plain ones with pipelines of 16, and this `pipeline-order`.
    Pipelines(&'static str),
}

/// Goals for the gain of 12 members: 1.7 for plain SET, 2.2 for plain GET, and 1.7 with the order `key`. Strict
/// pipelines should reach 0.9 of single commands.
const WORKLOADS: [(&str, Clients); 4] = [
    ("Cluster", Clients::Cluster),
    ("plain", Clients::Plain),
    ("pipelines, `key`", Clients::Pipelines("key")),
    ("pipelines, `strict`", Clients::Pipelines("strict")),
];
const COMMANDS: [(&str, Mix); 2] = [("SET", SET), ("GET", GET)];

/// A cluster with its keys.
struct Side {
    name: String,
    cluster: Cluster,
    pids: Vec<u32>,
    /// `None` where control groups cannot be used.
    quotas: Option<Vec<CpuQuota>>,
    cluster_port: SocketAddr,
    _ports: PortBlock,
}

/// The result of a round.
struct Sample {
    per_second: f64,
    /// The CPU time of each process for one request.
    cpu_us: Vec<f64>,
}

fn sample(servers: &[Server], pids: &[u32], plan: Plan, options: &Options) -> Result<Sample> {
    let cpu_us = || Vec::from_iter(pids.iter().map(|pid| cpu_time_of(*pid).unwrap_or_default().as_micros() as f64));
    let before = cpu_us();
    let outcome = load::run_on(servers, plan, WARM, |time| time.as_secs_f64() >= options.seconds)?.checked()?;

    let each = |(after, before): (f64, f64)| (after - before) / outcome.requests_with_warm as f64;
    Ok(Sample { per_second: outcome.per_second(), cpu_us: cpu_us().into_iter().zip(before).map(each).collect() })
}

fn for_all_keys(addr: SocketAddr) -> Server {
    Server { addr, keys: Rc::default() }
}

impl Side {
    /// Three members get one shard, and more get one each.
    fn start(binary: &Path, members: usize, options: &Options) -> Result<Self> {
        let mut cluster = Cluster::prepare(ClusterOptions::new(binary).full_size().args(SETTINGS));
        let mut ports = PortBlock::take();
        let cluster_ports = Vec::from_iter((0..members).map(|_| ports.next_port()));
        cluster_ports.iter().for_each(|port| _ = cluster.grow(&format!("--cluster-client-port {port}")));

        if members > 3 {
            let split = format!("tenant set default --shards {members} --admin {}", cluster.members[0].admin_url());
            wait_for(Duration::from_secs(60), || shards::run(binary, &split).ok())
                .context("the tenant gets no shards")?;
            let is_calm = || {
                let view = cluster.members[0].ask("/v1/shards").ok()?.json();
                view["shards"].as_array()?.iter().all(|shard| shard["state"] == "ok").then_some(())
            };
            wait_for(Duration::from_secs(300), is_calm).context("the shards keep moving")?;
        }
        load::fill(cluster.members[0].client, SET.first, options.keys)?.checked()?;

        let pids = Vec::from_iter(cluster.members.iter_mut().map(|member| member.process().pid()));
        let quotas = pids.iter().map(|pid| CpuQuota::apply(*pid).ok()).collect();
        let name = format!("{members} members{}", if binary == options.binary { "" } else { ", baseline" });
        Ok(Self { name, cluster, pids, quotas, cluster_port: ([127, 0, 0, 1], cluster_ports[0]).into(), _ports: ports })
    }

    fn run(&self, clients: Clients, mix: Mix, options: &Options) -> Result<Sample> {
        let (mut servers, mut pipeline) = (self.cluster.addrs().into_iter().map(for_all_keys).collect(), 1);
        match clients {
            Clients::Cluster => servers = shards::masters(self.cluster_port, options.keys)?,
            Clients::Plain => {}
            Clients::Pipelines(order) => {
                let reply = self.cluster.members[0].conn().cmd(&format!("CONFIG SET pipeline-order {order}"))?;
                ensure!(reply == Value::ok(), "{reply:?}");
                pipeline = 16;
            }
        }

        let clients = CLIENTS_PER_MEMBER * self.pids.len();
        let plan = Plan { clients, pipeline, mix, wait: Wait::No, keys: Keys::Random(options.keys) };
        let mut sample = sample(&servers, &self.pids, plan, options)?;
        if self.quotas.is_none() {
            sample.per_second = SHARE * 1e6 / sample.cpu_us.iter().copied().fold(0.0, f64::max);
        }
        Ok(sample)
    }
}

/// What a hop through twemproxy costs.
fn proxy(options: &Options) -> Result<String> {
    let mut ports = PortBlock::take();
    let (redis, addr) = (RedisServer::start(&mut ports, &[]), SocketAddr::from(([127, 0, 0, 1], ports.next_port())));
    let file = redis.dir().join("proxy.yml");
    fs::write(&file, format!("pool:\n  listen: {addr}\n  redis: true\n  servers:\n   - {}:1\n", redis.addr))?;
    let args = ["-c", &file.to_string_lossy(), "-a", "127.0.0.1", "-s", &ports.next_port().to_string()];
    let Ok(proxy) = Process::spawn(Path::new("nutcracker"), &args, &redis.dir().join("proxy.log")) else {
        return Ok("\ntwemproxy was not measured, because `nutcracker` is not installed.\n".to_owned());
    };
    wait_until("twemproxy answers", || Conn::open(addr).ok()?.cmd("GET key").ok());
    load::fill(redis.addr, SET.first, options.keys)?.checked()?;

    let pids = [redis.conn().info("server", "process_id").parse()?, proxy.pid()];
    let quotas = pids.map(CpuQuota::apply);
    let plan =
        Plan { clients: CLIENTS_PER_MEMBER, pipeline: 1, mix: GET, wait: Wait::No, keys: Keys::Random(options.keys) };
    let cpu_us = |addr| sample(&[for_all_keys(addr)], &pids, plan, options).map(|one| one.cpu_us.iter().sum::<f64>());
    let (direct, proxied) = (cpu_us(redis.addr), cpu_us(addr));
    drop((redis, proxy, quotas));
    Ok(format!("\nA GET costs Redis {:.0} µs. Through twemproxy, it costs both {:.0} µs.\n", direct?, proxied?))
}

/// Returns a table, and draws `scaling.svg`.
pub fn measure(options: &Options) -> Result<String> {
    // Even an idle cluster takes CPU time from the others, so the baseline has only the size to which the gains refer.
    let baseline = options.baseline.iter().map(|binary| (binary, &options.members[0]));
    let all = baseline.chain(options.members.iter().map(|members| (&options.binary, members)));
    let sides =
        all.map(|(binary, members)| Side::start(binary, (*members).into(), options)).collect::<Result<Vec<_>>>()?;

    let names = String::from_iter(sides.iter().map(|side| format!(" {} |", side.name)));
    let mut out =
        format!("\n| requests a second (CPU µs each) |{names} gain |\n|---|{}\n", "---:|".repeat(sides.len() + 1));

    let mut lines = Vec::new();
    for ((kind, clients), (command, mix)) in WORKLOADS.into_iter().flat_map(|one| COMMANDS.map(|other| (one, other))) {
        let name = format!("{kind}, {command}");
        if !options.workload.is_empty() && !options.workload.iter().any(|wanted| name.contains(wanted)) {
            continue;
        }
        let round = |_| sides.iter().map(|side| side.run(clients, mix, options)).collect::<Result<Vec<_>>>();
        let rounds = (0..options.rounds).map(round).collect::<Result<Vec<_>>>()?;

        let median = |side: usize, of: fn(&Sample) -> f64| quartiles(rounds.iter().map(|round| of(&round[side])))[1];
        let rates = Vec::from_iter((0..sides.len()).map(|side| median(side, |sample| sample.per_second)));
        let cell = |side| format!(" {:.0} ({:.0}) |", rates[side], median(side, |sample| sample.cpu_us.iter().sum()));
        let (cells, gain) = (String::from_iter((0..sides.len()).map(cell)), rates[sides.len() - 1] / rates[0]);
        println!("  {name}:{cells} {gain:.2}");
        writeln!(out, "| {name} |{cells} {gain:.2} |")?;
        if matches!(clients, Clients::Cluster | Clients::Plain) {
            lines.push((name, rates[sides.len() - options.members.len()..].to_vec()));
        }
    }

    fs::create_dir_all(&options.out)?;
    fs::write(options.out.join("scaling.svg"), plot::scaling(&options.members, &lines))?;
    if sides.iter().any(|side| side.quotas.is_none()) {
        out += "\nControl groups are not available, so the rates follow from the CPU time of the busiest member.\n";
    }
    drop(sides);
    Ok(out + &proxy(options)?)
}
