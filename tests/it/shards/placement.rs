//! Clusters with more members than replicas: what a member without a replica serves, and how replicas move.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

use quorate_testkit::cli::{run, said, try_run};
use quorate_testkit::cluster::{hosts_of, index_of};
use quorate_testkit::process::Process;
use quorate_testkit::replies::{fails, has, ok, shown};
use quorate_testkit::tenants::{create, log_in, log_in_with};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, TIMEOUT, Value, wait_until};
use serde_json::Value as Json;

use crate::BINARY;
use crate::common::{quorate, with_proxy};

fn settled(cluster: &Cluster, asked: usize) -> Vec<Json> {
    cluster.wait_placed(asked, |_, _| true)
}

fn replicas_on_disk(member: &Member) -> usize {
    let tenants = fs::read_dir(member.dir.join("tenants")).into_iter().flatten().flatten();
    tenants.flat_map(|tenant| fs::read_dir(tenant.path()).into_iter().flatten()).count()
}

fn until_blocked(conn: &mut Conn) {
    wait_until("a client is blocked", || (conn.info("clients", "blocked_clients") == "1").then_some(()));
}

#[test]
fn a_member_without_a_replica_serves_a_tenant_like_any_other() {
    let (cluster, proxy, host) = with_proxy("--maxmemory 8mb");
    let (proxy, host) = (&cluster.members[proxy], &cluster.members[host]);
    let ([mut here, mut waiting, mut subscriber, mut cache], mut there) =
        ([(); 4].map(|()| log_in(proxy, "shop")), log_in(host, "shop"));
    ok(&mut there, "SET k 1");
    has(&mut here, "k", "1");
    assert!(run(proxy, "status --tenant shop").contains("proxy"));

    for (wait, wake) in [("BLPOP jobs 0", "RPUSH jobs woken"), ("XREAD BLOCK 0 STREAMS log $", "XADD log * is woken")] {
        waiting.send(&wait.split(' ').collect::<Vec<_>>()).unwrap();
        until_blocked(&mut here);
        there.cmd(wake).unwrap();
        assert!(String::from_utf8(waiting.read_raw().unwrap()).unwrap().contains("woken"));
    }
    assert_eq!(waiting.cmd("BLPOP jobs 0.05").unwrap(), Value::Null);

    subscriber.cmd("PSUBSCRIBE *").unwrap();
    ok(&mut here, "CONFIG SET notify-keyspace-events Ex");
    for (conn, text) in [(&mut there, "far"), (&mut here, "near")] {
        assert_eq!(conn.cmd(&format!("PUBLISH news {text}")).unwrap(), Value::Int(1));
        assert_eq!(subscriber.read().unwrap().items()[3], Value::bulk(text));
    }
    ok(&mut there, "SET brief 1 PX 1");
    assert_eq!(subscriber.read().unwrap().items()[3], Value::bulk("brief"));

    cache.cmd("HELLO 3").unwrap();
    ok(&mut cache, "CLIENT TRACKING ON");
    has(&mut cache, "k", "1");
    ["WATCH k", "MULTI"].iter().for_each(|line| ok(&mut here, line));
    ok(&mut there, "SET k 2");
    assert!(String::from_utf8(cache.read_raw().unwrap()).unwrap().contains("invalidate"));
    here.cmd("SET k lost").unwrap();
    assert_eq!(here.cmd("EXEC").unwrap(), Value::Null);

    let sha = there.cmd("SCRIPT LOAD 'return redis.call(ARGV[1], KEYS[1])'").unwrap().as_text().unwrap();
    assert_eq!(here.cmd(&format!("EVALSHA {sha} 1 k INCR")).unwrap(), Value::Int(3));
    assert_eq!(here.cmd(&format!("EVALSHA_RO {sha} 1 k GET")).unwrap(), Value::bulk("3"));
    assert_eq!(shown(&mut here, "KEYS *"), shown(&mut there, "KEYS *"));

    // Replies that are too long for the feed, and the quota.
    let large = "x".repeat(3 << 20);
    assert_eq!(here.call(&["SET", "large", &large]).unwrap(), Value::ok());
    assert!(here.cmd("GETDEL large").unwrap() == Value::bulk(&large));
    let refusal =
        (0..10).find_map(|key| Some(here.call(&["SET", &key.to_string(), &large]).unwrap().error()?.to_owned()));
    assert!(refusal.is_some_and(|error| error.starts_with("OOM") && error.contains("quota")));
    ok(&mut here, "FLUSHALL");

    // Users.
    ok(&mut there, "ACL SETUSER ann on >ann +@all ~*");
    ok(&mut waiting, "AUTH shop.ann ann");
    ok(&mut there, "ACL SETUSER ann -set");
    fails(&mut waiting, "SET k 4", "NOPERM");

    ["READONLY", "SET k 5"].iter().for_each(|line| ok(&mut here, line));
    has(&mut here, "k", "5");
    assert!(here.cmd("MEMORY USAGE k").unwrap().as_int() > Some(0));
    wait_until("it counts the key", || {
        proxy.ask("/v1/tenants/shop/metrics").ok().filter(|page| page.body.contains("quorate_db_keys{"))
    });
    ["BGSAVE", "SYNC"].iter().for_each(|line| assert!(shown(&mut here, line).contains("replica"), "{line}"));
    assert_eq!((replicas_on_disk(proxy), replicas_on_disk(host)), (0, 1));
}

