//! Tenants: what separates them, and how they follow the cluster through failures, changes of members and backups.

use std::fs;
use std::io::Read;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use quorate_testkit::cli::{run, said, try_run};
use quorate_testkit::process::cpu_time_of;
use quorate_testkit::replies::{fails, has, ok, shown};
use quorate_testkit::tenants::{create, log_in, log_in_with};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, http, wait_until};
use serde_json::{Value as Json, json};

use crate::BINARY;
use crate::common::{one_member, quorate, three_members};

fn tenants(member: &Member) -> Vec<Json> {
    member.ask("/v1/tenants").unwrap().json()["tenants"].as_array().unwrap().clone()
}

fn names(member: &Member) -> Vec<String> {
    tenants(member).iter().map(|tenant| tenant["name"].as_str().unwrap().to_owned()).collect()
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

#[test]
fn a_tenant_sees_nothing_of_the_others() {
    let cluster = one_member("--slowlog-log-slower-than 0 --enable-debug-command yes");
    let member = &cluster.members[0];
    ["shop", "blog"].iter().for_each(|name| create(member, name));
    let (mut shop, mut blog, mut default) = (log_in(member, "shop"), log_in(member, "blog"), member.conn());
    let (mut monitor, mut subscriber) = (log_in(member, "blog"), log_in(member, "blog"));
    ok(&mut monitor, "MONITOR");
    subscriber.cmd("PSUBSCRIBE *").unwrap();

    ["SET secret 1", "CLIENT SETNAME secret", "ACL SETUSER secret on >pw +@all ~*"]
        .iter()
        .for_each(|line| ok(&mut shop, line));
    let sha = shop.cmd("SCRIPT LOAD 'return 1'").unwrap().as_text().unwrap();
    assert_eq!(shop.cmd("PUBLISH secret 1").unwrap().as_int(), Some(0));
    for other in [&mut blog, &mut default] {
        for line in ["KEYS *", "CLIENT LIST", "SLOWLOG GET -1", "ACL LIST", "PUBSUB CHANNELS", "INFO all"] {
            assert!(!shown(other, line).contains("secret"), "{line}");
        }
        fails(other, &format!("EVALSHA {sha} 0"), "NOSCRIPT");
        ok(other, "FLUSHALL");
    }
    has(&mut shop, "secret", "1");
    assert!(shown(&mut shop, "SLOWLOG GET -1").contains("secret"));
    blog.cmd("PUBLISH last word").unwrap();
    assert_eq!(subscriber.read().unwrap().items()[2], Value::bulk("last"));
    let lines = std::iter::repeat_with(|| format!("{:?}", monitor.read().unwrap()));
    assert!(lines.take_while(|line| !line.contains("last")).all(|line| !line.contains("secret")));
    let id = shop.cmd("CLIENT ID").unwrap().as_int().unwrap();
    blog.cmd(&format!("CLIENT KILL ID {id} LADDR {}", member.client)).unwrap();
    assert_eq!(shop.info("all", "raft_tenant"), "shop");

    // Logins.
    let mut conn = member.conn();
    for line in ["AUTH shop.default blog", "AUTH blog.secret pw", "AUTH nobody.default shop", "AUTH secret pw"] {
        fails(&mut conn, line, "WRONGPASS");
    }
    assert!(shown(&mut conn, "HELLO 3 AUTH shop.secret pw").contains("proto"));
    has(&mut conn, "secret", "1");
    conn.cmd("RESET").unwrap();
    fails(&mut conn, "EXISTS secret", "NOAUTH");

    // The member.
    let settings = shown(&mut shop, "CONFIG GET *") + &shown(&mut shop, "INFO all");
    assert!(settings.contains("maxmemory-policy") && !settings.contains(member.dir.to_str().unwrap()), "{settings}");
    assert!(!settings.contains("admin-token"));
    for line in ["SHUTDOWN", "DEBUG SLEEP 0", "CONFIG REWRITE", "ACL LOAD", "MIGRATE 127.0.0.1 1 missing 0 10"] {
        fails(&mut shop, line, "NOPERM");
    }
    ["maxmemory 0", "maxclients 1", "script-work-limit 100000"]
        .iter()
        .for_each(|set| fails(&mut shop, &format!("CONFIG SET {set}"), "ERR"));
    run(member, "tenant set shop --allow-migrate");
    assert!(shown(&mut shop, "MIGRATE 127.0.0.1 1 missing 0 10").contains("NOKEY"));
    assert!(member.ask("/metrics").unwrap().body.contains("quorate_tenant_keys{tenant=\"shop\"} 1"));
}

#[test]
fn a_tenant_has_a_port_that_sentinels_announce() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).sentinels());
    let (port, moved) = (cluster.ports.next_port(), cluster.ports.next_port());
    let second = cluster.add_member();
    let offset = cluster.ports.next_port() - port;
    cluster.ports.next_port();
    cluster.members[second].command_mut().push(format!("--tenant-port-offset={offset}"));
    cluster.members[second].start();
    cluster.wait_healthy();
    let member = &cluster.members[0];
    create(member, &format!("shop --port {port}"));
    create(member, "blog");

    let mut conn = Conn::open(local(port + offset)).unwrap();
    fails(&mut conn, "GET k", "NOAUTH");
    fails(&mut conn, "AUTH blog.default blog", "WRONGPASS");
    ["AUTH shop", "SET k v"].iter().for_each(|line| ok(&mut conn, line));
    has(&mut log_in(member, "shop"), "k", "v");

    let mut sentinel = cluster.members[0].sentinel_conn();
    let masters = shown(&mut sentinel, "SENTINEL MASTERS");
    assert!(masters.contains("shop") && !masters.contains("blog"), "{masters}");
    // With two tenants, the members would balance their leaders again.
    run(member, "tenant delete blog --yes");
    for (id, port) in [(2, port + offset), (1, port)] {
        run(member, &format!("leader transfer {id} --tenant shop"));
        let named = |sentinel: &mut Conn| sentinel.cmd("SENTINEL GET-MASTER-ADDR-BY-NAME shop").unwrap().items().pop();
        wait_until("the leader is announced", || {
            (named(&mut sentinel) == Some(Value::bulk(port.to_string()))).then_some(())
        });
    }
    run(member, &format!("tenant set shop --port {moved}"));
    ok(&mut Conn::open(local(moved)).unwrap(), "AUTH shop");
    assert!(Conn::open(local(port)).is_err());
    has(&mut conn, "k", "v");
}

