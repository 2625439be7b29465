//! Read replicas, and witnesses beside two or four copies: where they go, and how their numbers change.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use quorate_testkit::cli::{refuses, run, try_run};
use quorate_testkit::cluster::index_of;
use quorate_testkit::figures::metric;
use quorate_testkit::replies::{eventually, has, ok, shown};
use quorate_testkit::tenants::{create, listed, log_in, reshard};
use quorate_testkit::threads::StopOnDrop;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};
use serde_json::Value as Json;

use super::helpers::fill;
use crate::BINARY;
use crate::common::group;

const COPY: &str = "voter";
const WITNESS: &str = "witness";
const READ_REPLICA: &str = "read replica";

/// The indexes of the members whose replicas of a shard are in this state.
fn members_with(shard: &Json, state: &str) -> Vec<usize> {
    let replicas = shard["replicas"].as_array().unwrap().iter();
    replicas.filter(|replica| replica["state"] == state).map(|replica| index_of(&replica["member"])).collect()
}

/// Waits until each shard has these numbers of copies, witnesses and read replicas, and returns the shards.
fn until_roles(cluster: &Cluster, numbers: [usize; 3]) -> Vec<Json> {
    let has_numbers =
        |shard: &Json| [COPY, WITNESS, READ_REPLICA].map(|role| members_with(shard, role).len()) == numbers;
    cluster.wait_placed(cluster.running()[0], |_, shards| shards.iter().all(has_numbers))
}

fn add_learner(cluster: &mut Cluster) -> usize {
    add_learner_with(cluster, "")
}

fn add_learner_with(cluster: &mut Cluster, args: &str) -> usize {
    let at = cluster.add_member();
    cluster.members[at].command_mut().extend(format!("--join-as learner {args}").split_whitespace().map(str::to_owned));
    cluster.members[at].start();
    cluster.members[at].wait_ready();
    at
}

/// Runs `work` while a client increments a counter, and checks that each increment succeeds and counts once.
fn while_writing(mut conn: Conn, work: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        scope.spawn(|| {
            ok(&mut conn, "SET count 0");
            for count in (1..).take_while(|_| !is_done.load(SeqCst)) {
                assert_eq!(conn.cmd("INCR count").unwrap(), Value::Int(count));
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
        });
        work();
    });
}

/// Repeats a write until it succeeds, which may take an election.
fn until_written(conn: &mut Conn, line: &str) {
    wait_until("the write succeeds", || (conn.cmd(line).unwrap() == Value::ok()).then_some(()));
}

/// The directories of a member's replicas, whose names have their placement numbers.
fn replica_dirs(member: &Member) -> Vec<PathBuf> {
    let tenants = fs::read_dir(member.dir.join("tenants")).into_iter().flatten().flatten();
    tenants.flat_map(|tenant| fs::read_dir(tenant.path()).unwrap()).map(|replica| replica.unwrap().path()).collect()
}

#[test]
fn read_replicas_come_and_go_while_clients_work() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(4).args("--cluster-enabled yes"));
    let learner = add_learner(&mut cluster);
    let first = &cluster.members[0];
    create(first, "shop");
    refuses(first, "tenant set shop --read-replicas 6", "0 to 5");
    refuses(first, "tenant set shop --read-replicas 3", "only 2 of the 5 members");
    assert_eq!(listed(first, "shop")["read_replicas"], 0);

    while_writing(log_in(&cluster.members[learner], "shop"), || {
        run(first, "tenant set shop --read-replicas 1");
        assert_eq!(members_with(&until_roles(&cluster, [3, 0, 1])[0], READ_REPLICA), [learner]);
        run(first, "tenant set shop --read-replicas 2");
        until_roles(&cluster, [3, 0, 2]);

        let [mut writer, mut reader] = [first, &cluster.members[learner]].map(|member| log_in(member, "shop"));
        for value in 0..100 {
            ok(&mut writer, &format!("SET k {value}"));
            has(&mut reader, "k", &value.to_string());
        }

        let port = cluster.members[learner].client.port().to_string();
        let nodes = shown(&mut writer, "CLUSTER NODES");
        let mut lines = nodes.split("connected");
        assert!(lines.any(|line| line.contains(&format!(":{port}@")) && line.contains("slave")), "{nodes}");

        run(first, "tenant set shop --read-replicas 0");
        until_roles(&cluster, [3, 0, 0]);
    });
    wait_until("the learner deletes its replica", || {
        let tenants = fs::read_dir(cluster.members[learner].dir.join("tenants")).unwrap().flatten();
        (tenants.flat_map(|tenant| fs::read_dir(tenant.path())).flatten().count() == 0).then_some(())
    });
}