#[test]
fn many_clients_of_a_member_without_a_replica_read_their_own_latest_values() {
    let (cluster, proxy, host) = with_proxy("");
    let conns = [(); 12].map(|()| [proxy, host].map(|at| log_in(&cluster.members[at], "shop")));
    std::thread::scope(|scope| {
        for (number, [mut here, mut there]) in conns.into_iter().enumerate() {
            scope.spawn(move || {
                // Replies that share a request, that exceed its size together, and that are long reads.
                let (key, padding) = (format!("key{number}"), "x".repeat([0, 600_000, 1_100_000][number % 3]));
                let absent = if number % 2 == 0 { "$-1\r\n" } else { "_\r\n" };
                here.cmd(&format!("HELLO {}", 2 + number % 2)).unwrap();
                for round in 0..20 {
                    let value = format!("{number} {round} {padding}");
                    assert_eq!(there.call(&["SET", &key, &value]).unwrap(), Value::ok());
                    for _ in 0..5 {
                        here.send_bytes(format!("GET none\r\nGET {key}\r\nLLEN {key}\r\n").as_bytes()).unwrap();
                        assert_eq!(here.read_raw().unwrap(), absent.as_bytes());
                        assert!(here.read().unwrap() == Value::bulk(&value), "client {number}, round {round}");
                        assert!(here.read().unwrap().error().is_some_and(|error| error.starts_with("WRONGTYPE")));
                    }
                    here.send_bytes(format!("MULTI\r\nGET {key}\r\nGET {key}\r\nEXEC\r\n").as_bytes()).unwrap();
                    let [.., executed] = [(); 4].map(|()| here.read().unwrap());
                    assert!(executed.items() == [Value::bulk(&value), Value::bulk(&value)], "client {number}");
                }
            });
        }
    });
}

#[test]
fn writes_through_a_member_without_a_replica_run_once_while_leaders_die() {
    let (mut cluster, proxy, _) = with_proxy("");
    let conns = [(); 4].map(|()| log_in(&cluster.members[proxy], "shop"));
    let mut subscriber = log_in(&cluster.members[proxy], "shop");
    subscriber.cmd("SUBSCRIBE key0").unwrap();
    let (is_done, written) = (&AtomicBool::new(false), &AtomicI64::new(0));
    let script = "local n = redis.call('INCR', KEYS[1]) redis.call('PUBLISH', KEYS[1], n) return n";
    std::thread::scope(|scope| {
        for (number, mut conn) in conns.into_iter().enumerate() {
            scope.spawn(move || {
                for count in (1..).take_while(|_| !is_done.load(Relaxed)) {
                    assert_eq!(conn.call(&["EVAL", script, "1", &format!("key{number}")]).unwrap(), Value::Int(count));
                    written.fetch_add(i64::from(number == 0), Relaxed);
                }
            });
        }
        let killer = scope.spawn(|| {
            // A member's first writes wait only briefly for its epoch, without which their outcome can be unknown.
            wait_until("writes have begun", || (written.load(Relaxed) > 20).then_some(()));
            for _ in 0..3 {
                let (leader, before) = (index_of(&settled(&cluster, proxy)[0]["leader"]), written.load(Relaxed));
                cluster.members[leader].kill();
                wait_until("writes go on", || (written.load(Relaxed) > before + 20).then_some(()));
                cluster.members[leader].start();
                cluster.wait_healthy();
            }
        });
        let killed = killer.join();
        is_done.store(true, Relaxed);
        killed.unwrap();
    });
    for count in 1..=written.load(Relaxed) {
        assert_eq!(subscriber.read().unwrap().items()[2], Value::bulk(count.to_string()));
    }
}

