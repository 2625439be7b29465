//! The log of a member: one line for each event, however often it repeats, that says what to do.

use crate::BINARY;
use crate::common::three_members;
use quorate_testkit::{Cluster, ClusterOptions, Member, http, wait_until};
use serde_json::json;

/// Number of lines of a member's output that contain all these texts.
fn lines(member: &Member, words: &[&str]) -> usize {
    member.output().lines().filter(|line| words.iter().all(|word| line.contains(word))).count()
}

#[test]
fn each_event_is_logged_once_and_each_member_rejects_a_removed_one_once() {
    let cluster = three_members();
    let old = cluster.leader();
    let new = cluster.transfer_leader(None);
    assert_ne!(old, new);
    wait_until("the new leader logs it", || {
        (lines(&cluster.members[new], &["this member is now the leader"]) > 0).then_some(())
    });
    wait_until("the old leader logs the loss", || {
        (lines(&cluster.members[old], &["this member is no longer the leader"]) > 0).then_some(())
    });
    assert_eq!(
        lines(&cluster.members[new], &["this member is now the leader"]),
        1,
        "{}",
        cluster.members[new].output()
    );
    assert_eq!(
        lines(&cluster.members[old], &["this member is no longer the leader"]),
        1,
        "{}",
        cluster.members[old].output()
    );

    let gone = &cluster.members[old];
    let id = gone.id();
    let answer = http::delete(cluster.members[new].admin, &format!("/v1/members/{id}")).expect("an answer");
    assert!(answer.is_ok(), "{} {}", answer.status, answer.body);
    // The removed member keeps running, and keeps contacting the others.
    let rest: Vec<&Member> = (0..3).filter(|at| *at != old).map(|at| &cluster.members[at]).collect();
    let refusal = ["the peer port was refused", "was removed from the cluster"];
    for member in &rest {
        wait_until("they reject it", || (lines(member, &refusal) > 0).then_some(()));
    }
    wait_until("it logs both rejections", || (lines(gone, &["rejected by another member"]) >= 2).then_some(()));
    let view = gone.ask("/v1/members").expect("an answer").json();
    assert_eq!((&view["removed"], &view["changing"]), (&json!(true), &json!(false)), "{view}");
    let own = view["members"].as_array().and_then(|all| all.iter().find(|one| one["id"] == id)).expect("itself");
    assert_eq!((&own["health"], &own["voter"]), (&json!("removed"), &json!(false)), "{view}");
    assert_eq!(lines(gone, &["this member was removed from"]), 1, "{}", gone.output());
    assert_eq!(lines(gone, &["rejected by another member"]), 2, "{}", gone.output());
    for member in rest {
        assert_eq!(lines(member, &refusal), 1, "{}", member.output());
        assert_eq!(lines(member, &["member removed"]), 1, "{}", member.output());
    }
    for member in &cluster.members {
        assert!(!member.output().contains("Some("), "{}", member.output());
    }
}

#[test]
fn a_restarted_member_logs_no_old_events() {
    let mut cluster = three_members();
    let events = ["member added", "member is now a voter"];
    let count = |cluster: &Cluster, at: usize| events.map(|event| lines(&cluster.members[at], &[event]));
    // The last member finds these events in its log.
    assert_eq!(count(&cluster, 2)[0], 0, "{}", cluster.members[2].output());
    let last = format!("id={}", cluster.members[2].id());
    for at in [0, 1] {
        wait_until("the last event is logged", || (lines(&cluster.members[at], &[events[1], &last]) > 0).then_some(()));
    }
    let seen = [0, 1].map(|at| count(&cluster, at));
    for at in [0, 1] {
        cluster.members[at].stop();
        cluster.members[at].start();
        cluster.wait_healthy();
        assert_eq!(count(&cluster, at), seen[at], "{}", cluster.members[at].output());
    }
}

#[test]
fn a_wrong_secret_is_logged_once_with_advice() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--secret one --loglevel verbose"));
    let (leader, stranger) = (cluster.leader(), cluster.follower());
    cluster.members[stranger].kill();
    let command = cluster.members[stranger].command_mut();
    let place = command.iter().position(|word| word == "--secret").expect("the flag");
    "two".clone_into(&mut command[place + 1]);
    cluster.members[stranger].start();
    let (leader, stranger) = (&cluster.members[leader], &cluster.members[stranger]);
    wait_until("the leader has rejected it several times", || {
        (lines(leader, &["port was refused again"]) >= 4).then_some(())
    });
    let (all, again) = (lines(leader, &["port was refused"]), lines(leader, &["port was refused again"]));
    assert_eq!(all - again, 1, "{}", leader.output());
    let advice = "set the same 'secret' on all members";
    assert!(lines(leader, &["port was refused", "has another shared secret", advice]) >= 1, "{}", leader.output());
    wait_until("the member logs the reason", || {
        (lines(stranger, &["rejected by another member", "the shared secrets differ", advice]) > 0).then_some(())
    });
}

#[test]
fn an_orderly_stop_logs_no_error() {
    let mut cluster = three_members();
    for member in &mut cluster.members {
        assert!(member.stop().success());
        assert!(!member.output().contains("ERROR"), "{}", member.output());
    }
}