#[test]
fn a_kept_log_does_not_hold_back_the_disk_space_of_other_tenants() {
    let mut cluster = group(3, "--segment-bytes 1mb --checkpoint-log-bytes 1mb --keep-log-bytes 0");
    create(&cluster.members[0], "shop --replicas 2");
    let shard = &until_roles(&cluster, [2, 1, 0])[0];
    let copies = members_with(shard, COPY);
    let witness = members_with(shard, WITNESS)[0];
    let value = "x".repeat(100_000);

    cluster.members[copies[1]].kill();
    let mut shop = log_in(&cluster.members[copies[0]], "shop");
    (0..20).for_each(|n| until_written(&mut shop, &format!("SET kept:{n} {value}")));
    let mut other = cluster.members[copies[0]].conn();
    (0..600).for_each(|_| until_written(&mut other, &format!("SET busy {value}")));

    let is_small = || metric(&cluster.members[witness], "quorate_log_disk_bytes") < 30e6;
    wait_until("the witness' member reuses its log", || is_small().then_some(()));

    // Only the moved entries have these keys now.
    cluster.members[copies[0]].kill();
    cluster.members[witness].kill();
    cluster.members[witness].start();
    cluster.members[copies[1]].start();
    cluster.members[copies[1]].wait_ready();
    let mut shop = log_in(&cluster.members[copies[1]], "shop");
    until_written(&mut shop, "SET ready 1");
    (0..20).for_each(|n| has(&mut shop, &format!("kept:{n}"), &value));
}

#[test]
fn sentinels_announce_a_read_replica() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).sentinels());
    let [port, replica_port] = [(); 2].map(|()| cluster.ports.next_port());
    add_learner_with(&mut cluster, &format!("--tenant-port-offset={}", replica_port - port));
    create(&cluster.members[0], &format!("shop --port {port}"));
    let mut sentinel = cluster.members[0].sentinel_conn();
    let mut is_announced = || shown(&mut sentinel, "SENTINEL REPLICAS shop").contains(&replica_port.to_string());

    run(&cluster.members[0], "tenant set shop --read-replicas 1");
    until_roles(&cluster, [1, 0, 1]);
    wait_until("it is announced", || is_announced().then_some(()));
}

#[test]
fn nothing_waits_for_read_replicas_that_have_stopped() {
    let mut cluster = group(3, "--keep-log-bytes 0");
    let learners = [(); 2].map(|()| add_learner(&mut cluster));
    create(&cluster.members[0], "shop --read-replicas 2 --shards 2");
    let mut conn = log_in(&cluster.members[0], "shop");
    fill(&mut conn, 100);
    until_roles(&cluster, [3, 0, 2]);

    learners.iter().for_each(|at| cluster.members[*at].kill());
    reshard(&cluster.members[0], "shop 1");
    wait_until("a voter gets the permit", || try_run(&cluster.members[0], "member permit 3").ok());

    // Two of five replicas remain.
    cluster.members[2].kill();
    until_written(&mut conn, "SET late 1");
    ok(&mut conn, "SAVE");

    [2, learners[0], learners[1]].iter().for_each(|at| cluster.members[*at].start());
    until_roles(&cluster, [3, 0, 2]);
    let mut reader = log_in(&cluster.members[learners[0]], "shop");
    has(&mut reader, "late", "1");
    ok(&mut reader, "READONLY");
    eventually(&mut reader, "DBSIZE", "101");

    // Local reads need no other replica, and read replicas are no majority.
    [0, 1].iter().for_each(|at| cluster.members[*at].kill());
    has(&mut reader, "k7", "7");
    assert!(reader.cmd("SET lost 1").unwrap().error().is_some());
}

