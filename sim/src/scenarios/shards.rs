//! Shards: transactions across them, and moves of buckets between them.
//!
//! The oracles watch only `default`, so the script checks its tenant itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use quorate::admin::api::{Request, ShardRequest, TenantOptions, TenantRequest};
use quorate::resp::Reply;
use tokio::task::JoinHandle;

use super::script::{ScenarioResult, Stage, expect};
use super::tenants::{PASSWORD, ask, back_up, create};
use crate::workloads::caller::Caller;

const BANK: &str = "a";
/// Two in each of four shards. Their sum is 0.
const ACCOUNTS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
/// The accounts, the number of transfers, and a token that changes its name.
const KEYS: i64 = 10;
const TRANSFER: &str = "redis.call('decr',KEYS[1])redis.call('incr',KEYS[2])return(redis.call('incr',KEYS[3]))";

/// Numbers of transfers.
#[derive(Default)]
struct Transfers {
    sent: AtomicI64,
    acknowledged: AtomicI64,
    is_over: AtomicBool,
}

/// A tenant whose clients transfer and audit.
struct Bank {
    transfers: Arc<Transfers>,
    tasks: Vec<JoinHandle<ScenarioResult>>,
}

impl Bank {
    async fn open(s: &Stage, shards: usize) -> Result<Self, String> {
        create(s, BANK).await?;
        let zeros: String = ACCOUNTS.iter().map(|account| format!(" {account} 0")).collect();
        insist(s, &mut s.caller(), &format!("MSET transfers 0 token-a 0{zeros}")).await?;
        reshard(s, shards).await?;
        let transfers = Arc::new(Transfers::default());
        let clients = |_| {
            [tokio::spawn(transfer(s.clone(), transfers.clone())), tokio::spawn(audit(s.clone(), transfers.clone()))]
        };
        Ok(Self { tasks: (0..3).flat_map(clients).collect(), transfers })
    }

    async fn stop_clients(&mut self) -> ScenarioResult {
        self.transfers.is_over.store(true, Relaxed);
        for task in self.tasks.drain(..) {
            task.await.map_err(|error| error.to_string())??;
        }
        Ok(())
    }

    /// Checks the accounts, and that no lock is left.
    async fn inspect(&self, s: &Stage) -> ScenarioResult {
        let (mut client, least) = (s.caller(), self.transfers.acknowledged.load(Relaxed));
        check(&insist(s, &mut client, &balances()).await?, least, &self.transfers)?;
        let keys = insist(s, &mut client, "DBSIZE").await?;
        expect(keys == Reply::Int(KEYS), format!("the bank has {keys:?} keys"))?;
        // This locks each shard as a whole.
        insist(s, &mut client, "FUNCTION FLUSH").await.map(drop)
    }
}

/// No read and no backup sees half of a transfer, and no transfer is lost or runs twice.
pub async fn a_bank_keeps_its_total_while_shards_come_and_go(s: Stage) -> ScenarioResult {
    let mut bank = Bank::open(&s, 4).await?;
    bank.tasks.extend([tokio::spawn(change_shards(s.clone())), tokio::spawn(take_backups(s.clone()))]);
    s.random_faults().await;
    bank.stop_clients().await?;
    for shards in [3, 1] {
        reshard(&s, shards).await?;
        bank.inspect(&s).await?;
    }
    Ok(())
}

/// All members lose their power, each time at another step of a transaction.
pub async fn blackouts_leave_no_lock_and_no_half_transaction(s: Stage) -> ScenarioResult {
    let (mut bank, mut chance) = (Bank::open(&s, 3).await?, s.caller().chance);
    for _ in 0..12 {
        let before = bank.transfers.acknowledged.load(Relaxed);
        s.until("transfers go on", || bank.transfers.acknowledged.load(Relaxed) > before + 5).await?;
        s.wait(chance.between(0, 200)).await;
        s.numbers().into_iter().try_for_each(|number| s.cut_power(number))?;
        s.wait(10).await;
        s.numbers().into_iter().try_for_each(|number| s.start(number))?;
    }
    bank.stop_clients().await?;
    bank.inspect(&s).await
}

/// Repeats a command until it succeeds.
async fn insist(s: &Stage, client: &mut Caller, command: &str) -> Result<Reply, String> {
    let deadline = s.deadline();
    loop {
        match ask(client, BANK, command).await {
            Some(reply) => return Ok(reply),
            None => expect(s.run.trace.now() < deadline, format!("{command} does not succeed"))?,
        }
        s.wait(20).await;
    }
}

fn with_shards(shards: usize) -> Request {
    let options = TenantOptions { shards: Some(shards), ..TenantOptions::default() };
    Request::Tenant(TenantRequest::Set { name: BANK.to_owned(), options })
}

