//! Network faults: partitions, packet loss and latency.

use std::sync::Arc;
use std::time::Duration;

use madsim::net::NetSim;
use madsim::task::NodeId;
use tokio::time::sleep;

use crate::faults::processes::later;
use crate::plan::chance::Chance;
use crate::record::trace::{Impairment, Lane};
use crate::world::machine::{Machine, PEER_PORT};
use crate::world::run::{CLIENTS, Run};

pub fn set_link(from: NodeId, to: NodeId, cut: bool) {
    let net = NetSim::current();
    if cut { net.clog_link(from, to) } else { net.unclog_link(from, to) }
}

/// Cuts links between machines for a while, in one of several patterns.
pub fn partition(run: &Arc<Run>, chance: &mut Chance) {
    let machines = run.machines();
    if machines.len() < 2 {
        return;
    }
    let mut order: Vec<Arc<Machine>> = machines.clone();
    for at in (1..order.len()).rev() {
        order.swap(at, chance.below(at as u64 + 1) as usize);
    }
    let half = 1 + chance.below(order.len() as u64 - 1) as usize;
    let leader = run.leader_or_any(chance);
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
    run.record_fault(format!("network: {shape}, {} links cut for {time:?}, {flaps} times: {cut:?}", cut.len()));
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
        run.record_fault(format!("network: end of {shape}"));
    });
}

/// Drops all packets between a machine and the other members. Unlike after a cut, TCP then resumes as late as on Linux.
pub fn outage(run: &Run, machine: &Machine, time: Duration) {
    let Some(node) = machine.built() else { return };
    run.record_fault(format!("network: the link of machine {} is down for {time:?}", machine.number));
    machine.mark_impairment(Impairment::Network, time, "its link is down");
    quorate_raft::drop_packets(node, machine.address(PEER_PORT), time);
}

/// Resets the connection between two machines. Only `one` notices that at once.
pub fn reset(one: &Machine, other: &Machine) {
    if let Some((group, id)) = one.group().zip(other.member_id()) {
        group.reset_connection(id);
    }
}

/// Resets some connections of a machine.
pub fn reset_some(run: &Run, machine: &Machine, chance: &mut Chance) {
    run.record_fault(format!("network: connections of machine {} are reset", machine.number));
    run.machines().iter().filter(|_| chance.one_in(2)).for_each(|other| reset(other, machine));
}

/// Resets and refuses the connections of most others to a machine, each for its own time. Its clients still reach it.
pub fn reject(run: &Arc<Run>, machine: &Arc<Machine>, chance: &mut Chance) {
    run.record_fault(format!("network: connections to machine {} are rejected", machine.number));
    let election_ms = run.plan.tuning.election_ms;
    for other in run.machines().into_iter().filter(|other| other.number != machine.number) {
        let longest_ms = *chance.pick(&[1, election_ms / 4, 4 * election_ms, 4 * election_ms]);
        let (delay, time) = (chance.millis(0, election_ms / 2), chance.millis(0, longest_ms));
        let (run, machine) = (run.clone(), machine.clone());
        tokio::spawn(async move {
            sleep(delay).await;
            let links = [(machine.number, other.number), (other.number, machine.number)];
            mark_cut(&run, &links, time, "rejected");
            set_links(&run, &links, true);
            reset(&other, &machine);

            sleep(time).await;
            set_links(&run, &links, false);
        });
    }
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
pub fn slow_network(run: &Arc<Run>, chance: &mut Chance) {
    let loss = *chance.pick(&[0.02, 0.1, 0.3]);
    let slow = chance.between(1, 8);
    let time = chance.millis(200, 2500);
    run.record_fault(format!("network: loss of {loss} of all packets and {slow} times the latency for {time:?}"));
    network(run, loss, slow as u32);
    run.trace.mark_impairment(
        Lane::Run,
        Impairment::Network,
        time,
        format!("{:.0} % of packets lost, {slow} times slower", loss * 100.0),
    );
    let run = run.clone();
    later(time, move || {
        network(&run, 0.0, 1);
        run.record_fault("network: normal");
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

/// Ends all network faults.
pub fn restore(run: &Run) {
    network(run, 0.0, 1);
    let ends = run.ends_of_links();
    for (a, b) in ends.iter().flat_map(|a| ends.iter().map(move |b| (*a, *b))) {
        set_link(a, b, false);
    }
}
