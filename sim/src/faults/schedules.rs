//! Faults of several steps, aimed at moments that random faults rarely hit.

use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::api::{Request, TransferTo};
use tokio::time::sleep;

use crate::faults::network::set_links;
use crate::faults::operator::ask;
use crate::faults::processes::start_after;
use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::record::trace::{Impairment, Kind};
use crate::world::machine::Machine;
use crate::world::run::{Allowed, Run};

/// The range of a fast restart by a supervisor, in milliseconds.
const AT_ONCE: (u64, u64) = (1, 15);
/// Polling interval for the current leader.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// The leader and at least two other running machines.
fn leader_and_others(run: &Run, chance: &mut Chance) -> Option<(Arc<Machine>, Vec<Arc<Machine>>)> {
    let leader = run.leader()?;
    let mut others: Vec<_> = run.machines().into_iter().filter(|m| m.number != leader.number && m.is_on()).collect();
    if others.len() < 2 {
        return None;
    }
    let first = chance.below(others.len() as u64) as usize;
    others.rotate_left(first);
    Some((leader, others))
}

/// All links of that machine, in both directions.
fn links_of(run: &Run, machine: &Machine) -> Vec<(usize, usize)> {
    let others = run.machines().into_iter().map(|other| other.number).filter(|other| *other != machine.number);
    others.flat_map(|other| [(machine.number, other), (other, machine.number)]).collect()
}

fn part_of(time: Duration, chance: &mut Chance, from_percent: u64, to_percent: u64) -> Duration {
    time * chance.between(from_percent, to_percent) as u32 / 100
}

