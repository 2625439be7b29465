//! The memory of a witness beside two copies of much data.

use quorate_testkit::figures::peak;
use quorate_testkit::{Cluster, ClusterOptions};

use crate::load;
use crate::options::Options;

/// Together they have 2 GB.
const KEYS: u64 = 2_000_000;
const SET: &str = "SET key:# @1024";

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut cluster = Cluster::start(ClusterOptions::new(&options.binary).full_size().members(2));
    let witness = cluster.grow("--witness");
    let leader = cluster.leader();

    load::fill(cluster.members[leader].client, SET, KEYS)?.checked()?;
    cluster.wait_caught_up();

    let [leader_mb, witness_mb] = [leader, witness].map(|at| peak(cluster.members[at].process().pid()) >> 20);
    Ok(format!(
        "\n| keys of 1 KB | peak of the leader | of the witness |\n|---:|---:|---:|\n| {KEYS} | {leader_mb} MB | {witness_mb} MB |\n"
    ))
}
