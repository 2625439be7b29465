//! The data of a release: a directory and backups that it wrote, and its own replies to reads of all their contents.

use super::remote_site::RemoteSite;
use super::{create_tenant, home, succeed, two_members};
use crate::BINARY;
use quorate_testkit::backups::{AGE, KEY, key_file};
use quorate_testkit::cli::run;
use quorate_testkit::flash::figure;
use quorate_testkit::resp::{decode, encode, reply_length, split_line};
use quorate_testkit::tenants::log_in;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, http, wait_until};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::mem::{replace, take};
use std::path::Path;

const ARCHIVE: &str = "data.tar.gz";
/// The parts of the archive. The contents are requests and their replies in turn, in RESP.
const PARTS: [&str; 5] = ["m1", "backup", ENCRYPTED_BACKUP, KEY_FILE, "contents"];
/// Releases from 0.6.0 on also have a compressed and encrypted backup, and its key.
const ENCRYPTED_BACKUP: &str = "encrypted-backup";
const KEY_FILE: &str = "backup-key";

/// Lets a release run `workload.txt`, and keeps what it wrote.
pub fn record(binary: &Path, release: &Path) {
    let mut cluster = two_members(binary);
    let (leader, root) = (&cluster.members[0], cluster.root().to_owned());
    let (mut conn, mut blocked, mut reads) = (leader.conn(), Vec::new(), Vec::new());
    // The connection to each earlier tenant, its reads, and the login to the next one.
    let mut finished = Vec::new();
    let (mut tenant, mut remote) = ("default", None);
    let workload = fs::read_to_string(home().join("workload.txt")).unwrap();
    for line in workload.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (first, rest) = line.split_once(' ').unwrap_or((line, ""));
        let reply = match first {
            "checkpoint" => {
                assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());
                continue;
            }
            "unloaded" => {
                wait_until("the tenant has data on flash", || (figure(&mut conn, "data_bytes") > 0).then_some(()));
                continue;
            }
            "quorate" => {
                let words: Vec<&str> = rest.split(' ').collect();
                succeed(binary, &[&words[..], &["--admin", &leader.admin_url()]].concat());
                continue;
            }
            "tenant" => {
                let name = create_tenant(binary, leader, rest);
                let login = split_line(&format!("AUTH {name}.default {name}"));
                finished.push((replace(&mut conn, log_in(leader, name)), take(&mut reads), login));
                tenant = name;
                continue;
            }
            "site" => {
                remote = Some(RemoteSite::join(binary, leader, tenant));
                continue;
            }
            "disconnect" => {
                remote.take().unwrap().disconnect(binary, leader, &mut conn);
                continue;
            }
            "remote" => remote.as_mut().unwrap().write(rest, &mut conn),
            "changes" => {
                let [id, index] = ["change_log_id", "change_log_index"].map(|field| conn.info("replication", field));
                reads.push(split_line(&format!("CHANGES {id} {index} COUNT {rest}")));
                continue;
            }
            "read" => {
                reads.push(split_line(rest));
                continue;
            }
            "forwarded" => cluster.members[1].conn().cmd(rest).unwrap(),
            "repeat" => repeat(&mut conn, rest),
            "limit" => find_limit(&mut conn, rest),
            "blocked" => {
                // An unknown command would not block.
                if conn.cmd(&format!("COMMAND INFO {}", rest.split(' ').next().unwrap())).unwrap().items()
                    != [Value::Null]
                {
                    let applied = || leader.status().and_then(|status| status["applied"].as_u64());
                    let (before, mut other) = (applied(), leader.conn());
                    other.send(&split_line(rest)).unwrap();
                    wait_until("the call waits", || (applied() > before).then_some(()));
                    blocked.push(other);
                }
                continue;
            }
            _ => conn.cmd(line).unwrap(),
        };
        if reply.error().is_some() || first == "limit" {
            println!("{line:.70}: {:.90}", format!("{reply:?}"));
        }
    }
    assert!(http::delete(leader.admin, "/v1/members/2").unwrap().is_ok());
    let earlier = finished
        .iter_mut()
        .map(|(conn, reads, login)| [contents(conn, take(reads)), encode(login), b"+OK\r\n".into()].concat());
    let all: Vec<Vec<u8>> = earlier.chain([contents(&mut conn, reads)]).collect();
    fs::write(root.join("contents"), all.concat()).unwrap();

    let admin = leader.admin_url();
    let key = key_file(&root, KEY_FILE, &[KEY]);
    let [plain, encrypted] = ["backup", ENCRYPTED_BACKUP].map(|name| root.join(name).display().to_string());
    succeed(binary, &["backup", "--admin", &admin, &plain]);
    succeed(binary, &["backup", "--admin", &admin, &encrypted, "--compress", "--backup-key-file", &key]);

    // A clean stop would take another checkpoint.
    cluster.members[0].kill();
    let [archive, root] = [release.join(ARCHIVE), root].map(|path| path.display().to_string());
    succeed(Path::new("tar"), &[&["-czf", &archive, "--owner=0", "--group=0", "-C", &root], &PARTS[..]].concat());
}