#[test]
fn a_read_replica_replaces_a_lost_voter_without_a_copy() {
    let mut cluster = group(5, "--replace-after 2s");
    create(&cluster.members[0], "shop --read-replicas 1");
    let shard = until_roles(&cluster, [3, 0, 1]).remove(0);
    let promoted = members_with(&shard, READ_REPLICA)[0];
    let dirs = replica_dirs(&cluster.members[promoted]);
    let mut conn = log_in(&cluster.members[promoted], "shop");
    ok(&mut conn, "SET k v");

    let lost = members_with(&shard, COPY)[2];
    cluster.members[lost].kill();
    cluster.wait_placed(promoted, |_, shards| members_with(&shards[0], COPY).contains(&promoted));
    let shard = until_roles(&cluster, [3, 0, 1]).remove(0);
    assert_eq!(replica_dirs(&cluster.members[promoted]), dirs);
    assert!(!members_with(&shard, READ_REPLICA).contains(&lost));
    has(&mut conn, "k", "v");
}

#[test]
fn the_shards_of_default_have_read_replicas_and_witnesses_too() {
    let mut cluster = group(3, "--leader-priority 0");
    let cluster_port = cluster.ports.next_port();
    let learner = add_learner_with(&mut cluster, &format!("--cluster-client-port {cluster_port}"));
    let first = &cluster.members[0];
    fill(&mut first.conn(), 100);

    while_writing(first.conn(), || {
        reshard(first, "default 2 --replicas 2 --read-replicas 1");
        let shards = until_roles(&cluster, [2, 1, 1]);
        assert!(shards.iter().all(|shard| members_with(shard, READ_REPLICA) == [learner]));

        // Cluster clients see it as a replica of its first shard's leader, which is not the first master.
        let leaders = [members_with(&shards[0], COPY)[1], members_with(&shards[1], COPY)[0]];
        for (shard, to) in shards.iter().zip(leaders) {
            let line = format!("leader transfer {} --tenant {}", to + 1, shard["tenant"].as_str().unwrap());
            wait_until(&line, || try_run(first, &line).ok());
        }
        let mut conn = Conn::open(SocketAddr::from(([127, 0, 0, 1], cluster_port))).unwrap();
        let address = format!(":{}@", cluster.members[leaders[0]].client.port());
        wait_until("the read replica follows that leader", || {
            let nodes = conn.cmd("CLUSTER NODES").unwrap().as_text()?;
            let master = nodes.lines().find(|line| line.contains(&address))?.split(' ').next()?;
            nodes.contains(&format!("myself,slave {master}")).then_some(())
        });

        reshard(first, "default 1");
    });
    cluster.members.iter().for_each(|member| has(&mut member.conn(), "k7", "7"));
    run(first, "check");
}

#[test]
fn three_members_go_from_three_copies_to_two_and_back_while_clients_work() {
    let mut cluster = group(3, "--keep-log-bytes 0");
    let first = &cluster.members[0];
    create(first, "shop");
    fill(&mut log_in(first, "shop"), 100);
    refuses(first, "tenant set shop --replicas 1", "the loss of one disk");
    refuses(first, "tenant set shop --replicas 4", "only 3 vote");

    let mut shard = Json::Null;
    while_writing(log_in(first, "shop"), || {
        for (copies, witnesses) in [(2, 1), (3, 0), (2, 1)] {
            run(first, &format!("tenant set shop --replicas {copies}"));
            shard = until_roles(&cluster, [copies, witnesses, 0]).remove(0);
        }
    });
    let [copies, witness] = [COPY, WITNESS].map(|role| members_with(&shard, role));
    assert!(run(first, "shard list").contains(&format!("{} (witness)", witness[0] + 1)));

    refuses(first, "tenant set shop --read-replicas 1", "only 0 of the 3 members");
    refuses(first, &format!("member drain {}", witness[0] + 1), "2 replicas and a witness");
    refuses(first, &format!("member remove {}", copies[0] + 1), "a witness would remain with a single copy");

    cluster.members[copies[0]].kill();
    let survivor = &cluster.members[witness[0]];
    let mut conn = log_in(survivor, "shop");
    until_written(&mut conn, "SET late 1");
    has(&mut conn, "k7", "7");
}

