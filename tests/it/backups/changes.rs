//! The change log: CHANGES, a remote copy, and recovery to a point in time. Also imports without a Redis.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use quorate_testkit::cli::{run, said, try_run};
use quorate_testkit::replies::{changes, fails, ok};
use quorate_testkit::resp::encode;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use crate::BINARY;
use crate::common::{group, quorate};

#[test]
fn changes_has_every_write_once_on_every_member_or_says_that_it_lacks_some() {
    let mut cluster = group(3, "");
    let mut conn = cluster.members[0].conn();
    fails(&mut conn, "CHANGES none 0", "ERR the change log is off");
    ok(&mut conn, "CONFIG SET change-log yes");
    let exported = run(&cluster.members[1], &format!("export {}/a.rdb --json", cluster.root().display()));
    let exported: serde_json::Value =
        serde_json::Deserializer::from_str(&exported).into_iter().next().unwrap().unwrap();
    let (id, first) = (exported["change_id"].as_str().unwrap(), exported["change_index"].as_i64().unwrap());
    let expected: Vec<_> = (0..10).map(|n| format!("SET k{n} xxxxxxxxx")).collect();
    for n in 0..10 {
        ok(&mut conn, &format!("SET k{n} {}", "x".repeat(1 << 20)));
        if n == 6 {
            cluster.wait_caught_up();
            run(&cluster.members[2], "snapshot");
        }
    }
    cluster.members[2].kill();
    cluster.members[2].start();
    cluster.wait_healthy();
    cluster.wait_caught_up();
    for member in &cluster.members {
        assert_eq!(changes(&mut member.conn(), id, first).0, expected);
    }

    let (mut waiting, last) = (cluster.members[1].conn(), changes(&mut conn, id, first).1);
    waiting.send(&["CHANGES", id, &last.to_string(), "BLOCK", "0"]).unwrap();
    ok(&mut conn, "CONFIG SET change-log-bytes 1mb");
    ok(&mut conn, "SET last 1");
    assert_eq!(waiting.read().unwrap().items().len(), 1);
    wait_until("old changes are removed", || {
        conn.cmd(&format!("CHANGES {id} {first} COUNT 1")).unwrap().error()?.starts_with("TRIMMED").then_some(())
    });
    fails(&mut conn, &format!("CHANGES other {last}"), "TRIMMED");
    run(&cluster.members[0], "check");
    ok(&mut conn, "CONFIG SET change-log no");
    wait_until("its files are removed", || {
        fs::read_dir(cluster.members[0].dir.join("changes")).unwrap().next().is_none().then_some(())
    });
}

#[test]
fn a_remote_copy_serves_reads_and_takes_over_after_a_disaster() {
    let (mut source, copy) = (group(3, "--change-log yes"), group(1, "--change-log yes"));
    let (leader, follower) = (source.leader(), source.follower());
    let (mut there, mut here) = (source.members[follower].conn(), copy.members[0].conn());
    let mut increment_until_copied = |n: i64| {
        assert_eq!(there.cmd("INCR n").unwrap(), Value::Int(n));
        wait_until("the copy has it", || (here.cmd("GET n").unwrap() == Value::bulk(n.to_string())).then_some(()));
    };
    let itself =
        quorate(&["follow", "start", &copy.members[0].client.to_string(), "--admin", &copy.members[0].admin_url()]);
    assert!(said(&itself).contains("cannot follow itself"), "{}", said(&itself));
    run(&copy.members[0], &format!("follow start {}", source.members[leader].client));
    (1..=2).for_each(&mut increment_until_copied);
    source.members[leader].kill();
    increment_until_copied(3);
    assert_eq!(copy.members[0].output().matches("loads all data").count(), 1);
    assert!(run(&copy.members[0], "follow verify").contains("1 keys: 0 differ"));
    assert!(run(&copy.members[0], "status").contains("follows another server"));
    let (backup, mut restored) =
        (copy.root().join("copy.backup"), Cluster::prepare(ClusterOptions::new(BINARY).members(1)));
    run(&copy.members[0], &format!("backup {}", backup.display()));
    assert!(
        quorate(&["restore", backup.to_str().unwrap(), "--dir", restored.members[0].dir.to_str().unwrap()])
            .status
            .success()
    );
    restored.members[0].start();
    restored.members[0].wait_ready();
    assert_eq!(restored.members[0].conn().cmd("DECR n").unwrap(), Value::Int(2), "a restored group follows nobody");

    source.members.iter_mut().filter(|member| member.is_running()).for_each(Member::kill);
    assert!(!quorate(&["follow", "promote", "--admin", &copy.members[0].admin_url()]).status.success());
    fails(&mut here, "INCR n", "READONLY");
    assert!(run(&copy.members[0], "follow promote --force").contains("later changes are lost"));
    assert_eq!(here.cmd("INCR n").unwrap(), Value::Int(4));

    // The way back, with a planned cut-over.
    let back = group(1, "");
    run(&back.members[0], &format!("follow start {}", copy.members[0].client));
    wait_until("it follows", || run(&back.members[0], "follow status").contains("following").then_some(()));
    assert!(run(&back.members[0], "follow promote").contains("CONFIG SET read-only no"));
    fails(&mut here, "INCR n", "READONLY");
    assert_eq!(back.members[0].conn().cmd("INCR n").unwrap(), Value::Int(5));
}