#[test]
fn bad_requests_change_nothing() {
    let mut cluster = one_member("");
    let port = cluster.ports.next_port();
    let member = &cluster.members[0];
    create(member, &format!("shop --port {port}"));
    let (text, before) = (member.dir.with_extension("password"), tenants(member));
    for (line, why) in [
        ("tenant create Shop.1".to_owned(), "lower-case letters"),
        ("tenant create shop".into(), "is in use"),
        ("tenant create default".into(), "is in use"),
        (format!("tenant create blog --port {port}"), "has port"),
        (format!("tenant create blog --port {}", member.client.port()), "cannot listen"),
        ("tenant create blog --maxmemory lots".into(), "such as 512mb"),
        ("tenant create blog --maxmemory-policy kind".into(), "must be one of"),
        ("tenant create blog --password-file /missing".into(), "/missing"),
        ("tenant set shop --tls".into(), "tls-cert-file"),
        ("tenant set shop".into(), "nothing to set"),
        ("tenant set blog --port 0".into(), "no tenant"),
        ("tenant delete shop".into(), "--yes"),
        ("tenant delete default --yes".into(), "cannot be deleted"),
        (format!("tenant restore blog {}", text.display()), "backup"),
        ("status --tenant blog".into(), "no tenant"),
        ("member remove 1 --tenant shop".into(), "omit --tenant"),
    ] {
        let said = try_run(member, &line).unwrap_err();
        assert!(said.contains(why), "{line}: {said}");
    }
    assert_eq!(http::post(member.admin, "/v1/tenants", &json!({ "name": "../x" })).unwrap().status, 400);
    assert_eq!(http::post(member.admin, "/v1/tenants", &json!({ "name": "x", "quota": 1 })).unwrap().status, 400);
    assert_eq!(http::delete(member.admin, "/v1/tenants/shop").unwrap().status, 400);
    assert_eq!(tenants(member), before);
}

