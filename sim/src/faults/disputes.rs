//! The simulated operator's part in disputes: if the replicas do not decide one, it chooses a member with the right
//! canary.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use madsim::runtime::Handle;
use quorate_raft::Group;
use tokio::time::{sleep, timeout};

use crate::invariants::right_copy::Canary;
use crate::record::coverage;
use crate::world::machine::Machine;
use crate::world::run::Run;

/// The replicas have at least this long to decide by themselves.
const PATIENCE: Duration = Duration::from_millis(700);
const TIMEOUT: Duration = Duration::from_secs(4);

/// Never returns. While a scenario plays, it leaves the disputes to that.
pub async fn end_lasting_ones(run: Arc<Run>) {
    let mut seen_before = BTreeSet::new();
    loop {
        sleep(PATIENCE).await;
        if run.plan.scenario.is_some() && !run.is_healed() {
            continue;
        }

        let mut seen = BTreeSet::new();
        for machine in run.machines() {
            for group in machine.open_replicas().into_iter().filter(|group| group.is_leader() && group.is_disputed()) {
                seen.insert(group.id());
                if seen_before.contains(&group.id()) {
                    choose(&run, &machine, group).await;
                }
            }
        }
        seen_before = seen;
    }
}

/// Ends the dispute of a group that this machine leads.
async fn choose(run: &Run, leader: &Machine, group: Group) {
    let has_right_replica = |machine: &Arc<Machine>| {
        let is_open = machine.open_replicas().iter().any(|open| open.id() == group.id() && !open.is_witness());
        let copies = run.oracles.copies.lock();
        is_open && copies.holders_on(machine.number).iter().any(|holder| copies.of(holder) == Some(Canary::Right))
    };
    let right = run.machines().into_iter().filter(has_right_replica).filter_map(|machine| machine.member_id());
    let mut choices: Vec<u64> = right.collect();
    // A right replica that is down may still return.
    choices.extend(run.is_healed().then(|| group.member_id()));

    let Some(node) = Handle::current().get_node(leader.node_id()) else { return };
    for trusted in choices {
        run.record_fault(format!("the operator trusts member {trusted} in the dispute of group {}", group.id()));
        run.oracles.copies.lock().has_operator_chosen = true;

        let group = group.clone();
        let ended = node.spawn(async move { group.end_dispute(trusted).await.is_ok() });
        if matches!(timeout(TIMEOUT, ended).await, Ok(Ok(true))) {
            return run.cover(coverage::CHOICES);
        }
        if !leader.is_on() {
            return;
        }
    }
}
