//! A query on any member sees every acknowledged write: after failovers, with shards, and at sites.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use quorate_testkit::replies::{fails, ok, text};
use quorate_testkit::resp::{encode, split_line};
use quorate_testkit::sites::{Site, settle};
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::threads::StopOnDrop;
use quorate_testkit::{Conn, Value};

use super::helpers::{add_items, count, create_index, found, item, patiently};
use crate::common::{one_member, three_members, two_sites, with_proxy};

/// Writes an item through each connection, and looks for it through all. `items` exist before; returns their new
/// number.
#[track_caller]
fn write_and_find(conns: &mut [Conn], mut items: usize) -> usize {
    for writer in 0..conns.len() {
        // The query follows the write in one pipeline.
        let lines = [item(items), "FT.SEARCH items * LIMIT 0 0".to_owned()];
        conns[writer].send_bytes(&lines.map(|line| encode(&split_line(&line))).concat()).unwrap();
        items += 1;
        assert_eq!(conns[writer].read().unwrap(), Value::Int(2));
        assert_eq!(text(&conns[writer].read().unwrap()), items.to_string());

        add_items(&mut conns[writer], items..items + 1);
        for reader in conns.iter_mut().rev() {
            assert_eq!(found(reader, &format!("@n:[{items} +inf]")), format!("1 item:{items}"));
        }
        items += 1;
    }
    items
}

#[test]
fn every_member_finds_acknowledged_writes_also_after_a_failover_and_a_restart() {
    let mut cluster = three_members();
    let mut conns = Vec::from_iter(cluster.members.iter().map(|member| member.conn()));
    add_items(&mut conns[0], 0..100);
    create_index(&mut conns[1]);
    let items = write_and_find(&mut conns, 100);

    let leader = cluster.leader();
    cluster.members[leader].kill();
    conns.remove(leader);
    for conn in &mut conns {
        assert_eq!(count(conn, "*"), items);
    }
    let items = write_and_find(&mut conns, items);

    cluster.members[leader].start();
    cluster.members[leader].wait_ready();
    conns.push(cluster.members[leader].conn());
    assert_eq!(count(&mut conns[2], "@parity:{odd}"), items / 2);
    write_and_find(&mut conns, items);
}

#[test]
fn a_member_without_a_replica_answers_queries() {
    let (cluster, proxy, host) = with_proxy("");
    let mut conns = [proxy, host].map(|at| log_in(&cluster.members[at], "shop"));
    create_index(&mut conns[0]);
    write_and_find(&mut conns, 0);
}

#[test]
fn queries_find_each_document_once_while_the_number_of_shards_changes() {
    let cluster = three_members();
    create(&cluster.members[0], "shop --shards 2");
    let mut conns = Vec::from_iter(cluster.members.iter().map(|member| log_in(member, "shop")));
    create_index(&mut conns[0]);
    add_items(&mut conns[0], 0..300);

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(SeqCst) {
                assert_eq!(count(&mut conns[1], "*"), 300);
            }
        });
        reshard(&cluster.members[0], "shop 4");
    });

    let items = write_and_find(&mut conns, 300);
    let page = patiently(&mut conns[2], "FT.SEARCH items @parity:{odd} NOCONTENT SORTBY n DESC LIMIT 1 3");
    assert_eq!(text(&page), "153 item:303 item:301 item:299");
    let groups = "FT.AGGREGATE items * GROUPBY 1 @parity REDUCE MAX 1 @n AS last SORTBY 2 @last ASC";
    assert_eq!(text(&patiently(&mut conns[1], groups)), "2 parity even last 304 parity odd last 305");
    let reducers =
        "REDUCE COUNT 0 AS a REDUCE AVG 1 @n AS b REDUCE QUANTILE 2 @n 0.5 AS c REDUCE COUNT_DISTINCT 1 @parity AS d";
    let whole = patiently(&mut conns[0], &format!("FT.AGGREGATE items * GROUPBY 0 {reducers}"));
    assert_eq!(text(&whole), "1 a 306 b 152.5 c 152 d 2");

    reshard(&cluster.members[0], "shop 1");
    write_and_find(&mut conns, items);
}

#[test]
fn flushall_removes_the_indexes_of_all_shards() {
    let cluster = one_member("");
    create(&cluster.members[0], "shop --shards 3");
    for mut conn in [cluster.members[0].conn(), log_in(&cluster.members[0], "shop")] {
        create_index(&mut conn);
        add_items(&mut conn, 0..20);
        assert_eq!(count(&mut conn, "*"), 20);

        ok(&mut conn, "FLUSHALL");
        assert_eq!(conn.cmd("FT._LIST").unwrap().items(), []);
        fails(&mut conn, "FT.INFO items", "Unknown");

        create_index(&mut conn);
        add_items(&mut conn, 7..8);
        assert_eq!(found(&mut conn, "*"), "1 item:7");
    }
}

#[test]
fn a_site_indexes_the_writes_of_other_sites_but_keeps_its_definitions_to_itself() {
    let sites = two_sites();
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    create_index(&mut eu);
    add_items(&mut us, 0..3);
    settle(&sites);
    assert_eq!(found(&mut eu, "*"), "3 item:0 item:1 item:2");
    assert_eq!(us.cmd("FT._LIST").unwrap().items(), []);

    us.cmd("HSET item:0 parity odd").unwrap();
    us.cmd("DEL item:1").unwrap();
    settle(&sites);
    assert_eq!(found(&mut eu, "@parity:{odd}"), "1 item:0");

    ok(&mut eu, "FT.DROPINDEX items DD");
    settle(&sites);
    assert_eq!(us.cmd("EXISTS item:0 item:2").unwrap(), Value::Int(0));
}
