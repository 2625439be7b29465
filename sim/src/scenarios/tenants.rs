//! Tenants: groups that follow the catalog, sleep, and share its log.
//!
//! The oracles watch only `default`, so these scripts check the tenants themselves. A writer adds the keys `k1`, `k2`
//! and so on, each until it is acknowledged. The number of keys then tells what a tenant holds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use quorate::backup::ClusterCut;
use quorate::cluster::api::{Request, TenantOptions, TenantRequest};
use quorate::resp::Reply;
use quorate_keyspace::View;

use super::script::{ScenarioResult, Stage, expect, say};
use crate::invariants::convergence;
use crate::plan::TENANT;
use crate::workloads::caller::Caller;
use crate::workloads::client::Connection;

pub(super) const PASSWORD: &str = "sesame";
/// Longer than any leader stays awake.
const NAP_MS: u64 = 1200;

/// Two tenants keep their writes and agree with their backups, while a third one is deleted and created again and
/// again.
pub async fn tenants_keep_their_writes_under_random_faults(s: Stage) -> ScenarioResult {
    for name in ["a", "b"] {
        create(&s, name).await?;
    }
    let (acknowledged, is_over) = (Arc::new(AtomicI64::new(0)), Arc::new(AtomicBool::new(false)));
    let tasks = [
        tokio::spawn(write_in_turn(s.clone(), acknowledged.clone(), is_over.clone())),
        tokio::spawn(read_now_and_then(s.clone(), acknowledged.clone())),
        tokio::spawn(take_backups(s.clone(), acknowledged.clone())),
        tokio::spawn(come_and_go(s.clone())),
    ];
    s.random_faults().await;
    let before = acknowledged.load(Relaxed);
    s.until("both tenants accept writes again", || acknowledged.load(Relaxed) > before + 1).await?;
    is_over.store(true, Relaxed);
    for task in tasks {
        task.await.map_err(|error| error.to_string())??;
    }
    let keys = acknowledged.load(Relaxed) as u64;
    for (name, number) in ["a", "b"].into_iter().flat_map(|name| s.numbers().into_iter().map(move |at| (name, at))) {
        let machine = s.machine(number)?;
        let is_whole = || machine.tenant(name).is_some_and(|tenant| tenant.engine().known(View::keys) == keys);
        s.until(&format!("machine {number} has all {keys} keys of {name}"), is_whole).await?;
    }
    let deadline = s.deadline() + convergence::PLACED;
    while let Some(why) = s.run.misplaced().await {
        expect(s.run.trace.now() < deadline, why)?;
        s.wait(100).await;
    }
    Ok(())
}

/// `acknowledged` is the number of keys that both tenants have at least.
async fn write_in_turn(s: Stage, acknowledged: Arc<AtomicI64>, is_over: Arc<AtomicBool>) -> ScenarioResult {
    let (mut client, deadline) = (s.caller(), s.deadline() + 2 * s.run.plan.duration);
    while !is_over.load(Relaxed) {
        let next = acknowledged.load(Relaxed) + 1;
        for name in ["a", "b"] {
            while ask(&mut client, name, &format!("SET k{next} {name}")).await.is_none() {
                expect(s.run.trace.now() < deadline, format!("{name} accepts no write"))?;
                s.wait(20).await;
            }
        }
        acknowledged.store(next, Relaxed);
        s.run.cover("writes of tenants");
        s.wait(if client.chance.one_in(25) { NAP_MS } else { 1 }).await;
    }
    Ok(())
}

async fn read_now_and_then(s: Stage, acknowledged: Arc<AtomicI64>) -> ScenarioResult {
    let mut client = s.caller();
    while !s.run.is_healed() && client.goes_on(NAP_MS).await {
        let (name, least) = (*client.chance.pick(&["a", "b"]), acknowledged.load(Relaxed).max(1));
        let is_due = acknowledged.load(Relaxed) > 0;
        if let Some(reply) = ask(&mut client, name, &format!("GET k{least}")).await.filter(|_| is_due) {
            expect(reply.text() == Some(name.as_bytes()), format!("k{least} of {name} is {reply:?}"))?;
            s.run.cover("reads of tenants");
        }
    }
    Ok(())
}

