//! The Sentinel port, with raw clients. `tests/clients` has client libraries.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_testkit::replies::{fails, ok};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};

use crate::BINARY;

fn start(args: &str) -> Cluster {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).sentinels().args(args));
    for member in &cluster.members {
        let others = || member.sentinel_conn().cmd("SENTINEL SENTINELS mymaster").unwrap();
        // With a password, the reply is an error.
        wait_until("the members know each other", || {
            Some(others()).filter(|all| all.error().is_some() || all.items().len() == 2)
        });
    }
    cluster
}

fn texts(value: &Value) -> Vec<String> {
    value.items().iter().map(|item| item.as_text().unwrap_or_default()).collect()
}

fn fields(instance: &Value) -> BTreeMap<String, String> {
    texts(instance).chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
}

fn spaced(address: SocketAddr) -> String {
    format!("{} {}", address.ip(), address.port())
}

fn master(conn: &mut Conn) -> String {
    texts(&conn.cmd("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").unwrap()).join(" ")
}

/// Reads events until all of these have come, in this order.
fn expect_events(conn: &mut Conn, wanted: &[(&str, String)]) {
    for (channel, payload) in wanted {
        while texts(&conn.read().unwrap_or_else(|error| panic!("no {channel} {payload}: {error}")))[2..]
            != [*channel, payload]
        {}
    }
}

#[test]
fn every_member_describes_the_group_and_gives_no_access_to_data() {
    let cluster = start("--requirepass secret");
    let leader = cluster.members[cluster.leader()].client;
    for member in &cluster.members {
        let mut conn = member.sentinel_conn();
        assert_eq!(master(&mut conn), spaced(leader));
        assert_eq!(conn.cmd("SENTINEL GET-PRIMARY-ADDR-BY-NAME other").unwrap(), Value::Null);
        let found = fields(&conn.cmd("SENTINEL MASTERS").unwrap().items()[0]);
        let wanted = [("name", "mymaster"), ("flags", "master"), ("num-slaves", "2"), ("num-other-sentinels", "2")];
        wanted.iter().for_each(|(name, value)| assert_eq!(found[*name], *value, "{name}"));
        let replicas = conn.cmd("SENTINEL REPLICAS mymaster").unwrap().items();
        assert!(replicas.len() == 2 && replicas.iter().all(|replica| fields(replica)["flags"] == "slave"));
        for other in conn.cmd("SENTINEL SENTINELS mymaster").unwrap().items().iter().map(fields) {
            let id = Conn::open(format!("{}:{}", other["ip"], other["port"])).unwrap().cmd("SENTINEL MYID").unwrap();
            assert_eq!(id, Value::bulk(&other["runid"]));
        }
        assert!(conn.cmd("SENTINEL CKQUORUM mymaster").unwrap().as_text().unwrap().starts_with("OK 3 usable"));
        assert_eq!(conn.info("server", "redis_mode"), "sentinel");
        assert_eq!(conn.cmd("ROLE").unwrap().items()[0], Value::bulk("sentinel"));
        assert_eq!(fields(&conn.cmd("HELLO 2").unwrap())["mode"], "sentinel");
        assert!(conn.cmd("COMMAND").unwrap().items().len() < 20);
        for (line, error) in [
            ("GET k", "ERR unknown command"),
            ("EVAL return 0", "ERR unknown command"),
            ("CONFIG GET requirepass", "ERR unknown command"),
            ("MONITOR", "ERR unknown command"),
            ("SHUTDOWN", "ERR unknown command"),
            ("PUBLISH +switch-master x", "ERR only the member publishes"),
            ("SENTINEL MASTER other", "ERR No such master"),
            ("SENTINEL MONITOR a 127.0.0.1 1 2", "ERR this subcommand is not needed"),
            ("SENTINEL FAILOVER mymaster", "ERR SENTINEL FAILOVER needs a password"),
            ("CLIENT PAUSE 100000", "ERR this subcommand needs a password"),
            ("CLIENT KILL TYPE normal", "ERR this subcommand needs a password"),
        ] {
            let reply = conn.cmd(line).unwrap();
            assert!(reply.error().is_some_and(|text| text.starts_with(error)), "{line}: {reply:?}");
        }
    }
    // Channels and connections of the two ports are separate.
    let (mut listener, mut data) = (cluster.members[0].sentinel_conn(), cluster.members[0].conn());
    listener.cmd("PSUBSCRIBE *").unwrap();
    assert_eq!(data.cmd("AUTH secret").unwrap(), Value::ok());
    assert_eq!(data.cmd("PUBLISH +switch-master x").unwrap(), Value::Int(0));
    assert!(data.cmd("SENTINEL MASTERS").unwrap().error().is_some());
    assert!(!cluster.members[0].sentinel_conn().cmd("CLIENT LIST").unwrap().as_text().unwrap().contains("cmd=publish"));

    // A client without a password cannot take much memory.
    let names = |from: usize| (from..from + 40).map(|number| format!(" {number}")).collect::<String>();
    for too_much in [format!("PING {}", "x".repeat(2000)), format!("SUBSCRIBE{}{}", names(0), names(40))] {
        assert!(
            cluster.members[0]
                .sentinel_conn()
                .cmd(&too_much)
                .unwrap()
                .error()
                .unwrap()
                .starts_with("ERR Protocol error")
        );
    }
    listener.cmd(&format!("SUBSCRIBE{}", names(0))).unwrap();
    (1..40).for_each(|_| drop(listener.read().unwrap()));
    assert!(listener.cmd(&format!("SUBSCRIBE{}", names(40))).unwrap().error().unwrap().contains("too many"));
}

