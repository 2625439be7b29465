//! Tenants with several shards: commands across them, and moves of buckets while clients work.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::thread;

use quorate_testkit::cli::{run, said, try_run};
use quorate_testkit::cluster::{hosts_of, index_of};
use quorate_testkit::figures::metric;
use quorate_testkit::process::Process;
use quorate_testkit::replies::{fails, has, ok, shown};
use quorate_testkit::tenants::{create, log_in, log_in_with, reshard, try_reshard};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, TIMEOUT, Value, http, wait_until};
use serde_json::json;

use super::helpers::{ACCOUNTS, audit, fill, texts, transfer};
use crate::BINARY;
use crate::common::{one_member, quorate, three_members};

/// Changes the number of shards of `default`, and returns when its first move has begun.
fn begin_move(member: &Member, shards: usize) {
    let moves = || member.ask("/v1/shards").ok().map(|answer| answer.json()["resharding"].clone());
    let body = json!({ "shards": shards });
    let set = || http::request(member.admin, "PATCH", "/v1/tenants/default", Some(&body), &[], TIMEOUT).ok();
    wait_until("the group takes the number", || set().filter(http::Answer::is_ok));
    wait_until("a move begins", || {
        let state = moves()?[0]["state"].as_str().map(str::to_owned);
        state.is_none_or(|state| state.contains("buckets") || state.contains("checkpoint")).then_some(())
    });
}

fn int(conn: &mut Conn, line: &str) -> i64 {
    let reply = conn.cmd(line).unwrap();
    reply.as_int().unwrap_or_else(|| panic!("{line}: {reply:?}"))
}

/// Sets its flag even if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
fn a_bank_keeps_its_total_through_splits_merges_kills_and_backups() {
    let mut cluster = three_members();
    ok(&mut cluster.members[0].conn(), &format!("MSET transfers 0 {} 0", ACCOUNTS.join(" 0 ")));
    let (is_over, [sent, acknowledged]) = (AtomicBool::new(false), [(); 2].map(|()| AtomicI64::new(0)));
    let work = |addr: SocketAddr| {
        let mut conn = None;
        for turn in (0..).take_while(|_| !is_over.load(Relaxed)) {
            let Some(open) = conn.as_mut() else {
                thread::sleep(std::time::Duration::from_millis(50));
                conn = Conn::open(addr).ok();
                continue;
            };
            let least = acknowledged.load(Relaxed);
            if let Some((sum, transfers)) = audit(open) {
                assert_eq!(sum, 0);
                assert!((least..=sent.load(Relaxed)).contains(&transfers), "{transfers} after {least}");
            }
            sent.fetch_add(1, Relaxed);
            if transfer(open, turn) { _ = acknowledged.fetch_add(1, Relaxed) } else { conn = None }
        }
    };
    let (file, mut backups) = (cluster.root().join("bank.backup").display().to_string(), Vec::new());
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        for addr in cluster.members.iter().map(|member| member.client) {
            scope.spawn(move || work(addr));
        }
        let go_on = || {
            let before = acknowledged.load(Relaxed);
            wait_until("transfers go on", || (acknowledged.load(Relaxed) > before + 20).then_some(()));
        };
        let mut back_up = |member: &Member| {
            let file = format!("{file}.{}", backups.len());
            wait_until("a backup succeeds", || try_run(member, &format!("backup {file}")).ok());
            backups.push(file);
        };
        go_on();
        for (victim, shards) in [4, 3, 1].into_iter().enumerate() {
            let (survivor, cut_off) = ((victim + 1) % 3, (victim + 2) % 3);
            begin_move(&cluster.members[survivor], shards);
            cluster.members[victim].kill();
            go_on();
            back_up(&cluster.members[survivor]);
            cluster.members[victim].start();
            cluster.members[victim].wait_ready();
            cluster.members[cut_off].pause();
            go_on();
            cluster.members[cut_off].resume();
            reshard(&cluster.members[survivor], &format!("default {shards}"));
        }
    });
    let (sum, transfers) = wait_until("the bank replies", || audit(&mut cluster.members[0].conn()));
    assert_eq!(sum, 0);
    assert!((acknowledged.load(Relaxed)..=sent.load(Relaxed)).contains(&transfers));

    for file in backups {
        let mut restored = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
        let member = &mut restored.members[0];
        let output = quorate(&["restore", &file, "--dir", member.dir.to_str().unwrap()]);
        assert!(output.status.success(), "{}", said(&output));
        member.start();
        member.wait_ready();
        let (sum, transfers) = audit(&mut member.conn()).unwrap();
        assert!(sum == 0 && transfers > 0, "{sum} after {transfers}");
    }
}

