//! Compressed and encrypted backups and archives: every reader opens them with the key, and none changes anything
//! without it.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use flate2::read::GzDecoder;
use quorate_testkit::backups::{AGE, KEY, files_in, key_file};
use quorate_testkit::cli::{refuses, run, said, try_run};
use quorate_testkit::replies::{has, ok, shown};
use quorate_testkit::tenants::{create, log_in, log_in_with};
use quorate_testkit::{Cluster, Member, Value, wait_until};
use serde_json::Value as Json;

use crate::BINARY;
use crate::common::{one_member, quorate};

#[allow(dead_code, reason = "encrypted files are random, so these tests only read golden files")]
#[path = "../../formats/mod.rs"]
mod golden;

const OTHER_KEY: &str = "AGE-SECRET-KEY-1FC8DWZJ5CE60YLJ3SCNDYCMVLLF5TJJYFNA4T3PPE4NRSTJFHLCQTPA9SH";
const GZIP: &[u8] = b"\x1f\x8b";

fn command(line: &str) -> Output {
    quorate(&Vec::from_iter(line.split(' ')))
}

#[track_caller]
fn succeeds(line: &str) -> String {
    let output = command(line);
    assert!(output.status.success(), "{line}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn fails_with(line: &str, why: &str) {
    let output = command(line);
    assert!(!output.status.success() && said(&output).contains(why), "{line}: {}", said(&output));
}

/// A member at the newest feature level, with 2,000 keys that compress well.
fn filled_member(args: &str) -> Cluster {
    let cluster = one_member(args);
    let member = &cluster.members[0];
    wait_until("the newest level", || (member.status()?["feature_level"] == quorate_keyspace::LEVEL).then_some(()));

    let pairs = (0..2000).map(|n| format!(" key:{n} {n}-{}", "confidential".repeat(20)));
    ok(&mut member.conn(), &format!("MSET{}", String::from_iter(pairs)));
    cluster
}

fn restart_with(member: &mut Member, args: &str) {
    member.stop();
    member.command_mut().extend(args.split(' ').map(str::to_owned));
    member.start();
    member.wait_ready();
}

/// Waits until `restore --changes` of the oldest backup in `dir` has this many keys. Returns the backup and its
/// archive.
fn wait_restorable(dir: &Path, flags: &str, keys: usize) -> (String, String) {
    wait_until("the archive has all writes", || {
        let backup = files_in(dir, ".backup").first()?.display().to_string();
        let changes = files_in(dir, "-changes").first()?.display().to_string();
        let target = tempfile::tempdir().unwrap();
        let output = command(&format!("restore {backup} --changes {changes} --dir {}{flags}", target.path().display()));
        said(&output).contains(&format!("with {keys} keys")).then_some((backup, changes))
    })
}

#[test]
fn every_reader_opens_a_backup_that_is_compressed_or_encrypted() {
    let cluster = filled_member("");
    let member = &cluster.members[0];
    create(member, "shop");
    ok(&mut log_in(member, "shop"), "SET cart full");
    let root = cluster.root().display();
    let key = format!(" --backup-key-file {}", key_file(cluster.root(), "key", &[KEY]));

    let mut sizes = Vec::new();
    for (name, compress, key, magic) in [
        ("plain", "", "", &b"QUORBAK3"[..]),
        ("gzip", " --compress", "", GZIP),
        ("age", "", &key, AGE),
        ("both", " --compress", &key, AGE),
    ] {
        let file = format!("{root}/{name}.backup");
        let report = succeeds(&format!("backup {file} --json --admin {}{compress}{key}", member.admin_url()));
        let facts: Json = serde_json::from_str(&report).unwrap();
        let stored = fs::read(&file).unwrap();
        assert!(stored.starts_with(magic), "{name}");
        assert_eq!(String::from_utf8_lossy(&stored).contains("confidentialconfidentialconfidential"), name == "plain");
        assert_eq!(facts["bytes"], stored.len());
        sizes.push(stored.len());

        let verified: Json = serde_json::from_str(&succeeds(&format!("backup verify {file} --json{key}"))).unwrap();
        assert_eq!(verified, facts);
        let restored = succeeds(&format!("restore {file} --dir {root}/{name}{key}"));
        assert!(restored.contains("with 2000 keys") && restored.contains("shop: 1 keys"), "{restored}");

        // The second restore streams.
        run(member, &format!("tenant restore whole-{name} {file} --from shop{key}"));
        run(member, &format!("tenant restore split-{name} {file} --from shop --shards 2{key}"));
        for tenant in [format!("whole-{name}"), format!("split-{name}")] {
            has(&mut log_in_with(member, &tenant, "shop"), "cart", "full");
            run(member, &format!("tenant delete {tenant} --yes"));
        }
        ok(&mut log_in(member, "shop"), "FLUSHALL");
        run(member, &format!("import {file} --tenant shop{key}"));
        has(&mut log_in(member, "shop"), "cart", "full");
    }
    assert!(sizes[1] < sizes[0] / 5 && sizes[3] < sizes[2] / 5, "{sizes:?}");

    let listed: Json = serde_json::from_str(&succeeds(&format!("backup list {root} --json{key}"))).unwrap();
    let times = Vec::from_iter(listed["backups"].as_array().unwrap().iter().map(|one| one["taken_ms"].is_u64()));
    assert_eq!(times, [true; 4], "{listed}");
}

#[test]
fn pipes_uploads_and_recoveries_are_packed_too() {
    let mut cluster = filled_member("");
    let member = &cluster.members[0];
    let key = key_file(cluster.root(), "key", &[KEY]);
    let with_key = |line: &str| {
        let mut command = Command::new(BINARY);
        command.args(line.split(' ')).env("QUORATE_BACKUP_KEY_FILE", &key).env("QUORATE_ADMIN", member.admin_url());
        command
    };

    let piped = cluster.root().join("piped");
    assert!(with_key("backup - --compress").stdout(File::create(&piped).unwrap()).status().unwrap().success());
    assert!(fs::read(&piped).unwrap().starts_with(AGE));
    for line in ["backup verify -", "tenant restore piped -"] {
        let output = with_key(line).stdin(File::open(&piped).unwrap()).output().unwrap();
        assert!(output.status.success(), "{line}: {}", said(&output));
    }

    // A program may post an automatic backup as it is, and that is compressed by default.
    let compressed = command(&format!("backup - --compress --admin {}", member.admin_url())).stdout;
    let mut connection = TcpStream::connect(member.admin).unwrap();
    let head = "POST /v1/tenants/posted/restore?from=default HTTP/1.1\r\nConnection: close\r\nContent-Type: application/octet-stream";
    write!(connection, "{head}\r\nHost: {}\r\nContent-Length: {}\r\n\r\n", member.admin, compressed.len()).unwrap();
    connection.write_all(&compressed).unwrap();
    let response = std::io::read_to_string(connection).unwrap();
    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
    let tenants = member.ask("/v1/tenants").unwrap().json();
    assert_eq!(Vec::from_iter(tenants["tenants"].as_array().unwrap().iter().map(|one| &one["keys"])), [2000; 3]);

    cluster.members[0].stop();
    let recovered = cluster.root().join("recovered").display().to_string();
    let dir = cluster.members[0].dir.display();
    succeeds(&format!("recover --dir {dir} --backup {recovered} --compress --backup-key-file {key}"));
    assert!(fs::read(&recovered).unwrap().starts_with(AGE));
    assert!(succeeds(&format!("backup verify {recovered} --backup-key-file {key}")).contains("2000 keys"));
}

#[test]
fn a_wrong_or_missing_key_gets_a_clear_error_and_changes_nothing() {
    let cluster = filled_member("");
    let member = &cluster.members[0];
    let root = cluster.root().display();
    let file = format!("{root}/a.backup");
    run(member, &format!("backup {file} --backup-key-file {}", key_file(cluster.root(), "key", &[KEY])));
    ok(&mut member.conn(), "SET later 1");

    let typo = KEY.replace("V678", "V679");
    let flag = |name: &str, keys: &[&str]| format!(" --backup-key-file {}", key_file(cluster.root(), name, keys));
    let unusable = [
        (flag("typo", &[OTHER_KEY, &typo]), "line 4 is not a secret key"),
        (flag("empty", &[]), "it has no key"),
        (format!(" --backup-key-file {root}/missing"), "cannot use the key file"),
        (format!(" --backup-key-file {root}"), "must be a regular file"),
    ];
    let unfit =
        [(String::new(), "no backup-key-file was given"), (flag("other", &[OTHER_KEY]), "a key that is not in")];

    for (key, why) in unusable.iter().chain(&unfit) {
        refuses(member, &format!("backup verify {file}{key}"), why);
        refuses(member, &format!("import {file} --replace{key}"), why);
        refuses(member, &format!("tenant restore copy {file}{key}"), why);
        refuses(member, &format!("tenant restore copy {file} --shards 2{key}"), why);
        fails_with(&format!("restore {file} --dir {root}/new{key}"), why);

        let listed = try_run(member, &format!("backup list {root}{key}")).unwrap_err();
        assert!(listed.contains(why) && !listed.contains("damaged") && !listed.contains("V679"), "{listed}");
        assert!(listed.contains("is incomplete: some files cannot be decrypted"), "{listed}");
    }
    for (key, why) in &unusable {
        assert!(try_run(member, &format!("backup {root}/b.backup{key}")).unwrap_err().contains(why));
        fails_with(&format!("serve --bootstrap --check-config --dir {root}/new{key}"), why);
    }

    assert!(!cluster.root().join("new").exists());
    assert_eq!(files_in(cluster.root(), ".backup").len(), 1);
    assert!(!run(member, "tenant list").contains("copy"));
    has(&mut member.conn(), "later", "1");
}

#[test]
fn a_packed_backup_that_was_cut_or_damaged_is_found() {
    let cluster = filled_member("");
    let member = &cluster.members[0];
    let key = format!(" --backup-key-file {}", key_file(cluster.root(), "key", &[KEY]));
    let bad = cluster.root().join("bad");

    for flags in [" --compress", &key, &format!(" --compress{key}")] {
        let whole = command(&format!("backup - --admin {}{flags}", member.admin_url())).stdout;
        let flipped = |at: usize| [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat();
        let cut = |bytes: usize| whole[..bytes].to_vec();
        let last = whole.len() - 1;

        // The last bytes of each layer follow the end frame of the backup.
        let endless_header = [AGE, &b"-> a\n\n".repeat(100_000)].concat();
        let extended = [&whole[..], b"more"].concat();
        for bytes in [cut(30), cut(last / 2), cut(last), flipped(last / 2), flipped(last), extended, endless_header] {
            fs::write(&bad, bytes).unwrap();
            let output = command(&format!("backup verify {} --json{key}", bad.display()));
            assert!(!output.status.success() && said(&output).contains("bad_backup"), "{flags}: {}", said(&output));

            let refusal = try_run(member, &format!("tenant restore copy {} --json{key}", bad.display())).unwrap_err();
            assert!(refusal.contains("bad_backup"), "{flags}: {refusal}");
        }
    }
    assert!(!run(member, "tenant list").contains("copy"));
}

#[test]
fn automatic_backups_and_their_archives_are_compressed() {
    let mut cluster = filled_member("--change-log yes");
    let dir = cluster.root().join("backups");
    let member = &mut cluster.members[0];
    restart_with(member, &format!("--backup-dir {}", dir.display()));
    wait_until("a backup", || files_in(&dir, ".backup").pop());
    ok(&mut member.conn(), &format!("SET later {}", "confidential".repeat(1000)));

    let (backup, changes) = wait_restorable(&dir, "", 2001);
    let segment = files_in(Path::new(&changes), ".segment").pop().unwrap();
    for (file, magic) in [(Path::new(&backup), "QUORBAK2"), (&segment, "QCHANGES")] {
        let stored = fs::read(file).unwrap();
        let mut content = Vec::new();
        GzDecoder::new(&stored[..]).read_to_end(&mut content).unwrap();
        assert!(content.starts_with(magic.as_bytes()) && stored.len() < content.len() / 5, "{}", file.display());
    }

    // Damage must never look like the end of the archive.
    member.stop();
    let stored = fs::read(&segment).unwrap();
    fs::write(&segment, &stored[..stored.len() - 20]).unwrap();
    fails_with(&format!("restore {backup} --changes {changes} --dir {}/new", dir.display()), "nothing was changed");
}

#[test]
fn a_compressed_archive_stays_within_its_limit() {
    let mut cluster = filled_member("--change-log yes --archive-bytes 1mb");
    let dir = cluster.root().join("backups");
    let member = &mut cluster.members[0];
    restart_with(member, &format!("--backup-dir {}", dir.display()));
    let changes = wait_until("an archive", || {
        ok(&mut member.conn(), "SET first 1");
        files_in(&dir, ".backup").first().and(files_in(&dir, "-changes").pop())
    });

    // Each value takes about 250 KB in a file of its own.
    let mut segments = Vec::new();
    for _ in 0..8 {
        let digits = (0..32_000).map(|_| format!("{:016x}", rand::random::<u64>()));
        ok(&mut member.conn(), &format!("SET random {}", String::from_iter(digits)));
        let is_new = |file: &PathBuf| !segments.contains(file) && file.metadata().is_ok_and(|it| it.len() > 200_000);
        let newest = wait_until("the write is archived", || files_in(&changes, ".segment").pop().filter(is_new));
        segments.push(newest);
    }

    let stored_bytes = || files_in(&changes, ".segment").iter().flat_map(fs::metadata).map(|it| it.len()).sum::<u64>();
    wait_until("the oldest changes are gone", || (!segments[0].exists() && stored_bytes() < 3 << 19).then_some(()));
    assert!(segments[7].exists());
}

#[test]
fn an_archive_continues_through_its_first_key_a_lost_key_file_and_a_rotation() {
    let mut cluster = filled_member("--change-log yes --backup-compression no");
    let root = cluster.root().to_owned();
    let dir = root.join("backups");
    let member = &mut cluster.members[0];
    restart_with(member, &format!("--backup-dir {}", dir.display()));
    wait_until("a backup", || files_in(&dir, ".backup").pop());
    ok(&mut member.conn(), "SET plain 1");
    let (backup, changes) = wait_restorable(&dir, "", 2001);
    assert!(files_in(Path::new(&changes), ".segment").is_empty(), "a plain archive has the layout of earlier releases");

    let key = key_file(&root, "key", &[KEY]);
    let with_key = format!(" --backup-key-file {key}");
    restart_with(member, with_key.trim());
    // The next change begins another file, which then has another key.
    ok(&mut member.conn(), &format!("SET first {}", "confidential".repeat(30_000)));
    wait_restorable(&dir, &with_key, 2002);
    refuses(member, &format!("import {backup} --replace --changes {changes}"), "no backup-key-file was given");
    // The backup is plain, but its later changes are not.
    fails_with(&format!("restore {backup} --changes {changes} --dir {}/new", root.display()), "no backup-key-file");
    let listed = command(&format!("backup list --json {}", dir.display()));
    assert!(!listed.status.success(), "{}", said(&listed));
    assert_eq!(serde_json::from_slice::<Json>(&listed.stdout).unwrap()["backups"][0]["lacks_key"], true);

    // Without its key, the member writes nothing.
    fs::remove_file(&key).unwrap();
    wait_until("status warns", || run(member, "status").contains("cannot use the key file").then_some(()));
    ok(&mut member.conn(), "SET second confidential");
    assert!(quorate_testkit::http::post(member.admin, "/v1/backup", &serde_json::json!({})).unwrap().is_ok());
    wait_until("a failure is counted", || {
        (!member.ask("/metrics").ok()?.body.contains("\nquorate_backup_failures_total 0\n")).then_some(())
    });
    assert_eq!(files_in(&dir, ".backup").len(), 1);
    assert!(shown(&mut member.conn(), "INFO everything").contains("backup_last_status:err"));

    key_file(&root, "key", &[OTHER_KEY, KEY]);
    wait_restorable(&dir, &with_key, 2003);
    assert!(quorate_testkit::http::post(member.admin, "/v1/backup", &serde_json::json!({})).unwrap().is_ok());
    let newest = wait_until("another backup", || files_in(&dir, ".backup").into_iter().find(|file| *file != *backup));
    wait_until("the warning ends", || (!run(member, "status").contains("key file")).then_some(()));

    let only_old = key_file(&root, "old", &[KEY]);
    let only_new = key_file(&root, "new", &[OTHER_KEY]);
    succeeds(&format!("backup verify {} --backup-key-file {only_new}", newest.display()));
    fails_with(&format!("backup verify {} --backup-key-file {only_old}", newest.display()), "a key that is not in");
    for only_one in [only_old, only_new] {
        let import = format!("import {backup} --replace --changes {changes} --backup-key-file {only_one}");
        refuses(member, &import, "a key that is not in");
    }
    for file in files_in(Path::new(&changes), "") {
        let stored = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        assert!(!stored.contains("first") && !stored.contains("second"), "{}", file.display());
    }

    ok(&mut member.conn(), "CONFIG SET change-log no");
    ok(&mut member.conn(), "FLUSHALL");
    run(member, &format!("import {backup} --changes {changes}{with_key}"));
    assert_eq!(member.conn().cmd("EXISTS plain first second").unwrap(), Value::Int(3));
}

#[test]
fn a_member_warns_when_its_key_is_replaced_instead_of_rotated() {
    let mut cluster = filled_member("--change-log yes");
    let root = cluster.root().to_owned();
    let dir = root.join("backups");
    let key = key_file(&root, "key", &[KEY]);
    let member = &mut cluster.members[0];
    restart_with(member, &format!("--backup-dir {} --backup-key-file {key}", dir.display()));
    wait_until("a backup", || files_in(&dir, ".backup").pop());
    ok(&mut member.conn(), "SET later 1");
    wait_restorable(&dir, &format!(" --backup-key-file {key}"), 2001);

    key_file(&root, "key", &[OTHER_KEY]);
    wait_until("status warns", || run(member, "status").contains("a key that is not in").then_some(()));
}

#[test]
fn a_restore_writes_no_decrypted_keys_beside_the_backup() {
    let cluster = filled_member("");
    let member = &cluster.members[0];
    run(member, "tenant set default --ram 16mb");
    create(member, "shop --ram 16mb");
    let key = format!(" --backup-key-file {}", key_file(cluster.root(), "key", &[KEY]));
    let file = cluster.root().join("a.backup").display().to_string();
    run(member, &format!("backup {file}{key}"));

    // No file can be created in /proc/self/fd, not even by root.
    let target = cluster.root().join("new/data").display().to_string();
    let mut restore = Command::new(BINARY);
    restore.args(format!("restore /proc/self/fd/0 --dir {target}{key}").split(' ')).stdin(File::open(&file).unwrap());
    let output = restore.output().unwrap();
    assert!(said(&output).contains("with 2000 keys"), "{}", said(&output));
}

#[test]
fn the_golden_files_are_restored() {
    let dir = tempfile::tempdir().unwrap();
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/packed-v1.hex")).unwrap();
    for (name, bytes) in golden::parse(&text) {
        let file = dir.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, bytes).unwrap();
    }

    let root = dir.path().display();
    for layers in ["gzip", "age", "gzip-age"] {
        let files = format!("{root}/{layers}.backup --changes {root}/{layers}-changes");
        let restored = succeeds(&format!("restore {files} --dir {root}/{layers} --backup-key-file {root}/key"));
        assert!(restored.contains("with 2 keys"), "{layers}: {restored}");
    }
}
