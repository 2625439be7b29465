//! Replicas that move, and members that have none.

use std::time::Duration;

use quorate::cluster::api::{Request, ShardRequest};

use super::script::{ScenarioResult, Stage, expect, say};
use crate::plan::{Plan, TENANT};
use crate::record::history::Outcome;
use crate::workloads::client::Connection;

/// The machines with a replica of the tenant, and the others.
pub(super) fn holders(s: &Stage) -> (Vec<usize>, Vec<usize>) {
    let tenant = |number: &usize| s.machine(*number).ok()?.tenant(TENANT)?.group().replica_number();
    s.numbers().into_iter().partition(|number| tenant(number).is_some())
}

fn leader_and_followers(s: &Stage) -> Result<(usize, Vec<usize>), String> {
    let leads = |number: &usize| s.machine(*number).is_ok_and(|machine| machine.leads_slot(0));
    let (leader, followers): (Vec<usize>, Vec<usize>) = holders(s).0.into_iter().partition(leads);
    Ok((*leader.first().ok_or("the tenant has no leader")?, followers))
}

pub(super) fn no_client_got_an_error(s: &Stage) -> ScenarioResult {
    let history = s.run.history.lock();
    // Clients also provoke errors, and give up early on purpose.
    let is_of_cluster = |text: &str| ["CLUSTERDOWN", "UNKNOWN", "LOADING"].iter().any(|word| text.starts_with(word));
    let failed = history
        .iter()
        .find(|op| matches!(&op.outcome, Outcome::Failed(why) | Outcome::Unknown(why) if is_of_cluster(why)));
    expect(history.len() > 100, "the clients did nothing")?;
    failed.map_or(Ok(()), |op| Err(format!("a client got an error: {op}")))
}

/// Each member loses its replica, and gets a new one later.
pub async fn replicas_move_back_and_forth_and_no_client_notices(s: Stage) -> ScenarioResult {
    for number in s.numbers().repeat(2) {
        let id = s.id(number)?;
        s.admin(number, Request::Shards(ShardRequest::Drain { id, drains: true })).await?;
        let has_moved = || Some(holders(&s).0).is_some_and(|all| all.len() == 3 && !all.contains(&number));
        s.until(&format!("machine {number} has no replica"), has_moved).await?;
        s.wait(300).await;
        s.admin(s.leader().await?, Request::Shards(ShardRequest::Drain { id, drains: false })).await?;
    }
    no_client_got_an_error(&s)
}

/// The new replica is not copied, so the tenant needs the old one when it loses another.
pub async fn a_replica_that_should_move_stays_until_it_is_replaced(s: Stage) -> ScenarioResult {
    let ((leader, followers), (holders, others)) = (leader_and_followers(&s)?, holders(&s));
    let (id, tenant) = (s.id(followers[0])?, s.machine(leader)?.tenant_group().ok_or("the tenant is not open")?);
    s.admin(leader, Request::Shards(ShardRequest::Drain { id, drains: true })).await?;
    for _ in (0..10_000).take_while(|_| tenant.placement().replicas.contains_key(&id)) {
        s.wait(1).await;
    }
    s.cut(&others, &holders)?;
    s.wait(3000).await;
    expect(!tenant.placement().replicas.contains_key(&id), "the replica is not meant to move")?;
    s.machine(followers[1])?.kill(false);
    let reply = say(&mut s.connection(leader).await?, &["SET", "k", "v"]).await?;
    expect(reply.error().is_none(), format!("SET returned {reply:?}"))
}

/// The first one to block is served first, although a new leader has to feed its member.
pub async fn blocked_clients_of_a_member_without_a_replica_keep_their_place(s: Stage) -> ScenarioResult {
    // Otherwise a member whose replica starts late would pass for one without a replica.
    s.until("all replicas are open", || holders(&s).0.len() == 3).await?;
    let ((leader, followers), (_, others)) = (leader_and_followers(&s)?, holders(&s));
    let mut blocked = Vec::new();
    for number in [others[0], followers[0]] {
        let mut connection = s.connection(number).await?;
        connection.send(&[["BLPOP", "jobs", "0"].map(str::to_owned).to_vec()]).await?;
        s.wait(100).await;
        blocked.push(connection);
    }
    s.machine(leader)?.kill(false);
    s.wait(3000).await;
    say(&mut s.connection(others[0]).await?, &["RPUSH", "jobs", "first", "second"]).await?;
    for (connection, element) in blocked.iter_mut().zip(["first", "second"]) {
        let reply = format!("{:?}", connection.reply(Duration::from_secs(1)).await?);
        expect(reply.contains(element), format!("the {element} client got {reply}"))?;
    }
    Ok(())
}

/// The write has run, but no replica remembers its reply.
pub async fn a_write_is_not_repeated_after_a_gap_in_the_feed(s: Stage) -> ScenarioResult {
    let (holders, others) = holders(&s);
    let (mut fed, mut direct) = (s.connection(others[0]).await?, s.connection(holders[0]).await?);
    say(&mut fed, &["SET", "n", "0"]).await?;
    s.wait(1500).await;
    let engine = || s.machine(holders[0]).ok()?.tenant(TENANT).map(|tenant| tenant.revision());
    let before = engine();
    fed.send(&[["INCR", "n"].map(str::to_owned).to_vec()]).await?;
    // Longer than the way to the leader, and shorter than the commit.
    s.wait(8).await;
    s.cut(&[others[0]], &holders)?;
    s.until("the write has run", || engine() > before).await?;
    // All replicas must have stored that it is committed. One that learns this after its restart knows the reply again.
    for _ in 0..2 {
        say(&mut direct, &["SET", "synced", "yes"]).await?;
        s.wait(50).await;
    }
    for number in &holders {
        s.machine(*number)?.kill(false);
        s.machine(*number)?.start();
    }
    s.mend()?;
    let reply = fed.reply(Duration::from_secs(10)).await?;
    expect(reply.error().is_some_and(|error| error.starts_with(b"UNKNOWN")), format!("INCR returned {reply:?}"))
}

