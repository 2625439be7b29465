//! Wrong wall clocks must not affect expiring keys.

use std::sync::atomic::Ordering::Relaxed;

use crate::record::history::{Act, Listing, Outcome, Ret};
use crate::workloads::operations::now_ms;
use crate::world::process;

use super::placement::holders;
use super::script::{EXPIRING, NOTES, ScenarioResult, Stage, expect, say};

const HOUR_US: i64 = 3_600_000_000;

/// Maximum time until members notice that a clock was set.
const NOTICED_MS: u64 = 1500;

fn set_clock(s: &Stage, machine: usize, ahead_us: i64) -> ScenarioResult {
    s.machine(machine)?.skew_us.store(ahead_us, Relaxed);
    Ok(())
}

async fn set(s: &Stage, leader: usize, object: usize, act: Act) -> ScenarioResult {
    let set = s.client(leader).ask(object, act).await;
    expect(set == Outcome::Done(vec![Ret::Done]), format!("SET answered {set}"))
}

async fn is_there(s: &Stage, leader: usize, object: usize, there: bool, when: &str) -> ScenarioResult {
    let found = s.client(leader).ask(object, Act::Get).await;
    let is = match &found {
        Outcome::Done(rets) => rets[0] != Ret::Nil,
        _ => return Err(format!("{when}: GET answered {found}")),
    };
    expect(is == there, format!("{when} machine {leader} answered {found}"))
}

/// Checks that a TTL of one second is accurate to 5 %.
async fn a_second_is_a_second(s: &Stage, leader: usize, when: &str) -> ScenarioResult {
    set(s, leader, EXPIRING, Act::SetPx("second;".into(), 1000)).await?;
    s.wait(900).await;
    is_there(s, leader, EXPIRING, true, &format!("{when}, after 0.9 s")).await?;
    s.wait(160).await;
    is_there(s, leader, EXPIRING, false, &format!("{when}, after 1.06 s")).await
}

/// The clock of the leader is hours or days off. Relative and absolute TTLs stay correct, also under the next leader
/// and after a restart.
pub async fn one_wrong_clock_changes_no_ttl(s: Stage) -> ScenarioResult {
    for (wrong, ahead_us) in [(1, HOUR_US), (2, -HOUR_US), (3, 72 * HOUR_US)] {
        set_clock(&s, wrong, ahead_us)?;
        s.wait(NOTICED_MS).await;
        s.hand_over(wrong).await?;
        set(&s, wrong, EXPIRING + 1, Act::SetPx("minutes;".into(), 600_000)).await?;
        set(&s, wrong, EXPIRING + 2, Act::SetPxAt("minutes;".into(), now_ms() + 600_000)).await?;
        set(&s, wrong, EXPIRING + 3, Act::SetPxAt("past;".into(), now_ms() - 1000)).await?;
        a_second_is_a_second(&s, wrong, "under a wrong clock").await?;
        let next = s.others(wrong)[0];
        s.hand_over(next).await?;
        a_second_is_a_second(&s, next, "under the next leader").await?;
        for machine in s.numbers() {
            s.kill(machine)?;
            s.start(machine)?;
        }
        for machine in s.numbers() {
            s.serves(machine).await?;
        }
        // Until the members have read each other's clocks, a TTL can be too short by the time that they were down.
        s.wait(NOTICED_MS).await;
        let leader = s.leader().await?;
        s.client(leader).write(NOTES).await?;
        a_second_is_a_second(&s, leader, "after a restart").await?;
        for (object, there) in [(EXPIRING + 1, true), (EXPIRING + 2, true), (EXPIRING + 3, false)] {
            is_there(&s, leader, object, there, "in the end").await?;
        }
        set_clock(&s, wrong, 0)?;
        s.wait(NOTICED_MS).await;
    }
    Ok(())
}

/// Sets the clocks of these machines, and waits until the members have noticed.
async fn set_clocks(s: &Stage, machines: &[usize], ahead_us: i64) -> ScenarioResult {
    for machine in machines {
        set_clock(s, *machine, ahead_us)?;
    }
    s.wait(NOTICED_MS).await;
    Ok(())
}

