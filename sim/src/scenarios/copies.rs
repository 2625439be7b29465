//! Two faults of different kinds meet repairs, removals and drains. None of these gives up the last right copy.

use std::sync::atomic::Ordering::Relaxed;

use quorate::cluster::api::{Request, ShardRequest};

use super::flash::{begin, has, run};
use super::script::{NOTES, ScenarioResult, Stage, expect, say};
use crate::faults::damage::copy_disks;
use crate::invariants::right_copy::{Canary, KEY, REMOVAL_WINDOW, RIGHT};
use crate::world::canary;
use crate::world::damage::{DROPS, REPAIRED};

/// Damages the canary in a machine's memory. That happens with the next entry.
pub(super) async fn corrupt(s: &Stage, machine: usize) -> ScenarioResult {
    let victim = s.machine(machine)?;
    victim.corrupts_canary.store(true, Relaxed);
    s.client(s.leader().await?).write(NOTES).await?;
    s.until("the canary is damaged", || !victim.corrupts_canary.load(Relaxed)).await
}

/// Flips a bit in each of a machine's checkpoints, and restarts it. Returns when its repair has begun.
pub(super) async fn damage_checkpoint(s: &Stage, number: usize) -> ScenarioResult {
    let machine = s.machine(number)?;
    let drops = s.count_events(number, DROPS);
    s.admin(number, Request::Snapshot).await?;

    s.kill(number)?;
    for store in machine.stores().iter().filter(|store| !store.is_empty()) {
        machine.damage.flip_in_row(store, 0, 77);
    }
    s.start(number)?;
    s.until("its repair begins", || s.count_events(number, DROPS) > drops).await
}

pub(super) async fn until_repaired(s: &Stage, machine: usize) -> ScenarioResult {
    s.until("it is repaired", || s.count_events(machine, REPAIRED) > 0).await
}

/// Checks a machine's own replica. A read could be forwarded.
pub(super) fn expect_canary(s: &Stage, machine: usize, expected: Canary) -> ScenarioResult {
    let found = s.run.oracles.copies.lock().of(&(machine, "default".to_owned()));
    expect(found == Some(expected), format!("the canary on machine {machine} is {found:?}"))
}

pub(super) async fn until_right_state_is_kept(s: &Stage, number: usize) -> ScenarioResult {
    let machine = s.machine(number)?;
    s.until("it keeps the right state", || canary::kept_files(&machine).contains(&Some(Canary::Right))).await
}

/// Checks that a machine's clients get neither value of the canary.
pub(super) async fn expect_refusal(s: &Stage, machine: usize) -> ScenarioResult {
    let reply = say(&mut s.connection(machine).await?, &["GET", KEY]).await?;
    let is_refused = reply.error().is_some_and(|error| error.starts_with(b"DISPUTED"));
    expect(is_refused, format!("machine {machine} has returned {reply:?} in a dispute"))
}

/// One follower is silently wrong, and the other repairs its checkpoint from it. Only the first can replay a log.
pub async fn a_replay_mends_a_wrong_source_and_its_copy(s: Stage) -> ScenarioResult {
    let (leader, _) = begin(&s).await?;
    let [source, copy] = s.others(leader)[..] else { return Err("the group needs three members".into()) };
    corrupt(&s, source).await?;
    damage_checkpoint(&s, copy).await?;

    s.until("it has lost the dispute, and is repaired again", || s.count_events(copy, REPAIRED) > 1).await?;
    until_repaired(&s, source).await?;
    s.numbers().into_iter().try_for_each(|machine| expect_canary(&s, machine, Canary::Right))?;
    has(&mut s.connection(copy).await?, KEY, RIGHT).await
}

/// Like the last one, but the checkpoint of the source has the damage too. So only the operator can decide.
pub async fn a_repaired_replica_and_its_source_outvote_nobody(s: Stage) -> ScenarioResult {
    let (leader, _) = begin(&s).await?;
    let [source, copy] = s.others(leader)[..] else { return Err("the group needs three members".into()) };
    corrupt(&s, source).await?;
    s.admin(source, Request::Snapshot).await?;
    damage_checkpoint(&s, copy).await?;
    until_repaired(&s, copy).await?;
    expect_canary(&s, copy, Canary::Wrong)?;

    // The copy asks for a comparison by itself, and stays a copy through a power failure.
    until_right_state_is_kept(&s, leader).await?;
    s.cut_power(copy)?;
    s.start(copy)?;
    s.wait(3000).await;

    let report = s.admin(s.leader().await?, Request::Check).await?;
    expect(report["members"][0]["result"] == "undecided", format!("the comparison has decided: {report}"))?;
    for machine in s.numbers() {
        expect_refusal(&s, machine).await?;
    }

    s.admin(copy, Request::EndDispute { trust: s.id(leader)? }).await?;
    has(&mut s.connection(source).await?, KEY, RIGHT).await
}

/// The silently wrong follower still reports the right digest, which it remembers from an earlier comparison.
pub async fn an_outvoted_copy_does_not_copy_its_source_again(s: Stage) -> ScenarioResult {
    let (leader, _) = begin(&s).await?;
    let [source, copy] = s.others(leader)[..] else { return Err("the group needs three members".into()) };
    s.admin(leader, Request::Check).await?;
    corrupt(&s, source).await?;
    damage_checkpoint(&s, copy).await?;

    s.until("it is outvoted, and repaired again", || s.count_events(copy, REPAIRED) > 1).await?;
    expect_canary(&s, copy, Canary::Right)
}

