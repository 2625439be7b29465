//! Every feature that moves bulk data, in a full cache and in a small tenant beside one. A new feature adds its row to
//! [`FEATURES`].
//!
//! The member has the smallest `memory-limit` that suits its cache.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;

use quorate_testkit::backups::{AGE, KEY, files_in, key_file};
use quorate_testkit::cli::{run, try_run};
use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::{eventually, ok};
use quorate_testkit::sites::{Site, heal, partition};
use quorate_testkit::tcp_proxy::TcpProxy;
use quorate_testkit::tenants::{create, reshard};
use quorate_testkit::{Conn, Member, Value, http, wait_until};
use serde_json::json;

use super::{CACHE, MB, OVERFULL, VALUE, Watch, assert_peak_below_limit, end_of_change_log, figure, fill_cache, write};
use crate::common::one_member;

/// The most memory that no account may explain, at any sample. Most of it is the copies of entries in flight.
const UNEXPLAINED_BYTES: u64 = 48 * MB;
/// With flash, the keys that one long read loads can be unexplained until it ends.
const LOADED_BYTES: u64 = 64 * MB;
/// The megabytes in the small tenant: a little more than the least RAM of flash.
const SMALL: u64 = 18;
/// The megabytes that an event stream may keep.
const STREAM: u64 = 4;
/// The keys that the cache evicts to make room for a megabyte.
const KEYS_PER_MB: u64 = 105;
/// The feature whose member needs a `backup-dir` and a key from its start.
const PACKED_BACKUPS: &str = "compressed and encrypted backups";