/// `COUNT COMMAND`: sends a pipeline, with a number for each `{n}`. Returns the last reply.
fn repeat(conn: &mut Conn, line: &str) -> Value {
    let (count, command) = line.split_once(' ').unwrap();
    let numbers = 0..count.parse::<u32>().unwrap();
    let requests = numbers.clone().flat_map(|n| encode(&split_line(&command.replace("{n}", &n.to_string()))));
    conn.send_bytes(&requests.collect::<Vec<u8>>()).unwrap();
    numbers.fold(Value::Null, |_, _| conn.read().unwrap())
}

/// `KEY LUA`: finds the greatest `n` with which the code succeeds, by bisection. Each script that succeeds leaves its
/// `n` in the key. So a replay gives the same value only if the limit is still between this `n` and the next.
fn find_limit(conn: &mut Conn, line: &str) -> Value {
    let (key, code) = line.split_once(' ').unwrap();
    let script = format!("local n = tonumber(ARGV[1]) redis.call('append', KEYS[1], n .. ' ') {code}");
    let mut run = |n: i64| conn.call(&["EVAL", &script, "1", key, &n.to_string()]).unwrap();
    let (mut good, mut bad) = (0, 1 << 22);
    while bad - good > 1 {
        let n = (good + bad) / 2;
        *(if run(n).error().is_some() { &mut bad } else { &mut good }) = n;
    }
    Value::Array(vec![Value::Int(good), run(bad)])
}

/// Reads all keys of all databases, and runs those `reads` that the release knows.
fn contents(conn: &mut Conn, reads: Vec<Vec<Vec<u8>>>) -> Vec<u8> {
    let mut recorded = Vec::new();
    let mut read = |words: &[Vec<u8>]| {
        conn.send(words).unwrap();
        let bytes = conn.read_raw().unwrap();
        let reply = decode(&bytes).unwrap();
        // A later version may know a command or a setting that this release lacks.
        if reply.error().is_none() && (words[0] != b"CONFIG" || !reply.items().is_empty()) {
            recorded.extend([encode(words), bytes].concat());
        }
        reply
    };
    for db in (0..16).rev() {
        read(&split_line(&format!("SELECT {db}")));
        for key in read(&split_line("KEYS *")).items() {
            let Value::Bulk(key) = key else { panic!("{key:?}") };
            let mut of_key = |line: &str| {
                let words = split_line(line).into_iter().map(|word| if word == b"key" { key.clone() } else { word });
                read(&words.collect::<Vec<_>>())
            };
            let lines: &[&str] = match of_key("TYPE key").as_text().unwrap().as_str() {
                "string" => &["GET key"],
                "hash" => &["HGETALL key"],
                "list" => &["LRANGE key 0 -1"],
                "set" => &["SMEMBERS key"],
                "zset" => &["ZRANGE key 0 -1 WITHSCORES"],
                "stream" => &["XINFO STREAM key FULL COUNT 0"],
                "ReJSON-RL" => &["JSON.GET key"],
                "MBbloom--" => &["BF.INFO key", "BF.SCANDUMP key 1"],
                other => panic!("add a command that reads a {other}"),
            };
            for line in lines.iter().chain(&["PEXPIRETIME key", "OBJECT ENCODING key"]) {
                assert_eq!(of_key(line).error(), None, "{line}");
            }
        }
    }
    for words in reads {
        let reply = read(&words);
        println!("{:.70}: {:.200}", String::from_utf8_lossy(&words.join(&b' ')), format!("{reply:?}"));
    }
    recorded
}

/// A member that is not started, with the archive of a release unpacked around it.
fn unpack(release: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    cluster.members[0].command_mut().retain(|word| word != "--bootstrap");
    let [archive, root] = [&release.join(ARCHIVE), cluster.root()].map(|path| path.display().to_string());
    succeed(Path::new("tar"), &["-xzf", &archive, "-C", &root]);
    cluster
}

pub fn check_directory(release: &Path) {
    let mut cluster = unpack(release);
    succeed(Path::new(BINARY), &["log", "verify", "--dir", &cluster.members[0].dir.display().to_string()]);
    compare(&mut cluster, release, Origin::Directory);
    let output = cluster.members[0].output();
    assert!(output.contains("checkpoint loaded") && output.contains("replayed the log after"), "{output}");
    // Once more, from a checkpoint that this build has written on top of the old one.
    assert!(cluster.members[0].stop().success());
    compare(&mut cluster, release, Origin::Directory);
}

