//! Members whose keys are on flash. After each entry, the oracles compare their digests, wherever each member has its
//! keys.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::cluster::api::{Request, TenantOptions, TenantRequest};
use quorate::resp::Reply;

use super::links;
use super::script::{NOTES, ScenarioResult, Stage, expect, say};
use crate::plan::TENANT;
use crate::workloads::client::Connection;

pub(super) async fn run(client: &mut Connection, line: &str) -> Result<Reply, String> {
    let reply = say(client, &Vec::from_iter(line.split(' '))).await?;
    expect(reply.error().is_none(), format!("{line:.40} has returned {reply:?}"))?;
    Ok(reply)
}

pub(super) async fn has(client: &mut Connection, key: &str, value: &str) -> ScenarioResult {
    let found = run(client, &format!("GET {key}")).await?;
    expect(found.text() == Some(value.as_bytes()), format!("{key} is {found:?}"))
}

/// Waits until `INFO flash` has this line, or no longer has it.
async fn until_info(s: &Stage, client: &mut Connection, line: &str, is_wanted: bool) -> ScenarioResult {
    let deadline = s.deadline();
    loop {
        let reply = run(client, "INFO flash").await?;
        let text = String::from_utf8_lossy(reply.text().unwrap_or_default()).into_owned();
        if text.lines().any(|found| found == line) == is_wanted {
            return Ok(());
        }
        expect(s.run.trace.now() < deadline, format!("waited in vain for a change of {line}: {text}"))?;
        s.wait(50).await;
    }
}

fn has_read_flash(s: &Stage) -> ScenarioResult {
    let reads: u64 = s.run.machines().iter().map(|machine| machine.flash.reads.load(Relaxed)).sum();
    expect(reads > 0, "no member has read from flash")
}

/// Returns the leader and a connection to it, once the group no longer needs every member.
pub(super) async fn begin(s: &Stage) -> Result<(usize, Connection), String> {
    s.wait(1000).await;
    let leader = s.leader().await?;
    Ok((leader, s.connection(leader).await?))
}

async fn set_ram(s: &Stage, machine: usize, bytes: u64) -> ScenarioResult {
    let options = TenantOptions { ram: Some(bytes), ..TenantOptions::default() };
    s.admin(machine, Request::Tenant(TenantRequest::Set { name: TENANT.to_owned(), options })).await.map(drop)
}

/// Besides the usual clients, one grows and reads split values, and keys that share their blocks.
pub async fn replicas_on_flash_agree_through_moves_and_changes_of_ram(s: Stage) -> ScenarioResult {
    let deadline = s.deadline();
    while let Err(why) = set_ram(&s, s.leader().await?, 128 << 20).await {
        expect(s.run.trace.now() < deadline, why)?;
        s.wait(100).await;
    }
    let (mut client, stage) = (s.caller(), s.clone());
    let changes = tokio::spawn(async move {
        while !stage.run.is_healed() && client.goes_on(150).await {
            let (key, field) = (client.chance.below(2), client.chance.below(30));
            client.ask(&format!("HSET split:{key} {field} {}; HLEN split:{}", "v".repeat(1500), 1 - key)).await;
            client.ask(&format!("APPEND {{leaf:{key}}}{} v; GET {{leaf:{key}}}{}", field % 5, field / 6)).await;
            if client.chance.one_in(8) {
                let (machine, bytes) = (*client.chance.pick(&stage.numbers()), client.chance.below(2) * (128 << 20));
                // Faults may reject it.
                let _ = set_ram(&stage, machine, bytes).await;
            }
        }
    });
    s.random_faults().await;
    changes.await.map_err(|error| error.to_string())?;
    has_read_flash(&s)
}

/// The loads of a link stage their keys on flash, and snapshots carry them.
pub async fn a_group_on_flash_follows_its_source(s: Stage) -> ScenarioResult {
    links::a_following_group_holds_a_state_of_its_source(s.clone()).await?;
    has_read_flash(&s)
}