#[test]
fn clients_keep_their_state_while_their_keys_move() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    let [mut conn, mut calm, mut changed, mut blocked] = [(); 4].map(|()| member.conn());
    fill(&mut conn, 300);
    ["SET a 1 EX 1000", "ACL SETUSER reader on >pw +@read ~*"].iter().for_each(|line| ok(&mut conn, line));
    conn.cmd("FUNCTION LOAD \"#!lua name=l\\nredis.register_function('f', function(k) return k[1] end)\"").unwrap();
    let count_once = |conn: &mut Conn| {
        ok(conn, "CLIENT IDEMPOTENCY-KEY first");
        assert_eq!(int(conn, "INCR k0"), 1);
    };
    count_once(&mut conn);
    ok(&mut calm, "WATCH a k1 k2 k3");
    ok(&mut changed, "WATCH a k9");
    blocked.send(&["BLPOP", "queue", "0"]).unwrap();
    wait_until("it is blocked", || (conn.info("clients", "blocked_clients") == "1").then_some(()));
    let (mut cursor, mut scanned) = ("0".to_owned(), BTreeSet::new());
    let mut scan = |conn: &mut Conn| {
        let reply = conn.cmd(&format!("SCAN {cursor} MATCH k* COUNT 50")).unwrap();
        let [next, keys] = &reply.items()[..] else { panic!("{reply:?}") };
        scanned.extend(texts(keys));
        cursor = next.as_text().unwrap();
        cursor != "0"
    };
    assert!(scan(&mut conn));
    reshard(member, "default 3");
    wait_until("it waits in its shard", || (conn.info("clients", "total_blocking_keys") == "1").then_some(()));
    ok(&mut conn, "SAVE");
    ok(&mut conn, "SET k9 9");
    assert_ne!(conn.info("persistence", "rdb_changes_since_last_save"), "0");
    count_once(&mut conn);
    assert!(scan(&mut conn));
    reshard(member, "default 2");
    while scan(&mut conn) {}
    assert_eq!(scanned.len(), 300);

    for (watcher, reply) in [(&mut calm, "*1\r\n+OK\r\n"), (&mut changed, "*-1\r\n")] {
        ok(watcher, "MULTI");
        watcher.cmd("MSET b 1 c 1").unwrap();
        assert_eq!(shown(watcher, "EXEC"), reply);
    }
    assert_eq!(int(&mut conn, "RPUSH queue job"), 1);
    assert_eq!(blocked.read_raw().unwrap(), b"*2\r\n$5\r\nqueue\r\n$3\r\njob\r\n");

    member.kill();
    member.start();
    member.wait_ready();
    let mut conn = member.conn();
    assert_eq!(wait_until("the shards are loaded", || conn.cmd("DBSIZE").unwrap().as_int()), 303);
    assert!((1..=1000).contains(&int(&mut conn, "TTL a")));
    for key in ACCOUNTS {
        assert_eq!(conn.cmd(&format!("FCALL f 1 {key}")).unwrap(), Value::bulk(key));
    }
    reshard(member, "default 1");
    count_once(&mut conn);
    ok(&mut conn, "AUTH reader pw");
    assert_eq!(int(&mut conn, "DBSIZE"), 303);
    fails(&mut conn, "SET a 2", "NOPERM");
}

#[test]
fn files_carry_all_shards_of_a_tenant() {
    let cluster = one_member("");
    let (member, root) = (&cluster.members[0], cluster.root().display().to_string());
    ["from", "to"].iter().for_each(|name| create(member, name));
    ["from 2", "to 3"].iter().for_each(|words| reshard(member, words));
    fill(&mut log_in(member, "from"), 300);
    run(member, &format!("export {root}/from.rdb --tenant from"));
    run(member, &format!("import {root}/from.rdb --tenant to"));
    run(member, &format!("backup {root}/to.backup --tenant to"));
    run(member, &format!("tenant restore copy {root}/to.backup"));
    for mut conn in [log_in(member, "to"), log_in_with(member, "copy", "to")] {
        assert_eq!(int(&mut conn, "DBSIZE"), 300);
        (0..300).for_each(|n| has(&mut conn, &format!("k{n}"), &n.to_string()));
    }
    run(member, "tenant delete to --yes");
    wait_until("its shards are gone", || (!run(member, "shard list --json").contains("to:")).then_some(()));
}

