//! All clocks are set a day ahead, and corrected.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_testkit::backups::take;
use quorate_testkit::cli::{run, said};
use quorate_testkit::replies::{has, ok};
use quorate_testkit::tenants::{create, log_in, log_in_with};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use crate::BINARY;
use crate::common::quorate;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

fn true_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// The file from which libfaketime reads the offset of the members' wall clocks.
struct Clocks(PathBuf);

impl Clocks {
    fn in_dir(dir: &Path) -> Self {
        let clocks = Self(dir.join("clocks"));
        clocks.set_ahead(0);
        clocks
    }

    /// A member must never read half of the file, so this replaces it.
    fn set_ahead(&self, seconds: u64) {
        let draft = self.0.with_extension("draft");
        fs::write(&draft, format!("+{seconds}s")).unwrap();
        fs::rename(draft, &self.0).unwrap();
    }

    fn start(&self, member: &mut Member) {
        let preload = "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1";
        let file = format!("FAKETIME_TIMESTAMP_FILE={}", self.0.display());
        member.start_through("env".as_ref(), &[preload, &file, "FAKETIME_NO_CACHE=1", "DONT_FAKE_MONOTONIC=1"]);
        member.start();
        member.wait_ready();
    }
}

/// Waits until the shard of `key` is less than an hour ahead of the true time.
fn wait_for_true_time(conn: &mut Conn, key: &str) {
    wait_until("the time has returned", || {
        let set = conn.cmd(&format!("SET {key} v EXAT {}", true_seconds() + HOUR)).unwrap();
        (set == Value::ok() && conn.cmd(&format!("EXISTS {key}")).unwrap() == Value::Int(1)).then_some(())
    });
}

#[test]
#[ignore = "needs libfaketime; `.ci/long wrong-clocks` runs it"]
fn time_returns_in_all_shards_and_a_backup_from_the_wrong_time_does_not_bring_that_back() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY));
    let clocks = Clocks::in_dir(cluster.root());
    clocks.start(&mut cluster.members[0]);
    for _ in 1..3 {
        let at = cluster.add_member();
        clocks.start(&mut cluster.members[at]);
    }
    cluster.wait_healthy();
    create(&cluster.members[0], "shop --shards 3");

    let keys = ["a", "b", "c", "d", "e", "f"];
    let mut conns = [cluster.members[1].conn(), log_in(&cluster.members[2], "shop")];
    for conn in &mut conns {
        for key in keys {
            ok(conn, &format!("SET {{{key}}}hour v EX {HOUR}"));
            ok(conn, &format!("SET {{{key}}}week v EX {}", 7 * DAY));
        }
    }

    clocks.set_ahead(DAY);
    for conn in &mut conns {
        let all_have_expired = |conn: &mut Conn| conn.cmd("KEYS *hour").unwrap() == Value::Array(Vec::new());
        wait_until("the time has jumped", || all_have_expired(conn).then_some(()));
    }
    let backup = cluster.root().join("backup");
    take(&cluster, 0, &backup);

    clocks.set_ahead(0);
    for conn in &mut conns {
        for key in keys {
            wait_for_true_time(conn, key);
            assert_eq!(conn.cmd(&format!("GET {{{key}}}hour")).unwrap(), Value::Null);

            let left = conn.cmd(&format!("TTL {{{key}}}week")).unwrap().as_int().unwrap().unsigned_abs();
            assert!((7 * DAY - HOUR..=7 * DAY).contains(&left), "the deadline has moved: {left} s are left");
        }
    }

    run(&cluster.members[0], &format!("tenant restore copy {} --from shop", backup.display()));
    let mut copy = log_in_with(&cluster.members[0], "copy", "shop");
    ok(&mut copy, &format!("SET a v EXAT {}", true_seconds() + HOUR));
    for conn in conns.iter_mut().chain([&mut copy]) {
        has(conn, "a", "v");
    }
}

#[test]
#[ignore = "needs libfaketime; `.ci/long wrong-clocks` runs it"]
fn a_restore_asks_for_an_index_if_its_time_has_occurred_twice() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY));
    let clocks = Clocks::in_dir(cluster.root());
    clocks.start(&mut cluster.members[0]);
    let mut conn = cluster.members[0].conn();
    ok(&mut conn, "CONFIG SET change-log yes");
    ok(&mut conn, &format!("SET hour v EX {HOUR}"));
    let backup = cluster.root().join("backup");
    take(&cluster, 0, &backup);

    clocks.set_ahead(DAY);
    wait_until("the time has jumped", || (conn.cmd("GET hour").unwrap() == Value::Null).then_some(()));
    ok(&mut conn, "SET ahead v");
    clocks.set_ahead(0);
    wait_for_true_time(&mut conn, "corrected");
    let last = conn.info("replication", "change_log_index");
    cluster.members[0].stop();

    let paths = [backup, cluster.members[0].dir.join("changes"), cluster.root().join("restored")];
    let [backup, changes, dir] = paths.each_ref().map(|path| path.to_str().unwrap());
    let restore = |until: &str| quorate(&["restore", backup, "--changes", changes, "--dir", dir, "--until", until]);
    let in_an_hour = chrono::DateTime::from_timestamp((true_seconds() + HOUR).cast_signed(), 0).unwrap();

    let refused = restore(&in_an_hour.to_rfc3339());
    assert!(!refused.status.success() && said(&refused).contains(&format!("Pass --until {last} if")), "{refused:?}");
    assert!(restore(&last).status.success());
}
