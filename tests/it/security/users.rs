//! Users are replicated: a change holds on every member, and outlasts restarts, snapshots and backups.

use std::fs;

use quorate_testkit::backups::take;
use quorate_testkit::cli::{run, said};
use quorate_testkit::damage::all_files;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, http, wait_until};
use serde_json::json;

use crate::BINARY;
use crate::common::{quorate, three_members};

fn logged_in(member: &Member, credentials: &str) -> Conn {
    let mut conn = member.conn();
    ok(&mut conn, &format!("AUTH {credentials}"));
    conn
}

/// Waits until the member has closed the connection, and returns what it has sent.
fn rest(mut conn: Conn) -> String {
    String::from_utf8_lossy(&conn.read_to_end().unwrap()).into_owned()
}

#[test]
fn an_acknowledged_change_holds_on_every_member() {
    let cluster = three_members();
    let mut admins: Vec<Conn> = cluster.members.iter().map(Member::conn).collect();
    ok(&mut admins[0], "ACL SETUSER ann on >secret ~* &* +@all");
    let mut conns: Vec<Conn> = cluster.members.iter().map(|member| logged_in(member, "ann secret")).collect();
    for round in 0..90 {
        let (admin, conn) = (&mut admins[round % 3], &mut conns[round / 3 % 3]);
        let (line, error) = [
            ("INCR n", "NOPERM"),
            ("GET n", "NOPERM"),
            ("BLPOP n 0", "NOPERM"),
            ("EVAL \"return redis.call('incr', 'n')\" 0", "ERR ACL failure in script"),
            ("MULTI", ""),
        ][round % 5];
        if line == "MULTI" {
            ok(conn, line);
            assert_eq!(conn.cmd("INCR n").unwrap().as_text().as_deref(), Some("QUEUED"));
        }
        ok(admin, "ACL SETUSER ann resetkeys");
        if line == "MULTI" {
            assert!(format!("{:?}", conn.cmd("EXEC")).contains("NOPERM ACLs rules changed"));
        } else {
            fails(conn, line, error);
        }
        ok(admin, "ACL SETUSER ann allkeys");
        assert_eq!(conn.cmd("EXISTS n").unwrap(), Value::Int(0), "the permission is back at once");
    }
    // Changes through different members build on each other.
    std::thread::scope(|scope| {
        for (member, admin) in admins.iter_mut().enumerate() {
            scope.spawn(move || (0..10).for_each(|n| ok(admin, &format!("ACL SETUSER bob ~{member}:{n}"))));
        }
    });
    let keys = admins[1].cmd("ACL GETUSER bob").unwrap().items()[7].as_text().unwrap();
    assert_eq!(keys.split(' ').count(), 30, "{keys}");

    let waiting =
        cluster.members.iter().flat_map(|member| ["SUBSCRIBE news", "BLPOP jobs 0"].map(|line| (member, line)));
    for (member, line) in waiting {
        conns.push(logged_in(member, "ann secret"));
        conns.last_mut().unwrap().send(&line.split(' ').collect::<Vec<_>>()).unwrap();
    }
    for admin in &mut admins {
        wait_until("the call waits", || (admin.info("clients", "blocked_clients") == "1").then_some(()));
    }
    assert_eq!(admins[2].cmd("ACL DELUSER ann").unwrap(), Value::Int(1));
    assert_eq!(admins[0].cmd("RPUSH jobs work").unwrap(), Value::Int(1));
    admins[0].cmd("PUBLISH news work").unwrap();
    assert!(conns.into_iter().all(|conn| !rest(conn).contains("work")));
    assert_eq!(admins[1].cmd("LLEN jobs").unwrap(), Value::Int(1));
}

#[test]
fn a_member_that_is_cut_off_refuses_everybody_once_users_were_changed() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--read-mode local --write-timeout 500ms"));
    let alone = cluster.follower();
    let others = || (0..3).filter(move |at| *at != alone);
    let (mut conn, mut subscriber) = (cluster.members[alone].conn(), cluster.members[alone].conn());
    ok(&mut conn, "ACL SETUSER ann");
    subscriber.cmd("SUBSCRIBE news").unwrap();
    others().for_each(|at| cluster.members[at].pause());
    assert_eq!(rest(subscriber), "");
    for line in ["GET k", "CONFIG GET maxmemory", "SUBSCRIBE news"] {
        assert!(conn.cmd(line).unwrap().error().is_some(), "{line}");
    }
    // The majority may return before the next command of a pipeline, which must then not run in database 0.
    ok(&mut conn, "SELECT 1");

    others().for_each(|at| cluster.members[at].resume());
    wait_until("it serves again", || (conn.cmd("GET k").unwrap() == Value::Null).then_some(()));
}