/// Waits until one of them leads, up to `timeout`.
async fn somebody_leads(machines: &[Arc<Machine>], timeout: Duration) -> Option<Arc<Machine>> {
    for _ in 0..timeout.as_micros() / POLL_INTERVAL.as_micros() {
        if let Some(leader) = machines.iter().find(|machine| machine.leads()) {
            return Some(leader.clone());
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}

/// Makes that machine request votes repeatedly until one of them leads, up to `timeout`.
async fn asks_until_led(
    run: &Run,
    asks: &Machine,
    machines: &[Arc<Machine>],
    timeout: Duration,
) -> Option<Arc<Machine>> {
    // A new request before the replies arrive would restart the election.
    let round = run.plan.latency().1 * 4 + Duration::from_micros(2 * run.plan.tuning.sync_us + 1000);
    let until = run.trace.now() + timeout;
    while run.trace.now() < until {
        if let Some(group) = asks.group() {
            group.ask_for_votes().await;
        }
        if let Some(leader) = somebody_leads(machines, round).await {
            return Some(leader);
        }
    }
    None
}

/// Isolates the leader just when another member may start an election, either because it has not heard from the leader
/// for long, or because its waiting period after a restart ends. The voters that it needs have heard from the leader
/// last and promised not to vote; they may restart and must remember that promise. There are no writes meanwhile, so
/// only the promise prevents the election, and no client blocks on a reply. Once another leader exists, clients write
/// there and read from the old one.
pub async fn lease_end(run: &Arc<Run>, chance: &mut Chance) {
    let Some((leader, mut others)) = leader_and_others(run, chance) else { return };
    // The fastest clocks are the first to end their promise, so ask these members for their vote.
    others.sort_by_key(|machine| run.plan.clock_rate(machine.number));
    let (asks, lease) = (&others[0], run.plan.lease());
    let lonely = links_of(run, &leader);
    let what = chance.below(3);
    run.record_fault(format!(
        "machine {} will request votes when machine {} is isolated ({what})",
        asks.number, leader.number
    ));
    run.restrain(leader.number, Allowed::Read, Allowed::Nothing);
    sleep(part_of(lease, chance, 15, 30)).await;
    let apart = [(leader.number, asks.number), (asks.number, leader.number)];
    set_links(run, &apart, true);
    if what == 1 {
        asks.kill(false);
        start_after(asks, chance.millis(1, 3));
        sleep(part_of(lease, chance, 0, 12)).await;
    } else {
        sleep(part_of(lease, chance, 110, 140)).await;
    }
    set_links(run, &lonely, true);
    if what == 2 {
        for machine in &others[1..] {
            machine.kill(false);
            start_after(machine, chance.millis(AT_ONCE.0, AT_ONCE.1));
        }
    }
    let timeout = part_of(lease, chance, 120, 200);
    let led = match what {
        1 => somebody_leads(&others, timeout).await,
        _ => asks_until_led(run, asks, &others, timeout).await,
    };
    if let Some(next) = led {
        run.record_fault(format!("machine {} is the leader while machine {} is isolated", next.number, leader.number));
        run.restrain(leader.number, Allowed::Read, Allowed::All);
        sleep(part_of(lease, chance, 50, 100)).await;
    }
    run.release();
    set_links(run, &lonely, false);
    run.record_fault(format!("machine {} is connected again", leader.number));
}

/// Freezes the leader until another one is elected and has accepted a write. Then reads arrive at the old leader and it
/// resumes: it must check its lease before it answers, however recent the last check was. If no member relies on a
/// lease, the leader's clock stands still too.
pub async fn pause_through_election(run: &Arc<Run>, chance: &mut Chance) {
    let Some((leader, others)) = leader_and_others(run, chance) else { return };
    run.restrain(leader.number, Allowed::Nothing, Allowed::Nothing);
    sleep(part_of(run.plan.lease(), chance, 15, 30)).await;
    let longest = run.plan.lease() * 6;
    if !leader.pause() {
        return run.release();
    }
    let paused_at = tokio::time::Instant::now();
    leader.record(Kind::Fault, "paused until another leader is elected");
    leader.mark_impairment(Impairment::Pause, longest, "paused");
    if let Some(next) = somebody_leads(&others, run.plan.lease() * 5).await {
        run.restrain(leader.number, Allowed::Nothing, Allowed::All);
        run.record_fault(format!("machine {} is the leader while machine {} is paused", next.number, leader.number));
        sleep(part_of(run.plan.lease(), chance, 15, 40)).await;
        run.restrain(leader.number, Allowed::Read, Allowed::All);
        sleep(part_of(run.plan.lease(), chance, 5, 40)).await;
    }

    // A leader that was not replaced would expire keys late, until it next reads the other clocks.
    let is_replaced = others.iter().any(|other| other.leads());
    let uses_no_lease = run.plan.tuning.read_mode == "quorum" && !run.plan.tuning.is_uneven;
    if is_replaced && uses_no_lease && leader.thaw(paused_at) {
        run.cover(coverage::FROZEN_CLOCKS);
        leader.record(Kind::Fault, "resumed, and its clock has not counted the pause");
    } else if leader.resume() {
        leader.record(Kind::Fault, "resumed");
    }
    run.release();
}

/// Transfers leadership and isolates the old leader, which cannot learn of its successor.
pub async fn deaf_transfer(run: &Arc<Run>, chance: &mut Chance) {
    let Some((leader, others)) = leader_and_others(run, chance) else { return };
    let to = others[0].member_id();
    run.restrain(leader.number, Allowed::Read, Allowed::All);
    ask(run, &leader, Request::Transfer(TransferTo { to }), format!("transfer of leadership to {to:?}"));
    sleep(chance.millis(2, 30 + 6 * run.plan.latency_ms.1)).await;
    let deaf: Vec<_> = links_of(run, &leader).into_iter().filter(|(_, to)| *to == leader.number).collect();
    run.record_fault(format!("machine {} receives nothing", leader.number));
    set_links(run, &deaf, true);
    sleep(part_of(run.plan.lease(), chance, 80, 150)).await;
    run.release();
    set_links(run, &deaf, false);
    run.record_fault(format!("machine {} receives again", leader.number));
}

/// Restarts the voters right after an election. They then hear only from the old leader, which does not know of the
/// election, and must remember that they follow another one.
pub async fn restart_voters_after_election(run: &Arc<Run>, chance: &mut Chance) {
    let Some((old, others)) = leader_and_others(run, chance) else { return };
    let lonely = links_of(run, &old);
    run.record_fault(format!(
        "machine {} is isolated until another leader is elected, whose voters then restart",
        old.number
    ));
    set_links(run, &lonely, true);
    let new = somebody_leads(&others, run.plan.lease() * 4).await;
    let Some(new) = new else { return set_links(run, &lonely, false) };
    let voters = others.iter().filter(|machine| machine.number != new.number);
    for machine in voters {
        machine.kill(chance.one_in(2));
        start_after(machine, chance.millis(AT_ONCE.0, AT_ONCE.1));
    }
    let away = links_of(run, &new);
    set_links(run, &lonely, false);
    set_links(run, &away, true);
    run.record_fault(format!("machine {} is the leader and is isolated instead", new.number));
    sleep(part_of(run.plan.lease(), chance, 20, 100)).await;
    set_links(run, &away, false);
    run.record_fault(format!("machine {} is connected again", new.number));
}
