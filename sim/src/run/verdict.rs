//! Shows the members and the recorded history to the oracles.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_raft::{Group, GroupStatus, Role};
use tokio::time::sleep;

use crate::faults::damage::copy_disks;
use crate::invariants::transactions::PipelineOrder;
use crate::invariants::{
    cached_values, calm, definite_errors, durability, expiry, linearizability, queues, read_freshness, spread_queues,
    transactions,
};
use crate::plan::Fault;
use crate::record::coverage;
use crate::record::history::{Op, Outcome};
use crate::run::report::Figures;
use crate::workloads::caches;
use crate::world::context::GroupOracles;
use crate::world::machine::Machine;
use crate::world::run::Run;
use crate::world::{canary, damage, witnesses};

/// Runs the oracles that observe members during the run.
pub async fn run_live_oracles(run: Arc<Run>) {
    loop {
        sleep(Duration::from_millis(100)).await;
        look(&run).await;
    }
}

pub async fn look(run: &Run) {
    if run.plan.has_witnesses() {
        run.machines().iter().for_each(|machine| machine.look_at_copies());
        run.machines().iter().for_each(|machine| witnesses::check(machine));
    }
    for machine in run.machines() {
        if let Some(group) = machine.group() {
            let status = look_at(run, &machine, &group, &run.oracles.main).await;
            run.oracles.known_members.look(machine.number, &status, &run.trace);
            if status.damaged && run.oracles.copies.lock().is_corrupted {
                copy_disks(run, machine.number);
            }
        }
        canary::look(&machine);
        if let Some(group) = machine.tenant_group() {
            look_at(run, &machine, &group, &run.oracles.tenant).await;
        }
    }
}

async fn look_at(run: &Run, machine: &Machine, group: &Group, oracles: &GroupOracles) -> GroupStatus {
    let changes = machine.log(group).map(|log| oracles.logs.lock().changes(&log)).unwrap_or_default();
    let status = group.status().await;
    if status.damaged {
        damage::check_cause(machine, "its status reports damage");
    }
    if let Some((committed, log)) = status.committed.zip(machine.log(group)) {
        let mut members = oracles.members.lock();
        if status.role == Role::Leader {
            members.under_way(machine.number, &changes, committed, (status.term, status.id), &run.trace);
        }
        oracles.logs.lock().look(&log, committed, &oracles.elections, &mut members, &run.trace);
    }
    status
}

/// How exactly keys must expire in this run.
fn precision(run: &Run) -> Option<expiry::Precision> {
    let has = |fault| run.plan.faults.contains(&fault);
    if run.plan.scenario.is_some() || has(Fault::Drift) || has(Fault::Clock) && run.plan.clocks_outvoted {
        return None;
    }
    let since = run.trace.now_ns();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
    Some(expiry::Precision { percent: 5, slack: slack(run).as_nanos() as u64, epoch: now - since })
}

/// Checks the TTLs. Only a majority of wrong clocks can make the time go back, which prolongs them by any amount.
fn judge_expiry(run: &Run, ops: &[Op]) {
    let precision = precision(run);
    let has_gone_back = run.oracles.states.lock().values().any(|history| history.has_later_era());
    if !has_gone_back {
        expiry::check(ops, precision, &run.trace);
    } else if precision.is_some() {
        run.trace.violation(expiry::NAME, "the time went back, although a majority of the clocks was right".to_owned());
    }
}

/// Maximum deviation of group time. Without restarts, a minority of wrong clocks adds nothing to it.
fn slack(run: &Run) -> Duration {
    const STARTS: [Fault; 11] = [
        Fault::Damage,
        Fault::Kill,
        Fault::KillSome,
        Fault::PowerCut,
        Fault::Blackout,
        Fault::OrderlyStop,
        Fault::Rolling,
        Fault::RestartVotersAfterElection,
        Fault::Membership,
        Fault::EmptyDisk,
        Fault::DiskTrouble,
    ];
    let faults = &run.plan.faults;
    if !run.plan.tuning.forms && !faults.iter().any(|fault| STARTS.contains(fault)) {
        // A member learns the time from messages, and can't know how long they took. So it lags by up to one latency.
        Duration::from_millis(5) + run.plan.latency().1
    } else if !faults.contains(&Fault::Clock) {
        // A starting member reads the other clocks over the network, with an error of half the longest round trip.
        Duration::from_millis(500)
    } else {
        // If two clocks differ, one is wrong. Until a third is known, a group that was down may lack the time of its
        // outage.
        run.plan.duration
    }
}

/// Runs the oracles that need the whole history. `calm_since`: from this time on, nothing may be lost from a queue.
pub fn judge(run: &Run, calm_since: u64) -> (Figures, Vec<Op>) {
    let mut ops = std::mem::take(&mut *run.history.lock());
    let local_reads = std::mem::take(&mut *run.local_reads.lock());
    read_freshness::check(&ops, &run.trace);
    read_freshness::check_local(&local_reads, &ops, &run.trace);
    durability::check(&ops, &run.trace);
    cached_values::check(&run.looks.lock(), caches::limit(&run.plan).as_nanos() as u64, &run.trace);
    let is_calm = run.plan.faults.is_empty() && run.plan.scenario.is_none() && run.plan.tuning.step_us == 0;
    let reshardings = std::mem::take(&mut *run.reshardings.lock());
    spread_queues::check(
        &run.jobs.lock(),
        &run.oracles.queues.lock(),
        is_calm.then(|| spread_queues::Calm { latency: run.plan.latency().1, reshardings: &reshardings }),
        &run.trace,
    );
    let served = queues::check(&run.jobs.lock(), &run.oracles.queues.lock(), calm_since, &run.trace);
    (0..served).for_each(|_| run.cover(coverage::SERVED));
    let order = if run.plan.has_key_order { PipelineOrder::Key } else { PipelineOrder::Strict };
    transactions::check(&ops, order, &run.trace);
    let not_judged = linearizability::check(&ops, &run.trace);
    for group in [&run.oracles.main, &run.oracles.tenant] {
        group.members.lock().check(&group.elections.leader_ids(), &run.trace);
    }
    ops.extend(local_reads.into_iter().map(|(_, op)| op));
    definite_errors::check(&ops, &run.trace);
    run.oracles.memory.lock().check_replies(&ops, &run.trace);
    judge_expiry(run, &ops);
    if run.plan.scenario.is_none() && run.plan.faults.is_empty() && !run.plan.tuning.forms && !run.plan.has_sites {
        calm::check(&ops, run.oracles.main.elections.count(), &run.trace);
    }
    let count = |wanted: fn(&Outcome) -> bool| ops.iter().filter(|op| wanted(&op.outcome)).count();
    let figures = Figures {
        done: count(|o| matches!(o, Outcome::Done(_) | Outcome::Aborted)),
        unknown: count(|o| matches!(o, Outcome::Unknown(_))),
        failed: count(|o| matches!(o, Outcome::Failed(_))),
        applied: run.oracles.states.lock().values().map(|history| history.len()).sum(),
        leaders: run.oracles.main.elections.count(),
        not_judged,
        seen: run.seen.lock().clone(),
    };
    (figures, ops)
}
