//! Replicas whose blocks or checkpoints are damaged repair themselves, and keep their votes.

use quorate::cluster::api::Request;
use quorate::resp::Reply;

use super::flash::{begin, has, run};
use super::script::{NOTES, ScenarioResult, Stage, expect, say};
use crate::world::damage::{DROPS, REPAIRED};

/// Values that occur nowhere else in a segment.
const NEEDLES: [&str; 2] = ["first-needle", "second-needle"];

fn repairs(s: &Stage, machines: &[usize]) -> usize {
    machines.iter().map(|number| s.count_events(*number, REPAIRED)).sum()
}

fn expect_no_restart(s: &Stage) -> ScenarioResult {
    expect(s.run.machines().iter().all(|machine| machine.is_on() && machine.life() == 1), "a member has stopped")
}

async fn expect_same_data(s: &Stage) -> ScenarioResult {
    let report = s.admin(s.leader().await?, Request::Check).await?;
    expect(report["same"] == true, format!("the members differ: {report}"))
}

/// Stores the needles in the keys `a` and `b`, and waits until all replicas have them on flash. Returns the leader.
async fn store_needles(s: &Stage) -> Result<usize, String> {
    let (leader, mut client) = begin(s).await?;
    run(&mut client, &format!("MSET a {} b {}", NEEDLES[0], NEEDLES[1])).await?;
    s.client(leader).write(NOTES).await?;
    s.wait(1000).await;
    Ok(leader)
}

/// Each follower has one flipped bit, in different keys.
pub async fn a_comparison_finds_damage_on_both_followers(s: Stage) -> ScenarioResult {
    let leader = store_needles(&s).await?;
    let followers = s.others(leader);
    let elections = s.run.oracles.main.elections.count();
    for (follower, needle) in followers.iter().zip(NEEDLES) {
        s.machine(*follower)?.damage.flip_in_text(needle);
    }

    s.admin(leader, Request::Check).await?;
    for follower in &followers {
        let mut client = s.connection(*follower).await?;
        run(&mut client, "INCR writes").await?;
        has(&mut client, "a", NEEDLES[0]).await?;
    }

    s.until("both are repaired", || repairs(&s, &followers) == 2).await?;
    s.wait(500).await;
    expect(s.run.oracles.main.elections.count() == elections, "another leader was elected")?;
    expect_same_data(&s).await?;
    expect_no_restart(&s)
}

/// The leader and a follower have damage in the same key. Each kind of request meets it, and one in the middle of its
/// entry.
pub async fn damaged_blocks_on_two_of_three_replicas_cause_no_error(s: Stage) -> ScenarioResult {
    let text = |text: &str| Reply::Bulk(text.as_bytes().to_vec().into());
    let requests = [
        ("GET a", Some(text(NEEDLES[0]))),
        ("GETSET a new", Some(text(NEEDLES[0]))),
        ("EVAL return(redis.call('APPEND','b','s')..redis.call('GET','a')) 0", Some(text("14first-needle"))),
        ("EVAL_RO return(redis.call('GET','a')) 0", Some(text(NEEDLES[0]))),
        ("WATCH a", None),
        ("MEMORY USAGE a", None),
    ];

    for (line, expected) in requests {
        for through in 0..2 {
            let leader = store_needles(&s).await?;
            let damaged = [leader, s.others(leader)[0]];
            let before = repairs(&s, &damaged);
            for number in damaged {
                s.machine(number)?.damage.flip_in_text(NEEDLES[0]);
            }

            let reply = run(&mut s.connection(damaged[through]).await?, line).await?;
            let is_right = expected.as_ref().map_or(reply != Reply::Null, |expected| reply == *expected);
            expect(is_right, format!("{line} has returned {reply:?}"))?;

            // A read may not have met the damage of the follower.
            s.admin(s.leader().await?, Request::Check).await?;
            s.until("both are repaired", || repairs(&s, &damaged) == before + 2).await?;
        }
    }

    s.wait(500).await;
    expect_same_data(&s).await?;
    expect_no_restart(&s)
}

