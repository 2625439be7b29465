//! The jobs per second of one BullMQ queue on one shard and on four, with its colocation rule.

use std::fmt::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use quorate_testkit::{Cluster, ClusterOptions, wait_for};

use crate::options::Options;
use crate::rounds::quartiles;

const BACKLOGS: [u32; 2] = [0, 100_000];

fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients");
    if !folder.join("node_modules/bullmq").exists() {
        return Ok("\nBullMQ was not measured: run tests/clients/install.sh first.\n".to_owned());
    }
    let cluster = Cluster::start(ClusterOptions::new(&options.binary).full_size());
    let reshard = |shards: &str| {
        let set = ["tenant", "set", "default", "--colocate", "bull:*:", "--shards", shards, "--admin"];
        output_of(Command::new(&options.binary).args(set).arg(cluster.members[0].admin_url()))
    };
    // The feature level rises shortly after the start.
    wait_for(Duration::from_secs(60), || reshard("1").ok()).context("the tenant gets no rules")?;
    // The mean over all members, because the leader's own clients are faster and any member may lead the queue.
    let rate = |backlog: u32| -> anyhow::Result<f64> {
        let mut sum = 0.0;
        for addr in cluster.addrs() {
            let args =
                [addr.ip().to_string(), addr.port().to_string(), backlog.to_string(), options.seconds.to_string()];
            let printed = output_of(Command::new("node").arg(folder.join("bullmq_rate.js")).args(args))?;
            sum += printed.trim().parse::<f64>()?;
        }
        Ok(sum / cluster.members.len() as f64)
    };
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        let rates = |shards| reshard(shards).and_then(|_| Ok([rate(BACKLOGS[0])?, rate(BACKLOGS[1])?]));
        rounds.push([rates("1")?, rates("4")?]);
    }
    let mut out = "\n| BullMQ, one queue | one shard | four shards | ratio |\n|---|---:|---:|---:|\n".to_owned();
    for (at, backlog) in BACKLOGS.into_iter().enumerate() {
        let [one, four] = [0, 1].map(|side| quartiles(rounds.iter().map(|round| round[side][at]))[1]);
        println!("  BullMQ with a backlog of {backlog}: {one:.0}/s and {four:.0}/s");
        writeln!(out, "| jobs with a backlog of {backlog} | {one:.0}/s | {four:.0}/s | {:.2} |", four / one)?;
    }
    Ok(out)
}