/// Returns when the bank has this many shards.
async fn reshard(s: &Stage, shards: usize) -> ScenarioResult {
    let (deadline, mut is_set) = (s.deadline() + Duration::from_secs(120), false);
    loop {
        let request = if is_set { Request::Shards(ShardRequest::List) } else { with_shards(shards) };
        let answer = s.admin(s.leader().await?, request).await;
        match &answer {
            Ok(list) if is_set && list["resharding"].as_array().is_none_or(Vec::is_empty) => return Ok(()),
            _ => is_set |= answer.is_ok(),
        }
        expect(s.run.trace.now() < deadline, format!("the bank does not get {shards} shards: {answer:?}"))?;
        s.wait(200).await;
    }
}

async fn change_shards(s: Stage) -> ScenarioResult {
    let mut client = s.caller();
    while !s.run.is_healed() && client.goes_on(4000).await {
        let (number, shards) = (*client.chance.pick(&s.numbers()), client.chance.between(1, 5) as usize);
        if s.admin(number, with_shards(shards)).await.is_ok() {
            s.run.cover("changes of the number of shards");
        }
    }
    Ok(())
}

async fn transfer(s: Stage, transfers: Arc<Transfers>) -> ScenarioResult {
    let mut client = s.caller();
    while !transfers.is_over.load(Relaxed) {
        s.wait(client.chance.between(1, 30)).await;
        let (from, to) = (*client.chance.pick(&ACCOUNTS), *client.chance.pick(&ACCOUNTS));
        let commands = match client.chance.between(0, 9) {
            0 | 1 => {
                ask(&mut client, BANK, &format!("RENAME token-{from} token-{to}")).await;
                continue;
            }
            2 | 3 => format!("EVAL {TRANSFER} 3 {from} {to} transfers"),
            // This locks whole shards.
            4 => format!("MULTI; DECR {from}; DBSIZE; INCR {to}; INCR transfers; EXEC"),
            _ => format!("MULTI; DECR {from}; INCR {to}; INCR transfers; EXEC"),
        };
        let login = client.ask(&format!("AUTH {BANK}.default {PASSWORD}")).await;
        if login.is_none_or(|replies| replies.iter().any(|reply| reply.error().is_some())) {
            continue;
        }
        transfers.sent.fetch_add(1, Relaxed);
        let replies = client.send(&commands, Duration::from_secs(3)).await.unwrap_or_default();
        let is_done = match replies.last() {
            Some(Reply::Array(replies)) => {
                let keys = replies.get(1).filter(|_| replies.len() == 4);
                expect(keys.is_none_or(|keys| *keys == Reply::Int(KEYS)), format!("the bank has {keys:?} keys"))?;
                true
            }
            last => matches!(last, Some(Reply::Int(_))),
        };
        if is_done {
            transfers.acknowledged.fetch_add(1, Relaxed);
            s.run.cover("transfers across shards");
        } else {
            client.connection = None;
        }
    }
    Ok(())
}

fn balances() -> String {
    format!("MGET {} transfers", ACCOUNTS.join(" "))
}

/// Checks the reply to [`balances`]. `least` transfers were acknowledged before it was sent.
fn check(reply: &Reply, least: i64, transfers: &Transfers) -> ScenarioResult {
    let number = |reply: &Reply| str::from_utf8(reply.text()?).ok()?.parse::<i64>().ok();
    let numbers = if let Reply::Array(all) = reply { all.iter().map(number).collect() } else { None };
    let mut numbers: Vec<i64> = numbers.ok_or_else(|| format!("an account is missing: {reply:?}"))?;
    let (count, most) = (numbers.pop().unwrap_or(-1), transfers.sent.load(Relaxed));
    expect(numbers.iter().sum::<i64>() == 0, format!("the accounts have {numbers:?}"))?;
    expect((least..=most).contains(&count), format!("{count} transfers have run, not {least} to {most}"))
}

async fn audit(s: Stage, transfers: Arc<Transfers>) -> ScenarioResult {
    let mut client = s.caller();
    while !transfers.is_over.load(Relaxed) {
        s.wait(client.chance.between(1, 30)).await;
        let least = transfers.acknowledged.load(Relaxed);
        if let Some(reply) = ask(&mut client, BANK, &balances()).await {
            check(&reply, least, &transfers)?;
            s.run.cover("reads across shards");
        }
    }
    Ok(())
}

async fn take_backups(s: Stage) -> ScenarioResult {
    let mut client = s.caller();
    while !s.run.is_healed() && client.goes_on(2000).await {
        if let Some((keys, _)) = back_up(&s, *client.chance.pick(&s.numbers())).await {
            expect(keys == KEYS, format!("a backup of the bank has {keys} keys"))?;
            s.run.cover("backups of several shards");
        }
    }
    Ok(())
}