type Feature = (&'static str, fn(&mut Stage));

const FEATURES: [Feature; 16] = [
    ("sites", sites),
    ("links out", link_out),
    ("links in", link_in),
    ("imports", import),
    ("exports", |stage| download(stage, "/v1/export")),
    ("backups", |stage| download(stage, "/v1/backup")),
    (PACKED_BACKUPS, packed_backup),
    ("snapshots", snapshot),
    ("moves", moves),
    ("change log", change_log),
    ("flash", flash),
    ("search", search),
    ("event streams", event_stream),
    ("Pub/Sub", publish),
    ("tracking", track),
    ("MONITOR", monitor),
];

/// A member with a full cache, and the tenant that uses the feature.
struct Stage {
    site: Site,
    tenant: &'static str,
    /// The tenant's keys are those of these megabytes, unless they were evicted.
    megabytes: u64,
    /// The `backup-dir`, if the feature needs one.
    backup_dir: PathBuf,
}

impl Stage {
    fn member(&self) -> &Member {
        self.site.member()
    }

    fn conn(&self) -> Conn {
        self.site.conn()
    }

    fn try_run(&self, line: &str) -> Result<String, String> {
        try_run(self.member(), &format!("{line} --tenant {}", self.tenant))
    }

    /// Whether a second copy of the tenant's keys fits beside them. The small tenant has the quota for it; the cache is
    /// full.
    fn has_room_for_a_copy(&self) -> bool {
        self.tenant != "default"
    }

    /// Replaces all of the tenant's values, and writes as much as the cache holds.
    fn churn(&self) {
        let mut conn = self.conn();
        (0..OVERFULL / self.megabytes).for_each(|_| write(&mut conn, "key", 0..self.megabytes));
    }

    /// Connections that have sent these commands, and read no more than the first reply.
    fn stalled(&self, count: usize, lines: &[&str]) -> Vec<Conn> {
        let stall = |_| {
            let mut conn = self.conn();
            lines.iter().for_each(|line| conn.send(&Vec::from_iter(line.split(' '))).unwrap());
            conn.stream().peek(&mut [0]).unwrap();
            conn
        };
        (0..count).map(stall).collect()
    }
}

fn sites(stage: &mut Stage) {
    let cluster = one_member("--appendfsync no");
    if stage.tenant != "default" {
        create(&cluster.members[0], stage.tenant);
    }
    let other = Site::of("us", cluster, stage.tenant, 0);
    other.join(&stage.site, &stage.site.create());
    stage.churn();

    let this = std::slice::from_ref(&stage.site);
    partition(this);
    write(&mut stage.conn(), "key", 0..stage.megabytes / 2);
    heal(this);
    stage.site.wait_connected();
}

fn link_out(stage: &mut Stage) {
    ok(&mut stage.conn(), "CONFIG SET change-log yes");
    let (copy, tcp_proxy) = (one_member("--appendfsync no"), &stage.site.tcp_proxies[0]);
    let login = if stage.tenant == "default" { "" } else { "small.default:small@" };
    wait_for_level(&copy.members[0]);

    tcp_proxy.hold_after(MB);
    std::thread::scope(|scope| {
        scope.spawn(|| run(&copy.members[0], &format!("follow start redis://{login}{}", tcp_proxy.addr)));
        wait_until("the copy has begun", || tcp_proxy.is_holding().then_some(()));
        stage.churn();
        tcp_proxy.go_on();
    });

    ok(&mut stage.conn(), "SET last 1");
    eventually(&mut copy.members[0].conn(), "GET last", "1");
}

/// A copy replaces the keys only at its end, so it needs room beside them.
fn link_in(stage: &mut Stage) {
    let source = one_member("--appendfsync no --change-log yes");
    write(&mut source.members[0].conn(), "key", 0..stage.megabytes);

    let evicted = figure(&mut stage.conn(), "evicted_keys");
    stage.try_run(&format!("follow start {} --replace", source.members[0].client)).unwrap();
    let status = wait_until("the copy has ended", || {
        let (Ok(status) | Err(status)) = stage.try_run("follow status");
        (status.contains("following") || status.contains("stopped")).then_some(status)
    });

    if stage.has_room_for_a_copy() {
        assert!(status.contains("following"), "{status}");
    } else {
        assert!(status.contains("stopped") && status.contains("maxmemory"), "{status}");
    }
    assert_eq!(figure(&mut stage.conn(), "evicted_keys"), evicted, "a link evicts nothing");
}

/// An import also replaces the keys only at its end.
fn import(stage: &mut Stage) {
    let file = stage.member().dir.with_extension("rdb").display().to_string();
    stage.try_run(&format!("export {file}")).unwrap();

    let outcome = stage.try_run(&format!("import {file} --replace"));
    if stage.has_room_for_a_copy() {
        outcome.unwrap();
    } else {
        let said = outcome.expect_err("a full cache has no room for an import");
        assert!(said.contains("maxmemory") && said.contains("was not changed"), "{said}");
    }
}

/// Begins downloads that stall, each of which keeps other values.
fn download(stage: &mut Stage, path: &str) {
    let path = path.replace("/v1", &format!("/v1/tenants/{}", stage.tenant));
    let begin = |_| {
        let (mut stream, mut status) = (TcpStream::connect(stage.member().admin).unwrap(), [0; 12]);
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        stream.read_exact(&mut status).unwrap();
        stage.churn();
        (stream, String::from_utf8_lossy(&status).into_owned())
    };

    let downloads = Vec::from_iter((0..3).map(begin));
    assert_eq!(downloads[0].1, "HTTP/1.1 200");
}

/// Only an automatic backup is packed by the member itself. Writes replace the values of its view meanwhile.
fn packed_backup(stage: &mut Stage) {
    let member = stage.member();
    assert!(http::post(member.admin, "/v1/backup", &json!({})).unwrap().is_ok());
    wait_until("the backup has begun", || files_in(&stage.backup_dir, "").pop());
    stage.churn();
    let backup = wait_until("the backup is complete", || files_in(&stage.backup_dir, ".backup").pop());

    let stored = std::fs::read(backup).unwrap();
    assert!(stored.starts_with(AGE));
    // All values are equal, so gzip finds each in the one before.
    assert!((stored.len() as u64) < OVERFULL * MB / 4, "{} bytes", stored.len());
}

fn snapshot(stage: &mut Stage) {
    stage.churn();
    let cluster = &mut stage.site.cluster;
    let new = cluster.add_member();
    let tcp_proxy = TcpProxy::start(cluster.ports.next_port(), cluster.members[new].peer);
    cluster.members[new].command_mut().extend(["--advertise-peer".to_owned(), tcp_proxy.addr.to_string()]);

    tcp_proxy.hold_after(MB);
    cluster.members[new].start();
    wait_until("the snapshot has begun", || tcp_proxy.is_holding().then_some(()));
    stage.churn();
    tcp_proxy.go_on();

    stage.site.cluster.members[new].wait_ready();
    stage.site.cluster.wait_healthy();
}

/// Each write leaves its value in a stream that nobody reads.
fn event_stream(stage: &mut Stage) {
    ok(&mut stage.conn(), &format!("EVENTSTREAM CREATE events VALUES MAXBYTES {}", STREAM * MB));
    stage.churn();
}

fn moves(stage: &mut Stage) {
    for shards in [2, 1] {
        std::thread::scope(|scope| {
            scope.spawn(|| reshard(stage.member(), &format!("{} {shards}", stage.tenant)));
            write(&mut stage.conn(), "key", 0..stage.megabytes);
        });
    }
}

fn change_log(stage: &mut Stage) {
    ok(&mut stage.conn(), "CONFIG SET change-log yes");
    let (id, offset) = end_of_change_log(&mut stage.conn());
    write(&mut stage.conn(), "key", 0..stage.megabytes);

    let _readers = stage.stalled(10, &[&format!("PSYNC {id} {offset}")]);
    stage.churn();
}

fn flash(stage: &mut Stage) {
    run(stage.member(), &format!("tenant set {} --ram 16mb", stage.tenant));
    stage.churn();

    let mut conn = stage.conn();
    let all = (0..stage.megabytes).flat_map(|megabyte| (0..100).map(move |n| format!("key{megabyte}:{n}")));
    let found = conn.call(&Vec::from_iter(["EXISTS".to_owned()].into_iter().chain(all))).unwrap();
    assert!(found.as_int().is_some_and(|found| found > 0), "{found:?}");
}

/// Builds an index of all keys, and leaves large results unread, as replies and in cursors.
fn search(stage: &mut Stage) {
    let mut conn = stage.conn();
    for megabyte in 0..stage.megabytes {
        for n in 0..100 {
            // The shorter value leaves room for the index.
            let key = format!("key{megabyte}:{n}");
            let title = format!("volume{megabyte} page{n}");
            conn.send(&["DEL", &key]).unwrap();
            conn.send(&["HSET", &key, "title", &title, "body", &VALUE[..8000]]).unwrap();
        }
        (0..200).for_each(|_| assert!(conn.read().unwrap().as_int().is_some()));
    }

    ok(&mut conn, "FT.CREATE pages PREFIX 1 key SCHEMA title TEXT");
    wait_until("the index is complete", || conn.cmd("FT.SEARCH pages page1").unwrap().error().is_none().then_some(()));

    // Only the first cursor has to fit. A busy machine may also cancel a query.
    let mut open_cursor = || conn.cmd("FT.AGGREGATE pages * LOAD 1 @body LIMIT 0 500 WITHCURSOR COUNT 1").unwrap();
    wait_until("a cursor is open", || open_cursor().error().is_none().then_some(()));
    (0..20).for_each(|_| _ = open_cursor());

    let _readers = stage.stalled(4, &["FT.SEARCH pages * LIMIT 0 10000"]);
    stage.churn();
}

fn publish(stage: &mut Stage) {
    let _subscribers = Vec::from_iter((0..4).map(|n| stage.stalled(2, &[&format!("SUBSCRIBE {n}")])));
    let (mut conn, message) = (stage.conn(), "m".repeat(100_000));

    for n in 0..1000 {
        assert!(conn.call(&["PUBLISH", &(n % 4).to_string(), &message]).unwrap().as_int().is_some());
    }
}

fn track(stage: &mut Stage) {
    let _trackers = stage.stalled(4, &["HELLO 3", "CLIENT TRACKING ON BCAST"]);
    let (mut conn, mut reader) = (stage.conn(), stage.conn());
    reader.cmd("HELLO 3").unwrap();
    ok(&mut reader, "CLIENT TRACKING ON");

    for n in 0..1000 {
        let key = format!("{n}{}", "k".repeat(50_000));
        ok(&mut conn, &format!("SET {key} v"));
        conn.call(&["DEL", &key]).unwrap();
        reader.send(&["GET", &key]).unwrap();
        while reader.read().unwrap() != Value::Null {}
    }
}

fn monitor(stage: &mut Stage) {
    let _monitors = stage.stalled(4, &["MONITOR"]);
    stage.churn();
}

fn run_all(tenant: &'static str, megabytes: u64) {
    let wanted = std::env::var("QUORATE_TEST_CASE").unwrap_or_default();
    for (name, feature) in FEATURES.into_iter().filter(|(name, _)| name.contains(&wanted)) {
        let scratch = tempfile::tempdir().unwrap();
        let backup_dir = scratch.path().join("backups");
        let mut args = format!("{CACHE} --memory-limit 230mb --keep-log-bytes 0 --checkpoint-log-bytes 32mb");
        if name == PACKED_BACKUPS {
            let key = key_file(scratch.path(), "key", &[KEY]);
            args.push_str(&format!(" --backup-dir {} --backup-key-file {key}", backup_dir.display()));
        }

        let cluster = one_member(&args);
        let mut watch = Watch::new(&cluster.members[0]);
        if tenant != "default" {
            create(&cluster.members[0], &format!("{tenant} --maxmemory 40mb"));
        }
        let mut stage = Stage { site: Site::of("eu", cluster, tenant, 0), tenant, megabytes, backup_dir };
        if tenant != "default" {
            write(&mut stage.conn(), "key", 0..megabytes);
        }
        let idle_keys = fill_cache(stage.member(), "key");

        let extremes = watch.during(|| feature(&mut stage));

        eprintln!("{name}: {idle_keys} keys fit; {extremes:?}");
        match (tenant, name) {
            ("default", _) => extremes.assert_floor(idle_keys),
            // These double the tenant's stored data, for which the cache does make room.
            (_, "imports" | "links in") => extremes.assert_nothing_evicted(idle_keys - KEYS_PER_MB * SMALL),
            // The stream is stored data too.
            (_, "event streams") => extremes.assert_nothing_evicted(idle_keys - KEYS_PER_MB * STREAM),
            _ => extremes.assert_nothing_evicted(idle_keys),
        }
        let loaded = if name == "flash" { LOADED_BYTES } else { 0 };
        assert!(extremes.unexplained <= UNEXPLAINED_BYTES + loaded, "{name}: {extremes:?}");
        assert_peak_below_limit(&mut stage.member().conn());
    }
}

#[test]
fn no_feature_takes_a_full_cache_below_its_floor() {
    run_all("default", OVERFULL);
}

#[test]
fn no_feature_of_a_small_tenant_takes_the_memory_of_its_neighbours() {
    run_all("small", SMALL);
}
