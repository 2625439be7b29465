//! Members that join, leave, and return under a new id.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::cluster::api::Request;
use tokio::time::sleep;

use crate::record::history::{Act, Outcome};
use crate::world::process;

use super::script::{NOTES, ScenarioResult, Stage, expect, text_of};

/// An isolated leader cannot become the majority by removing the others.
pub async fn an_isolated_leader_cannot_remove_the_others(s: Stage) -> ScenarioResult {
    let old = s.leader().await?;
    let mut kept = vec![s.client(old).write(NOTES).await?];
    let others = s.others(old);
    s.cut(&[old], &others)?;
    for other in &others {
        let id = s.id(*other)?;
        expect(s.admin(old, Request::Remove { id }).await.is_err(), format!("the leader alone removed member {id}"))?;
    }
    let (text, outcome) = s.client(old).with_timeout(3000).try_write(NOTES).await;
    expect(!matches!(outcome, Outcome::Done(_)), format!("the leader alone acknowledged {text}"))?;
    let next = s.leader_besides(old).await?;
    kept.push(s.client(next).write(NOTES).await?);
    s.mend()?;
    s.serves(old).await?;
    s.wait(500).await;
    for number in s.numbers() {
        let members = s.machine(number)?.group().map_or(0, |group| group.members().len());
        expect(members == 3, format!("machine {number} counts {members} members"))?;
    }
    s.client(old).must_find(NOTES, &kept).await
}

/// The others remove an isolated leader: it acknowledges nothing more and serves no reads, even after it is
/// reconnected.
pub async fn a_leader_that_was_removed_while_alone_has_no_power(s: Stage) -> ScenarioResult {
    let old = s.leader().await?;
    let mut kept = vec![s.client(old).write(NOTES).await?];
    let (id, others) = (s.id(old)?, s.others(old));
    s.cut(&[old], &others)?;
    let next = s.leader_besides(old).await?;
    // It may not know of the other member yet.
    while let Err(why) = s.admin(next, Request::Remove { id }).await {
        expect(s.run.trace.now().as_secs() < 20, why)?;
        s.wait(100).await;
    }
    let knows = |number: usize| s.machine(number).is_ok_and(|m| m.group().is_some_and(|g| g.members().len() == 2));
    s.until("the removal is known", || others.iter().all(|number| knows(*number))).await?;
    kept.push(s.client(next).write(NOTES).await?);
    powerless(&s, old, &kept).await?;
    s.mend()?;
    s.wait(1000).await;
    powerless(&s, old, &kept).await?;
    kept.push(s.client(next).write(NOTES).await?);
    expect(others.iter().all(|number| knows(*number)), "it is a member again")?;
    s.client(next).must_find(NOTES, &kept).await?;
    let machine = s.machine(old)?;
    s.cut_power(old)?;
    machine.empty_disk();
    s.start(old)?;
    s.serves(old).await
}

/// Checks that a removed member acknowledges no write and serves no stale read.
async fn powerless(s: &Stage, out: usize, kept: &[String]) -> ScenarioResult {
    for _ in 0..3 {
        let (text, outcome) = s.client(out).with_timeout(3000).try_write(NOTES).await;
        expect(!matches!(outcome, Outcome::Done(_)), format!("a member that is out acknowledged {text}"))?;
        if let Outcome::Done(rets) = s.client(out).with_timeout(3000).ask(NOTES, Act::Get).await {
            let found = text_of(&rets);
            let old = kept.iter().any(|text| !found.contains(text.as_str()));
            expect(!old, format!("a member that is out showed {found}, without all of {kept:?}"))?;
        }
    }
    Ok(())
}

/// A machine that wants to join while no member answers must not found a group of its own.
pub async fn a_machine_that_comes_first_waits_for_the_group(s: Stage) -> ScenarioResult {
    let kept = s.client(1).write(NOTES).await?;
    for number in s.numbers() {
        s.kill(number)?;
    }
    let all = s.numbers();
    let new = s.run.add_machine();
    process::boot(&new);
    s.wait(2000).await;
    expect(new.group().is_none(), "it serves although there is no group")?;
    for number in all {
        s.start(number)?;
    }
    // If it gave up meanwhile, its supervisor restarts it.
    s.leader().await?;
    new.start();
    s.serves(new.number).await?;
    s.client(new.number).must_find(NOTES, &[kept]).await
}

