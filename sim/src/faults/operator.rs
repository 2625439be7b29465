//! The simulated operator: transfers leadership, adds, promotes and removes members, and replaces lost disks. It uses
//! the admin service over the network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::cluster::api::MemberView;
use quorate::cluster::api::extension::{ExtendedRequest, OptionsExtension};
use quorate::cluster::api::{MembersView, Request, ShardRequest, TenantOptions, TenantRequest, TransferTo};
use tokio::time::sleep;

use crate::plan::chance::Chance;
use crate::plan::{Replicas, TENANT};
use crate::record::coverage;
use crate::record::trace::{Kind, Lane};
use crate::world::machine::{ADMIN_PORT, Machine, PEER_PORT};
use crate::world::run::Run;
use crate::world::{admin, canary, process};

/// Timeout for requests to the admin service.
const TIMEOUT: Duration = Duration::from_secs(3);
const MOST_MACHINES: usize = 7;
const MOST_SHARDS: u64 = 4;

/// Sends a request to the admin service of that machine and records the answer.
pub fn ask(run: &Run, machine: &Arc<Machine>, request: impl Into<ExtendedRequest>, text: String) {
    let request = request.into();
    run.record_fault(text.clone());
    let (trace, address, node) = (run.trace.clone(), machine.address(ADMIN_PORT), run.operator());
    let number = machine.number;
    node.spawn(async move {
        let answer = match admin::ask_extended(&address, &request, TIMEOUT).await {
            Ok(_) => "done".to_owned(),
            Err(error) => error,
        };
        trace.record(Lane::Run, Kind::Raft, format!("{text}: machine {number} replied: {answer}"));
    });
}

pub fn transfer(run: &Run, machine: &Arc<Machine>, chance: &mut Chance) {
    let to = chance.pick(&run.machines()).member_id().filter(|_| chance.one_in(2));
    ask(run, machine, Request::Transfer(TransferTo { to }), format!("transfer of leadership to {to:?}"));
}

/// Drains a member, and ends that after a while.
pub fn drain(run: &Arc<Run>, machine: &Arc<Machine>, chance: &mut Chance) {
    let Some(id) = machine.member_id() else { return };
    let request = move |drains| Request::Shards(ShardRequest::Drain { id, drains });
    ask(run, chance.pick(&run.machines()), request(true), format!("drain of member {id}"));
    let (run, lasts) = (run.clone(), chance.millis(300, 3000));
    tokio::spawn(async move {
        sleep(lasts).await;
        run.leader().inspect(|leader| ask(&run, leader, request(false), format!("end of the drain of member {id}")));
    });
}

/// Changes the number of shards of the plan's tenant again and again. That is no fault, so it also happens in calm
/// runs.
pub async fn reshard(run: Arc<Run>) {
    let mut chance = Chance::new(run.plan.seed.rotate_left(36));
    while !run.is_healed() {
        let shards = chance.between(1, MOST_SHARDS) as usize;
        let text = format!("change to {shards} shards");
        run.reshardings.lock().push(run.trace.now_ns());
        ask(&run, chance.pick(&run.machines()), with_shards(TENANT, shards), text);
        sleep(chance.millis(1000, 6000)).await;
    }
}

/// The request that changes a tenant's number of shards.
pub fn with_shards(tenant: &str, shards: usize) -> Request {
    let options = TenantOptions { shards: Some(shards), ..TenantOptions::default() };
    Request::Tenant(TenantRequest::Set { name: tenant.to_owned(), options })
}

/// Changes the numbers of the tenant's copies and read replicas again and again. That is no fault either.
pub async fn change_roles(run: Arc<Run>) {
    let mut chance = Chance::new(run.plan.seed.rotate_left(27));
    sleep(chance.millis(0, 2000)).await;
    while !run.is_healed() {
        let replicas = run.plan.draw_replicas(&mut chance);
        ask(&run, chance.pick(&run.machines()), with_replicas(replicas), format!("change to {replicas:?}"));
        sleep(chance.millis(300, 4000)).await;
    }
}

/// The request that changes the numbers of the tenant's replicas.
pub fn with_replicas(replicas: Replicas) -> ExtendedRequest {
    let options = TenantOptions { replicas: Some(replicas.copies), ..TenantOptions::default() };
    let extension = OptionsExtension { read_replicas: Some(replicas.read_replicas), ..OptionsExtension::default() };
    let base = Request::Tenant(TenantRequest::Set { name: TENANT.to_owned(), options });
    ExtendedRequest { extension, ..base.into() }
}

