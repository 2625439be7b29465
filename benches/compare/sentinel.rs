//! Kills the master under clients that find it through Sentinel: Redis with two timings, and Quorate.
//!
//! Each kill has servers of its own, because Sentinel delays a second failover.

use crate::failover::{Gaps, Route, Writers};
use crate::options::Options;
use crate::sides::Side;
use quorate_testkit::ports::PortBlock;
use quorate_testkit::{Cluster, ClusterOptions, Conn, RedisServer, wait_until};
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

/// Names and `down-after-milliseconds`. The first is the default; the second is about our own time to suspect a leader.
const TIMINGS: [(&str, u64); 2] =
    [("Redis with Sentinel, default timing", 30_000), ("Redis with Sentinel, 500 ms", 500)];
/// Maximum number of kills for each row. One with the default timing takes 40 s.
const KILLS: usize = 10;
const CLIENTS: usize = 50;

/// Returns one row for each kind of deployment.
pub fn measure(options: &Options) -> Vec<(&'static str, Gaps)> {
    let kills = options.kills.min(KILLS);
    let mut rows = Vec::new();
    if options.wants_side("redis") {
        for (name, down_after_ms) in TIMINGS {
            let kills = if down_after_ms > 1000 { kills.div_ceil(4) } else { kills };
            rows.push(repeat(name, kills, |gaps| redis(down_after_ms, gaps)));
        }
    }
    if options.wants_side("ours") {
        rows.push(repeat("Quorate", kills, |gaps| ours(options, gaps)));
    }
    rows
}

fn repeat(name: &'static str, kills: usize, once: impl Fn(&mut Gaps)) -> (&'static str, Gaps) {
    let mut gaps = Gaps::default();
    for number in 0..kills {
        once(&mut gaps);
        println!("  {name}, kill {}/{kills}: longest gap {:.0?}", number + 1, gaps.longest[number]);
    }
    (name, gaps)
}

fn redis(down_after_ms: u64, gaps: &mut Gaps) {
    let (mut side, mut ports) = (Side::start_redis(), PortBlock::take());
    let sentinels = [(); 3].map(|()| RedisServer::start_sentinel(&mut ports, side.leader(), down_after_ms));
    kill(sentinels.iter().map(|sentinel| sentinel.addr).collect(), gaps, || side.leader_process().kill());
}

fn ours(options: &Options, gaps: &mut Gaps) {
    let mut cluster = Cluster::start(ClusterOptions::new(&options.binary).full_size().sentinels());
    let (sentinels, leader) = (cluster.members.iter().filter_map(|member| member.sentinel).collect(), cluster.leader());
    kill(sentinels, gaps, || cluster.members[leader].kill());
}

fn kill(sentinels: Vec<SocketAddr>, gaps: &mut Gaps, kill: impl FnOnce()) {
    for address in &sentinels {
        wait_until("the Sentinel knows the replicas and the other Sentinels", || {
            let mut conn = Conn::open(*address).ok()?;
            let mut knows = |what: &str| Some(conn.cmd(&format!("SENTINEL {what} mymaster")).ok()?.items().len() == 2);
            (knows("REPLICAS")? && knows("SENTINELS")?).then_some(())
        });
    }
    let writers = Writers::start(CLIENTS, &sentinels, Route::Sentinel);
    sleep(Duration::from_secs(1));
    let before = writers.begin_window();
    kill();
    gaps.longest.push(writers.end_window(&before));
    writers.stop(gaps);
}