#[test]
fn users_outlast_a_kill_a_snapshot_and_a_backup_and_no_password_is_shown() {
    let args = "--keep-log-bytes 0 --segment-bytes 1mb --slowlog-log-slower-than 0 --loglevel debug";
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(args));
    let (mut admin, mut monitor) = (cluster.members[0].conn(), cluster.members[0].conn());
    ok(&mut monitor, "MONITOR");
    ok(&mut admin, "ACL SETUSER ann on >sesame-1 ~a:* +@all");
    ok(&mut admin, "ACL SETUSER default >sesame-2");
    fails(&mut admin, "AUTH ann sesame-3", "WRONGPASS");
    admin.cmd("HELLO 2 AUTH default sesame-2").unwrap();
    let mut shown =
        ["SLOWLOG GET", "ACL LOG", "ACL LIST"].map(|line| flat(&admin.cmd(line).unwrap()).concat()).concat();
    admin.cmd("ECHO end").unwrap();
    while !shown.contains("\"end\"") {
        shown += &monitor.read().unwrap().as_text().unwrap();
    }
    let has_users = |member: &Member| {
        fails(&mut member.conn(), "GET a:1", "NOAUTH");
        let mut conn = logged_in(member, "ann sesame-1");
        assert_eq!(conn.cmd("GET a:1").unwrap(), Value::Null);
        fails(&mut conn, "GET b", "NOPERM");
    };
    cluster.members[0].kill();
    let dump = said(&quorate(&["log", "dump", "--dir", cluster.members[0].dir.to_str().unwrap()]));
    assert!(dump.contains("change the users ann"), "{dump}");
    let mut files = Vec::new();
    all_files(&cluster.members[0].dir, &mut files);
    files.iter().for_each(|file| shown += &String::from_utf8_lossy(&fs::read(file).unwrap()));
    assert!(!(shown + &dump + &cluster.members[0].output()).contains("sesame"));
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    has_users(&cluster.members[0]);

    let mut admin = logged_in(&cluster.members[0], "sesame-2");
    wait_until("the log is purged", || {
        ok(&mut admin, &format!("SET filler {}", "x".repeat(300_000)));
        http::post(cluster.members[0].admin, "/v1/snapshot", &json!({})).unwrap();
        (cluster.members[0].status()?["purged"].as_u64()? > 10).then_some(())
    });
    let new = cluster.add_member();
    cluster.members[new].start();
    cluster.members[new].wait_ready();
    has_users(&cluster.members[new]);

    let file = cluster.root().join("backup");
    take(&cluster, new, &file);
    let mut copy = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let restored = quorate(&["restore", file.to_str().unwrap(), "--dir", copy.members[0].dir.to_str().unwrap()]);
    assert!(restored.status.success() && copy.members[0].dir.join("has-users").exists(), "{}", said(&restored));
    copy.members[0].start();
    copy.members[0].wait_ready();
    has_users(&copy.members[0]);
}

/// All strings in a reply.
fn flat(reply: &Value) -> Vec<String> {
    reply.as_text().into_iter().chain(reply.items().iter().flat_map(flat)).collect()
}

