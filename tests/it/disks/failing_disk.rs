//! After a failed sync the member stops, names the file, and acknowledges nothing more. During a sync that hangs, it
//! says so, and the group goes on without it.
//!
//! `strace` injects the failure: `cargo test --workspace --profile optimized --test it failing_disk -- --ignored`.

use crate::BINARY;
use quorate_testkit::cli::try_run;
use quorate_testkit::cluster::index_of;
use quorate_testkit::process::Process;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};
use std::path::Path;

fn set(conn: &mut Conn, number: usize) -> Option<Value> {
    let value = format!("{number}-{}", "x".repeat(20_000));
    conn.call(&["SET", &format!("key:{number}"), &value]).ok()
}

/// Runs a single member and makes one sync of a log file fail.
fn stops_when_a_sync_fails(segment: &str, when: &str) {
    let said = stops_when_it_fails(&format!("wal/{segment}"), when, |_| {});
    for words in ["cannot sync", segment] {
        assert!(said.contains(words), "{words}: {said}");
    }
    assert!(!said.contains("disk is full"), "{said}");
}

/// Runs a single member and makes a sync of `file` fail: the member must stop and lose nothing. Returns its output.
fn stops_when_it_fails(file: &str, when: &str, mut between: impl FnMut(&mut Conn)) -> String {
    let args = "--segment-bytes 1mb --keep-log-bytes 4mb";
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1).args(args));
    let file = cluster.members[0].dir.join(file).display().to_string();
    let inject = format!("inject=fdatasync:error=EIO:when={when}");
    // With -D the server, and not strace, is the child process that the test waits for.
    cluster.members[0].start_through(
        Path::new("strace"),
        &["-D", "-f", "-qq", "-o", "/dev/null", "-P", &file, "-e", "trace=fdatasync", "-e", &inject],
    );
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    let mut conn = cluster.members[0].conn();
    let written = (0..500)
        .take_while(|number| {
            let done = set(&mut conn, *number) == Some(Value::ok());
            between(&mut conn);
            done
        })
        .count();
    assert!((1..500).contains(&written), "the sync that fails was not met: {written}");
    for number in 500..510 {
        assert_ne!(set(&mut conn, number), Some(Value::ok()), "acknowledged behind a sync that failed");
    }
    assert!(!cluster.members[0].wait_end().success(), "it must not end as if all were well");
    let said = cluster.members[0].output();
    for words in ["Input/output error", "this member stopped itself"] {
        assert!(said.contains(words), "{words}: {said}");
    }

    // All acknowledged data is there.
    let mut again = Member::new(BINARY.as_ref(), cluster.members[0].dir.clone(), &mut cluster.ports, &[], &[]);
    again.start();
    again.wait_ready();
    let mut conn = again.conn();
    for number in 0..written {
        let Value::Bulk(value) = conn.cmd(&format!("GET key:{number}")).unwrap() else {
            panic!("key:{number} of {written} is gone")
        };
        assert!(value.starts_with(format!("{number}-").as_bytes()));
    }
    said
}

#[test]
#[ignore = "needs strace"]
fn a_failed_sync_of_the_log_stops_the_member() {
    stops_when_a_sync_fails("0000000000000001.wal", "25");
}

#[test]
#[ignore = "needs strace"]
fn a_failed_sync_of_the_file_that_is_made_ready_stops_the_member() {
    stops_when_a_sync_fails("0000000000000003.wal", "1");
}

/// After a failed sync the data stays readable while the machine runs, but is not durable: the next start must rewrite
/// it.
#[test]
#[ignore = "needs strace"]
fn a_failed_sync_of_the_checkpoints_stops_the_member() {
    // strace counts per thread, and each checkpoint has its own: the second sync is that of the manifest. The first two
    // checkpoints are full and go to a new store; the third is incremental.
    for file in ["checkpoint.next/db", "checkpoint/db"] {
        let said = stops_when_it_fails(file, "2+", |conn| drop(conn.cmd("SAVE")));
        assert!(said.contains("the disk failed while writing a checkpoint"), "{file}: {said}");
    }
}

