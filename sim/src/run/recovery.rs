//! Checks that the group recovers after the faults have ended.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use madsim::runtime::Handle;
use tokio::time::sleep;

use crate::invariants::convergence;
use crate::run::verdict;
use crate::workloads::client::Client;
use crate::world::run::Run;

/// After healing, the group must recover.
pub async fn check(run: &Arc<Run>) {
    let deadline = run.trace.now() + convergence::BACK;
    let mut looks = Vec::new();
    for machine in run.machines() {
        let number = machine.number;
        let mut client = Client::new(100 + number, run.clone());
        let ip = [10, 0, 2, number as u8];
        let node = Handle::current().create_node().name(format!("last-{number}")).ip(ip.into()).build();
        looks.push((number, node.spawn(async move { client.last_look(number, deadline).await })));
    }
    for (number, look) in looks {
        if let Ok(Err(last)) = look.await {
            let text = format!("machine {number} did not recover in time after the faults; its last reply was: {last}");
            run.trace.violation(convergence::NAME, text);
            return;
        }
    }
    while let Err(why) = converged(run).await {
        if run.trace.now() > deadline {
            run.trace
                .violation(convergence::NAME, format!("the members still have different data after the faults: {why}"));
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
    verdict::look(run).await;
    if run.plan.has_tenant
        && let Err(why) = placement_stays(run).await
    {
        return run.trace.violation(convergence::PLACEMENT, why);
    }
    let deadline = run.trace.now() + convergence::BACK;
    let applied =
        || run.machines().iter().filter_map(|one| one.tenant_group()?.applied_index()).collect::<BTreeSet<_>>();
    while applied().len() > 1 {
        if run.trace.now() > deadline {
            return run.trace.violation(convergence::NAME, format!("the tenant's replicas are at {:?}", applied()));
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until the replicas are where they belong, and the placer has changed nothing for a while.
async fn placement_stays(run: &Run) -> Result<(), String> {
    let (deadline, mut seen) = (run.trace.now() + convergence::PLACED, (None, run.trace.now()));
    loop {
        let why = run.misplaced().await;
        let version = run.leader().and_then(|leader| Some(leader.group()?.catalog().version)).filter(|_| why.is_none());
        if version.is_none() || version != seen.0 {
            seen = (version, run.trace.now());
        }
        if run.trace.now() - seen.1 >= convergence::STAYS {
            return Ok(());
        }
        if run.trace.now() > deadline {
            return Err(why.unwrap_or_else(|| "the placement keeps changing".to_owned()));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn converged(run: &Run) -> Result<(), String> {
    let mut applied = None;
    for machine in run.machines() {
        let Some(group) = machine.group() else {
            return Err(format!(
                "machine {} is not running: {}",
                machine.number,
                machine.failure().unwrap_or_default()
            ));
        };
        let here = group.status().await.applied;
        let first = *applied.get_or_insert(here);
        if first != here {
            return Err(format!("applied is {first:?} and {here:?}"));
        }
    }
    Ok(())
}
