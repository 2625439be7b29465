//! Colocation rules: the command line, the check before a split, Cluster clients, and files.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use quorate_testkit::cli::{run, said, try_run};
use quorate_testkit::cluster::index_of;
use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::{fails, has, ok, shown};
use quorate_testkit::tenants::{create, log_in, log_in_with, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};
use serde_json::{Value as Json, json};

use crate::BINARY;
use crate::common::quorate;

const QUEUES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// Adds a job like BullMQ: the script builds the name of its key. Returns the reply.
fn add_job(conn: &mut Conn, queue: &str) -> Value {
    let script = "local id = redis.call('incr', KEYS[1]) redis.call('set', ARGV[1] .. id, 'job') return id";
    conn.call(&["EVAL", script, "1", &format!("bull:{queue}:id"), &format!("bull:{queue}:")]).unwrap()
}

#[track_caller]
fn add_jobs(conn: &mut Conn, id: i64) {
    for queue in QUEUES {
        assert_eq!(add_job(conn, queue).as_int(), Some(id), "{queue}");
        has(conn, &format!("bull:{queue}:1"), "job");
    }
}

fn rules_of(member: &Member, name: &str) -> Json {
    let all = member.ask("/v1/tenants").unwrap().json();
    all["tenants"].as_array().unwrap().iter().find(|tenant| tenant["name"] == name).unwrap()["colocate"].clone()
}

fn scan(conn: &mut Conn) -> BTreeSet<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), BTreeSet::new());
    loop {
        let reply = conn.cmd(&format!("SCAN {cursor} COUNT 2")).unwrap().items();
        keys.extend(reply[1].items().iter().map(|key| key.as_text().unwrap()));
        cursor = reply[0].as_text().unwrap();
        if cursor == "0" {
            return keys;
        }
    }
}

#[test]
fn the_check_before_a_split_prints_the_command_that_scripts_need() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    wait_for_level(member);
    add_jobs(&mut conn, 1);
    let without_keys = "EVAL \"return redis.call('incr', ARGV[1] .. '$inflight')\" 0 asgispecific.7!";
    assert_eq!(conn.cmd(without_keys).unwrap().as_int(), Some(1));

    let refusal = try_run(member, "tenant set default --colocate other --shards 4").unwrap_err();
    assert_eq!(rules_of(member, "default"), json!([]), "{refusal}");
    let too_many = try_run(member, "tenant set default --colocate other --replicas 3").unwrap_err();
    assert!(too_many.contains("nothing was changed"), "{too_many}");
    assert_eq!(rules_of(member, "default"), json!([]));
    let command = refusal.split("run: quorate ").nth(1).unwrap().lines().next().unwrap();
    assert_eq!(
        command,
        "tenant set default --colocate 'asgispecific' --colocate 'bull:*:' --colocate 'other' --shards 4"
    );
    assert!(run(member, &command.replace('\'', "")).contains("rules of default: 'asgispecific' 'bull:*:' 'other'"));
    add_jobs(&mut conn, 2);
    assert_eq!(conn.cmd(without_keys).unwrap().as_int(), Some(2));
    assert_eq!(scan(&mut conn).len(), 3 * QUEUES.len() + 1);
    ok(&mut conn, "MULTI");
    for line in ["RENAME bull:a:2 bull:b:moved", "RENAME bull:c:2 bull:d:moved", "RENAME bull:e:2 bull:f:moved"] {
        conn.cmd(line).unwrap();
    }
    assert_eq!(shown(&mut conn, "EXEC"), "*3\r\n+OK\r\n+OK\r\n+OK\r\n");
    has(&mut conn, "bull:f:moved", "job");

    assert!(try_run(member, "tenant set default --colocate bull*").unwrap_err().contains("needs no * at its end"));
    ok(&mut conn, "SAVE");
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    wait_until("the shards are loaded", || conn.cmd("DBSIZE").unwrap().as_int());
    add_jobs(&mut conn, 3);

    reshard(member, "default 1");
    run(member, "tenant set default --no-colocate --shards 2 --force");
    has(&mut conn, "bull:a:3", "job");
    let error = add_job(&mut conn, "a");
    assert!(error.error().unwrap().contains("or run: quorate tenant set TENANT --colocate 'bull:*:'"), "{error:?}");
    run(member, "tenant set default --colocate bull:*:");
    assert!(add_job(&mut conn, "a").as_int().is_some());
}

#[test]
fn backups_keep_the_rules_and_imports_follow_them() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let (member, root) = (&cluster.members[0], cluster.root().display().to_string());
    wait_for_level(member);
    add_jobs(&mut member.conn(), 1);
    run(member, &format!("export {root}/plain.rdb"));
    create(member, "shop --colocate bull:*: --shards 3");
    run(member, &format!("import {root}/plain.rdb --tenant shop"));
    add_jobs(&mut log_in(member, "shop"), 2);
    run(member, &format!("backup {root}/shop.backup --tenant shop"));
    run(member, &format!("tenant restore copy {root}/shop.backup --shards 2"));
    assert_eq!(rules_of(member, "copy"), json!(["bull:*:"]));
    add_jobs(&mut log_in_with(member, "copy", "shop"), 3);
}

/// One of the four members has no replica of the tenant's primary shard.
#[test]
fn every_member_forwards_the_keys_under_a_rule_for_cluster_clients() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4).args("--follower-mode redirect"));
    wait_for_level(&cluster.members[0]);
    create(&cluster.members[0], "shop --colocate bull:*: --shards 2");
    let mut conns: Vec<Conn> = cluster.members.iter().map(|member| log_in(member, "shop")).collect();
    for (id, conn) in (1..).zip(&mut conns) {
        add_jobs(conn, id);
        assert_eq!(shown(conn, "CLUSTER KEYSLOT bull:a:7"), shown(conn, "CLUSTER KEYSLOT bull:a:"));
        fails(conn, "SORT bull:a:ids BY bull:*", "CROSSSLOT");
        assert_eq!(shown(conn, "SORT bull:a:ids BY bull:a:*"), "*0\r\n");
    }
    assert!(conns.iter_mut().any(|conn| shown(conn, "GET other").starts_with("-MOVED")));
}

