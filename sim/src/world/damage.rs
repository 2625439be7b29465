//! Watches how a member deals with damaged replicas.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::sleep;

use crate::invariants::survival;
use crate::record::coverage;
use crate::world::machine::Machine;

/// The events at the start and at the end of a repair.
pub const DROPS: &str = "drops its damaged state";
pub const REPAIRED: &str = "has repaired its replica";

/// Checks that a fault explains the damage that a member has found. Otherwise its repair would hide a bug.
pub fn check_cause(machine: &Machine, reason: &str) {
    // A copy carries silent damage to any machine.
    let is_corrupted = machine.context.oracles.copies.lock().is_corrupted;
    if !machine.damage.has_happened() && !machine.faulty_disk.load(Relaxed) && !is_corrupted {
        let text = format!("machine {} needs a repair, although its disk is sound: {reason}", machine.number);
        machine.context.trace.violation(survival::NAME, text);
    }
}

pub async fn has_damaged_replica(machine: &Machine) -> bool {
    let Some(node) = machine.live.lock().as_ref().map(|live| live.node.clone()) else { return false };
    for group in node.replicas().into_iter().filter_map(|replica| node.group(replica.group)) {
        if group.status().await.damaged {
            return true;
        }
    }
    false
}

/// Handles a member that has found no intact replica. Other faults can remove that one, or leave it behind all logs.
///
/// A random run continues with the true bits. So it also checks that a failed repair keeps the checkpoint and the log.
pub fn gave_up(machine: &Arc<Machine>, words: &str) {
    machine.context.cover(coverage::UNREPAIRABLE);
    let plan = &machine.context.plan;
    if !plan.has_damage() {
        return;
    }
    if !plan.may_lose_intact_replica() {
        machine.context.trace.violation(survival::REPAIR, format!("machine {}: {words}", machine.number));
    }

    machine.damage.undo(&machine.stores());
    let restarted = machine.clone();
    machine.context.operator().spawn(async move {
        sleep(Duration::from_millis(100)).await;
        restarted.start();
    });
}

/// Handles damaged members that wait for a member which will never start again. They cannot know that, so they do not
/// give up.
///
/// As after [`gave_up`], the run continues with the true bits, but only if its other faults may remove the intact
/// replica.
pub async fn end_wait_for_lost_member(machine: &Arc<Machine>) {
    let plan = &machine.context.plan;
    let may_be_unrepairable = plan.has_damage() && plan.may_lose_intact_replica();
    if !may_be_unrepairable || !machine.damage.has_happened() || !has_damaged_replica(machine).await {
        return;
    }

    machine.context.cover(coverage::UNREPAIRABLE);
    machine.kill(true);
    machine.damage.undo(&machine.stores());
    machine.start();
}
