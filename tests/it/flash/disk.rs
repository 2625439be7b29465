//! A full or failing flash disk costs no acknowledged write, and causes no wrong reply.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};

use quorate_testkit::cli::{refuses, run, said, try_run};
use quorate_testkit::damage::{limit, wait_repaired};
use quorate_testkit::flash::{UNLOAD_ALL, VALUE_BYTES, check, figure, fill, value, wait_for_level, wait_unloaded};
use quorate_testkit::process::Process;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, wait_until};

use crate::BINARY;
use crate::common::{one_member, quorate};

#[test]
fn keys_stay_in_memory_while_the_flash_file_cannot_grow() {
    const KEYS: usize = 14_000;
    let args = "--segment-bytes 1mb --flash-ram 16mb";
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1).args(args));
    let member = &mut cluster.members[0];
    // A process that exceeds the limit first gets a signal, which must not end it.
    member.start_through(Path::new("/bin/sh"), &["-c", "trap '' XFSZ; exec \"$@\"", "sh"]);
    member.start();
    member.wait_ready();
    // The files of the log stay below it, and the first segment does not.
    limit(member, Some(4 << 20));
    let mut conn = member.conn();
    fill(&mut conn, 0..KEYS);
    wait_until("the member reports the disk", || {
        let is_reported = run(member, "status").contains("WARNING     cannot write the flash file");
        (is_reported && member.ask("/metrics").ok()?.body.contains("\nquorate_flash_failing 1\n")).then_some(())
    });
    assert!(figure(&mut conn, "memory_bytes") > figure(&mut conn, "budget"));
    check(&mut conn, 0..KEYS);

    limit(member, None);
    wait_unloaded(&mut conn, KEYS);
    assert_eq!(conn.info("flash", "flash_last_write_status"), "ok");
    check(&mut conn, 0..KEYS);
}

#[test]
fn data_above_flash_max_bytes_counts_as_too_much_memory() {
    let cluster = one_member("--flash-max-bytes 1mb");
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    wait_for_level(member);
    fill(&mut conn, 0..1000);
    refuses(member, "tenant set default --ram 16mb", "flash-max-bytes");
    ok(&mut conn, "FLUSHALL");
    run(member, "tenant set default --ram 16mb");
    let mut written = 0;
    wait_until("a write is rejected", || {
        for _ in 0..100 {
            if conn.call(&["SET", &format!("key:{written}"), &value(written)]).unwrap() != Value::ok() {
                return Some(());
            }
            written += 1;
        }
        None
    });
    fails(&mut conn, "SET one more", "OOM command not allowed when the data with flash exceeds 'flash-max-bytes'");
    assert!(run(member, "status").contains("the flash of member 1 is nearly full"));
    check(&mut conn, 0..written);
    ok(&mut conn, "FLUSHALL");
    wait_until("writes are accepted again", || (conn.cmd("SET one more").unwrap() == Value::ok()).then_some(()));
}

/// The segments of `default`.
fn segments_of(member: &Member) -> Vec<PathBuf> {
    let files = fs::read_dir(member.dir.join("blocks")).into_iter().flatten().map(|entry| entry.unwrap().path());
    files.filter(|file| file.extension().is_some()).collect()
}

/// Overwrites a file with zeros.
fn zero(file: &Path) {
    let (size, file) = (fs::metadata(file).unwrap().len(), OpenOptions::new().write(true).open(file).unwrap());
    file.set_len(0).and_then(|()| file.set_len(size)).unwrap();
}

/// Starts three members, and returns them with their leader, which has 100 keys on flash.
fn with_cold_keys(args: &str) -> (Cluster, usize) {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args(UNLOAD_ALL).args(args));
    wait_for_level(&cluster.members[0]);
    let at = cluster.leader();
    let mut conn = cluster.members[at].conn();
    fill(&mut conn, 0..100);
    wait_until("all keys are on flash", || (figure(&mut conn, "data_bytes") >= 100 * VALUE_BYTES).then_some(()));
    (cluster, at)
}

/// Damages all blocks of a member.
fn damage(member: &Member) {
    segments_of(member).iter().for_each(|file| zero(file));
}

#[test]
fn two_of_three_replicas_repair_their_blocks_and_no_client_gets_an_error() {
    let (mut cluster, leader) = with_cold_keys("");
    let follower = (leader + 1) % 3;
    let damaged = [leader, follower];
    let ids = damaged.map(|at| cluster.members[at].id());
    cluster.wait_caught_up();
    for at in damaged {
        run(&cluster.members[at], "snapshot");
        damage(&cluster.members[at]);
    }

    // Both meet the damage in the middle of this entry.
    let mut conn = cluster.members[leader].conn();
    let script = "redis.call('INCR','writes')return(redis.call('GET','key:7'))";
    assert_eq!(conn.call(&["EVAL", script, "0"]).unwrap(), Value::bulk(value(7)));
    fill(&mut conn, 100..200);
    check(&mut cluster.members[follower].conn(), 0..200);

    for (at, id) in damaged.into_iter().zip(ids) {
        wait_repaired(&cluster.members[at], 1);
        let line = format!("REPAIR      member {id}: the replica of tenant default, shard 1, was repaired");
        wait_until("any member reports it", || run(&cluster.members[0], "status").contains(&line).then_some(()));
        assert!(!cluster.members[at].dir.join("blocks/suspect").exists(), "the next start would verify all blocks");
    }

    // The repair is durable.
    cluster.members[leader].kill();
    cluster.members[leader].start();
    cluster.wait_healthy();
    cluster.transfer_leader(Some(leader));
    let mut conn = cluster.members[leader].conn();
    check(&mut conn, 0..200);
    assert_eq!(conn.cmd("GET writes").unwrap(), Value::bulk("1"));
    wait_repaired(&cluster.members[leader], 0);
    run(&cluster.members[leader], "check");
}

