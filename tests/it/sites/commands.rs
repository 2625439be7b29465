//! Sites: the operator's commands and their refusals, and `quorate dev --sites`.

use std::net::SocketAddr;

use quorate_testkit::cli::try_run;
use quorate_testkit::dev::Dev;
use quorate_testkit::replies::{eventually, fails, has, ok, text};
use quorate_testkit::sites::{PASSWORD, heal, partition, settle};
use quorate_testkit::tcp_proxy::TcpProxy;
use quorate_testkit::{Conn, Value, wait_until};
use serde_json::{Value as Json, json};

use crate::BINARY;
use crate::common::{start_site, two_sites};

#[test]
fn create_converts_a_database_or_says_what_is_in_the_way() {
    let eu = start_site("eu", "");
    let (mut conn, line) = (eu.conn(), format!("create eu {}", eu.urls()));
    for line in ["status", &format!("set {}", eu.urls()), "remove us", "leave"] {
        eu.refuses(line, "not a site");
    }
    eu.refuses(&line.replace("redis://", "http://"), "expected redis://");
    eu.refuses(&line.replace("create eu", &format!("create {}", "x".repeat(65))), "1 to 64");
    eu.refuses(&format!("{line} --site-token short"), "16 to 128");
    conn.cmd("SETRANGE events 17000000 x").unwrap();
    eu.refuses(&line, "more than 16 MB");
    assert_eq!(eu.view(), Json::Null);

    // More keys than one entry records.
    ok(&mut conn, &format!("MSET{}", String::from_iter((0..5000).map(|n| format!(" k{n} v{n}")))));
    assert_eq!(conn.cmd("DEL events").unwrap(), Value::Int(1));
    let token = eu.create();
    assert_eq!(eu.create(), token, "a repetition");
    let view = eu.view();
    assert_eq!((&view["state"], &view["recorded_keys"]), (&json!("active"), &json!(5000)));
    eu.refuses(&line.replace("create eu", "create other"), "a site already");
    fails(&mut conn, "SETRANGE events 17000000 x", "ERR a tenant with sites limits");

    let us = start_site("us", "--change-log yes");
    let said = try_run(eu.member(), &format!("follow start redis://{} --replace", us.member().client)).unwrap_err();
    assert!(said.contains("a site cannot follow"), "{said}");
    us.join(&eu, &token);
    assert_eq!(us.conn().cmd("DBSIZE").unwrap(), Value::Int(5000), "`join` returns when the copy is complete");
    has(&mut us.conn(), "k4999", "v4999");
    assert_eq!(us.conn().info("sites", "site_name"), "us");
}

#[test]
fn create_follows_a_recording_that_outlasts_one_request() {
    let eu = start_site("eu", "");
    let mut conn = eu.conn();
    for batch in 0..30 {
        ok(&mut conn, &format!("MSET{}", String::from_iter((0..5000).map(|n| format!(" k{batch}:{n} v")))));
    }
    // The last database is recorded last.
    ok(&mut conn, "SELECT 15");
    conn.cmd("SETRANGE events 17000000 x").unwrap();
    eu.refuses(&format!("create eu {}", eu.urls()), "'events' of database 15 has a name, a string or an element");
    assert_eq!((eu.view(), conn.cmd("DEL events").unwrap()), (Json::Null, Value::Int(1)));
    eu.create();
    assert_eq!((&eu.view()["state"], &eu.view()["recorded_keys"]), (&json!("active"), &json!(150_000)));
}