#[test]
fn a_file_seeds_a_new_group_and_there_is_a_way_back_in() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.acl");
    fs::write(&file, "\u{feff}# staff\r\nuser default off\r\n\r\nuser ann on >secret ~* +@all\r\n").unwrap();
    let args = format!("--aclfile {} --requirepass sesame", file.display());
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args(&args));
    let member = &cluster.members[cluster.follower()];
    fails(&mut member.conn(), "AUTH sesame", "WRONGPASS");
    let mut conn = logged_in(member, "ann secret");
    assert_eq!(member.status().unwrap()["warnings"], json!([]));

    fs::write(&file, "user bob on >secret +@all\nuser eve +nonsense\n").unwrap();
    fails(&mut conn, "ACL LOAD", &format!("ERR {}:2:", file.display()));
    assert_eq!(flat(&conn.cmd("ACL USERS").unwrap()), ["ann", "default"]);
    ok(&mut conn, "ACL SETUSER bob on >other +ping");
    ok(&mut conn, "ACL SAVE");
    assert_eq!(conn.cmd("ACL DELUSER bob").unwrap(), Value::Int(1));
    ok(&mut conn, "ACL LOAD");
    logged_in(&cluster.members[cluster.leader()], "bob other");

    ok(&mut logged_in(member, "ann secret"), "ACL SETUSER ann off");
    fails(&mut member.conn(), "AUTH ann secret", "WRONGPASS");
    let reset = quorate(&["reset-default-user", "--admin", &member.admin_url()]);
    assert!(reset.status.success(), "{}", said(&reset));
    cluster.members.iter().for_each(|member| ok(&mut logged_in(member, "sesame"), "SET k v"));
}

#[test]
fn a_failed_login_to_a_tenant_leaves_the_client_without_any_keys() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    quorate_testkit::tenants::create(member, "shop");

    for login in ["AUTH shop.default wrong", "AUTH shpo.default shop", "HELLO 2 AUTH shop.alice shop"] {
        let mut conn = member.conn();
        ok(&mut conn, "SET k v");
        fails(&mut conn, login, "WRONGPASS");
        fails(&mut conn, "GET k", "NOAUTH");
        ok(&mut conn, "AUTH shop.default shop");

        // Within a tenant, a failed login changes nothing, as in Redis.
        fails(&mut conn, "AUTH wrong", "WRONGPASS");
        assert_eq!(conn.cmd("GET k").unwrap(), Value::Null);
    }

    let mut subscriber = member.conn();
    for line in ["HELLO 3", "SUBSCRIBE news"] {
        subscriber.cmd(line).unwrap();
    }
    fails(&mut subscriber, "AUTH shop.default wrong", "WRONGPASS");
    assert!(subscriber.read_to_end().unwrap().is_empty());
}

#[test]
fn a_reset_without_requirepass_generates_a_password() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    ok(&mut member.conn(), "ACL SETUSER default off");

    let reset = said(&quorate(&["reset-default-user", "--admin", &member.admin_url()]));
    fails(&mut member.conn(), "GET k", "NOAUTH");
    ok(&mut logged_in(member, reset.split_whitespace().last().unwrap()), "SET k v");
}

#[test]
fn a_file_may_have_any_line_ends_and_the_rules_of_newer_servers() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.acl");
    let rules = "~* &* alldbs +@all -hotkeys -commandlog|reset -ts.add -@array -@search";
    let text = format!("# staff\ruser default off\ruser ann on >secret {rules}\r\n");
    fs::write(&file, &text).unwrap();
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(&format!("--aclfile {}", file.display())));
    fails(&mut cluster.members[0].conn(), "GET k", "NOAUTH");
    let mut conn = logged_in(&cluster.members[0], "ann secret");
    assert!(flat(&conn.cmd("ACL LIST").unwrap())[0].ends_with(&rules.replace(" alldbs", "")));
    for rule in ["-hotkey", "-hotkeys|nothing", "-@arrays"] {
        fails(&mut conn, &format!("ACL SETUSER ann {rule}"), "ERR Error in ACL SETUSER modifier");
    }
    fs::write(&file, format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    fails(&mut conn, "ACL LOAD", &format!("ERR {} is encoded in UTF-16", file.display()));
}

