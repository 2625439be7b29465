//! Clients that block on keys of several shards.

use std::time::Duration;

use quorate_keyspace::slot_of;
use tokio::task::JoinHandle;

use super::blocking::{all_are_served, block, push};
use super::script::{ScenarioResult, Stage, expect, say};
use super::shards::reshard;
use crate::invariants::queues::Job;
use crate::plan::TENANT;
use crate::workloads::queues::SPREAD;

/// The machine that leads the shard of a key. The first push of each queue goes to the shard of `b`.
fn leader_of(s: &Stage, key: &str) -> Result<usize, String> {
    let leader = s.run.machines().into_iter().find(|machine| machine.leads_slot(slot_of(key.as_bytes())));
    leader.map(|machine| machine.number).ok_or_else(|| format!("the shard of {key} has no leader"))
}

async fn split(s: &Stage, shards: usize) -> ScenarioResult {
    reshard(s, TENANT, shards).await?;
    s.run.until_placed().await
}

async fn block_on(s: &Stage, machines: &[usize]) -> Vec<JoinHandle<Job>> {
    let mut clients = Vec::new();
    for machine in machines {
        clients.extend(block(s, *machine, SPREAD).await);
    }
    clients
}

async fn serve(s: &Stage, machines: &[usize], clients: Vec<JoinHandle<Job>>) -> ScenarioResult {
    for machine in machines {
        push(s, *machine, SPREAD).await?;
    }
    all_are_served(clients).await
}

async fn prepare(s: &Stage) -> ScenarioResult {
    s.run.until_placed().await?;
    for queue in SPREAD {
        s.worker(1).prepare(queue).await;
    }
    Ok(())
}

/// Clients of all members, with or without a replica, wait through the first split, a failover and merges.
pub async fn clients_blocked_on_several_shards_outlast_moves_and_failovers(s: Stage) -> ScenarioResult {
    prepare(&s).await?;
    for shards in [4, 2, 1] {
        let clients = block_on(&s, &s.numbers()).await;
        reshard(&s, TENANT, shards).await?;
        serve(&s, &s.numbers(), clients).await?;
        s.run.until_placed().await?;
        let leader = leader_of(&s, "b")?;
        let clients = block_on(&s, &s.others(leader)).await;
        s.kill(leader)?;
        s.wait(2000).await;
        serve(&s, &s.others(leader), clients).await?;
        s.start(leader)?;
        s.serves(leader).await?;
        s.run.until_placed().await?;
    }
    Ok(())
}

/// The log of a shard does not reach a member, so only reports can notify its clients.
pub async fn clients_blocked_on_several_shards_are_notified_through_another_member(s: Stage) -> ScenarioResult {
    prepare(&s).await?;
    split(&s, 2).await?;
    let leader = leader_of(&s, "b")?;
    let other_leader = leader_of(&s, "a")?;
    let apart = s.others(leader).into_iter().find(|machine| *machine != other_leader).ok_or("too few machines")?;
    let clients = block(&s, apart, &SPREAD[..2]).await;
    s.cut(&[leader], &[apart])?;
    // The members need a while to notice the broken connection.
    s.wait(3000).await;
    push(&s, leader, &SPREAD[..2]).await?;
    all_are_served(clients).await?;
    s.mend()
}

/// A client is notified of two elements and takes one. Later it is notified while its member hangs. Neither delays the
/// next client.
pub async fn a_notified_client_keeps_no_element_from_the_next(s: Stage) -> ScenarioResult {
    const BOTH_KEYS: &str = "redis.call('rpush', KEYS[1], 1); return redis.call('rpush', KEYS[2], 2)";
    split(&s, 2).await?;
    let leaders = [leader_of(&s, "a")?, leader_of(&s, "b")?];
    let bystander = s.numbers().into_iter().find(|machine| !leaders.contains(machine)).ok_or("too few machines")?;
    let mut producer = s.connection(leaders[0]).await?;
    for (hangs, push) in [(false, &["EVAL", BOTH_KEYS, "2", "a", "b"][..]), (true, &["RPUSH", "a", "1", "2"][..])] {
        let mut clients = Vec::new();
        for machine in [bystander, leaders[0]] {
            let mut client = s.connection(machine).await?;
            clients.push(tokio::spawn(async move { say(&mut client, &["BLPOP", "a", "b", "0"]).await }));
            s.wait(200).await;
        }
        if hangs {
            s.pause(bystander)?;
        }
        say(&mut producer, push).await?;
        // The leader takes seconds to remove the calls of a member that hangs.
        for (nth, client) in clients.into_iter().rev().enumerate() {
            let reply = tokio::time::timeout(Duration::from_millis(300), client).await;
            let is_served = matches!(&reply, Ok(Ok(Ok(quorate::resp::Reply::Array(_)))));
            expect(is_served, format!("after {push:?}, a client has {reply:?}"))?;
            if hangs && nth == 0 {
                s.resume(bystander)?;
            }
        }
    }
    Ok(())
}
