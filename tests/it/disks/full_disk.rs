//! A full disk: writes get a definite error, reads and deletions continue, and service resumes once there is room. A
//! leader with a full disk hands leadership to a member that has room.
//!
//! The disk is a small tmpfs where this process may mount one. Otherwise a limit on the file size has nearly the same
//! effect on one process: the log cannot create its next file.

use crate::BINARY;
use quorate_testkit::backups::files_in;
use quorate_testkit::cli::{run, try_run};
use quorate_testkit::damage::{limit, wait_repaired};
use quorate_testkit::figures::{metric, value_in};
use quorate_testkit::flash::UNLOAD_ALL;
use quorate_testkit::machine::Tmpfs;
use quorate_testkit::tenants::reshard;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, TIMEOUT, Value, http, wait_until};
use serde_json::json;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

const VALUE_BYTES: usize = 20_000;
const SEGMENT_BYTES: f64 = (1 << 20) as f64;

/// The disk of one member.
enum SmallDisk {
    Mounted(Tmpfs),
    Limited,
}

impl SmallDisk {
    /// Call this before the member starts.
    fn for_member(member: &mut Member) -> SmallDisk {
        fs::create_dir_all(&member.dir).expect("its directory");
        if let Some(disk) = Tmpfs::mount(&member.dir, 100) {
            return SmallDisk::Mounted(disk);
        }
        // A process that exceeds the limit first gets a signal, which must not end it.
        member.start_through(Path::new("/bin/sh"), &["-c", "trap '' XFSZ; exec \"$@\"", "sh"]);
        SmallDisk::Limited
    }

    fn fill(&self, member: &mut Member) {
        match self {
            SmallDisk::Mounted(disk) => {
                let path = disk.path().join("ballast");
                let mut ballast = File::options().create(true).append(true).open(path).expect("a file");
                let mut piece = 1 << 20;
                while piece > 0 {
                    if ballast.write_all(&vec![1; piece]).is_err() {
                        piece /= 2;
                    }
                }
            }
            // Less than a segment, but enough to write to the existing ones.
            SmallDisk::Limited => limit(member, Some((1 << 20) - 1)),
        }
    }

    fn make_room(&self, member: &mut Member) {
        match self {
            SmallDisk::Mounted(disk) => fs::remove_file(disk.path().join("ballast")).expect("the ballast"),
            SmallDisk::Limited => limit(member, None),
        }
    }
}

fn set(conn: &mut Conn, number: usize) -> Value {
    let value = format!("{number}-{}", "x".repeat(VALUE_BYTES));
    conn.call(&["SET", &format!("key:{number}"), &value]).unwrap()
}

/// Returns whether a write was accepted. The only valid error is that of a full disk.
fn is_accepted(conn: &mut Conn, number: usize) -> bool {
    match set(conn, number) {
        Value::Error(text) if text.starts_with("MISCONF ") && text.contains("nothing was done") => false,
        reply => reply == Value::ok() || panic!("{reply:?}"),
    }
}

/// Waits until the log has its next segment, or has failed to create it. Writes that overtake that thread would wait
/// for room.
fn has_room(member: &Member) -> bool {
    wait_until("the log has tried to create its next segment", || {
        let page = member.ask("/metrics").ok()?.body;
        let [room, files, used] =
            ["has_room", "disk_bytes", "segments"].map(|name| value_in(&page, &format!("quorate_log_{name}")));
        (room == 0.0 || files > used * SEGMENT_BYTES).then_some(room == 1.0)
    })
}

/// Writes until the log has no room. Returns the number of the next write.
fn write_until_full(member: &Member, conn: &mut Conn, from: usize) -> usize {
    (from..from + 1000).find(|number| !has_room(member) || !is_accepted(conn, *number)).expect("the disk never filled")
}

/// Writes until a write is rejected. Returns the number of that write.
fn write_until_refused(member: &Member, conn: &mut Conn, from: usize) -> usize {
    let next = write_until_full(member, conn, from);
    (next..next + 1000).find(|number| !is_accepted(conn, *number)).expect("no write was rejected")
}

fn check(conn: &mut Conn, written: std::ops::Range<usize>) {
    for number in written {
        let Value::Bulk(value) = conn.cmd(&format!("GET key:{number}")).unwrap() else {
            panic!("key:{number} is gone")
        };
        assert!(value.starts_with(format!("{number}-").as_bytes()));
    }
}

