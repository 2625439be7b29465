//! Small troubles stay small: short outages of a link, a stalled voter, and a leader that restarts at once.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::failover::SETTLE_MS;
use super::script::{NOTES, ScenarioResult, Stage, expect, number_in, say};
use super::tenants::{create, leader_of, log_in};
use crate::faults::network::outage;
use crate::faults::processes::later;
use crate::plan::Plan;
use crate::workloads::client::Connection;

/// Until the members are used to the traffic of new clients.
const WARM_UP_MS: u64 = 600;
/// Until an outage has had all of its effects.
const AFTERMATH_MS: u64 = 1200;

/// The timeouts of a real member, on a local network. The silence is 200 ms.
pub fn with_default_timeouts(plan: &mut Plan) {
    plan.latency_ms = (0, 1);
    plan.tuning.heartbeat_ms = 50;
    plan.tuning.election_ms = 250;
    plan.tuning.write_timeout_ms = 5000;
}

/// The others elect a new leader. The old one hears of it in time, and passes its clients' writes on.
pub async fn an_outage_of_the_leader_costs_no_client_an_error(s: Stage) -> ScenarioResult {
    s.wait(SETTLE_MS).await;
    for outage_ms in [300, 300, 230, 500] {
        let terms = interrupt_clients(&s, s.leader().await?, outage_ms, None).await?;
        expect(terms == 1, format!("an outage of {outage_ms} ms has taken {terms} terms"))?;
    }

    let follower = s.others(s.leader().await?)[0];
    let terms = interrupt_clients(&s, follower, 300, None).await?;
    expect(terms == 0, "the outage of a follower has caused an election")?;

    create(&s, "a").await?;
    s.wait(SETTLE_MS).await;
    for _ in 0..2 {
        interrupt_clients(&s, leader_of(&s, "a", 0).await?, 300, Some("a")).await?;
    }
    Ok(())
}

/// In an idle group, the last heartbeat can be much older than the outage.
pub async fn an_outage_below_the_silence_causes_no_election(s: Stage) -> ScenarioResult {
    s.wait(SETTLE_MS).await;
    let leader = s.leader().await?;
    let before = latest_term(&s);

    for outage_ms in [170, 190].repeat(2) {
        let terms = interrupt_clients(&s, leader, outage_ms, None).await?;
        expect(terms == 0, format!("an outage of {outage_ms} ms has caused an election"))?;
    }

    for phase_ms in 0..20 {
        s.wait(phase_ms).await;
        outage(&s.run, &*s.machine(leader)?, Duration::from_millis(190));
        s.wait(AFTERMATH_MS).await;
    }
    expect(latest_term(&s) == before, "an outage has caused an election in an idle group")
}

/// TCP alone would resume only after the leader has given up.
pub async fn an_outage_without_fast_failover_causes_no_election(s: Stage) -> ScenarioResult {
    s.wait(SETTLE_MS).await;

    // The election timeouts are random, so TCP alone sometimes wins the race.
    for outage_ms in [300, 450].repeat(6) {
        let terms = interrupt_clients(&s, s.leader().await?, outage_ms, None).await?;
        expect(terms == 0, format!("an outage of {outage_ms} ms has caused an election"))?;
    }
    Ok(())
}

/// The silence is 184 ms here, so the leader's retransmitted entry arrives while the candidate syncs its vote.
pub async fn a_candidate_that_raises_the_term_wins(s: Stage) -> ScenarioResult {
    let set_syncs = |us| s.run.machines().iter().for_each(|machine| machine.sync_us.store(us, Relaxed));
    s.wait(SETTLE_MS).await;

    let mut elections = 0;
    for outage_ms in (170..=220).step_by(5).chain([200; 10]) {
        let leader = s.leader().await?;
        let before = latest_term(&s);
        let mut writer = s.client(leader);
        let mut reader = s.client(s.others(leader)[0]);
        writer.write(NOTES).await?;
        s.wait(10).await;

        set_syncs(40_000);
        outage(&s.run, &*s.machine(leader)?, Duration::from_millis(outage_ms));
        let read = tokio::spawn(async move { reader.read(NOTES).await });
        writer.write(NOTES).await?;
        read.await.map_err(|error| error.to_string())??;
        set_syncs(s.run.plan.tuning.sync_us);
        s.wait(AFTERMATH_MS).await;

        let terms = latest_term(&s) - before;
        expect(terms <= 1, format!("an outage of {outage_ms} ms has taken {terms} terms"))?;
        elections += terms;
    }
    s.note(format!("there were {elections} elections"));
    expect(elections > 0, "there was no election")
}

