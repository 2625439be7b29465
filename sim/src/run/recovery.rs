//! Checks that the group recovers after the faults have ended.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use madsim::runtime::Handle;
use tokio::time::sleep;

use crate::invariants::convergence;
use crate::record::coverage;
use crate::run::verdict;
use crate::workloads::client::Client;
use crate::world::damage;
use crate::world::run::Run;

/// With flash or apply threads, a member can apply entries this many times more slowly than a leader without them has
/// written them.
const SLOWDOWN: u32 = 5;

/// When the members must have recovered. Scripts, and all entries with flash or apply threads, run on the simulator's
/// slow threads. So a replay can take as long as the run that wrote the log, or longer. The time in which some member
/// gets on with that does not count.
fn recovery_deadline(run: &Arc<Run>) -> impl Fn() -> Duration + Clone + Send + use<> {
    const SAMPLE: Duration = Duration::from_millis(100);
    // A repair learns that its source has restarted only after the pause for its last piece, which may be the whole
    // small state.
    let copies = if run.plan.has_damage() { 2 } else { 1 };
    let end = run.trace.now() + convergence::BACK * copies;
    let samples = Arc::new(AtomicU32::new(0));
    let (run, replayed) = (run.clone(), samples.clone());
    let applies_slowly = run.plan.applies_slowly();
    if run.plan.scripts || applies_slowly {
        tokio::spawn(async move {
            let longest = run.plan.duration * if applies_slowly { SLOWDOWN } else { 1 };
            let applied = || run.machines().iter().map(|machine| machine.entries_applied.load(Relaxed)).sum::<u64>();
            while SAMPLE * replayed.load(Relaxed) < longest {
                let before = applied();
                sleep(SAMPLE).await;
                replayed.fetch_add(u32::from(applied() > before), Relaxed);
            }
        });
    }
    move || end + SAMPLE * samples.load(Relaxed)
}

/// After healing, the group must recover.
pub async fn check(run: &Arc<Run>) {
    let deadline = recovery_deadline(run);
    let mut looks = Vec::new();
    for machine in run.machines() {
        let (number, deadline) = (machine.number, deadline.clone());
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
        if run.trace.now() > deadline() {
            run.trace
                .violation(convergence::NAME, format!("the members still have different data after the faults: {why}"));
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
    verdict::look(run).await;
    if run.plan.has_tenant
        && let Err(why) = run.until_placed().await
    {
        return run.trace.violation(convergence::PLACEMENT, why);
    }
    (0..run.moves_of_buckets()).for_each(|_| run.cover(coverage::MOVES));
    let deadline = recovery_deadline(run);
    let applied =
        || run.machines().iter().filter_map(|one| one.tenant_group()?.applied_index()).collect::<BTreeSet<_>>();
    while applied().len() > 1 {
        if run.trace.now() > deadline() {
            return run.trace.violation(convergence::NAME, format!("the tenant's replicas are at {:?}", applied()));
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Checks that all machines run, and have applied the same entries.
pub async fn converged(run: &Run) -> Result<(), String> {
    let mut applied = None;
    for machine in run.machines() {
        let Some(group) = machine.group() else {
            return Err(format!(
                "machine {} is not running: {}",
                machine.number,
                machine.failure().unwrap_or_default()
            ));
        };
        if damage::has_damaged_replica(&machine).await {
            return Err(format!("machine {} has not repaired a replica", machine.number));
        }
        let here = group.status().await.applied;
        let first = *applied.get_or_insert(here);
        if first != here {
            return Err(format!("applied is {first:?} and {here:?}"));
        }
    }
    Ok(())
}