async fn take_backups(s: Stage, acknowledged: Arc<AtomicI64>) -> ScenarioResult {
    let mut chance = s.caller().chance;
    while !s.run.is_healed() {
        tokio::time::sleep(chance.millis(200, 2000)).await;
        let (number, least) = (*chance.pick(&s.numbers()), acknowledged.load(Relaxed));
        if let Some((a, b)) = back_up(&s, number).await {
            expect(
                b >= least && (a == b || a == b + 1),
                format!("after {least} keys, a backup has {a} of a and {b} of b"),
            )?;
            s.run.cover("backups of several tenants");
        }
    }
    Ok(())
}

/// The numbers of keys of `a` and `b` in a backup of that machine.
pub(super) async fn back_up(s: &Stage, number: usize) -> Option<(i64, i64)> {
    let machine = s.machine(number).ok()?;
    let member = machine.tenant("a").and(machine.member())?;
    let node = madsim::runtime::Handle::current().get_node(machine.built()?).filter(|_| machine.is_on())?;
    let cut = node.spawn(async move { ClusterCut::of_member(&member).await }).await.ok()?.ok()??;
    let of = |name: &str| {
        // Its further shards follow it.
        let mut parts = cut.tenants.iter().skip_while(|(tenant, _)| tenant.name != name);
        let home = parts.next().into_iter().chain(parts.take_while(|(tenant, _)| tenant.shard_of.is_some()));
        home.map(|(_, state)| state.keys() as i64).reduce(|sum, keys| sum + keys).unwrap_or(-1)
    };
    Some((of("a"), of("b")))
}

/// A new tenant has nothing of a deleted one with its name.
async fn come_and_go(s: Stage) -> ScenarioResult {
    let mut client = s.caller();
    let mut is_new = true;
    while !s.run.is_healed() && client.goes_on(500).await {
        let number = *client.chance.pick(&s.numbers());
        if s.admin(number, creation("c")).await.is_ok() {
            let found = ask(&mut client, "c", "INCR uses").await.filter(|_| is_new);
            expect(found.is_none_or(|uses| uses == Reply::Int(1)), "a new tenant has a key of a deleted one")?;
            s.run.cover("tenants created under faults");
        }
        is_new =
            s.admin(number, Request::Tenant(TenantRequest::Delete { name: "c".into(), group: None })).await.is_ok();
    }
    Ok(())
}

/// The others elect a new leader, of which the old one knows nothing. It leads `default` too, and takes no backup.
pub async fn a_sleeping_leader_that_is_cut_off_serves_no_old_value(s: Stage) -> ScenarioResult {
    create(&s, "a").await?;
    let old = leader_of(&s, "a", 0).await?;
    s.hand_over(old).await?;
    let mut there = log_in(&s, old, "a").await?;
    say(&mut there, &["SET", "k", "old"]).await?;
    let term = s.machine(old)?.tenant("a").ok_or("it is gone")?.group().status().await.term;
    s.wait(10 * NAP_MS).await;
    let status = s.machine(old)?.tenant("a").ok_or("it is gone")?.group().status().await;
    expect((status.term, status.leader) == (term, Some(s.id(old)?)), "an idle tenant had an election")?;

    // A pause keeps it from noticing that the others are gone.
    s.pause(old)?;
    s.cut(&[old], &s.others(old))?;
    let new = leader_of(&s, "a", old).await?;
    let written = say(&mut log_in(&s, new, "a").await?, &["SET", "k", "new"]).await?;
    expect(written.error().is_none(), format!("the new leader replied {written:?}"))?;
    there.send(&[vec!["GET".to_owned(), "k".to_owned()]]).await?;
    let stage = s.clone();
    let backup = tokio::spawn(async move { back_up(&stage, old).await });
    s.wait(20).await;
    s.resume(old)?;
    let read = there.reply(Duration::from_secs(6)).await?;
    expect(read.error().is_some(), format!("the old leader replied {read:?}"))?;
    expect(matches!(backup.await, Ok(None)), "the old leader has taken a backup")?;
    s.mend()
}

