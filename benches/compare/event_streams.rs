//! What the rule of an event stream costs the writes that it covers.

use std::fmt::Write;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::ensure;
use quorate_testkit::tenants::reshard;
use quorate_testkit::{Cluster, ClusterOptions, Value};

use crate::load::{self, Keys, Plan, SET, Wait};
use crate::options::Options;
use crate::rounds::{Medians, in_turns};

const CLIENTS: usize = 50;
const WARM: Duration = Duration::from_millis(200);
/// The stream is soon full, so each new entry also drops an old one.
const CREATE: &str = "EVENTSTREAM CREATE events VALUES MAXLEN 100000";

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut table =
        "\n| shards | SET, pipeline | without a rule | with one | ratio |\n|---:|---:|---:|---:|---:|\n".to_owned();

    for shards in [1, 4] {
        let plain = start(options, shards)?;
        let recorded = start(options, shards)?;
        let created = recorded.members[0].conn().cmd(CREATE)?;
        ensure!(created == Value::ok(), "no rule was created: {created:?}");

        for pipeline in [1, 16] {
            let plan = Plan { clients: CLIENTS, pipeline, mix: SET, wait: Wait::No, keys: Keys::Random(options.keys) };
            let rate = |cluster| write(cluster, plan, Duration::from_secs_f64(options.seconds));
            let Medians { first, second, ratio } = in_turns(options, [&plain, &recorded], rate)?;
            writeln!(table, "| {shards} | {pipeline} | {first:.0}/s | {second:.0}/s | {ratio:.2} |")?;
        }
    }
    Ok(table)
}

fn start(options: &Options, shards: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(ClusterOptions::new(&options.binary).full_size());
    if shards > 1 {
        reshard(&cluster.members[0], &format!("default {shards}"));
    }

    load::fill(cluster.members[cluster.leader()].client, SET.first, options.keys)?.checked()?;
    Ok(cluster)
}

/// Runs a load on the leader, and returns its rate. The time includes the wait until the stream has all events.
fn write(cluster: &Cluster, plan: Plan, length: Duration) -> anyhow::Result<f64> {
    let leader = &cluster.members[cluster.leader()];
    let mut conn = leader.conn();
    let mut outcome = load::run(leader.client, plan, WARM, length)?.checked()?;

    let ended = Instant::now();
    let events_wait = |info: String| info.contains("waiting=") && !info.contains("waiting=0,");
    while conn.cmd("INFO eventstreams")?.as_text().is_some_and(events_wait) {
        sleep(Duration::from_millis(1));
    }
    outcome.elapsed += ended.elapsed();
    Ok(outcome.per_second())
}