#[test]
fn a_full_quota_and_a_slow_script_stop_only_their_tenant() {
    let mut cluster = one_member("--script-work-limit 100000");
    let pid = cluster.members[0].process().pid();
    let member = &cluster.members[0];
    ["full --maxmemory 1mb", "cache --maxmemory 1mb --maxmemory-policy allkeys-lru", "calm"]
        .iter()
        .for_each(|words| create(member, words));
    let [mut full, mut cache, mut calm] = ["full", "cache", "calm"].map(|name| log_in(member, name));
    let set = |key: usize| format!("SET k{key} {}", "x".repeat(10_000));
    let refusal = (0..200).find_map(|key| Some(full.cmd(&set(key)).unwrap().error()?.to_owned()));
    assert!(refusal.is_some_and(|error| error.starts_with("OOM")));
    (0..300).for_each(|key| [&mut cache, &mut calm].into_iter().for_each(|conn| ok(conn, &set(key))));
    assert!(cache.cmd("DBSIZE").unwrap().as_int() < Some(200));
    assert_eq!(calm.cmd("DBSIZE").unwrap().as_int(), Some(300));
    run(member, "tenant set full --maxmemory 0");
    ok(&mut full, &set(0));

    // This script outlasts the test.
    full.send(&["EVAL", "redis.call('del', KEYS[1]) while true do end", "1", "k0"]).unwrap();
    let began = cpu_time_of(pid).unwrap();
    wait_until("the script runs", || cpu_time_of(pid).filter(|now| (*now - began).as_millis() > 500));
    [&mut cache, &mut calm, &mut member.conn()].into_iter().for_each(|conn| ok(conn, "SET during script"));
    assert!(run(member, "tenant list").contains("calm"));
    full.stream().set_nonblocking(true).unwrap();
    assert!(full.stream().peek(&mut [0]).is_err(), "the script has ended");
}

#[test]
fn tenants_follow_the_members_and_survive_their_deaths() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--keep-log-bytes 0"));
    let all = ["a", "b", "c"];
    for name in all {
        create(&cluster.members[0], name);
        ok(&mut log_in(&cluster.members[1], name), &format!("SET k {name}"));
    }
    // The new member gets this one as a snapshot.
    cluster.members.iter().for_each(|member| drop(run(member, "snapshot --tenant a")));

    // A member misses a deletion, and a new tenant with the same name.
    let mut client = log_in(&cluster.members[0], "c");
    cluster.members[2].kill();
    let _ = cluster.leader();
    run(&cluster.members[0], "tenant delete c --yes");
    assert!(client.cmd("GET k").is_err());
    assert!(!cluster.members[0].output().contains("stop it"), "only the tenant is gone");
    create(&cluster.members[0], "c");
    ok(&mut log_in(&cluster.members[0], "c"), "SET k c NX");
    cluster.members[2].start();
    let new = cluster.add_member();
    cluster.members[new].start();
    cluster.wait_healthy();
    run(&cluster.members[new], "member remove 1");
    cluster.members[0].kill();
    wait_until("all tenants have the new voters", || {
        let is_right = |tenant: &Json| tenant["voters"] == json!([2, 3, 4]);
        cluster.members[1..].iter().all(|member| tenants(member).iter().all(is_right)).then_some(())
    });

    cluster.members[1..].iter_mut().for_each(Member::kill);
    cluster.members[2..].iter_mut().for_each(Member::start);
    for member in &mut cluster.members[2..] {
        member.wait_ready();
        all.iter().for_each(|name| has(&mut log_in(member, name), "k", name));
        assert_eq!(fs::read_dir(member.dir.join("tenants")).unwrap().count(), all.len());
    }
    cluster.members[1].start();
    cluster.members[1].wait_ready();
    run(&cluster.members[1], "check --tenant a");

    let verify = |member: &Member| quorate(&["log", "verify", "--dir", member.dir.to_str().unwrap()]);
    cluster.members[1].kill();
    assert!(verify(&cluster.members[1]).status.success(), "{}", said(&verify(&cluster.members[1])));
    fs::remove_dir_all(cluster.members[1].dir.join("tenants/2/0/checkpoint")).unwrap();
    assert!(said(&verify(&cluster.members[1])).contains("DAMAGED:\n  group 2"));

    // The majority is lost.
    cluster.members[2..].iter_mut().for_each(Member::kill);
    let survivor = &mut cluster.members[new];
    let recovered = said(&quorate(&["recover", "--accept-data-loss", "--dir", survivor.dir.to_str().unwrap()]));
    assert!(recovered.contains("tenant      b: 1 keys"), "{recovered}");
    survivor.start();
    survivor.wait_ready();
    all.iter().for_each(|name| has(&mut log_in(survivor, name), "k", name));
    ok(&mut log_in(survivor, "a"), "SET after recovery");
}

