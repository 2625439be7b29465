//! `maxmemory`, and memory and disk space after deletions and restarts.

use crate::BINARY;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, resp, wait_until};
use std::path::Path;

const MB: u64 = 1 << 20;
/// Large enough to fill the memory quickly, and small enough to be stored like any short string.
const VALUE_BYTES: usize = 4000;
/// Keys in one MSET.
const BATCH: usize = 128;

fn start(members: usize, args: &str) -> Cluster {
    Cluster::start(ClusterOptions::new(BINARY).members(members).args(&format!("--write-timeout 60s {args}")))
}

fn figure(conn: &mut Conn, name: &str) -> u64 {
    conn.info("memory", name).parse().unwrap()
}

fn keys(batch: usize) -> impl Iterator<Item = String> {
    (batch * BATCH..(batch + 1) * BATCH).map(|key| format!("key:{key}"))
}

fn write(conn: &mut Conn, batch: usize) -> Value {
    let pairs = keys(batch).flat_map(|key| [key, "v".repeat(VALUE_BYTES)]);
    conn.call(&std::iter::once("MSET".to_owned()).chain(pairs).collect::<Vec<_>>()).unwrap()
}

/// Writes this many bytes of values, and returns the number of batches.
fn fill(conn: &mut Conn, bytes: u64) -> usize {
    let batches = bytes as usize / (BATCH * VALUE_BYTES);
    (0..batches).for_each(|batch| assert_eq!(write(conn, batch), Value::ok()));
    batches
}

fn delete(conn: &mut Conn, batches: std::ops::Range<usize>) {
    let request: Vec<_> = std::iter::once("DEL".to_owned()).chain(batches.flat_map(keys)).collect();
    assert_eq!(conn.call(&request).unwrap(), Value::Int(request.len() as i64 - 1));
}

fn is_rejected(reply: &Value) -> bool {
    reply.error().is_some_and(|error| error.starts_with("OOM "))
}

/// Sets `maxmemory` to somewhat less than the member uses.
fn exceed_limit(member: &Member, conn: &mut Conn) {
    member.wait_settled();
    assert_eq!(figure(conn, "mem_not_counted_for_evict"), 0);

    let limit = figure(conn, "used_memory") - 4 * MB;
    assert_eq!(conn.cmd(&format!("CONFIG SET maxmemory {limit}")).unwrap(), Value::ok());
    assert!(is_rejected(&conn.cmd("SET k v").unwrap()));
}

#[test]
fn a_member_reports_its_limit_and_accepts_writes_as_soon_as_keys_are_deleted() {
    let cluster = start(1, "");
    let member = &cluster.members[0];
    let mut conn = member.conn();
    let batches = fill(&mut conn, 32 * MB);
    exceed_limit(member, &mut conn);
    let doctor = |conn: &mut Conn| conn.cmd("MEMORY DOCTOR").unwrap().as_text().unwrap();
    assert!(doctor(&mut conn).contains("has reached maxmemory"));
    let ready = member.ask("/readyz?verbose").unwrap();
    assert!(ready.is_ok() && ready.body.contains("[-]memory warning: this member has reached"), "{}", ready.body);
    wait_until("the log reports it", || member.output().contains("reached maxmemory").then_some(()));
    wait_until("the time counts", || (conn.info("stats", "current_eviction_exceeded_time") != "0").then_some(()));

    delete(&mut conn, 1..batches);
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    assert!(!doctor(&mut conn).contains("maxmemory ("));
    assert!(member.ask("/readyz?verbose").unwrap().body.contains("[+]memory ok"));
    wait_until("the log reports it", || member.output().contains("below maxmemory again").then_some(()));

    // The limit holds again, and a pipeline can make room for its own writes.
    assert!((0..2 * batches).any(|batch| is_rejected(&write(&mut conn, batch))));
    exceed_limit(member, &mut conn);
    let pipeline = [&["SET", "k", "v"][..], &["FLUSHALL"], &["SET", "k", "v"]];
    conn.send_bytes(&pipeline.map(resp::encode).concat()).unwrap();
    assert!(is_rejected(&conn.read().unwrap()));
    assert_eq!([conn.read().unwrap(), conn.read().unwrap()], [Value::ok(), Value::ok()]);
}

#[test]
fn values_that_only_a_snapshot_holds_do_not_count() {
    let mut cluster = start(1, "--keep-log-bytes 0 --snapshot-rate 64kb");
    let mut conn = cluster.members[0].conn();
    fill(&mut conn, 32 * MB);
    conn.cmd("SAVE").unwrap();
    exceed_limit(&cluster.members[0], &mut conn);
    assert_ne!(conn.info("raft", "raft_purged"), "0");
    assert_ne!(conn.info("persistence", "rdb_saves"), "0");

    let new = cluster.add_member();
    cluster.members[new].start();
    wait_until("a snapshot is on its way", || conn.cmd("INFO replication").ok()?.as_text()?.find("send_bulk"));

    assert_eq!(conn.cmd("FLUSHALL").unwrap(), Value::ok());
    fill(&mut conn, 16 * MB);
    assert!(figure(&mut conn, "mem_not_counted_for_evict") > 16 * MB);
    assert!((0..80).any(|batch| is_rejected(&write(&mut conn, batch))), "new values count");
}