#[test]
fn recovery_to_a_point_in_time_undoes_a_flushall() {
    let backups = tempfile::tempdir().unwrap();
    let mut cluster = group(1, &format!("--change-log yes --backup-dir {}", backups.path().display()));
    let mut conn = cluster.members[0].conn();
    let find = |suffix: &str| {
        let files = fs::read_dir(backups.path()).unwrap().map(|file| file.unwrap().path().display().to_string());
        files.filter(|path| path.ends_with(suffix)).min()
    };
    let backup = wait_until("there is a backup", || find(".backup"));
    for line in ["SADD s a b c d", "SPOP s", "SET a 1 EX 1000", "XADD x * f v"] {
        conn.cmd(line).unwrap();
    }
    let look = |conn: &mut Conn| {
        ["SORT s ALPHA", "PEXPIRETIME a", "XRANGE x - +", "DBSIZE"].map(|line| conn.cmd(line).unwrap())
    };
    let (before, index) = (look(&mut conn), conn.info("replication", "change_log_index"));
    let time =
        chrono::DateTime::from_timestamp_micros(conn.info("server", "server_time_usec").parse().unwrap()).unwrap();
    wait_until("the member's clock has passed that time", || {
        let now: i64 = conn.info("server", "server_time_usec").parse().unwrap();
        (now > time.timestamp_micros() + 100_000).then_some(())
    });
    ok(&mut conn, "FLUSHALL");
    let archive = wait_until("the changes are beside the backup", || {
        find("-changes").filter(|dir| fs::read_dir(dir).unwrap().next().is_some())
    });
    cluster.members[0].stop();

    let (own, dir) = (cluster.root().join("changes"), cluster.members[0].dir.clone());
    fs::rename(dir.join("changes"), &own).unwrap();
    for (changes, until) in [(&archive[..], index), (own.to_str().unwrap(), time.to_rfc3339())] {
        fs::remove_dir_all(&dir).unwrap();
        let output =
            quorate(&["restore", &backup, "--dir", dir.to_str().unwrap(), "--changes", changes, "--until", &until]);
        assert!(output.status.success(), "{}", said(&output));
        cluster.members[0].command_mut().retain(|word| word != "--bootstrap");
        cluster.members[0].start();
        cluster.members[0].wait_ready();
        assert_eq!(look(&mut cluster.members[0].conn()), before);
        ok(&mut cluster.members[0].conn(), "SET writable yes");
        cluster.members[0].kill();
    }
}

#[test]
fn recovery_to_a_point_in_time_revives_no_revoked_user() {
    let mut cluster = group(1, "--change-log yes");
    let member = &cluster.members[0];
    wait_until("it has two shards", || try_run(member, "tenant set default --shards 2").ok());
    let mut conn = member.conn();
    for name in ["kept", "deleted", "changed"] {
        ok(&mut conn, &format!("ACL SETUSER {name} on >secret ~* +@all"));
    }
    let backup = cluster.root().join("backup").display().to_string();
    run(member, &format!("backup {backup}"));

    ok(&mut conn, "ACL SETUSER kept on");
    ok(&mut conn, "ACL SETUSER changed resetpass >other");
    assert_eq!(conn.cmd("ACL DELUSER deleted").unwrap(), Value::Int(1));
    let id = conn.info("replication", "change_log_id");
    let before = conn.info("replication", "change_log_index").parse().unwrap();
    ok(&mut conn, "SET k v");
    wait_until("the change log has the write", || {
        changes(&mut conn, &id, before).0.iter().position(|line| line == "SET k v")
    });

    let has_only_kept = |member: &Member, prefix: &str| {
        for name in ["deleted", "changed"] {
            fails(&mut member.conn(), &format!("AUTH {prefix}{name} secret"), "WRONGPASS");
        }
        let mut conn = member.conn();
        ok(&mut conn, &format!("AUTH {prefix}kept secret"));
        assert_eq!(conn.cmd("GET k").unwrap(), Value::bulk("v"));
    };
    let changes = member.dir.join("changes").display().to_string();
    cluster.members[0].stop();

    let mut copy = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let member = &mut copy.members[0];
    let output = said(&quorate(&["restore", &backup, "--dir", member.dir.to_str().unwrap(), "--changes", &changes]));
    assert!(output.contains("they are disabled: changed, deleted."), "{output}");
    member.start();
    member.wait_ready();
    has_only_kept(member, "");

    run(member, &format!("tenant restore shop {backup} --from default --changes {changes}"));
    has_only_kept(member, "shop.");
}

