//! While the cluster has a leader, a write through a slow follower gets its outcome instead of `-UNKNOWN`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::resp::Reply;

use super::script::{ScenarioResult, Stage, expect, say};
use super::tenants::leader_of;
use crate::plan::{Plan, TENANT};
use crate::workloads::client::Connection;

const VALUE_BYTES: usize = 20_000;
const LATENCY_MS: u64 = 5;

/// No other client writes, and each message takes the same time.
pub fn tune(plan: &mut Plan) {
    plan.use_tenant();
    plan.clients = 0;
    plan.latency_ms = (LATENCY_MS, LATENCY_MS);
}

/// The machines with a replica of the tenant, and a client of one follower.
struct Cast {
    s: Stage,
    leader: usize,
    follower: usize,
    other_follower: usize,
    client: Connection,
}

impl Cast {
    async fn of(s: &Stage) -> Result<Self, String> {
        // The placer may still move the leadership.
        s.wait(1500).await;
        let leader = leader_of(s, TENANT, 0).await?;
        let group_of = |number: usize| s.machine(number).ok()?.tenant_group();
        let has_replica = |number: &usize| group_of(*number).is_some_and(|group| group.keeps_replica());
        let followers = Vec::from_iter(s.others(leader).into_iter().filter(has_replica));
        let [follower, other_follower, ..] = followers[..] else { return Err("the tenant lacks followers".into()) };

        Ok(Self { s: s.clone(), leader, follower, other_follower, client: s.connection(follower).await? })
    }

    /// Sends a write, and returns once the leader has appended it, before it can have committed.
    async fn send(&mut self) -> ScenarioResult {
        let leader = self.s.machine(self.leader)?;
        let log = leader.tenant_group().and_then(|group| leader.log(&group)).ok_or("the leader has no log")?.log;
        let with_write = log.bytes() + VALUE_BYTES as u64;

        self.client.send(&[vec!["APPEND".to_owned(), "large".to_owned(), "x".repeat(VALUE_BYTES)]]).await?;
        self.s.until("the leader has appended the write", || log.bytes() >= with_write).await
    }

    /// The length in the reply shows that the write has run exactly once.
    async fn expect_outcome(&mut self) -> ScenarioResult {
        let reply = self.client.reply(Duration::from_secs(20)).await?;
        expect(reply == Reply::Int(VALUE_BYTES as i64), format!("APPEND returned {reply:?}"))
    }
}

/// When the follower resumes, its timers fire before it has received anything.
pub async fn a_write_gets_its_outcome_after_its_follower_was_paused(s: Stage) -> ScenarioResult {
    let mut cast = Cast::of(&s).await?;
    cast.send().await?;
    s.pause(cast.follower)?;
    s.cut(&[cast.follower], &s.others(cast.follower))?;

    s.wait(2 * s.run.plan.tuning.write_timeout_ms).await;
    s.mend()?;
    s.resume(cast.follower)?;
    cast.expect_outcome().await
}

pub async fn a_write_gets_its_outcome_after_its_follower_was_cut_off(s: Stage) -> ScenarioResult {
    let mut cast = Cast::of(&s).await?;
    let group = s.machine(cast.follower)?.tenant_group().ok_or("the follower does not serve")?;
    cast.send().await?;
    s.cut(&[cast.follower], &s.others(cast.follower))?;

    s.until("the follower notices that it is cut off", || group.cut_off().is_some()).await?;
    s.wait(700).await;
    s.mend()?;
    cast.expect_outcome().await
}

/// The follower sends its first write long before it has applied its epoch.
pub async fn a_write_gets_its_outcome_if_its_follower_lags_and_the_leader_dies(s: Stage) -> ScenarioResult {
    let mut cast = Cast::of(&s).await?;
    s.machine(cast.follower)?.next_entry_ms.store(3 * s.run.plan.tuning.write_timeout_ms, Relaxed);
    cast.send().await?;
    s.kill(cast.leader)?;

    cast.expect_outcome().await?;
    s.start(cast.leader)
}

/// The write commits only after `write-timeout`, as a large one does on slow disks.
pub async fn a_write_gets_its_outcome_if_the_majority_is_late(s: Stage) -> ScenarioResult {
    let mut cast = Cast::of(&s).await?;
    say(&mut cast.client, &["SET", "first", "write"]).await?;
    let followers = [s.machine(cast.follower)?, s.machine(cast.other_follower)?];
    followers.iter().for_each(|machine| machine.disk_hangs.store(true, Relaxed));
    cast.send().await?;

    s.wait(s.run.plan.tuning.write_timeout_ms * 3 / 2).await;
    followers.iter().for_each(|machine| machine.disk_hangs.store(false, Relaxed));
    cast.expect_outcome().await
}
