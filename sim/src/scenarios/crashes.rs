//! Disks and power: acknowledged data survives, and damaged data is rejected.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::cluster::api::{Request, TransferTo};
use quorate_storage::checkpoint::Rows as _;
use quorate_storage::disk::Disk;

use crate::record::history::{Act, Outcome};
use crate::record::trace::Lane;
use crate::world::machine::Machine;

use super::script::{NOTES, ScenarioResult, Stage, expect};

/// Minimum size of a snapshot that holds nearly all data.
const LARGE: u64 = 400_000;

/// A restarted follower keeps its committed entries; the leader must never find another one at the same index.
pub async fn a_follower_that_restarts_keeps_what_is_committed(s: Stage) -> ScenarioResult {
    let mut kept = Vec::new();
    for round in 0..8 {
        let leader = s.leader().await?;
        kept.push(s.client(leader).write(NOTES).await?);
        let follower = s.others(leader)[round % 2];
        s.machine(follower)?.disk.lock().cut_power_after(round as u64);
        s.wait(20).await;
        s.cut_power(follower)?;
        s.wait(50).await;
        s.start(follower)?;
        s.leads_with(follower, &kept).await?;
    }
    Ok(())
}

/// Kills a follower, and writes until the leader has purged entries that the follower lacks.
pub(super) async fn leave_behind(s: &Stage, leader: usize, behind: usize, kept: &mut Vec<String>) -> ScenarioResult {
    let group = s.machine(leader)?.group().ok_or("the leader does not serve")?;
    s.kill(behind)?;

    let (last, deadline) = (group.status().await.last_log, s.deadline());
    while group.status().await.purged <= last {
        expect(s.run.trace.now() < deadline, "the leader does not purge its log")?;
        kept.push(s.client(leader).write(NOTES).await?);
        s.wait(60).await;
    }
    Ok(())
}

/// A member refuses snapshots while it loads its checkpoint. Each attempt costs the leader a view.
pub async fn a_member_that_loads_is_offered_few_snapshots(s: Stage) -> ScenarioResult {
    const WATCHED_SECONDS: u64 = 4;

    let leader = s.leader().await?;
    let behind = s.others(leader)[0];
    let mut kept = Vec::new();
    // Until the last promotion to voter is committed, the group needs every member.
    s.wait(1000).await;
    leave_behind(&s, leader, behind, &mut kept).await?;

    s.start(behind)?;
    s.wait(1500).await;
    let views_taken = &s.machine(leader)?.views_taken;
    let views_before = views_taken.load(Relaxed);
    s.wait(WATCHED_SECONDS * 1000).await;
    let views = views_taken.load(Relaxed) - views_before;

    expect(s.machine(behind)?.group().is_none(), "it has loaded its checkpoint too soon")?;
    expect((1..=WATCHED_SECONDS).contains(&views), format!("the leader has taken {views} views"))?;
    s.leads_with(behind, &kept).await
}

/// The successor lacks only a few entries, but the leader has purged its whole log. A transfer that did not wait for
/// the snapshot would depose the leader, and the successor would lose its election.
pub async fn a_transfer_waits_for_the_snapshot_of_its_successor(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let behind = s.others(leader)[0];
    let mut kept = Vec::new();
    // Until the last promotion to voter is committed, the group needs every member.
    s.wait(1000).await;
    leave_behind(&s, leader, behind, &mut kept).await?;

    // The member refuses snapshots while it loads, so the leader is pausing when the member begins to serve.
    s.start(behind)?;
    s.serves(behind).await?;
    let before = s.machine(leader)?.group().ok_or("the leader does not serve")?.status().await;
    expect(before.purged == before.last_log, "the leader has not purged its whole log")?;

    s.admin(leader, Request::Transfer(TransferTo { to: Some(s.id(behind)?) })).await?;
    let after = s.machine(behind)?.group().ok_or("the successor does not serve")?.status().await;
    expect(after.term == before.term + 1, format!("the transfer led from term {} to {}", before.term, after.term))?;
    s.leads_with(behind, &kept).await
}

