//! The number of cores that a member could use for writes, derived from the CPU times of its threads.
//!
//! A *stage* is work that only one thread at a time can do: consensus, writing the log, and applying the entries of one
//! shard. A member with enough cores is limited by its busiest stage. So this saturates three members that have the
//! threads of a large machine, and measures each stage's CPU time for a write. A `--baseline` takes turns, with the
//! threads that it starts by itself.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_keyspace::slot_of;
use quorate_testkit::cluster::index_of;
use quorate_testkit::ports::PortBlock;
use quorate_testkit::process::cpu_time_of;
use quorate_testkit::tenants::reshard;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member};

use crate::load::{self, Keys, Mix, Outcome, Plan, Server, Wait};
use crate::options::Options;
use crate::rounds::quartiles;

const MEMBERS: usize = 3;
const CLIENTS: u64 = 270;
const PIPELINE: usize = 16;
const WARM: Duration = Duration::from_millis(500);
const IO_THREADS: &str = "--io-threads 8";
/// Earlier builds do not know these settings.
const APPLY_THREADS: &str = "--apply-threads 14 --apply-threads-always-active yes";

/// Each client has its own hash tag, so that each pipeline has one shard, as those of `redis-benchmark --cluster` have.
const WORKLOADS: [(&str, Mix); 2] =
    [("SET", Mix::only("SET key:{#}:% @")), ("ZADD", Mix::only("ZADD scores:{#} ? member:%"))];

/// The groups over which the writes spread.
#[derive(Clone, Copy)]
enum Layout {
    Shards(usize),
    Tenants(usize),
}

/// Goal for those with nine groups: the busiest stage takes at most 0.4 of its time in 0.5.0, and the whole member at
/// most 1.15.
const LAYOUTS: [(&str, Layout); 3] =
    [("1 shard", Layout::Shards(1)), ("9 shards", Layout::Shards(9)), ("9 tenants", Layout::Tenants(9))];

/// The cluster of one build.
struct Side {
    cluster: Cluster,
    pids: Vec<u32>,
    /// The Cluster port of the first member.
    cluster_port: SocketAddr,
    /// The name and the port of each tenant. A member adds its index to that port.
    tenants: Vec<(String, u16)>,
    _ports: PortBlock,
}

impl Side {
    fn start(binary: &Path, layout: Layout, options: &Options) -> Self {
        let apply_threads = if binary == options.binary { APPLY_THREADS } else { "" };
        let mut cluster =
            Cluster::prepare(ClusterOptions::new(binary).full_size().args(IO_THREADS).args(apply_threads));
        let mut ports = PortBlock::take();
        let cluster_ports = [(); MEMBERS].map(|()| ports.next_port());
        for (at, port) in cluster_ports.iter().enumerate() {
            cluster.grow(&format!("--cluster-client-port {port} --tenant-port-offset {at}"));
        }

        let mut tenants = Vec::new();
        match layout {
            Layout::Shards(1) => {}
            Layout::Shards(shards) => reshard(&cluster.members[0], &format!("default {shards}")),
            Layout::Tenants(count) => {
                for number in 0..count {
                    let name = format!("tenant{number}");
                    let [port, ..] = [(); MEMBERS].map(|()| ports.next_port());
                    cluster.create_open_tenant(&name, port);
                    tenants.push((name, port));
                }
            }
        }

        // The members spread the leaders evenly, which takes a moment.
        if !matches!(layout, Layout::Shards(1)) {
            cluster.wait_placed(0, |members, _| {
                let leads = Vec::from_iter(members.iter().filter_map(|member| member["leaders"].as_u64()));
                leads.iter().max().zip(leads.iter().min()).is_some_and(|(most, least)| most - least <= 1)
            });
        }

        let pids = cluster.members.iter_mut().map(|member| member.process().pid()).collect();
        Self { cluster, pids, cluster_port: local(cluster_ports[0]), tenants, _ports: ports }
    }

    /// The address of each tenant's leader.
    fn tenant_leaders(&self) -> Result<Vec<SocketAddr>> {
        let shards = self.cluster.wait_placed(0, |_, _| true);
        let leader_of = |(name, port): &(String, u16)| {
            let shard = shards.iter().find(|shard| shard["tenant"] == **name).context("a tenant has no shard")?;
            Ok(local(port + u16::try_from(index_of(&shard["leader"]))?))
        };
        self.tenants.iter().map(leader_of).collect()
    }

    /// The address of the leader of each client's hash tag.
    fn masters(&self) -> Result<Vec<SocketAddr>> {
        let ranges = Conn::open(self.cluster_port)?.cmd("CLUSTER SLOTS")?.items();
        let master_of = |tag: u64| {
            let slot = Some(i64::from(slot_of(format!("{tag:012}").as_bytes())));
            let mut ranges = ranges.iter().map(|range| range.items());
            let range = ranges.find(|range| (range[0].as_int()..=range[1].as_int()).contains(&slot))?;
            Some(local(u16::try_from(range[2].items()[1].as_int()?).ok()?))
        };
        (0..CLIENTS).map(master_of).collect::<Option<_>>().context("a slot has no master")
    }