#[test]
fn writes_are_rejected_while_the_disk_is_full() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1).args("--segment-bytes 1mb"));
    let disk = SmallDisk::for_member(&mut cluster.members[0]);
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    let mut conn = cluster.members[0].conn();
    assert_eq!(set(&mut conn, 0), Value::ok());
    assert_eq!(conn.info("persistence", "log_has_room"), "1");
    assert_eq!(conn.cmd("SET short-lived v PX 1").unwrap(), Value::ok());

    disk.fill(&mut cluster.members[0]);
    let mut refused = write_until_refused(&cluster.members[0], &mut conn, 1);
    assert_eq!(conn.info("persistence", "log_has_room"), "0");
    assert_eq!(conn.info("persistence", "aof_last_write_status"), "err");
    check(&mut conn, 0..refused);
    assert_eq!(conn.cmd(&format!("GET key:{refused}")).unwrap(), Value::Null, "nothing was done");
    // Removing an expired key through the log still works on a full disk, so the read can report it as gone.
    assert_eq!(conn.cmd("PEXPIRETIME short-lived").unwrap(), Value::Int(-2));
    assert_eq!(conn.cmd("GET short-lived").unwrap(), Value::Null);
    let Value::Error(text) = conn.cmd("INCR counter").unwrap() else { panic!("taken on a full disk") };
    assert!(text.starts_with("MISCONF "), "{text}");

    // The member also starts on the full disk and serves its data.
    if matches!(disk, SmallDisk::Mounted(_)) {
        cluster.members[0].kill();
        cluster.members[0].start();
        cluster.members[0].wait_ready();
        conn = cluster.members[0].conn();
        check(&mut conn, 0..refused);
        refused = write_until_refused(&cluster.members[0], &mut conn, refused);
    }

    disk.make_room(&mut cluster.members[0]);
    wait_until("writes go on", || (set(&mut conn, refused) == Value::ok()).then_some(()));
    assert_eq!(conn.cmd("INCR counter").unwrap(), Value::Int(1), "what was refused never happened");
    assert_eq!(conn.info("persistence", "aof_last_write_status"), "ok");
    // Checkpoints work again, too.
    let answer = http::post(cluster.members[0].admin, "/v1/snapshot", &json!({})).unwrap();
    assert!(answer.is_ok(), "{}", answer.body);
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    check(&mut cluster.members[0].conn(), 0..refused + 1);
}

#[test]
fn a_leader_with_a_full_disk_hands_over_and_follows_as_well_as_it_can() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(3).args("--segment-bytes 1mb"));
    let disk = SmallDisk::for_member(&mut cluster.members[0]);
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    for at in 1..3 {
        cluster.add_member();
        cluster.members[at].start();
        cluster.members[at].wait_ready();
    }
    cluster.wait_healthy();
    if cluster.leader() != 0 {
        cluster.transfer_leader(Some(0));
    }
    let mut conn = cluster.members[0].conn();
    disk.fill(&mut cluster.members[0]);
    let full_at = write_until_full(&cluster.members[0], &mut conn, 0);
    // The leader rejects this until it has handed over.
    wait_until("a write succeeds again", || is_accepted(&mut conn, full_at).then_some(()));
    let leader = wait_until("another member leads", || cluster.find_leader().filter(|leader| *leader != 0));
    // The earlier connection still works: the member with the full disk serves its clients through the new leader.
    let mut next = full_at + 100;
    (full_at..next).for_each(|number| assert_eq!(set(&mut conn, number), Value::ok()));
    // A checkpoint may have freed a segment meanwhile.
    wait_until("it has no room for what came since", || {
        assert_eq!(set(&mut conn, next), Value::ok());
        next += 1;
        let lags = applied(&cluster.members[0]) < applied(&cluster.members[leader]);
        (lags && !has_room(&cluster.members[0])).then_some(())
    });
    check(&mut conn, 0..next);
    assert!(cluster.members[0].is_running() && cluster.members[0].process().ended().is_none());
    assert_ne!(leader, 0);
    let target = applied(&cluster.members[leader]);

    disk.make_room(&mut cluster.members[0]);
    wait_until("it catches up by itself", || (applied(&cluster.members[0]) >= target).then_some(()));
    cluster.wait_healthy();
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.wait_healthy();
    check(&mut cluster.members[0].conn(), 0..next);
}

/// Overwrites the same keys, so that the log grows but the data does not.
fn write_over(conn: &mut Conn, rounds: usize) {
    for number in (0..rounds).flat_map(|_| 0..300) {
        assert_eq!(set(conn, number), Value::ok());
    }
}

