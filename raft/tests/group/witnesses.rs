//! Groups with two copies and a witness.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_raft::{ChangeError, Comparison, Group, GroupStatus, Limits, MemberId, ProposeError, ReplicaRole};

use crate::cluster::{Cluster, LONG, eventually, now};

/// A leader with data, another copy, and a witness.
struct Trio {
    cluster: Cluster,
    leader: MemberId,
    other: MemberId,
    witness: MemberId,
}

/// Returns one member that purges its log as early as it may.
async fn single_copy() -> Cluster {
    let limits = Limits { keep_log_bytes: 0, check_interval: Duration::ZERO, ..Limits::default() };
    let mut cluster = Cluster::with_limits(1, limits).await;
    cluster.is_repairable = true;
    cluster.kill(1);
    cluster.start(1).await;
    cluster
}

impl Trio {
    async fn new() -> Self {
        let mut cluster = single_copy().await;
        let second = cluster.join(true).await;
        cluster.wait_voter(second).await;
        let witness = cluster.join_as(ReplicaRole::Witness).await;
        cluster.wait_voter(witness).await;

        let leader = cluster.leader().await;
        Self { cluster, leader, other: if leader == 1 { second } else { 1 }, witness }
    }

    fn group(&self, id: MemberId) -> Group {
        self.cluster.running[&id].group.clone()
    }

    fn status(&self, id: MemberId) -> GroupStatus {
        now(self.group(id).status())
    }

    /// Adds 1 to the counter `n` this often, and returns the last entry.
    async fn count(&self, times: usize) -> u64 {
        for _ in 0..times {
            self.cluster.add("n", 1).await.unwrap();
        }
        self.group(self.cluster.leader().await).applied_index().unwrap()
    }

    async fn until_purged(&self, id: MemberId, index: u64) {
        eventually("a purge", || (self.status(id).purged >= Some(index)).then_some(())).await;
    }

    /// Makes a copy purge all but its last entries.
    async fn purge(&self, id: MemberId) -> u64 {
        let index = self.group(id).checkpoint().await.unwrap();
        self.until_purged(id, index).await;
        index
    }

    /// Waits until the witness has tried to purge, and has found that only this copy lacks entries.
    async fn until_witness_awaits(&self, copy: MemberId) {
        let awaits = || self.group(self.witness).own_kept_log().filter(|kept| kept.awaited == [copy]);
        eventually("a kept log", awaits).await;
    }
}

#[tokio::test]
async fn a_witness_has_no_data_and_purges_what_both_copies_have() {
    let mut trio = Trio::new().await;
    let last = trio.count(20).await;
    trio.until_purged(trio.witness, last).await;

    trio.cluster.kill(trio.witness);
    trio.cluster.start(trio.witness).await;
    let last = trio.count(1).await;
    trio.until_purged(trio.witness, last).await;

    let witness = trio.group(trio.witness);
    assert!(witness.is_witness() && !witness.has_data() && !witness.keeps_replica());
    assert!(!trio.status(trio.witness).damaged);
    assert!(trio.cluster.running[&trio.witness].toy.values().is_empty());
    assert!(witness.read_index().await.is_err());
    assert!(witness.checkpoint().await.is_err());

    let leader = trio.group(trio.cluster.leader().await);
    assert_eq!(leader.witnesses(), [trio.witness].into());
    assert_eq!(leader.voters_with_data(), [1, 2]);
    assert_eq!(leader.wait_synced(1, None).await, 1);
}