#[test]
fn replicas_spread_over_zones_and_leave_members_that_are_drained_or_lost() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args("--keep-log-bytes 0"));
    let grow = |cluster: &mut Cluster| (0..3).for_each(|zone| _ = cluster.grow(&format!("--zone zone-{zone}")));
    grow(&mut cluster);
    let names = ["a", "b", "c", "d"];
    let mut conns = names.map(|name| {
        create(&cluster.members[0], name);
        log_in(&cluster.members[0], name)
    });
    let mut count = 0;
    let mut write_to_all = || {
        count += 1;
        conns.iter_mut().for_each(|conn| assert_eq!(conn.cmd("INCR count").unwrap(), Value::Int(count)));
    };
    write_to_all();
    // New members get this one as a snapshot.
    cluster.members.iter().for_each(|member| drop(run(member, "snapshot --tenant a")));
    for (line, why) in [
        ("tenant create e --replicas 5", "only 3 vote"),
        ("tenant set a --replicas 5", "only 3 vote"),
        ("tenant set a --replicas 1", "2 to 5"),
        ("member drain 1", "add a member first"),
        ("member drain 9", "member 9"),
    ] {
        let said = try_run(&cluster.members[1], line).unwrap_err();
        assert!(said.contains(why), "{line}: {said}");
    }

    grow(&mut cluster);
    let spans_zones = |shard: &Json| hosts_of(shard).iter().fold(0, |zones, at| zones | 1 << (at % 3)) == 0b111;
    let is_even = |member: &Json| member["replicas"] == 2 && member["leaders"].as_u64() <= Some(1);
    let shards = cluster.wait_placed(0, |members, _| members.iter().all(is_even));
    assert!(shards.iter().all(spans_zones));
    write_to_all();

    // The drained member keeps its clients.
    run(&cluster.members[1], "member drain 1");
    assert!(settled(&cluster, 0).iter().all(|shard| spans_zones(shard) && !hosts_of(shard).contains(&0)));
    wait_until("its files are gone", || (replicas_on_disk(&cluster.members[0]) == 0).then_some(()));
    write_to_all();

    cluster.members[1].kill();
    let is_degraded = |shard: &Json| shard["state"] == "degraded";
    cluster.members[0].wait_shards(|_, shards| shards.iter().any(is_degraded));
    let listed = run(&cluster.members[0], "shard list");
    assert!(listed.contains("2 (down)") && listed.contains("drained"), "{listed}");
    cluster.running().iter().for_each(|at| ok(&mut cluster.members[*at].conn(), "CONFIG SET replace-after 2s"));
    assert!(settled(&cluster, 0).iter().all(|shard| hosts_of(shard).contains(&4) && spans_zones(shard)));
    write_to_all();

    // Both get new replicas, although one still has its old ones.
    cluster.running().iter().for_each(|at| ok(&mut cluster.members[*at].conn(), "CONFIG SET replace-after 10m"));
    cluster.members[1].start();
    cluster.wait_healthy();
    ["member drain 1 --cancel", "tenant set a --replicas 5"]
        .iter()
        .for_each(|line| drop(run(&cluster.members[2], line)));
    let is_used = |(member, listed): (&Member, &Json)| {
        listed["replicas"].as_u64() > Some(1) && listed["replicas"] == replicas_on_disk(member)
    };
    cluster.wait_placed(0, |listed, shards| {
        cluster.members.iter().zip(listed).all(is_used) && hosts_of(&shards[0]).len() == 5
    });
    write_to_all();
    names.iter().for_each(|name| drop(run(&cluster.members[0], &format!("check --tenant {name}"))));
}

