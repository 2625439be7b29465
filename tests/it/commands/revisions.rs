//! OBJECT REVISION and the conditions of EXEC: through any member, across shards, and after a restore.

use quorate_testkit::cli::{run, said};
use quorate_testkit::replies::{fails, has, ok};
use quorate_testkit::tenants::{create, log_in, log_in_with, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use crate::BINARY;
use crate::common::{one_member, quorate, three_members};

/// With four shards, each is in another one.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

fn until_revisions_work(conn: &mut Conn) {
    wait_until("the level has risen", || conn.cmd("OBJECT REVISION x").ok().filter(|reply| reply.error().is_none()));
}

fn revision(conn: &mut Conn, key: &str) -> i64 {
    conn.cmd(&format!("OBJECT REVISION {key}")).unwrap().as_int().unwrap()
}

fn exec(conn: &mut Conn, commands: &[&str], conditions: &str) -> Value {
    ok(conn, "MULTI");
    for command in commands {
        assert_eq!(conn.cmd(command).unwrap().error(), None, "{command}");
    }
    conn.cmd(&format!("EXEC {conditions}")).unwrap()
}

/// Whether a transaction runs under these conditions. One that only reads must agree with one that writes.
fn holds(conn: &mut Conn, conditions: &str) -> bool {
    let [read, written] = ["GET b", "SET c written"].map(|command| {
        let reply = exec(conn, &[command], conditions);
        assert_eq!(reply.error(), None, "{conditions}");
        !reply.items().is_empty()
    });
    assert_eq!(read, written, "{conditions}");
    written
}

fn check_conditions(conn: &mut Conn) {
    ok(conn, "MSET a 1 b 2");
    conn.cmd("SADD set member").unwrap();
    let present = revision(conn, "a");

    assert!(holds(conn, &format!("IFREV a {present} ifeq b 2 IFNE a 2 XX set NX d IFREV d 0 IFNE d 1")));
    for false_one in ["IFREV a 0", "IFEQ a 2", "IFEQ d 1", "IFNE b 2", "NX a", "XX d"] {
        assert!(!holds(conn, &format!("XX a {false_one} XX b")));
    }
    ok(conn, "SET a 1");
    assert!(!holds(conn, &format!("IFREV a {present}")));

    for invalid in ["IFEQ set member", "IFEQ a", "IFREV a -1", "IFREV a x", "NX", "MAYBE a"] {
        for command in ["GET b", "DEL b"] {
            let reply = exec(conn, &[command], invalid);
            assert!(reply.error().is_some_and(|error| error.starts_with("EXECABORT")), "{invalid}: {reply:?}");
        }
    }
    has(conn, "b", "2");
}

#[test]
fn conditions_work_through_each_member_with_one_shard_and_with_four() {
    let cluster = three_members();
    until_revisions_work(&mut cluster.members[0].conn());
    cluster.members.iter().for_each(|member| check_conditions(&mut member.conn()));

    reshard(&cluster.members[0], "default 4");
    cluster.members.iter().for_each(|member| check_conditions(&mut member.conn()));
}

#[test]
fn conditions_work_on_flash_and_through_a_member_without_a_replica() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4).args("--flash-test-budget 0"));
    until_revisions_work(&mut cluster.members[0].conn());
    create(&cluster.members[0], "shop --ram 64mb");
    cluster.members.iter().for_each(|member| check_conditions(&mut log_in(member, "shop")));
}

#[test]
fn a_condition_needs_the_permission_to_read_its_key_in_the_first_database() {
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    until_revisions_work(&mut conn);
    ok(&mut conn, "MSET secret 1 open 1");
    ok(&mut conn, "ACL SETUSER app on >pass +@all ~open %W~secret");
    ok(&mut conn, "AUTH app pass");

    let refused = exec(&mut conn, &["DEL open"], "XX open IFEQ secret 1");
    assert!(refused.error().is_some_and(|error| error.contains("NOPERM")), "{refused:?}");
    fails(&mut conn, "EXEC XX open", "ERR EXEC without MULTI");
    assert_eq!(exec(&mut conn, &["SELECT 1", "SET open 2"], "IFEQ open 1").items().len(), 2);
}