#[test]
fn a_refused_join_changes_neither_site() {
    let [mut eu, us, small] = [("eu", ""), ("us", ""), ("small", "--databases 4")].map(|(a, b)| start_site(a, b));
    us.refuses(&us.join_line(&eu, &"0".repeat(32)), "not a site");
    let (token, unused) = (eu.create(), SocketAddr::from(([127, 0, 0, 1], eu.cluster.ports.next_port())).to_string());
    let line = us.join_line(&eu, &token);
    us.refuses(&line.replace(&token, &"0".repeat(token.len())), "the token is wrong");
    us.refuses(&line.replace(PASSWORD, "wrong"), "WRONGPASS");
    us.refuses(&line.replace(&eu.tcp_proxies[0].addr.to_string(), &unused), &unused);
    us.refuses(&line.replace("join us", "join eu"), "a site has this name");
    small.refuses(&small.join_line(&eu, &token), "16 databases");
    ok(&mut us.conn(), "SET mine 1");
    us.refuses(&line, "not empty");
    assert_eq!((&eu.view()["peers"], us.view(), small.view()), (&json!([]), Json::Null, Json::Null));

    ok(&mut us.conn(), "FLUSHALL");
    us.join(&eu, &token);
    us.refuses(&line.replace("join us", "join again"), "a site already");
    eu.wait_peers(&["us"]);
}

#[test]
fn status_shows_what_is_wrong_and_set_repairs_it() {
    let mut sites = two_sites();
    assert!(sites[0].run("status").lines().any(|line| line.contains("us ") && line.contains("connected")));

    // Only the new address works, and the peer learns it from this site.
    let us = &mut sites[1];
    let moved = TcpProxy::start(us.cluster.ports.next_port(), us.member().client);
    let old = std::mem::replace(&mut us.tcp_proxies[0], moved);
    old.refuse();
    old.cut();
    let [eu, us] = &sites;
    ok(&mut eu.conn(), "MSET a 1 b 2 c 3");
    let peer = wait_until("eu reports the error", || {
        Some(eu.view()["peers"][0].clone()).filter(|peer| peer["error"].is_string() && peer["backlog_keys"] == 3)
    });
    assert_eq!(peer["state"], "connecting");
    eu.refuses("status", "ERROR");
    us.run(&format!("set {}", us.urls()));
    eventually(&mut us.conn(), "MGET a b c", "1 2 3");
    eu.wait_connected();
    assert_eq!(eu.view()["peers"][0]["addresses"], json!([us.tcp_proxies[0].addr]));

    ok(&mut us.conn(), "ACL SETUSER sync resetpass >changed");
    us.tcp_proxies[0].cut();
    wait_until("eu reports the password", || eu.try_run("status").err().filter(|said| said.contains("WRONGPASS")));
    eu.run(&format!("set {}", eu.urls().replace(PASSWORD, "changed")));
    settle(&sites);
}

#[test]
fn remove_frees_the_tombstones_and_stops_the_writes_of_the_removed_site() {
    let sites = ["eu", "us", "asia"].map(|name| start_site(name, ""));
    let [eu, us, asia] = &sites;
    let token = eu.create();
    us.join(eu, &token);
    asia.join(us, &token);
    eu.wait_peers(&["us", "asia"]);
    ok(&mut asia.conn(), "MSET kept 1 deleted 1");
    settle(&sites);
    eu.refuses("remove eu", "leave");
    eu.refuses("remove mars", "no site has this name");

    partition(&sites[2..]);
    assert_eq!(eu.conn().cmd("DEL deleted").unwrap(), Value::Int(1));
    settle(&sites[..2]);
    assert_ne!(us.view()["tombstones"], 0, "asia has not acknowledged the delete");
    eu.run("remove asia");
    us.wait_peers(&["eu"]);
    for site in [eu, us] {
        wait_until("the tombstones are collected", || (site.view()["tombstones"] == 0).then_some(()));
        eventually(&mut site.conn(), "MGET kept deleted", "1 nil");
    }

    wait_until("asia learns of its removal", || (asia.view()["state"] == "removed").then_some(()));
    fails(&mut asia.conn(), "SET kept 2", "READONLY This site was removed");
    asia.refuses("status", "removed");
    heal(&sites);
    asia.run("leave");
    ok(&mut asia.conn(), "SET kept 2");
    settle(&sites[..2]);
    has(&mut eu.conn(), "kept", "1");
}

