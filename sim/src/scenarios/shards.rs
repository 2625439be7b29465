//! Shards: transactions across them, and moves of buckets between them.
//!
//! The bank is a tenant that the oracles do not watch, so its scripts check it themselves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use madsim::net::NetSim;
use quorate::cluster::api::{Request, ShardRequest, TenantOptions, TenantRequest};
use quorate::resp::Reply;
use quorate_keyspace::cuts::{self, History};
use quorate_keyspace::slot_of;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::script::{ScenarioResult, Stage, expect, number_in, say};
use super::tenants::{PASSWORD, ask, ask_until, back_up, create};
use crate::faults::operator::with_shards;
use crate::plan::TENANT;
use crate::workloads::caller::Caller;

pub(super) const BANK: &str = "a";
/// Two in each of four shards. Their sum is 0.
pub(super) const ACCOUNTS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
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
pub(super) struct Bank {
    transfers: Arc<Transfers>,
    pub(super) tasks: Vec<JoinHandle<ScenarioResult>>,
}

impl Bank {
    pub(super) async fn open(s: &Stage, shards: usize) -> Result<Self, String> {
        create(s, BANK).await?;
        let zeros: String = ACCOUNTS.iter().map(|account| format!(" {account} 0")).collect();
        insist(s, &mut s.caller(), &format!("MSET transfers 0 token-a 0{zeros}")).await?;
        reshard(s, BANK, shards).await?;
        let transfers = Arc::new(Transfers::default());
        let clients = |_| {
            [tokio::spawn(transfer(s.clone(), transfers.clone())), tokio::spawn(audit(s.clone(), transfers.clone()))]
        };
        Ok(Self { tasks: (0..3).flat_map(clients).collect(), transfers })
    }

    pub(super) async fn stop_clients(&mut self) -> ScenarioResult {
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
        insist(s, &mut client, "FUNCTION FLUSH").await?;
        s.until("the ledgers of the shards agree", || ledgers_agree(s)).await
    }
}

/// Whether `quorate recover` would accept the states of the bank's leaders.
fn ledgers_agree(s: &Stage) -> bool {
    let (mut groups, mut histories) = (1, BTreeMap::<_, History>::new());
    for router in s.run.machines().into_iter().filter_map(|machine| machine.router(BANK)) {
        for shard in router.groups().into_iter().filter(|shard| shard.group().is_leader()) {
            groups = groups.max(router.groups().len());
            shard.engine().with(|view| histories.entry(shard.group().id()).or_default().observe(view, None));
        }
    }
    histories.len() == groups && cuts::find(histories, &BTreeMap::new()).is_ok()
}

/// All large keys have hash tags of the first shard. Its buckets move during the faults, while the bank works.
pub async fn skewed_hash_tags_end_balanced(s: Stage) -> ScenarioResult {
    let (mut bank, mut client) = (Bank::open(&s, 3).await?, s.caller());
    let keys = (0..).map(|tag| format!("{{{tag}}}large")).filter(|key| slot_of(key.as_bytes()) < 16384 / 3);
    let keys: Vec<String> = keys.take(60).collect();
    for key in &keys {
        let value = "v".repeat(client.chance.between(40_000, 70_000) as usize);
        insist(&s, &mut client, &format!("SELECT 1; SET {key} {value}")).await?;
    }
    s.random_faults().await;
    bank.stop_clients().await?;
    let deadline = s.deadline() + Duration::from_secs(60);
    loop {
        let list = s.admin(s.leader().await?, Request::Shards(ShardRequest::List)).await.unwrap_or_default();
        let shards = list["shards"].as_array().into_iter().flatten();
        let own = shards.filter(|shard| shard["tenant"] == format!("{BANK}:{}", shard["group"]));
        let sizes: Vec<u64> = own.filter_map(|shard| shard["bytes"].as_u64()).collect();
        let (mean, is_calm) = (sizes.iter().sum::<u64>() / 3, list["resharding"].as_array().is_none_or(Vec::is_empty));
        if is_calm && mean > 0 && sizes.iter().all(|size| *size <= mean * 13 / 10) {
            break;
        }
        expect(s.run.trace.now() < deadline, format!("the shards keep the sizes {sizes:?}: {list}"))?;
        s.wait(500).await;
    }
    let found = insist(&s, &mut client, &format!("SELECT 1; EXISTS {}", keys.join(" "))).await?;
    expect(found == Reply::Int(keys.len() as i64), format!("{found:?} large keys are left"))?;
    bank.inspect(&s).await
}