#[test]
fn a_promoted_copy_has_the_event_rules_and_the_bloom_settings_of_its_source() {
    let (mut source, copy) = (group(1, "--change-log yes --bf-initial-size 777"), group(1, ""));
    let member = &copy.members[0];
    wait_until("it has two shards", || try_run(member, "tenant set default --shards 2").ok());
    let (mut there, mut here) = (source.members[0].conn(), member.conn());
    ok(&mut there, "EVENTSTREAM CREATE first PREFIX 1 cart: EVENTS 1 expired VALUES MAXLEN 99");
    run(member, &format!("follow start {}", source.members[0].client));
    wait_until("it follows", || run(member, "follow status").find("following"));

    ok(&mut there, "SELECT 3");
    ok(&mut there, "EVENTSTREAM CREATE later");
    wait_until("the link has stored the rule", || {
        (member.output().matches("follows its source").count() > 1).then_some(())
    });
    let rules = |conn: &mut Conn| {
        ["SELECT 3", "EVENTSTREAM LIST", "SELECT 0", "EVENTSTREAM LIST"].map(|line| conn.cmd(line).unwrap())
    };
    let expected = rules(&mut there);

    there.cmd("BF.ADD filter a").unwrap();
    ok(&mut there, "SET cart:1 books PX 3000");
    ok(&mut there, "SET last 1");
    wait_until("the copy has it", || (here.cmd("GET last").unwrap() == Value::bulk("1")).then_some(()));
    assert_eq!(here.cmd("BF.INFO filter").unwrap(), there.cmd("BF.INFO filter").unwrap());
    source.members[0].kill();

    wait_until("the key is due", || (here.cmd("GET cart:1").unwrap() == Value::Null).then_some(()));
    run(member, "follow promote --force");
    assert_eq!(rules(&mut here), expected);
    wait_until("its expiry is an event", || (here.cmd("XLEN first").unwrap() == Value::Int(1)).then_some(()));
}

#[test]
fn an_import_survives_the_death_of_leaders_and_is_invisible_meanwhile() {
    let mut cluster = group(3, "");
    let mut import = Command::new(BINARY);
    import.args(["import", "-", "--admin", &cluster.members[0].admin_url()]).stdin(Stdio::piped());
    let mut import = import.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    for _ in 0..2 {
        input.write_all(&encode(&["INCR", "n"]).repeat(20_000)).unwrap();
        let leader = cluster.leader();
        cluster.members[leader].kill();
        // Larger than a request.
        input.write_all(&encode(&["APPEND", "long", &"x".repeat(5 << 20)])).unwrap();
        cluster.members[leader].start();
        cluster.wait_healthy();
        assert_eq!(cluster.members[leader].conn().cmd("DBSIZE").unwrap(), Value::Int(0));
    }
    drop(input);
    let output = import.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    let mut conn = cluster.members[0].conn();
    assert_eq!(
        [conn.cmd("GET n").unwrap(), conn.cmd("STRLEN long").unwrap()],
        [Value::bulk("40000"), Value::Int(10 << 20)]
    );
    run(&cluster.members[0], "check");
}

#[test]
fn a_file_of_redis_in_the_wrong_place_gets_advice_and_a_backup_goes_to_a_pipe() {
    let cluster = group(1, "");
    let root = cluster.root();
    let rdb = root.join("dump.rdb");
    let backup = root.join("piped.backup");
    fs::write(&rdb, b"REDIS0003\x00\x01k\x01v\xff").unwrap();
    let advice = format!("quorate import {}", rdb.display());
    assert!(
        said(&quorate(&["restore", rdb.to_str().unwrap(), "--dir", root.join("new").to_str().unwrap()]))
            .contains(&advice)
    );
    assert!(run(&cluster.members[0], &advice["quorate ".len()..]).contains("Imported 1 keys"));

    fs::write(&backup, quorate(&["backup", "-", "--admin", &cluster.members[0].admin_url()]).stdout).unwrap();
    assert!(quorate(&["backup", "verify", backup.to_str().unwrap()]).status.success());
}