#[test]
fn a_split_says_first_what_it_would_break() {
    let cluster = one_member("");
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    ["BLPOP a b 0.01", "SORT a BY weight_*"].iter().for_each(|line| drop(conn.cmd(line).unwrap()));
    let refusal = try_reshard(member, "default 2").unwrap_err();
    assert!(refusal.contains("SORT with patterns") && !refusal.contains("blocking"), "{refusal}");
    reshard(member, "default 2 --force");
    fails(&mut conn, "SORT a BY weight_*", "CROSSSLOT");
}

#[test]
fn a_command_that_waits_for_shards_fails_if_another_one_overtakes_it() {
    let mut cluster = three_members();
    create(&cluster.members[0], "shop");
    // No move ends without it.
    cluster.members[2].kill();
    let member = &cluster.members[0];
    let waits_for = |shards: usize| {
        let tenant = member.ask("/v1/shards").ok()?.json()["resharding"][0].clone();
        (tenant["shards"] == shards && tenant["state"].as_str()?.contains("member 3 is down")).then_some(())
    };
    for (shards, other, error) in
        [(4, "PATCH", "changed the shards of shop from 4 to 1"), (3, "DELETE", "shop was deleted")]
    {
        let mut command = Command::new(BINARY);
        command.args(["tenant", "set", "shop", "--shards", &shards.to_string(), "--admin", &member.admin_url()]);
        wait_until("the cluster has a leader", || member.ask("/v1/shards").ok().filter(http::Answer::is_ok));
        let mut waiting = Process::spawn_command(command, &cluster.root().join(other)).unwrap();
        wait_until("the command waits", || waits_for(shards).filter(|()| waiting.output().contains("buckets")));
        let (path, body) = match other {
            "PATCH" => ("/v1/tenants/shop", Some(json!({ "shards": 1 }))),
            _ => ("/v1/tenants/shop?confirm=shop", None),
        };
        let send = || http::request(member.admin, other, path, body.as_ref(), &[], TIMEOUT).ok();
        wait_until("the other command succeeds", || send().filter(http::Answer::is_ok));
        let status = waiting.wait_end(TIMEOUT).expect("the command ends");
        assert!(!status.success() && waiting.output().contains(error), "{status}: {}", waiting.output());
    }
}

#[test]
fn a_command_that_waits_for_shards_outlasts_a_restart_of_all_members() {
    let mut cluster = three_members();
    create(&cluster.members[0], "shop");
    // No move ends without it.
    cluster.members[2].kill();
    let mut command = Command::new(BINARY);
    command.args(["tenant", "set", "shop", "--shards", "2", "--admin", &cluster.members[0].admin_url()]);
    let mut waiting = Process::spawn_command(command, &cluster.root().join("waiting")).unwrap();
    wait_until("the command waits", || waiting.output().contains("buckets").then_some(()));

    cluster.members[..2].iter_mut().for_each(Member::kill);
    cluster.members[0].start();
    wait_until("it lacks a majority", || cluster.members[0].ask("/v1/shards").ok().filter(|answer| !answer.is_ok()));
    cluster.members[1..].iter_mut().for_each(Member::start);

    let status = waiting.wait_end(2 * TIMEOUT).expect("the command ends");
    assert!(status.success(), "{}", waiting.output());
}

#[test]
fn keys_that_have_moved_leave_the_checkpoint_of_their_source() {
    let cluster = one_member("");
    let (member, mut conn, value) = (&cluster.members[0], cluster.members[0].conn(), "x".repeat(10_000));
    (0..100).for_each(|n| ok(&mut conn, &format!("SET k{n} {value}")));
    ok(&mut conn, "SAVE");
    member.wait_settled();
    let size = || metric(member, "quorate_checkpoint_bytes");
    assert!(size() > 1e6);
    reshard(member, "default 2");
    wait_until("the checkpoint of the first group shrinks", || (size() < 1e5).then_some(()));
}

#[test]
fn a_script_in_any_shard_can_be_killed_through_any_member() {
    let cluster = three_members();
    reshard(&cluster.members[0], "default 2");
    for (key, at) in [("a", 0), ("b", 1), ("b", 2)] {
        let (mut runner, mut killer) = (cluster.members[0].conn(), cluster.members[at].conn());
        fails(&mut killer, "SCRIPT KILL", "NOTBUSY");
        runner.send(&["EVAL", "while true do end", "1", key]).unwrap();
        wait_until("it is killed", || (killer.cmd("SCRIPT KILL").unwrap() == Value::ok()).then_some(()));
        assert!(String::from_utf8_lossy(&runner.read_raw().unwrap()).contains("killed"));
    }
}