/// Entries arrive while a snapshot is transferred and installed; none may be missing after it.
pub async fn entries_behind_an_installed_snapshot_leave_no_gap(s: Stage) -> ScenarioResult {
    let mut kept = Vec::new();
    for round in 0..4 {
        let leader = s.leader().await?;
        let behind = s.others(leader)[round % 2];
        let installed = s.count_events(behind, "installed a snapshot");
        leave_behind(&s, leader, behind, &mut kept).await?;
        s.start(behind)?;
        s.until("it installs a snapshot", || s.count_events(behind, "installed a snapshot") > installed).await?;
        kept.push(s.client(leader).write(NOTES).await?);
        if round % 2 == 1 {
            s.cut_power(behind)?;
            s.start(behind)?;
        }
        s.leads_with(behind, &kept).await?;
    }
    Ok(())
}

/// Half a megabyte in pieces of 512 bytes over a slow network, while the log after it is purged repeatedly.
pub async fn a_snapshot_slower_than_any_timeout_arrives(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let behind = s.others(leader)[0];
    // The last promotion to voter was just now: until it is committed, the group needs every member.
    s.wait(1000).await;
    s.kill(behind)?;
    let mut writer = s.client(leader);
    for object in 0..120 {
        let value = format!("{}.{object};{}", "big", "x".repeat(4000));
        let set = writer.ask(1000 + object, Act::Set(value)).await;
        expect(matches!(set, Outcome::Done(_)), format!("SET answered {set}"))?;
    }
    s.wait(1500).await;
    let began = s.run.trace.now();
    s.start(behind)?;
    let large = |number: usize, words: &str| {
        let found = s.run.trace.found(Lane::Member(number), words);
        let bytes = |text: &str| text.split(' ').filter_map(|word| word.parse::<u64>().ok()).max().unwrap_or(0);
        found.into_iter().filter(|(at, text)| *at > began && bytes(text) > LARGE).map(|(at, _)| at).collect::<Vec<_>>()
    };
    while large(behind, "installed a snapshot").is_empty() {
        writer.write(NOTES).await?;
        s.wait(30).await;
        expect((s.run.trace.now() - began).as_secs() < 100, "it was not there after 100 s")?;
    }
    let took = large(behind, "installed a snapshot")[0] - began;
    let timeout = Duration::from_millis(2 * s.run.plan.tuning.election_ms);
    expect(took > timeout, format!("it took only {took:?}, and an election {timeout:?}"))?;
    let kept = writer.write(NOTES).await?;
    s.serves(behind).await?;
    s.hand_over(behind).await?;
    // Without the log after the snapshot, the leader would have sent another one.
    let sent = large(leader, "sent a snapshot").len();
    expect(sent == 1, format!("it was sent {sent} times"))?;
    s.client(behind).must_find(NOTES, &[kept]).await
}

/// Cuts the power at every operation of a checkpoint and of the purge after it.
pub async fn a_power_cut_at_any_step_of_a_checkpoint_loses_nothing(s: Stage) -> ScenarioResult {
    let mut kept = Vec::new();
    for step in 0..24u64 {
        let leader = s.leader().await?;
        kept.push(s.client(leader).write(NOTES).await?);
        let number = 1 + step as usize % 3;
        let machine = s.machine(number)?;
        if step % 2 == 0 {
            machine.rows.lock().cut_power_after(step * 2);
        } else {
            machine.disk.lock().cut_power_after(step);
        }
        let asked = s.clone();
        // It may stop because of the fault.
        tokio::spawn(async move { asked.admin(number, quorate::cluster::api::Request::Snapshot).await });
        s.wait(60).await;
        s.cut_power(number)?;
        s.wait(30).await;
        s.start(number)?;
        s.serves(number).await?;
    }
    let done = s.run.trace.count(Lane::Run, "replied: done");
    expect((3..22).contains(&done), format!("{done} of 24 checkpoints were complete before the power went"))?;
    for machine in s.numbers() {
        s.client(machine).must_find(NOTES, &kept).await?;
    }
    Ok(())
}

