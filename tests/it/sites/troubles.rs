//! Troubles of sites that clients and operators must not miss: a rollback, a wrong clock, an incomplete copy, a bad
//! network.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use quorate_testkit::replies::{eventually, fails, ok, text};
use quorate_testkit::sites::{Site, heal, pair, partition, settle};
use quorate_testkit::tcp_proxy::TcpProxy;
use quorate_testkit::tenants::log_in;
use quorate_testkit::threads::StopOnDrop;
use quorate_testkit::{Cluster, ClusterOptions, Value, wait_until};

use super::helpers::sharded_shop;
use crate::BINARY;
use crate::common::{start_site, two_sites};

fn copy_dir(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[track_caller]
fn wait_health(site: &Site, query: &str, expected: &str) {
    let path = format!("/sitez?{query}");
    let answer = wait_until(&format!("{path} says {expected}"), || {
        site.member().ask(&path).ok().filter(|answer| answer.body.contains(expected))
    });
    assert_eq!(answer.status, if expected == "ok" { 200 } else { 503 });
}

#[test]
fn a_rolled_back_site_stays_marked_and_never_counts() {
    let mut sites = two_sites();
    let (dir, snapshot) = (sites[0].member().dir.clone(), sites[0].cluster.root().join("snapshot"));
    let restart = |site: &mut Site, between: &dyn Fn()| {
        site.cluster.members[0].kill();
        between();
        site.cluster.members[0].start();
        site.cluster.members[0].wait_ready();
    };
    restart(&mut sites[0], &|| copy_dir(&dir, &snapshot));
    ok(&mut sites[0].conn(), "SET lost 1");
    ok(&mut sites[1].conn(), "SET confirmed 1");
    eventually(&mut sites[1].conn(), "WAITSITES 1 1000", "1");

    // Its revisions catch up before the sites meet again.
    sites[0].cluster.members[0].kill();
    partition(&sites);
    restart(&mut sites[0], &|| copy_dir(&snapshot, &dir));
    let mut conn = sites[0].conn();
    (0..500).for_each(|_| ok(&mut conn, "SET later 1"));
    heal(&sites);

    wait_until("eu knows", || (sites[0].view()["state"] == "rolled-back").then_some(()));
    quorate_testkit::replies::fails(&mut conn, "SET unseen 1", "READONLY This site was rolled back");
    restart(&mut sites[1], &|| ());
    for site in &sites {
        site.refuses("status", "went back to an earlier state");
        assert!(site.member().ask("/metrics").unwrap().body.contains("quorate_site_rolled_back{tenant=\"default\"} 1"));
        eventually(&mut site.conn(), "WAITSITES 1 200", "0");
    }
    wait_health(&sites[0], "", "rolled back");
    wait_health(&sites[1], "max-lag-ms=1&exclude=unreachable", "ok");

    // The steps of the runbook.
    let [eu, us] = &sites;
    let token = us.run(&format!("create us {}", us.urls()));
    us.run("remove eu");
    eu.run("leave --force");
    ok(&mut eu.conn(), "FLUSHALL");
    eu.join(us, token.lines().find_map(|line| line.strip_prefix("Token: ")).unwrap());
    eventually(&mut eu.conn(), "GET confirmed", "1");
}

#[test]
#[ignore = "needs libfaketime; `.ci/long sites` runs it"]
fn a_clock_that_is_an_hour_ahead_fails_the_status_at_both_sites() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let preload = "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1";
    cluster.members[0].start_through("env".as_ref(), &[preload, "FAKETIME=+1h", "DONT_FAKE_MONOTONIC=1"]);
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    let [eu, us] = [start_site("eu", ""), Site::of("us", cluster, "default", 0)];
    us.run(&us.join_line(&eu, &eu.create()));

    for (site, side) in [(&eu, " s ahead of"), (&us, " s behind")] {
        let said = wait_until("the status fails", || site.try_run("status").err().filter(|said| said.contains(side)));
        assert!(said.contains("its clock is 3599 s") || said.contains("its clock is 3600 s"), "{said}");
    }
}

