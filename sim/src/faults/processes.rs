//! Faults of processes: kills, pauses, shutdowns, refused memory and wrong wall clocks.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::sleep;

use crate::plan::chance::Chance;
use crate::record::trace::{Impairment, Kind};
use crate::world::machine::Machine;
use crate::world::run::Run;

pub fn down_for_a_while(machine: &Arc<Machine>, chance: &mut Chance) {
    machine.kill(false);
    start_after(machine, chance.millis(20, 2500));
}

/// Any machines, also a majority, refuse memory for a while.
pub fn no_memory(run: &Run, chance: &mut Chance) {
    let time = chance.millis(100, 1500);
    for machine in run.machines().into_iter().filter(|_| chance.one_in(2)) {
        machine.record(Kind::Fault, format!("no memory for scripts for {time:?}"));
        machine.refuses_memory.store(true, Relaxed);
        later(time, move || machine.refuses_memory.store(false, Relaxed));
    }
}

/// Runs `act` after that time, in a task of its own.
pub fn later(time: Duration, act: impl FnOnce() + Send + 'static) {
    tokio::spawn(async move {
        sleep(time).await;
        act();
    });
}

pub fn start_after(machine: &Arc<Machine>, after: Duration) {
    let machine = machine.clone();
    later(after, move || machine.start());
}

pub fn pause(machine: &Arc<Machine>, chance: &mut Chance) {
    let time = if chance.one_in(4) { chance.millis(1000, 4000) } else { chance.millis(50, 1000) };
    if machine.pause() {
        machine.record(Kind::Fault, format!("paused for {time:?}"));
        machine.mark_impairment(Impairment::Pause, time, "paused");
        let machine = machine.clone();
        later(time, move || {
            if machine.resume() {
                machine.record(Kind::Fault, "resumed");
            }
        });
    }
}

/// Sets the wall clock forward or back, by milliseconds up to days.
pub fn clock(run: &Run, machine: Arc<Machine>, chance: &mut Chance) {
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

pub fn orderly_stop(machine: Arc<Machine>, chance: &mut Chance) {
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
    let limit = machine.context.trace.now() + Duration::from_secs(4);
    while machine.is_on() && machine.context.trace.now() < limit {
        sleep(Duration::from_millis(10)).await;
    }
    // As a supervisor does, kill a process that takes too long to stop.
    if !machine.context.is_healed() {
        machine.kill(false);
    }
}

/// Restarts the machines one by one, waiting for the previous one to be a member again, or for a timeout.
pub fn rolling(run: &Run, chance: &mut Chance) {
    run.record_fault("restart of all machines, one after the other");
    let order: Vec<_> =
        run.machines().into_iter().map(|machine| (machine, chance.one_in(2), chance.millis(10, 400))).collect();
    tokio::spawn(async move {
        for (machine, in_order, after) in order {
            if machine.context.is_healed() {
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
                if machine.context.is_healed() || machine.is_settled().await {
                    break;
                }
            }
        }
    });
}