#[test]
fn a_failover_is_announced_once_the_new_leader_serves() {
    let mut cluster = start("");
    let (old, follower) = (cluster.leader(), cluster.follower());
    let (mut asking, mut events) =
        (cluster.members[follower].sentinel_conn(), cluster.members[follower].sentinel_conn());
    events.cmd("PSUBSCRIBE *").unwrap();
    let gone = cluster.members[old].client;
    cluster.members[old].kill();
    // The reply waits for the election.
    let new = master(&mut asking);
    assert_eq!(new, spaced(cluster.members[cluster.leader()].client));
    let replica = format!("slave {gone} {} @ mymaster {new}", spaced(gone));
    let switch = format!("mymaster {} {new}", spaced(gone));
    expect_events(&mut events, &[("+switch-master", switch), ("+slave", replica.clone()), ("+sdown", replica.clone())]);
    let replicas = asking.cmd("SENTINEL REPLICAS mymaster").unwrap().items();
    assert!(
        replicas.iter().map(fields).any(|found| found["name"] == gone.to_string() && found["flags"].contains("s_down"))
    );
    cluster.members[old].start();
    expect_events(&mut events, &[("-sdown", replica)]);

    (0..3).filter(|at| *at != follower).for_each(|at| cluster.members[at].kill());
    fails(&mut asking, "SENTINEL CKQUORUM mymaster", "NOQUORUM");
    assert!(asking.cmd("SENTINEL MASTERS").is_err(), "an error would keep clients from asking the next member");
    let port = cluster.members[follower].sentinel.unwrap();
    wait_until("it refuses connections", || Conn::open(port).err());

    cluster.members[follower].kill();
    cluster.members[follower].start();
    wait_until("it has started", || cluster.members[follower].status());
    assert!(Conn::open(port).is_err(), "it knows no leader yet");
    cluster.members[old].start();
    assert_eq!(cluster.members[follower].sentinel_conn().cmd("SENTINEL MASTERS").unwrap().items().len(), 1);
}

#[test]
fn the_password_of_the_port_allows_a_transfer() {
    let cluster = start("--requirepass data --sentinel-requirepass watch --sentinel-master-name cache");
    for at in [cluster.follower(), cluster.follower(), cluster.leader()] {
        let (mut conn, before) = (cluster.members[at].sentinel_conn(), cluster.leader());
        assert!(conn.cmd("SENTINEL MASTERS").unwrap().error().unwrap().starts_with("NOAUTH"));
        assert!(conn.cmd("AUTH other").unwrap().error().unwrap().starts_with("WRONGPASS"));
        assert_eq!(conn.cmd("AUTH watch").unwrap(), Value::ok());
        assert_eq!(conn.cmd("SENTINEL FAILOVER cache").unwrap(), Value::ok());
        wait_until("another member leads", || (cluster.leader() != before).then_some(()));
    }
}

