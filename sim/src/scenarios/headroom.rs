//! Members with little headroom spill the snapshots that they send, and stage those that they receive.

use super::crashes::leave_behind;
use super::script::{NOTES, ScenarioResult, Stage, expect, text_of};
use super::{blocking, relay};
use crate::record::history::Outcome;
use crate::world::memory::{READS, WRITES};

/// Kills the sender or the receiver of a snapshot while it writes or reads its temporary file.
pub async fn a_kill_while_a_snapshot_is_spilled_or_loaded_loses_nothing(s: Stage) -> ScenarioResult {
    let mut kept = Vec::new();
    for (round, event) in [WRITES, WRITES, READS, READS].into_iter().enumerate() {
        let leader = s.leader().await?;
        let behind = s.others(leader)[0];
        let victim = [behind, leader][round % 2];

        // The leader may spill its snapshot while the receiver is still down.
        let before = s.count_events(victim, event);
        leave_behind(&s, leader, behind, &mut kept).await?;
        s.start(behind)?;
        s.until(event, || s.count_events(victim, event) > before).await?;
        s.cut_power(victim)?;
        s.start(victim)?;

        kept.push(s.client(behind).write(NOTES).await?);
        s.serves(leader).await?;
        s.leads_with(behind, &kept).await?;
    }
    Ok(())
}

/// The member has no data while it loads the snapshot, so the leader has to answer.
pub async fn local_reads_never_go_back_while_a_staged_snapshot_loads(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let behind = s.others(leader)[0];
    let group = s.machine(leader)?.group().ok_or("the leader does not serve")?;
    let mut writer = s.client(leader);
    let first = writer.write(NOTES).await?;
    s.wait(1000).await;

    s.cut(&[behind], &s.others(behind))?;
    let last = group.status().await.last_log;
    let deadline = s.deadline();
    while group.status().await.purged <= last {
        expect(s.run.trace.now() < deadline, "the leader does not purge its log")?;
        writer.write(NOTES).await?;
        s.wait(60).await;
    }

    let loads = s.count_events(behind, READS);
    s.mend()?;
    s.until("it loads a snapshot", || s.count_events(behind, READS) > loads).await?;

    let mut reader = s.client(behind);
    let mut before = String::new();
    for _ in 0..60 {
        let outcome = reader.local_read(NOTES).await;
        let Outcome::Done(rets) = &outcome else { return Err(format!("a local read got {outcome}")) };
        let now = text_of(rets);
        expect(now.contains(&first) && now.starts_with(&before), format!("it was {before} and is {now}"))?;
        before = now;
        writer.write(NOTES).await?;
    }
    s.leads_with(behind, &[first]).await
}

pub async fn blocked_clients_get_their_elements_through_a_staged_snapshot(s: Stage) -> ScenarioResult {
    blocking::blocked_clients_get_their_elements_through_a_snapshot(s.clone()).await?;
    expect_temporary_file(&s)
}

pub async fn changes_continue_an_export_with_little_headroom(s: Stage) -> ScenarioResult {
    relay::changes_continue_an_export_through_moves(s.clone()).await?;
    expect_temporary_file(&s)
}

fn expect_temporary_file(s: &Stage) -> ScenarioResult {
    expect(s.numbers().iter().any(|number| s.count_events(*number, READS) > 0), "no member has read a temporary file")
}