#[test]
fn a_user_stays_in_its_databases() {
    const DENIED: &str = "NOPERM No permissions to access database";
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    create(member, "shop");
    run(member, "tenant set shop --shards 2");
    for (mut admin, ann) in [(member.conn(), "ann secret"), (log_in(member, "shop"), "shop.ann secret")] {
        ok(&mut admin, "ACL SETUSER ann on >secret ~* +@all db=2,1");
        assert!(
            flat(&admin.cmd("ACL GETUSER ann").unwrap())
                .ends_with(&["databases", "db=1,2", "selectors"].map(str::to_owned))
        );
        let mut conn = logged_in(member, ann);
        for line in ["GET k", "SET k v", "KEYS *", "MOVE k 1", "COPY k j DB 1", "WATCH k", "EVAL return 0", "SELECT 3"]
        {
            fails(&mut conn, line, DENIED);
        }
        for line in ["MULTI", "SELECT 1", "SET k v"] {
            assert_eq!(conn.cmd(line).unwrap().error(), None, "{line}");
        }
        assert_eq!(flat(&conn.cmd("EXEC").unwrap()), ["OK", "OK"]);
        for line in ["FLUSHALL", "SELECT 0", "SWAPDB 1 0", "MOVE k 0", "COPY k j DB 2 REPLACE DB 0"] {
            fails(&mut conn, line, DENIED);
        }
        fails(
            &mut conn,
            "EVAL \"redis.call('select', 0)\" 0",
            "ERR ACL failure in script: No permissions to access database",
        );
        assert_eq!(conn.cmd("EVAL \"return redis.call('move', KEYS[1], 2)\" 1 k").unwrap(), Value::Int(1));
        assert_eq!(admin.info("stats", "acl_access_denied_auth"), "0");

        // A call that waits loses its database, too.
        conn.send(&["BLPOP", "jobs", "0"]).unwrap();
        wait_until("the call waits", || (admin.info("clients", "blocked_clients") == "1").then_some(()));
        ok(&mut admin, "ACL SETUSER ann db=0");
        ok(&mut admin, "SELECT 1");
        assert_eq!(admin.cmd("RPUSH jobs work").unwrap(), Value::Int(1));
        assert_eq!(conn.read().unwrap().error(), Some(DENIED));
        ok(&mut admin, "ACL SETUSER ann alldbs");
        assert_eq!(conn.cmd("LLEN jobs").unwrap(), Value::Int(1));
    }
}

#[test]
fn changes_needs_all_keys_or_a_deliberate_grant() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let mut admin = cluster.members[0].conn();
    for (rules, is_permitted) in [
        ("~queue:* +@read +@write +@blocking +info", false),
        ("~queue:* +@slow", false),
        ("~queue:* +@all -@dangerous +@blocking", false),
        ("%W~* +@blocking", false),
        ("~* db=0 +@blocking", false),
        ("~queue:* +@blocking \"(~* +get)\"", false),
        ("~* +@read", false),
        ("%R~* +@blocking", true),
        ("~queue:* +changes +@blocking", true),
        ("+@admin", true),
        ("~queue:* +@all", true),
    ] {
        ok(&mut admin, &format!("ACL SETUSER ann reset on >secret {rules}"));
        let reply = logged_in(&cluster.members[0], "ann secret").cmd("CHANGES none 0").unwrap();
        let wanted = if is_permitted { "ERR the change log is off" } else { "NOPERM" };
        assert!(reply.error().is_some_and(|error| error.starts_with(wanted)), "{rules}: {reply:?}");
    }
    ok(&mut admin, "ACL SETUSER ann reset ~queue:* +@slow");
    ok(&mut admin, "ACL DRYRUN ann SYNC");
}

#[test]
fn each_command_runs_under_the_rules_of_its_moment() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let (mut admin, mut paused) = (cluster.members[0].conn(), cluster.members[0].conn());
    for line in ["MULTI", "ACL SETUSER default -keys", "ACL SETUSER ann on nopass &* +publish", "ACL WHOAMI"] {
        admin.cmd(line).unwrap();
    }
    assert_eq!(flat(&admin.cmd("EXEC").unwrap()), ["OK", "OK", "default"]);

    ok(&mut paused, "AUTH ann any");
    ok(&mut admin, "CLIENT PAUSE 100000 WRITE");
    paused.send(&["PUBLISH", "news", "v"]).unwrap();
    wait_until("it waits", || (admin.info("clients", "blocked_clients") == "1").then_some(()));
    ok(&mut admin, "ACL SETUSER ann resetchannels");
    ok(&mut admin, "CLIENT UNPAUSE");
    assert!(paused.read().unwrap().error().is_some_and(|error| error.starts_with("NOPERM")));
}

#[test]
fn a_long_script_disconnects_no_subscriber() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args("--election-timeout-ms 200"));
    let (mut conn, mut subscriber) = (cluster.members[0].conn(), cluster.members[0].conn());
    ok(&mut conn, "ACL SETUSER ann");
    subscriber.cmd("SUBSCRIBE news").unwrap();
    fails(&mut conn, "EVAL \"redis.call('set', 'k', 'v') while true do end\" 0", "ERR");
    assert_eq!(conn.cmd("PUBLISH news v").unwrap(), Value::Int(1));
}
