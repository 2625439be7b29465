//! Sites with several shards.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use quorate_testkit::cli::{run, said};
use quorate_testkit::replies::{eventually, fails, has, ok, text};
use quorate_testkit::sites::{PASSWORD, Site, heal, pair, partition};
use quorate_testkit::tenants::{create, log_in_with, reshard};
use quorate_testkit::{Conn, Value, wait_until};
use serde_json::{Value as Json, json};

use crate::common::{one_member, quorate, start_site, with_proxy};

fn sharded(name: &'static str, shards: usize) -> Site {
    let site = start_site(name, "");
    reshard(site.member(), &format!("default {shards}"));
    site
}

fn fill(conn: &mut Conn, keys: usize) {
    ok(conn, &format!("MSET{}", String::from_iter((0..keys).map(|n| format!(" k{n} v{n}")))));
}

#[track_caller]
fn ask(conn: &mut Conn, line: &str) -> String {
    let reply = conn.cmd(line).unwrap();
    assert!(reply.error().is_none(), "{line}: {reply:?}");
    text(&reply)
}

fn wait_collected(site: &Site, keys: usize) {
    let is_collected = |view: &Json| view["tombstones"] == 0 && view["recorded_keys"] == keys;
    wait_until("only the shadows of the keys are left", || Some(site.view()).filter(is_collected));
}

/// With two shards or more, `a` and `b` are in different ones.
const ADD_TO_BOTH: &str = "EVAL \"redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])\" 2 a b";

/// Writes across shards until `stop`. Returns the number of rounds, each of which adds 2 to `a` and `b`, and an element
/// to `{b}done`.
fn write_across_shards(mut conn: Conn, queue: usize, stop: &AtomicBool) -> usize {
    let mut rounds = 0;
    while !stop.load(SeqCst) {
        ask(&mut conn, ADD_TO_BOTH);
        let pipeline = format!("INCR a,INCR b,RPUSH {{a}}{queue} job,LMOVE {{a}}{queue} {{b}}done LEFT RIGHT");
        pipeline.split(',').for_each(|line| conn.send(&Vec::from_iter(line.split(' '))).unwrap());
        pipeline.split(',').for_each(|line| assert_eq!(conn.read().unwrap().error(), None, "{line}"));
        rounds += 1;
    }
    rounds
}

/// Stops the writers even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[test]
fn sites_reshard_independently_while_they_write_across_shards() {
    let (mut sites, stop) = (pair(start_site("eu", ""), sharded("us", 2)), &AtomicBool::new(false));
    fill(&mut sites[0].conn(), 300);
    let rounds: usize = std::thread::scope(|scope| {
        let writers = [0, 1]
            .map(|at| (sites[at].conn(), at))
            .map(|(conn, at)| scope.spawn(move || write_across_shards(conn, at, stop)));
        let stop = StopOnDrop(stop);
        reshard(sites[0].member(), "default 4");
        // These moves carry tombstones and unsent changes.
        partition(&sites);
        reshard(sites[1].member(), "default 1");
        heal(&sites);
        reshard(sites[0].member(), "default 3");
        drop(stop);
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    });
    let member = &mut sites[0].cluster.members[0];
    member.kill();
    member.start();
    member.wait_ready();
    for site in &sites {
        let mut conn = site.conn();
        eventually(&mut conn, "MGET a b k299", &format!("{0} {0} v299", 2 * rounds));
        eventually(&mut conn, "LLEN {b}done", &rounds.to_string());
        wait_collected(site, 303);
        site.wait_connected();
    }
    ok(&mut sites[0].conn(), "FLUSHALL");
    sites.iter().for_each(|site| wait_collected(site, 0));
}

#[test]
fn the_commands_of_the_operator_reach_all_shards_or_none() {
    let (eu, us) = (sharded("eu", 3), sharded("us", 2));
    let (mut here, mut there, large) = (eu.conn(), us.conn(), |key: &str| format!("SETRANGE {key} 17000000 x"));
    fill(&mut here, 1000);
    ask(&mut here, &large("a"));
    eu.refuses(&format!("create eu {}", eu.urls()), "more than 16 MB");
    // A site would reject this.
    ask(&mut here, &large("b"));
    assert_eq!((eu.view(), ask(&mut here, "DEL a b")), (Json::Null, "2".into()));
    let token = eu.create();
    assert_eq!((&eu.view()["state"], &eu.view()["recorded_keys"]), (&json!("active"), &json!(1000)));

    ok(&mut there, "SET a mine");
    us.refuses(&us.join_line(&eu, &token), "not empty");
    ok(&mut there, "FLUSHALL");
    us.refuses(&us.join_line(&eu, &token).replace("join us", "join eu"), "a site has this name");
    us.join(&eu, &token);
    assert_eq!(there.cmd("DBSIZE").unwrap(), Value::Int(1000), "`join` returns when the copy is complete");

    let sites = [eu, us];
    let [eu, us] = &sites;
    partition(&sites);
    ask(&mut here, &format!("DEL{}", String::from_iter((0..100).map(|n| format!(" k{n}")))));
    assert_eq!((&eu.view()["tombstones"], &eu.view()["peers"][0]["backlog_keys"]), (&json!(100), &json!(100)));
    assert_eq!(here.info("sites", "site_tombstones"), "100");
    assert!(eu.member().ask("/metrics").unwrap().body.contains("quorate_site_tombstones{tenant=\"default\"} 100\n"));
    heal(&sites);

    ok(&mut there, "MSET a last b last");
    us.run("leave");
    assert_eq!((ask(&mut here, "MGET a b"), us.view()), ("last last".into(), Json::Null));
    eu.wait_peers(&[]);
    wait_collected(eu, 902);

    ok(&mut there, "FLUSHALL");
    us.join(eu, &token);
    eu.run("remove us");
    wait_until("the site learns of its removal", || (us.view()["state"] == "removed").then_some(()));
    ["SET a 1", "SET b 1"].into_iter().for_each(|line| fails(&mut there, line, "READONLY"));
}

