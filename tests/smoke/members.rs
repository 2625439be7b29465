//! Members that fail, join and leave, and what operators see of them.

use std::fs;

use quorate_testkit::dev::Dev;
use quorate_testkit::load::Load;
use quorate_testkit::{Cluster, ClusterOptions, Member, wait_until};

use crate::{BINARY, ask, cluster_of, eventually, expect, quorate};

#[test]
fn acknowledged_writes_survive_a_kill_of_the_leader_and_then_of_all_members() {
    let mut cluster = cluster_of(3, "");
    let load = Load::start(4, &cluster.addrs());
    load.wait_progress(50);

    let leader = cluster.leader();
    cluster.members[leader].kill();
    load.wait_progress(50);
    let books = load.stop();

    cluster.members.iter_mut().filter(|member| member.is_running()).for_each(Member::kill);
    quorate(&format!("log verify --dir {}", cluster.members[leader].dir.display()));
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_healthy();
    cluster.members.iter().for_each(|member| books.check_member(member));
}

#[test]
fn a_member_joins_after_a_checkpoint_and_replaces_the_leader() {
    let mut cluster = cluster_of(2, "");
    expect(&mut cluster.members[0].conn(), "SET kept yes", "OK");
    ask(&cluster.members[0], "snapshot");

    let new = cluster.grow("");
    ask(&cluster.members[new], "check");
    assert_eq!(cluster.transfer_leader(Some(new)), new);

    ask(&cluster.members[new], &format!("member remove {}", cluster.members[0].id()));
    wait_until("two members are left", || cluster.members[new].members().filter(|members| members.len() == 2));
    expect(&mut cluster.members[new].conn(), "GET kept", "yes");
}

#[test]
fn one_survivor_recovers_from_the_loss_of_the_majority() {
    let mut cluster = cluster_of(3, "");
    expect(&mut cluster.members[0].conn(), "SET kept yes", "OK");
    cluster.wait_caught_up();
    cluster.members.iter_mut().for_each(Member::kill);

    let dir = cluster.members[1].dir.clone();
    quorate(&format!("recover --accept-data-loss --dir {}", dir.display()));
    let mut survivor = Member::new(BINARY.as_ref(), dir, &mut cluster.ports, &[], &[]);
    survivor.start();
    survivor.wait_ready();
    eventually(&mut survivor.conn(), "GETSET kept again", "yes");
}

#[test]
fn a_member_reads_a_redis_conf_and_reports_its_state() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let conf = cluster.root().join("redis.conf");
    fs::write(&conf, "maxclients 77\n").unwrap();
    let member = &mut cluster.members[0];
    member.command_mut().insert(1, conf.display().to_string());
    member.start();
    member.wait_ready();

    expect(&mut member.conn(), "CONFIG GET maxclients", "maxclients 77");
    assert!(ask(member, "status").contains("leader"));
    for (path, part) in [("/metrics", "# TYPE quorate_"), ("/", "<html"), ("/readyz?verbose", "ok")] {
        let answer = member.ask(path).unwrap();
        assert!(answer.is_ok() && answer.body.contains(part), "{path}: {answer:?}");
    }
}

#[test]
fn dev_starts_a_cluster_with_tls_on_all_ports() {
    let dev = Dev::start(BINARY.as_ref(), "--tls -- --change-log yes");
    dev.run(&format!("check --admin https://{} --cacert quorate-dev/ca.crt", dev.admin(0, 0)));

    // A link is a client with TLS.
    let copy = cluster_of(1, "");
    let admin = copy.members[0].admin_url();
    let source = format!("rediss://{} --source-cacert quorate-dev/ca.crt", dev.client(0, 0));
    dev.run(&format!("follow start {source} --admin {admin}"));
    wait_until("the link follows", || ask(&copy.members[0], "follow status").contains("following").then_some(()));
}