#[test]
fn an_import_replaces_the_same_databases_as_with_one_shard() {
    let cluster = one_member("");
    let (member, file) = (&cluster.members[0], cluster.root().join("file.aof"));
    reshard(member, "default 4");
    let mut conn = member.conn();
    ok(&mut conn, "SELECT 1");
    // The last has a key in one shard, and the database has one in another.
    for (commands, old, replaces) in [
        ("SET a 1,SELECT 1,SET gone 1,DEL gone", 100, false),
        ("SELECT 1,SET gone 1,FLUSHALL,SELECT 0,SET a 1", 100, false),
        ("SET a 1,MOVE a 1", 100, true),
        ("SET a 1,SWAPDB 0 1", 100, true),
        ("SELECT 1,SET a 1", 1, true),
    ] {
        let encode = |line: &str| quorate_testkit::resp::encode(&line.split(' ').collect::<Vec<_>>());
        std::fs::write(&file, commands.split(',').flat_map(encode).collect::<Vec<u8>>()).unwrap();
        ok(&mut conn, "FLUSHALL");
        fill(&mut conn, old);
        assert_eq!(try_run(member, &format!("import {}", file.display())).is_err(), replaces, "{commands}");
        assert_eq!(int(&mut conn, "DBSIZE"), old as i64, "{commands}");
        run(member, &format!("import {} --replace", file.display()));
        assert_eq!(int(&mut conn, "DBSIZE"), if replaces { 1 } else { old as i64 }, "{commands}");
    }
}

#[test]
fn a_quota_limits_the_sum_of_all_shards_also_during_moves() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --maxmemory 4mb --shards 2");
    let (mut conn, value) = (log_in(member, "shop"), "x".repeat(32 << 10));
    let mut set = |n: usize| conn.cmd(&format!("SET k{n} {value}")).unwrap();
    let accepted = (0..1000).take_while(|n| set(*n) == Value::ok()).count();
    assert!((60..200).contains(&accepted), "{accepted} values of 32 KB");
    assert!(set(accepted).error().unwrap().starts_with("OOM"));
    reshard(member, "shop 3");
    (0..accepted).for_each(|n| has(&mut conn, &format!("k{n}"), &value));
    assert_eq!(run(member, "check --tenant shop").matches("Compared the shard shop:").count(), 3);

    run(member, "tenant set shop --maxmemory-policy allkeys-lru");
    (1000..1400).for_each(|n| ok(&mut conn, &format!("SET k{n} {value}")));
    wait_until("the shards have evicted", || (60..=128).contains(&int(&mut conn, "DBSIZE")).then_some(()));
}

#[test]
fn a_tenant_below_its_quota_loses_no_key_to_a_move_or_to_a_burst_in_one_shard() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --maxmemory 16mb --maxmemory-policy allkeys-lru --shards 8");
    let (mut conn, value) = (log_in(member, "shop"), "x".repeat(32 << 10));
    (0..200).for_each(|n| ok(&mut conn, &format!("SET k{n} {value}")));
    member.wait_settled();
    assert!(conn.info("memory", "used_memory").parse::<usize>().unwrap() >= 200 * value.len());
    assert!(member.ask("/metrics").unwrap().body.contains("quorate_tenant_keys{tenant=\"shop\"} 200\n"));
    assert!(member.ask("/v1/tenants/shop/metrics").unwrap().body.contains("quorate_db_keys{db=\"0\"} 200\n"));
    assert_eq!(conn.call(&["SET", "large", &"x".repeat(6 << 20)]).unwrap(), Value::ok());
    for shards in [2, 1] {
        reshard(member, &format!("shop {shards}"));
        assert_eq!(int(&mut conn, "DBSIZE"), 201);
    }
}

#[test]
fn a_script_cannot_begin_to_add_data_above_the_quota() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --maxmemory 1mb --shards 4");
    let mut conn = log_in(member, "shop");
    let add = "EVAL \"redis.call('set', KEYS[1], ARGV[1]); return redis.call('set', KEYS[2], ARGV[1])\" 2";
    let mut queued = log_in(member, "shop");
    ok(&mut queued, "MULTI");
    queued.cmd(&format!("{add} {{a}}1 {{a}}2 1")).unwrap();
    // Above the quota, and below its ceiling.
    let value = "x".repeat(200 << 10);
    let mut fill = vec!["MSET"];
    fill.extend(ACCOUNTS.iter().flat_map(|key| [*key, &value]));
    assert_eq!(conn.call(&fill).unwrap(), Value::ok());
    for key in ["a", "b"] {
        wait_until("the shard is full", || conn.cmd(&format!("APPEND {key} x")).unwrap().error().map(drop));
    }
    assert!(shown(&mut queued, "EXEC").contains("-OOM "));
    fails(&mut conn, &format!("{add} {{a}}1 {{b}}1 1"), "OOM ");
    assert_eq!(int(&mut conn, "EXISTS {a}1 {a}2 {b}1"), 0);
    // As in Redis, a script that has written may go on.
    ok(&mut conn, "EVAL \"redis.call('del', KEYS[1]); return redis.call('set', KEYS[2], 1)\" 2 a {b}1");
    assert_eq!(int(&mut conn, "EXISTS a {b}1"), 1);
}

