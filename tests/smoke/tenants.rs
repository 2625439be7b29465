//! Tenants, and their shards, flash and sites.

use std::fs;

use quorate_testkit::dev::Dev;
use quorate_testkit::{Conn, Member, wait_until};

use crate::{BINARY, ask, cluster_of, eventually, expect};

/// Creates the tenant `shop` with these flags.
fn create_shop(member: &Member, flags: &str) {
    let file = member.dir.with_extension("password");
    fs::write(&file, "secret").unwrap();
    ask(member, &format!("tenant create shop {flags} --password-file {}", file.display()));
}

fn log_in(member: &Member) -> Conn {
    let mut conn = member.conn();
    eventually(&mut conn, "AUTH shop.default secret", "OK");
    conn
}

#[test]
fn a_tenant_has_its_own_keys_and_quota_also_on_a_member_without_a_replica() {
    let cluster = cluster_of(4, "");
    create_shop(&cluster.members[0], "--maxmemory 1mb --replicas 3");

    for (count, member) in (1..).zip(&cluster.members) {
        expect(&mut log_in(member), "INCR visits", &count.to_string());
        expect(&mut member.conn(), "GET visits", "nil");
    }

    let large = format!("SET large {}", "x".repeat(2 << 20));
    expect(&mut log_in(&cluster.members[0]), &large, "OOM");
    expect(&mut cluster.members[0].conn(), &large, "OK");
}

#[test]
fn keys_stay_usable_together_when_a_tenant_is_split_and_merged() {
    let cluster = cluster_of(3, "");
    let member = &cluster.members[0];
    let mut conn = cluster.members[1].conn();
    expect(&mut conn, "MSET a 1 b 2 job:7:id 0", "OK");

    // `a` and `b` get different shards. The script builds a key name, which needs the colocation rule.
    ask(member, "tenant set default --colocate job:*: --shards 2");
    expect(&mut conn, "RENAME a b", "OK");
    expect(&mut conn, "MGET a b", "nil 1");
    expect(&mut conn, r#"EVAL "return redis.call('incr', 'job:7:' .. ARGV[1])" 1 job:7:id count"#, "1");

    ask(member, "tenant set default --shards 1");
    expect(&mut conn, "MGET b job:7:count", "1 1");
}

#[test]
fn a_tenant_holds_more_data_than_its_ram() {
    let cluster = cluster_of(1, "");
    create_shop(&cluster.members[0], "--ram 16mb");
    let mut conn = log_in(&cluster.members[0]);

    let value = |key: usize| format!("{key:04}").repeat(1 << 16);
    let keys = 0..80;
    keys.clone().for_each(|key| expect(&mut conn, &format!("SET {key} {}", value(key)), "OK"));
    cluster.members[0].wait_settled();
    let [memory, data] = ["flash_memory_bytes", "flash_data_bytes"].map(|name| conn.info("flash", name));
    assert!(memory.parse::<u64>().unwrap() <= 16 << 20 && data != "0", "{memory} in memory, {data} on flash");

    keys.for_each(|key| expect(&mut conn, &format!("GET {key}"), &value(key)));
}

#[test]
fn two_sites_merge_the_writes_of_a_partition() {
    let dev = Dev::start(BINARY.as_ref(), "--sites 2");
    let mut sites = [0, 1].map(|site| Conn::open(dev.client(site, 0)).unwrap());

    dev.run("dev --cut");
    wait_until("the sites are apart", || (dev.ask(0, 0, "/v1/site")["peers"][0]["state"] != "connected").then_some(()));
    expect(&mut sites[0], "INCRBY visits 5", "5");
    expect(&mut sites[1], "INCRBY visits 3", "3");

    dev.run("dev --heal");
    sites.iter_mut().for_each(|site| eventually(site, "GET visits", "8"));
}

#[test]
fn a_capped_tenant_waits_and_gets_no_error() {
    let cluster = cluster_of(1, "");
    create_shop(&cluster.members[0], "--max-requests 20");
    let mut conn = log_in(&cluster.members[0]);

    (1..=10).for_each(|count| expect(&mut conn, "INCR visits", &count.to_string()));
    wait_until("the wait is counted", || (conn.info("stats", "tenant_rate_delay_ms") != "0").then_some(()));
}