#[test]
fn rules_change_while_a_tenant_has_shards() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(4));
    wait_for_level(&cluster.members[0]);
    create(&cluster.members[0], "shop --shards 3 --ram 48mb");
    let [mut conn, mut watching, mut waiting] = [1, 2, 3].map(|nth| log_in(&cluster.members[nth], "shop"));
    let element = "e".repeat(50_000);
    for queue in QUEUES {
        ok(&mut conn, &format!("SET bull:{queue}:lock held EX 1000"));
        (0..60).for_each(|_| _ = conn.call(&["RPUSH", &format!("bull:{queue}:wait"), &element]).unwrap());
        ok(&mut watching, &format!("WATCH bull:{queue}:lock"));
    }
    let keys = scan(&mut conn);
    let popped = thread::spawn(move || shown(&mut waiting, "BLPOP bull:a:marker bull:b:marker 0"));

    for rules in ["--colocate bull:*:", "--no-colocate", "--colocate bull:"] {
        run(&cluster.members[0], &format!("tenant set shop {rules}"));
        assert_eq!(scan(&mut conn), keys, "{rules}");
    }
    assert_eq!(shown(&mut conn, "RPUSH bull:b:marker m"), ":1\r\n");
    assert!(popped.join().unwrap().contains("bull:b:marker"));
    ok(&mut watching, "MULTI");
    assert_eq!(shown(&mut watching, "EXEC"), "*0\r\n");
    add_jobs(&mut conn, 1);

    ok(&mut conn, "SAVE");
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.members.iter_mut().for_each(Member::start);
    cluster.members.iter_mut().for_each(|member| member.wait_ready());
    let mut conn = log_in(&cluster.members[0], "shop");
    assert_eq!(wait_until("the shards are loaded", || conn.cmd("DBSIZE").unwrap().as_int()), 4 * QUEUES.len() as i64);
    for queue in QUEUES {
        assert!(conn.cmd(&format!("TTL bull:{queue}:lock")).unwrap().as_int() > Some(0));
        let list = conn.cmd(&format!("LRANGE bull:{queue}:wait 0 -1")).unwrap().items();
        assert!(list.len() == 60 && list.iter().all(|one| one.as_text().unwrap() == element));
    }
}

/// Changes the rules of `default`, and calls `disturb` with the attempt's timeout once the shards are locked. Each
/// change must succeed. The keys may have moved before the disturbance, so this repeats until the leader has logged a
/// retry.
fn disturb_changes(cluster: &mut Cluster, disturb: impl Fn(&mut Cluster, Duration)) {
    const KEYS: i64 = 3000;
    wait_for_level(&cluster.members[0]);
    let fill = "for number = 0, ARGV[1] - 1 do redis.call('set', 'job:' .. number, string.rep('v', 2000)) end";
    assert_eq!(cluster.members[0].conn().call(&["EVAL", fill, "0", &KEYS.to_string()]).unwrap().error(), None);
    run(&cluster.members[0], "tenant set default --shards 3 --force");

    for rule in ["job:", "other:"].repeat(10) {
        cluster.wait_healthy();
        let leader = cluster.leader();
        let url = cluster.members[leader].admin_url();
        let log_start = cluster.members[leader].output().len();
        let change = thread::spawn(move || quorate(&["tenant", "set", "default", "--colocate", rule, "--admin", &url]));

        let timeout_s = wait_until("the shards are locked", || {
            let log = cluster.members[leader].output();
            log[log_start..].split_once("timeout_s=")?.1.split_whitespace().next()?.parse().ok()
        });
        disturb(cluster, Duration::from_secs(timeout_s));

        let output = change.join().unwrap();
        let has_hit_commit = said(&output).contains("may or may not have changed");
        assert!(output.status.success() || has_hit_commit, "{}", said(&output));

        let member = &cluster.members[leader];
        if output.status.success() && member.output()[log_start..].contains("retrying with more time") {
            assert_eq!(rules_of(member, "default"), json!([rule]));
            let keys = String::from_iter((0..KEYS).map(|number| format!(" job:{number}")));
            assert_eq!(member.conn().cmd(&format!("EXISTS{keys}")).unwrap().as_int(), Some(KEYS));
            assert_eq!(member.conn().cmd("DBSIZE").unwrap().as_int(), Some(KEYS));
            return;
        }
        wait_until("the rule is set", || try_run(member, &format!("tenant set default --colocate {rule}")).ok());
    }
    panic!("no change was disturbed");
}

#[test]
fn a_change_of_rules_that_times_out_is_retried() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    disturb_changes(&mut cluster, |cluster, timeout| {
        cluster.members[0].pause();
        thread::sleep(timeout + Duration::from_secs(1));
        cluster.members[0].resume();
    });
}

#[test]
fn a_change_of_rules_is_retried_after_the_death_of_a_source() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY));
    disturb_changes(&mut cluster, |cluster, _| {
        let leader = cluster.leader();
        let other_leader = |shards: &[Json]| {
            shards.iter().map(|shard| &shard["leader"]).filter(|id| id.is_u64()).map(index_of).find(|at| *at != leader)
        };
        let shards = cluster.members[leader].wait_shards(|_, shards| other_leader(shards).is_some());

        let source = &mut cluster.members[other_leader(&shards).unwrap()];
        source.kill();
        source.start();
    });
}