#[test]
fn an_indexer_that_meets_damage_builds_its_index_after_the_repair() {
    const DOCUMENTS: usize = 50;

    let cluster = Cluster::start(ClusterOptions::new(BINARY).args(UNLOAD_ALL));
    let member = &cluster.members[cluster.leader()];
    wait_for_level(member);
    let mut conn = member.conn();

    // Only the indexer may read the blocks. So one entry leaves none for cleaning, and no other member needs a copy for
    // a repair.
    let fill = "for n = 1, ARGV[1] do redis.call('HSET', 'item:' .. n, 'n', n) end return 1";
    assert_eq!(conn.call(&["EVAL", fill, "0", &DOCUMENTS.to_string()]).unwrap(), Value::Int(1));
    cluster.wait_caught_up();
    damage(member);

    ok(&mut conn, "FT.CREATE items PREFIX 1 item: SCHEMA n NUMERIC");
    let reply = conn.cmd("FT.SEARCH items * LIMIT 0 0 TIMEOUT 60000").unwrap();
    assert_eq!(reply, Value::Array(vec![Value::Int(DOCUMENTS as i64)]));

    let complete = format!("quorate_index_documents{{tenant=\"default\",index=\"items\"}} {DOCUMENTS}\n");
    wait_repaired(member, 1);
    wait_until("its own index is complete", || member.ask("/metrics").ok()?.body.find(&complete));
    assert!(member.output().contains("the search indexer has failed"), "{}", member.output());
}

#[test]
fn damaged_replicas_wait_for_a_silent_member_and_say_what_to_do() {
    let (mut cluster, leader) = with_cold_keys("");
    let damaged = [leader, (leader + 1) % 3];
    let silent = (leader + 2) % 3;
    cluster.wait_caught_up();
    cluster.members[silent].kill();
    for at in damaged {
        run(&cluster.members[at], "snapshot");
        damage(&cluster.members[at]);
    }

    let mut conn = cluster.members[leader].conn();
    conn.send(&["EVAL", "return redis.call('SET', 'copy', redis.call('GET', 'key:7'))", "0"]).unwrap();
    for at in damaged {
        let has_advice =
            || cluster.members[at].output().contains("restore a backup (quorate restore) if its disk is lost");
        wait_until("the member gives advice", || has_advice().then_some(()));
    }

    cluster.members[silent].start();
    for at in damaged {
        wait_repaired(&cluster.members[at], 1);
    }
    check(&mut cluster.members[leader].conn(), 0..100);
}

#[test]
fn no_damaged_block_reaches_a_backup_or_an_export() {
    let (cluster, leader) = with_cold_keys("");
    let member = &cluster.members[(leader + 1) % 3];

    // Without --here, a backup would begin again at another member.
    for (repairs, command) in [(1, "backup --here"), (2, "export")] {
        // Each entry moves all keys to flash.
        ok(&mut member.conn(), "SET other key");
        cluster.wait_caught_up();
        wait_until("all keys are on flash", || {
            (figure(&mut member.conn(), "data_bytes") >= 100 * VALUE_BYTES).then_some(())
        });
        damage(member);

        let file = cluster.root().join(format!("copy-{repairs}"));
        let line = format!("{command} {}", file.display());
        let error = try_run(member, &line).unwrap_err();
        assert!(!file.exists(), "{error}");

        wait_repaired(member, repairs);
        run(member, &line);
        assert!(file.exists());
    }
    check(&mut member.conn(), 0..100);
}

#[test]
fn the_only_replica_restarts_whole_unless_its_checkpoint_needs_the_damaged_block() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(UNLOAD_ALL));
    let member = &mut cluster.members[0];
    wait_for_level(member);
    fill(&mut member.conn(), 0..100);
    let stops_at_damage = |member: &mut Member| {
        // Each entry moves all keys to flash.
        ok(&mut member.conn(), "SET other key");
        damage(member);
        let reply = member.conn().cmd("GET key:7");
        assert!(!reply.as_ref().is_ok_and(|reply| reply.error().is_none()), "{reply:?}");
        assert!(!member.wait_end().success());
    };

    stops_at_damage(member);
    assert!(member.output().contains("restore a backup"), "{}", member.output());
    member.start();
    member.wait_ready();
    check(&mut member.conn(), 0..100);

    run(member, "snapshot");
    stops_at_damage(member);
    let verified = quorate(&["log", "verify", "--dir", member.dir.to_str().unwrap()]);
    assert!(!verified.status.success() && said(&verified).contains("wrong checksum"), "{}", said(&verified));

    member.start();
    assert!(!member.wait_end().success());
    let output = member.output();
    assert!(output.contains("Restore a backup") && !output.contains("--rebuild"), "{output}");
}