#[test]
fn shards_with_other_colocation_rules_cannot_join_and_leave_no_peer_behind() {
    let (eu, us) = (start_site("eu", ""), sharded("us", 2));
    run(eu.member(), "tenant set default --colocate cart:*:");
    let token = eu.create();
    us.refuses(&us.join_line(&eu, &token), "cart:*:");
    assert_eq!((&eu.view()["peers"], us.view()), (&json!([]), Json::Null));
    reshard(us.member(), "default 1");
    us.join(&eu, &token);
    reshard(us.member(), "default 2");
    ok(&mut us.conn(), "MSET cart:1:a 1 cart:2:a 2");
    eventually(&mut eu.conn(), "MGET cart:1:a cart:2:a", "1 2");
}

#[test]
fn shards_join_once_they_have_the_colocation_rules_of_the_sites() {
    let (eu, us) = (start_site("eu", ""), sharded("us", 2));
    run(eu.member(), "tenant set default --colocate cart:*:");
    let token = eu.create();
    us.refuses(&us.join_line(&eu, &token), "quorate tenant set NAME --colocate RULE");

    run(us.member(), "tenant set default --colocate cart:*:");
    us.join(&eu, &token);
    ok(&mut us.conn(), "MSET cart:1:a 1 cart:2:a 2");
    eventually(&mut eu.conn(), "MGET cart:1:a cart:2:a", "1 2");
}

#[test]
fn shards_on_other_members_get_new_credentials_and_report_their_errors() {
    let ((cluster, proxy, host), other) = (with_proxy(""), one_member(""));
    create(&other.members[0], "shop");
    let [mut eu, us] = pair(Site::of("eu", cluster, "shop", proxy), Site::of("us", other, "shop", 0));
    reshard(eu.member(), "shop 3");
    let (mut here, mut there) = (eu.conn(), us.conn());
    ok(&mut there, "ACL SETUSER sync resetpass >another");
    us.tcp_proxies[0].cut();
    wait_until("the status has the error", || eu.try_run("status").err().filter(|said| said.contains("WRONGPASS")));
    fill(&mut here, 100);
    for conn in [&mut here, &mut there] {
        ask(conn, ADD_TO_BOTH);
    }
    eu.run(&format!("set {}", eu.urls().replace(PASSWORD, "another")));
    eu.wait_connected();
    eventually(&mut there, "DBSIZE", "102");
    eu.cluster.members[host].kill();
    ask(&mut there, ADD_TO_BOTH);
    for conn in [&mut here, &mut there] {
        eventually(conn, "MGET a b", "3 3");
    }
    eu.wait_connected();
    assert!(eu.view()["peers"][0]["sent_bytes"].as_u64() > Some(0));
}

#[test]
fn restored_and_recovered_shards_keep_their_keys_and_are_no_site() {
    let [mut eu, us] = pair(sharded("eu", 2), start_site("us", ""));
    fill(&mut us.conn(), 100);
    eventually(&mut eu.conn(), "DBSIZE", "100");
    let file = eu.cluster.root().join("eu.backup").display().to_string();
    run(eu.member(), &format!("backup {file}"));
    let printed = run(us.member(), &format!("tenant restore copy {file}"));
    let password = printed.split_once("only this once:").and_then(|(_, rest)| rest.split_whitespace().next());
    eventually(&mut log_in_with(us.member(), "copy", password.unwrap()), "DBSIZE", "100");
    assert_eq!(us.member().ask("/v1/tenants/copy/site").unwrap().body.trim(), "null");

    let member = &mut eu.cluster.members[0];
    member.kill();
    let output = quorate(&["recover", "--accept-data-loss", "--dir", member.dir.to_str().unwrap()]);
    assert!(output.status.success(), "{}", said(&output));
    member.start();
    member.wait_ready();
    assert_eq!(eu.view(), Json::Null);
    has(&mut eu.conn(), "k99", "v99");
    // Any shard that still were a site would refuse.
    eu.create();
    assert_eq!(eu.view()["recorded_keys"], 100);
}
