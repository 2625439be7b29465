//! A member that starts from a redis.conf, and from variables and files with secrets.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use quorate_testkit::cli::said;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::{Cluster, ClusterOptions, Member, TIMEOUT, Value, http, wait_until};
use serde_json::json;

use crate::BINARY;
use crate::common::quorate;

/// Runs `--check-config` on a file, in an empty directory. Returns whether it is valid, and the output.
fn check(text: impl AsRef<[u8]>, flags: &str) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("redis.conf"), text).unwrap();
    let mut command = Command::new(BINARY);
    command.args(["serve", "redis.conf", "--check-config"]).args(flags.split_whitespace());
    let output = command.current_dir(&dir).output().unwrap();
    (output.status.success(), said(&output))
}

/// Gives a member a configuration file.
fn configure(member: &mut Member, text: &str) {
    let file = member.dir.with_extension("conf");
    std::fs::write(&file, text).unwrap();
    member.command_mut().extend(["--config".to_owned(), file.display().to_string()]);
}

#[test]
fn a_unix_socket_serves_clients_also_after_a_kill() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let [file, socket] = ["redis.conf", "socket"].map(|name| cluster.root().join(name));
    std::fs::write(&file, format!("unixsocket {}\nunixsocketperm 770\ntimeout 5m\n", socket.display())).unwrap();
    let member = &mut cluster.members[0];
    member.command_mut().insert(1, file.display().to_string());
    for count in 1..=2 {
        member.start();
        member.wait_ready();
        assert_eq!(std::fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o770);
        let (mut stream, mut replies) = (UnixStream::connect(&socket).unwrap(), String::new());
        stream.write_all(b"INCR n\r\nCLIENT INFO\r\nQUIT\r\n").unwrap();
        stream.read_to_string(&mut replies).unwrap();
        assert!(replies.starts_with(&format!(":{count}\r\n")) && replies.contains("flags=U"), "{replies}");
        assert_eq!(member.conn().cmd("CONFIG REWRITE").unwrap(), Value::ok());
        member.kill();
    }
    member.start();
    member.wait_ready();
    assert!(member.stop().success() && !socket.exists());
}

#[test]
fn a_configuration_is_valid_before_its_first_start() {
    for flags in ["", "--dir .", "--expected-group 00000000-0000-4000-8000-000000000001"] {
        let (is_valid, said) = check("bind 127.0.0.1", flags);
        assert!(is_valid && said.starts_with("warning:") && said.contains("--initial-members"), "{said}");
    }
}

#[test]
fn the_lines_of_older_and_newer_servers_are_accepted() {
    for (line, warning) in [
        ("log-format legacy", ""),
        ("notify-keyspace-events KEAoc", ""),
        ("backup-interval 1h30m", ""),
        ("commandlog-execution-slower-than 5", ""),
        ("list-max-ziplist-entries 512", "no effect in Quorate: list-max-ziplist-entries"),
        ("lua-replicate-commands yes", "no effect in Quorate: lua-replicate-commands"),
        ("json.max-path-limit 128", "no effect in Quorate: json.max-path-limit"),
        ("log-format logfmt", "uses 'human'"),
        ("maxmemory-policy allkeys-lrm", "uses 'allkeys-lru'"),
        ("notify-keyspace-events KShT", "uses 'hK'"),
    ] {
        let (is_valid, said) = check(format!("bind 127.0.0.1\n{line}\n"), "--bootstrap");
        assert!(is_valid && said.contains(warning) && said.contains("warning") != warning.is_empty(), "{line}: {said}");
    }
}

#[test]
fn the_error_for_another_encoding_names_it() {
    for text in ["\u{feff}port 7001\r\n", "port 7001\n"] {
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let (is_valid, said) = check(text.encode_utf16().flat_map(order).collect::<Vec<_>>(), "");
            assert!(!is_valid && said.contains("UTF-16: save it as UTF-8"), "{said}");
        }
    }
    assert!(check(b"port = 7001\n# caf\xe9\n", "").1.contains("line 2: it is not UTF-8"));
    for text in ["port = 7001\nbind =\u{a0}'::1'", "port 7001\nbind\u{a0}::1"] {
        assert!(check(text, "").1.contains("no-break space"), "{text}");
    }
}

#[test]
fn empty_variables_remove_no_password() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let token = cluster.root().join("token");
    std::fs::write(&token, "sesame\n").unwrap();
    let member = &mut cluster.members[0];
    configure(member, &format!("requirepass hunter2\nadmin-token-file {}\n", token.display()));
    let empty = ["QUORATE_REQUIREPASS", "QUORATE_ADMIN_TOKEN", "QUORATE_ADMIN_TOKEN_FILE"];
    member.start_through(Path::new("env"), &empty.map(|name| format!("{name}=")).each_ref().map(String::as_str));
    member.start();
    member.wait_ready();
    fails(&mut member.conn(), "GET k", "NOAUTH");
    assert_eq!(http::get(member.admin, "/v1/status").unwrap().status, 401);
    assert!(empty.iter().all(|name| member.output().contains(&format!("{name} is empty"))), "{}", member.output());

    let mut status = Command::new(BINARY);
    status.arg("status").env("QUORATE_ADMIN", member.admin_url()).env("QUORATE_ADMIN_TOKEN_FILE", token);
    let output = status.env("QUORATE_ADMIN_TOKEN", "").env("QUORATE_CACERT", "").output().unwrap();
    assert!(output.status.success() && said(&output).contains("QUORATE_ADMIN_TOKEN is empty"), "{}", said(&output));
    assert!(check("requirepass hunter2", "--requirepass=").1.contains("an empty value overrides 'requirepass'"));
}

