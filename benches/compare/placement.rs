//! What clients of a member without a replica get, compared with those of a follower.

use std::fmt::Write;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use quorate_testkit::cluster::{hosts_of, index_of};
use quorate_testkit::{Cluster, ClusterOptions, Conn};

use crate::failover::{Gaps, Route, Writers};
use crate::load::{self, GET, Keys, Mix, Plan, SET, Wait};
use crate::options::Options;
use crate::rounds::{Medians, in_turns};

const CLIENTS: usize = 50;
const WARM: Duration = Duration::from_millis(300);
const WORKLOADS: [(&str, Mix, usize); 4] =
    [("SET", SET, 1), ("SET, pipeline 16", SET, 16), ("GET", GET, 1), ("GET, pipeline 16", GET, 16)];

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut cluster = Cluster::prepare(ClusterOptions::new(&options.binary).full_size());
    let ports = [(); 4].map(|()| cluster.ports.next_port());
    ports.iter().for_each(|port| _ = cluster.grow(&format!("--tenant-port-offset {}", port - ports[0])));
    cluster.create_open_tenant("shop", ports[0]);
    let shard = &cluster.wait_placed(0, |_, _| true)[0];
    let (hosts, leader) = (hosts_of(shard), index_of(&shard["leader"]));
    let find =
        |is_host: bool| (0..4).find(|at| *at != leader && hosts.contains(at) == is_host).context("no such member");
    let (follower, proxy, addr) =
        (find(true)?, find(false)?, |at: usize| SocketAddr::from(([127, 0, 0, 1], ports[at])));

    let mut out =
        "\n| 50 clients of one member | follower | without a replica | ratio |\n|---|---:|---:|---:|\n".to_owned();
    let plan = Plan { clients: CLIENTS, pipeline: 16, mix: SET, wait: Wait::No, keys: Keys::Each(options.keys) };
    load::run(addr(leader), plan, Duration::ZERO, Duration::MAX)?.checked()?;
    for (name, mix, pipeline) in WORKLOADS {
        let rate = |at: usize| {
            let plan = Plan { pipeline, mix, keys: Keys::Random(options.keys), ..plan };
            let outcome =
                load::run(addr(at), plan, WARM, Duration::from_secs_f64(options.seconds))?.checked().context(name)?;
            Ok(outcome.per_second())
        };
        let Medians { first: with, second: without, ratio } = in_turns(options, [follower, proxy], rate)?;
        println!("  {name}: {ratio:.2}");
        writeln!(out, "| {name} | {with:.0}/s | {without:.0}/s | {ratio:.2} |")?;
    }

    // The writers count in the same keys.
    Conn::open(addr(leader))?.cmd("FLUSHALL")?;
    let (writers, mut gaps) = (Writers::start(CLIENTS, &[addr(proxy)], Route::Direct), Gaps::default());
    for number in 1..=options.kills {
        let (leader, before) =
            (index_of(&cluster.wait_placed(proxy, |_, _| true)[0]["leader"]), writers.begin_window());
        cluster.members[leader].kill();
        gaps.longest.push(writers.end_window(&before));
        println!("  kill {number}/{}: longest gap {:.0?}", options.kills, gaps.longest[number - 1]);
        cluster.members[leader].start();
        cluster.wait_healthy();
    }
    writers.stop(&mut gaps);
    let (median, p99, failed) = (gaps.percentile(50), gaps.percentile(99), gaps.unknown + gaps.errors + gaps.broken);
    writeln!(
        out,
        "\n{} kills of the tenant's leader, for clients of a member without a replica: longest gap {median:.0?} at the median, \
         {p99:.0?} at p99; {failed} errors, {} lost writes.",
        options.kills, gaps.lost
    )?;
    Ok(out)
}