/// All clocks are a day ahead for a moment. Afterwards a deadline in an hour has not passed, and the keys that have
/// expired meanwhile stay gone, also after a restart.
pub async fn time_returns_once_the_clocks_are_corrected(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    set(&s, leader, EXPIRING + 1, Act::SetPx("minutes;".into(), 600_000)).await?;
    set(&s, leader, EXPIRING + 2, Act::SetPxAt("week;".into(), now_ms() + 7 * 86_400_000)).await?;

    set_clocks(&s, &s.numbers(), 24 * HOUR_US).await?;
    is_there(&s, leader, EXPIRING + 1, false, "a day ahead").await?;
    set_clocks(&s, &s.numbers(), 0).await?;

    set(&s, leader, EXPIRING + 3, Act::SetPxAt("hour;".into(), now_ms() + 3_600_000)).await?;
    for when in ["after the correction", "after a restart"] {
        let leader = s.leader().await?;
        for (object, there) in [(EXPIRING + 1, false), (EXPIRING + 2, true), (EXPIRING + 3, true)] {
            is_there(&s, leader, object, there, when).await?;
        }
        a_second_is_a_second(&s, leader, when).await?;

        for machine in s.numbers() {
            s.kill(machine)?;
            s.start(machine)?;
        }
        for machine in s.numbers() {
            s.serves(machine).await?;
        }
        s.wait(NOTICED_MS).await;
    }
    Ok(())
}

/// A member is cut off while all clocks are ahead, and its own stays wrong. It leads as soon as it is back.
pub async fn a_member_that_has_missed_the_correction_expires_no_key(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let absent = s.others(leader)[0];
    set_clocks(&s, &s.numbers(), 24 * HOUR_US).await?;
    s.client(leader).write(NOTES).await?;

    s.cut(&[absent], &s.others(absent))?;
    set_clocks(&s, &s.others(absent), 0).await?;
    set(&s, leader, EXPIRING + 1, Act::SetPxAt("hour;".into(), now_ms() + 3_600_000)).await?;

    s.mend()?;
    s.hand_over(absent).await?;
    s.client(absent).write(NOTES).await?;
    is_there(&s, absent, EXPIRING + 1, true, "at once").await?;
    s.wait(NOTICED_MS).await;
    is_there(&s, absent, EXPIRING + 1, true, "later").await
}

/// The first member has a wrong clock. It was the only voter in the part of the log that a new member receives first.
pub async fn a_wrong_clock_changes_no_ttl_while_a_new_member_replays(s: Stage) -> ScenarioResult {
    let mut client = s.connection(1).await?;
    for _ in 0..1000 {
        say(&mut client, &["INCR", "entries"]).await?;
    }
    for voters in [2, 3] {
        let (_, group) = s.taken_in_by(1).await?;
        s.until("it votes", || group.members().iter().filter(|(_, _, votes)| *votes).count() == voters).await?;
    }
    s.wait(NOTICED_MS).await;
    set_clock(&s, 1, HOUR_US)?;
    set(&s, 1, EXPIRING, Act::SetPx("minutes;".into(), 600_000)).await?;
    let new = s.run.add_machine();
    new.sync_us.store(400_000, Relaxed);
    process::boot(&new);
    s.wait(4000).await;
    new.sync_us.store(2000, Relaxed);
    s.serves(new.number).await?;
    s.wait(NOTICED_MS).await;
    is_there(&s, 1, EXPIRING, true, "after the new member has caught up").await
}

/// After a power failure only two of a tenant's three replicas return, which is no majority of the five members.
pub async fn a_tenant_that_returns_before_the_majority_knows_the_time(s: Stage) -> ScenarioResult {
    let returning = holders(&s).0[..2].to_vec();
    set(&s, returning[0], EXPIRING + 1, Act::SetPx("short;".into(), 5000)).await?;
    s.numbers().into_iter().try_for_each(|machine| s.cut_power(machine))?;
    s.wait(10_000).await;
    returning.iter().try_for_each(|machine| s.start(*machine))?;
    s.client(returning[0]).write(NOTES).await?;
    is_there(&s, returning[0], EXPIRING + 1, false, "5 s after its end").await?;
    set(&s, returning[0], EXPIRING, Act::SetPx("long;".into(), 9000)).await?;
    s.numbers().into_iter().try_for_each(|machine| s.start(machine))?;
    s.wait(NOTICED_MS).await;
    is_there(&s, returning[0], EXPIRING, true, "after the others have returned").await
}

/// An older build, or a majority of wrong clocks, has left group time an hour ahead. Until real time has caught up, a
/// TTL lasts at most 3 % longer.
pub async fn ttls_stay_right_while_group_time_is_an_hour_ahead(s: Stage) -> ScenarioResult {
    for machine in s.numbers() {
        set_clock(&s, machine, HOUR_US)?;
    }
    s.wait(NOTICED_MS).await;
    let leader = s.leader().await?;
    s.client(leader).write(NOTES).await?;
    set(&s, leader, EXPIRING + 1, Act::SetPxAt("ahead;".into(), now_ms() + 60_000)).await?;
    is_there(&s, leader, EXPIRING + 1, false, "the group's time has not followed the majority:").await?;
    for machine in s.numbers() {
        set_clock(&s, machine, 0)?;
    }
    s.wait(NOTICED_MS).await;
    for machine in s.numbers() {
        s.hand_over(machine).await?;
        a_second_is_a_second(&s, machine, "an hour ahead").await?;
    }
    for machine in s.numbers() {
        s.cut_power(machine)?;
        s.start(machine)?;
    }
    let leader = s.leader().await?;
    s.client(leader).write(NOTES).await?;
    a_second_is_a_second(&s, leader, "an hour ahead, after a restart").await
}