/// Three machines start with the same command line and are interrupted while they form the group. Then each loses its
/// disk, the founder too: it returns to the same group under a new id.
pub async fn machines_with_one_command_line_form_one_group(s: Stage) -> ScenarioResult {
    let group = |number: usize| Ok::<_, String>(s.machine(number)?.group().ok_or("it does not serve")?.cluster());
    let mut kept = vec![s.client(1).write(NOTES).await?];
    let first = group(1)?;
    for number in s.numbers() {
        let id = s.id(number)?;
        let machine = s.machine(number)?;
        s.cut_power(number)?;
        machine.empty_disk();
        s.start(number)?;
        s.serves(number).await?;
        expect(group(number)? == first, format!("machine {number} belongs to another group"))?;
        expect(s.id(number)? != id, format!("machine {number} has returned under its old id"))?;
        kept.push(s.client(number).write(NOTES).await?);
    }
    s.client(1).must_find(NOTES, &kept).await
}

/// Two machines join at the same time, each configured to ask the other one first. Neither may wait for the other: a
/// machine that is not in the group yet says so.
pub async fn two_that_are_to_join_do_not_wait_for_each_other(s: Stage) -> ScenarioResult {
    // A machine asks the others in the order of their numbers.
    let (new, stays) = ([1, 2], 3);
    s.hand_over(stays).await?;
    let kept = s.client(stays).write(NOTES).await?;
    let group = s.machine(stays)?.group().ok_or("the leader does not serve")?;
    for number in new {
        let id = s.id(number)?;
        s.admin(stays, Request::Remove { id }).await?;
        s.until("it is out", || group.members().iter().all(|(member, ..)| *member != id)).await?;
        s.wait(500).await;
    }
    for number in new {
        s.cut_power(number)?;
        s.machine(number)?.empty_disk();
    }
    for number in new {
        s.start(number)?;
    }
    for number in new {
        s.serves(number).await?;
        s.client(number).must_find(NOTES, std::slice::from_ref(&kept)).await?;
    }
    Ok(())
}

/// The leader dies just after it has written the removal of a member that is down. That member learns of it when it
/// returns.
pub async fn an_interrupted_removal_reaches_the_member(s: Stage) -> ScenarioResult {
    s.hand_over(1).await?;
    let (id, removed, follower) = (s.id(3)?, s.machine(3)?, s.machine(2)?.group().ok_or("it does not run")?);
    s.kill(3)?;

    let written = async {
        while follower.members().len() > 2 {
            sleep(Duration::from_micros(100)).await;
        }
    };
    tokio::select! {
        biased;
        () = written => s.kill(1)?,
        reply = s.admin(1, Request::Remove { id }) => return Err(format!("the removal ended too early: {reply:?}")),
    }
    s.start(1)?;
    s.leader_besides(3).await?;
    s.client(2).write(NOTES).await?;

    s.start(3)?;
    s.until("it learns of its removal", || removed.group().is_some_and(|group| group.is_removed())).await?;
    s.cut_power(3)?;
    removed.empty_disk();
    s.start(3)?;
    s.serves(3).await
}

/// The leader itself is removed: another member leads, and the old leader acknowledges nothing more.
pub async fn a_removed_leader_acknowledges_nothing_more(s: Stage) -> ScenarioResult {
    let old = s.leader().await?;
    let id = s.id(old)?;
    let mut kept = vec![s.client(old).write(NOTES).await?];
    // Wait until the change is committed: a group of two cannot lose another member.
    let _ = s.admin(s.others(old)[0], Request::Remove { id }).await;
    let next = s.leader_besides(old).await?;
    let knows = |number: usize| s.machine(number).is_ok_and(|m| m.group().is_some_and(|g| g.members().len() == 2));
    s.until("the removal is known", || s.others(old).into_iter().all(knows)).await?;
    kept.push(s.client(next).write(NOTES).await?);
    powerless(&s, old, &kept).await?;
    s.wait(500).await;
    powerless(&s, old, &kept).await?;
    let machine = s.machine(old)?;
    s.cut_power(old)?;
    machine.empty_disk();
    s.start(old)?;
    s.serves(old).await?;
    expect(s.id(old)? != id, "an id was used twice")?;
    s.client(old).must_find(NOTES, &kept).await
}

/// A member returns with an empty disk. It must not vote or lead under its old id, and must not make the others delete
/// their data.
pub async fn an_empty_disk_under_an_old_id_is_not_counted(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let (empty, third) = (s.others(leader)[0], s.others(leader)[1]);
    let mut kept = vec![s.client(leader).write(NOTES).await?];
    let machine = s.machine(empty)?;
    s.cut_power(empty)?;
    machine.ruined.store(true, Relaxed);
    machine.empty_disk();
    s.kill(third)?;
    s.start(empty)?;
    let began = s.run.trace.now();
    while (s.run.trace.now() - began).as_secs() < 4 {
        let (text, outcome) = s.client(leader).with_timeout(3000).try_write(NOTES).await;
        expect(!matches!(outcome, Outcome::Done(_)), format!("one of three, with an empty one, acknowledged {text}"))?;
        expect(machine.group().is_none_or(|group| !group.is_leader()), "the empty one leads")?;
        machine.start();
        s.wait(100).await;
    }
    s.start(third)?;
    s.serves(third).await?;
    let leader = s.leader().await?;
    kept.push(s.client(leader).write(NOTES).await?);
    s.client(leader).must_find(NOTES, &kept).await
}

