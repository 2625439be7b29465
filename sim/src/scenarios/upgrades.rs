//! Groups whose members run different versions.

use std::sync::atomic::Ordering::Relaxed;

use quorate::resp::Reply;
use quorate_keyspace::{LEVEL, Level};

use super::script::{NOTES, ScenarioResult, Stage, expect, say};
use super::shards::reshard;
use crate::plan::TENANT;
use crate::record::coverage;
use crate::world::process;

/// Members are upgraded one by one while clients write. New features become available after the last upgrade, and then
/// no older version may return.
pub async fn an_upgrade_member_by_member_uses_new_features_at_its_end(s: Stage) -> ScenarioResult {
    let mut kept = vec![s.client(s.leader().await?).write(NOTES).await?];
    for number in s.numbers() {
        let leader = s.leader().await?;
        expect(level(&s, leader).await? == 0, "the level rose before every member was upgraded")?;
        let answer = set_limit(&s, leader).await?;
        expect(answer.contains("not all members"), format!("a new setting was used too early: {answer}"))?;
        restart_with(&s, number, LEVEL).await?;
        s.serves(number).await?;
        // Give a leader with the new version time to use it too early.
        s.hand_over(number).await?;
        s.wait(2500).await;
        for through in s.numbers() {
            kept.push(s.client(through).write(NOTES).await?);
        }
    }
    for number in s.numbers() {
        let deadline = s.run.trace.now().as_secs() + 10;
        while level(&s, number).await? < LEVEL {
            expect(s.run.trace.now().as_secs() < deadline, format!("the level of machine {number} does not rise"))?;
            s.wait(100).await;
        }
    }
    let answer = set_limit(&s, s.leader().await?).await?;
    expect(answer == "OK", format!("the new setting is refused: {answer}"))?;
    kept.push(s.client(1).write(NOTES).await?);

    restart_with(&s, 3, 0).await?;
    let machine = s.machine(3)?;
    s.until("the older version stops", || machine.failure().is_some()).await?;
    let words = machine.failure().unwrap_or_default();
    expect(words.contains("run a newer version"), format!("the older version said: {words}"))?;
    kept.push(s.client(1).write(NOTES).await?);
    restart_with(&s, 3, LEVEL).await?;
    s.serves(3).await?;
    s.client(3).must_find(NOTES, &kept).await
}

/// Clients send pipelines and transactions across shards throughout. A shard below level 5 stops at a lock that needs
/// that level.
pub async fn shards_use_new_locks_only_after_the_last_upgrade(s: Stage) -> ScenarioResult {
    reshard(&s, TENANT, 4).await?;
    for number in s.numbers() {
        pipelines_go_on(&s).await?;
        expect(!sets_order(&s).await?, "pipeline-order was set before every member was upgraded")?;
        restart_with(&s, number, LEVEL).await?;
        s.serves(number).await?;
    }
    let deadline = s.deadline();
    while !sets_order(&s).await? {
        expect(s.run.trace.now() < deadline, "the level of the shards does not rise")?;
        s.wait(100).await;
    }
    pipelines_go_on(&s).await
}

/// A shard below level 5 knows no call that only notifies.
pub async fn clients_block_on_two_slots_only_after_the_last_upgrade(s: Stage) -> ScenarioResult {
    reshard(&s, TENANT, 4).await?;
    for number in s.numbers() {
        expect(refuses_two_slots(&s).await?, "BLPOP took keys of two slots before every member was upgraded")?;
        restart_with(&s, number, LEVEL).await?;
        s.serves(number).await?;
    }
    let deadline = s.deadline();
    while refuses_two_slots(&s).await? {
        expect(s.run.trace.now() < deadline, "BLPOP still refuses keys of two slots")?;
        s.wait(100).await;
    }
    Ok(())
}

/// A member of 0.6.0 could not read a membership with a witness.
pub async fn a_witness_joins_only_after_the_last_upgrade(s: Stage) -> ScenarioResult {
    for number in [1, 2] {
        restart_with(&s, number, LEVEL).await?;
        s.serves(number).await?;
    }
    s.hand_over(1).await?;

    let witness = s.run.add_machine();
    witness.known_level.store(LEVEL, Relaxed);
    witness.is_witness.store(true, Relaxed);
    process::boot(&witness);
    s.until("the witness is refused", || witness.failure().is_some() && !witness.is_on()).await?;
    let words = witness.failure().unwrap_or_default();
    expect(words.contains("a witness needs version"), format!("the witness said: {words}"))?;

    restart_with(&s, 3, LEVEL).await?;
    s.serves(3).await?;
    let deadline = s.deadline();
    while level(&s, s.leader().await?).await? < LEVEL {
        expect(s.run.trace.now() < deadline, "the level does not rise")?;
        s.wait(100).await;
    }
    s.start(witness.number)?;
    s.serves(witness.number).await
}

async fn sets_order(s: &Stage) -> Result<bool, String> {
    let reply = say(&mut s.connection(1).await?, &["CONFIG", "SET", "pipeline-order", "strict"]).await?;
    Ok(reply.error().is_none())
}

async fn refuses_two_slots(s: &Stage) -> Result<bool, String> {
    let reply = say(&mut s.connection(1).await?, &["BLPOP", "a", "b", "0.01"]).await?;
    // The member may have only just restarted.
    let codes = ["CROSSSLOT", "LOADING", "CLUSTERDOWN"];
    Ok(reply.error().is_some_and(|error| codes.iter().any(|code| error.starts_with(code.as_bytes()))))
}

async fn pipelines_go_on(s: &Stage) -> ScenarioResult {
    let pipelines = || s.run.seen.lock().counts().get(coverage::LONG_PIPELINES).copied().unwrap_or(0);
    let before = pipelines();
    s.until("clients send pipelines", || pipelines() > before + 20).await?;
    let failure = s.run.machines().iter().find_map(|machine| machine.failure());
    expect(failure.is_none(), format!("a member has stopped: {failure:?}"))
}

/// Restarts a machine with a program that supports feature levels up to this one.
pub(super) async fn restart_with(s: &Stage, number: usize, known: Level) -> ScenarioResult {
    let machine = s.machine(number)?;
    machine.ask_to_stop();
    s.until("it stops", || !machine.is_on()).await?;
    machine.known_level.store(known, Relaxed);
    s.start(number)
}

async fn level(s: &Stage, number: usize) -> Result<Level, String> {
    let mut connection = s.connection(number).await?;
    let Reply::Bulk(info) = say(&mut connection, &["INFO", "raft"]).await? else { return Err("no INFO".into()) };
    let info = String::from_utf8_lossy(&info).into_owned();
    let line = info.lines().find_map(|line| line.strip_prefix("raft_feature_level:"));
    line.and_then(|level| level.trim().parse().ok()).ok_or(format!("no level in {info}"))
}

/// Changes a setting that needs level 1. Returns the reply.
async fn set_limit(s: &Stage, number: usize) -> Result<String, String> {
    let mut connection = s.connection(number).await?;
    Ok(match say(&mut connection, &["CONFIG", "SET", "write-memory-limit", "1mb"]).await? {
        Reply::Simple(text) | Reply::Error(text) => String::from_utf8_lossy(&text).into_owned(),
        other => format!("{other:?}"),
    })
}
