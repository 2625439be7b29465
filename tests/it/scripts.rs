//! Scripts and functions of a group of processes.

use crate::{BINARY, three_members};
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
