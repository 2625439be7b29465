//! Three shards beside a Redis Cluster of three primaries and their replicas, and the cost of commands across shards.

use std::fmt::Write;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use quorate_keyspace::slot_of;
use quorate_testkit::ports::PortBlock;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, RedisServer, Value, wait_for, wait_until};

use crate::failover::{Gaps, Route, Writers};
use crate::load::{self, Keys, Mix, Plan, Server, Wait};
use crate::options::Options;
use crate::rounds::{Medians, in_turns};

const WRITERS: usize = 16;
const WARM: Duration = Duration::from_millis(200);
/// With three or four shards, `a` is in the last one and `b` in the first.
const ACROSS: [(&str, [&str; 2]); 2] =
    [("MSET on two shards", ["SET a @", "MSET a @ b @"]), ("MGET on two shards", ["GET a", "MGET a b"])];

/// The workloads of plain clients on one shard and on four: clients, length of the pipelines, and `pipeline-order`.
///
/// Goals for the ratio of four shards to one, in this order: SET 0.6, 0.2, 0.5, 0.3, 0.6; GET 0.6, 0.33, 0.33, 0.3,
/// 0.6.
const PIPELINES: [(usize, usize, &str); 5] =
    [(50, 1, "strict"), (1, 100, "strict"), (1, 100, "key"), (50, 16, "strict"), (50, 16, "key")];

/// Runs a program, and returns what it has printed.
pub fn run(program: impl AsRef<std::ffi::OsStr>, line: &str) -> anyhow::Result<String> {
    let output = Command::new(program).args(line.split(' ')).output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{line}: {text}");
    Ok(text)
}

/// Each master of the cluster that this node belongs to, with its share of the keys.
pub fn masters(node: SocketAddr, keys: u64) -> anyhow::Result<Vec<Server>> {
    let ranges = Conn::open(node)?.cmd("CLUSTER SLOTS")?.items();
    let ranges = Vec::from_iter(ranges.iter().map(Value::items));
    let port_of = |key: u64| {
        let slot = Some(slot_of(format!("key:{key:012}").as_bytes()).into());
        let has_slot = |range: &&Vec<Value>| (range[0].as_int()..=range[1].as_int()).contains(&slot);
        Some((ranges.iter().find(has_slot)?[2].items()[1].as_int()? as u16, key))
    };
    let mut owned: Vec<(u16, u64)> = (0..keys).map(port_of).collect::<Option<_>>().context("a slot has no master")?;
    owned.sort_unstable();

    let server = |own: &[(u16, u64)]| Server {
        addr: ([127, 0, 0, 1], own[0].0).into(),
        keys: own.iter().map(|(_, key)| *key).collect(),
    };
    Ok(owned.chunk_by(|one, next| one.0 == next.0).map(server).collect())
}

/// Requests per second of 50 Cluster clients. `redis-benchmark --cluster` does not suit short rounds, because it rounds
/// their time up to a quarter of a second.
fn throughput(node: SocketAddr, mix: Mix, options: &Options) -> anyhow::Result<f64> {
    let servers = masters(node, options.keys)?;
    let plan = Plan { clients: 50, pipeline: 1, mix, wait: Wait::No, keys: Keys::Random(options.keys) };

    let outcome = load::run_on(&servers, plan, WARM, |time| time.as_secs_f64() >= options.seconds)?.checked()?;
    Ok(outcome.per_second())
}