#[test]
fn the_port_keeps_little_for_a_client_without_a_password() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).sentinels());
    let mut conn = cluster.members[0].sentinel_conn();
    for (line, error) in [
        ("CLIENT TRACKING ON BCAST PREFIX a", "ERR the Sentinel port has no keys"),
        ("CLIENT TRACKING ON", "ERR the Sentinel port has no keys"),
        ("CLIENT IDEMPOTENCY-KEY a", "ERR unknown subcommand"),
        ("CLIENT NO-TOUCH ON", "ERR unknown subcommand"),
        ("RESET", "ERR unknown command"),
        (&format!("SUBSCRIBE {}", "x".repeat(100)), "ERR no event"),
        (&format!("COMMAND DOCS{}", " client".repeat(60)), "ERR the command was executed, but its reply"),
    ] {
        fails(&mut conn, line, error);
    }
    // What libraries and redis-cli send when they connect.
    for line in [
        "CLIENT TRACKING ON OPTIN",
        "CLIENT SETINFO lib-name a",
        "CLIENT SETNAME a",
        "CLIENT GETREDIR",
        "CLIENT HELP",
        "COMMAND DOCS",
    ] {
        assert_eq!(conn.cmd(line).unwrap().error(), None, "{line}");
    }
    let mut others: Vec<Conn> = (0..64).map(|_| cluster.members[0].sentinel_conn()).collect();
    others.iter_mut().for_each(|other| ok(other, &format!("CLIENT SETNAME {}", "x".repeat(1024))));
    fails(&mut conn, "CLIENT LIST", "ERR the command was executed, but its reply");
}

#[test]
fn the_port_accepts_users_that_have_a_password_and_may_run_sentinel() {
    let cluster = start("--requirepass data");
    let (mut admin, at) = (cluster.members[cluster.leader()].conn(), cluster.follower());
    ok(&mut admin, "AUTH data");
    for user in [
        "finder on >secret +sentinel|masters",
        "app on >secret +@all -@admin",
        "open on nopass +@all",
        "gone off >secret +@all",
    ] {
        ok(&mut admin, &format!("ACL SETUSER {user}"));
    }
    // A busy machine may delay the confirmation of the users.
    let log_in = |credentials: &str| {
        wait_until("the member knows its users", || {
            let mut conn = cluster.members[at].sentinel_conn();
            let error = conn.cmd(&format!("AUTH {credentials}")).ok()?.error().unwrap_or_default().to_owned();
            let is_early = credentials == "data" && error.contains("without any password");
            (!is_early).then_some((conn, error))
        })
    };
    // Without a password of its own, the port stays open, but only a password allows more than questions.
    fails(&mut cluster.members[at].sentinel_conn(), "AUTH wrong", "ERR AUTH <password> called without any password");
    fails(&mut log_in("default wrong").0, "SENTINEL FAILOVER mymaster", "ERR SENTINEL FAILOVER needs a password");
    fails(&mut log_in("data").0, "SENTINEL FAILOVER other", "ERR No such master");

    let mut local = cluster.members[at].conn();
    ok(&mut local, "AUTH data");
    ok(&mut local, "CONFIG SET sentinel-requirepass watch");
    for credentials in ["app secret", "open any", "gone secret", "finder wrong", "finder watch", "wrong"] {
        assert!(log_in(credentials).1.starts_with("WRONGPASS"), "{credentials}");
    }
    for credentials in ["watch", "default watch", "data", "finder secret"] {
        let (mut conn, error) = log_in(credentials);
        assert_eq!((&error[..], conn.cmd("SENTINEL MASTERS").unwrap().items().len()), ("", 1), "{credentials}");
    }
    let mut finder = log_in("finder secret").0;
    for line in ["SENTINEL FAILOVER mymaster", "CLIENT KILL TYPE normal", "SUBSCRIBE +switch-master"] {
        fails(&mut finder, line, "NOPERM");
    }
    assert_eq!(admin.cmd("ACL DELUSER finder").unwrap(), Value::Int(1));
    assert_eq!(finder.read_to_end().unwrap(), b"");
}

#[test]
fn maxclients_counts_the_connections_of_the_port_separately() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).sentinels());
    let (mut data, mut first) = (cluster.members[0].conn(), cluster.members[0].sentinel_conn());
    assert_eq!(data.cmd("CONFIG SET maxclients 2").unwrap(), Value::ok());
    let mut second = cluster.members[0].sentinel_conn();
    assert_eq!(master(&mut first), master(&mut second));
    assert!(cluster.members[0].sentinel_conn().read().unwrap().error().unwrap().contains("max number of clients"));
}