fn shrink_ballast(member: &Member, by: u64) {
    let ballast = File::options().write(true).open(member.dir.join("ballast")).expect("the ballast");
    let size = ballast.metadata().expect("its size").len();
    ballast.set_len(size - by).expect("it is made smaller");
}

fn applied(member: &Member) -> u64 {
    wait_until("the member reports its position", || member.status()?["applied"].as_u64())
}

#[test]
fn a_follower_without_room_for_a_snapshot_waits_for_it() {
    let args = "--segment-bytes 2mb --checkpoint-log-bytes 4mb --keep-log-bytes 1mb";
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(2).args(args));
    let at = cluster.add_member();
    let disk = SmallDisk::for_member(&mut cluster.members[at]);
    if matches!(disk, SmallDisk::Limited) {
        return;
    }
    cluster.members[at].start();
    cluster.members[at].wait_ready();
    cluster.wait_healthy();
    let leader = cluster.leader();
    if leader == at {
        cluster.transfer_leader(Some(0));
    }
    let leader = cluster.leader();
    let mut conn = cluster.members[leader].conn();
    assert_eq!(conn.cmd("SET a b").unwrap(), Value::ok());
    cluster.wait_caught_up();
    // As if the disk had been too full for the reserve from the beginning.
    File::create(cluster.members[at].dir.join("reserve")).expect("the reserve");
    disk.fill(&mut cluster.members[at]);

    // Requests for a checkpoint or for the health there fail at once with the reason.
    let post = |member: &Member| http::post(member.admin, "/v1/snapshot", &json!({}));
    let answer = post(&cluster.members[at]).unwrap();
    assert_eq!((answer.status, answer.json()["code"].as_str()), (507, Some("no_room")), "{}", answer.body);
    assert!(metric(&cluster.members[at], "quorate_checkpoint_failures_total") >= 1.0);
    let health =
        wait_until("it is ready", || cluster.members[at].ask("/readyz?verbose").ok().filter(http::Answer::is_ok));
    assert!(health.body.contains("[-]disk warning"), "{}", health.body);

    // Until the leader has purged the entries that this member needs.
    write_over(&mut conn, 2);
    assert!(post(&cluster.members[leader]).unwrap().is_ok());
    wait_until("the log is cut", || {
        let purged = metric(&cluster.members[leader], "quorate_raft_purged_index");
        (purged > applied(&cluster.members[at]) as f64).then_some(())
    });
    let full = |cluster: &Cluster| {
        let members = cluster.members[leader].members().unwrap_or_default();
        let id = cluster.members[at].id();
        members.iter().any(|member| member["id"].as_u64() == Some(id) && member["health"] == "disk full")
    };
    // No room for a snapshot: the reserve keeps these 4 MB for a start.
    let refused = |cluster: &Cluster| cluster.members[leader].output().contains("to accept the snapshot");
    shrink_ballast(&cluster.members[at], 4 << 20);
    wait_until("it is told what is wrong", || (full(&cluster) && refused(&cluster)).then_some(()));
    assert!(cluster.members[at].process().ended().is_none(), "{}", cluster.members[at].output());
    cluster.members[at].kill();
    cluster.members[at].start();
    wait_until("it says so again", || full(&cluster).then_some(()));

    // Room for the beginning of a snapshot, which needs another 4 MB.
    let sent = || metric(&cluster.members[leader], "quorate_raft_snapshot_sent_bytes_total");
    let before = sent();
    shrink_ballast(&cluster.members[at], 6 << 20);
    wait_until("a part of it was sent", || (sent() > before && full(&cluster)).then_some(()));
    assert!(cluster.members[at].process().ended().is_none(), "{}", cluster.members[at].output());

    disk.make_room(&mut cluster.members[at]);
    cluster.wait_healthy();
    cluster.wait_caught_up();
    check(&mut cluster.members[at].conn(), 0..300);
    assert!(post(&cluster.members[at]).unwrap().is_ok());
    assert!(metric(&cluster.members[at], "quorate_checkpoint_bytes") > 0.0);
}

#[test]
fn a_move_that_waits_for_a_full_disk_says_so() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let member = &mut cluster.members[0];
    let disk = SmallDisk::for_member(member);
    if matches!(disk, SmallDisk::Limited) {
        return;
    }
    member.start();
    member.wait_ready();
    (0..10).for_each(|number| assert_eq!(set(&mut member.conn(), number), Value::ok()));
    reshard(member, "default 2");
    disk.fill(member);
    let merge =
        http::request(member.admin, "PATCH", "/v1/tenants/default", Some(&json!({ "shards": 1 })), &[], TIMEOUT);
    assert!(merge.unwrap().is_ok());
    wait_until("the move names the disk", || {
        let view = member.ask("/v1/shards").ok()?.json();
        view["resharding"][0]["state"].as_str()?.ends_with("member 1 has a full disk").then_some(())
    });
    disk.make_room(member);
    reshard(member, "default 1");
    check(&mut member.conn(), 0..10);
}