#[test]
fn flash_dir_holds_only_copies() {
    let fast = tempfile::tempdir().unwrap();
    let (mut cluster, at) = with_cold_keys(&format!("--flash-dir {}/flash", fast.path().display()));
    // They have no names, so only the process leads to them.
    let copies = |member: &mut Member| {
        let files =
            fs::read_dir(format!("/proc/{}/fd", member.process().pid())).unwrap().flatten().map(|entry| entry.path());
        Vec::from_iter(files.filter(|link| fs::read_link(link).is_ok_and(|file| file.starts_with(fast.path()))))
    };
    let found = copies(&mut cluster.members[at]);
    assert!(found.len() >= segments_of(&cluster.members[at]).len() && !found.is_empty());
    found.iter().for_each(|file| zero(file));
    check(&mut cluster.members[at].conn(), 0..100);

    cluster.members.iter().for_each(|member| _ = run(member, "snapshot"));
    cluster.members.iter_mut().for_each(Member::kill);
    fs::remove_dir_all(fast.path()).unwrap();
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_healthy();
    check(&mut cluster.members[at].conn(), 0..100);
    wait_until("the copies are back", || (!copies(&mut cluster.members[at]).is_empty()).then_some(()));
}

#[test]
fn an_unusable_flash_dir_is_reported_and_keeps_no_key_in_memory() {
    let cluster = one_member(&format!("{UNLOAD_ALL} --flash-dir /dev/null/flash"));
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    wait_for_level(member);
    refuses(member, "tenant set default --ram 16mb", "flash-dir");
    assert!(run(member, "status").contains("cannot use flash-dir"));
    fill(&mut conn, 0..100);
    wait_unloaded(&mut conn, 100);
}

#[test]
fn cleaning_frees_the_disk_through_kills_and_recover_reads_the_blocks() {
    const KEYS: usize = 3000;
    let mut cluster = one_member("--flash-test-budget 1572864");
    let member = &mut cluster.members[0];
    wait_for_level(member);
    fill(&mut member.conn(), 0..KEYS);
    run(member, "snapshot");
    let size = |member: &Member| {
        segments_of(member).iter().flat_map(fs::metadata).map(|file| file.len() as usize).sum::<usize>()
    };
    assert!(size(member) >= KEYS * VALUE_BYTES);

    let deleted = String::from_iter((KEYS / 5..KEYS).map(|number| format!(" key:{number}")));
    member.conn().cmd(&format!("DEL{deleted}")).unwrap();
    let before = segments_of(member);
    wait_until("cleaning has begun", || (segments_of(member) != before).then_some(()));
    member.kill();
    member.start();
    member.wait_ready();
    wait_until("the segments are small", || (size(member) < 2 * KEYS / 5 * VALUE_BYTES).then_some(()));
    check(&mut member.conn(), 0..KEYS / 5);

    member.kill();
    let dir = member.dir.to_str().unwrap();
    for line in [&["log", "verify", "--dir", dir][..], &["recover", "--dir", dir, "--accept-data-loss"]] {
        let output = quorate(line);
        assert!(output.status.success(), "{}", said(&output));
    }
    member.start();
    member.wait_ready();
    check(&mut member.conn(), 0..KEYS / 5);
}

#[test]
#[ignore = "needs strace"]
fn a_leader_whose_flash_hangs_fails_cold_reads_and_hands_over() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args(UNLOAD_ALL));
    let at = cluster.leader();
    let pid = cluster.members[at].process().pid().to_string();
    let (hung, other) = (&cluster.members[at], &cluster.members[(at + 1) % 3]);
    let mut conn = hung.conn();
    fill(&mut conn, 0..1000);
    wait_unloaded(&mut conn, 1000);
    let inject = ["-f", "-qq", "-p", &pid, "-e", "trace=pread64", "-e", "inject=pread64:delay_enter=600s"];
    let mut strace = Process::spawn(Path::new("strace"), &inject, &cluster.root().join("strace")).unwrap();
    // Requests succeed until strace has attached. Each of these writes loads its key.
    let mut writer = hung.conn();
    let mut numbers = 0..1000;
    wait_until("a cold read fails", || {
        let number = numbers.next().unwrap();
        writer.send(&["PERSIST", &format!("key:{}", 999 - number)]).unwrap();
        let reply = conn.cmd(&format!("GET key:{number}")).unwrap();
        reply.error().map(|error| assert!(error.contains("hangs; nothing was done"), "{error}"))
    });
    wait_until("another member leads", || (other.status()?["leader"].as_u64()? != hung.id()).then_some(()));
    check(&mut conn, 0..1000);
    strace.kill();
    cluster.wait_healthy();
}
