//! The nemesis: injects the faults of the plan into machines and the network, at times chosen by the seed, and finally
//! reverts all of them.
//!
//! It never exceeds what the group must survive: at most a minority of the disks is lost or damaged. The healing at the
//! end does what an operator would do about such machines.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use madsim::net::NetSim;
use madsim::task::NodeId;
use quorate::admin::api::{Request, TransferTo};
use tokio::time::sleep;

use crate::faults::disks;
use crate::faults::schedules;
use crate::plan::{Chance, Fault};
use crate::record::trace::{Impairment, Kind, Lane};
use crate::run::director::{CLIENTS, Run};
use crate::world::admin;
use crate::world::machine::{ADMIN_PORT, Machine};

/// Timeout for requests to the admin service.
const TIMEOUT: Duration = Duration::from_secs(3);

pub async fn nemesis(run: Arc<Run>) {
    let mut chance = Chance::new(run.plan.seed.rotate_left(32) ^ 0x006e_656d_6573_6973);
    if run.plan.faults.is_empty() {
        return;
    }
    loop {
        let mean = run.plan.fault_every.as_micros() as u64;
        sleep(Duration::from_micros(chance.between(mean / 2, mean * 3 / 2))).await;
        let fault = *chance.pick(&run.plan.faults);
        strike(&run, fault, &mut chance).await;
    }
}

pub fn record(run: &Run, text: impl Into<String>) {
    run.trace.record(Lane::Run, Kind::Fault, text);
}

/// The leader if one is visible, otherwise any machine.
fn leader_or_any(run: &Run, chance: &mut Chance) -> Arc<Machine> {
    let machines = run.machines();
    let leader = machines.iter().find(|machine| machine.group().is_some_and(|group| group.is_leader()));
    match leader {
        Some(leader) if chance.one_in(2) => leader.clone(),
        _ => chance.pick(&machines).clone(),
    }
}

async fn strike(run: &Arc<Run>, fault: Fault, chance: &mut Chance) {
    let machine = leader_or_any(run, chance);
    run.cover(&format!("{fault:?}"));
    match fault {
        Fault::Partition => partition(run, chance),
        Fault::Loss => slow_network(run, chance),
        Fault::Kill => down_for_a_while(&machine, chance),
        Fault::PowerCut => disks::power_cut(vec![machine], chance),
        Fault::KillSome => {
            let all = chance.one_in(3);
            let some: Vec<_> = run.machines().into_iter().filter(|_| all || chance.one_in(2)).collect();
            let (without_power, killed) = some.into_iter().partition(|_| chance.one_in(2));
            disks::power_cut(without_power, chance);
            killed.iter().for_each(|machine: &Arc<Machine>| down_for_a_while(machine, chance));
        }
        Fault::Pause => pause(&machine, chance),
        Fault::Clock => clock(run, machine, chance),
        Fault::Transfer => transfer(run, &machine, chance),
        Fault::OrderlyStop => orderly_stop(machine, chance),
        Fault::SlowDisk => disks::slow(&machine, chance),
        Fault::Membership => crate::faults::membership::change(run, &machine, chance),
        Fault::EmptyDisk => crate::faults::membership::replace(run, chance).await,
        Fault::DiskTrouble => disks::trouble(run, &machine, chance).await,
        Fault::Rolling => rolling(run, chance),
        Fault::NoMemory => no_memory(run, chance),
        Fault::Blackout => {
            record(run, "power failure on all machines");
            disks::power_cut(run.machines(), chance);
        }
        // Drift lasts for the whole run.
        Fault::Drift => {}
        Fault::LeaseEnd => schedules::lease_end(run, chance).await,
        Fault::PauseThroughElection => schedules::pause_through_election(run, chance).await,
        Fault::RestartVotersAfterElection => schedules::restart_voters_after_election(run, chance).await,
        Fault::DeafTransfer => schedules::deaf_transfer(run, chance).await,
    }
}