/// No read and no backup sees half of a transfer, and no transfer is lost or runs twice.
pub async fn a_bank_keeps_its_total_while_shards_come_and_go(s: Stage) -> ScenarioResult {
    let mut bank = Bank::open(&s, 4).await?;
    bank.tasks.extend([tokio::spawn(change_shards(s.clone())), tokio::spawn(take_backups(s.clone()))]);
    s.random_faults().await;
    bank.stop_clients().await?;
    for shards in [3, 1] {
        reshard(&s, BANK, shards).await?;
        bank.inspect(&s).await?;
    }
    Ok(())
}

/// Transfers stay whole while the bank changes its rules, with one shard or several. The rules move the tokens and the
/// counter.
pub async fn a_bank_keeps_its_total_while_its_colocation_rules_change(s: Stage) -> ScenarioResult {
    let mut bank = Bank::open(&s, 1).await?;
    let stage = s.clone();
    let changes = tokio::spawn(async move {
        let mut client = stage.caller();
        while !stage.run.is_healed() && client.goes_on(3000).await {
            let (number, rule) = (*client.chance.pick(&stage.numbers()), *client.chance.pick(&["t", "tr", "*-"]));
            if stage.admin(number, split_with_rule(rule)).await.is_ok() {
                stage.run.cover("changes of colocation rules");
            } else if client.chance.between(0, 3) == 0 {
                let _ = stage.admin(number, with_shards(BANK, 1)).await;
            }
        }
    });
    s.random_faults().await;
    changes.await.map_err(|error| error.to_string())?;
    for (shards, rule) in [(1, "tran"), (3, "token")] {
        reshard(&s, BANK, shards).await?;
        let deadline = s.deadline();
        while let Err(error) = s.admin(s.leader().await?, split_with_rule(rule)).await {
            expect(s.run.trace.now() < deadline, format!("the rules do not change: {error}"))?;
            s.wait(200).await;
        }
        reshard(&s, BANK, 3).await?;
    }
    bank.stop_clients().await?;
    bank.inspect(&s).await
}

fn split_with_rule(rule: &str) -> Request {
    let options = TenantOptions { colocate: Some(vec![rule.to_owned()]), shards: Some(3), ..TenantOptions::default() };
    Request::Tenant(TenantRequest::Set { name: BANK.to_owned(), options })
}

/// All members lose their power, each time at another step of a transaction. Chance alone seldom hits the moment at
/// which a decision is deleted.
pub async fn blackouts_leave_no_lock_and_no_half_transaction(s: Stage) -> ScenarioResult {
    let (mut bank, mut chance) = (Bank::open(&s, 3).await?, s.caller().chance);
    for round in 0..16 {
        let before = bank.transfers.acknowledged.load(Relaxed);
        s.until("transfers go on", || bank.transfers.acknowledged.load(Relaxed) > before + 5).await?;
        s.wait(chance.between(0, 200)).await;
        if round % 2 == 0 {
            until_a_decision_is_deleted(&s).await?;
        }
        s.numbers().into_iter().try_for_each(|number| s.cut_power(number))?;
        s.wait(10).await;
        s.numbers().into_iter().try_for_each(|number| s.start(number))?;
    }
    bank.stop_clients().await?;
    bank.inspect(&s).await
}

async fn until_a_decision_is_deleted(s: &Stage) -> ScenarioResult {
    let (deadline, mut known) = (s.deadline(), Vec::new());
    loop {
        let routers = s.run.machines().into_iter().filter_map(|machine| machine.router(BANK));
        let leaders = routers.flat_map(|router| router.groups()).filter(|shard| shard.group().is_leader());
        let decided: Vec<_> =
            leaders.flat_map(|shard| shard.engine().with(|view| Vec::from_iter(view.decided()))).collect();
        if known.iter().any(|id| !decided.contains(id)) {
            return Ok(());
        }
        expect(s.run.trace.now() < deadline, "no decision is deleted")?;
        known = decided;
        s.wait(1).await;
    }
}

/// A transaction does not lock all shards at one instant, so buckets can leave one that it has yet to lock.
pub async fn a_transaction_on_all_shards_misses_no_moving_bucket(s: Stage) -> ScenarioResult {
    let mut bank = Bank::open(&s, 1).await?;
    bank.stop_clients().await?;
    bank.transfers.is_over.store(false, Relaxed);
    bank.tasks.push(tokio::spawn(count_keys(s.clone(), bank.transfers.clone())));
    // A bucket rarely moves just between two locks of one transaction, so the scenario reshards many times.
    for shards in [4, 2, 4, 1].repeat(3) {
        reshard(&s, BANK, shards).await?;
    }
    bank.stop_clients().await?;
    bank.inspect(&s).await
}