#[test]
fn a_witness_member_completes_the_shards_of_a_cluster_of_two() {
    let mut cluster = group(2, "");
    create(&cluster.members[0], "early");
    refuses(&cluster.members[0], "tenant set early --replicas 2", "another member for their witness");
    let witness = cluster.grow("--witness");

    let first = &cluster.members[0];
    create(first, "shop");
    refuses(first, "tenant set shop --replicas 3", "only 2 vote, are no witnesses");
    fill(&mut log_in(first, "shop"), 100);
    while_writing(log_in(first, "shop"), || {
        reshard(first, "shop 3");
        reshard(first, "shop 2");
    });

    let file = cluster.root().join("shop.backup").display().to_string();
    run(first, &format!("backup {file} --tenant shop"));
    refuses(&cluster.members[witness], &format!("tenant restore copy {file} --from shop"), "witness");
    run(first, &format!("tenant restore copy {file} --from shop"));
    assert!(until_roles(&cluster, [2, 1, 0]).iter().all(|shard| members_with(shard, WITNESS) == [witness]));
    wait_until("a copy gets the permit", || try_run(first, "member permit 1").ok());
    run(first, "member permit 1 --release");

    cluster.members[0].kill();
    let second = &cluster.members[1];
    let mut conn = log_in(second, "shop");
    for key in 0..20 {
        until_written(&mut conn, &format!("SET late{key} 1"));
    }
    has(&mut conn, "k7", "7");

    second.wait_shards(|_, shards| shards.iter().all(|shard| shard["state"] == "degraded"));
    refuses(second, "tenant create other", "member 1 is down");
    for id in [2, 3] {
        refuses(second, &format!("member permit {id} --wait 0"), "member 1 is not ready");
    }
}

#[test]
fn copies_stay_in_both_zones_while_their_number_changes_and_members_go() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args("--keep-log-bytes 0"));
    ["a", "b", "a", "b"].iter().for_each(|zone| _ = cluster.grow(&format!("--zone {zone}")));
    let witness = cluster.grow("--zone c --witness");
    let is_spread = |shard: &Json| {
        let copies = members_with(shard, COPY);
        let in_first_zone = copies.iter().filter(|at| *at % 2 == 0).count();
        in_first_zone * 2 == copies.len() && members_with(shard, WITNESS) == [witness]
    };

    let first = &cluster.members[0];
    create(first, "shop");
    let mut shard = until_roles(&cluster, [2, 1, 0]).remove(0);
    while_writing(log_in(first, "shop"), || {
        for line in ["tenant set shop --replicas 3", "status"] {
            let said = try_run(first, line).unwrap_or_else(|said| said);
            assert!(said.contains("one zone has most copies of shop"), "{said}");
        }
        until_roles(&cluster, [3, 0, 0]);

        for copies in [4, 2] {
            run(first, &format!("tenant set shop --replicas {copies}"));
            shard = until_roles(&cluster, [copies, 1, 0]).remove(0);
            assert!(is_spread(&shard), "{shard}");
        }

        let drained = members_with(&shard, COPY).into_iter().find(|at| at % 2 == 0).unwrap();
        run(first, &format!("member drain {}", drained + 1));
        shard = until_roles(&cluster, [2, 1, 0]).remove(0);
        assert!(is_spread(&shard) && !members_with(&shard, COPY).contains(&drained), "{shard}");
    });

    let lost = members_with(&shard, COPY).into_iter().find(|at| at % 2 == 1).unwrap();
    cluster.members[lost].kill();
    cluster.running().iter().for_each(|at| ok(&mut cluster.members[*at].conn(), "CONFIG SET replace-after 2s"));
    cluster.wait_placed(0, |_, shards| is_spread(&shards[0]) && !members_with(&shards[0], COPY).contains(&lost));

    // A lost witness goes to a member with data, and returns with its own.
    cluster.members[lost].start();
    cluster.wait_healthy();
    cluster.members[witness].kill();
    cluster.wait_placed(0, |_, shards| members_with(&shards[0], WITNESS).iter().any(|at| *at != witness));
    cluster.members[witness].start();
    cluster.wait_placed(0, |_, shards| is_spread(&shards[0]));
    run(&cluster.members[0], "check --tenant shop");
}