#[test]
fn one_backup_holds_all_tenants_at_one_instant() {
    let mut cluster = three_members();
    let (member, root) = (&cluster.members[0], cluster.root().display().to_string());
    ["a --maxmemory 64mb", "b"].iter().for_each(|words| create(member, words));
    ok(&mut log_in(member, "a"), "ACL SETUSER ann on >ann +@all ~*");
    let is_done = AtomicBool::new(false);
    let backups = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut conns = [log_in(member, "a"), log_in(member, "b")];
            for key in (0..).take_while(|_| !is_done.load(Relaxed)) {
                conns.iter_mut().for_each(|conn| ok(conn, &format!("SET k{key} v")));
            }
        });
        let backups = [0, 1, 2, 3].map(|n| try_run(member, &format!("backup {root}/{n}.backup --json")));
        is_done.store(true, Relaxed);
        backups
    });
    let sizes = backups.map(|said| {
        let said = said.unwrap();
        let facts: Json = serde_json::Deserializer::from_str(&said).into_iter().next().unwrap().unwrap();
        ["a", "b"].map(|name| facts["tenants"][name].as_i64().unwrap())
    });
    assert!(sizes.iter().all(|[a, b]| (0..=1).contains(&(a - b))) && sizes[3][1] > sizes[0][1], "{sizes:?}");
    let size = |conn: &mut Conn| conn.cmd("DBSIZE").unwrap().as_int().unwrap();

    // One tenant of it, beside the original.
    let missing = try_run(member, &format!("tenant restore copy {root}/3.backup")).unwrap_err();
    assert!(missing.contains("--from: default, a, b"), "{missing}");
    assert!(try_run(member, &format!("tenant restore a {root}/3.backup")).unwrap_err().contains("is in use"));
    assert!(run(&cluster.members[1], &format!("tenant restore copy {root}/3.backup --from a")).contains("64 MB"));
    let mut copy = log_in_with(member, "copy", "a");
    assert_eq!(size(&mut copy), sizes[3][0]);
    ["AUTH copy.ann ann", "SET only copy"].iter().for_each(|line| ok(&mut copy, line));

    // The backups of single tenants. A copy of `default` must not be open to all.
    run(member, &format!("backup {root}/copy.backup --tenant copy"));
    run(member, &format!("tenant restore again {root}/copy.backup"));
    has(&mut log_in_with(&cluster.members[2], "again", "a"), "only", "copy");
    assert!(run(member, &format!("tenant restore old {root}/3.backup --from default")).contains("only this once"));
    fails(&mut member.conn(), "AUTH old.default anything", "WRONGPASS");
    assert_eq!(names(member), ["default", "a", "again", "b", "copy", "old"]);
    cluster.members[1].kill();
    wait_until("the copy has a leader", || copy.cmd("SET after kill").ok().filter(|reply| *reply == Value::ok()));

    // The whole cluster.
    let mut restored = Cluster::prepare(ClusterOptions::new(BINARY));
    let output = quorate(&["restore", &format!("{root}/3.backup"), "--dir", restored.members[0].dir.to_str().unwrap()]);
    assert!(output.status.success(), "{}", said(&output));
    restored.members[0].start();
    restored.members[0].wait_ready();
    let joined = restored.add_member();
    restored.members[joined].start();
    restored.wait_healthy();
    let member = &restored.members[joined];
    assert_eq!(["a", "b"].map(|name| size(&mut log_in(member, name))), sizes[3]);
    assert_eq!(tenants(member)[1]["maxmemory"], 64 << 20);
    create(member, "new");
}