/// Cuts the power at every operation of the rows that store a received snapshot.
pub async fn a_power_cut_while_a_snapshot_is_installed_loses_nothing(s: Stage) -> ScenarioResult {
    let mut kept = Vec::new();
    let mut before = 0;
    for step in 0..16u64 {
        let leader = s.leader().await?;
        let behind = s.others(leader)[step as usize % 2];
        let machine = s.machine(behind)?;
        leave_behind(&s, leader, behind, &mut kept).await?;
        let installed = s.count_events(behind, "installed a snapshot");
        machine.rows.lock().cut_power_after(step * 3);
        s.start(behind)?;
        // It receives the snapshot, or stops when the rows fail.
        s.until("a snapshot comes", || machine.failure().is_some() || s.count_events(behind, "installed") > installed)
            .await?;
        s.wait(5 * (step % 4)).await;
        before += usize::from(machine.failure().is_some());
        s.cut_power(behind)?;
        s.start(behind)?;
        s.leads_with(behind, &kept).await?;
    }
    expect(before >= 4, format!("the power went in the middle of {before} of 16 snapshots"))
}

/// Data that the disk was writing at the power cut was never acknowledged: the member continues without it.
pub async fn a_torn_tail_is_cut_off(s: Stage) -> ScenarioResult {
    let mut kept = Vec::new();
    let mut rounds = 0;
    while s.numbers().iter().all(|number| s.count_events(*number, "truncated a torn write") == 0) || rounds < 6 {
        rounds += 1;
        expect(rounds < 60, "no power cut tore the log's tail")?;
        let leader = s.leader().await?;
        kept.push(s.client(leader).write(NOTES).await?);
        let number = 1 + rounds % 3;
        // Records that span many sectors are torn more often.
        let mut writer = s.client(leader).with_timeout(300);
        let large = tokio::spawn(async move {
            let value = format!("large;{}", "x".repeat(9000));
            writer.ask(1000 + rounds, Act::Set(value)).await
        });
        s.wait(3).await;
        s.machine(number)?.disk.lock().cut_power_after(rounds as u64 % 4);
        s.wait(20).await;
        s.cut_power(number)?;
        s.start(number)?;
        s.serves(number).await?;
        large.await.map_err(|error| error.to_string())?;
    }
    let leader = s.leader().await?;
    s.client(leader).must_find(NOTES, &kept).await
}

/// Flips a bit in the entry that contains this text.
fn flip(machine: &Machine, text: &str) -> ScenarioResult {
    let disk = machine.disk.lock().clone();
    let dir = Path::new("/data/wal");
    let found = disk.list(dir).unwrap_or_default().into_iter().find_map(|name| {
        let path = dir.join(name);
        let bytes = disk.contents(&path).ok()?;
        let at = bytes.windows(text.len()).position(|part| part == text.as_bytes())?;
        Some((path, at as u64))
    });
    let (path, at) = found.ok_or_else(|| format!("{text} is not in the log"))?;
    machine.ruined.store(true, Relaxed);
    machine.record(crate::record::trace::Kind::Fault, format!("a bit of {} turns, at {at}", path.display()));
    disk.flip_bit(&path, at, 3).map_err(|error| error.to_string())
}

/// A flipped bit in the middle of the log: the member reports it and stays down, and the others continue.
pub async fn a_flipped_bit_is_refused(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let mut kept = Vec::new();
    for _ in 0..60 {
        kept.push(s.client(leader).write(NOTES).await?);
    }
    let number = s.others(leader)[0];
    let machine = s.machine(number)?;
    s.kill(number)?;
    flip(&machine, &kept[30])?;
    s.start(number)?;
    s.until("it refuses", || machine.failure().is_some()).await?;
    let why = machine.failure().unwrap_or_default();
    expect(machine.needs_replacement(&why), format!("it ended with: {why}"))?;
    kept.push(s.client(leader).write(NOTES).await?);
    s.client(leader).must_find(NOTES, &kept).await
}

