//! How the time and the extra memory of a backup, a restore and an export grow with the keys of four shards.

use std::fmt::Write;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use quorate_testkit::process::Process;
use quorate_testkit::{Cluster, ClusterOptions};

use crate::load::{self, SET};
use crate::options::Options;

const SAMPLE_EVERY: Duration = Duration::from_millis(20);
/// The time in which idle members return their free memory.
const SETTLE: Duration = Duration::from_secs(5);

/// Seconds, then the extra megabytes of the member with the most, and the megabytes of the command line with its
/// children.
type Figures = [f64; 3];

/// Runs the command line. A member's extra memory is its resident peak above the higher of its values before and after.
fn run(options: &Options, cluster: &mut Cluster, line: &str) -> anyhow::Result<Figures> {
    let line = format!("{line} --admin {}", cluster.members[0].admin_url());
    let output = cluster.root().join("command.log");
    let mut resident =
        || Vec::from_iter(cluster.members.iter_mut().map(|member| member.process().resident_bytes().unwrap_or(0)));
    let (before, began) = (resident(), Instant::now());
    let mut command = Process::spawn(&options.binary, &Vec::from_iter(line.split(' ')), &output)?;
    let (mut peaks, mut own) = (before.clone(), 0);
    while command.ended().is_none() {
        own = own.max(command.memory_with_children().unwrap_or(0));
        peaks.iter_mut().zip(resident()).for_each(|(peak, now)| *peak = now.max(*peak));
        std::thread::sleep(SAMPLE_EVERY);
    }
    let took = began.elapsed();
    ensure!(command.ended().is_some_and(|status| status.success()), "{line}: {}", command.output());
    std::thread::sleep(SETTLE);
    let after = resident();
    let extra = (0..peaks.len()).map(|at| peaks[at].saturating_sub(before[at].max(after[at]))).max().unwrap_or(0);
    Ok([took.as_secs_f64(), extra as f64 / 1e6, own as f64 / 1e6])
}

fn measure_size(options: &Options, keys: u64) -> anyhow::Result<[Figures; 3]> {
    let start = || {
        let mut cluster = Cluster::prepare(ClusterOptions::new(&options.binary).full_size());
        let ports = Vec::from_iter((0..options.backup_members).map(|_| cluster.ports.next_port()));
        ports.iter().for_each(|port| _ = cluster.grow(&format!("--tenant-port-offset {}", port - ports[0])));
        cluster.create_open_tenant("shop", ports[0]);
        (cluster, SocketAddr::from(([127, 0, 0, 1], ports[0])))
    };
    let ((mut cluster, addr), files) = (start(), tempfile::tempdir()?);
    let dir = files.path().display();
    run(options, &mut cluster, &format!("tenant set shop --ram {}", options.backup_ram))?;
    load::fill(addr, SET.first, keys)?.checked()?;
    // The split ends with checkpoints, so none runs during the measurements.
    run(options, &mut cluster, "tenant set shop --shards 4")?;
    let backup = run(options, &mut cluster, &format!("backup {dir}/backup --tenant shop"))?;
    let export = run(options, &mut cluster, &format!("export {dir}/rdb --tenant shop"))?;
    drop(cluster);

    let (mut cluster, _) = start();
    let restore = run(options, &mut cluster, &format!("tenant restore copy {dir}/backup --shards 4"))?;
    let restored = cluster.members[0].ask("/v1/tenants/copy/status")?.json()["keys"].as_u64();
    ensure!(restored == Some(keys), "the restored tenant has {restored:?} of {keys} keys");
    Ok([backup, restore, export])
}

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let (few, many) = (options.backup_keys, 10 * options.backup_keys);
    let (small, large) = (measure_size(options, few)?, measure_size(options, many)?);
    let mut out = format!("\n| four shards | {few} keys | {many} keys | ratio |\n|---|---:|---:|---:|\n");
    let rows = [("time", "s"), ("extra memory of a member", "MB"), ("memory of the command", "MB"), ("both", "MB")];
    for (at, operation) in ["backup", "restore", "export"].into_iter().enumerate() {
        let [small, large] = [small[at], large[at]].map(|[time, member, own]| [time, member, own, member + own]);
        for ((what, unit), (small, large)) in rows.into_iter().zip(small.into_iter().zip(large)) {
            let ratio = if small > 0.0 { format!("{:.1}", large / small) } else { "-".to_owned() };
            writeln!(out, "| {operation}: {what} | {small:.1} {unit} | {large:.1} {unit} | {ratio} |")?;
        }
    }
    Ok(out)
}