/// A new group stores its seed, its level and each setting in an entry of its own. Each of their syncs fails in turn.
#[test]
#[ignore = "needs strace"]
fn a_founder_whose_first_start_fails_stores_its_settings_at_the_next() {
    let args = ["--maxmemory-policy", "allkeys-lru", "--notify-keyspace-events", "Eg"].map(str::to_owned);
    for nth in 1.. {
        let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1).args(&args.join(" ")));
        let first = &mut cluster.members[0];
        let (log, inject) =
            (first.dir.join("wal/0000000000000001.wal"), format!("inject=fdatasync:error=EIO:when={nth}"));
        first.start_through(
            Path::new("strace"),
            &["-D", "-f", "-qq", "-o", "/dev/null", "-P", &log.display().to_string(), "-e", &inject],
        );
        first.start();
        wait_until("it serves or ends", || (first.is_ready() || first.process().ended().is_some()).then_some(()));
        if first.process().ended().is_none() {
            return assert!(nth > 4, "only {nth} syncs were met");
        }
        let mut again =
            Member::new(BINARY.as_ref(), first.dir.clone(), &mut cluster.ports, &["--bootstrap".into()], &args);
        again.start();
        again.wait_ready();
        for (name, value) in [("maxmemory-policy", "allkeys-lru"), ("notify-keyspace-events", "gE")] {
            let found = again.conn().call(&["CONFIG", "GET", name]).unwrap();
            assert_eq!(found, Value::Array(vec![Value::bulk(name), Value::bulk(value)]), "after sync {nth} has failed");
        }
    }
}

/// Makes each sync of a member hang while the group takes writes, until the leader has purged entries that the member
/// lacks.
fn goes_on_beside_a_disk_that_hangs(choose: fn(&Cluster) -> usize) {
    let args = "--segment-bytes 1mb --keep-log-bytes 1mb --checkpoint-log-bytes 1mb";
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args(args));
    let at = choose(&cluster);
    let pid = cluster.members[at].process().pid().to_string();
    let inject = ["-f", "-qq", "-p", &pid, "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=600s"];
    let mut strace = Process::spawn(Path::new("strace"), &inject, &cluster.root().join("strace")).unwrap();

    let (hung, other) = (&cluster.members[at], &cluster.members[(at + 1) % 3]);
    let (mut conn, mut written) = (other.conn(), 0);
    let mut write_until = |what: &str, holds: &dyn Fn() -> Option<bool>| {
        wait_until(what, || {
            written += usize::from(set(&mut conn, written) == Some(Value::ok()));
            holds()?.then_some(())
        });
    };
    write_until("it is not ready", &|| Some(hung.ask("/readyz").ok()?.body.contains("[-]sync failed: the disk hangs")));
    write_until("another member leads", &|| Some(other.status()?["leader"].as_u64()? != hung.id()));
    let position = |member: &Member, field: &str| member.status()?[field].as_u64();
    write_until("the leader purges", &|| {
        let leader = &cluster.members[index_of(other.status()?.get("leader").filter(|id| !id.is_null())?)];
        Some(position(leader, "purged")? > position(hung, "last_log")?)
    });
    assert!(hung.ask("/livez").unwrap().is_ok());
    assert!(hung.output().contains("the disk hangs"));
    assert!(!hung.ask("/metrics").unwrap().body.contains("\nquorate_disk_hung_seconds 0\n"));
    for (member, words) in [(hung, "WARNING     the disk hangs"), (other, "disk hangs")] {
        let said = try_run(member, "status").unwrap_or_else(|said| said);
        assert!(said.contains(words), "{said}");
    }

    strace.kill();
    cluster.wait_healthy();
    cluster.transfer_leader(Some(at));
    let keys = cluster.members[at].conn().cmd("DBSIZE").unwrap().as_int().unwrap();
    assert!(keys >= written as i64, "{keys} of {written} keys");
}

#[test]
#[ignore = "needs strace"]
fn a_follower_whose_disk_hangs_says_so_and_does_not_keep_the_leaders_log() {
    goes_on_beside_a_disk_that_hangs(Cluster::follower);
}

#[test]
#[ignore = "needs strace"]
fn a_leader_whose_disk_hangs_says_so_and_hands_over() {
    goes_on_beside_a_disk_that_hangs(Cluster::leader);
}