#[test]
fn an_empty_variable_never_changes_the_secret_of_a_member() {
    // The first group has the secret of the file. The second has none, like one that version 0.3 runs with this
    // variable.
    for is_new in [true, false] {
        let mut cluster =
            Cluster::start(ClusterOptions::new(BINARY).members(1).args(if is_new { "--secret one" } else { "" }));
        let at = cluster.add_member();
        let member = &mut cluster.members[at];
        member.command_mut().retain(|word| word != "--secret" && word != "one");
        if !is_new {
            member.start();
            member.wait_ready();
            member.kill();
        }
        configure(member, "secret one\n");
        member.start_through(Path::new("env"), &["QUORATE_SECRET="]);
        for _ in 0..2 {
            member.start();
            member.wait_ready();
            member.kill();
        }
        let meaning = if is_new { "is empty, so it counts as unset" } else { "is empty and overrides" };
        assert!(member.output().contains(&format!("QUORATE_SECRET {meaning}")), "{}", member.output());
    }
}

#[test]
fn requirepass_holds_beside_a_line_with_nopass() {
    let text = "user default on nopass sanitize-payload ~* &* +@all\nrequirepass hunter2\n";
    assert!(check(text.replace("nopass", ">other"), "").1.contains("does not have that password"));
    assert!(!check(text.replace("nopass", ">hunter2"), "").1.contains("requirepass"));

    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let member = &mut cluster.members[0];
    configure(member, text);
    member.start();
    member.wait_ready();
    fails(&mut member.conn(), "GET k", "NOAUTH");
    let mut conn = member.conn();
    ok(&mut conn, "AUTH hunter2");
    ok(&mut conn, "ACL LOAD");
    fails(&mut member.conn(), "GET k", "NOAUTH");

    ok(&mut conn, "ACL SETUSER default nopass");
    let status = || said(&quorate(&["status", "--admin", &member.admin_url()]));
    wait_until("status warns", || status().contains("WARNING     clients need no password").then_some(()));
    ok(&mut member.conn(), "CONFIG SET requirepass hunter2");
    fails(&mut member.conn(), "GET k", "NOAUTH");
    assert_eq!(member.status().unwrap()["warnings"], json!([]));
}

#[test]
fn no_cluster_is_created_beside_the_data_of_a_redis() {
    for name in ["dump.rdb", "appendonlydir/appendonly.aof.manifest"] {
        let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
        let member = &mut cluster.members[0];
        let file = member.dir.join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, "data").unwrap();

        let (is_valid, said) = check("port 7001", &format!("--bootstrap --dir {}", member.dir.display()));
        assert!(!is_valid && said.contains("quorate import"), "{said}");
        member.start();
        wait_until("it refuses", || member.output().contains("is the data of a Redis").then_some(()));
        assert!(!member.dir.join(quorate_storage::identity::IDENTITY_FILE).exists());
    }
}

#[test]
fn whitespace_around_a_secret_is_named() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let file = cluster.root().join("file").display().to_string();
    std::fs::write(&file, "hunter2 \n").unwrap();
    for name in ["requirepass", "secret", "sentinel-requirepass", "admin-token"] {
        let (is_valid, said) = check("port 7001", &format!("--{name}-file {file}"));
        let warning = format!("'{name}' in {file} begins or ends with whitespace");
        assert!(is_valid && said.contains(&warning) && !said.contains("hunter2"), "{said}");
    }
    let member = &mut cluster.members[0];
    configure(member, &format!("requirepass-file {file}\nadmin-token-file {file}\n"));
    member.start();
    member.wait_ready();
    assert_eq!(member.conn().call(&["AUTH", "hunter2 "]).unwrap(), Value::ok());
    for (flag, value) in [("--token-file", &file[..]), ("--token", "hunter2")] {
        let said = said(&quorate(&["status", "--admin", &member.admin_url(), flag, value]));
        assert!(said.contains("ends with whitespace") && !said.contains("hunter2"), "{said}");
    }
    let wrong = http::request(member.admin, "GET", "/v1/status", None, &[("Authorization", "Bearer x")], TIMEOUT);
    assert!(wrong.unwrap().body.contains("missing or wrong"));
}

/// `--check-config` contacts none of these addresses. `tests/deploy` starts members on several machines.
#[test]
fn a_new_member_names_the_addresses_that_others_need() {
    let others = "--initial-members 192.0.2.1:8001,192.0.2.2:8001";
    let (admin, peer) = ("--admin 0.0.0.0:8001 --admin-token t", "--peer 0.0.0.0:17001 --secret s");
    let advertised = "--advertise-peer 192.0.2.1:17001";
    for (flags, is_valid, named) in [
        (others.to_owned(), false, &["'admin' to 0.0.0.0:8001", "'admin-token'", "'advertise-peer'", "'secret'"][..]),
        (format!("{others} {peer} {advertised}"), false, &["'admin' to 0.0.0.0:8001"]),
        ("--join http://192.0.2.1:8001/".to_owned(), false, &["'peer' to 0.0.0.0:16379"]),
        (format!("{others} {admin} {advertised}"), true, &["'peer' to 0.0.0.0:17001"]),
        (format!("{others} {admin} {peer} {advertised}").replace("0:8001", "0:8002"), true, &["'admin' to the port"]),
        (format!("{others} {admin} {peer} {advertised}"), true, &[]),
        ("--initial-members 127.0.0.1:7379,localhost:7380".to_owned(), true, &[]),
    ] {
        let (passed, said) = check("bind 127.0.0.1", &flags);
        assert!(passed == is_valid && named.iter().all(|name| said.contains(name)), "{flags}: {said}");
        assert_eq!(said.lines().eq(["The configuration is valid."]), named.is_empty(), "{flags}: {said}");
    }
}
