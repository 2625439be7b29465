//! Libraries whose workers block on two queues, on several shards and without any setting.

use std::path::Path;
use std::process::Command;

use quorate_testkit::cluster::index_of;
use quorate_testkit::{Cluster, ClusterOptions, Conn, wait_until};

use crate::{BINARY, Program, python};

/// Repeats a command of the command line until it succeeds.
fn insist(cluster: &Cluster, line: &str) {
    let mut command = Command::new(BINARY);
    command.args(line.split(' ')).args(["--admin", &cluster.members[0].admin_url()]);
    wait_until(line, || command.output().unwrap().status.success().then_some(()));
}

/// The program is connected to a member that stays. With `--strict`, any error or lost job ends it.
fn notices_no_shards(interpreter: &Path, file: &str) {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--checkpoint-interval 2s --write-timeout 60s"));
    let client = cluster.members[0].client;
    let args = [file, "127.0.0.1", &client.port().to_string(), "--strict", "--two-queues"].map(str::to_owned);
    let mut program = Program::spawn(interpreter, args, &[], cluster.root().join("errors"));
    program.progress();
    for (shards, victim) in [(4, 1), (3, 2)] {
        insist(&cluster, &format!("tenant set default --shards {shards}"));
        program.progress();
        let placed = cluster.wait_placed(0, |_, _| true);
        for shard in placed.iter().filter(|shard| index_of(&shard["leader"]) != victim) {
            insist(&cluster, &format!("leader transfer {} --tenant {}", victim + 1, shard["tenant"].as_str().unwrap()));
        }
        cluster.members[victim].kill();
        program.progress();
        cluster.members[victim].start();
        cluster.wait_healthy();
    }
    program.finish();
    // A library could hide these.
    let errors = Conn::open(client).unwrap().cmd("INFO errorstats").unwrap().as_text().unwrap();
    assert!(!["CROSSSLOT", "CLUSTERDOWN", "UNKNOWN", "TRYAGAIN"].iter().any(|word| errors.contains(word)), "{errors}");
}

#[test]
fn celery_notices_no_shards() {
    notices_no_shards(&python(), "celery_jobs.py");
}

#[test]
fn rq_notices_no_shards() {
    notices_no_shards(&python(), "rq_jobs.py");
}

#[test]
fn sidekiq_notices_no_shards() {
    notices_no_shards(Path::new("ruby"), "sidekiq_jobs.rb");
}
