//! A disk that hangs reports no error, and its member's connections stay alive.

use std::sync::atomic::Ordering::Relaxed;

use quorate_raft::{GroupStatus, Trouble};

use super::script::{NOTES, ScenarioResult, Stage, expect, say};
use super::tenants::{create, leader_of, log_in};

async fn status(s: &Stage, number: usize) -> Result<GroupStatus, String> {
    Ok(s.machine(number)?.group().ok_or("it does not serve")?.status().await)
}

/// The leader purges before the follower has noticed the stall, as it must for a follower of an earlier version. Later
/// both report the disk.
pub async fn a_follower_whose_disk_stalls_does_not_keep_the_leaders_log(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let (stalled, mut writer) = (s.others(leader)[0], s.client(leader));
    let mut kept = vec![writer.write(NOTES).await?];
    s.machine(stalled)?.disk_hangs.store(true, Relaxed);
    let (lacking, deadline) = (status(&s, leader).await?.last_log.map(|index| index + 1), s.deadline());
    while status(&s, leader).await?.purged < lacking {
        expect(s.run.trace.now() < deadline, "the leader does not purge its log")?;
        kept.push(writer.write(NOTES).await?);
        s.wait(50).await;
    }
    expect(status(&s, stalled).await?.disk_hangs.is_none(), "only the follower has ended the stream")?;
    let id = s.id(stalled)?;
    while !status(&s, leader).await?.members.iter().any(|m| m.id == id && m.trouble == Some(Trouble::DiskHangs)) {
        expect(s.run.trace.now() < deadline, "the leader does not learn that the disk hangs")?;
        kept.push(writer.write(NOTES).await?);
        s.wait(200).await;
    }
    expect(status(&s, stalled).await?.disk_hangs.is_some(), "the follower does not report its disk")?;
    s.machine(stalled)?.disk_hangs.store(false, Relaxed);
    s.wait(1000).await;
    expect(status(&s, stalled).await?.disk_hangs.is_none(), "the follower still reports its disk")?;
    s.leads_with(stalled, &kept).await
}

/// Its followers could commit without it, but only until consensus has to wait for its disk.
pub async fn a_leader_whose_disk_hangs_hands_all_groups_over(s: Stage) -> ScenarioResult {
    create(&s, "a").await?;
    let old = leader_of(&s, "a", 0).await?;
    s.hand_over(old).await?;
    let other = s.others(old)[0];
    let (mut tenant, mut writer) = (log_in(&s, other, "a").await?, s.client(other));
    s.machine(old)?.disk_hangs.store(true, Relaxed);
    say(&mut tenant, &["SET", "k", "before"]).await?;
    let mut kept = vec![writer.write(NOTES).await?];
    s.leader_besides(old).await?;
    leader_of(&s, "a", old).await?;
    kept.push(writer.write(NOTES).await?);
    let written = say(&mut tenant, &["SET", "k", "after"]).await?;
    expect(written.error().is_none(), format!("the tenant replied {written:?}"))?;
    s.machine(old)?.disk_hangs.store(false, Relaxed);
    s.leads_with(old, &kept).await
}
