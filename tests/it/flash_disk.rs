//! A full or failing flash disk costs no acknowledged write, and causes no wrong reply.

use std::fs::{self, OpenOptions};
use std::path::Path;

use quorate_testkit::process::Process;
use quorate_testkit::{Cluster, ClusterOptions, Value, wait_until};

use crate::flash::{UNLOAD_ALL, VALUE_BYTES, check, figure, fill, refuses, value, wait_for_level, wait_unloaded};
use crate::full_disk::limit;
use crate::sites::one_member;
use crate::tenants::run;
use crate::{BINARY, fails, ok};

#[test]
fn keys_stay_in_memory_while_the_flash_file_cannot_grow() {
    const KEYS: usize = 5000;
    let args = "--segment-bytes 1mb --flash-test-budget 1572864";
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1).args(args));
    let member = &mut cluster.members[0];
    // A process that exceeds the limit first gets a signal, which must not end it.
    member.start_through(Path::new("/bin/sh"), &["-c", "trap '' XFSZ; exec \"$@\"", "sh"]);
    member.start();
    member.wait_ready();
    // The files of the log stay below it.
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
    fails(&mut conn, "SET one more", "OOM");
    assert!(run(member, "status").contains("the flash of member 1 is nearly full"));
    check(&mut conn, 0..written);
    ok(&mut conn, "FLUSHALL");
    wait_until("writes are accepted again", || (conn.cmd("SET one more").unwrap() == Value::ok()).then_some(()));
}

#[test]
fn a_member_that_cannot_read_its_flash_stops_and_restarts_whole() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args(UNLOAD_ALL));
    let at = cluster.leader();
    let mut conn = cluster.members[at].conn();
    fill(&mut conn, 0..100);
    wait_until("all keys are on flash", || (figure(&mut conn, "data_bytes") >= 100 * VALUE_BYTES).then_some(()));

    // The file has no name, so only the process leads to it.
    let files = fs::read_dir(format!("/proc/{}/fd", cluster.members[at].process().pid())).unwrap();
    let is_flash = |link: &Path| fs::read_link(link).is_ok_and(|file| file.to_string_lossy().contains("/flash-"));
    let file = files.map(|entry| entry.unwrap().path()).find(|link| is_flash(link)).expect("a flash file");
    OpenOptions::new().write(true).open(file).unwrap().set_len(0).unwrap();
    for number in 0..100 {
        let Ok(reply) = conn.cmd(&format!("GET key:{number}")) else { break };
        assert!(reply.error().is_some() || reply == Value::bulk(value(number)), "{reply:?}");
    }
    assert!(!cluster.members[at].wait_end().success());
    let output = cluster.members[at].output();
    assert!(output.contains("cannot read the flash file") && !output.contains("(ulimit, cgroup)"), "{output}");

    let mut other = cluster.members[cluster.leader()].conn();
    fill(&mut other, 100..200);
    cluster.members[at].start();
    cluster.wait_settled();
    cluster.transfer_leader(Some(at));
    check(&mut cluster.members[at].conn(), 0..200);
    run(&cluster.members[at], "check");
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
    cluster.wait_settled();
}