/// Adds or removes a member, or asks the leader to leave.
pub fn change(run: &Arc<Run>, machine: &Arc<Machine>, chance: &mut Chance) {
    let machines = run.machines();
    let members = machines.iter().filter(|m| m.member_id().is_some()).count();
    match chance.below(5) {
        0 | 1 if machines.len() < MOST_MACHINES => {
            let new = run.add_machine();
            new.learner.store(chance.one_in(2), Relaxed);
            new.record(Kind::Fault, "new machine joins");
            process::boot(&new);
        }
        2 => {
            let learners: Vec<_> = machines.iter().filter(|m| m.member_id().is_some() && !m.votes()).collect();
            let wanted = if learners.is_empty() { machine } else { chance.pick(&learners) };
            if let Some(id) = wanted.member_id() {
                ask(run, chance.pick(&machines), Request::Promote { id }, format!("promotion of member {id}"));
            }
        }
        // A removed member returns under a new id with an empty disk.
        _ if members > 2 => {
            if let Some(id) = machine.member_id() {
                tokio::spawn(renew(run.clone(), machine.clone(), id));
            }
        }
        _ => {}
    }
}

/// Whether the group survives the loss of one disk: no machine is being replaced, and the latest committed membership
/// keeps a majority of its voters.
pub async fn can_spare_one(run: &Run) -> bool {
    let mut newest = None;
    for machine in run.machines() {
        if machine.ruined.load(Relaxed) {
            return false;
        }
        let Some(group) = machine.group().filter(|_| !machine.is_paused()) else { continue };
        let status = group.status().await;
        let voters = status.members.iter().filter(|member| member.voter).count();
        if !status.membership_changing {
            newest = newest.max(Some((status.committed, voters)));
        }
    }
    let has_tenants = run.machines().iter().filter_map(|one| one.group()).any(|main| main.catalog().created > 0);
    if has_tenants && run.misplaced().await.is_some() {
        return false;
    }
    if run.plan.has_witnesses() && !are_witnesses_current(run).await {
        return false;
    }
    // Check again: another disk may have been lost meanwhile.
    newest.is_some_and(|(_, voters)| voters >= 3) && run.machines().iter().all(|machine| !machine.ruined.load(Relaxed))
}

/// Whether all machines run, and no witness may need a snapshot. It would get one only while both copies run.
async fn are_witnesses_current(run: &Run) -> bool {
    let mut checkpoints = BTreeMap::new();
    let mut witness_logs = Vec::new();
    for machine in run.machines() {
        if machine.group().is_none() {
            return false;
        }
        for group in machine.open_replicas() {
            if group.is_witness() {
                witness_logs.push((group.id(), group.applied_index()));
            } else {
                let newest: &mut Option<u64> = checkpoints.entry(group.id()).or_default();
                *newest = group.status().await.checkpoint.max(*newest);
            }
        }
    }
    witness_logs.iter().all(|(group, applied)| checkpoints.get(group).is_none_or(|newest| applied >= newest))
}

/// Replaces a machine's disk with an empty one. One machine at a time, since a group survives only the loss of a
/// minority.
pub async fn replace(run: &Arc<Run>, chance: &mut Chance) {
    if !can_spare_one(run).await {
        return;
    }
    let machines = run.machines();
    let machine = chance.pick(&machines).clone();
    machine.ruined.store(true, Relaxed);
    machine.kill(true);
    machine.empty_disk();
    machine.record(Kind::Fault, "disk lost and replaced by an empty one");
    let (run, after) = (run.clone(), chance.millis(100, 2000));
    tokio::spawn(async move {
        sleep(after).await;
        machine.start();
        tend(run, machine).await;
    });
}

/// Removes the member; then its machine gets an empty disk and joins again.
async fn renew(run: Arc<Run>, machine: Arc<Machine>, id: u64) {
    if !can_spare_one(&run).await || machine.under_repair.swap(true, Relaxed) {
        return;
    }
    // Until it is back, the group cannot lose another one.
    machine.ruined.store(true, Relaxed);
    machine.record(Kind::Fault, format!("removal of member {id}, which then joins again"));
    if remove(&run, &machine, &|member| member.id == id).await {
        canary::member_removed(&machine);
        machine.kill(true);
        machine.empty_disk();
        machine.start();
        look_after(&run, &machine).await;
    }
    machine.ruined.store(false, Relaxed);
    machine.under_repair.store(false, Relaxed);
}

/// After the removal of a dead member has failed for this long, the operator looks for repairs that wait for that
/// member.
const BLOCKED_REMOVAL: Duration = Duration::from_secs(5);