#[test]
fn a_script_on_several_shards_gets_the_true_revision_or_an_error() {
    let cluster = one_member("");
    reshard(&cluster.members[0], "default 4");
    let mut conn = cluster.members[0].conn();
    ok(&mut conn, "MSET a 1 b 2 c 3 d 4");
    (0..2).for_each(|_| ok(&mut conn, "SWAPDB 0 1"));

    let mut errors = 0;
    for key in KEYS {
        let ask = format!("return redis.call('OBJECT', 'REVISION', '{key}')");
        let unchanged = conn.cmd(&format!("EVAL \"redis.call('GET', 'a') {ask}\" 4 a b c d")).unwrap();
        assert_eq!(unchanged, Value::Int(revision(&mut conn, key)));

        match conn.cmd(&format!("EVAL \"redis.call('INCR', '{key}') {ask}\" 4 a b c d")).unwrap() {
            Value::Int(seen) => assert_eq!(seen, revision(&mut conn, key)),
            reply => errors += usize::from(reply.error().unwrap().contains("one hash tag")),
        }
    }
    assert!(errors > 0, "all keys are in one shard");
}

/// The highest revision that the test has seen for each of [`KEYS`].
struct Tokens([i64; 4]);

impl Tokens {
    /// Checks that no revision has gone back, and that a write gets a higher one.
    fn check(&mut self, conn: &mut Conn, after: &str) {
        until_revisions_work(conn);
        for (key, highest) in KEYS.iter().zip(&mut self.0) {
            let present = revision(conn, key);
            assert!(present >= *highest, "{key} has gone back from {highest} to {present} after {after}");

            let commands = [format!("SET {key} x"), format!("OBJECT REVISION {key}")];
            let replies = exec(conn, &[&commands[0], &commands[1]], &format!("IFREV {key} {present}"));
            *highest = replies.items()[1].as_int().unwrap();
            assert!(*highest > present && *highest < 1 << 53, "{key} has the token {highest} after {after}");
        }
    }
}

fn offline(member: &mut Member, line: &str) {
    let output = quorate(&Vec::from_iter(format!("{line} --dir {}", member.dir.display()).split(' ')));
    assert!(output.status.success(), "{}", said(&output));
    member.start();
    member.wait_ready();
}

#[test]
fn tokens_rise_through_swapdb_a_resharding_an_import_a_restore_and_a_recovery() {
    let mut cluster = one_member("");
    let backup = cluster.root().join("backup").display().to_string();
    let export = cluster.root().join("export.rdb").display().to_string();
    let member = &mut cluster.members[0];
    let mut conn = member.conn();
    let mut tokens = Tokens([0; 4]);
    for line in ["SELECT 1", "MSET a 1 b 2 c 3 d 4", "SELECT 0", "MSET a 1 b 2 c 3 d 4"] {
        ok(&mut conn, line);
    }
    tokens.check(&mut conn, "the start");
    run(member, &format!("backup {backup}"));
    run(member, &format!("export {export}"));

    for shards in [4, 2, 3] {
        ok(&mut conn, "SWAPDB 0 1");
        reshard(member, &format!("default {shards}"));
        tokens.check(&mut conn, &format!("a swap, and a change to {shards} shards"));
    }
    run(member, &format!("import {export} --replace"));
    tokens.check(&mut conn, "an import");

    for (name, options) in [("whole", ""), ("streamed", " --shards 2")] {
        let printed = run(member, &format!("tenant restore {name} {backup} --from default{options}"));
        let password = printed.split_once("once:").unwrap().1.split_whitespace().next().unwrap();
        tokens.check(&mut log_in_with(member, name, password), "the restore of a tenant");
    }

    let mut restored = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let member = &mut restored.members[0];
    offline(member, &format!("restore {backup}"));
    tokens.check(&mut member.conn(), "a restore");

    // The copy of the directory stands for a survivor that lacks the last writes.
    member.kill();
    let survivor = member.dir.with_extension("survivor");
    assert!(std::process::Command::new("cp").arg("-a").arg(&member.dir).arg(&survivor).status().unwrap().success());
    member.start();
    member.wait_ready();
    tokens.check(&mut member.conn(), "a restart");
    member.kill();
    std::fs::remove_dir_all(&member.dir).unwrap();
    std::fs::rename(&survivor, &member.dir).unwrap();
    offline(member, "recover --accept-data-loss");
    tokens.check(&mut member.conn(), "a recovery");
}