/// Starts members on mounted disks. `None` if this process may not mount any.
fn on_small_disks(members: usize, args: &str) -> Option<(Cluster, Vec<SmallDisk>)> {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(members).args(args));
    let mut disks = Vec::new();
    for at in 0..members {
        if at > 0 {
            cluster.add_member();
        }
        disks.push(SmallDisk::for_member(&mut cluster.members[at]));
        if matches!(disks[at], SmallDisk::Limited) {
            return None;
        }
        cluster.members[at].start();
        cluster.members[at].wait_ready();
    }
    cluster.wait_healthy();
    Some((cluster, disks))
}

/// Pauses a member while it holds its reserve. During a start or a checkpoint, another program could take that space.
fn pause_with_reserve(member: &mut Member) {
    let reserve = member.dir.join("reserve");
    wait_until("it has taken the reserve back", || {
        member.resume();
        let is_held = || reserve.metadata().is_ok_and(|file| file.len() > 16 << 20).then_some(());
        is_held()?;
        member.pause();
        is_held()
    });
}

#[test]
fn a_member_that_flash_has_filled_starts_deletes_and_frees_the_space() {
    // Values of this size that stay in memory would be in the checkpoints, and not in blocks.
    let args = format!("--segment-bytes 2mb --keep-log-bytes 1mb --flash-ram 32mb --flash-max-bytes 1gb {UNLOAD_ALL}");
    let Some((mut cluster, disks)) = on_small_disks(1, &args) else { return };
    let member = &mut cluster.members[0];
    reshard(member, "default 2");
    let mut conn = member.conn();
    // Checkpoints keep the log short, so that blocks fill the disk.
    let mut written = 0;
    while is_accepted(&mut conn, written) {
        written += 1;
        if written % 400 == 0 {
            assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());
        }
    }
    assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());

    // Another program takes all that is free, before and after the start.
    pause_with_reserve(member);
    member.kill();
    disks[0].fill(member);
    member.start();
    member.wait_ready();
    pause_with_reserve(member);
    disks[0].fill(member);
    member.resume();
    let mut conn = member.conn();
    check(&mut conn, 0..written);
    wait_until("a write shows that the disk is full", || (!is_accepted(&mut conn, written)).then_some(()));

    let back_up = |path: PathBuf| try_run(member, &format!("backup {}", path.display()));
    let refusal = back_up(member.dir.join("backup")).unwrap_err();
    assert!(refusal.contains("the rest is reserved"), "{refusal}");
    back_up(member.dir.with_file_name("backup")).unwrap();

    assert_eq!(conn.cmd("DEL key:0").unwrap(), Value::Int(1));
    assert_eq!(conn.cmd("DEL key:1 key:2 key:3 key:4 key:5 key:6").unwrap(), Value::Int(6));
    assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());
    assert_eq!(conn.cmd("FLUSHALL").unwrap(), Value::ok());
    assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());
    wait_until("writes resume beside the ballast", || is_accepted(&mut conn, 0).then_some(()));
}

#[test]
fn a_member_starts_although_another_program_has_taken_what_a_checkpoint_borrowed() {
    let Some((mut cluster, disks)) = on_small_disks(1, "--segment-bytes 2mb") else { return };
    let member = &mut cluster.members[0];
    let mut conn = member.conn();
    (0..100).for_each(|number| assert_eq!(set(&mut conn, number), Value::ok()));
    assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());
    pause_with_reserve(member);
    disks[0].fill(member);
    member.resume();

    // A loan is short, so the member takes checkpoints until it is paused during one.
    let reserve = member.dir.join("reserve");
    let is_lent = || reserve.metadata().unwrap().len() < 8 << 20;
    wait_until("a checkpoint has borrowed from the reserve", || {
        member.resume();
        conn.send_bytes(b"DEL key:0\r\nSAVE\r\n").unwrap();
        (0..100_000).find(|_| is_lent())?;
        member.pause();
        is_lent().then_some(())
    });
    disks[0].fill(member);
    member.kill();

    member.start();
    member.wait_ready();
    check(&mut member.conn(), 1..100);
}

