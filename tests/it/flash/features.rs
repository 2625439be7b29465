//! Flash: `--ram` and its refusals, the operator's figures, and the other features while most keys are on flash.

use std::fs;

use quorate_testkit::cli::{refuses, run, try_run};
use quorate_testkit::cluster::hosts_of;
use quorate_testkit::damage::tell_to_rebuild;
use quorate_testkit::flash::{UNLOAD_ALL, VALUE_BYTES, check, figure, fill, wait_for_level, wait_unloaded};
use quorate_testkit::replies::{eventually, fails, has, ok};
use quorate_testkit::sites::{Site, heal, pair, partition, settle};
use quorate_testkit::tenants::{create, log_in, log_in_with, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Value, wait_until};

use crate::BINARY;
use crate::common::{one_member, start_site};

#[test]
fn too_little_ram_is_refused_with_the_smallest_value_that_works() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    wait_for_level(member);
    refuses(member, "tenant create shop --ram 15mb", "--ram 16mb");
    refuses(member, "tenant create shop --ram 40mb --shards 3", "--ram 48mb");
    refuses(member, "tenant set default --ram 1", "--ram 16mb");
    assert!(!run(member, "tenant list").contains("Flash:"));

    create(member, "shop --ram 16mb");
    refuses(member, "tenant set shop --shards 2", "--ram 32mb");
    run(member, "tenant set shop --shards 2 --ram 32mb");
    let mut shop = log_in(member, "shop");
    fails(&mut shop, "CONFIG SET flash-ram 0", "ERR");
    assert_eq!(figure(&mut shop, "ram"), 32 << 20);

    // Scripts never move to flash.
    let mut conn = member.conn();
    for number in 0..20 {
        let script = format!("return {number} -- {}", "x".repeat(1 << 20));
        assert_eq!(conn.call(&["SCRIPT", "LOAD", &script]).unwrap().error(), None);
    }
    let said = try_run(member, "tenant set default --ram 16mb").unwrap_err();
    let least: u64 = said.rsplit("--ram ").next().unwrap().trim().trim_end_matches("mb").parse().expect(&said);
    assert!(least > 20, "{said}");
    refuses(member, &format!("tenant set default --ram {}mb", least - 1), &format!("--ram {least}mb"));
    run(member, &format!("tenant set default --ram {least}mb"));
    for number in 20..25 {
        conn.call(&["SCRIPT", "LOAD", &format!("return {number} -- {}", "x".repeat(1 << 20))]).unwrap();
    }
    assert!(run(member, "status").contains("TROUBLE     default: its index takes"));
}

#[test]
fn ram_changes_in_both_directions_and_the_figures_follow() {
    const KEYS: usize = 16_000;
    let mut cluster = one_member("");
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    wait_for_level(member);
    fill(&mut conn, 0..KEYS);
    run(member, "tenant set default --ram 16mb");
    wait_unloaded(&mut conn, KEYS);
    check(&mut conn, 0..KEYS);
    assert!(figure(&mut conn, "loads") > KEYS / 4 && figure(&mut conn, "load_usec_p99") > 0);
    assert!(conn.info("flash", "flash_hit_ratio").parse::<f64>().unwrap() < 0.9);

    wait_unloaded(&mut conn, KEYS);
    let listed = member.ask("/v1/tenants").unwrap().json()["tenants"][0].clone();
    assert_eq!(listed["ram"], 16 << 20);
    assert!(listed["flash"]["flash_bytes"].as_u64() >= Some((KEYS * VALUE_BYTES / 2) as u64), "{listed}");
    assert!(run(member, "tenant list").contains("on flash"));
    let page = member.ask("/metrics").unwrap().body;
    assert!(page.contains("\nquorate_tenant_flash_budget_bytes{tenant=\"default\"} 16777216\n"), "{page}");

    run(member, "snapshot");
    ok(&mut conn, &format!("CONFIG SET maxmemory {}", KEYS * VALUE_BYTES / 2));
    refuses(member, "tenant set default --ram 0", "maxmemory");
    ok(&mut conn, "CONFIG SET maxmemory 0");
    run(member, "tenant set default --ram 0");
    member.wait_settled();
    assert_eq!(figure(&mut conn, "data_bytes"), 0);
    check(&mut conn, 0..KEYS);

    // The next checkpoint has the keys themselves again.
    run(member, "snapshot");
    wait_until("no block is left", || fs::read_dir(member.dir.join("blocks")).ok()?.next().is_none().then_some(()));
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    check(&mut cluster.members[0].conn(), 0..KEYS);
}