/// Clients of all members want one key in transactions across shards. Those of its leader have no advantage, and reads
/// get through between them.
pub async fn transactions_on_one_hot_key_take_turns(s: Stage) -> ScenarioResult {
    take_turns(s, 360).await
}

/// Transactions on a hot key take turns even if each waits for seconds.
pub async fn transactions_keep_their_turn_on_slow_links(s: Stage) -> ScenarioResult {
    take_turns(s, 120).await
}

async fn take_turns(s: Stage, transactions: i64) -> ScenarioResult {
    const CLIENTS: usize = 12;
    reshard(&s, TENANT, 4).await?;
    s.run.until_placed().await?;
    // All connect first, so that none has a head start.
    let (mut clients, mut tasks) = (Vec::new(), Vec::new());
    for machine in s.numbers().into_iter().cycle().take(CLIENTS) {
        clients.push(s.connection(machine).await?);
    }
    for (number, mut client) in clients.into_iter().enumerate() {
        let own = format!("{{a}}{number}");
        tasks.push(tokio::spawn(async move {
            loop {
                let script = "return {redis.call('incr', KEYS[1]), redis.call('incr', KEYS[2])}";
                match say(&mut client, &["EVAL", script, "2", "b", &own]).await? {
                    Reply::Array(both) => match both[..] {
                        [Reply::Int(all), Reply::Int(own)] if all >= transactions => return Ok(own),
                        _ => continue,
                    },
                    other => return Err(format!("a transaction has returned {other:?}")),
                }
            }
        }));
    }
    for machine in s.numbers() {
        let (mut reader, mut counts) = (s.connection(machine).await?, Vec::new());
        while counts.len() < 8 {
            let reply = say(&mut reader, &["GET", "b"]).await?;
            expect(reply.error().is_none(), format!("a read has returned {reply:?}"))?;
            counts.extend(number_in(&reply));
        }
        // The clients of one machine may share a transaction.
        let overtaken = counts.windows(2).any(|pair| pair[1] > pair[0] + 3 * (CLIENTS / s.numbers().len()) as u64);
        expect(!overtaken, format!("transactions starve reads on machine {machine}: {counts:?}"))?;
    }
    let mut shares = Vec::new();
    for task in tasks {
        shares.push(task.await.map_err(|error| error.to_string())??);
    }
    s.note(format!("the clients have run {shares:?} transactions"));
    let fair = transactions / CLIENTS as i64;
    expect(
        shares.iter().all(|share| share.abs_diff(fair) <= 3),
        format!("the clients have run {shares:?} transactions"),
    )
}

/// Each change of the functions locks all shards. Although one is always waiting, clients of all members get through.
pub async fn a_series_of_locks_on_all_shards_starves_no_client(s: Stage) -> ScenarioResult {
    const ADMINS: usize = 6;
    reshard(&s, TENANT, 4).await?;
    s.run.until_placed().await?;
    let (changes, mut admins) = (Arc::new(Transfers::default()), Vec::<JoinHandle<ScenarioResult>>::new());
    for machine in s.numbers().into_iter().cycle().take(ADMINS) {
        let (mut admin, changes) = (s.connection(machine).await?, changes.clone());
        admins.push(tokio::spawn(async move {
            while !changes.is_over.load(Relaxed) {
                let reply = say(&mut admin, &["FUNCTION", "FLUSH"]).await?;
                expect(reply.error().is_none(), format!("a change has returned {reply:?}"))?;
                changes.acknowledged.fetch_add(1, Relaxed);
            }
            Ok(())
        }));
    }
    for (machine, key) in s.numbers().into_iter().cycle().zip(ACCOUNTS) {
        let mut client = s.connection(machine).await?;
        for words in [&["RPUSH", key, "1"][..], &["LLEN", key], &["BLPOP", key, "0"], &["DEL", key, "other"]] {
            let before = changes.acknowledged.load(Relaxed);
            let reply = say(&mut client, words).await?;
            let passed = changes.acknowledged.load(Relaxed) - before;
            let outcome = format!("{words:?} has returned {reply:?} after {passed} changes");
            s.note(&outcome);
            expect(reply.error().is_none() && passed < ADMINS as i64, outcome)?;
        }
    }
    changes.is_over.store(true, Relaxed);
    for admin in admins {
        admin.await.map_err(|error| error.to_string())??;
    }
    expect(changes.acknowledged.load(Relaxed) > ADMINS as i64, "clients have starved the changes")
}

