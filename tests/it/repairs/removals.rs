//! Removals, moves, promotions and permits count only the replicas that have the data.

use quorate_testkit::cli::{refuses, run, try_run};
use quorate_testkit::cluster::{hosts_of, index_of};
use quorate_testkit::damage::wait_repaired;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Member, Value, wait_until};
use serde_json::Value as Json;

use crate::common::group;

const UNSYNCED: &str = "--appendfsync no";
/// The data of [`fill`] does not fit into this limit.
const TOO_SMALL: [&str; 2] = ["--memory-limit", "16mb"];

fn fill(conn: &mut Conn) {
    let value = "x".repeat(100_000);
    for n in 0..120 {
        assert_eq!(conn.cmd(&format!("SET key{n} {value}")).unwrap(), Value::ok());
    }
}

fn is_unloaded(member: &Member) -> Option<usize> {
    member.status()?["warnings"].to_string().find("is unloaded")
}

/// Restarts a member with so little memory that it unloads its large replicas.
fn unload(member: &mut Member) {
    member.stop();
    member.command_mut().extend(TOO_SMALL.map(str::to_owned));
    member.start();
    wait_until("it has unloaded a replica", || is_unloaded(member));
}

fn give_memory(member: &mut Member) {
    member.kill();
    member.command_mut().retain(|word| !TOO_SMALL.contains(&word.as_str()));
    member.start();
    member.wait_ready();
    wait_repaired(member, 0);
}

fn listed(member: &Member, id: u64) -> Option<Json> {
    member.members()?.into_iter().find(|listed| listed["id"] == id)
}

fn wait_without_data(leader: &Member, id: u64) {
    wait_until("the leader lists it without data", || listed(leader, id).filter(|one| one["health"] == "no data"));
}

/// Creates the tenant `shop` with data. Returns the indexes of the members with its replicas, apart from the first
/// member.
fn fill_shop(cluster: &Cluster, options: &str) -> Vec<usize> {
    create(&cluster.members[0], &format!("shop {options}"));
    fill(&mut log_in(&cluster.members[0], "shop"));
    let hosts = hosts_of(&cluster.wait_placed(0, |_, _| true)[0]);
    hosts.into_iter().filter(|at| *at != 0).collect()
}

/// Waits until `shop` has a leader, and replicas without data on exactly these members.
fn wait_shop_lacks(cluster: &Cluster, unloaded: &[usize]) {
    cluster.members[0].wait_shards(|_, shards| {
        let replicas = shards[0]["replicas"].as_array().unwrap();
        let lacking = replicas.iter().filter(|replica| replica["state"] == "no data");
        shards[0]["state"] == "degraded" && lacking.map(|one| index_of(&one["member"])).eq(unloaded.iter().copied())
    });
}

#[test]
fn intact_members_stay_while_too_few_others_have_the_data() {
    let mut cluster = group(5, UNSYNCED);
    fill(&mut cluster.members[0].conn());
    cluster.wait_caught_up();
    cluster.members[3..].iter_mut().for_each(unload);
    let leader = &cluster.members[cluster.leader()];

    for id in [1, 2, 3] {
        refuses(leader, &format!("member remove {id}"), "only 2 of 4 voters have the data");
    }
    [4, 5].into_iter().for_each(|id| wait_without_data(leader, id));
    assert!(run(leader, "status").contains("5, 3 healthy"));

    // A member without the data may go, and then the cluster can spare one with the data, but not two.
    run(leader, "member remove 5");
    run(leader, "member remove 3");
    refuses(&cluster.members[0], "member remove 2", "only 1 of 2 voters have the data");

    give_memory(&mut cluster.members[3]);
    run(&cluster.members[0], "member remove 2");
}

#[test]
fn only_members_without_the_data_may_stop_while_it_is_scarce() {
    let mut cluster = group(3, UNSYNCED);
    fill(&mut cluster.members[0].conn());
    cluster.wait_caught_up();
    cluster.members[1..].iter_mut().for_each(unload);

    // Otherwise no rolling restart could give them more memory.
    run(&cluster.members[0], "member permit 2 --wait 30");
    run(&cluster.members[0], "member permit 2 --release");
    wait_until("the restarts are no longer the reason", || {
        try_run(&cluster.members[0], "member permit 1 --wait 0").unwrap_err().find("is damaged or unloaded")
    });
}