/// Three members hold that many keys through a kill, a rebuild, a split, an import, a backup and a restore.
fn holds_its_keys(args: &str, keys: usize) {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args(args));
    let root = cluster.root().display().to_string();
    let is_whole = |cluster: &Cluster, name: &str, password: &str| {
        cluster.wait_placed(0, |_, shards| shards.iter().all(|shard| hosts_of(shard).len() == 3));
        for member in &cluster.members {
            wait_unloaded(&mut log_in_with(member, name, password), keys);
        }
        check(&mut log_in_with(&cluster.members[0], name, password), 0..keys);
        run(&cluster.members[0], &format!("check --tenant {name}"));
    };
    create(&cluster.members[0], "shop --ram 32mb");
    fill(&mut log_in(&cluster.members[0], "shop"), 0..keys / 2);
    run(&cluster.members[1], "snapshot --tenant shop");
    fill(&mut log_in(&cluster.members[0], "shop"), keys / 2..keys);

    cluster.members[1].kill();
    cluster.members[1].start();
    cluster.wait_healthy();
    cluster.members[2].kill();
    fs::remove_dir_all(&cluster.members[2].dir).unwrap();
    tell_to_rebuild(&mut cluster, 2);
    cluster.members[2].start();
    cluster.wait_healthy();
    is_whole(&cluster, "shop", "shop");

    let member = &cluster.members[0];
    reshard(member, "shop 2");
    is_whole(&cluster, "shop", "shop");
    run(member, &format!("export {root}/shop.rdb --tenant shop"));
    run(member, &format!("backup {root}/shop.backup --tenant shop"));
    run(member, "tenant delete shop --yes");

    create(member, "imported --ram 32mb");
    run(member, &format!("import {root}/shop.rdb --tenant imported"));
    is_whole(&cluster, "imported", "imported");
    run(member, &format!("tenant restore restored {root}/shop.backup"));
    is_whole(&cluster, "restored", "shop");
    assert_eq!(figure(&mut log_in_with(member, "restored", "shop"), "ram"), 32 << 20);
}

#[test]
fn three_members_hold_five_times_a_small_budget() {
    holds_its_keys("--flash-test-budget 1572864", 4000);
}

#[test]
#[ignore = "writes 160 MB three times"]
fn three_members_hold_five_times_their_ram() {
    holds_its_keys("", 5 * (32 << 20) / VALUE_BYTES);
}

#[test]
fn a_member_without_a_replica_serves_and_lists_a_tenant_on_flash() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4).args(UNLOAD_ALL));
    create(&cluster.members[0], "shop --ram 16mb");
    let hosts = hosts_of(&cluster.wait_placed(0, |_, shards| shards.len() == 1)[0]);
    let member = &cluster.members[(0..4).find(|at| !hosts.contains(at)).unwrap()];
    let mut conn = log_in(member, "shop");
    fill(&mut conn, 0..100);
    wait_until("the member lists the data on flash", || {
        let listed = member.ask("/v1/tenants").ok()?.json();
        (listed["tenants"][1]["flash"]["flash_bytes"].as_u64()? >= 100 * VALUE_BYTES as u64).then_some(())
    });
    check(&mut conn, 0..100);
    run(member, "tenant set shop --ram 20mb");
    wait_until("the member knows the new value", || (figure(&mut conn, "ram") == 20 << 20).then_some(()));
    assert_eq!(figure(&mut conn, "data_bytes"), 0);
}

#[test]
fn sites_copy_and_merge_keys_that_are_on_flash() {
    let eu = start_site("eu", UNLOAD_ALL);
    fill(&mut eu.conn(), 0..100);
    ok(&mut eu.conn(), "SET visits 1");
    let sites = pair(eu, start_site("us", UNLOAD_ALL));
    let mut conns = sites.each_ref().map(Site::conn);
    eventually(&mut conns[1], "DBSIZE", "101");
    conns.iter_mut().for_each(|conn| wait_unloaded(conn, 100));
    partition(&sites);
    for (conn, line) in conns.iter_mut().zip(["DEL key:0", "DEL key:1"]) {
        assert_eq!(conn.cmd("INCRBY visits 2").unwrap(), Value::Int(3));
        assert_eq!(conn.cmd(line).unwrap(), Value::Int(1));
    }
    heal(&sites);
    settle(&sites);
    for conn in &mut conns {
        has(conn, "visits", "5");
        assert_eq!(conn.cmd("EXISTS key:0 key:1").unwrap(), Value::Int(0));
        check(conn, 2..100);
    }
}