#[test]
fn a_leader_keeps_the_logs_of_a_full_majority_for_deletions() {
    let Some((mut cluster, disks)) = on_small_disks(3, "--segment-bytes 8mb") else { return };
    let leader = cluster.leader();
    let mut conn = cluster.members[cluster.follower()].conn();
    (0..1400).for_each(|number| assert_eq!(set(&mut conn, number), Value::ok()));
    cluster.wait_caught_up();
    for at in (0..3).filter(|at| *at != leader) {
        disks[at].fill(&mut cluster.members[at]);
    }

    let mut next = 1400;
    wait_until("the leader rejects writes", || {
        next += 1;
        (!is_accepted(&mut conn, next)).then_some(())
    });
    assert!(has_room(&cluster.members[leader]));
    assert_eq!(conn.cmd("DEL key:0").unwrap(), Value::Int(1));
    assert_eq!(conn.cmd("FLUSHALL").unwrap(), Value::ok());
    wait_until("the followers free the space by themselves", || is_accepted(&mut conn, 0).then_some(()));
}

/// Three members with 24 MB of data. The last is a follower on a small disk, which has no room for a second checkpoint.
fn with_cramped_follower() -> Option<(Cluster, SmallDisk)> {
    let args = "--segment-bytes 2mb --checkpoint-log-bytes 4mb --keep-log-bytes 1mb --enable-debug-command yes";
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(2).args(args));
    let at = cluster.add_member();
    let disk = SmallDisk::for_member(&mut cluster.members[at]);
    if matches!(disk, SmallDisk::Limited) {
        return None;
    }
    cluster.members[at].start();
    cluster.wait_healthy();

    let mut conn = cluster.members[cluster.leader()].conn();
    for number in 0..1200 {
        assert_eq!(set(&mut conn, number), Value::ok());
        if number % 300 == 299 {
            cluster.wait_caught_up();
            run(&cluster.members[at], "snapshot");
        }
    }
    Some((cluster, disk))
}

/// Leaves a member less free space than a copy of its data needs.
fn cramp(member: &mut Member, disk: &SmallDisk) {
    disk.fill(member);
    shrink_ballast(member, 20 << 20);
}

fn wait_for_warning(member: &Member, words: &str) {
    wait_until(words, || try_run(member, "status").unwrap_or_else(|said| said).contains(words).then_some(()));
}

#[test]
fn a_repair_without_room_names_the_disk_and_ends_once_the_keys_are_deleted() {
    let Some((mut cluster, disk)) = with_cramped_follower() else { return };
    let mut conn = cluster.members[0].conn();
    let member = &mut cluster.members[2];
    member.kill();
    cramp(member, &disk);
    fs::write(member.dir.join("checkpoint/epoch-0000000000000001"), "no number").unwrap();

    // The member goes on purging its log, also after a restart. These writes would fill the rest of its disk twice.
    for _ in 0..2 {
        member.kill();
        member.start();
        wait_for_warning(member, "did not fit on this member's disk");
        write_over(&mut conn, 4);
    }

    assert_eq!(conn.cmd("FLUSHALL").unwrap(), Value::ok());
    wait_repaired(member, 1);
    cluster.wait_healthy();
    run(&cluster.members[0], "check");
}

#[test]
fn an_outvoted_replica_without_room_to_keep_its_state_waits_until_the_keys_are_deleted() {
    let Some((mut cluster, disk)) = with_cramped_follower() else { return };
    let mut conn = cluster.members[0].conn();
    assert_eq!(cluster.members[2].conn().cmd("DEBUG DAMAGE-MEMORY key:7").unwrap(), Value::ok());
    cramp(&mut cluster.members[2], &disk);
    try_run(&cluster.members[0], "check").unwrap_err();

    // A restart does not excuse the member from keeping its state, and it never serves that state.
    let member = &mut cluster.members[2];
    wait_for_warning(member, "must first keep the differing data");
    member.kill();
    member.start();
    wait_for_warning(member, "must first keep the differing data");
    check(&mut member.conn(), 7..8);

    // These writes would fill the rest of its disk with the log.
    write_over(&mut conn, 3);
    assert_eq!(conn.cmd("FLUSHALL").unwrap(), Value::ok());
    assert_eq!(conn.cmd("SET survivor 1").unwrap(), Value::ok());
    wait_repaired(member, 1);
    assert_eq!(files_in(&member.dir.join("kept"), ".backup").len(), 1);
    cluster.wait_healthy();
    run(&cluster.members[0], "check");
}