#[test]
fn shards_spread_over_members_and_return() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(5));
    fill(&mut cluster.members[0].conn(), 300);
    let is_whole = |member: &Member| {
        let mut conn = member.conn();
        assert_eq!(int(&mut conn, "DBSIZE"), 300);
        (0..300).step_by(7).for_each(|n| has(&mut conn, &format!("k{n}"), &n.to_string()));
    };
    reshard(&cluster.members[0], "default 2");
    let shards = cluster.wait_placed(0, |_, shards| shards.len() == 2);
    assert!(shards.iter().all(|shard| hosts_of(shard).len() == 3));
    assert_ne!(hosts_of(&shards[0]), hosts_of(&shards[1]));
    cluster.members.iter().for_each(is_whole);
    reshard(&cluster.members[0], "default 1");
    cluster.members.iter().for_each(is_whole);
}

#[test]
fn a_recovery_keeps_all_shards_after_a_merge() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    fill(&mut member.conn(), 100);
    reshard(member, "default 4");
    fill(&mut member.conn(), 100);
    reshard(member, "default 3");
    member.kill();
    let report = said(&quorate(&["recover", "--accept-data-loss", "--dir", member.dir.to_str().unwrap()]));
    assert!(report.contains("Created") && !report.contains("some shards only"), "{report}");
    member.start();
    member.wait_ready();
    assert_eq!(int(&mut member.conn(), "DBSIZE"), 100);
}

#[test]
fn a_recovered_member_finishes_an_open_move() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    fill(&mut member.conn(), 100);
    for (shards, step) in [(2, "buckets"), (3, "checkpoint"), (1, "checkpoint")] {
        begin_move(member, shards);
        wait_until("the move reaches its step", || {
            let list = member.ask("/v1/shards").ok()?.json();
            list["resharding"][0]["state"].as_str().is_none_or(|state| state.contains(step)).then_some(())
        });
        member.kill();
        let report = said(&quorate(&["recover", "--accept-data-loss", "--dir", member.dir.to_str().unwrap()]));
        assert!(report.contains("Created"), "{report}");
        member.start();
        member.wait_ready();
        reshard(member, &format!("default {shards}"));
        assert_eq!(int(&mut member.conn(), "DBSIZE"), 100);
    }
}

#[test]
fn an_error_names_the_shard_that_has_no_majority() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--write-timeout 1s"));
    reshard(&cluster.members[0], "default 2");
    let shards = cluster.wait_placed(0, |_, shards| shards.len() == 2);
    let number = |shard: &serde_json::Value| shard["tenant"].as_str().unwrap().replace("default:", "in shard ");
    let mut conn = cluster.members[0].conn();
    cluster.members[1..].iter_mut().for_each(Member::kill);
    let errors = ["a", "b"].map(|key| {
        let mut set = || Some(shown(&mut conn, &format!("SET {key} 1")));
        wait_until("it is refused", || set().filter(|error| error.starts_with("-CLUSTERDOWN")))
    });
    assert!(shards.iter().all(|shard| errors.iter().any(|error| error.contains(&number(shard)))), "{errors:?}");
}

#[test]
fn cluster_clients_learn_of_members_that_lead_no_shard() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args("--follower-mode redirect"));
    reshard(&cluster.members[0], "default 2");
    let slots = shown(&mut cluster.members[0].conn(), "CLUSTER SLOTS");
    assert!(cluster.addrs().iter().all(|addr| slots.contains(&format!(":{}\r\n", addr.port()))), "{slots}");
}

#[test]
fn cluster_clients_of_a_tenant_learn_of_masters_outside_its_first_group() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4).args("--follower-mode redirect"));
    create(&cluster.members[0], "shop --shards 4");
    cluster.wait_placed(0, |_, shards| {
        shards[1..].iter().any(|shard| !hosts_of(&shards[0]).contains(&index_of(&shard["leader"])))
    });
    for member in &cluster.members {
        let slots = log_in(member, "shop").cmd("CLUSTER SLOTS").unwrap();
        let length = |range: &Value| range.items()[1].as_int().unwrap() - range.items()[0].as_int().unwrap() + 1;
        assert_eq!(slots.items().iter().map(length).sum::<i64>(), 16_384, "{slots:?}");
    }
}