fn down_for_a_while(machine: &Arc<Machine>, chance: &mut Chance) {
    machine.kill(false);
    start_after(machine, chance.millis(20, 2500));
}

/// Any machines, also a majority, refuse memory for a while.
fn no_memory(run: &Run, chance: &mut Chance) {
    let time = chance.millis(100, 1500);
    for machine in run.machines().into_iter().filter(|_| chance.one_in(2)) {
        machine.record(Kind::Fault, format!("no memory for scripts for {time:?}"));
        machine.refuses_memory.store(true, Relaxed);
        tokio::spawn(async move {
            sleep(time).await;
            machine.refuses_memory.store(false, Relaxed);
        });
    }
}

pub fn start_after(machine: &Arc<Machine>, after: Duration) {
    let machine = machine.clone();
    tokio::spawn(async move {
        sleep(after).await;
        machine.start();
    });
}

fn pause(machine: &Arc<Machine>, chance: &mut Chance) {
    let time = if chance.one_in(4) { chance.millis(1000, 4000) } else { chance.millis(50, 1000) };
    if machine.pause() {
        machine.record(Kind::Fault, format!("paused for {time:?}"));
        machine.mark_impairment(Impairment::Pause, time, "paused");
        let machine = machine.clone();
        tokio::spawn(async move {
            sleep(time).await;
            if machine.resume() {
                machine.record(Kind::Fault, "resumed");
            }
        });
    }
}

/// Sets the wall clock forward or back, by milliseconds up to days.
fn clock(run: &Run, machine: Arc<Machine>, chance: &mut Chance) {
    let machines = run.machines();
    let allowed = |machine: &&Arc<Machine>| run.plan.may_set_clock(machine.number);
    let Some(machine) = Some(&machine).filter(allowed).or_else(|| machines.iter().find(allowed)) else { return };
    let far = *chance.pick(&[5_000u64, 200_000, 3_000_000, 3_600_000_000, 3 * 86_400_000_000]);
    let by = chance.between(0, 2 * far) as i64 - far as i64;
    let skew = if chance.one_in(4) { 0 } else { by };
    machine.skew_us.store(skew, Relaxed);
    machine.record(Kind::Fault, format!("clock set wrong by {:.3} s", skew as f64 / 1e6));
    machine.mark_impairment(Impairment::Clock, Duration::MAX, format!("clock {:+.3} s", skew as f64 / 1e6));
}

fn transfer(run: &Run, machine: &Arc<Machine>, chance: &mut Chance) {
    let to = chance.pick(&run.machines()).member_id().filter(|_| chance.one_in(2));
    ask(run, machine, Request::Transfer(TransferTo { to }), format!("transfer of leadership to {to:?}"));
}

/// Sends a request to the admin service of that machine and records the answer.
pub fn ask(run: &Run, machine: &Arc<Machine>, request: Request, text: String) {
    record(run, text.clone());
    let (trace, address, node) = (run.trace.clone(), machine.address(ADMIN_PORT), run.operator());
    let number = machine.number;
    node.spawn(async move {
        let answer = match admin::ask(&address, &request, TIMEOUT).await {
            Ok(_) => "done".to_owned(),
            Err(error) => error,
        };
        trace.record(Lane::Run, Kind::Raft, format!("{text}: machine {number} replied: {answer}"));
    });
}

fn orderly_stop(machine: Arc<Machine>, chance: &mut Chance) {
    if !machine.is_on() {
        return;
    }
    let after = chance.millis(20, 1500);
    tokio::spawn(async move {
        stop_in_order(&machine).await;
        sleep(after).await;
        machine.start();
    });
}

async fn stop_in_order(machine: &Machine) {
    machine.record(Kind::Fault, "clean shutdown requested");
    machine.ask_to_stop();
    let limit = machine.run.trace.now() + Duration::from_secs(4);
    while machine.is_on() && machine.run.trace.now() < limit {
        sleep(Duration::from_millis(10)).await;
    }
    // As a supervisor does, kill a process that takes too long to stop.
    if !machine.run.is_healed() {
        machine.kill(false);
    }
}