#[test]
fn an_operator_gets_a_tenant_past_its_last_user() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop");
    log_in(member, "shop").cmd("ACL SETUSER default off -@all").unwrap();
    fails(&mut member.conn(), "AUTH shop.default shop", "WRONGPASS");
    run(member, &format!("tenant set shop --password-file {}", member.dir.with_extension("password").display()));
    ok(&mut log_in(member, "shop"), "SET k v");
}

#[test]
fn a_reader_of_changes_outlasts_a_tenants_idle_time() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop");
    let [mut writer, mut reader, mut replica] = [(); 3].map(|()| log_in(member, "shop"));
    ok(&mut writer, "CONFIG SET change-log yes");
    let [id, index] = ["change_log_id", "change_log_index"].map(|field| reader.info("replication", field));
    reader.send(&["CHANGES", &id, &index, "BLOCK", "0"]).unwrap();
    replica.send(&["PSYNC", "?", "-1"]).unwrap();
    // Longer than a member trusts its copy of the users.
    std::thread::sleep(std::time::Duration::from_secs(3));
    ok(&mut writer, "SET after idleness");
    assert_eq!(reader.read().unwrap().items().len(), 1);
    let mut received = Vec::new();
    while !received.ends_with(b"idleness") {
        let mut byte = [0];
        replica.stream().read_exact(&mut byte).expect("the replica stays connected");
        received.extend(byte);
    }
}

#[test]
fn the_limit_of_a_member_covers_tenants_while_data_is_held() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop");
    let (mut shop, mut replica) = (log_in(member, "shop"), log_in(member, "shop"));
    let mut fill = |keys: std::ops::Range<usize>| {
        keys.map(|key| shop.call(&["SET", &key.to_string(), &"x".repeat(1 << 20)]).unwrap())
            .find(|reply| *reply != Value::ok())
    };
    assert_eq!(fill(0..20), None);
    replica.send(&["SYNC"]).unwrap();
    replica.stream().peek(&mut [0]).unwrap();
    member.wait_settled();
    let used: u64 = member.conn().info("memory", "used_memory").parse().unwrap();
    ok(&mut member.conn(), &format!("CONFIG SET maxmemory {}", used + (5 << 20)));
    assert!(fill(20..80).is_some_and(|reply| reply.error().is_some_and(|error| error.starts_with("OOM"))));
}

#[test]
fn a_tenant_has_a_link_of_its_own() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    ["source", "copy", "file"].iter().for_each(|name| create(member, name));
    let [mut source, mut copy, mut file] = ["source", "copy", "file"].map(|name| log_in(member, name));
    ["CONFIG SET change-log yes", "SET k 1"].iter().for_each(|line| ok(&mut source, line));
    run(member, &format!("follow start redis://source.default:source@{} --tenant copy", member.client));
    for value in ["2", "3"] {
        ok(&mut source, &format!("SET k {value}"));
        wait_until("the copy has it", || (copy.cmd("GET k").unwrap() == Value::bulk(value)).then_some(()));
    }
    fails(&mut copy, "SET k 4", "READONLY");
    ok(&mut member.conn(), "SET k default");
    run(member, "follow promote --tenant copy");
    ok(&mut copy, "SET k 4");

    let rdb = cluster.root().join("copy.rdb").display().to_string();
    run(member, &format!("export {rdb} --tenant copy"));
    run(member, &format!("import {rdb} --tenant file"));
    has(&mut file, "k", "4");
}
