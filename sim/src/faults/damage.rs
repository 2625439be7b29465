//! Flips bits in the blocks and checkpoints of all replicas but one. Their logs stay intact, so no operator has to help.

use std::sync::Arc;

use crate::faults::processes::start_after;
use crate::plan::chance::Chance;
use crate::record::trace::Kind;
use crate::world::machine::Machine;
use crate::world::run::Run;

/// The number of replicas of a tenant's shard.
const TENANT_REPLICAS: usize = 3;

pub fn strike(run: &Run, chance: &mut Chance) {
    let hits_all = chance.one_in(2);
    for machine in victims(run) {
        if hits_all || chance.one_in(2) {
            damage(&machine, chance);
        }
    }
}

/// They are the same for the whole run, because damage can stay unnoticed for any time.
fn victims(run: &Run) -> Vec<Arc<Machine>> {
    let machines = run.plan.machines;
    let replicas = if run.plan.has_tenant { TENANT_REPLICAS } else { machines };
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
