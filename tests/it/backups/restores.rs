//! Restores that stream, and imports of backups.

use std::fs;

use quorate_testkit::backups::{take_backups, wait_file};
use quorate_testkit::cli::{refuses, run, said, try_run};
use quorate_testkit::flash::{check, figure, fill, value, wait_for_level, wait_unloaded};
use quorate_testkit::replies::{has, ok, shown};
use quorate_testkit::tenants::{create, log_in, log_in_with, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};

use super::helpers::wait_archived;
use crate::BINARY;
use crate::common::quorate;

fn start(members: usize) -> (Cluster, String) {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(members));
    wait_for_level(&cluster.members[0]);
    let file = cluster.root().join("all.backup").display().to_string();
    (cluster, file)
}

/// The replies to commands that must succeed.
#[track_caller]
fn all(conn: &mut Conn, lines: &str) -> Vec<String> {
    let replies = Vec::from_iter(lines.split("; ").map(|line| shown(conn, line)));
    assert_eq!(replies.iter().find(|reply| reply.starts_with('-')), None, "{lines}");
    replies
}

#[test]
fn a_restore_into_shards_keeps_values_metadata_and_limits() {
    let (cluster, file) = start(1);
    let member = &cluster.members[0];
    create(member, "shop --shards 2");
    let mut conn = log_in(member, "shop");
    let large = "for n = 1, 3000 do local v = string.rep(n, 150) redis.call('hset', KEYS[1], n, v) redis.call('rpush', KEYS[2], v) \
                 redis.call('zadd', KEYS[3], n / 7, n) redis.call('set', '{t}' .. n, n) end";
    all(
        &mut conn,
        &format!("EVAL \"{large}\" 3 {{t}}h {{t}}l {{t}}z; HEXPIRE {{t}}h 9000 FIELDS 1 7; EXPIRE {{t}}l 9000"),
    );
    all(&mut conn, "SETRANGE sparse 3000000 x; XADD x 1-1 f v; XGROUP CREATE x g 0; XREADGROUP GROUP g c STREAMS x >");
    all(
        &mut conn,
        "XGROUP CREATECONSUMER x g idle; SADD s 1 2; SELECT 3; SET \"\" empty; SELECT 0; ACL SETUSER alice on >a +get",
    );
    all(&mut conn, "FUNCTION LOAD \"#!lua name=l\\nredis.register_function('f', function() return 7 end)\"");
    all(&mut conn, "CONFIG SET write-memory-limit 1mb proto-max-bulk-len 1mb");
    let data = "DBSIZE; HLEN {t}h; HMGET {t}h 1 3000; HPEXPIRETIME {t}h FIELDS 2 7 8; LRANGE {t}l 0 -1; PEXPIRETIME {t}l; \
                ZRANGE {t}z 0 -1 WITHSCORES; GET {t}77; BITPOS sparse 1; XINFO STREAM x FULL; SMEMBERS s; FUNCTION LIST; SELECT 3; GET \"\"";
    let metadata = "ACL LIST; CONFIG GET write-memory-limit; CONFIG GET proto-max-bulk-len; CONFIG GET maxmemory";
    // The tenant exceeds this quota.
    run(member, "tenant set shop --maxmemory 2mb");
    run(member, &format!("backup {file}"));
    let expected = [data, metadata].map(|lines| all(&mut conn, lines));

    run(member, &format!("tenant restore copy {file} --from shop --shards 3"));
    let mut copy = log_in_with(member, "copy", "shop");
    assert!(all(&mut copy, data) == expected[0]);
    assert_eq!(all(&mut copy, metadata), expected[1]);
    assert_eq!(run(member, "shard list").matches("copy").count(), 4);

    assert!(run(member, &format!("import {file} --from shop")).contains("3007 keys, 1 function"));
    assert!(all(&mut member.conn(), data) == expected[0]);
    assert!(try_run(member, &format!("import {file} --from shop")).unwrap_err().contains("pass --replace"));
}

#[test]
fn a_restore_that_fails_leaves_no_tenant() {
    let (cluster, file) = start(1);
    let (member, root) = (&cluster.members[0], cluster.root().display());
    create(member, "shop");
    fill(&mut log_in(member, "shop"), 0..100);
    run(member, &format!("backup {file}"));
    let restore = format!("tenant restore copy {file} --from shop --shards 2");
    refuses(member, &format!("tenant restore copy {file} --shards 2"), "--from: default, shop");
    refuses(member, &format!("tenant restore shop {file} --shards 2"), "is in use");
    refuses(member, &format!("{restore}00"), "1 to 128 shards");
    refuses(member, &format!("{restore} --changes {root}"), "the change log was off");
    refuses(member, &format!("tenant restore copy - --changes {root}"), "regular file");
    refuses(member, &format!("import {file} {file} --from shop"), "one backup");
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    assert!(try_run(member, &restore).unwrap_err().contains("incomplete"));

    // The metadata fits, but not the keys.
    fill(&mut log_in(member, "shop"), 0..12_000);
    fs::remove_file(&file).unwrap();
    run(member, &format!("backup {file}"));
    let (small, _) = start(1);
    let member = &small.members[0];
    member.wait_settled();
    let used: u64 = member.conn().info("memory", "used_memory").parse().unwrap();
    ok(&mut member.conn(), &format!("CONFIG SET maxmemory {}", used + (10 << 20)));
    let failure = try_run(member, &restore).unwrap_err();
    assert!(failure.contains("maxmemory") && failure.contains("deleted again"), "{failure}");
    wait_until("its shards are gone", || (!run(member, "shard list").contains("copy")).then_some(()));
}