#[test]
fn leave_waits_for_a_peer_unless_it_is_forced() {
    let [eu, us] = ["eu", "us"].map(|name| start_site(name, ""));
    let token = eu.create();
    us.join(&eu, &token);
    eu.tcp_proxies[0].hold_after(0);
    ok(&mut us.conn(), "SET last 1");
    std::thread::scope(|scope| {
        let leaving = scope.spawn(|| us.run("leave"));
        wait_until("the site is leaving", || (us.view()["state"] == "leaving").then_some(()));
        fails(&mut us.conn(), "SET last 2", "READONLY This site is leaving");
        eu.tcp_proxies[0].go_on();
        leaving.join().unwrap();
    });
    has(&mut eu.conn(), "last", "1");
    eu.wait_peers(&[]);
    assert_eq!(us.view(), Json::Null);
    assert!(us.conn().cmd("SETRANGE events 17000000 x").unwrap().error().is_none(), "it is a plain tenant again");

    ok(&mut us.conn(), "FLUSHALL");
    us.join(&eu, &token);
    has(&mut us.conn(), "last", "1");
    eu.tcp_proxies[0].refuse();
    eu.tcp_proxies[0].cut();
    ok(&mut us.conn(), "SET last 3");
    assert!(us.run("leave --force").contains("quorate site remove us"));
    has(&mut us.conn(), "last", "3");
    has(&mut eu.conn(), "last", "1");
    eu.run("remove us");
    eu.run("leave");
    assert_eq!((eu.view(), us.view()), (Json::Null, Json::Null));
}

#[test]
#[ignore = "waits for a timeout of 20 s; `.ci/long sites` runs it"]
fn a_site_that_cannot_deliver_its_writes_stays_and_accepts_writes_again() {
    let sites = two_sites();
    partition(&sites);
    ok(&mut sites[1].conn(), "SET last 1");
    sites[1].refuses("leave", "--force");
    ok(&mut sites[1].conn(), "SET last 2");
    heal(&sites);
    eventually(&mut sites[0].conn(), "GET last", "2");
}

#[test]
fn dev_cuts_the_network_only_after_the_sites_have_joined() {
    let dev = Dev::spawn(BINARY.as_ref(), "--sites 2 --members 1 --site-delay 200ms");
    wait_until("the first member listens", || Conn::open(dev.client(0, 0)).ok());
    dev.run("dev --cut");

    let said = dev.process.output();
    let (before_cut, _) = said.split_once("is cut").expect(&said);
    assert!(before_cut.contains("All 2 sites are connected."), "{said}");
}

#[test]
fn dev_cuts_and_heals_the_network_as_the_manual_shows() {
    let section = include_str!("../../../docs/concepts.md").split("\n## Write in several regions\n").nth(1).unwrap();
    let blocks: Vec<&str> = section.split("```").collect();
    let args = blocks[1].lines().find_map(|line| line.strip_prefix("quorate dev ")?.split('#').next()).unwrap();
    let dev = Dev::start(BINARY.as_ref(), args);
    let said = dev.process.output();
    for part in ["All 2 sites are connected.", "quorate dev --cut", &dev.admin(1, 0).to_string()] {
        assert!(said.contains(part), "{part}: {said}");
    }
    let mut replies = 0;
    for step in blocks[3].split("$ ").skip(1) {
        let (command, expected) = step.split_once('\n').unwrap();
        if let Some(args) = command.strip_prefix("quorate ") {
            dev.run(args);
            let is_cut = args.contains("--cut");
            wait_until(command, || {
                ((dev.ask(0, 0, "/v1/site")["peers"][0]["state"] == "connected") != is_cut).then_some(())
            });
            continue;
        }
        let (port, line) = command.strip_prefix("redis-cli -p ").unwrap().split_once(' ').unwrap();
        let mut conn = Conn::open(dev.client((port.parse::<u16>().unwrap() - 7001) / 10, 0)).unwrap();
        let expected = expected.trim().trim_start_matches("(integer) ").trim_matches('"');
        if line.starts_with("GET") {
            eventually(&mut conn, line, expected);
        } else {
            assert_eq!(text(&conn.cmd(line).unwrap()), expected, "{command}");
        }
        replies += 1;
    }
    assert_eq!(replies, 4);
}