#[tokio::test]
async fn the_witness_brings_a_stale_copy_up_to_date_after_the_other_is_lost() {
    let mut trio = Trio::new().await;
    let shared = trio.count(5).await;
    trio.until_purged(trio.witness, shared).await;

    trio.cluster.kill(trio.other);
    trio.count(100).await;
    trio.purge(trio.leader).await;
    trio.until_witness_awaits(trio.other).await;
    assert_eq!(trio.status(trio.witness).purged, Some(shared));

    trio.cluster.kill(trio.leader);
    trio.cluster.kill(trio.witness);
    trio.cluster.start(trio.witness).await;
    trio.cluster.start(trio.other).await;
    assert_eq!(trio.cluster.leader().await, trio.other);
    assert_eq!(trio.cluster.add("n", 1).await.unwrap(), 106);

    // The lost copy may go, and a new one takes its place.
    trio.group(trio.other).remove(trio.leader).await.unwrap();
    let new = trio.cluster.join(true).await;
    trio.cluster.wait_voter(new).await;
    assert_eq!(trio.cluster.agree().await[&b"n"[..]], 106);
}

#[tokio::test]
async fn a_damaged_leader_hands_over_to_the_witness_if_it_has_purged_what_the_other_copy_lacks() {
    let mut trio = Trio::new().await;
    trio.count(1).await;
    trio.cluster.kill(trio.other);
    trio.count(100).await;
    trio.purge(trio.leader).await;

    trio.cluster.running[&trio.leader].toy.integrity.as_ref().unwrap().report("a test");
    trio.cluster.start(trio.other).await;

    assert_eq!(trio.cluster.add("n", 1).await.unwrap(), 102);
    eventually("a repair", || trio.group(trio.leader).has_data().then_some(())).await;
    assert_eq!(trio.cluster.agree().await[&b"n"[..]], 102);
}

#[tokio::test]
async fn a_witness_that_has_missed_purged_entries_gets_a_snapshot_without_data() {
    let mut trio = Trio::new().await;
    trio.cluster.kill(trio.witness);
    trio.count(20).await;
    let purged = trio.purge(trio.leader).await;

    trio.cluster.start(trio.witness).await;
    trio.until_purged(trio.witness, purged).await;
    let status = trio.status(trio.witness);
    assert_eq!((status.snapshots_received, status.snapshot_bytes_received), (1, 0));

    trio.cluster.kill(trio.other);
    assert_eq!(trio.cluster.add("n", 1).await.unwrap(), 21);
}

#[tokio::test]
async fn a_witness_that_returns_after_a_copy_has_failed_skips_the_entries_that_both_copies_had_synced() {
    let mut trio = Trio::new().await;
    trio.cluster.kill(trio.witness);
    let last = trio.count(20).await;
    eventually("the other copy", || (trio.group(trio.other).applied_index() >= Some(last)).then_some(())).await;
    trio.purge(trio.leader).await;

    trio.cluster.kill(trio.other);
    trio.cluster.start(trio.witness).await;
    assert_eq!(trio.cluster.add("n", 1).await.unwrap(), 21);
}

#[tokio::test]
async fn a_new_witness_skips_no_entry_and_gets_no_vote_while_a_copy_lacks_entries() {
    let mut trio = Trio::new().await;
    trio.cluster.kill(trio.other);
    trio.count(20).await;
    trio.purge(trio.leader).await;

    let new = trio.cluster.join_as(ReplicaRole::Witness).await;
    let leader = trio.group(trio.leader);
    leader.promote(new).await.unwrap();
    // The leader tries to send a snapshot meanwhile.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(trio.status(new).purged, None);
    assert!(!leader.voters().contains(&new));

    trio.cluster.start(trio.other).await;
    trio.cluster.wait_voter(new).await;
    leader.remove(trio.witness).await.unwrap();
    assert_eq!(leader.witnesses(), [new].into());
}

#[tokio::test]
async fn a_witness_votes_only_beside_two_copies() {
    let mut cluster = single_copy().await;
    let witness = cluster.join_as(ReplicaRole::Witness).await;
    let leader = cluster.running[&1].group.clone();
    let witness_group = cluster.running[&witness].group.clone();
    eventually("the log", || (witness_group.applied_index() == leader.applied_index()).then_some(())).await;

    leader.promote(witness).await.unwrap();
    assert_eq!(leader.voters(), [1]);

    cluster.join(true).await;
    cluster.wait_voter(witness).await;
}

