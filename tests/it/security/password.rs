//! The password of `default` belongs to the cluster, and to its backups.

use std::fs;

use quorate_testkit::backups::take;
use quorate_testkit::cli::said;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, wait_until};

use crate::BINARY;
use crate::common::{group, quorate};

/// Waits until the member accepts `password`, and checks that it accepts no client without it.
#[track_caller]
fn wait_for_password(member: &Member, password: &str) {
    let accepts = || member.conn().cmd(&format!("AUTH {password}")).unwrap() == Value::ok();
    wait_until(&format!("the password is {password}"), || accepts().then_some(()));
    fails(&mut member.conn(), "GET k", "NOAUTH");
    fails(&mut member.conn(), "AUTH old", "WRONGPASS");
}

#[test]
fn a_new_password_holds_on_all_members_after_restarts_on_a_learner_and_in_a_backup() {
    let mut cluster = group(3, "--requirepass old");
    let mut conn = cluster.members[cluster.follower()].conn();
    ok(&mut conn, "AUTH old");
    ok(&mut conn, "CONFIG SET requirepass new");
    cluster.members.iter().for_each(|member| wait_for_password(member, "new"));

    cluster.members[1].stop();
    cluster.members[1].start();
    cluster.members[1].wait_ready();
    wait_for_password(&cluster.members[1], "new");

    let at = cluster.add_member();
    let learner = &mut cluster.members[at];
    learner.command_mut().retain(|word| word != "--requirepass" && word != "old");
    learner.command_mut().push("--join-as=learner".to_owned());
    learner.start();
    learner.wait_ready();
    fails(&mut learner.conn(), "GET k", "NOAUTH");
    wait_for_password(learner, "new");

    let file = cluster.root().join("backup");
    take(&cluster, 0, &file);
    let mut copy = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let restored = quorate(&["restore", file.to_str().unwrap(), "--dir", copy.members[0].dir.to_str().unwrap()]);
    assert!(restored.status.success(), "{}", said(&restored));
    copy.members[0].start();
    copy.members[0].wait_ready();
    fails(&mut copy.members[0].conn(), "GET k", "NOAUTH");
    wait_for_password(&copy.members[0], "new");

    let mut copy = Cluster::prepare(ClusterOptions::new(BINARY).members(1).args("--requirepass newest"));
    let restored = quorate(&["restore", file.to_str().unwrap(), "--dir", copy.members[0].dir.to_str().unwrap()]);
    assert!(restored.status.success(), "{}", said(&restored));
    copy.members[0].start();
    copy.members[0].wait_ready();
    fails(&mut copy.members[0].conn(), "AUTH new", "WRONGPASS");
    wait_for_password(&copy.members[0], "newest");
}

#[test]
fn a_member_without_a_majority_still_accepts_the_password() {
    let mut cluster = group(3, "--requirepass sesame --read-mode local --write-timeout 500ms");
    let mut conn = cluster.members[0].conn();
    ok(&mut conn, "AUTH sesame");
    ok(&mut conn, "SET k v");
    cluster.wait_caught_up();
    cluster.members[1..].iter_mut().for_each(Member::kill);
    // This takes longer than a member with other users would serve.
    for _ in 0..6 {
        assert!(conn.cmd("SET other v").unwrap().error().is_some());
    }

    let mut conn = cluster.members[0].conn();
    fails(&mut conn, "GET k", "NOAUTH");
    ok(&mut conn, "AUTH sesame");
    assert_eq!(conn.cmd("GET k").unwrap(), Value::bulk("v"));
}

#[test]
fn one_member_gives_its_password_to_an_open_cluster_and_changes_it_with_its_file() {
    let mut cluster = group(3, "");
    let file = cluster.root().join("password");
    cluster.members[2].command_mut().push(format!("--requirepass-file={}", file.display()));

    for password in ["first", "second"] {
        fs::write(&file, password).unwrap();
        cluster.members[2].stop();
        cluster.members[2].start();
        cluster.members[2].wait_ready();
        cluster.members.iter().for_each(|member| wait_for_password(member, password));
    }

    // A forgotten flag must not open the cluster.
    cluster.members[2].stop();
    cluster.members[2].command_mut().pop();
    cluster.members[2].start();
    cluster.members[2].wait_ready();
    cluster.members.iter().for_each(|member| wait_for_password(member, "second"));
}