/// Restarts the machines one by one, waiting for the previous one to be a member again, or for a timeout.
fn rolling(run: &Run, chance: &mut Chance) {
    record(run, "restart of all machines, one after the other");
    let order: Vec<_> =
        run.machines().into_iter().map(|machine| (machine, chance.one_in(2), chance.millis(10, 400))).collect();
    tokio::spawn(async move {
        for (machine, in_order, after) in order {
            if machine.run.is_healed() {
                return;
            }
            if in_order && machine.is_on() {
                stop_in_order(&machine).await;
            } else {
                machine.kill(false);
            }
            sleep(after).await;
            machine.start();
            for _ in 0..60 {
                sleep(Duration::from_millis(50)).await;
                if machine.run.is_healed() || machine.is_settled().await {
                    break;
                }
            }
        }
    });
}

fn set_link(from: NodeId, to: NodeId, cut: bool) {
    let net = NetSim::current();
    if cut { net.clog_link(from, to) } else { net.unclog_link(from, to) }
}

/// Cuts links between machines for a while, in one of several patterns.
fn partition(run: &Arc<Run>, chance: &mut Chance) {
    let machines = run.machines();
    if machines.len() < 2 {
        return;
    }
    let mut order: Vec<Arc<Machine>> = machines.clone();
    for at in (1..order.len()).rev() {
        order.swap(at, chance.below(at as u64 + 1) as usize);
    }
    let half = 1 + chance.below(order.len() as u64 - 1) as usize;
    let leader = leader_or_any(run, chance);
    let mut cut: Vec<(usize, usize)> = Vec::new();
    let both = |cut: &mut Vec<(usize, usize)>, a: &Machine, b: &Machine| {
        cut.extend([(a.number, b.number), (b.number, a.number)]);
    };
    let shape = match chance.below(8) {
        0 => {
            for a in &order[..half] {
                order[half..].iter().for_each(|b| both(&mut cut, a, b));
            }
            "two parts"
        }
        1 => {
            let away = |m: &&Arc<Machine>| m.number != leader.number;
            machines.iter().filter(away).for_each(|m| both(&mut cut, m, &leader));
            "one isolated"
        }
        2 => {
            let away = |m: &&Arc<Machine>| m.number != leader.number;
            machines.iter().filter(away).for_each(|m| cut.push((leader.number, m.number)));
            "one cannot send"
        }
        3 => {
            let away = |m: &&Arc<Machine>| m.number != leader.number;
            machines.iter().filter(away).for_each(|m| cut.push((m.number, leader.number)));
            "one cannot receive"
        }
        4 => {
            let bridge = order[0].number;
            for a in &order[1..half] {
                order[half..].iter().filter(|b| b.number != bridge).for_each(|b| both(&mut cut, a, b));
            }
            "a bridge"
        }
        5 => "clients",
        6 => {
            // Connect each machine to one earlier machine only: no member reaches all others, and some reach only one.
            for (at, a) in order.iter().enumerate().skip(1) {
                let linked = chance.below(at as u64) as usize;
                let unlinked = order[..at].iter().enumerate().filter(|(other, _)| *other != linked);
                unlinked.for_each(|(_, b)| both(&mut cut, a, b));
            }
            "a tree"
        }
        _ => {
            for (at, a) in order.iter().enumerate() {
                for b in &order[at + 1..] {
                    if chance.one_in(3) {
                        both(&mut cut, a, b);
                    }
                }
            }
            "some links"
        }
    };
    if shape == "clients" || chance.one_in(4) {
        for client in 1..=run.plan.all_clients() {
            for machine in &machines {
                let (client, machine) = (CLIENTS + client, machine.number);
                match chance.below(12) {
                    0 => cut.push((client, machine)),
                    1 => cut.push((machine, client)),
                    4.. => {}
                    _ => cut.extend([(client, machine), (machine, client)]),
                }
            }
        }
    }
    let flaps = if chance.one_in(4) { chance.between(2, 6) } else { 1 };
    let time = chance.millis(100, 3000);
    record(run, format!("network: {shape}, {} links cut for {time:?}, {flaps} times: {cut:?}", cut.len()));
    let lasts = if flaps > 1 { time * 4 / 3 } else { time };
    mark_cut(run, &cut, lasts, shape);
    let run = run.clone();
    tokio::spawn(async move {
        for _ in 0..flaps {
            set_links(&run, &cut, true);
            sleep(time / flaps as u32).await;
            set_links(&run, &cut, false);
            if flaps > 1 {
                sleep(time / flaps as u32 / 3).await;
            }
        }
        record(&run, format!("network: end of {shape}"));
    });
}