/// Entries for a follower that was away come from the leader's disk. After a wrong read the leader must not send them.
pub async fn a_leader_that_cannot_read_its_log_sends_nothing_wrong(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let (away, third) = (s.others(leader)[0], s.others(leader)[1]);
    let mut kept = vec![s.client(leader).write(NOTES).await?];
    s.kill(away)?;
    for _ in 0..80 {
        kept.push(s.client(leader).write(NOTES).await?);
    }
    let machine = s.machine(leader)?;
    flip(&machine, &kept[40])?;
    s.start(away)?;
    s.until("it stops", || machine.failure().is_some()).await?;
    let why = machine.failure().unwrap_or_default();
    expect(machine.needs_replacement(&why), format!("it ended with: {why}"))?;
    s.serves(away).await?;
    for number in [away, third] {
        s.client(number).must_find(NOTES, &kept).await?;
    }
    Ok(())
}

/// A full disk: writes are rejected with a definite error, and accepted again once there is room. A failed sync:
/// nothing is acknowledged, and the member stops, because the content of its disk is unknown.
pub async fn a_full_disk_refuses_and_a_failed_sync_stops(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let machine = s.machine(leader)?;
    let mut here = s.client(leader);
    let mut kept = vec![here.write(NOTES).await?];
    let used = machine.used_bytes();
    machine.disk.lock().set_capacity(Some(used));
    let mut refused = None;
    for object in 0..400 {
        let value = format!("full.{object};{}", "x".repeat(2000));
        match here.ask(1000 + object, Act::Set(value)).await {
            Outcome::Failed(words) if words.starts_with("MISCONF") => {
                refused = Some(words);
                break;
            }
            Outcome::Done(_) => {}
            other => return Err(format!("on a full disk SET answered {other}")),
        }
    }
    expect(refused.is_some(), "a full disk refused nothing")?;
    machine.disk.lock().set_capacity(None);
    kept.push(here.write(NOTES).await?);

    let leader = s.leader().await?;
    let machine = s.machine(leader)?;
    machine.faulty_disk.store(true, Relaxed);
    machine.disk.lock().fail_sync_after(0);
    let mut there = s.client(s.others(leader)[0]);
    kept.push(there.write(NOTES).await?);
    s.until("it stops", || machine.failure().is_some()).await?;
    let next = s.leader_besides(leader).await?;
    kept.push(s.client(next).write(NOTES).await?);
    s.cut_power(leader)?;
    s.start(leader)?;
    s.leads_with(leader, &kept).await
}

/// A running member finds its checkpoint damaged: it has all data in memory, and rewrites the checkpoint before it
/// purges the log any further. If a sync of the checkpoint fails, the member stops, and the next start repairs it.
pub async fn a_damaged_checkpoint_of_a_running_member_is_written_anew(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let behind = s.others(leader)[0];
    let machine = s.machine(behind)?;
    let mut here = s.client(leader);
    let mut kept = Vec::new();
    let checkpoints = || s.count_events(behind, "checkpoint up to");
    for round in 0..4 {
        let before = checkpoints();
        while checkpoints() < before + 2 {
            kept.push(here.write(NOTES).await?);
        }
        machine.rows.lock().damage();
        s.until("it is written anew", || !machine.rows.lock().is_damaged()).await?;
        let before = checkpoints();
        s.until("another is complete", || checkpoints() > before || machine.rows.lock().len() > 4).await?;
        while checkpoints() == before {
            kept.push(here.write(NOTES).await?);
        }
        if round % 2 == 0 {
            s.cut_power(behind)?;
        } else {
            s.kill(behind)?;
        }
        s.start(behind)?;
        s.serves(behind).await?;
    }
    machine.rows.lock().fail_sync_after(0);
    while machine.failure().is_none() {
        kept.push(here.write(NOTES).await?);
    }
    let why = machine.failure().unwrap_or_default();
    expect(why.contains("the disk failed while writing a checkpoint"), format!("it ended with: {why}"))?;
    s.start(behind)?;
    s.serves(behind).await?;
    s.hand_over(leader).await?;
    s.client(behind).must_find(NOTES, &kept).await
}