#[test]
fn a_member_without_maxmemory_gets_no_replica_that_its_limit_cannot_hold() {
    let (cluster, spare, drained) = with_proxy("");
    let member = &cluster.members[drained];
    // 75 MB of data fit into this limit, and placement fills only 70 % of that.
    ok(&mut cluster.members[spare].conn(), "CONFIG SET memory-limit 150mb");
    let mut shop = log_in(member, "shop");
    let value = "x".repeat(1 << 20);
    for n in 0..60 {
        assert_eq!(shop.call(&["SET", &format!("key{n}"), &value]).unwrap(), Value::ok());
    }

    try_run(member, &format!("member drain {} --wait 1", drained + 1)).unwrap_err();
    wait_until("the drain waits", || try_run(member, "shard list").ok()?.find("no other member has enough room"));

    ok(&mut cluster.members[spare].conn(), "CONFIG SET memory-limit 1gb");
    let shards = cluster.wait_placed(drained, |members, _| members[drained]["state"] == "drained");
    assert!(hosts_of(&shards[0]).contains(&spare));
}

#[test]
fn a_drain_shows_what_moves_and_why_it_waits() {
    let mut cluster =
        Cluster::start(ClusterOptions::new(BINARY).members(4).args("--keep-log-bytes 0 --snapshot-rate 1mb"));
    create(&cluster.members[0], "shop");
    let shard = settled(&cluster, 0).remove(0);
    let (hosts, leader) = (hosts_of(&shard), index_of(&shard["leader"]));
    let (spare, drained) =
        ((0..4).find(|at| !hosts.contains(at)).unwrap(), *hosts.iter().rfind(|at| **at != leader).unwrap());
    let (mut conn, value) = (log_in(&cluster.members[leader], "shop"), "x".repeat(1 << 20));
    (0..8).for_each(|key| assert_eq!(conn.call(&["SET", &key.to_string(), &value]).unwrap(), Value::ok()));
    hosts.iter().for_each(|at| drop(run(&cluster.members[*at], "snapshot --tenant shop")));

    cluster.members[spare].kill();
    let shows = |cluster: &Cluster, words: &[&str]| {
        let shows_all = |listed: &String| words.iter().all(|word| listed.contains(word));
        wait_until(&format!("{words:?} are listed"), || {
            try_run(&cluster.members[leader], "shard list").ok().filter(shows_all)
        });
    };
    shows(&cluster, &[&format!("{} (down)", spare + 1)]);
    let said = try_run(&cluster.members[leader], &format!("member drain {} --wait 1", drained + 1)).unwrap_err();
    assert!(said.contains("1 replicas with") && said.contains("the drain goes on"), "{said}");
    shows(&cluster, &["waiting", "draining"]);
    let said = try_run(&cluster.members[leader], &format!("member drain {} --wait 1", spare + 1)).unwrap_err();
    assert!(said.contains("only 2 other members"), "{said}");
    cluster.members[spare].start();
    let (copying, leaving) = (format!("{} (copying ", spare + 1), format!("{} (leaving)", drained + 1));
    shows(&cluster, &["moving", &copying, " %)", &leaving, "is drained"]);
    assert!(
        hosts_of(&cluster.wait_placed(leader, |members, _| members[drained]["state"] == "drained")[0]).contains(&spare)
    );
}

#[test]
fn files_and_links_reach_a_tenant_through_a_member_without_a_replica() {
    let (cluster, proxy, _) = with_proxy("");
    let (proxy, rdb) = (&cluster.members[proxy], cluster.root().join("shop.rdb").display().to_string());
    let (mut source, mut copy) = (proxy.conn(), log_in(proxy, "shop"));
    ["CONFIG SET change-log yes", "SET k 1", "SELECT 5", "SET k 5"].iter().for_each(|line| ok(&mut source, line));
    run(proxy, &format!("follow start redis://{} --tenant shop", proxy.client));
    wait_until("the copy has it", || (copy.cmd("GET k").unwrap() == Value::bulk("1")).then_some(()));
    run(proxy, "follow promote --tenant shop");
    run(proxy, &format!("export {rdb} --tenant shop"));
    ok(&mut copy, "FLUSHALL");
    run(proxy, &format!("import {rdb} --tenant shop"));
    has(&mut copy, "k", "1");
    ok(&mut copy, "SELECT 5");
    has(&mut copy, "k", "5");
}

