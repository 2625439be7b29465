//! The nemesis: injects the faults of the plan into machines and the network, at times chosen by the seed, and finally
//! reverts all of them.
//!
//! It never exceeds what the group must survive: at most a minority of the logs is lost or damaged. The healing at the
//! end does what an operator would do about such machines.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::sleep;

use crate::faults::{damage, disks, network, operator, processes, schedules};
use crate::plan::Fault;
use crate::plan::chance::Chance;
use crate::world::machine::Machine;
use crate::world::run::Run;

/// Injects faults for the duration of the plan.
pub async fn inject(run: &Arc<Run>) {
    let nemesis = tokio::spawn(nemesis(run.clone()));
    sleep(run.plan.duration).await;
    nemesis.abort();
}

async fn nemesis(run: Arc<Run>) {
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

async fn strike(run: &Arc<Run>, fault: Fault, chance: &mut Chance) {
    let machine = run.leader_or_any(chance);
    run.cover(&format!("{fault:?}"));
    match fault {
        Fault::Partition => network::partition(run, chance),
        Fault::Reject => network::reject(run, &machine, chance),
        Fault::Reset => network::reset_some(run, &machine, chance),
        Fault::Loss if chance.one_in(2) => {
            let election_ms = run.plan.tuning.election_ms;
            network::outage(run, &machine, chance.millis(election_ms / 2, 2 * election_ms));
        }
        Fault::Loss => network::slow_network(run, chance),
        Fault::Kill => processes::down_for_a_while(&machine, chance),
        Fault::PowerCut => disks::power_cut(vec![machine], chance),
        Fault::KillSome => {
            let all = chance.one_in(3);
            let some: Vec<_> = run.machines().into_iter().filter(|_| all || chance.one_in(2)).collect();
            let (without_power, killed) = some.into_iter().partition(|_| chance.one_in(2));
            disks::power_cut(without_power, chance);
            killed.iter().for_each(|machine: &Arc<Machine>| processes::down_for_a_while(machine, chance));
        }
        Fault::Pause => processes::pause(&machine, chance),
        Fault::Clock => processes::clock(run, machine, chance),
        Fault::Transfer => operator::transfer(run, &machine, chance),
        Fault::OrderlyStop => processes::orderly_stop(machine, chance),
        Fault::SlowDisk => disks::slow(&machine, chance),
        Fault::Membership => operator::change(run, &machine, chance),
        Fault::EmptyDisk => operator::replace(run, chance).await,
        Fault::DiskTrouble => disks::trouble(run, &machine, chance).await,
        Fault::Damage => damage::strike(run, chance),
        Fault::Corruption => damage::corrupt(run, chance),
        Fault::Drain => operator::drain(run, &machine, chance),
        Fault::Rolling => processes::rolling(run, chance),
        Fault::NoMemory => processes::no_memory(run, chance),
        Fault::Blackout => {
            run.record_fault("power failure on all machines");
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

/// Reverts all faults, and does what an operator would do about machines that cannot recover themselves.
pub async fn heal(run: &Arc<Run>) {
    run.set_healed();
    network::restore(run);
    let machines = run.machines();
    for a in &machines {
        a.disk.lock().clear_faults();
        a.rows.lock().clear_faults();
        a.sync_us.store(a.tuning().sync_us, Relaxed);
        a.disk_hangs.store(false, Relaxed);
        a.damage.flip_in_next_reads(0);
        a.resume();
        // The operator who replaces a machine also starts it.
        if !a.under_repair.load(Relaxed) {
            a.start();
        }
    }
    for machine in &machines {
        tokio::spawn(operator::supervise(run.clone(), machine.clone()));
    }
}
