//! Sites: WAITSITES, `quorate site verify`, and consumer groups.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use quorate_testkit::flash::UNLOAD_ALL;
use quorate_testkit::replies::{eventually, fails, has, ok, text};
use quorate_testkit::sites::{Site, heal, pair, partition};
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::threads::StopOnDrop;
use quorate_testkit::{Conn, Value, wait_until};
use serde_json::Value as Json;

use crate::common::{one_member, quorate, start_site, two_sites, with_proxy};

#[track_caller]
fn says(conn: &mut Conn, line: &str, expected: &str) {
    assert_eq!(text(&conn.cmd(line).unwrap()), expected, "{line}");
}

fn until_blocked(mut conn: Conn) {
    wait_until("a client is blocked", || (conn.info("clients", "blocked_clients") == "1").then_some(()));
}

#[test]
fn a_write_that_waitsites_confirms_through_any_member_survives_its_site() {
    let ((cluster, proxy, _), other) = (with_proxy(""), one_member(UNLOAD_ALL));
    create(&other.members[0], "shop");
    let mut sites = pair(Site::of("eu", cluster, "shop", proxy), Site::of("us", other, "shop", 0));
    fails(&mut sites[0].member().conn(), "WAITSITES 1 0", "ERR the tenant is not a site");
    for line in ["WAITSITES -1 0", "WAITSITES 1 -1", "WAITSITES x 0", "EVAL \"redis.call('waitsites', 1, 1)\" 0"] {
        fails(&mut sites[0].conn(), line, "ERR");
    }
    for (member, nth) in sites[0].cluster.members.iter().zip(1..) {
        let mut conn = log_in(member, "shop");
        says(&mut conn, "WAITSITES 1 0", "1");
        partition(&sites);
        // After a few plain writes, a pool serves the connection.
        (0..20).for_each(|_| assert!(conn.cmd("INCR n").unwrap().as_int().is_some()));
        says(&mut conn, "WAITSITES 1 50", "0");
        conn.send(&["WAITSITES", "1", "0"]).unwrap();
        heal(&sites);
        assert_eq!(conn.read().unwrap(), Value::Int(1));
        has(&mut sites[1].conn(), "n", &(20 * nth).to_string());
    }
    sites.iter().for_each(|site| assert!(site.run("verify").contains("Compared 1 keys")));

    let mut conn = sites[0].conn();
    ok(&mut conn, "SET last 1");
    says(&mut conn, "WAITSITES 1 0", "1");
    sites.iter_mut().flat_map(|site| &mut site.cluster.members).for_each(|member| member.kill());
    sites[1].cluster.members[0].start();
    sites[1].cluster.wait_healthy();
    eventually(&mut sites[1].conn(), "GET last", "1");
    sites[1].refuses("verify", "cannot compare with the site eu");
}

#[test]
fn verify_names_the_damaged_values_while_both_sites_write() {
    let [eu, us] =
        [("eu", UNLOAD_ALL), ("us", "--enable-debug-command yes")].map(|(name, args)| start_site(name, args));
    eu.refuses("verify", "not a site");
    let (sites, stop) = (pair(eu, us), AtomicBool::new(false));
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    let pairs = String::from_iter((0..1000).map(|n| format!(" k{n} v{n}")));
    [format!("MSET{pairs}"), format!("HMSET hash{pairs}")].iter().for_each(|line| ok(&mut eu, line));
    ["SELECT 3", "SET counter 10"].iter().for_each(|line| ok(&mut eu, line));
    says(&mut eu, "WAITSITES 1 0", "1");
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for mut conn in sites.iter().map(Site::conn) {
            let lines = ["INCR n", "HSET hash k# x", "SET t# x PX 50", "SADD s x", "DEL s", "XADD q MAXLEN 300 * f v"];
            let lines = lines.into_iter().cycle().zip(0..).take_while(|_| !stop.load(SeqCst));
            scope.spawn(move || {
                for (line, n) in lines {
                    assert_eq!(conn.cmd(&line.replace('#', &(n % 1000).to_string())).unwrap().error(), None);
                    std::thread::sleep(std::time::Duration::from_millis(2));
                }
            });
        }
        assert!(sites[0].run("verify").contains("with us: 0 differ"));
        ok(&mut us, "DEBUG DAMAGE-MEMORY k7");
        sites[0].refuses("verify", "with us: 1 differ.\n  'k7' of database 0 differs");
        ["SET k7 again", "SELECT 3", "DEBUG DAMAGE-MEMORY counter"].iter().for_each(|line| ok(&mut us, line));
        let report: Json = serde_json::from_slice(
            &quorate(&["site", "verify", "--json", "--admin", &sites[1].member().admin_url()]).stdout,
        )
        .unwrap();
        let expected = serde_json::json!([{ "db": 3, "key": "counter", "problem": "is damaged at us" }]);
        assert_eq!(report["peers"][0]["examples"], expected);
    });
}

#[test]
fn a_late_entry_wakes_a_consumer_and_another_site_takes_over_the_group() {
    let sites = two_sites();
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    ok(&mut eu, "XGROUP CREATE jobs g 0 MKSTREAM");
    partition(&sites);
    says(&mut us, "XADD jobs 1 from us", "1-0");
    says(&mut eu, "XADD jobs 2 from eu", "2-0");
    says(&mut eu, "XREADGROUP GROUP g c STREAMS jobs >", "jobs 2-0 from eu");
    says(&mut eu, "XACK jobs g 2", "1");
    eu.send(&["XREADGROUP", "GROUP", "g", "c", "BLOCK", "0", "STREAMS", "jobs", ">"]).unwrap();
    until_blocked(sites[0].conn());
    heal(&sites);
    assert_eq!(text(&eu.read().unwrap()), "jobs 1-0 from us");
    says(&mut eu, "WAITSITES 1 0", "1");
    sites[1].run("remove eu");
    says(&mut us, "XREADGROUP GROUP g c STREAMS jobs >", "jobs 1-0 from us");
}

#[test]
fn acknowledgements_of_scripts_across_shards_reach_the_peer() {
    let sites = two_sites();
    reshard(sites[0].member(), "default 2");
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    // The keys are in different shards, so the script runs on a copy of one.
    for key in ["a", "b"] {
        ok(&mut us, &format!("XGROUP CREATE {key} g 0 MKSTREAM"));
        says(&mut us, &format!("XADD {key} 1 f v"), "1-0");
    }
    says(&mut us, "WAITSITES 1 0", "1");
    says(&mut eu, "XREADGROUP GROUP g c STREAMS a b > >", "a 1-0 f v b 1-0 f v");
    says(&mut eu, "EVAL \"return redis.call('xack', 'a', 'g', 1) + redis.call('xack', 'b', 'g', 1)\" 2 a b", "2");
    says(&mut eu, "WAITSITES 1 0", "1");
    says(&mut us, "XREADGROUP GROUP g c STREAMS a b > >", "nil");
    assert!(sites[1].run("verify").contains("Compared 2 keys"));
}