#[test]
fn a_learner_votes_only_once_it_has_the_data() {
    let mut cluster = group(1, UNSYNCED);
    fill(&mut cluster.members[0].conn());
    let learner = cluster.add_member();
    cluster.members[learner].command_mut().extend(["--join-as", "learner"].map(str::to_owned));
    cluster.members[learner].start();
    wait_until("it has the data", || listed(&cluster.members[0], 2).filter(|one| one["health"] == "ok"));
    cluster.wait_caught_up();
    unload(&mut cluster.members[learner]);

    let leader = &cluster.members[0];
    let reply = run(leader, "member promote 2 --no-wait");
    assert!(reply.contains("Member 2 votes as soon as it has caught up"), "{reply}");
    wait_until("the promotion waits, or is over", || {
        let has_waited = leader.output().contains("can vote only once it has the data");
        (has_waited || listed(leader, 2)?["voter"] == true).then_some(())
    });
    assert_eq!(listed(leader, 2).unwrap()["voter"], false);

    give_memory(&mut cluster.members[learner]);
    wait_until("it votes", || listed(&cluster.members[0], 2).filter(|one| one["voter"] == true));
}

#[test]
fn the_last_intact_replica_of_a_tenant_outlasts_a_removal_and_a_drain() {
    let mut cluster = group(3, UNSYNCED);
    let unloaded = fill_shop(&cluster, "--replicas 3");
    cluster.members[1..3].iter_mut().for_each(unload);
    wait_shop_lacks(&cluster, &unloaded);

    // If it joined earlier, it could take over the first unloaded replica before the second one is unloaded.
    let spare = cluster.add_member();
    cluster.members[spare].start();
    cluster.members[spare].wait_ready();
    wait_until("it votes", || listed(&cluster.members[0], 4).filter(|one| one["voter"] == true));

    // While both try to copy the data, only the tenant's leader rejects the removal, and the error is less exact.
    wait_until("the error names the reason", || {
        try_run(&cluster.members[spare], "member remove 1").unwrap_err().find("group 2 needs the data on member 1")
    });
    assert!(run(&cluster.members[0], "status").contains("4, 2 healthy"));

    run(&cluster.members[0], "member drain 1 --no-wait");
    let shards = cluster.members[0].wait_shards(|_, shards| shards[0]["state"] == "waiting");
    assert!(shards[0]["why"].to_string().contains("is damaged or unloaded"), "{shards:?}");
    wait_until("its leader has rejected the removal", || {
        cluster.members[0].output().find("needs the data on member 1")
    });
    cluster.members[0].wait_shards(|_, shards| hosts_of(&shards[0]) == [0, 1, 2, spare]);

    give_memory(&mut cluster.members[1]);
    cluster.members[0].wait_shards(|_, shards| hosts_of(&shards[0]) == [1, 2, spare]);
    assert_eq!(log_in(&cluster.members[spare], "shop").cmd("DBSIZE").unwrap(), Value::Int(120));
}

#[test]
fn a_leader_beyond_its_memory_limit_still_changes_the_catalog() {
    let mut cluster = group(3, UNSYNCED);
    fill_shop(&cluster, "--replicas 3");
    unload(&mut cluster.members[1]);
    cluster.transfer_leader(Some(1));

    for quota in 1..=10 {
        run(&cluster.members[0], &format!("tenant set shop --maxmemory {quota}gb"));
    }
    assert_eq!(cluster.leader(), 1);
}

#[test]
fn a_tenant_with_fewer_replicas_gives_up_those_without_the_data() {
    let mut cluster = group(5, UNSYNCED);
    fill_shop(&cluster, "--replicas 5");
    cluster.members[1..3].iter_mut().for_each(unload);
    wait_shop_lacks(&cluster, &[1, 2]);

    run(&cluster.members[0], "tenant set shop --replicas 3");
    let shards = cluster.members[0].wait_shards(|_, shards| hosts_of(&shards[0]).len() == 3);
    assert_eq!(hosts_of(&shards[0]), [0, 3, 4]);
}