#[tokio::test]
async fn a_change_that_would_leave_a_witness_with_one_copy_or_in_the_lead_is_refused() {
    let trio = Trio::new().await;
    let leader = trio.group(trio.leader);

    for copy in [trio.other, trio.leader] {
        let refused = leader.remove(copy).await;
        assert!(matches!(&refused, Err(ChangeError::Refused(why)) if why.contains("single copy")), "{refused:?}");
    }
    let refused = leader.transfer(Some(trio.witness)).await;
    assert!(matches!(&refused, Err(ChangeError::Refused(why)) if why.contains("is a witness")), "{refused:?}");

    leader.remove(trio.witness).await.unwrap();
    leader.remove(trio.other).await.unwrap();
    assert_eq!(leader.voters(), [trio.leader]);
}

#[tokio::test]
async fn writes_are_rejected_at_the_cap_of_the_kept_log_until_the_copy_returns() {
    const CAP_BYTES: u64 = 4 << 20;
    let mut trio = Trio::new().await;
    trio.cluster.running[&trio.witness].node.cap_kept_logs(CAP_BYTES);
    trio.cluster.kill(trio.other);

    let leader = trio.group(trio.leader);
    let unit = Bytes::from(format!("add n 1 {}", "x".repeat(64 << 10)));
    let began = Instant::now();
    let mut accepted = 0;
    loop {
        match leader.propose(unit.clone()).await {
            Ok(_) => accepted += 1,
            Err(ProposeError::NoRoom) => break,
            Err(error) => panic!("{error}"),
        }
        assert!(began.elapsed() < LONG, "no write was rejected");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let kept = leader.kept_log(trio.witness).await.unwrap();
    assert!(kept.is_full() && leader.is_kept_log_full());
    assert_eq!((kept.cap_bytes, kept.awaited), (CAP_BYTES, vec![trio.other]));
    leader.propose_deletion(Bytes::from("del other").into()).await.unwrap();
    trio.cluster.join(false).await;

    trio.cluster.start(trio.other).await;
    eventually("room", || (!leader.lacks_room_for(1)).then_some(())).await;
    assert_eq!(trio.cluster.add("n", 1).await.unwrap(), accepted + 1);
}

#[tokio::test]
async fn a_compaction_waits_until_the_witness_has_purged_the_entry() {
    let mut trio = Trio::new().await;
    trio.cluster.kill(trio.other);
    let index = trio.count(1).await;
    let leader = trio.group(trio.leader);
    trio.until_witness_awaits(trio.other).await;
    assert!(leader.compact(index).await.unwrap().contains(&trio.witness));

    trio.cluster.start(trio.other).await;
    let began = Instant::now();
    while !leader.compact(index).await.is_ok_and(|left| left.is_empty()) {
        assert!(began.elapsed() < LONG, "the compaction never ended");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(trio.status(trio.witness).purged >= Some(index));
}

#[tokio::test]
async fn a_replay_decides_between_two_copies_that_differ() {
    let trio = Trio::new().await;
    trio.count(1).await;
    let leader = trio.group(trio.leader);
    assert_eq!(leader.check().await.unwrap().members, [(1, Comparison::Same), (2, Comparison::Same)]);

    let wrong = &trio.cluster.running[&trio.other].toy;
    let mut entry = bytes::BytesMut::new();
    quorate_raft::StateMachine::encode_batch(&**wrong, &[Bytes::from("add n 5")], &mut entry);
    quorate_raft::StateMachine::apply(&**wrong, &entry.freeze(), false).unwrap();

    let results = leader.check().await.unwrap().members;
    assert!(results.contains(&(trio.leader, Comparison::Same)), "{results:?}");
    assert!(results.contains(&(trio.other, Comparison::Differs)), "{results:?}");

    assert_eq!(trio.cluster.add("n", 1).await.unwrap(), 2);
    eventually("the repair", || (wrong.value("n") == 2).then_some(())).await;
}
