//! RDB files, append-only files and payloads, in both directions between a group and a real Redis.

use std::fs;
use std::path::Path;
use std::process::Command;

use quorate_testkit::ports::PortBlock;
use quorate_testkit::{RedisServer, Value, wait_until};

use crate::links::{assert_same, contents, fill, group, quorate, run};
use crate::pair::BINARY;

/// A Redis that has loaded a file.
fn loaded(ports: &mut PortBlock, file: &Path) -> RedisServer {
    let (dir, name) = (file.parent().unwrap().to_str().unwrap(), file.file_name().unwrap().to_str().unwrap());
    let redis = RedisServer::start(ports, &[("dir", dir), ("dbfilename", name)]);
    wait_until("it has loaded", || redis.conn().cmd("DBSIZE").unwrap().as_int());
    redis
}

fn shell(line: &str) {
    assert!(Command::new("sh").args(["-c", line]).status().unwrap().success(), "{line}");
}

#[test]
fn files_go_in_and_out() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    // With `everysec`, Redis replies before it writes to the file while a sync is slow.
    let redis = RedisServer::start(&mut ports, &[("appendonly", "yes"), ("appendfsync", "always")]);
    let ours = group.members[0].client;
    let (mut conn, dir) = (redis.conn(), redis.dir().display());
    fill(&mut conn);
    run(&mut conn, &["SAVE"]);
    let piped = format!("gzip -c {dir}/dump.rdb | {BINARY} import - --admin {}", group.members[0].admin_url());
    shell(&piped);
    assert_same(redis.addr, ours);

    let server = if format!("{:?}", conn.cmd("INFO server").unwrap().as_text()).contains("valkey_version") {
        "valkey"
    } else {
        "redis"
    };
    quorate(&group, &format!("export {dir}/export.rdb --for {server}")).unwrap();
    assert_same(redis.addr, loaded(&mut ports, &redis.dir().join("export.rdb")).addr);
    assert!(quorate(&group, &format!("export {dir}/6.rdb --for redis-6")).unwrap_err().contains("--lossy"));
    quorate(&group, &format!("export {dir}/6.rdb --for redis-6 --lossy")).unwrap();
    assert_eq!(loaded(&mut ports, &redis.dir().join("6.rdb")).conn().cmd("XLEN X").unwrap(), Value::Int(2999));
    shell(&format!("redis-cli -p {} --functions-rdb {dir}/functions.rdb", ours.port()));
    assert_eq!(contents(loaded(&mut ports, &redis.dir().join("functions.rdb")).addr).len(), 1);

    // Only commands; then a base file and commands.
    for line in ["PING", "BGREWRITEAOF"] {
        run(&mut conn, &[line]);
        wait_until("the rewrite ends", || (conn.info("persistence", "aof_rewrite_in_progress") == "0").then_some(()));
        run(&mut conn, &["INCR n", "EXPIRE n 1000", "SPOP S 3", "PING"]);
        run(&mut group.members[0].conn(), &["FUNCTION FLUSH"]);
        quorate(&group, &format!("import {dir} --replace")).unwrap();
        assert_same(redis.addr, ours);
    }

    // The file that `redis-cli` gets is one for Redis, which only that can load.
    shell(&format!("redis-cli -p {} --rdb {dir}/cli.rdb", ours.port()));
    run(&mut group.members[0].conn(), &["FLUSHALL", "FUNCTION FLUSH"]);
    quorate(&group, &format!("import {dir}/cli.rdb")).unwrap();
    assert_same(redis.addr, ours);
}

