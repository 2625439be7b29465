//! A failover is fast, and never faster than the lease allows.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::script::{NOTES, ScenarioResult, Stage, expect, text_of};
use super::tenants::{create, leader_of};
use crate::faults::network::{reset, set_links};
use crate::record::history::{Act, Outcome};

/// Until the connections have lasted, and the promises from before a restart have ended.
pub(super) const SETTLE_MS: u64 = 4000;

/// Clients wait for the promise after a kill, and for the silence after a cut.
pub async fn a_lost_leader_is_replaced_within_one_election_timeout(s: Stage) -> ScenarioResult {
    let timeout = Duration::from_millis(s.run.plan.tuning.election_ms);
    // The silence takes four fifths of the timeout, and counts from when the next heartbeat was due. The election and
    // the retry of the write follow.
    let limit_after_cut = timeout + timeout / 10;
    for (is_killed, limit) in [(true, timeout / 2), (false, limit_after_cut)].repeat(2) {
        s.wait(SETTLE_MS).await;
        let old = s.leader().await?;
        let mut writer = s.client(s.others(old)[0]);
        writer.write(NOTES).await?;

        if is_killed {
            s.kill(old)?
        } else {
            s.cut(&[old], &s.others(old))?
        }
        let began = s.run.trace.now();
        writer.write(NOTES).await?;
        let pause = s.run.trace.now() - began;
        expect(pause < limit, format!("a write has taken {pause:?} (killed: {is_killed})"))?;

        if is_killed { s.start(old)? } else { s.mend()? }
    }
    Ok(())
}

fn reject(s: &Stage, leader: usize, member: usize) -> ScenarioResult {
    s.cut(&[leader], &[member])?;
    reset(&*s.machine(member)?, &*s.machine(leader)?);
    Ok(())
}

/// One follower is cut off first, and is free to stand when the other one is rejected. That one may hear from the
/// leader again before it votes.
pub async fn a_rejected_leader_serves_no_stale_read(s: Stage) -> ScenarioResult {
    let promise_ms = s.run.plan.tuning.election_ms / 4;
    for (early, late, returns) in [(2, 3, false), (3, 2, false), (2, 3, true), (3, 2, true)].repeat(2) {
        s.wait(SETTLE_MS).await;
        s.hand_over(1).await?;
        let mut reader = s.client(1).with_timeout(100);
        reader.write(NOTES).await?;
        s.wait(promise_ms).await;

        // The leader would record a reset in its log, and this member could not win without that entry.
        s.cut(&[1], &[early])?;
        s.wait(s.run.plan.tuning.election_ms).await;
        reject(&s, 1, late)?;
        if returns {
            s.wait(15).await;
            set_links(&s.run, &[(1, late), (late, 1)], false);
            s.wait(promise_ms * 2 / 3).await;
            s.cut(&[1], &[late])?;
        }

        let kept = s.client(s.leader_besides(1).await?).write(NOTES).await?;
        if let Outcome::Done(rets) = reader.ask(NOTES, Act::Get).await {
            return Err(format!("{kept} was acknowledged before the read: {}", text_of(&rets)));
        }
        s.mend()?;
    }
    Ok(())
}

/// Neither resets, nor the suspicion of a minority, nor a short stall cause an election.
pub async fn doubts_unseat_no_leader(s: Stage) -> ScenarioResult {
    s.wait(SETTLE_MS).await;
    let leader = s.leader().await?;
    let group = s.machine(leader)?.group().ok_or("the leader does not serve")?;
    let (term, timeout_ms) = (group.term(), s.run.plan.tuning.election_ms);

    for other in s.others(leader) {
        reset(&*s.machine(other)?, &*s.machine(leader)?);
    }
    s.wait(SETTLE_MS).await;
    s.pause(leader)?;
    s.wait(timeout_ms * 3 / 2).await;
    s.resume(leader)?;
    reject(&s, leader, s.others(leader)[0])?;
    s.wait(SETTLE_MS).await;

    expect(group.is_leader() && group.term() == term, "there was an election")?;
    s.mend()
}

/// A voter syncs its vote before it answers, and half of the syncs take longer than an election timeout here. A
/// pre-vote can still overtake a vote, which costs a term.
pub async fn slow_disks_cause_few_elections(s: Stage) -> ScenarioResult {
    const FAILOVERS: u64 = 40;
    let term_of = |number| Ok::<_, String>(s.machine(number)?.group().ok_or("it does not serve")?.term());
    let set_syncs = |us| s.run.machines().iter().for_each(|machine| machine.sync_us.store(us, Relaxed));

    let mut terms = 0;
    for _ in 0..FAILOVERS {
        s.wait(SETTLE_MS).await;
        let old = s.leader().await?;
        let before = term_of(old)?;

        set_syncs(s.run.plan.tuning.election_ms * 2000);
        s.kill(old)?;
        terms += term_of(s.leader_besides(old).await?)? - before;
        set_syncs(s.run.plan.tuning.sync_us);
        s.start(old)?;
    }

    let outcome = format!("{FAILOVERS} failovers have taken {terms} terms");
    s.note(&outcome);
    expect(terms < 3 * FAILOVERS, outcome)
}

/// The tenants that a dead member has led need the CPU time.
pub async fn a_lost_follower_wakes_no_tenant(s: Stage) -> ScenarioResult {
    create(&s, "a").await?;
    s.wait(SETTLE_MS).await;
    let leader = leader_of(&s, "a", 0).await?;
    s.hand_over(leader).await?;
    let tenant = s.machine(leader)?.tenant("a").ok_or("it is gone")?;
    s.wait(SETTLE_MS).await;

    let follower = s.others(leader)[0];
    s.kill(follower)?;
    s.wait(SETTLE_MS).await;
    let quiet = tenant.group().status().await.quorum_ack_age;
    expect(quiet > Some(Duration::from_millis(SETTLE_MS)), format!("the last heartbeat was {quiet:?} ago"))?;

    s.start(follower)?;
    s.serves(follower).await
}

/// The lease rests on the leader itself and one follower. The other follower deposes the leader, and wins with its
/// vote.
pub async fn a_deposed_leader_ends_its_lease_before_it_votes(s: Stage) -> ScenarioResult {
    s.wait(SETTLE_MS).await;
    let leader = s.leader().await?;
    let old = s.machine(leader)?.group().ok_or("the leader does not serve")?;
    let new = s.machine(s.others(leader)[0])?.group().ok_or("the follower does not serve")?;
    s.client(leader).write(NOTES).await?;
    s.wait(100).await;
    s.until("the leader has its lease", || old.lease_ready()).await?;

    new.stand_for_election().await;
    s.until("the higher term deposes the leader", || !old.is_leader()).await?;
    new.stand_for_election().await;
    s.until("the follower wins", || new.is_leader()).await?;
    expect(!old.lease_ready(), "the former leader still has its lease")
}
