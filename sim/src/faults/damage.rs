//! Flips bits in the blocks and checkpoints of all replicas but one. Their logs stay intact, so no operator has to
//! help. Also flips one bit in memory, which no checksum shows.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::faults::processes::start_after;
use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::record::trace::Kind;
use crate::world::machine::Machine;
use crate::world::remains::Remains;
use crate::world::run::Run;

pub fn strike(run: &Run, chance: &mut Chance) {
    // Silent damage spreads only while the group keeps working, so such a run damages one machine at a time.
    if run.plan.has_canary() {
        let victims = victims(run);
        return damage(chance.pick(&victims), chance);
    }

    let hits_all = chance.one_in(2);
    for machine in victims(run) {
        if hits_all || chance.one_in(2) {
            damage(&machine, chance);
        }
    }
}

/// They are the same for the whole run, because damage can stay unnoticed for any time.
fn victims(run: &Run) -> Vec<Arc<Machine>> {
    let machines = run.plan.machines - usize::from(run.plan.has_witness_member);
    let replicas = if run.plan.has_tenant { run.plan.least_copies().min(machines) } else { machines };
    let first = Chance::new(run.plan.seed).below(machines as u64) as usize;
    (1..replicas).filter_map(|step| run.machine((first + step) % machines + 1)).collect()
}

fn damage(machine: &Arc<Machine>, chance: &mut Chance) {
    if !machine.context.plan.flash_budgets.is_empty() && !chance.one_in(4) {
        machine.record(Kind::Fault, "bits flip in the next blocks that it reads");
        return machine.damage.flip_in_next_reads(chance.between(1, 4));
    }

    machine.record(Kind::Fault, "a bit flips in each of its checkpoints");
    for store in machine.stores().iter().filter(|store| !store.is_empty()) {
        let manifest = store.len() - 1;
        let row = if chance.one_in(3) { manifest } else { chance.below(store.len() as u64) as usize };
        machine.damage.flip_in_row(store, row, chance.next() as usize);
    }

    // Only a start reads the whole checkpoint.
    if machine.is_on() && !machine.has_no_power() && !chance.one_in(3) {
        machine.kill(false);
        start_after(machine, chance.millis(10, 300));
    }
}

/// Damages the canary on one machine that has it. That happens once in a run, because two wrong replicas are a true
/// majority.
pub fn corrupt(run: &Run, chance: &mut Chance) {
    let copies = run.oracles.copies.lock();
    let holders = copies.holders();
    let is_pending = run.machines().iter().any(|machine| machine.corrupts_canary.load(Relaxed));
    if copies.is_corrupted || is_pending || holders.is_empty() {
        return;
    }

    let (number, _) = chance.pick(&holders);
    run.machine(*number).inspect(|machine| machine.corrupts_canary.store(true, Relaxed));
}

/// Copies the disks of all members for a rehearsal of `recover`, once in a run. The machine `first` is in a repair.
pub fn copy_disks(run: &Run, first: usize) {
    // The copies have neither the groups of tenants nor the blocks of flash.
    let is_simple = !run.plan.has_tenant && run.plan.flash_budgets.is_empty();
    let mut remains = run.remains.lock();
    if !is_simple || !remains.is_empty() {
        return;
    }

    let is_usable = |machine: &Arc<Machine>| {
        let is_sound = !machine.ruined.load(Relaxed) && !machine.faulty_disk.load(Relaxed) && !machine.has_no_power();
        is_sound && machine.votes()
    };
    let mut machines: Vec<Arc<Machine>> = run.machines().into_iter().filter(is_usable).collect();
    // The first directory gets the new cluster, so it must be that of a copy.
    machines.sort_by_key(|machine| (run.plan.is_witness(machine.number), machine.number != first));
    if machines.first().is_some_and(|first| run.plan.is_witness(first.number)) {
        return;
    }

    *remains = machines.iter().map(|machine| Remains::of(machine)).collect();
    if !remains.is_empty() {
        run.cover(coverage::RECOVERIES);
    }
}
