//! A tenant whose clients keep running into its quota. The oracles compare its replicas after each entry, and so after
//! each rollback.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use quorate::cluster::api::{Request, TenantOptions, TenantRequest};

use super::script::{ScenarioResult, Stage, expect, say};
use crate::plan::TENANT;
use crate::workloads::client::Connection;
use crate::world::machine::CLIENT_PORT;

/// The ceiling is twice as high.
const QUOTA: u64 = 24 << 10;
const CONNECT: Duration = Duration::from_secs(1);
/// Sessions let it run above the quota, because it deletes first.
const REFILL: &str = "redis.call('del',KEYS[1])return(redis.call('set',KEYS[1],string.rep('x',ARGV[1])))";

/// Replicas roll back the same writes, whether they have restarted or not, and no write to several shards is half done.
pub async fn replicas_agree_at_a_full_quota(s: Stage) -> ScenarioResult {
    set_quota(&s, QUOTA).await?;
    let rollbacks = Arc::new(AtomicU64::new(0));
    let clients = [(); 3].map(|()| tokio::spawn(fill(s.clone(), rollbacks.clone())));
    s.until("a write is rolled back", || rollbacks.load(Relaxed) > 0).await?;
    s.random_faults().await;
    for client in clients {
        client.await.map_err(|error| error.to_string())??;
    }
    // The final checks write too.
    set_quota(&s, 0).await
}

/// Writes stay linearizable while their clients wait for the tenant's caps, and large ones for its share of the log.
pub async fn a_capped_tenant_shares_the_log_with_a_neighbour(s: Stage) -> ScenarioResult {
    let caps = |max_requests, max_write_bytes| TenantOptions {
        max_requests: Some(max_requests),
        max_write_bytes: Some(max_write_bytes),
        ..TenantOptions::default()
    };
    set(&s, caps(20, 4 * QUOTA)).await?;
    let neighbour = tokio::spawn(write_to_default(s.clone()));
    let large_writes = [(); 2].map(|()| tokio::spawn(fill(s.clone(), Arc::default())));

    s.random_faults().await;

    for client in large_writes {
        client.await.map_err(|error| error.to_string())??;
    }
    let writes = neighbour.await.map_err(|error| error.to_string())?;
    expect(writes > 0, "the neighbour has never written")?;
    set(&s, caps(0, 0)).await
}

/// Returns the number of its acknowledged writes.
async fn write_to_default(s: Stage) -> usize {
    let mut writes = 0;
    for machine in s.numbers().into_iter().cycle().take_while(|_| !s.run.is_healed()) {
        if let Some(mut connection) = Connection::open_at(&s.run.plan, machine, CLIENT_PORT, CONNECT).await {
            let reply = say(&mut connection, &["INCR", "neighbour"]).await;
            writes += usize::from(reply.is_ok_and(|reply| reply.error().is_none()));
        }
        s.wait(200).await;
    }
    writes
}

async fn set_quota(s: &Stage, bytes: u64) -> ScenarioResult {
    let (maxmemory, local_memory) = (Some(bytes), Some(64 << 20));
    set(s, TenantOptions { maxmemory, local_memory, enforce: Some(true), ..TenantOptions::default() }).await
}

async fn set(s: &Stage, options: TenantOptions) -> ScenarioResult {
    let deadline = s.deadline();
    loop {
        let options = options.clone();
        match s.admin(s.leader().await?, Request::Tenant(TenantRequest::Set { name: TENANT.to_owned(), options })).await
        {
            Err(_) if s.run.trace.now() < deadline => s.wait(100).await,
            set => return set.map(drop),
        }
    }
}

async fn fill(s: Stage, rollbacks: Arc<AtomicU64>) -> ScenarioResult {
    let mut client = s.caller();
    while !s.run.is_healed() && client.goes_on(100).await {
        let [key, other] = [(); 2].map(|()| format!("fill:{}", client.chance.below(6)));
        let (size, id) = (client.chance.between(1, 2 * QUOTA), client.chance.below(1 << 30));
        let value = "v".repeat(size as usize / 3);
        let text = match client.chance.below(12) {
            0 | 1 => format!("EVAL {REFILL} 1 {key} {size}"),
            2 => format!("SETRANGE {key} {size} x"),
            3 => format!("COPY {key} {other} REPLACE"),
            4 => format!("HSET {key} {id} {value}; SADD {other} {id}{value}"),
            5 => format!("RPUSH {key} {value} {value} {value}; LPOP {other}"),
            6 => format!("CLIENT IDEMPOTENCY-KEY {id}; APPEND {key} {value}"),
            7 => format!("MULTI; DEL {key}; SETBIT {other} {} 1; EXEC", 8 * size),
            8 => format!("MSET pair:a {id}{value} pair:b {id}{value} pair:c {id}{value}"),
            9 => "MGET pair:a pair:b pair:c".to_owned(),
            10 => "DEL pair:a pair:b pair:c".to_owned(),
            _ => format!("DEL {key} {other}"),
        };
        for reply in client.ask(&text).await.unwrap_or_default() {
            if reply.error().is_some_and(|error| error.starts_with(b"OOM command not allowed: it would exceed")) {
                rollbacks.fetch_add(1, Relaxed);
                s.run.cover("writes refused at the ceiling");
            } else if let Some(values) = reply.elements().filter(|_| text.starts_with("MGET")) {
                expect(values.windows(2).all(|two| two[0] == two[1]), "MSET or DEL has changed only some keys")?;
            }
        }
    }
    Ok(())
}
