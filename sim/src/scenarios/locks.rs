//! The locks of transactions across shards: how long they last, and which requests share them.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::resp::Reply;
use quorate_keyspace::entry::encode_ping_unit;
use quorate_keyspace::steps::Step;
use quorate_keyspace::{ShardLock, slot_of};
use tokio::task::JoinHandle;

use super::script::{ScenarioResult, Stage, expect, number_in, say};
use super::shards::reshard;
use super::tenants::{back_up, create, log_in};
use crate::plan::TENANT;
use crate::record::coverage;
use crate::workloads::client::Connection;

/// Returns the reply to a command unless it is an error.
async fn run(client: &mut Connection, line: &str) -> Result<Reply, String> {
    let reply = say(client, &Vec::from_iter(line.split(' '))).await?;
    expect(reply.error().is_none(), format!("{line:.40} has returned {reply:?}"))?;
    Ok(reply)
}

/// The oracle of strict serializability checks the order of the clients' pipelines.
pub async fn pipelines_keep_their_order_through_moves_and_failovers(s: Stage) -> ScenarioResult {
    reshard(&s, TENANT, 4).await?;
    s.random_faults().await;
    let count = || s.run.seen.lock().counts().get(coverage::LONG_PIPELINES).copied().unwrap_or(0);
    s.until("clients have sent pipelines", || count() >= 20).await
}

/// With `pipeline-order key`, the commands of a pipeline keep their order for each key.
pub async fn pipelines_keep_the_order_of_each_key_through_moves_and_failovers(s: Stage) -> ScenarioResult {
    pipelines_keep_their_order_through_moves_and_failovers(s).await
}

/// Pipelines keep their order while a CPU limit stops each member for most of the time, so that entries wait to grow.
pub async fn pipelines_keep_their_order_on_members_that_lack_cpu_time(s: Stage) -> ScenarioResult {
    reshard(&s, TENANT, 4).await?;
    let limit = async {
        let mut has_lagged = false;
        while !s.run.is_healed() {
            for machine in s.run.machines() {
                has_lagged |= machine.group().is_some_and(|group| group.is_under_pressure());
                machine.is_busy(Duration::from_millis(20));
                s.wait(6).await;
            }
        }
        has_lagged
    };

    let (has_lagged, ()) = tokio::join!(limit, s.random_faults());
    expect(has_lagged, "no member has noticed its limit")?;
    let is_calm = || s.run.machines().iter().filter_map(|one| one.group()).all(|group| !group.is_under_pressure());
    s.until("batches wait no longer", is_calm).await
}

/// One write to each shard in turn takes longer than a second, which was the lifetime of all locks below level 5.
pub async fn transactions_on_many_shards_commit_with_slow_disks(s: Stage) -> ScenarioResult {
    const SHARDS: usize = 32;
    const KEYS: i64 = 400;
    create(&s, "a").await?;
    reshard(&s, "a", SHARDS).await?;
    s.run.until_placed().await?;
    let mut client = log_in(&s, 1, "a").await?;
    let set_syncs = |most_us| s.run.machines().iter().for_each(|machine| machine.sync_us.store(most_us, Relaxed));
    set_syncs(90_000);
    let began = s.run.trace.now();
    for _ in 0..SHARDS {
        run(&mut client, "SET k1 1").await?;
    }
    expect(s.run.trace.now() - began > Duration::from_secs(1), "the disks are not slow enough")?;
    let keys = |value: &str| (0..KEYS).map(|number| format!(" k{number}{value}")).collect::<String>();
    run(&mut client, &format!("MSET{}", keys(" 1"))).await?;
    let backup = back_up(&s, 1).await;
    expect(backup.is_some_and(|(keys, _)| keys == KEYS), format!("the backup has {backup:?} keys"))?;
    expect(run(&mut client, &format!("DEL{}", keys(""))).await? == Reply::Int(KEYS), "DEL has missed keys")?;
    for line in ["ACL SETUSER eve on", "SCRIPT LOAD return(1)", "FLUSHALL"] {
        run(&mut client, line).await?;
    }
    set_syncs(s.run.plan.tuning.sync_us);
    Ok(())
}