/// The limit is the one for three voters. Each of the four followers stalls once, so also the one that would have
/// stood.
pub async fn a_stalled_voter_delays_no_failover(s: Stage) -> ScenarioResult {
    for stalled in s.others(1) {
        s.wait(SETTLE_MS).await;
        s.hand_over(1).await?;
        s.client(1).write(NOTES).await?;
        s.pause(stalled)?;
        s.wait(20).await;

        s.kill(1)?;
        expect_prompt_successor(&s, 1).await?;
        s.resume(stalled)?;
        s.start(1)?;
    }
    Ok(())
}

/// The new process answers long before the promises to the old one have ended.
pub async fn a_leader_that_restarts_at_once_delays_no_failover(s: Stage) -> ScenarioResult {
    for downtime_ms in [0, 500] {
        s.wait(2 * SETTLE_MS).await;
        let old = s.leader().await?;
        s.client(old).write(NOTES).await?;

        s.kill(old)?;
        let machine = s.machine(old)?;
        later(Duration::from_millis(downtime_ms), move || machine.start());
        expect_prompt_successor(&s, old).await?;
    }
    Ok(())
}

/// Expects a single election, which follows the promises to a leader that has just died.
async fn expect_prompt_successor(s: &Stage, old: usize) -> ScenarioResult {
    const ELECTION_MS: u64 = 30;
    let began = s.run.trace.now();
    let before = latest_term(s);
    s.leader_besides(old).await?;

    let pause = s.run.trace.now() - began;
    let outcome = format!("the group had no leader for {pause:?}");
    s.note(&outcome);
    expect(pause < Duration::from_millis(s.run.plan.tuning.election_ms / 4 + ELECTION_MS), outcome)?;

    s.wait(AFTERMATH_MS).await;
    expect(latest_term(s) == before + 1, "there were several elections")
}

fn latest_term(s: &Stage) -> u64 {
    s.run.machines().iter().filter_map(|machine| Some(machine.group()?.term())).max().unwrap_or(0)
}

/// Takes a machine's link down while each member has two clients, which must get no error. Returns the number of new
/// terms in the main group.
async fn interrupt_clients(s: &Stage, number: usize, outage_ms: u64, tenant: Option<&str>) -> Result<u64, String> {
    let before = latest_term(s);
    let end = s.run.trace.now() + Duration::from_millis(WARM_UP_MS + outage_ms + 100);
    let mut clients = Vec::new();
    for machine in s.numbers().repeat(2) {
        let connection = match tenant {
            Some(name) => log_in(s, machine, name).await?,
            None => s.connection(machine).await?,
        };
        let key = format!("counter:{}:{}", end.as_millis(), clients.len());
        clients.push(tokio::spawn(count(s.clone(), connection, key, end)));
    }

    s.wait(WARM_UP_MS).await;
    outage(&s.run, &*s.machine(number)?, Duration::from_millis(outage_ms));
    for client in clients {
        client.await.map_err(|error| error.to_string())?.map_err(|why| format!("outage of {outage_ms} ms: {why}"))?;
    }

    s.wait(AFTERMATH_MS).await;
    Ok(latest_term(s) - before)
}

/// Increments a counter until `end`, and checks that each write has run once.
async fn count(s: Stage, mut connection: Connection, key: String, end: Duration) -> ScenarioResult {
    let mut expected = 0;
    while s.run.trace.now() < end {
        let written = say(&mut connection, &["INCR", &key]).await?;
        expect(written.error().is_none(), format!("a write of {key} got {written:?}"))?;
        expected += 1;

        let read = say(&mut connection, &["GET", &key]).await?;
        expect(number_in(&read) == Some(expected), format!("{key} should be {expected}, but a read got {read:?}"))?;
        s.wait(10).await;
    }
    Ok(())
}