/// The cluster grows from 3 to 30 members, over which the replicas of four shards spread.
pub async fn a_write_costs_no_more_in_a_larger_cluster(s: Stage) -> ScenarioResult {
    reshard(&s, TENANT, 4).await?;
    let mut first = None;
    for members in [3, 30] {
        while s.numbers().len() < members {
            let (new, _) = s.taken_in_by(s.leader().await?).await?;
            s.serves(new.number).await?;
        }
        s.run.until_placed().await?;
        let cost = cost_of_a_write(&s).await?;
        s.note(format!("{members} members: a write takes {:.2} messages and {:.2} syncs", cost[0], cost[1]));
        // The pings and polls of two windows differ. A message to each member would triple the cost.
        let is_alike = cost.iter().zip(*first.get_or_insert(cost)).all(|(now, first)| (1.0..first * 1.5).contains(now));
        expect(is_alike, format!("a write takes {cost:?} messages and syncs, and took {first:?}"))?;
    }
    Ok(())
}

/// What single writes at the leaders of all shards add to the messages and the syncs of the whole cluster.
async fn cost_of_a_write(s: &Stage) -> Result<[f64; 2], String> {
    const WRITES: usize = 170;
    /// A multiple of the periods of heartbeats and reports, which take place anyway.
    const WINDOW: Duration = Duration::from_secs(8);
    let counts = || {
        let syncs = s.run.machines().iter().map(|machine| machine.syncs.load(Relaxed)).sum();
        [NetSim::current().stat().msg_count, syncs]
    };
    let mut clients = Vec::new();
    for key in ACCOUNTS {
        let leads = || s.run.machines().into_iter().find(|machine| machine.leads_slot(slot_of(key.as_bytes())));
        clients.push((key, s.connection(leads().ok_or("a shard has no leader")?.number).await?));
    }
    let (before, window) = (counts(), sleep(WINDOW));
    for (key, client) in &mut clients {
        for _ in 0..WRITES {
            expect(say(client, &["SET", key, "1"]).await?.error().is_none(), "a write has failed")?;
        }
    }
    expect(!window.is_elapsed(), "the writes take longer than the window")?;
    window.await;
    let busy = counts();
    sleep(WINDOW).await;
    let idle = counts();
    Ok([0, 1].map(|at| {
        (busy[at] - before[at]).saturating_sub(idle[at] - busy[at]) as f64 / (WRITES * ACCOUNTS.len()) as f64
    }))
}

/// Repeats a command until it succeeds.
pub(super) async fn insist(s: &Stage, client: &mut Caller, command: &str) -> Result<Reply, String> {
    ask_until(s, client, BANK, command, s.deadline()).await
}

/// Returns when a tenant has this many shards.
pub(super) async fn reshard(s: &Stage, tenant: &str, shards: usize) -> ScenarioResult {
    let (deadline, mut is_set) = (s.deadline() + Duration::from_secs(120), false);
    loop {
        let request = if is_set { Request::Shards(ShardRequest::List) } else { with_shards(tenant, shards) };
        let answer = s.admin(s.leader().await?, request).await;
        match &answer {
            Ok(list) if is_set && list["resharding"].as_array().is_none_or(Vec::is_empty) => return Ok(()),
            _ => is_set |= answer.is_ok(),
        }
        expect(s.run.trace.now() < deadline, format!("{tenant} does not get {shards} shards: {answer:?}"))?;
        s.wait(200).await;
    }
}

pub(super) async fn change_shards(s: Stage) -> ScenarioResult {
    let mut client = s.caller();
    while !s.run.is_healed() && client.goes_on(4000).await {
        let (number, shards) = (*client.chance.pick(&s.numbers()), client.chance.between(1, 5) as usize);
        if s.admin(number, with_shards(BANK, shards)).await.is_ok() {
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

/// Locks all shards again and again.
async fn count_keys(s: Stage, transfers: Arc<Transfers>) -> ScenarioResult {
    let mut client = s.caller();
    while !transfers.is_over.load(Relaxed) {
        s.wait(client.chance.between(1, 10)).await;
        if let Some(Reply::Array(replies)) = ask(&mut client, BANK, "MULTI; DBSIZE; INCRBY transfers 0; EXEC").await {
            expect(replies[0] == Reply::Int(KEYS), format!("the bank has {:?} keys", replies[0]))?;
            s.run.cover("transactions on all shards");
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