/// The only intact replica is down, and lacks entries. So it cannot win an election before a damaged one has led.
pub async fn a_damaged_leader_serves_nothing_and_hands_its_log_over(s: Stage) -> ScenarioResult {
    let leader = store_needles(&s).await?;
    let intact = s.others(leader)[0];
    let damaged = s.others(intact);
    s.kill(intact)?;
    let kept = [s.client(leader).write(NOTES).await?];
    for number in &damaged {
        s.admin(*number, Request::Snapshot).await?;
        s.machine(*number)?.damage.flip_in_text(NEEDLES[0]);
    }

    // The write is committed, but no running replica can apply it.
    let mut writer = s.connection(leader).await?;
    writer.send(&[["RENAME", "a", "b"].map(str::to_owned).to_vec()]).await?;
    s.wait(1000).await;
    let reply = say(&mut s.connection(leader).await?, &["GET", "b"]).await?;
    expect(reply.error().is_some(), format!("a damaged replica has answered with {reply:?}"))?;

    for number in &damaged {
        s.cut_power(*number)?;
        s.start(*number)?;
    }
    s.until("both continue their repairs", || damaged.iter().all(|number| s.count_events(*number, DROPS) == 2)).await?;
    s.start(intact)?;
    has(&mut s.connection(leader).await?, "b", NEEDLES[0]).await?;

    s.until("both are repaired", || repairs(&s, &damaged) == 2).await?;
    s.leads_with(leader, &kept).await
}

/// First a chunk is damaged, and then the manifest with the membership. The third member is down, so each write needs
/// this one.
pub async fn a_replica_with_a_damaged_checkpoint_votes_through_restarts(s: Stage) -> ScenarioResult {
    let mut kept = Vec::new();
    for hits_manifest in [false, true] {
        let (leader, _) = begin(&s).await?;
        let [damaged, third] = s.others(leader)[..] else { return Err("the group needs three members".into()) };
        let machine = s.machine(damaged)?;
        let id = s.id(damaged)?;
        let before = repairs(&s, &[damaged]);

        s.admin(damaged, Request::Snapshot).await?;
        s.wait(1000).await;
        let purged = machine.group().ok_or("it does not serve")?.status().await.purged;
        expect(purged.is_some(), "its log is still whole")?;
        s.kill(third)?;
        let store = machine.rows.lock().clone();
        machine.damage.flip_in_row(&store, if hits_manifest { store.len() - 1 } else { 0 }, 77);

        for _ in 0..2 {
            s.cut_power(damaged)?;
            s.start(damaged)?;
            kept.push(s.client(damaged).write(NOTES).await?);
            s.client(damaged).must_find(NOTES, &kept).await?;
            expect(repairs(&s, &[damaged]) == before, "the write has waited for the repair")?;
        }

        s.until("it is repaired", || repairs(&s, &[damaged]) > before).await?;
        s.cut_power(damaged)?;
        s.start(damaged)?;
        s.start(third)?;
        s.leads_with(damaged, &kept).await?;
        expect(repairs(&s, &[damaged]) == before + 1, "the repair was not durable")?;
        expect(s.id(damaged)? == id, "it has another id")?;
    }
    Ok(())
}

pub async fn members_without_an_intact_replica_stop_and_keep_their_files(s: Stage) -> ScenarioResult {
    let leader = store_needles(&s).await?;
    let machines = s.run.machines();
    for machine in &machines {
        s.admin(machine.number, Request::Snapshot).await?;
        machine.damage.flip_in_text(NEEDLES[0]);
    }

    let reply = say(&mut s.connection(leader).await?, &["GET", "a"]).await;
    expect(!reply.as_ref().is_ok_and(|reply| reply.error().is_none()), format!("the read has returned {reply:?}"))?;

    for is_last in [false, true] {
        s.until("all members stop", || machines.iter().all(|machine| !machine.is_on())).await?;
        for machine in &machines {
            let words = machine.failure().unwrap_or_default();
            expect(words.contains("restore a backup") && !words.contains("--rebuild"), words)?;
            if is_last {
                machine.damage.undo(&machine.stores());
            }
            machine.start();
        }
    }

    let (_, mut client) = begin(&s).await?;
    has(&mut client, "a", NEEDLES[0]).await
}

/// The members keep their whole logs, so none may give up.
pub async fn damage_during_elections_is_always_repaired(s: Stage) -> ScenarioResult {
    expect_repairs_in_random_faults(&s).await
}

pub async fn damage_during_moves_is_repaired(s: Stage) -> ScenarioResult {
    expect_repairs_in_random_faults(&s).await
}

async fn expect_repairs_in_random_faults(s: &Stage) -> ScenarioResult {
    s.random_faults().await;
    s.until("a replica is repaired", || repairs(s, &s.numbers()) > 0).await
}
