//! Changes of the membership: add, promote, transfer, remove.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_raft::{ChangeError, Event, Group, Identity, Limits, Member, ProposeError, RaftTimings};
use uuid::Uuid;

use crate::cluster::{Cluster, LONG, addresses, eventually, now};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn members_join_catch_up_and_vote_and_ids_are_never_reused() {
    let mut cluster = Cluster::new(3).await;
    for i in 0..100 {
        cluster.add(&format!("k{i}"), 1).await.unwrap();
    }
    let fourth = cluster.join(true).await;
    cluster.wait_voter(fourth).await;
    assert_eq!(cluster.agree().await.len(), 100);

    let leader = cluster.leader().await;
    let out = cluster.voters(leader).into_iter().find(|id| *id != leader && *id != fourth).unwrap();
    cluster.running[&leader].group.remove(out).await.unwrap();
    assert!(!cluster.voters(leader).contains(&out));
    let fifth = cluster.join(true).await;
    assert_eq!((fourth, fifth), (4, 5));
    cluster.running.remove(&out);
    cluster.wait_voter(fifth).await;
    cluster.add("after", 1).await.unwrap();
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_learner_stays_a_learner_until_it_is_promoted() {
    let mut cluster = Cluster::new(1).await;
    let learner = cluster.join(false).await;
    cluster.add("a", 1).await.unwrap();
    cluster.agree().await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cluster.voters(1), [1]);
    cluster.running[&1].group.promote(learner).await.unwrap();
    cluster.wait_voter(learner).await;
    let error = cluster.running[&1].group.promote(99).await.unwrap_err();
    assert!(matches!(error, ChangeError::NoSuchMember(99)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_learner_that_is_down_is_promoted_only_when_it_returns() {
    let mut cluster = Cluster::new(1).await;
    let learner = cluster.join(false).await;
    let group = cluster.running[&1].group.clone();
    eventually("it has caught up", || (now(group.status()).members[1].lag == Some(0)).then_some(())).await;
    cluster.kill(learner);
    group.promote(learner).await.unwrap();
    assert_eq!(group.voters(), [1]);
    cluster.start(learner).await;
    cluster.wait_voter(learner).await;
    assert_eq!(group.settled_voters(), [1, learner]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_repeated_join_gets_the_same_answer_and_a_used_address_is_refused() {
    let cluster = Cluster::new(1).await;
    let group = &cluster.running[&1].group;
    let member = addresses();
    assert!(matches!(group.add_member(member.clone(), true, || false).await, Err(ChangeError::Busy)));
    assert_eq!(group.members().len(), 1, "the group had changed meanwhile");
    let first = group.add_member(member.clone(), true, || true).await.unwrap();
    let again = group.add_member(member.clone(), true, || true).await.unwrap();
    assert_eq!((first.id, first.incarnation), (again.id, again.incarnation));
    let taken = Member { peer: cluster.homes[&1].member.peer.clone(), ..addresses() };
    let error = group.add_member(taken, true, || true).await.unwrap_err();
    assert!(error.to_string().contains("member 1 has lost its disk, remove it first"), "{error}");
    let taken = Member { client: cluster.homes[&1].member.client.clone(), ..addresses() };
    assert!(matches!(group.add_member(taken, true, || true).await, Err(ChangeError::Refused(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn leadership_can_be_transferred() {
    let cluster = Cluster::new(3).await;
    cluster.add("n", 1).await.unwrap();
    let leader = cluster.leader().await;
    let to = cluster.voters(leader).into_iter().find(|id| *id != leader).unwrap();
    let group = cluster.running[&leader].group.clone();
    assert_eq!(group.transfer(Some(to)).await.unwrap(), to);
    eventually("the new leader's lease", || cluster.running[&to].group.lease_ready().then_some(())).await;
    assert!(!group.lease_ready());
    assert_eq!(cluster.add("n", 1).await.unwrap(), 2);
    assert!(matches!(group.transfer(None).await, Err(ChangeError::NotLeader { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn leadership_avoids_a_member_that_has_not_applied_its_log() {
    let cluster = Cluster::new(3).await;
    cluster.add("n", 1).await.unwrap();
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.voters(leader).into_iter().filter(|id| *id != leader).collect();
    let is_slow = &cluster.running[&others[0]].toy.is_slow;
    is_slow.store(true, Relaxed);
    for _ in 0..100 {
        cluster.add("n", 1).await.unwrap();
    }
    let group = &cluster.running[&leader].group;
    let refusal = group.transfer(Some(others[0])).await.unwrap_err().to_string();
    assert!(refusal.contains("did not catch up in time"), "{refusal}");
    assert_eq!(group.transfer_preferring(Some(others[0])).await.unwrap(), others[1]);
    assert_eq!(cluster.add("n", 1).await.unwrap(), 102);
    is_slow.store(false, Relaxed);
    cluster.agree().await;
    assert_eq!(cluster.running[&others[1]].group.transfer(Some(others[0])).await.unwrap(), others[0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn units_that_wait_during_a_transfer_are_neither_lost_nor_uncertain() {
    // An election would make outcomes uncertain, so a busy machine must not cause one.
    let (election_min, election_max) = (Duration::from_secs(2), Duration::from_secs(4));
    let timings = RaftTimings { election_min, election_max, ..RaftTimings::default() };
    let cluster = Cluster::with(3, Limits::default(), timings).await;
    let groups: Vec<_> = cluster.running.values().map(|r| r.group.clone()).collect();
    let (counts, is_over) = ([(); 20].map(|()| AtomicI64::new(0)), AtomicBool::new(false));
    let write = async |(i, count): (usize, &AtomicI64)| {
        let mut at = 0;
        while !is_over.load(Relaxed) {
            match groups[at].propose_with_retries(Bytes::from(format!("add w{i} 1")), LONG).await {
                Ok(reply) => assert_eq!(reply, Bytes::from((count.fetch_add(1, Relaxed) + 1).to_string())),
                Err(ProposeError::NotLeader { leader: Some((next, _)) }) => {
                    at = groups.iter().position(|group| group.member_id() == next).unwrap();
                }
                Err(error) => panic!("a hand-over must not cost certainty: {error}"),
            }
        }
    };
    let go_on = async || {
        let before = counts.each_ref().map(|count| count.load(Relaxed));
        let have_written = || counts.iter().zip(before).all(|(count, before)| count.load(Relaxed) > before + 5);
        eventually("writes of each writer", || have_written().then_some(())).await;
    };
    let transfer = async {
        go_on().await;
        let (group, begun) = (&cluster.running[&cluster.leader().await].group, Instant::now());
        // A successor that is slow at this moment is refused, and nothing changes.
        while let Err(error) = group.transfer(None).await {
            assert!(matches!(error, ChangeError::Refused(_) | ChangeError::Busy) && begun.elapsed() < LONG, "{error}");
        }
        go_on().await;
        is_over.store(true, Relaxed);
    };
    tokio::join!(join_all(counts.iter().enumerate().map(write)), transfer);
    let acknowledged = counts.iter().enumerate().map(|(i, count)| (Bytes::from(format!("w{i}")), count.load(Relaxed)));
    assert_eq!(cluster.agree().await, acknowledged.collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_leader_can_remove_itself() {
    let mut cluster = Cluster::new(3).await;
    cluster.add("n", 1).await.unwrap();
    let leader = cluster.leader().await;
    let mut events = cluster.running[&leader].group.events();
    cluster.running[&leader].group.remove(leader).await.unwrap();
    let removed = async { while !matches!(events.next().await, Some(Event::Removed) | None) {} };
    tokio::time::timeout(LONG, removed).await.expect("the removed member hears of it");

    let rest: Vec<_> = cluster.running.keys().copied().filter(|id| *id != leader).collect();
    let next = cluster.leader_among(&rest).await;
    assert_eq!(cluster.voters(next).into_iter().collect::<BTreeSet<_>>(), rest.into_iter().collect());
    // A removed member disturbs nobody, even when it restarts.
    cluster.kill(leader);
    cluster.start(leader).await;
    let mut events = cluster.running[&leader].group.events();
    let term = cluster.running[&next].group.status().await.term;
    let removed = async { while !matches!(events.next().await, Some(Event::Removed) | None) {} };
    tokio::time::timeout(LONG, removed).await.expect("it is told again");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.running[&next].group.status().await.term, term);
    cluster.running.remove(&leader);
    cluster.add("n", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_removal_that_would_break_the_majority_is_refused() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.voters(leader).into_iter().filter(|id| *id != leader).collect();
    cluster.kill(others[0]);
    let group = cluster.running[&leader].group.clone();
    eventually("its silence", || {
        let seen = now(group.status());
        seen.members.iter().any(|m| m.id == others[0] && m.healthy == Some(false)).then_some(())
    })
    .await;
    let error = group.remove(others[1]).await.unwrap_err();
    assert!(error.to_string().contains("unreachable"), "{error}");
    group.remove(others[0]).await.unwrap();
    assert_eq!(cluster.voters(leader).len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_new_leader_reports_an_unknown_lag_for_a_silent_member() {
    let mut cluster = Cluster::new(3).await;
    cluster.add("n", 1).await.unwrap();
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.voters(leader).into_iter().filter(|id| *id != leader).collect();
    let (next, silent) = (others[0], others[1]);
    cluster.kill(silent);
    cluster.running[&leader].group.transfer(Some(next)).await.unwrap();
    assert_eq!(cluster.leader_among(&[next]).await, next);
    let lag = |of: &Group, id| now(of.status()).members.iter().find(|m| m.id == id).unwrap().lag;
    let group = cluster.running[&next].group.clone();
    eventually("an answer of the other", || (lag(&group, leader) == Some(0)).then_some(())).await;
    assert_eq!(lag(&group, silent), None);
    assert_eq!(lag(&cluster.running[&leader].group, leader), None, "only the leader knows");
    cluster.start(silent).await;
    eventually("an answer of the one that is back", || (lag(&group, silent) == Some(0)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_member_with_an_empty_disk_under_its_old_id_is_refused() {
    let mut cluster = Cluster::new(3).await;
    cluster.add("n", 1).await.unwrap();
    let leader = cluster.leader().await;
    let lost = cluster.voters(leader).into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(lost);
    // The directory was emptied, and then got the old id with a new incarnation.
    let mut home = cluster.homes[&lost].clone();
    home.dir = cluster.fresh_dir();
    home.identity = Identity { incarnation: Uuid::from_u128(0xBAD), ..home.identity };
    cluster.homes.insert(lost, home);
    cluster.start(lost).await;
    tokio::time::sleep(Duration::from_millis(800)).await;
    let impostor = &cluster.running[&lost].group;
    assert_eq!(impostor.applied_index(), None, "nothing was sent to it");
    assert!(impostor.leader().is_none());
    eventually("its silence", || {
        let seen = now(cluster.running[&leader].group.status());
        seen.members.iter().any(|m| m.id == lost && m.healthy == Some(false)).then_some(())
    })
    .await;
    // The message's advice works: remove the member, and let it join as a new one.
    cluster.running.remove(&lost);
    cluster.running[&leader].group.remove(lost).await.unwrap();
    let new = cluster.join(true).await;
    cluster.wait_voter(new).await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_member_reports_new_addresses_to_the_group() {
    let mut cluster = Cluster::new(3).await;
    let leader = cluster.leader().await;
    let moved = cluster.voters(leader).into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(moved);
    let mut home = cluster.homes[&moved].clone();
    home.member.client = "127.0.0.1:1".into();
    cluster.homes.insert(moved, home);
    cluster.start(moved).await;
    eventually("the new address everywhere", || {
        cluster
            .running
            .values()
            .all(|r| r.group.members().iter().any(|(id, m, _)| *id == moved && m.client == "127.0.0.1:1"))
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_member_that_lost_its_log_does_not_start_or_harm_the_group() {
    let mut cluster = Cluster::new(3).await;
    cluster.add("n", 1).await.unwrap();
    cluster.agree().await;
    let leader = cluster.leader().await;
    let lost = cluster.voters(leader).into_iter().find(|id| *id != leader).unwrap();
    let home = cluster.homes[&lost].clone();
    let marker = home.dir.join("group-0.begun");
    eventually("the marker", || marker.exists().then_some(())).await;
    cluster.kill(lost);
    eventually("an end of its writing", || std::fs::remove_dir_all(home.dir.join("wal")).is_ok().then_some(())).await;
    let _ = std::fs::remove_dir_all(home.dir.join("checkpoint"));
    let begun = Instant::now();
    let error = loop {
        match cluster.try_start(&home, false).await {
            Err(quorate_raft::NodeError::Damaged(words)) if words.contains("its votes and entries are lost") => {
                break words;
            }
            // The port of the killed node may be in use for a moment.
            Err(error) => assert!(begun.elapsed() < LONG, "{error}"),
            Ok(_) => panic!("it started without its log"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert!(error.contains("join again"), "{error}");

    // Removing this file as well does not help: the leader knows which entries this member had.
    std::fs::remove_file(marker).unwrap();
    cluster.start(lost).await;
    for i in 2..=20 {
        assert_eq!(cluster.add("n", 1).await.unwrap(), i);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(cluster.leader().await, leader, "a leader must not fall over the loss of another");
    assert_eq!(cluster.running[&lost].group.applied_index(), None);
}