/// Each read of the disk takes eight election timeouts.
pub async fn slow_flash_reads_cause_no_election(s: Stage) -> ScenarioResult {
    let (leader, mut client) = begin(&s).await?;
    run(&mut client, "MSET a 1 b 2 c 3").await?;
    until_info(&s, &mut client, "flash_data_bytes:0", false).await?;
    s.wait(1000).await;
    let elections = s.run.oracles.main.elections.count();
    let set_reads = |ms| s.run.machines().iter().for_each(|machine| machine.flash.read_ms.store(ms, Relaxed));
    set_reads(1000);
    for (machine, line) in [(leader, "GET a"), (s.others(leader)[0], "GET b"), (leader, "APPEND c 4")] {
        let began = s.run.trace.now();
        run(&mut s.connection(machine).await?, line).await?;
        expect(s.run.trace.now() - began >= Duration::from_secs(1), format!("{line} has not waited for the disk"))?;
    }
    s.wait(2000).await;
    set_reads(0);
    has(&mut client, "c", "34").await?;
    expect(s.run.oracles.main.elections.count() == elections, "another leader was elected")
}

/// A full disk keeps the keys in memory. Turning flash off and FLUSHALL each free the whole file.
pub async fn the_flash_file_fills_and_empties(s: Stage) -> ScenarioResult {
    let (leader, mut client) = begin(&s).await?;
    let (machine, large) = (s.machine(leader)?, "v".repeat(40_000));
    machine.flash.is_full.store(true, Relaxed);
    run(&mut client, &format!("MSET small 1 large {large}")).await?;
    until_info(&s, &mut client, "flash_last_write_status:err", true).await?;
    has(&mut client, "large", &large).await?;
    machine.flash.is_full.store(false, Relaxed);
    for line in ["CONFIG SET flash-test-budget -1", "FLUSHALL"] {
        run(&mut client, "CONFIG SET flash-test-budget 0").await?;
        // The first entry turns flash on, and the second one unloads the keys.
        run(&mut client, "INCR small").await?;
        run(&mut client, "INCR small").await?;
        until_info(&s, &mut client, "flash_file_used_bytes:0", false).await?;
        has(&mut client, "large", &large).await?;
        run(&mut client, line).await?;
        until_info(&s, &mut client, "flash_file_used_bytes:0", true).await?;
    }
    Ok(())
}

/// Each write loads a split value, changes one of its chunks, and unloads it. An incremental checkpoint must have all
/// of them.
pub async fn a_checkpoint_has_the_changes_of_a_value_in_flash(s: Stage) -> ScenarioResult {
    let (leader, mut client) = begin(&s).await?;
    let pairs = |count, value: &str| (0..count).map(|number| format!(" {number} {value}")).collect::<String>();
    run(&mut client, &format!("MSET{}", pairs(200, "v"))).await?;
    run(&mut client, &format!("HSET split{}", pairs(300, &"v".repeat(500)))).await?;
    // The first checkpoints are full.
    for round in 0..4 {
        for field in 0..4 {
            run(&mut client, &format!("HSET split {} new", 4 * round + field)).await?;
            s.wait(400).await;
        }
        s.admin(leader, Request::Snapshot).await?;
    }
    let kept = [s.client(leader).write(NOTES).await?];
    s.kill(leader)?;
    s.start(leader)?;
    s.leads_with(leader, &kept).await?;
    let mut client = s.connection(leader).await?;
    for field in 0..16 {
        let found = run(&mut client, &format!("HGET split {field}")).await?;
        expect(found.text() == Some(b"new"), format!("the checkpoint lacks the change of field {field}"))?;
    }
    Ok(())
}

/// The machines lose power while clients overwrite keys, checkpoints run, and cleaning moves the blocks of lists and of
/// keys that stay.
pub async fn power_cuts_during_cleaning_lose_no_key_on_flash(s: Stage) -> ScenarioResult {
    let (_, mut client) = begin(&s).await?;
    let value = |number: u64| format!("{number:04}").repeat(500);
    for number in 0..40 {
        run(&mut client, &format!("MSET kept:{number} {0} churn:{number} {0}", value(number))).await?;
        run(&mut client, &format!("RPUSH list {}", value(number))).await?;
    }

    let (mut caller, stage) = (s.caller(), s.clone());
    let churn = tokio::spawn(async move {
        while !stage.run.is_healed() && caller.goes_on(60).await {
            let number = caller.chance.below(40);
            caller.ask(&format!("SET churn:{number} {}", value(number))).await;
        }
    });
    s.random_faults().await;
    churn.await.map_err(|error| error.to_string())?;

    let (leader, mut client) = begin(&s).await?;
    for number in 0..40 {
        has(&mut client, &format!("kept:{number}"), &value(number)).await?;
        let found = run(&mut client, &format!("LINDEX list {number}")).await?;
        expect(found.text() == Some(value(number).as_bytes()), format!("element {number} is {found:?}"))?;
    }
    s.admin(leader, Request::Snapshot).await?;
    has_read_flash(&s)
}