/// The write takes many election timeouts, in which the leader gets no other request.
pub async fn a_slow_write_does_not_delay_the_reads_of_its_tenant(s: Stage) -> ScenarioResult {
    let leader = leader_of(&s, TENANT, 0).await?;
    let (mut slow, mut quick) = (s.connection(leader).await?, s.connection(leader).await?);
    say(&mut slow, &["SET", "k", "old"]).await?;
    s.machine(leader)?.next_entry_ms.store(NAP_MS + 500, Relaxed);
    slow.send(&[["SET", "k", "new"].map(str::to_owned).to_vec()]).await?;
    s.wait(NAP_MS).await;
    let read = say(&mut quick, &["GET", "k"]).await?;
    expect(read.text() == Some(b"old"), format!("the read has waited for the write: {read:?}"))?;
    let written = slow.reply(Duration::from_secs(6)).await?;
    expect(written.error().is_none(), format!("the write answered {written:?}"))
}

/// Its few entries are in the oldest segment.
pub async fn an_idle_tenant_does_not_keep_the_log_from_shrinking(s: Stage) -> ScenarioResult {
    create(&s, "a").await?;
    let (mut busy, value) = (s.connection(1).await?, "x".repeat(4 << 10));
    for _ in 0..400 {
        say(&mut busy, &["SET", "k", &value]).await?;
    }
    for machine in s.run.machines() {
        s.until("the log is shorter than half of what was written", || machine.used_bytes() < 800 << 10).await?;
    }
    Ok(())
}

fn creation(name: &str) -> Request {
    let options = TenantOptions { password: Some(PASSWORD.to_owned()), ..TenantOptions::default() };
    Request::Tenant(TenantRequest::Create { name: name.to_owned(), options })
}

pub(super) async fn create(s: &Stage, name: &str) -> ScenarioResult {
    let deadline = s.deadline();
    // The feature level rises shortly after the group has formed.
    loop {
        match s.admin(s.leader().await?, creation(name)).await {
            Err(error) if error.starts_with("too_old") && s.run.trace.now() < deadline => s.wait(50).await,
            created => return created.map(drop),
        }
    }
}

pub(super) async fn leader_of(s: &Stage, name: &str, besides: usize) -> Result<usize, String> {
    let leads = |number: &usize| {
        s.machine(*number)
            .ok()
            .and_then(|machine| machine.tenant(name))
            .is_some_and(|tenant| tenant.group().is_leader())
    };
    s.until(&format!("{name} has a leader"), || s.others(besides).iter().any(leads)).await?;
    s.others(besides).into_iter().find(leads).ok_or_else(|| format!("{name} has lost its leader"))
}

pub(super) async fn log_in(s: &Stage, number: usize, name: &str) -> Result<Connection, String> {
    let (mut connection, deadline) = (s.connection(number).await?, s.deadline());
    loop {
        match say(&mut connection, &["AUTH", &format!("{name}.default"), PASSWORD]).await? {
            reply if reply.error().is_none() => return Ok(connection),
            reply if s.run.trace.now() > deadline => return Err(format!("cannot log in to {name}: {reply:?}")),
            _ => s.wait(20).await,
        }
    }
}

/// Sends a command to a tenant through any machine. Returns its reply unless that is an error.
pub(super) async fn ask(client: &mut Caller, name: &str, command: &str) -> Option<Reply> {
    // Not in one pipeline: after a failed login, the command would reach another tenant.
    client.ask(&format!("AUTH {name}.default {PASSWORD}")).await?.pop().filter(|reply| reply.error().is_none())?;
    let reply = client.send(command, Duration::from_millis(1500)).await?.pop()?;
    client.connection.take_if(|_| reply.error().is_some());
    reply.error().is_none().then_some(reply)
}

/// Repeats [`ask`] until the command succeeds. Fails at the deadline.
pub(super) async fn ask_until(
    s: &Stage,
    client: &mut Caller,
    name: &str,
    command: &str,
    deadline: Duration,
) -> Result<Reply, String> {
    loop {
        match ask(client, name, command).await {
            Some(reply) => return Ok(reply),
            None => expect(s.run.trace.now() < deadline, format!("{command:.200} does not succeed"))?,
        }
        s.wait(20).await;
    }
}
