//! Two copies of the data and a witness. Unless a scenario says otherwise, the witness is the third machine.

use std::sync::atomic::Ordering::Relaxed;

use quorate::cluster::api::{Request, TransferTo};
use quorate_raft::{Group, Node};
use quorate_storage::wal::SyncPolicy;

use super::copies::{corrupt, expect_canary, expect_refusal, until_repaired, until_right_state_is_kept};
use super::flash::begin;
use super::script::{NOTES, ScenarioResult, Stage, expect, say, text_of};
use crate::faults::operator;
use crate::invariants::right_copy::Canary;
use crate::record::history::Outcome;
use crate::world::damage::DROPS;
use crate::world::process;

const WITNESS: usize = 3;

/// Returns the leader and the other copy.
async fn copies(s: &Stage) -> Result<(usize, usize), String> {
    let (leader, _) = begin(s).await?;
    Ok((leader, if leader == 1 { 2 } else { 1 }))
}

fn group(s: &Stage, machine: usize) -> Result<Group, String> {
    s.machine(machine)?.group().ok_or_else(|| format!("machine {machine} does not serve"))
}

fn node(s: &Stage, machine: usize) -> Result<Node, String> {
    let live = s.machine(machine)?.live.lock().clone();
    live.map(|live| live.node).ok_or_else(|| format!("machine {machine} does not serve"))
}

fn purged(s: &Stage, machine: usize) -> Option<u64> {
    let machine = s.machine(machine).ok()?;
    machine.log(&machine.group()?)?.log.purged().map(|(index, _)| index)
}

/// Writes some notes, and waits until the leader has purged them from its log.
async fn write_and_purge(s: &Stage, leader: usize, notes: &mut Vec<String>) -> ScenarioResult {
    let mut client = s.client(leader);
    for _ in 0..20 {
        notes.push(client.write(NOTES).await?);
    }
    let last = group(s, leader)?.applied_index();
    s.until("the leader purges its log", || purged(s, leader) >= last).await
}

async fn until_witness_awaits(s: &Stage, copy: u64) -> ScenarioResult {
    let witness = group(s, WITNESS)?;
    s.until("the witness keeps its log", || witness.own_kept_log().is_some_and(|kept| kept.awaited == [copy])).await
}

/// The leader's disk is lost while the other copy is behind. Only the witness can win the election. Then a new member
/// takes the place of the lost one.
pub async fn a_witness_keeps_what_a_stopped_copy_lacks(s: Stage) -> ScenarioResult {
    let (leader, stale) = copies(&s).await?;
    let mut notes = Vec::new();
    write_and_purge(&s, leader, &mut notes).await?;
    s.until("the witness purges its log", || purged(&s, WITNESS).is_some()).await?;

    s.kill(stale)?;
    write_and_purge(&s, leader, &mut notes).await?;
    s.wait(2000).await;

    let lost = s.machine(leader)?;
    lost.ruined.store(true, Relaxed);
    lost.kill(true);
    lost.empty_disk();
    s.cut_power(WITNESS)?;
    s.start(WITNESS)?;
    s.start(stale)?;
    s.client(stale).must_find(NOTES, &notes).await?;

    lost.start();
    operator::tend(s.run.clone(), lost).await;
    s.leads_with(leader, &notes).await
}

/// The copies purge what a stopped witness lacks, and write some more. When one of them fails, the witness' return must
/// help.
pub async fn a_witness_that_has_missed_purged_entries_replaces_a_failed_copy(s: Stage) -> ScenarioResult {
    let (leader, other) = copies(&s).await?;
    let mut notes = Vec::new();
    s.kill(WITNESS)?;
    write_and_purge(&s, leader, &mut notes).await?;
    notes.push(s.client(leader).write(NOTES).await?);

    s.kill(other)?;
    s.start(WITNESS)?;
    notes.push(s.client(leader).write(NOTES).await?);
    s.client(leader).must_find(NOTES, &notes).await
}

/// One copy acknowledges entries without a sync. The witness' question makes it sync them.
pub async fn a_witness_purges_only_what_a_power_failure_cannot_take(s: Stage) -> ScenarioResult {
    let (leader, lazy) = copies(&s).await?;
    node(&s, lazy)?.set_sync_policy(SyncPolicy::Never);

    let mut notes = Vec::new();
    let mut client = s.client(leader);
    let before = group(&s, leader)?.applied_index();
    while purged(&s, WITNESS) <= before {
        notes.push(client.write(NOTES).await?);
    }
    s.cut_power(lazy)?;
    notes.push(client.write(NOTES).await?);

    s.kill(leader)?;
    s.start(lazy)?;
    s.client(lazy).must_find(NOTES, &notes).await
}