/// Two against two: neither half acknowledges a write.
pub async fn half_of_an_even_group_is_no_majority(s: Stage) -> ScenarioResult {
    for number in s.numbers() {
        s.serves(number).await?;
    }
    let leader = s.leader().await?;
    let mut kept = vec![s.client(leader).write(NOTES).await?];
    let others = s.others(leader);
    s.cut(&[leader, others[0]], &others[1..])?;
    s.wait(20).await;
    for _ in 0..2 {
        for number in s.numbers() {
            let (text, outcome) = s.client(number).with_timeout(2500).try_write(NOTES).await;
            expect(!matches!(outcome, Outcome::Done(_)), format!("two of four acknowledged {text}"))?;
        }
    }
    s.mend()?;
    kept.push(s.client(1).write(NOTES).await?);
    s.client(2).must_find(NOTES, &kept).await
}

/// The leader dies right after a member has joined. The next leader makes it a voter.
pub async fn a_change_survives_the_death_of_its_leader(s: Stage) -> ScenarioResult {
    for round in 0..2 {
        let leader = s.leader().await?;
        let (new, group) = s.taken_in_by(leader).await?;
        s.wait(round * 2).await;
        let members = group.members();
        let voters = members.iter().filter(|(.., votes)| *votes).count();
        expect(voters == members.len() - 1, "the new one votes already")?;
        s.cut_power(leader)?;
        s.leader_besides(leader).await?;
        s.until("the new one runs", || {
            new.start();
            new.is_on() && new.votes()
        })
        .await?;
        s.start(leader)?;
        s.serves(leader).await?;
    }
    let kept = s.client(1).write(NOTES).await?;
    for number in s.numbers() {
        s.client(number).must_find(NOTES, std::slice::from_ref(&kept)).await?;
    }
    Ok(())
}

/// The membership is the same after recovery from a log, from a checkpoint, and from both.
pub async fn members_are_the_same_after_replay_and_snapshot(s: Stage) -> ScenarioResult {
    let new = s.run.add_machine();
    process::boot(&new);
    s.serves(new.number).await?;
    let away = s.others(s.leader().await?)[0];
    let id = s.id(away)?;
    let leader = s.leader().await?;
    s.admin(leader, Request::Remove { id }).await?;
    s.wait(1500).await;
    s.kill(away)?;
    let rest = s.others(away);
    let known = |number: usize| {
        let group = s.machine(number).ok().and_then(|machine| machine.group());
        group.map(|group| group.members().into_iter().map(|(id, _, votes)| (id, votes)).collect::<Vec<_>>())
    };
    let before = known(leader).ok_or("the leader does not serve")?;
    expect(before.len() == 3 && before.iter().all(|(_, votes)| *votes), format!("the members are {before:?}"))?;
    for _ in 0..2 {
        rest.iter().try_for_each(|number| s.cut_power(*number))?;
        rest.iter().try_for_each(|number| s.start(*number))?;
        for number in &rest {
            s.serves(*number).await?;
        }
        s.leader().await?;
        s.wait(300).await;
        for number in &rest {
            let after = known(*number);
            expect(after.as_ref() == Some(&before), format!("machine {number}: {before:?} became {after:?}"))?;
        }
        s.wait(1200).await;
    }
    for number in &rest {
        expect(s.count_events(*number, "checkpoint up to") > 0, format!("machine {number} never made a checkpoint"))?;
    }
    // From here the membership comes from the snapshot alone: no later entry contains it.
    let leader = s.leader().await?;
    let behind = *rest.iter().find(|number| **number != leader).ok_or("there is one only")?;
    let installed = s.count_events(behind, "installed a snapshot");
    s.kill(behind)?;
    for _ in 0..25 {
        s.client(leader).write(NOTES).await?;
        s.wait(60).await;
    }
    s.start(behind)?;
    s.until("it installs a snapshot", || s.count_events(behind, "installed a snapshot") > installed).await?;
    s.wait(300).await;
    let after = known(behind);
    expect(after.as_ref() == Some(&before), format!("a snapshot: {before:?} became {after:?}"))?;
    let machine = s.machine(away)?;
    machine.empty_disk();
    s.start(away)?;
    s.serves(away).await?;
    s.until("all know the same", || s.numbers().iter().all(|number| known(*number) == known(leader))).await?;
    expect(known(away).is_some_and(|members| members.len() == 4), "it is no member")
}