/// They apply the entries before they learn that a member without a replica has a subscriber.
pub async fn replicas_that_have_just_started_keep_messages_and_events(s: Stage) -> ScenarioResult {
    let ((leader, followers), (_, others)) = (leader_and_followers(&s)?, holders(&s));
    let (mut subscriber, mut direct) = (s.connection(others[0]).await?, s.connection(leader).await?);
    say(&mut subscriber, &["CONFIG", "SET", "notify-keyspace-events", "E$"]).await?;
    say(&mut subscriber, &["PSUBSCRIBE", "*"]).await?;
    s.cut(&[others[0]], &followers)?;
    for number in followers {
        s.machine(number)?.kill(false);
        s.start(number)?;
        s.wait(2000).await;
    }
    s.cut(&[others[0]], &[leader])?;
    let script = "redis.call('PUBLISH', 'news', 'published') redis.call('SET', KEYS[1], 'v')";
    direct.send(&[["EVAL", script, "1", "written"].map(str::to_owned).to_vec()]).await?;
    s.wait(100).await;
    s.machine(leader)?.kill(false);
    s.mend()?;
    // What the leader has sent must not arrive.
    s.cut(&[others[0]], &[leader])?;
    for text in ["published", "written"] {
        let message = format!("{:?}", subscriber.reply(Duration::from_secs(5)).await?);
        expect(message.contains(text), format!("the subscriber got {message} instead of {text}"))?;
    }
    Ok(())
}

/// The last replica has an entry that is never committed.
pub async fn a_tenant_without_a_majority_does_not_keep_the_log_from_shrinking(s: Stage) -> ScenarioResult {
    let (leader, followers) = leader_and_followers(&s)?;
    let mut stuck = s.connection(leader).await?;
    say(&mut stuck, &["SET", "k", "committed"]).await?;
    for number in followers {
        s.machine(number)?.kill(false);
    }
    stuck.send(&[["SET", "k", "stuck"].map(str::to_owned).to_vec()]).await?;
    s.wait(2000).await;
    let of_default = Plan { has_tenant: false, ..s.run.plan.clone() };
    let mut busy = Connection::open(&of_default, leader, Duration::from_secs(1)).await.ok_or("no connection")?;
    let value = "x".repeat(4 << 10);
    for _ in 0..400 {
        expect(say(&mut busy, &["SET", "k", &value]).await?.error().is_none(), "default takes no write")?;
    }
    let machine = s.machine(leader)?;
    s.until("the log is shorter than half of what was written", || machine.used_bytes() < 800 << 10).await
}

/// It has stepped down in the term of its successor, and nobody sends it entries.
pub async fn a_leader_that_was_replaced_while_cut_off_serves_and_deletes_its_replica(s: Stage) -> ScenarioResult {
    let (leader, _) = leader_and_followers(&s)?;
    let (id, others) = (s.id(leader)?, s.others(leader));
    s.cut(&[leader], &others)?;
    s.wait(3000).await;
    s.admin(others[0], Request::Shards(ShardRequest::Drain { id, drains: true })).await?;
    let lacks_it = |number: &usize| {
        let tenant = s.machine(*number).ok().filter(|machine| machine.leads_slot(0)).and_then(|one| one.tenant(TENANT));
        tenant.is_some_and(|tenant| !tenant.group().voters().contains(&id))
    };
    s.until("the tenant has removed it", || others.iter().any(lacks_it)).await?;
    s.mend()?;
    s.until("it has deleted its replica", || !holders(&s).0.contains(&leader)).await?;
    let reply = say(&mut s.connection(leader).await?, &["SET", "k", "v"]).await?;
    expect(reply.error().is_none(), format!("SET returned {reply:?}"))
}

/// Its clients write and read as soon as it has found the leader.
pub async fn a_member_that_loads_serves_its_clients(s: Stage) -> ScenarioResult {
    let follower = s.others(s.leader().await?)[0];
    serves_while_it_loads(s, follower).await
}

pub async fn a_member_that_loads_a_tenant_serves_its_clients(s: Stage) -> ScenarioResult {
    let (main, (_, followers)) = (s.leader().await?, leader_and_followers(&s)?);
    let follower = followers.into_iter().find(|number| *number != main).ok_or("the tenant has no follower")?;
    serves_while_it_loads(s, follower).await
}

async fn serves_while_it_loads(s: Stage, follower: usize) -> ScenarioResult {
    s.machine(follower)?.kill(false);
    s.machine(follower)?.start();
    s.wait(500).await;
    let (mut waiting, mut writing) = (s.connection(follower).await?, s.connection(follower).await?);
    waiting.send(&[["BLPOP", "jobs", "0"].map(str::to_owned).to_vec()]).await?;
    let count = say(&mut writing, &["INCR", "n"]).await?;
    expect(count.error().is_none() && s.machine(follower)?.group().is_none(), format!("while it loads: {count:?}"))?;
    let uses_replica = || s.machine(follower).is_ok_and(|machine| machine.group().is_some());
    s.until("it has loaded its data", uses_replica).await?;
    say(&mut writing, &["RPUSH", "jobs", "first"]).await?;
    let reply = format!("{:?}", waiting.reply(Duration::from_secs(1)).await?);
    expect(reply.contains("first"), format!("the blocked client got {reply}"))
}