pub async fn a_witness_serves_no_read_of_its_own(s: Stage) -> ScenarioResult {
    let (leader, _) = copies(&s).await?;
    let note = s.client(leader).write(NOTES).await?;
    s.wait(500).await;

    let mut client = s.client(WITNESS);
    let found = client.local_read(NOTES).await;
    let has_note = matches!(&found, Outcome::Done(rets) if text_of(rets).contains(&note));
    expect(has_note, format!("a local read on the witness has returned {found}"))?;
    client.must_find(NOTES, &[note]).await?;

    let answer = s.admin(leader, Request::Transfer(TransferTo { to: Some(s.id(WITNESS)?) })).await;
    expect(answer.as_ref().is_err_and(|why| why.contains("witness")), format!("the transfer has returned {answer:?}"))
}

/// A second witness joins while a copy is down, and the leader has purged what that copy lacks.
pub async fn a_new_witness_votes_only_once_both_copies_have_the_log(s: Stage) -> ScenarioResult {
    let (leader, stale) = copies(&s).await?;
    s.kill(stale)?;
    let mut notes = Vec::new();
    write_and_purge(&s, leader, &mut notes).await?;

    let main = group(&s, leader)?;
    let new = s.run.add_machine();
    new.is_witness.store(true, Relaxed);
    process::boot(&new);
    s.until("it is taken in", || main.witnesses().len() == 2).await?;
    s.wait(4000).await;
    expect(main.voters().len() == 3, "the new witness votes while a copy lacks entries")?;

    s.start(stale)?;
    s.serves(new.number).await?;
    s.leads_with(stale, &notes).await
}

/// The leader has purged what the other copy lacks, and then loses its state. Only the witness has those entries.
pub async fn a_damaged_leader_hands_over_to_the_witness(s: Stage) -> ScenarioResult {
    let (leader, stale) = copies(&s).await?;
    s.kill(stale)?;
    let mut notes = Vec::new();
    write_and_purge(&s, leader, &mut notes).await?;

    let machine = s.machine(leader)?;
    machine.faulty_disk.store(true, Relaxed);
    machine.engine.lock().upgrade().ok_or("the leader has no engine")?.integrity().report("the script says so");
    s.until("its repair begins", || s.count_events(leader, DROPS) > 0).await?;

    s.start(stale)?;
    s.client(stale).must_find(NOTES, &notes).await?;
    until_repaired(&s, leader).await?;
    s.leads_with(leader, &notes).await
}

pub async fn a_full_kept_log_stops_writes_until_the_copy_returns(s: Stage) -> ScenarioResult {
    const CAP_BYTES: u64 = 1 << 20;
    let (leader, stale) = copies(&s).await?;
    let stale_id = s.id(stale)?;
    node(&s, WITNESS)?.cap_kept_logs(CAP_BYTES);
    let kept_from = group(&s, stale)?.applied_index();
    s.kill(stale)?;

    let mut client = s.connection(leader).await?;
    let value = "x".repeat(8 << 10);
    let deadline = s.deadline();
    let error = loop {
        let reply = say(&mut client, &["SET", "large", &value]).await?;
        if reply.error().is_some() {
            break format!("{reply:?}");
        }
        expect(s.run.trace.now() < deadline, "no write was rejected")?;
        s.wait(20).await;
    };
    expect(error.contains("MISCONF") && error.contains("witness"), format!("a write has returned {error}"))?;
    until_witness_awaits(&s, stale_id).await?;
    expect(purged(&s, WITNESS) <= kept_from.map(|index| index + 1), "the witness has purged at its cap")?;

    let deleted = say(&mut client, &["DEL", "large"]).await?;
    expect(deleted.error().is_none(), format!("a deletion has returned {deleted:?}"))?;

    s.start(stale)?;
    let note = s.client(leader).write(NOTES).await?;
    s.leads_with(stale, &[note]).await
}

pub async fn a_replay_shows_which_of_two_copies_is_wrong(s: Stage) -> ScenarioResult {
    let (wrong, right) = copies(&s).await?;
    corrupt(&s, wrong).await?;

    s.admin(wrong, Request::Check).await?;
    until_repaired(&s, wrong).await?;
    s.client(wrong).write(NOTES).await?;
    [wrong, right].into_iter().try_for_each(|machine| expect_canary(&s, machine, Canary::Right))
}

/// The checkpoint of the wrong copy has the damage.
pub async fn two_copies_that_differ_both_stay(s: Stage) -> ScenarioResult {
    let (leader, wrong) = copies(&s).await?;
    corrupt(&s, wrong).await?;
    s.admin(wrong, Request::Snapshot).await?;

    let report = s.admin(leader, Request::Check).await?;
    expect(report["members"][0]["result"] == "undecided", format!("the comparison has decided: {report}"))?;
    until_right_state_is_kept(&s, leader).await?;
    expect_canary(&s, leader, Canary::Right)?;
    expect_canary(&s, wrong, Canary::Wrong)?;

    // The wrong copy leads alone, and still serves nothing.
    s.kill(leader)?;
    s.cut_power(wrong)?;
    s.start(wrong)?;
    s.until("the wrong copy leads", || group(&s, wrong).is_ok_and(|group| group.is_leader())).await?;
    expect_refusal(&s, wrong).await?;
    s.start(leader)
}