#[test]
fn shards_on_flash_are_backed_up_restored_and_exported() {
    const KEYS: usize = 1000;
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args("--flash-test-budget 0"));
    let (member, root) = (&cluster.members[0], cluster.root().display());
    wait_for_level(member);
    create(member, "shop --ram 64mb --shards 2");
    fill(&mut log_in(member, "shop"), 0..KEYS);
    wait_unloaded(&mut log_in(member, "shop"), KEYS);
    run(member, &format!("backup {root}/shop.backup --tenant shop"));
    run(member, &format!("tenant restore copy {root}/shop.backup --shards 4"));
    let mut copy = log_in_with(member, "copy", "shop");
    wait_unloaded(&mut copy, KEYS);
    assert_eq!(figure(&mut copy, "ram"), 64 << 20);
    run(member, &format!("export {root}/copy.rdb --tenant copy"));
    run(member, &format!("import {root}/copy.rdb"));
    check(&mut member.conn(), 0..KEYS);
}

#[test]
fn a_sharded_default_is_recovered_to_a_point_in_time_in_three_ways() {
    let (mut cluster, _) = start(1);
    take_backups(&mut cluster, 0);
    let member = &cluster.members[0];
    reshard(member, "default 2");
    let mut conn = member.conn();
    all(&mut conn, "RPUSH a 1 2 3; SET c old; SET renewed 1 EX 5000; CONFIG SET change-log yes");
    let backup = wait_file(member, ".backup");
    all(&mut conn, "LMOVE a b LEFT LEFT; RENAME c d; PERSIST renewed; MULTI; INCR e; INCR f; EXEC");
    reshard(member, "default 3");
    all(&mut conn, "LMOVE a b LEFT LEFT; SWAPDB 0 1; SET last 1");
    let (changes, index) = wait_archived(member, "-changes", "last");
    let reads = "DBSIZE; SELECT 1; DBSIZE; LRANGE a 0 -1; LRANGE b 0 -1; MGET c d e f; TTL renewed; FUNCTION LIST";
    let expected = all(&mut conn, reads);
    ok(&mut conn, "FLUSHALL");
    wait_archived(member, "-changes", "FLUSHALL");
    let source = format!("{backup} --changes {changes} --until {index}");

    let printed = run(member, &format!("tenant restore copy {source} --shards 4"));
    let password = printed.split_once("once:").unwrap().1.split_whitespace().next().unwrap();
    let mut copy = log_in_with(member, "copy", password);
    assert_eq!(all(&mut copy, reads), expected);
    assert!(shown(&mut copy, "CONFIG GET change-log").contains("yes"));

    let mut new = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let output =
        quorate(&Vec::from_iter(format!("restore {source} --dir {}", new.members[0].dir.display()).split(' ')));
    assert!(output.status.success(), "{}", said(&output));
    new.members[0].start();
    new.members[0].wait_ready();
    assert_eq!(all(&mut new.members[0].conn(), reads), expected);

    all(
        &mut conn,
        "SELECT 0; SET later 1; FUNCTION LOAD \"#!lua name=l\\nredis.register_function('f', function() end)\"",
    );
    run(member, &format!("import {source} --from default --replace"));
    assert_eq!(all(&mut member.conn(), reads), expected);
}

#[test]
#[ignore = "takes minutes"]
fn large_data_six_members_restore_more_than_their_maxmemory_to_before_a_flushall() {
    const MAXMEMORY: usize = 300 << 20;
    let keys = MAXMEMORY * 12 / 10 / value(0).len();
    let (mut source, file) = start(1);
    take_backups(&mut source, 0);
    let member = &source.members[0];
    create(member, "shop");
    let mut conn = log_in(member, "shop");
    ok(&mut conn, "CONFIG SET change-log yes");
    wait_file(member, ".backup");
    fill(&mut conn, 0..keys * 9 / 10);
    run(member, &format!("backup {file}"));
    reshard(member, "shop 2");
    fill(&mut conn, keys * 9 / 10..keys);
    ok(&mut conn, "SET last 1");
    wait_archived(member, "-changes-shop", "last");
    ok(&mut conn, "FLUSHALL");
    let (changes, index) = wait_archived(member, "-changes-shop", "FLUSHALL");
    source.members[0].kill();

    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(6).args(&format!("--maxmemory {MAXMEMORY}")));
    let member = &cluster.members[5];
    wait_for_level(member);
    run(member, &format!("tenant restore shop {file} --shards 8 --changes {changes} --until {}", index - 1));
    let mut conn = log_in(member, "shop");
    assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(keys as i64 + 1));
    has(&mut conn, "last", "1");
    check(&mut conn, 0..keys);
    ok(&mut conn, "SET writable yes");
}