#[test]
fn a_joining_site_answers_loading_until_it_has_its_copy_and_never_again() {
    let mut sites = [sharded_shop("eu", 1, ""), sharded_shop("us", 4, "")];
    let [eu, us] = &sites;
    ok(&mut eu.conn(), "MSET a 1 b 2");
    wait_health(us, "tenant=shop", "not a site");

    let mut conns = Vec::from_iter(us.cluster.members.iter().map(|member| log_in(member, "shop")));
    conns.iter_mut().for_each(|conn| eventually(conn, "GET a", "nil"));
    partition(&sites[1..]);
    us.run(&format!("{} --no-wait", us.join_line(eu, &eu.create())));
    for (conn, member) in conns.iter_mut().zip(&us.cluster.members) {
        fails(conn, "GET a", "LOADING");
        wait_until("PING fails", || conn.cmd("PING").unwrap().error().map(drop));
        ["SET a 2", "PING", "DBSIZE", "EVAL return 0"].into_iter().for_each(|line| fails(conn, line, "LOADING"));
        for line in
            ["INFO", "ACL WHOAMI", "ACL SETUSER other", "CONFIG GET timeout", "CONFIG SET timeout 0", "SITE HELP"]
        {
            assert_eq!(log_in(member, "shop").cmd(line).unwrap().error(), None, "{line}");
        }
        assert!(member.is_ready() && member.conn().cmd("PING").unwrap().error().is_none());
    }
    assert_eq!(us.view()["is_joining"], true);
    wait_health(us, "tenant=shop", "lacks its first copy");

    heal(&sites);
    eventually(&mut conns[0], "MGET a b", "1 2");
    conns.iter_mut().for_each(|conn| assert_eq!(text(&conn.cmd("MGET a b").unwrap()), "1 2"));
    wait_health(us, "tenant=shop&max-lag-ms=3000", "ok");

    sites[0].cluster.members[0].kill();
    wait_health(&sites[1], "tenant=shop&max-lag-ms=3000", "lags");
    wait_health(&sites[1], "tenant=shop&max-lag-ms=3000&exclude=unreachable", "ok");
    assert_eq!(sites[1].member().ask("/sitez?max-lag=3s").unwrap().status, 400);

    let members = &mut sites[1].cluster.members;
    members.iter_mut().for_each(|member| member.kill());
    members.iter_mut().for_each(|member| member.start());
    members.iter_mut().for_each(|member| member.wait_ready());
    let mut conns = Vec::from_iter(members.iter().map(|member| log_in(member, "shop")));
    conns.iter_mut().for_each(|conn| eventually(conn, "MGET a b", "1 2"));

    sites[1].run("remove eu");
    conns.iter_mut().for_each(|conn| assert_eq!(text(&conn.cmd("GET a").unwrap()), "1"));
}

#[test]
fn a_large_hash_crosses_a_link_that_keeps_resetting() {
    let sites = pair(start_site("eu", "--appendfsync no"), start_site("us", ""));
    let (tcp_proxy, mut conn): (&TcpProxy, _) = (&sites[1].tcp_proxies[0], sites[0].conn());
    partition(&sites);
    for batch in 0..12 {
        let fields = String::from_iter((0..100).map(|n| format!(" f{batch}:{n} {}", "x".repeat(10_000))));
        assert_eq!(conn.cmd(&format!("HSET hash{fields}")).unwrap(), Value::Int(100));
    }
    // No connection can carry this one, and it must not block the others.
    conn.cmd(&format!("SET a {}", "x".repeat(9_000_000))).unwrap();
    ok(&mut conn, &format!("MSET{}", String::from_iter((0..600).map(|n| format!(" {{hash}}{n} v k{{b}}{n} v")))));

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(SeqCst) {
                let start = tcp_proxy.passed();
                while tcp_proxy.passed() < start + 5_000_000 && !stop.load(SeqCst) {
                    std::thread::sleep(Duration::from_millis(5));
                }
                tcp_proxy.cut();
            }
        });
        tcp_proxy.limit_rate(20_000_000);
        heal(&sites);
        eventually(&mut sites[1].conn(), "HLEN hash", "1200");
        eventually(&mut sites[1].conn(), "DBSIZE", "1201");
    });
    settle(&sites);
    eventually(&mut sites[1].conn(), "STRLEN a", "9000000");
}