pub fn check_backup(release: &Path) {
    let mut cluster = unpack(release);
    fs::remove_dir_all(&cluster.members[0].dir).unwrap();
    let [backup, dir] =
        [&cluster.root().join("backup"), &cluster.members[0].dir].map(|path| path.display().to_string());
    succeed(Path::new(BINARY), &["restore", &backup, "--dir", &dir]);
    compare(&mut cluster, release, Origin::Restore);

    // Once more, with all keys from imports.
    let member = &mut cluster.members[0];
    assert_eq!(member.conn().cmd("FLUSHALL").unwrap(), Value::ok());
    run(member, &format!("import {backup}"));
    for tenant in &member.ask("/v1/tenants").unwrap().json()["tenants"].as_array().unwrap()[1..] {
        let name = tenant["name"].as_str().unwrap();
        run(member, &format!("tenant delete {name} --yes"));
        // A tenant with flash has RAM for only one shard.
        let shards = if tenant["ram"].is_null() { 2 } else { 1 };
        run(member, &format!("tenant restore {name} {backup} --shards {shards}"));
    }
    assert!(member.stop().success());
    compare(&mut cluster, release, Origin::Import);
}

pub fn check_encrypted_backup(release: &Path) {
    let mut cluster = unpack(release);
    fs::remove_dir_all(&cluster.members[0].dir).unwrap();
    let [backup, key] = [ENCRYPTED_BACKUP, KEY_FILE].map(|name| cluster.root().join(name).display().to_string());
    assert!(fs::read(&backup).unwrap().starts_with(AGE));

    let dir = cluster.members[0].dir.display().to_string();
    succeed(Path::new(BINARY), &["restore", &backup, "--dir", &dir, "--backup-key-file", &key]);
    compare(&mut cluster, release, Origin::Restore);
}

/// How a member has got the data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Directory,
    Restore,
    Import,
}

/// Starts the member, and compares its replies with those of the release. A restored backup has no change log, and
/// lists the keys of several shards in another order. Its event streams have one more entry. An import chooses
/// encodings anew, as a restart of Redis does.
fn compare(cluster: &mut Cluster, release: &Path, origin: Origin) {
    let contents = fs::read(cluster.root().join("contents")).unwrap();
    let member = &mut cluster.members[0];
    member.start();
    member.wait_ready();
    wait_until("the group has the newest level", || {
        (member.status()?["feature_level"] == quorate_keyspace::LEVEL).then_some(())
    });
    // Only the clusters that 0.7.0 or a later release has created report 7.4.0.
    let is_old_cluster = release.file_name().is_some_and(|name| name <= OsStr::new("0.6.0"));
    assert_eq!(member.conn().info("server", "redis_version"), if is_old_cluster { "7.2.5" } else { "7.4.0" });

    let (mut conn, mut rest, mut differences) = (member.conn(), &contents[..], Vec::new());
    let mut next = || rest.split_off(..reply_length(rest).unwrap()?);
    while let Some(request) = next() {
        conn.send_bytes(request).unwrap();
        let (expected, found) = (decode(next().unwrap()).unwrap(), conn.read().unwrap());
        let request = decode(request).unwrap();
        // Later versions may add fields to this reply.
        let is_extended = request.items()[0] == Value::bulk("XINFO") && {
            let mut found = leaves(&found).into_iter();
            leaves(&expected).into_iter().all(|leaf| found.any(|other| other == leaf))
        };
        let sorted = |keys: &Value| keys.items().iter().map(|key| format!("{key:?}")).collect::<BTreeSet<_>>();
        let is_excused = origin != Origin::Directory
            && match request.items()[0].as_text().as_deref() {
                Some("CHANGES") => true,
                Some("OBJECT") => origin == Origin::Import,
                Some("XINFO") => request.items()[2].as_text().is_some_and(|key| key.starts_with("events:")),
                Some("KEYS") => sorted(&found) == sorted(&expected),
                _ => false,
            };
        if found != expected && !is_extended && !is_excused {
            let [request, expected, found] = [request, expected, found].map(|value| format!("{value:?}"));
            differences.push(format!("{request}\n  was {expected:.400}\n  is  {found:.400}"));
        }
    }
    assert!(rest.is_empty() && differences.is_empty(), "{}:\n{}", release.display(), differences.join("\n"));
}

fn leaves(value: &Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items.iter().flat_map(leaves).collect(),
        leaf => vec![leaf.clone()],
    }
}