#[test]
fn a_backup_holds_tenants_of_which_its_member_has_no_replica() {
    let (cluster, proxy, _) = with_proxy("");
    let (proxy, root) = (&cluster.members[proxy], cluster.root().display());
    ok(&mut log_in(proxy, "shop"), "SET k v");
    for (name, options) in [("all", "--here"), ("one", "--tenant shop")] {
        run(proxy, &format!("backup {root}/{name}.backup {options}"));
        run(proxy, &format!("tenant restore {name} {root}/{name}.backup --from shop"));
        has(&mut log_in_with(proxy, name, "shop"), "k", "v");
    }
    assert!(try_run(proxy, "snapshot --tenant shop").unwrap_err().contains("replica"));
    run(proxy, &format!("export {root}/shop.rdb --tenant shop"));
    assert!(settled(&cluster, 0).iter().all(|shard| hosts_of(shard).len() == 3));
}

#[test]
fn a_tenant_that_has_lost_its_majority_is_rebuilt_from_its_last_replica() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(5));
    create(&cluster.members[0], "shop");
    let [survivor, lost @ ..]: [usize; 3] = hosts_of(&settled(&cluster, 0)[0]).try_into().unwrap();
    let mut conn = log_in(&cluster.members[survivor], "shop");
    ok(&mut conn, "SET k v");
    has(&mut conn, "k", "v");
    lost.iter().for_each(|at| cluster.members[*at].kill());
    let (member, file) = (&cluster.members[survivor], cluster.root().join("shop.backup").display().to_string());
    member.wait_shards(|_, shards| shards[0]["state"] == "no leader");

    run(member, &format!("backup {file} --tenant shop --here"));
    run(member, "tenant delete shop --yes");
    lost.iter().for_each(|at| drop(run(member, &format!("member remove {}", at + 1))));
    run(member, &format!("tenant restore shop {file}"));
    let mut conn = log_in(member, "shop");
    has(&mut conn, "k", "v");
    ok(&mut conn, "SET k new");
    let verified = quorate(&["log", "verify", "--dir", cluster.members[lost[0]].dir.to_str().unwrap()]);
    assert!(verified.status.success(), "{}", said(&verified));
}

#[test]
fn a_tenant_serves_while_default_has_no_majority() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(5));
    create(&cluster.members[0], "shop");
    let shard = &settled(&cluster, 0)[0];
    let kept: Vec<usize> = hosts_of(shard).into_iter().filter(|at| *at != index_of(&shard["leader"])).collect();
    (0..5).filter(|at| !kept.contains(at)).for_each(|at| cluster.members[at].kill());
    fails(&mut cluster.members[kept[0]].conn(), "GET k", "CLUSTERDOWN");
    ok(&mut log_in(&cluster.members[kept[0]], "shop"), "SET k v");

    cluster.members[kept[1]].kill();
    cluster.members[kept[1]].start();
    wait_until("its port is open", || Conn::open(cluster.members[kept[1]].client).ok());
    let mut conn = log_in(&cluster.members[kept[1]], "shop");
    wait_until("it has a leader", || conn.cmd("GET k").ok().filter(|reply| *reply == Value::bulk("v")));
    ok(&mut conn, "SET brief v PX 50");
    wait_until("time goes on", || conn.cmd("GET brief").ok().filter(|reply| *reply == Value::Null));
}

#[test]
fn a_command_that_waits_for_a_drain_fails_if_the_member_is_removed() {
    let (mut cluster, proxy, host) = with_proxy("");
    // No other member could take the replica.
    cluster.members[proxy].kill();
    let (asked, id) = (&cluster.members[(0..4).find(|at| ![proxy, host].contains(at)).unwrap()], host + 1);
    wait_until("it counts as down", || {
        (asked.ask("/v1/shards").ok()?.json()["members"][proxy]["state"] == "down").then_some(())
    });
    let mut command = Command::new(BINARY);
    command.args(["member", "drain", &id.to_string(), "--admin", &asked.admin_url()]);
    let mut waiting = Process::spawn_command(command, &cluster.root().join("drain")).unwrap();
    wait_until("the command waits", || waiting.output().contains("replicas with").then_some(()));
    wait_until("the member is removed", || {
        let removed = try_run(asked, &format!("member remove {id}"));
        (removed.is_ok() || asked.members()?.len() == 3).then_some(())
    });
    let status = waiting.wait_end(TIMEOUT).expect("the command ends");
    assert!(!status.success() && waiting.output().contains("no longer in the cluster"), "{}", waiting.output());
}