#[test]
fn a_bad_file_is_named_and_changes_nothing() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let redis = RedisServer::start(&mut ports, &[]);
    fill(&mut redis.conn());
    run(&mut redis.conn(), &["SAVE"]);
    run(&mut group.members[0].conn(), &["SET ours 1"]);
    let (rdb, path) = (fs::read(redis.dir().join("dump.rdb")).unwrap(), redis.dir().join("input"));
    let mut flipped = rdb.clone();
    *flipped.last_mut().unwrap() ^= 1;
    let set = "*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nb\r\n";
    let before = contents(group.members[0].client);
    for (bytes, flags, error) in [
        (&rdb[..], "", "database 0 of the group is not empty"),
        (&rdb[..rdb.len() / 2], " --replace", "truncated at offset"),
        (&flipped, " --replace", "checksum is wrong"),
        (b"REDIS0099", " --replace", "version 99"),
        (b"REDIS0006\x00\x01k\x80\x7f\xff\xff\xff", " --replace", "in the key \"k\""),
        (b"REDIS0006\x00\x01k\xc3\x01\x80\x10\x00\x00\x00a", " --replace", "compressed string is too long"),
        (b"REDIS0009\x07\x01k\x01\x00\xff\0\0\0\0\0\0\0\0", " --replace", "--skip-unsupported"),
        (b"", " --replace", "it is empty"),
        (b"name,value\nmore,text\n", " --replace", "no RDB file"),
        (format!("{set}*1\r\n$5\r\nMULTI\r\n{set}").as_bytes(), " --replace", "--allow-truncated"),
    ] {
        fs::write(&path, bytes).unwrap();
        let said = quorate(&group, &format!("import {}{flags}", path.display())).unwrap_err();
        assert!(said.contains(error), "{said}");
        assert_eq!(contents(group.members[0].client), before);
    }
    quorate(&group, &format!("import {} --replace --allow-truncated", path.display())).unwrap();
    assert_eq!(group.members[0].conn().cmd("KEYS *").unwrap().items(), [Value::bulk("a")]);
}

#[test]
fn every_type_migrates_in_both_directions() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let (redis, ours) = (RedisServer::start(&mut ports, &[]), group.members[0].client);
    let mut conns = [redis.conn(), group.members[0].conn()];
    fill(&mut conns[0]);
    // Valkey and Redis reject each other's hashes with TTLs.
    conns[0].cmd("HPERSIST h FIELDS 1 f").unwrap();
    // MIGRATE sends relative TTLs.
    run(&mut conns[0], &["PERSIST L", "DEL H"]);
    let before = contents(redis.addr);
    for (conn, to) in conns.iter_mut().zip([ours, redis.addr]) {
        let line = format!("MIGRATE 127.0.0.1 {} \"\" 0 10000 KEYS s sparse l L ints set S h z Z X empty", to.port());
        assert_eq!(conn.cmd(&line).unwrap(), Value::ok());
    }
    assert!(contents(redis.addr) == before);
}

#[test]
#[ignore = "needs the files of other projects in QUORATE_RDB_FILES, and Redis 8.8"]
fn public_rdb_files_give_what_redis_loads() {
    let (group, root) = (group(1, ""), std::env::var("QUORATE_RDB_FILES").expect("QUORATE_RDB_FILES"));
    let list =
        |dir: &Path| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
    let mut files: Vec<_> = list(&Path::new(&root).canonicalize().unwrap()).iter().flat_map(|dir| list(dir)).collect();
    files.retain(|file| file.extension().is_some_and(|suffix| suffix == "rdb"));
    assert!(files.len() > 50, "{files:?}");
    for file in files {
        eprintln!("{}", file.display());
        run(&mut group.members[0].conn(), &["FLUSHALL", "FUNCTION FLUSH"]);
        let imported = quorate(&group, &format!("import {}", file.display()));
        match file.file_name().unwrap().to_str().unwrap() {
            "future_v19.rdb" => assert!(imported.unwrap_err().contains("version 99")),
            "redis_ent_opcode_ram_lru.rdb" => assert!(imported.unwrap_err().contains("Redis Enterprise")),
            // Redis cannot load these without their modules.
            name if name.contains("module") || name == "misc_with_stream.rdb" => {
                assert!(imported.as_ref().err().is_none_or(|said| said.contains("values of modules")), "{imported:?}");
                run(&mut group.members[0].conn(), &["FLUSHALL"]);
                quorate(&group, &format!("import {} --skip-unsupported", file.display())).unwrap();
            }
            _ => {
                imported.unwrap();
                assert_same(loaded(&mut PortBlock::take(), &file).addr, group.members[0].client);
            }
        }
    }
}
