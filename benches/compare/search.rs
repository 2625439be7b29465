//! What a search index costs the writes that it covers.

use std::fmt::Write;
use std::time::{Duration, Instant};

use anyhow::ensure;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value};

use crate::load::{self, Keys, Mix, Plan, Wait};
use crate::options::Options;
use crate::rounds::{Medians, in_turns};

const CLIENTS: usize = 50;
const WARM: Duration = Duration::from_millis(200);
const CREATE: &str = "FT.CREATE orders PREFIX 1 order: SCHEMA customer TAG total NUMERIC";
/// Each document has a tag of its own, and each write changes its number.
const HSET: Mix = Mix::only("HSET order:# customer c# total ? note @");

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let start = || Cluster::start(ClusterOptions::new(&options.binary).full_size());
    let plain = start();
    let indexed = start();
    let created = Conn::open(indexed.members[0].client)?.cmd(CREATE)?;
    ensure!(created == Value::ok(), "no index was created: {created:?}");

    for cluster in [&plain, &indexed] {
        load::fill(cluster.members[cluster.leader()].client, HSET.first, options.keys)?.checked()?;
        catch_up(cluster)?;
    }

    let mut table =
        "\n| HSET, pipeline | without an index | with a tag and a number | ratio |\n|---:|---:|---:|---:|\n".to_owned();
    for pipeline in [1, 16] {
        let plan = Plan { clients: CLIENTS, pipeline, mix: HSET, wait: Wait::No, keys: Keys::Random(options.keys) };
        let rate = |cluster| write(cluster, plan, Duration::from_secs_f64(options.seconds));
        let Medians { first, second, ratio } = in_turns(options, [&plain, &indexed], rate)?;
        writeln!(table, "| {pipeline} | {first:.0}/s | {second:.0}/s | {ratio:.2} |")?;
    }
    Ok(table)
}

/// Runs a load on the leader, and returns its rate. The time includes the wait until all members have indexed the
/// writes.
fn write(cluster: &Cluster, plan: Plan, length: Duration) -> anyhow::Result<f64> {
    let mut outcome = load::run(cluster.members[cluster.leader()].client, plan, WARM, length)?.checked()?;

    let ended = Instant::now();
    catch_up(cluster)?;
    outcome.elapsed += ended.elapsed();
    Ok(outcome.per_second())
}

/// Waits until each member has applied all writes, and indexed them if it has the index.
fn catch_up(cluster: &Cluster) -> anyhow::Result<()> {
    for member in &cluster.members {
        let reply = Conn::open(member.client)?.cmd("FT.SEARCH orders * LIMIT 0 0")?;
        ensure!(reply.error().is_none_or(|error| error.ends_with("no such index")), "a query has failed: {reply:?}");
    }
    Ok(())
}