/// Returns true once the member is no longer in the group.
async fn remove(run: &Run, machine: &Arc<Machine>, which: &(dyn Fn(&MemberView) -> bool + Sync)) -> bool {
    let began = tokio::time::Instant::now();
    let mut has_looked_for_repairs = false;

    for attempt in 0..40 {
        let machines = run.machines();
        let asked = &machines[attempt % machines.len()];
        let Some(view) = members(run, asked).await else {
            sleep(Duration::from_millis(200)).await;
            continue;
        };
        let Some(member) = view.members.iter().find(|member| which(member)) else {
            // Trust only the leader's answer: other members may lag behind.
            if view.leader.is_some() && asked.member_id() == view.leader && attempt > 0 {
                return true;
            }
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let request = Request::Remove { id: member.id };
        let address = asked.address(ADMIN_PORT);
        let leads = view.leader == Some(member.id);
        let text = match on_operator(run, address, request).await {
            Ok(_) => {
                run.cover(if leads { coverage::LEADERS_REMOVED } else { coverage::REMOVED });
                return true;
            }
            Err(error) => error,
        };
        machine.record(Kind::Raft, format!("cannot remove member {} yet: {text}", member.id));

        if !has_looked_for_repairs && !machine.is_on() && began.elapsed() >= BLOCKED_REMOVAL {
            has_looked_for_repairs = true;
            for other in machines.iter() {
                crate::world::damage::end_wait_for_lost_member(other).await;
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
    false
}

async fn members(run: &Run, asked: &Machine) -> Option<MembersView> {
    let value = on_operator(run, asked.address(ADMIN_PORT), Request::Members).await.ok()?;
    serde_json::from_value(value).ok()
}

async fn on_operator(run: &Run, address: String, request: Request) -> Result<serde_json::Value, String> {
    let task = run.operator().spawn(async move { admin::ask(&address, &request, TIMEOUT).await });
    task.await.unwrap_or_else(|_| Err("the operator was interrupted".into()))
}

/// Keeps a machine running until the run ends.
pub async fn supervise(run: Arc<Run>, machine: Arc<Machine>) {
    loop {
        tend(run.clone(), machine.clone()).await;
        sleep(Duration::from_millis(100)).await;
    }
}

/// Takes care of a machine until it serves as a member: restarts it, or replaces it if it cannot recover.
pub async fn tend(run: Arc<Run>, machine: Arc<Machine>) {
    if machine.under_repair.swap(true, Relaxed) {
        return;
    }
    look_after(&run, &machine).await;
    machine.under_repair.store(false, Relaxed);
}

/// True if the leader reports that the group has removed this member.
async fn is_forgotten(run: &Run, machine: &Arc<Machine>) -> bool {
    let Some(id) = machine.member_id() else { return false };
    for asked in run.machines().into_iter().filter(|other| other.number != machine.number) {
        let Some(view) = members(run, &asked).await else { continue };
        if view.leader.is_some() && view.leader == asked.member_id() {
            return machine.member_id() == Some(id) && view.members.iter().all(|member| member.id != id);
        }
    }
    false
}

async fn look_after(run: &Run, machine: &Arc<Machine>) {
    let mut failures = 0;
    for round in 1..=300 {
        sleep(Duration::from_millis(100)).await;
        if machine.is_on() && machine.is_settled().await {
            machine.ruined.store(false, Relaxed);
            return;
        }
        if machine.is_on() {
            if round % 10 == 0 && is_forgotten(run, machine).await {
                machine.record(Kind::Fault, "removed: the operator lets it join again");
                machine.kill(true);
                machine.empty_disk();
                machine.start();
            }
            continue;
        }
        failures += 1;
        let hopeless = machine.failure().is_some_and(|why| machine.needs_replacement(&why));
        if hopeless && failures > 1 {
            machine.record(Kind::Fault, "the operator replaces the disk");
            let peer = machine.address(PEER_PORT);
            // Identify it by id from here on: a later member can have the same address.
            let known = members(run, &run.other_than(machine.number)).await;
            // An interrupted attempt may have removed it already.
            let id = known.map(|view| view.members.iter().find(|member| member.peer == peer).map(|m| m.id));
            if let Some(id) = id
                && remove(run, machine, &|member| id.map_or(member.peer == peer, |id| member.id == id)).await
            {
                // It may have been restarted meanwhile: stop the process before replacing its disk.
                machine.kill(true);
                machine.empty_disk();
            }
        }
        machine.start();
    }
}
