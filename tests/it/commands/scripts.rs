//! Scripts and functions of a group of processes.

use std::path::Path;

use crate::BINARY;
use crate::common::three_members;
use quorate_testkit::{Cluster, ClusterOptions, Value, wait_until};

#[test]
fn loaded_scripts_and_functions_run_on_every_member_and_survive_a_failover() {
    let mut cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    let sha1 = conn.cmd("SCRIPT LOAD \"return redis.call('incr', KEYS[1])\"").unwrap().as_text().unwrap();
    let library =
        "#!lua name=l\\nredis.register_function('add', function(keys) return redis.call('incr', keys[1]) end)";
    assert_eq!(conn.cmd(&format!("FUNCTION LOAD \"{library}\"")).unwrap(), Value::bulk("l"));
    let mut count = 0;
    for _ in 0..2 {
        for at in cluster.running() {
            for line in [format!("EVALSHA {sha1} 1 k"), "FCALL add 1 k".to_owned()] {
                count += 1;
                assert_eq!(cluster.members[at].conn().cmd(&line).unwrap(), Value::Int(count), "{line}");
            }
        }
        if cluster.running().len() == 3 {
            let leader = cluster.leader();
            cluster.members[leader].kill();
            wait_until("another leader", || cluster.find_leader());
        }
    }
}

#[test]
fn a_script_that_only_reads_can_be_stopped() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let (mut conn, mut other) = (cluster.members[0].conn(), cluster.members[0].conn());
    // EVAL comes first, while the script is not cached.
    for command in ["EVAL", "EVAL_RO"] {
        conn.send(&[command, "while true do end", "0"]).unwrap();
        wait_until("it is stopped", || (other.cmd("SCRIPT KILL").unwrap() == Value::ok()).then_some(()));
        let reply = conn.read().unwrap();
        assert!(reply.error().is_some_and(|error| error.contains("killed by user")), "{command}: {reply:?}");
    }
    let reply = other.cmd("SCRIPT KILL").unwrap();
    assert!(reply.error().is_some_and(|error| error.starts_with("NOTBUSY")), "{reply:?}");
}

/// `maxmemory` belongs to the client's member, but the leader runs the script.
#[test]
fn scripts_obey_the_memory_limit_of_the_client_s_member() {
    let cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    let write = "EVAL \"return redis.call('set', 'k', 1)\" 0";
    assert_eq!(conn.cmd(write).unwrap(), Value::ok());
    conn.cmd("CONFIG SET maxmemory 1").unwrap();
    let refused = conn.cmd(write).unwrap();
    assert!(refused.error().is_some_and(|error| error.starts_with("OOM ")), "{refused:?}");
    assert_eq!(cluster.members[cluster.leader()].conn().cmd("INCR k").unwrap(), Value::Int(2));
}

#[test]
fn a_script_that_only_reads_can_be_called_by_its_digest() {
    let cluster = three_members();
    let (mut conn, mut leader) = (cluster.members[cluster.follower()].conn(), cluster.members[cluster.leader()].conn());
    for (conn, source, sha1) in [
        (&mut conn, "return 1", "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"),
        (&mut leader, "return 2", "7f923f79fe76194c868d7e1d0820de36700eb649"),
    ] {
        assert_eq!(conn.call(&["EVAL_RO", source, "0"]).unwrap(), conn.call(&["EVALSHA", sha1, "0"]).unwrap());
    }
}

#[test]
fn a_follower_knows_the_scripts_that_its_client_has_just_changed() {
    let cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    let source = "#!lua flags=no-writes\nreturn 1";
    let sha1 = conn.call(&["SCRIPT", "LOAD", source]).unwrap().as_text().unwrap();
    // During a pause, EVALSHA runs only if the follower finds the script's flags.
    for pauses in [false, true].repeat(5) {
        conn.cmd("SCRIPT FLUSH").unwrap();
        if pauses {
            conn.cmd("CLIENT PAUSE 600000 WRITE").unwrap();
        }
        assert_eq!(conn.call(&["EVAL", source, "0"]).unwrap(), Value::Int(1));
        assert_eq!(conn.call(&["EVALSHA", &sha1, "0"]).unwrap(), Value::Int(1));
        conn.cmd("CLIENT UNPAUSE").unwrap();
    }
}

#[test]
fn a_follower_counts_the_calls_of_its_clients_writing_scripts() {
    let cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    // The log names the member of a write only after that member has applied its first epoch.
    conn.cmd("BLPOP nothing 0.01").unwrap();
    for _ in 0..20 {
        conn.cmd("EVAL \"redis.call('incr', 'k')\" 0").unwrap();
    }
    wait_until("all calls are counted", || {
        conn.cmd("INFO commandstats").unwrap().as_text()?.contains("cmdstat_incr:calls=20,").then_some(())
    });
}

