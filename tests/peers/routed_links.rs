//! A tenant with several shards follows a real Redis, and imports files. Four shards own one each of the keys a, b, c
//! and d.

use quorate_testkit::ports::PortBlock;
use quorate_testkit::resp::encode;
use quorate_testkit::{Cluster, RedisServer, Value, wait_until};

use crate::links::{SOURCE, assert_same, fill, follow, quorate, reshard, run, sharded, wait_for_status};

/// Commands across shards that depend on each other, and on the commands between them.
const ACROSS: &str = "RPUSH a 1 2 3 4 5 6 7 8 9|RPOPLPUSH a b|LPOP a 2|LMOVE a b LEFT RIGHT|LMOVE b c RIGHT LEFT|LREM a 1 8|\
    RPOPLPUSH a b|PEXPIREAT b 4000000000000|RENAME b d|COPY d b DB 1|SWAPDB 0 1|RPOPLPUSH b a|SWAPDB 0 1|\
    SADD {a}s x y z|SMOVE {a}s {b}s x|MSET {c}s 1 {d}s 2|SUNIONSTORE {c}s {a}s {b}s|SINTERSTORE {d}s {a}s {b}s|\
    RPOPLPUSH L {a}l|RPOP L 3|RPOPLPUSH L {b}l|RENAME X {a}x|RENAME {a}x {b}x|RENAME H {a}h|RENAME {a}h {b}h";

fn import(group: &Cluster, file: &[u8]) -> Result<String, String> {
    let path = group.root().join("file.aof");
    std::fs::write(&path, file).unwrap();
    quorate(group, &format!("import {} --replace", path.display()))
}

fn resp(lines: &str) -> Vec<u8> {
    lines.split('|').flat_map(|line| encode(&Vec::from_iter(line.split(' ')))).collect()
}

#[test]
fn commands_across_shards_are_followed_and_imported() {
    for args in ["", "--flash-test-budget 0"] {
        let (source, group) = (RedisServer::start(&mut PortBlock::take(), &SOURCE), sharded(1, 4, args));
        let mut theirs = source.conn();
        fill(&mut theirs);
        run(&mut theirs, &["SAVE"]);
        let mut file = std::fs::read(source.dir().join("dump.rdb")).unwrap();
        follow(&group, &format!("redis://{}", source.addr));
        run(&mut theirs, &Vec::from_iter(format!("MULTI|{ACROSS}|EXEC").split('|')));
        assert!(quorate(&group, "follow verify").unwrap().contains(": 0 differ"));
        quorate(&group, "follow promote --writers-stopped").unwrap();
        assert_same(source.addr, group.members[0].client);

        // Each script ends a transaction within one request of the import.
        let script = "redis.call('incrby',KEYS[2],redis.call('incr',KEYS[1]))";
        let sha1 = theirs.call(&["SCRIPT", "LOAD", script]).unwrap().as_text().unwrap();
        let scripts =
            format!("EVAL {script} 2 {{a}}n {{b}}n|INCR {{b}}n|EVALSHA {sha1} 2 {{b}}n {{c}}n|RENAME {{c}}n {{d}}n");
        scripts.split('|').for_each(|line| _ = theirs.call(&Vec::from_iter(line.split(' '))).unwrap());
        file.extend(resp(&format!("{ACROSS}|{scripts}")));
        import(&group, &file).unwrap();
        let said = import(&group, &resp("SET c 1|RENAME a b")).unwrap_err();
        assert!(said.contains("cannot apply RENAME \"a\": no such key"), "{said}");
        assert_same(source.addr, group.members[0].client);
    }
}

#[test]
fn shards_stop_at_the_same_command_and_continue_without_a_full_copy() {
    let (source, group) = (RedisServer::start(&mut PortBlock::take(), &SOURCE), sharded(1, 4, ""));
    let (mut theirs, mut ours) = (source.conn(), group.members[0].conn());
    run(&mut ours, &["CONFIG SET proto-max-bulk-len 4mb"]);
    follow(&group, &format!("redis://{}", source.addr));
    let counts = "INCR a|INCR b|INCR c|INCR d";
    let failing = ["SETRANGE {a}1 5000000 x", "SETRANGE {b}2 70000000 x", "RENAME {b}2 {c}2"];
    let lines: String = failing.iter().map(|line| format!("{line}|{counts}|")).collect();
    run(&mut theirs, &Vec::from_iter(format!("MULTI|{counts}|{lines}EXEC").split('|')));
    let counted =
        |count: &str| group.members[0].conn().cmd("MGET a b c d").unwrap().items() == [count; 4].map(Value::bulk);
    wait_for_status(&group, "cannot apply SETRANGE \"{a}1\"");
    assert!(counted("1"));
    quorate(&group, "follow skip").unwrap();
    wait_for_status(&group, "cannot apply SETRANGE \"{b}2\"");
    assert!(counted("2"));
    run(&mut ours, &["CONFIG SET proto-max-bulk-len 512mb"]);
    quorate(&group, "follow resume").unwrap();
    wait_for_status(&group, "more than 32 MB");
    assert!(counted("3"));
    reshard(&group, 1);
    quorate(&group, "follow resume").unwrap();
    wait_until("it has all commands", || counted("4").then_some(()));
    reshard(&group, 2);
    let said = quorate(&group, "follow verify").unwrap_err();
    assert!(said.contains("6 keys: 1 differ") && said.contains("\"{a}1\" in database 0 differs"), "{said}");
    assert_eq!(theirs.info("stats", "sync_full"), "1");
}

#[test]
fn eight_shards_log_an_import_once() {
    let file: Vec<u8> = (0..20_000).flat_map(|n| resp(&format!("SET key:{n} {n:0200}"))).collect();
    let [one, eight] = [1, 8].map(|shards| {
        let group = sharded(1, shards, "");
        let logged = || -> f64 {
            let page = group.members[0].ask("/metrics").unwrap().body;
            page.lines().find_map(|line| line.strip_prefix("quorate_log_batch_bytes_sum ")?.parse().ok()).unwrap()
        };
        let before = logged();
        import(&group, &file).unwrap();
        assert_eq!(group.members[0].conn().cmd("DBSIZE").unwrap(), Value::Int(20_000));
        logged() - before
    });
    println!("the file has {} bytes; one shard logs {one}, and eight log {eight}", file.len());
    assert!(one >= file.len() as f64 && eight <= 1.2 * one);
}