    /// Runs a workload on all groups, and returns what it has cost the busiest member.
    fn measure(&self, mix: Mix, options: &Options) -> Result<Cost> {
        let leaders = if self.tenants.is_empty() { self.masters()? } else { self.tenant_leaders()? };
        let read_all = || -> Result<Vec<Times>> {
            self.cluster.members.iter().zip(&self.pids).map(|(member, pid)| Times::read(member, *pid)).collect()
        };

        let before = read_all()?;
        let outcome = saturate(&leaders, mix, options)?;
        let after = read_all()?;

        let costs = before.iter().zip(&after).map(|(before, after)| Cost::between(before, after, &outcome));
        Ok(costs.fold(Cost::default(), Cost::max))
    }

    /// The sum of the terms of all groups, which each election raises.
    fn terms(&self) -> Result<f64> {
        Ok(series(&self.cluster.members[0], "quorate_tenant_term")?.values().sum())
    }

    /// Saturates the first tenant, while one client writes to the second. Returns a row of the table.
    fn neighbour_row(&self, build: &str, options: &Options) -> Result<String> {
        let leaders = self.tenant_leaders()?;
        let plan = Plan { clients: 1, pipeline: 1, mix: load::SET, wait: Wait::No, keys: Keys::Random(options.keys) };
        let length = Duration::from_secs_f64(options.seconds * f64::from(options.rounds));
        let neighbour = || load::run(leaders[1], plan, WARM, length)?.checked();

        let alone = neighbour()?;
        let terms_before = self.terms()?;
        let (beside, saturating) = std::thread::scope(|scope| {
            let beside = scope.spawn(neighbour);
            let saturating = run_clients(&leaders[..1], WORKLOADS[1].1, options, |_| beside.is_finished());
            (beside.join().expect("the load does not panic"), saturating)
        });
        let elections = self.terms()? - terms_before;

        let [alone_ms, beside_ms] = [alone, beside?].map(|outcome| outcome.percentile_ms(99.0));
        let thousands = saturating?.per_second() / 1e3;
        Ok(format!("| {build} | {thousands:.0} | {alone_ms:.1} | {beside_ms:.1} | {elections} |\n"))
    }
}

fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn saturate(leaders: &[SocketAddr], mix: Mix, options: &Options) -> Result<Outcome> {
    run_clients(leaders, mix, options, |measured| measured.as_secs_f64() >= options.seconds)
}

/// Runs all clients, which take the addresses in turn, until the measured time is `enough`.
fn run_clients(
    leaders: &[SocketAddr],
    mix: Mix,
    options: &Options,
    enough: impl Fn(Duration) -> bool,
) -> Result<Outcome> {
    let server = |(tag, addr): (u64, &SocketAddr)| Server { addr: *addr, keys: Rc::new([tag]) };
    let servers = Vec::from_iter((0..CLIENTS).zip(leaders.iter().cycle()).map(server));

    let keys = Keys::Random(options.keys.div_ceil(CLIENTS));
    let plan = Plan { clients: servers.len(), pipeline: PIPELINE, mix, wait: Wait::No, keys };
    load::run_on(&servers, plan, WARM, enough)?.checked()
}

/// The values of a metric, by their labels.
fn series(member: &Member, name: &str) -> Result<BTreeMap<String, f64>> {
    let page = member.ask("/metrics")?.body;
    let parse = |line: &str| {
        let (labels, value) = line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once(' ')?;
        Some((labels.to_owned(), value.parse().ok()?))
    };
    Ok(page.lines().filter_map(parse).collect())
}

/// The seconds that a member has used so far.
struct Times {
    process: f64,
    /// The name and the CPU time of each thread, by its id.
    threads: BTreeMap<String, (String, f64)>,
    /// The time in which each replica has applied entries, including waits for a core. Empty for 0.5.0.
    replicas: BTreeMap<String, f64>,
}

impl Times {
    fn read(member: &Member, pid: u32) -> Result<Self> {
        let read_thread = |task: fs::DirEntry| {
            let name = fs::read_to_string(task.path().join("comm")).ok()?;
            let schedstat = fs::read_to_string(task.path().join("schedstat")).ok()?;
            let nanoseconds: f64 = schedstat.split(' ').next()?.parse().ok()?;
            Some((task.file_name().into_string().ok()?, (name.trim().to_owned(), nanoseconds / 1e9)))
        };

        Ok(Self {
            process: cpu_time_of(pid).context("a member has ended")?.as_secs_f64(),
            threads: fs::read_dir(format!("/proc/{pid}/task"))?.flatten().filter_map(read_thread).collect(),
            replicas: series(member, "quorate_replica_apply_seconds_total")?,
        })
    }