#[test]
fn the_group_survives_hostile_scripts_and_their_replay() {
    let mut cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    assert_eq!(conn.cmd("CONFIG SET script-work-limit 100").unwrap(), Value::ok());
    for (source, error) in [
        ("return unpack({1,2,3}, 0, 2147483647)", "too many results to unpack"),
        ("for m in string.gfind(string.rep('a',60), string.rep('a*',20)..'b') do end", "exceeds the work limit"),
        ("for m in string.gfind(string.rep('a',2e5), string.rep('a?',2e5)) do end", "pattern too complex"),
        (
            "local n = 0 load(function() n = n + 1 collectgarbage() return n == 2 and 'error(\"x\")' or nil end)()",
            "(load):1: x",
        ),
    ] {
        let reply = conn.call(&["EVAL", &format!("redis.call('incr', 'k') {source}"), "0"]).unwrap();
        assert!(reply.error().is_some_and(|text| text.contains(error)), "{source}: {reply:?}");
    }
    cluster.wait_caught_up();
    cluster.members.iter_mut().for_each(|member| member.kill());
    cluster.members.iter_mut().for_each(|member| member.start());
    cluster.wait_healthy();
    // A script that raises an error keeps its writes, and one that exceeds a limit does not.
    for (member, count) in cluster.members.iter().zip(4..) {
        assert_eq!(member.conn().cmd("EVAL \"return redis.call('incr', 'k')\" 0").unwrap(), Value::Int(count));
    }
}

#[test]
fn a_script_can_split_a_long_text() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let source = "local s, p, n = ARGV[1], 1, 0
                  while true do
                      local q = string.find(s, ',', p, true) if not q then return redis.call('incrby', 'k', n) end
                      p, n = q + 1, n + 1
                  end";
    let reply = cluster.members[0].conn().call(&["EVAL", source, "0", &"abc,".repeat(160_000)]).unwrap();
    assert_eq!(reply, Value::Int(160_000));
}

#[test]
fn scripts_run_under_limits_of_address_space_and_data() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args("--io-threads 4"));
    let (space, data) = ("--as=4294967296", "--data=2147483648");
    for (at, limits) in [&[space][..], &[data], &[space, data]].into_iter().enumerate() {
        if at > 0 {
            cluster.add_member();
        }
        cluster.members[at].start_through(Path::new("prlimit"), limits);
        cluster.members[at].start();
        cluster.members[at].wait_ready();
    }
    cluster.wait_healthy();
    for (at, count) in cluster.running().repeat(4).into_iter().zip(1..) {
        let mut conn = cluster.members[at].conn();
        conn.cmd("READONLY").unwrap();
        assert_eq!(conn.cmd("EVAL \"return 1\" 0").unwrap(), Value::Int(1));
        let large = "local s = string.rep('x', 1e7) return redis.call('incr', 'k')";
        assert_eq!(cluster.members[at].conn().call(&["EVAL", large, "0"]).unwrap(), Value::Int(count));
    }
    cluster.wait_caught_up();
    assert_eq!(cluster.running().len(), 3);
}

#[test]
fn a_member_without_memory_for_scripts_does_not_start() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let member = &mut cluster.members[0];
    member.start_through(Path::new("prlimit"), &["--data=250000000"]);
    member.start();
    assert!(!member.wait_end().success());
    let output = member.output();
    assert!(output.contains("cannot run scripts: cannot map 256 MB") && output.contains("ulimit -d"), "{output}");
}

#[test]
fn followers_without_memory_for_a_script_stop_instead_of_skipping_it() {
    let mut cluster = three_members();
    let leader = cluster.leader();
    let followers: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    let mut conn = cluster.members[leader].conn();
    assert_eq!(conn.cmd("SET k old").unwrap(), Value::ok());
    for at in &followers {
        let pid = cluster.members[*at].process().pid().to_string();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let kilobytes = status.split_whitespace().skip_while(|word| *word != "VmSize:").nth(1).unwrap();
        let limit = format!("--as={}", (kilobytes.parse::<u64>().unwrap() << 10) + (32 << 20));
        assert!(std::process::Command::new("prlimit").args(["--pid", &pid, &limit]).status().unwrap().success());
    }
    // In one piece. Many small ones would leave no memory, and any other thread could fail first.
    let large = "string.rep('x', 8e7) return redis.call('set', 'k', 'new')";
    assert_eq!(conn.call(&["EVAL", large, "0"]).unwrap(), Value::ok());
    for at in followers {
        let member = &mut cluster.members[at];
        assert!(!member.wait_end().success());
        assert!(member.output().contains("stopped itself: cannot map"), "{}", member.output());
        assert!(!member.dir.join("group-1.stuck").exists() && !member.dir.join("group-1.panicked").exists());
        member.start();
    }
    cluster.wait_healthy();
    for member in &cluster.members {
        assert_eq!(member.conn().cmd("GET k").unwrap(), Value::bulk("new"));
    }
}
