//! Libraries whose scripts build key names, on four shards.

use std::process::Command;

use quorate_testkit::cluster::index_of;
use quorate_testkit::{Cluster, ClusterOptions, Conn, wait_until};

use crate::{BINARY, Program, node, python};

/// Runs a command line that starts with `quorate` in a shell. `Err` has its messages if it fails.
fn run(cluster: &Cluster, line: &str) -> Result<(), String> {
    let line = format!("\"$0\" {} --admin {}", line.strip_prefix("quorate ").unwrap(), cluster.members[0].admin_url());
    let output = Command::new("sh").args(["-c", &line, BINARY]).output().unwrap();
    output.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// The programs are connected to a member that stays. With `--strict`, any error or lost job ends them.
#[test]
fn bullmq_dramatiq_and_channels_need_only_the_command_that_the_check_prints() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--checkpoint-interval 2s --write-timeout 60s"));
    wait_until("the cluster supports rules", || run(&cluster, "quorate tenant set default --no-colocate").ok());
    let client = cluster.members[0].client;
    let libraries = [(node(), "bullmq.js"), (python(), "dramatiq_jobs.py"), (python(), "channels_jobs.py")];
    let mut programs = libraries.map(|(interpreter, file)| {
        let args = [file, "127.0.0.1", &client.port().to_string(), "--strict"].map(str::to_owned);
        Program::spawn(&interpreter, args, &[], cluster.root().join(file))
    });
    Program::all_progress(&mut programs);

    let refusal = run(&cluster, "quorate tenant set default --shards 4").unwrap_err();
    let command = refusal.split("run: ").nth(1).and_then(|rest| rest.lines().next()).expect(&refusal);
    assert!(command.contains("'bull:*:'"), "each queue can have its own slot: {command}");
    run(&cluster, command).unwrap();
    Program::all_progress(&mut programs);

    for (victim, shards) in [(1, 3), (2, 4)] {
        let leaders = cluster.wait_placed(0, |_, _| true);
        for shard in leaders.iter().filter(|shard| shard["buckets"] != 0 && index_of(&shard["leader"]) != victim) {
            let transfer = format!("quorate leader transfer {} --tenant {}", victim + 1, shard["tenant"]);
            wait_until("the victim leads the shard", || run(&cluster, &transfer).ok());
        }
        cluster.members[victim].kill();
        Program::all_progress(&mut programs);
        cluster.members[victim].start();
        cluster.wait_healthy();
        run(&cluster, &format!("quorate tenant set default --shards {shards}")).unwrap();
        Program::all_progress(&mut programs);
    }
    programs.into_iter().for_each(Program::finish);
    // A library could hide these.
    let errors = Conn::open(client).unwrap().cmd("INFO errorstats").unwrap().as_text().unwrap();
    assert!(!["CROSSSLOT", "CLUSTERDOWN", "UNKNOWN"].iter().any(|word| errors.contains(word)), "{errors}");
}