    /// The CPU time of the threads with this name since an earlier reading.
    fn of_threads(&self, name: &str, before: &Self) -> f64 {
        let earlier = |id| before.threads.get(id).map_or(0.0, |(_, seconds)| *seconds);
        self.threads.iter().filter(|(_, thread)| thread.0 == name).map(|(id, (_, seconds))| seconds - earlier(id)).sum()
    }

    /// The busiest replica's share of all applying since an earlier reading.
    fn largest_share(&self, before: &Self) -> f64 {
        let since = |(labels, seconds): (&String, &f64)| seconds - before.replicas.get(labels).unwrap_or(&0.0);
        let times = Vec::from_iter(self.replicas.iter().map(since));
        times.iter().copied().fold(0.0, f64::max) / times.iter().sum::<f64>().max(f64::MIN_POSITIVE)
    }
}

/// A member's CPU time for each write, in microseconds.
#[derive(Clone, Copy, Default)]
struct Cost {
    member: f64,
    /// Includes the entries that no apply thread has taken.
    consensus: f64,
    log: f64,
    /// Applying the entries of the busiest shard, on whichever apply threads.
    shard: f64,
}

impl Cost {
    fn between(before: &Times, after: &Times, outcome: &Outcome) -> Self {
        let per_write = |seconds: f64| seconds * 1e6 / outcome.requests_with_warm as f64;
        Self {
            member: per_write(after.process - before.process),
            consensus: per_write(after.of_threads("raft", before)),
            log: per_write(after.of_threads("wal", before)),
            shard: per_write(after.of_threads("apply", before) * after.largest_share(before)),
        }
    }

    /// The greater of each figure.
    fn max(self, other: Self) -> Self {
        Self {
            member: self.member.max(other.member),
            consensus: self.consensus.max(other.consensus),
            log: self.log.max(other.log),
            shard: self.shard.max(other.shard),
        }
    }

    fn busiest_stage(self) -> f64 {
        self.consensus.max(self.log).max(self.shard)
    }
}

/// A row of the table. Each round has a cost for each side, and the ratios refer to the first side.
fn row(name: &str, rounds: &[Vec<Cost>], side: usize) -> String {
    let median = |figure: fn(Cost) -> f64| quartiles(rounds.iter().map(|round| figure(round[side])))[1];
    let ratio = |figure: fn(Cost) -> f64| quartiles(rounds.iter().map(|round| figure(round[side]) / figure(round[0])));

    let member = median(|cost| cost.member);
    let stages = [median(|cost| cost.consensus), median(|cost| cost.log), median(|cost| cost.shard)];
    let stages = String::from_iter(stages.map(|stage| format!(" {stage:.2} |")));
    let cores = median(|cost| cost.member / cost.busiest_stage());
    let thousands = 1e3 / median(Cost::busiest_stage);
    let [low, of_stage, high] = ratio(Cost::busiest_stage);
    let [_, of_member, _] = ratio(|cost| cost.member);

    format!(
        "| {name} | {member:.2} |{stages} {cores:.1} | {thousands:.0} | {of_stage:.2} ({low:.2} to {high:.2}) | {of_member:.2} |\n"
    )
}

/// Returns a table of the costs, and one of a neighbour's latency.
pub fn measure(options: &Options) -> Result<String> {
    let binaries = Vec::from_iter(options.baseline.iter().chain([&options.binary]));
    let build = |side: usize| if side < options.baseline.len() { "baseline" } else { "this build" };
    let is_wanted =
        |name: &str| options.workload.is_empty() || options.workload.iter().any(|wanted| name.contains(wanted));

    let mut costs = String::from(
        "\n| CPU µs for each write | member | consensus | log | busiest shard | cores | at most, thousands a second \
         | ratio of the busiest stage (quartiles) | ratio of the member |\n|---|---:|---:|---:|---:|---:|---:|---:|---:|\n",
    );
    let mut neighbours = String::from(
        "\n| one saturated tenant | its ZADDs, thousands a second | neighbour's p99 ms: alone | beside it | elections |\n\
         |---|---:|---:|---:|---:|\n",
    );

    for (groups, layout) in LAYOUTS.into_iter().filter(|(groups, _)| is_wanted(groups)) {
        let sides = Vec::from_iter(binaries.iter().map(|binary| Side::start(binary, layout, options)));
        for (command, mix) in WORKLOADS {
            let round = |_| sides.iter().map(|side| side.measure(mix, options)).collect::<Result<Vec<_>>>();
            // The first round only creates the keys.
            let rounds = (0..=options.rounds).map(round).collect::<Result<Vec<_>>>()?;
            for side in 0..sides.len() {
                let row = row(&format!("{command}, {groups}, {}", build(side)), &rounds[1..], side);
                print!("  {row}");
                write!(costs, "{row}")?;
            }
        }

        for (number, side) in sides.iter().enumerate().filter(|(_, side)| !side.tenants.is_empty()) {
            neighbours += &side.neighbour_row(build(number), options)?;
        }
    }
    Ok(costs + &neighbours)
}