#[test]
fn a_follower_accepts_writes_as_soon_as_any_member_has_deleted_keys() {
    let cluster = start(3, "");
    let member = &cluster.members[cluster.follower()];
    let mut leader = cluster.members[cluster.leader()].conn();
    let mut follower = member.conn();
    let batches = fill(&mut follower, 12 * MB);
    exceed_limit(member, &mut follower);
    delete(&mut leader, 0..batches);
    assert_eq!(follower.cmd("SET k v").unwrap(), Value::ok());
}

fn disk_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

fn resident(member: &mut Member) -> u64 {
    member.process().resident_bytes().unwrap()
}

fn peak_resident(member: &mut Member) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.process().pid())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    kib.unwrap().parse::<u64>().unwrap() * 1024
}

#[test]
fn a_restart_needs_no_more_memory_and_flushall_returns_memory_and_disk_space() {
    const DATA: u64 = 128 * MB;
    let mut cluster = start(1, "--segment-bytes 8mb --keep-log-bytes 1mb");
    let member = &mut cluster.members[0];
    let mut conn = member.conn();
    member.wait_settled();
    let (empty, startup) = (resident(member), figure(&mut conn, "used_memory"));

    fill(&mut conn, DATA);
    let running = resident(member);
    member.wait_settled();
    let used = figure(&mut conn, "used_memory_dataset");
    assert!((DATA..DATA * 5 / 4).contains(&used), "{used} bytes for {DATA}");
    assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());
    member.stop();
    member.start();
    member.wait_ready();
    let peak = peak_resident(member);
    assert!(peak < running + DATA / 2, "{peak} bytes to load what ran in {running}");
    wait_until("it is as small as before", || (resident(member) < running * 115 / 100).then_some(()));

    let mut conn = member.conn();
    assert_eq!(conn.cmd("FLUSHALL").unwrap(), Value::ok());
    member.wait_settled();
    let left = figure(&mut conn, "used_memory");
    assert!(left < startup + DATA / 16, "{left} bytes are left, and the start took {startup}");
    wait_until("the system has it back", || (resident(member) < empty + DATA / 4).then_some(()));
    assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());
    wait_until("the store is small", || (disk_bytes(&member.dir.join("checkpoint")) < 4 * MB).then_some(()));
    wait_until("the log has no spare segments", || (disk_bytes(&member.dir.join("wal")) <= 24 * MB).then_some(()));
}

#[test]
fn a_follower_reports_the_writes_that_it_has_acknowledged_to_other_clients() {
    let cluster = start(3, "--enable-debug-command yes");
    let follower = &cluster.members[cluster.follower()];
    let (mut writer, mut reader) = (follower.conn(), follower.conn());
    for keys in 1..=30 {
        assert_eq!(writer.cmd(&format!("SET key:{keys} v")).unwrap(), Value::ok());
        match keys % 2 {
            0 => assert_eq!(reader.cmd(&format!("DEBUG OBJECT key:{keys}")).unwrap().error(), None),
            _ => assert!(reader.info("keyspace", "db0").starts_with(&format!("keys={keys},"))),
        }
    }
}

#[test]
fn info_counts_blocking_keys_and_socket_calls() {
    let cluster = start(1, "");
    let member = &cluster.members[0];
    let mut conn = member.conn();
    conn.cmd("XGROUP CREATE stream group $ MKSTREAM").unwrap();
    let lines = ["BLPOP a b 0", "BLPOP b c 0", "XREADGROUP GROUP group me BLOCK 0 STREAMS stream >"];
    let _blocked = lines.map(|line| {
        let mut conn = member.conn();
        conn.send(&resp::split_line(line)).unwrap();
        conn
    });
    let counts = |conn: &mut Conn| {
        ["total_blocking_keys", "total_blocking_keys_on_nokey"].map(|name| conn.info("clients", name))
    };
    wait_until("all three wait", || (counts(&mut conn) == ["4", "1"]).then_some(()));
    conn.cmd("RPUSH a element").unwrap();
    assert_eq!(counts(&mut conn), ["3", "1"]);

    conn.cmd("CONFIG RESETSTAT").unwrap();
    (0..10).for_each(|_| drop(conn.cmd("PING")));
    for name in ["total_reads_processed", "total_writes_processed"] {
        assert!((11..=14).contains(&conn.info("stats", name).parse::<u64>().unwrap()), "{name}");
    }
}