/// No majority agrees on the time: group time keeps running, and does not go back under a leader with a slower clock.
pub async fn what_has_expired_stays_gone_under_a_slower_clock(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    for (number, skew) in s.others(leader).into_iter().zip([-600_000_000, -50_000_000]) {
        set_clock(&s, number, skew)?;
    }
    set_clock(&s, leader, 600_000_000)?;
    s.wait(100).await;
    let mut here = s.client(leader);
    set(&s, leader, EXPIRING, Act::SetPx("short;".into(), 200)).await?;
    set(&s, leader, EXPIRING + 1, Act::SetPx("long;".into(), 3_000_000)).await?;
    s.wait(300).await;
    let gone = here.ask(EXPIRING, Act::Get).await;
    expect(gone == Outcome::Done(vec![Ret::Nil]), format!("after its time it is {gone}"))?;
    let mut left = i64::MAX;
    for machine in s.numbers() {
        // A write records the leader's time in the log; later entries never have an earlier one.
        let now = s.leader().await?;
        s.client(now).write(NOTES).await?;
        s.hand_over(machine).await?;
        let mut there = s.client(machine);
        let gone = there.ask(EXPIRING, Act::Get).await;
        expect(gone == Outcome::Done(vec![Ret::Nil]), format!("under another leader it is alive again: {gone}"))?;
        let Outcome::Done(rets) = there.ask(EXPIRING + 1, Act::Pttl).await else { return Err("no PTTL".into()) };
        let Ret::Int(now) = rets[0] else { return Err(format!("PTTL answered {}", rets[0])) };
        expect(now >= 0 && now <= left, format!("a time to live went from {left} to {now} ms"))?;
        left = now;
    }
    Ok(())
}

/// Group time jumps ahead, and the leader stops before it removes the keys that expired thereby. The other clocks are
/// correct and give such a key minutes to live. Clients must see at once that it is gone.
pub async fn keys_past_due_by_the_groups_time_alone_hold_nobody_up(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let mut here = s.client(leader);
    let active = say(&mut s.connection(leader).await?, &["DEBUG", "SET-ACTIVE-EXPIRE", "0"]).await?;
    expect(active.error().is_none(), format!("DEBUG answered {active:?}"))?;
    set(&s, leader, EXPIRING, Act::SetPx("minutes;".into(), 300_000)).await?;
    for machine in s.numbers() {
        set_clock(&s, machine, 600_000_000)?;
    }
    s.wait(NOTICED_MS).await;
    here.write(NOTES).await?;
    for machine in s.numbers() {
        set_clock(&s, machine, 0)?;
    }
    s.pause(leader)?;
    let next = s.leader_besides(leader).await?;
    for machine in s.others(leader) {
        let gone = s.client(machine).ask(EXPIRING, Act::Get).await;
        expect(gone == Outcome::Done(vec![Ret::Nil]), format!("machine {machine} under {next}: {gone}"))?;
    }
    s.resume(leader)
}

/// A leader whose clock is ahead omits an expired key from a listing, and dies before active expiry removes it. The key
/// must stay gone under a leader with a correct clock.
pub async fn a_key_that_a_listing_left_out_stays_gone(s: Stage) -> ScenarioResult {
    for listing in [Listing::Keys, Listing::Scan] {
        let leader = s.leader().await?;
        s.machine(leader)?.skew_us.store(5_000_000, Relaxed);
        let mut here = s.client(leader);
        let set = here.ask(EXPIRING, Act::SetPx("short;".into(), 150)).await;
        expect(set == Outcome::Done(vec![Ret::Done]), format!("SET answered {set}"))?;
        while here.ask(EXPIRING, Act::Listed(listing)).await != Outcome::Done(vec![Ret::Int(0)]) {}
        s.kill(leader)?;
        let next = s.leader_besides(leader).await?;
        let gone = s.client(next).ask(EXPIRING, Act::Get).await;
        expect(gone == Outcome::Done(vec![Ret::Nil]), format!("under another leader it is alive again: {gone}"))?;
        s.machine(leader)?.skew_us.store(0, Relaxed);
        s.start(leader)?;
        s.serves(leader).await?;
    }
    Ok(())
}