/// Marks the cut in the lane of each machine that does not receive messages from another one.
pub fn mark_cut(run: &Run, links: &[(usize, usize)], lasts: Duration, text: &str) {
    run.trace.mark_impairment(Lane::Run, Impairment::Network, lasts, format!("links cut: {text}"));
    for machine in run.machines() {
        let unheard = links.iter().filter(|(from, to)| *to == machine.number && *from < CLIENTS);
        let unheard = unheard.map(|(from, _)| from.to_string());
        let unheard: Vec<String> = unheard.collect();
        if !unheard.is_empty() {
            machine.mark_impairment(
                Impairment::Network,
                lasts,
                format!("receives nothing from {}", unheard.join(", ")),
            );
        }
    }
}

pub fn set_links(run: &Run, links: &[(usize, usize)], cut: bool) {
    if cut && run.is_healed() {
        return;
    }
    for (from, to) in links {
        if let (Some(from), Some(to)) = (run.end_of_links(*from), run.end_of_links(*to)) {
            set_link(from, to, cut);
        }
    }
}

/// Packets get lost (TCP resends them) or take long.
fn slow_network(run: &Arc<Run>, chance: &mut Chance) {
    let loss = *chance.pick(&[0.02, 0.1, 0.3]);
    let slow = chance.between(1, 8);
    let time = chance.millis(200, 2500);
    record(run, format!("network: loss of {loss} of all packets and {slow} times the latency for {time:?}"));
    network(run, loss, slow as u32);
    run.trace.mark_impairment(
        Lane::Run,
        Impairment::Network,
        time,
        format!("{:.0} % of packets lost, {slow} times slower", loss * 100.0),
    );
    let run = run.clone();
    tokio::spawn(async move {
        sleep(time).await;
        network(&run, 0.0, 1);
        record(&run, "network: normal");
    });
}

fn network(run: &Run, loss: f64, slow: u32) {
    let loss = if run.is_healed() { 0.0 } else { loss };
    let (from, to) = run.plan.latency();
    NetSim::current().update_config(|config| {
        config.packet_loss_rate = loss;
        config.send_latency = from..to * slow;
    });
}

/// Reverts all faults, and does what an operator would do about machines that cannot recover themselves.
pub async fn heal(run: &Arc<Run>) {
    run.set_healed();
    network(run, 0.0, 1);
    let machines = run.machines();
    let ends = run.ends_of_links();
    for (a, b) in ends.iter().flat_map(|a| ends.iter().map(move |b| (*a, *b))) {
        set_link(a, b, false);
    }
    for a in &machines {
        a.disk.lock().clear_faults();
        a.rows.lock().clear_faults();
        a.sync_us.store(a.tuning.sync_us, Relaxed);
        a.resume();
        // The operator who replaces a machine also starts it.
        if !a.under_repair.load(Relaxed) {
            a.start();
        }
    }
    for machine in &machines {
        tokio::spawn(crate::faults::membership::supervise(machine.clone()));
    }
}