/// Runs a change while clients write, and describes what they have seen.
fn observe(addrs: &[SocketAddr], change: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<String> {
    let (writers, mut gaps) = (Writers::start(WRITERS, addrs, Route::Direct), Gaps::default());
    writers.end_window(&writers.begin_window());
    let (_, began) = (writers.begin_window(), Instant::now());
    change()?;
    let (took, longest) = (began.elapsed(), writers.end_window(&writers.acks()));
    writers.stop(&mut gaps);
    let (errors, lost) = (gaps.errors + gaps.unknown, gaps.lost);
    let seen = format!("{took:.1?}, longest gap {longest:.0?}, {errors} errors, {lost} lost writes");
    println!("  {seen}");
    Ok(seen)
}

/// The cumulative histogram of the pauses that moves have caused: upper bounds in seconds, and counts.
fn pauses(member: &Member) -> anyhow::Result<Vec<(f64, u64)>> {
    let text = member.ask("/metrics")?.body;
    let rows = text
        .lines()
        .filter_map(|line| line.strip_prefix("quorate_move_pause_seconds_bucket{le=\"")?.split_once("\"} "));
    rows.map(|(bound, count)| Ok((bound.parse()?, count.parse()?))).collect()
}

fn start_redis(ports: &mut PortBlock) -> anyhow::Result<Vec<RedisServer>> {
    let start = |_| {
        let bus = ports.next_port().to_string();
        let settings = [("cluster-enabled", "yes"), ("cluster-port", &bus), ("cluster-node-timeout", "2000")];
        RedisServer::start(ports, &settings)
    };
    let nodes: Vec<RedisServer> = (0..6).map(start).collect();
    let addrs: Vec<String> = nodes.iter().map(|node| node.addr.to_string()).collect();
    run("redis-cli", &format!("--cluster create {} --cluster-replicas 1 --cluster-yes", addrs.join(" ")))?;
    for node in &nodes[3..] {
        wait_until("it follows", || (node.conn().info("replication", "master_link_status") == "up").then_some(()));
    }
    Ok(nodes)
}

/// Compares four shards with one, for plain clients of one member. Both clusters run throughout, and take turns.
pub fn four_shards_and_one(options: &Options) -> anyhow::Result<String> {
    let clusters = [(); 2].map(|()| Cluster::start(ClusterOptions::new(&options.binary).full_size()));
    let [one, four] = clusters.each_ref().map(|cluster| &cluster.members[0]);
    let split = format!("tenant set default --shards 4 --admin {}", four.admin_url());
    wait_for(Duration::from_secs(60), || run(&options.binary, &split).ok()).context("the tenant gets no shards")?;
    let mut out =
        "\n| plain clients | pipeline | `pipeline-order` | command | one shard | four shards | ratio |\n".to_owned();
    out += "|---:|---:|---|---|---:|---:|---:|\n";
    for (clients, pipeline, order) in PIPELINES {
        let reply = four.conn().cmd(&format!("CONFIG SET pipeline-order {order}"))?;
        ensure!(reply.error().is_none(), "{reply:?}");
        for (name, mix) in [("SET", load::SET), ("GET", load::GET)] {
            let rate = |member: &Member| {
                let plan = Plan { clients, pipeline, mix, wait: Wait::No, keys: Keys::Random(options.keys) };
                let outcome = load::run(member.client, plan, WARM, Duration::from_secs_f64(options.seconds))?
                    .checked()
                    .context(name)?;
                Ok(outcome.per_second())
            };
            let Medians { first: one, second: four, ratio } = in_turns(options, [one, four], rate)?;
            println!("  {clients} clients, pipelines of {pipeline}, {order}, {name}: {ratio:.2}");
            writeln!(out, "| {clients} | {pipeline} | {order} | {name} | {one:.0}/s | {four:.0}/s | {ratio:.2} |")?;
        }
    }
    let plan = Plan { clients: 50, pipeline: 1, mix: Mix::only(ACROSS[0].1[1]), wait: Wait::No, keys: Keys::Random(1) };
    let hot = load::run(four.client, plan, WARM, Duration::from_secs_f64(options.seconds * f64::from(options.rounds)))?;
    let (rate, longest, errors) = (hot.per_second(), hot.percentile_ms(100.0), hot.errors);
    let line =
        format!("One MSET on two shards, of 50 clients: {rate:.0}/s, longest wait {longest:.0} ms, {errors} errors");
    println!("  {line}");
    writeln!(out, "\n{line}")?;

    let pairs = (0..60).flat_map(|number| [format!("large:{number}"), "x".repeat(1 << 20)]);
    let words = Vec::from_iter(["MSET".to_owned()].into_iter().chain(pairs));
    let (mut conn, began) = (Conn::open_with(four.client, Duration::from_secs(60))?, Instant::now());
    let reply = conn.call(&words)?;
    let line =
        format!("An MSET of 60 MB on four shards: {} after {:.1?}", reply.error().unwrap_or("OK"), began.elapsed());
    println!("  {line}");
    writeln!(out, "\n{line}")?;
    Ok(out)
}

/// Returns tables.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut out = String::new();
    let (mut cluster, mut block) =
        (Cluster::prepare(ClusterOptions::new(&options.binary).full_size()), PortBlock::take());
    let ours = [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], cluster.ports.next_port())));
    ours.iter().for_each(|addr| _ = cluster.grow(&format!("--cluster-client-port {}", addr.port())));
    let (plain, admin) = (cluster.members[0].client, cluster.members[0].admin_url());
    let reshard =
        |shards: usize| run(&options.binary, &format!("tenant set default --shards {shards} --admin {admin}"));
    // The feature level rises shortly after the start.
    wait_for(Duration::from_secs(60), || reshard(3).ok()).context("the tenant gets no shards")?;
    let mut nodes = start_redis(&mut block)?;
    let theirs: Vec<SocketAddr> = nodes.iter().map(|node| node.addr).collect();

    out += "\n| one plain client, median latency | one key | two shards | ratio |\n|---|---:|---:|---:|\n";
    for (name, templates) in ACROSS {
        let latency = |template| {
            let plan =
                Plan { clients: 1, pipeline: 1, mix: Mix::only(template), wait: Wait::No, keys: Keys::Random(1) };
            let outcome =
                load::run(plain, plan, WARM, Duration::from_secs_f64(options.seconds))?.checked().context(name)?;
            Ok(outcome.percentile_ms(50.0))
        };
        let Medians { first: one, second: two, ratio } = in_turns(options, templates, latency)?;
        println!("  {name}: {ratio:.1}");
        writeln!(out, "| {name} | {one:.2} ms | {two:.2} ms | {ratio:.1} |")?;
    }

    out += "\n| Cluster clients | Redis Cluster | Quorate |\n|---|---|---|\n";
    for (command, mix) in [("SET", load::SET), ("GET", load::GET)] {
        let rate = |addr| throughput(addr, mix, options);
        let Medians { first: redis, second: quorate, .. } = in_turns(options, [theirs[0], ours[0]], rate)?;
        println!("  {command}: {redis:.0}/s and {quorate:.0}/s");
        writeln!(out, "| {command} | {redis:.0}/s | {quorate:.0}/s |")?;
    }
    let redis = observe(&theirs, || {
        drop(nodes.remove(0));
        Ok(())
    })?;
    let quorate = observe(&ours, || {
        let slots = Conn::open(ours[0])?.cmd("CLUSTER SLOTS")?;
        let port = slots.items()[0].items()[2].items()[1].as_int();
        let leader = ours.iter().position(|addr| Some(addr.port().into()) == port).context("no master")?;
        cluster.members[leader].kill();
        Ok(())
    })?;
    writeln!(out, "| `kill -9` of a primary | {redis} | {quorate} |")?;

    drop(nodes);
    cluster.members.iter_mut().filter(|member| !member.is_running()).for_each(|member| member.start());
    cluster.wait_healthy();

    let nodes = start_redis(&mut block)?;
    let theirs: Vec<SocketAddr> = nodes.iter().map(|node| node.addr).collect();
    run("redis-benchmark", &format!("-p {0} --cluster -n {1} -r {1} -d 100 -t set", theirs[0].port(), options.keys))?;
    let id = nodes[2].conn().cmd("CLUSTER MYID")?.as_text().context("no id")?;
    let rebalance = format!("--cluster rebalance {} --cluster-weight {id}=0", theirs[0]);
    let redis = observe(&theirs, || run("redis-cli", &rebalance).map(drop))?;
    writeln!(out, "| from three shards to two | {redis} | {} |", observe(&ours, || reshard(2).map(drop))?)?;

    out += "\n| plain clients during moves | requests that have waited | median | p99 | longest | all reshardings |\n";
    out += "|---|---:|---:|---:|---:|---|\n";
    let (mut conn, element) = (Conn::open(plain)?, "x".repeat(1 << 20));
    // A change meets about ten requests, and a p99 needs hundreds.
    for (megabytes, counts) in [(0, [6, 2].repeat(4 * usize::from(options.rounds))), (options.large_mb, vec![4])] {
        for _ in 0..megabytes {
            // It moves together with the key of the first writer.
            conn.call(&["RPUSH", "{key:000000000000}list", &element])?.as_int().context("the large key is refused")?;
        }
        // The checkpoints of these writes would delay the move.
        for member in &cluster.members {
            Conn::open_with(member.client, Duration::from_secs(600))?.cmd("SAVE")?;
        }
        let before = pauses(&cluster.members[0])?;
        let seen = observe(&[plain], || counts.iter().try_for_each(|shards| reshard(*shards).map(drop)))?;
        let added = |((bound, after), (_, before)): ((f64, u64), (f64, u64))| (bound, after - before);
        let within: Vec<_> = pauses(&cluster.members[0])?.into_iter().zip(before).map(added).collect();
        let all = within.last().context("the member has no histogram of pauses")?.1;
        let bound = |percent| within.iter().find(|(_, count)| count * 100 >= all * percent).map_or(0.0, |row| row.0);
        let row = [50, 99, 100].map(|percent| format!("≤ {:.0} ms", bound(percent) * 1000.0)).join(" | ");
        println!("  {all} pauses: {row}");
        writeln!(out, "| a moving list of {megabytes} MB | {all} | {row} | {seen} |")?;
    }
    Ok(out)
}