/// The operator runs `recover` on the disks of that moment too. The wrong one comes first, and its checkpoint has the
/// damage.
pub async fn an_outvoted_replica_keeps_its_state_and_is_not_recovered(s: Stage) -> ScenarioResult {
    let (leader, _) = begin(&s).await?;
    let odd = s.others(leader)[0];
    corrupt(&s, odd).await?;
    for machine in s.numbers() {
        s.admin(machine, Request::Snapshot).await?;
    }

    s.admin(leader, Request::Check).await?;
    s.until("its repair begins", || s.count_events(odd, DROPS) > 0).await?;
    copy_disks(&s.run, odd);

    until_repaired(&s, odd).await?;
    expect_canary(&s, odd, Canary::Right)
}

/// The bit has flipped only in memory, so the restart gives up a right state. A file keeps that state like any other.
pub async fn a_verdict_outlives_a_kill_before_the_repair(s: Stage) -> ScenarioResult {
    let (leader, _) = begin(&s).await?;
    let odd = s.others(leader)[0];
    let machine = s.machine(odd)?;
    corrupt(&s, odd).await?;

    let kill_after_verdict = async {
        let deadline = s.deadline();
        while canary::damage_markers(&machine).is_empty() {
            expect(s.run.trace.now() < deadline, "it is not outvoted")?;
            s.wait(1).await;
        }
        s.kill(odd)
    };
    // The comparison may fail, because it loses a member.
    let (_, killed) = tokio::join!(s.admin(leader, Request::Check), kill_after_verdict);
    killed?;
    expect(s.count_events(odd, DROPS) == 0, "its repair has begun before the kill")?;

    s.start(odd)?;
    until_right_state_is_kept(&s, odd).await?;
    until_repaired(&s, odd).await?;
    expect_canary(&s, odd, Canary::Right)
}

/// The only right replica was down while the others became equal, so no comparison has seen the difference.
pub async fn a_removal_first_compares_the_last_independent_replica(s: Stage) -> ScenarioResult {
    let (leader, _) = begin(&s).await?;
    let [right, copy] = s.others(leader)[..] else { return Err("the group needs three members".into()) };
    corrupt(&s, leader).await?;
    s.admin(leader, Request::Snapshot).await?;
    s.kill(right)?;
    damage_checkpoint(&s, copy).await?;
    until_repaired(&s, copy).await?;

    // The comparison that the copy has asked for ends without the third member.
    s.wait(5000).await;
    s.start(right)?;
    s.wait(REMOVAL_WINDOW.as_millis() as u64 + 500).await;
    let machine = s.machine(right)?;
    expect(canary::kept_files(&machine).is_empty(), "a comparison has come before the removal")?;

    s.admin(s.leader().await?, Request::Remove { id: s.id(right)? }).await?;
    canary::member_removed(&machine);
    until_right_state_is_kept(&s, right).await?;

    // The two that remain agree, which must not end the dispute.
    s.admin(s.leader().await?, Request::Check).await?;
    expect_refusal(&s, copy).await
}

/// Two of five replicas are in slow repairs. Without the two other followers, the leader would have the only data.
pub async fn intact_replicas_are_not_removed_during_repairs(s: Stage) -> ScenarioResult {
    let (leader, _) = begin(&s).await?;
    let followers = s.others(leader);
    let (damaged, intact) = followers.split_at(2);
    for machine in damaged {
        damage_checkpoint(&s, *machine).await?;
    }

    for machine in intact {
        let answer = s.admin(leader, Request::Remove { id: s.id(*machine)? }).await;
        expect(damaged.iter().all(|machine| s.count_events(*machine, REPAIRED) == 0), "a repair has ended too soon")?;
        let is_refused = answer.as_ref().is_err_and(|why| why.contains("needs the data"));
        expect(is_refused, format!("the removal of machine {machine} has returned {answer:?}"))?;
    }

    for machine in damaged {
        until_repaired(&s, *machine).await?;
    }
    s.admin(leader, Request::Remove { id: s.id(intact[0])? }).await.map(drop)
}

/// One replica of a tenant is silently wrong, and another is in a slow repair. The member with the third is drained.
pub async fn a_drain_during_a_repair_keeps_the_right_state(s: Stage) -> ScenarioResult {
    let (leader, _) = begin(&s).await?;
    let has_replica = |number: &usize| {
        let group = s.machine(*number).ok().and_then(|machine| machine.tenant_group());
        group.is_some_and(|group| group.replica_number().is_some())
    };
    let hosts: Vec<usize> = s.numbers().into_iter().filter(has_replica).collect();
    let [right, wrong, damaged] = hosts[..] else { return Err(format!("the tenant is on {hosts:?}")) };

    corrupt(&s, wrong).await?;
    run(&mut s.connection(damaged).await?, "SAVE").await?;
    damage_checkpoint(&s, damaged).await?;
    let asked = if leader == damaged { right } else { leader };
    s.admin(asked, Request::Shards(ShardRequest::Drain { id: s.id(right)?, drains: true })).await?;
    s.until("the replica has moved", || !has_replica(&right)).await?;

    // A replica or a file must have the right value. The oracle excuses faults that are so close to the removal, so
    // this checks it.
    s.wait(500).await;
    let copies = s.run.oracles.copies.lock();
    let has_right_replica = copies.holders().iter().any(|holder| copies.of(holder) == Some(Canary::Right));
    expect(has_right_replica || copies.is_kept, "the right value is lost")
}

/// See [`Plan::use_two_faults`](crate::plan::Plan::use_two_faults).
pub async fn two_faults_during_removals_and_drains_lose_no_right_copy(s: Stage) -> ScenarioResult {
    s.random_faults().await;
    s.until("some memory is damaged", || s.run.oracles.copies.lock().is_corrupted).await
}