/// A dead member has left a lock with a long lifetime. A transaction waits for it at its coordinator. If it had locked
/// its other shard meanwhile, that would give up, and the coordinator would commit alone.
pub async fn a_transaction_waits_out_the_lifetime_of_a_lock(s: Stage) -> ScenarioResult {
    const LIFETIME_MS: u64 = 2500;
    reshard(&s, TENANT, 4).await?;
    s.run.until_placed().await?;
    let (machine, mut client) = (s.machine(1)?, s.connection(2).await?);
    let router = machine.router(TENANT).ok_or("the tenant is not loaded")?;
    let slots = ["a", "b"].map(|key| slot_of(key.as_bytes()));
    let slot = slots.into_iter().min_by_key(|slot| router.of_slot(*slot).group().id()).unwrap_or(0);
    let node = madsim::runtime::Handle::current().get_node(machine.node_id()).ok_or("the machine has no node")?;
    let began = s.run.trace.now();
    let locked = node.spawn(async move {
        let (shard, part) = (router.of_slot(slot), encode_ping_unit());
        let (coordinator, slots, lifetime_ms) = (shard.group().id(), Some(vec![slot]), Some(LIFETIME_MS));
        let lock = ShardLock { coordinator, slots, part: &part, lifetime_ms, ..ShardLock::default() };
        shard.step(&Step::TakeLock(1, lock, Vec::new())).await.is_ok()
    });
    expect(locked.await.unwrap_or(false), "the lock was not taken")?;
    run(&mut client, "MSET a 1 b 1").await?;
    expect(s.run.trace.now() - began > Duration::from_millis(LIFETIME_MS), "the lock has ended early")?;
    expect(run(&mut client, "EXISTS a b").await? == Reply::Int(2), "half of the transaction has run")
}

/// Clients of one member want the same keys, so they share transactions. Only every other one may run DECR.
pub async fn requests_that_share_a_transaction_keep_their_users(s: Stage) -> ScenarioResult {
    const CLIENTS: u64 = 6;
    const TURNS: u64 = 20;
    const SCRIPT: &str = "redis.call('incr',KEYS[1])return(redis.pcall('decr',KEYS[2]))";
    reshard(&s, TENANT, 4).await?;
    s.run.until_placed().await?;
    let mut admin = s.connection(1).await?;
    run(&mut admin, "ACL SETUSER eve on >x ~* +@all -decr").await?;
    let mut tasks = Vec::<JoinHandle<ScenarioResult>>::new();
    for may_decrease in (0..CLIENTS).map(|number| number % 2 == 0) {
        let mut client = s.connection(1).await?;
        tasks.push(tokio::spawn(async move {
            if !may_decrease {
                run(&mut client, "AUTH eve x").await?;
            }
            for _ in 0..TURNS {
                let reply = say(&mut client, &["EVAL", SCRIPT, "2", "a", "b"]).await?;
                expect(reply.error().is_none() == may_decrease, format!("the script has returned {reply:?}"))?;
            }
            Ok(())
        }));
    }
    for task in tasks {
        task.await.map_err(|error| error.to_string())??;
    }
    let runs = number_in(&run(&mut admin, "GET a").await?);
    expect(runs == Some(CLIENTS * TURNS), format!("the script has run {runs:?} times"))
}

/// The clients of `workloads/instants.rs` check their own replies: with one shard, with four, and while the disks are
/// slow.
pub async fn listings_and_queries_show_one_instant(s: Stage) -> ScenarioResult {
    let count = || s.run.seen.lock().counts().get(coverage::INSTANTS).copied().unwrap_or(0);
    for (shards, sync_us, checks) in [(1, 2000, 50), (4, 2000, 300), (4, 30_000, 100)] {
        reshard(&s, TENANT, shards).await?;
        s.run.machines().iter().for_each(|machine| machine.sync_us.store(sync_us, Relaxed));

        for _ in 0..checks {
            let before = count();
            s.until("a client has checked an instant", || count() > before).await?;
        }
    }
    Ok(())
}

/// The clients of `workloads/listings.rs` check their own replies. Slow disks keep the locks of the other shards for
/// longer.
pub async fn listings_include_the_transactions_that_a_client_has_seen(s: Stage) -> ScenarioResult {
    reshard(&s, TENANT, 4).await?;
    s.run.until_placed().await?;
    s.run.machines().iter().for_each(|machine| machine.sync_us.store(30_000, Relaxed));

    let count = || s.run.seen.lock().counts().get(coverage::LISTINGS).copied().unwrap_or(0);
    for _ in 0..40 {
        let before = count();
        s.until("a client has listed keys", || count() > before).await?;
    }
    Ok(())
}
