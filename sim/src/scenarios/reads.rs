//! Reads never return stale data, and never an empty result for existing data.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use quorate::resp::Reply;
use tokio::time::sleep;

use tokio::time::Instant;

use crate::record::history::{Act, Outcome};

use super::script::{NOTES, ScenarioResult, Stage, expect, say, text_of};

/// The leader freezes while another one is elected and accepts writes; meanwhile a read arrives at the old leader.
pub async fn a_leader_that_slept_serves_no_stale_read(s: Stage) -> ScenarioResult {
    read_at_paused_leaders(&s, |machine, _paused_at| s.resume(machine)).await
}

/// Like [`a_leader_that_slept_serves_no_stale_read`], but the leader's clock stands still, so its lease seems to hold.
pub async fn a_leader_that_froze_with_its_clock_serves_no_stale_read(s: Stage) -> ScenarioResult {
    read_at_paused_leaders(&s, |machine, paused_at| s.thaw(machine, paused_at)).await
}

/// Pauses one leader after the other, and sends it a read once the next one has accepted a write.
async fn read_at_paused_leaders(s: &Stage, resume: impl Fn(usize, Instant) -> ScenarioResult) -> ScenarioResult {
    for extra in [0, 1, 7, 30, 200, 2000] {
        let old = s.leader().await?;
        let mut reader = s.client(old);
        reader.write(NOTES).await?;
        s.pause(old)?;
        let paused_at = Instant::now();
        let next = s.leader_besides(old).await?;
        let kept = s.client(next).write(NOTES).await?;
        let read = tokio::spawn(async move { reader.read(NOTES).await });
        s.wait(5 + extra).await;
        resume(old, paused_at)?;
        let found = read.await.map_err(|error| error.to_string())??;
        expect(found.contains(&kept), format!("{kept} was acknowledged before the read: {found}"))?;
    }
    Ok(())
}

/// Restarts machines one by one with a multiple of the election timeout.
async fn restart_with_timeout(s: &Stage, numbers: &[usize], factor: u64) -> ScenarioResult {
    for number in numbers {
        s.machine(*number)?.timeout_factor.store(factor, Relaxed);
        s.kill(*number)?;
        s.start(*number)?;
        s.serves(*number).await?;
    }
    Ok(())
}

/// Cuts off the leader, which cannot notice that, and reads there after a write through the next one.
async fn read_behind_the_next_leader(
    s: &Stage,
    old: usize,
    meanwhile: impl Future<Output = ScenarioResult>,
) -> ScenarioResult {
    let mut reader = s.client(old).with_timeout(100);
    reader.write(NOTES).await?;
    s.wait(100).await;
    s.pause(old)?;
    s.cut(&[old], &s.others(old))?;
    meanwhile.await?;
    let kept = s.client(s.leader_besides(old).await?).write(NOTES).await?;
    s.resume(old)?;
    if let Outcome::Done(rets) = reader.ask(NOTES, Act::Get).await {
        return Err(format!("{kept} was acknowledged before the read: {}", text_of(&rets)));
    }
    s.mend()
}

/// The followers elect another leader long before the leader's own timeout ends.
pub async fn a_leader_with_a_longer_timeout_serves_no_stale_read(s: Stage) -> ScenarioResult {
    restart_with_timeout(&s, &[1], 16).await?;
    s.hand_over(1).await?;
    read_behind_the_next_leader(&s, 1, async { Ok(()) }).await
}

/// The leader's lease rests on what the voters have promised before their restarts.
pub async fn a_voter_that_restarts_with_a_shorter_timeout_keeps_its_promise(s: Stage) -> ScenarioResult {
    restart_with_timeout(&s, &[1, 2, 3], 16).await?;
    s.hand_over(1).await?;
    read_behind_the_next_leader(&s, 1, restart_with_timeout(&s, &[2, 3], 1)).await
}

/// A voter promises its leader not to elect another one for a while. A restart must not cancel that promise.
pub async fn a_restarted_voter_keeps_the_lease_that_it_granted(s: Stage) -> ScenarioResult {
    let mut elected = 0;
    let mut granted = 0;
    for round in 0..8 {
        // Fixed roles: only the voter restarts.
        let (old, voter, other) = (1, 2, 3);
        s.hand_over(old).await?;
        s.client(old).write(NOTES).await?;
        // The other member does not hear from the leader, and would be elected if the voter agreed.
        s.cut(&[old], &[other])?;
        s.wait(900 + 70 * round).await;
        s.kill(voter)?;
        s.cut(&[old], &[voter])?;
        s.start(voter)?;
        let (newest, over) = (Arc::new(Mutex::new(String::new())), Arc::new(AtomicBool::new(false)));
        let (known, stop, mut reader) = (newest.clone(), over.clone(), s.client(old).with_timeout(60));
        let reads = tokio::spawn(async move {
            let mut answered = 0;
            while !stop.load(Relaxed) {
                let kept = known.lock().clone();
                if let Outcome::Done(rets) = reader.ask(NOTES, Act::Get).await {
                    let found = text_of(&rets);
                    expect(found.contains(&kept), format!("{kept} was acknowledged before the read: {found}"))?;
                    answered += 1;
                }
                sleep(Duration::from_millis(1)).await;
            }
            Ok::<_, String>(answered)
        });
        // Wait for the next leader: a write forwarded to the old one would block until the lease ends.
        let next = s.leader_besides(old).await?;
        let mut writer = s.client(next).with_timeout(40);
        for _ in 0..60 {
            if let (text, Outcome::Done(_)) = writer.try_write(NOTES).await {
                *newest.lock() = text;
                elected += 1;
                break;
            }
        }
        s.wait(600).await;
        over.store(true, Relaxed);
        granted += usize::from(reads.await.map_err(|error| error.to_string())?? > 0);
        s.mend()?;
        s.serves(voter).await?;
        s.wait(300).await;
    }
    expect(granted >= 6, format!("the old leader answered reads behind the kill in only {granted} rounds"))?;
    expect(elected >= 6, format!("another leader was elected and written to only {elected} times"))
}

/// From the moment its port opens, a member serves all data, or an error that it is not ready. Never an empty result.
pub async fn a_restart_never_shows_an_empty_store(s: Stage) -> ScenarioResult {
    let mut writer = s.client(1);
    let kept = writer.write(NOTES).await?;
    for round in 0..4 {
        for machine in s.numbers() {
            if round % 2 == 0 { s.kill(machine)? } else { s.cut_power(machine)? }
        }
        for machine in s.numbers() {
            s.start(machine)?;
        }
        look_everywhere(&s, &kept).await?;
    }
    Ok(())
}

/// No member serves an empty result when the leader dies during a membership change. A new member is empty until it has
/// applied its membership.
pub async fn a_change_with_a_crash_never_shows_an_empty_store(s: Stage) -> ScenarioResult {
    let kept = s.client(1).write(NOTES).await?;
    for round in 0..3 {
        let leader = s.leader().await?;
        let (new, _) = s.taken_in_by(leader).await?;
        s.wait(7 * round).await;
        if round % 2 == 0 {
            s.kill(leader)?
        } else {
            s.cut_power(leader)?
        }
        s.start(leader)?;
        look_everywhere(&s, &kept).await?;
        s.until("the new one votes", || {
            new.start();
            new.is_on() && new.votes()
        })
        .await?;
    }
    Ok(())
}

/// Reads on every machine at once, through the group and from the member's own state.
async fn look_everywhere(s: &Stage, kept: &str) -> ScenarioResult {
    let mut tasks = Vec::new();
    for machine in s.numbers() {
        for local in [false, true] {
            let (stage, kept) = (s.clone(), kept.to_owned());
            tasks.push(tokio::spawn(async move { look(stage, machine, local, &kept).await }));
        }
    }
    for task in tasks {
        task.await.map_err(|error| error.to_string())??;
    }
    Ok(())
}

async fn look(s: Stage, machine: usize, local: bool, kept: &str) -> ScenarioResult {
    let name = crate::record::history::key_name(NOTES, 0);
    let mut shown = 0;
    for _ in 0..60 {
        let mut connection = s.connection(machine).await?;
        if local && say(&mut connection, &["READONLY"]).await.is_err() {
            continue;
        }
        if let Ok(reply) = say(&mut connection, &["GET", &name]).await {
            match &reply {
                Reply::Bulk(text) if String::from_utf8_lossy(text).contains(kept) => shown += 1,
                reply if reply.error().is_some() => {}
                other => {
                    return Err(format!("machine {machine} (local: {local}) answered {other:?} after its restart"));
                }
            }
        }
        sleep(Duration::from_millis(7)).await;
    }
    expect(shown > 0, format!("machine {machine} (local: {local}) never answered the read"))
}

/// A member that installs a snapshot jumps ahead; its local reads must never go back.
pub async fn local_reads_never_go_back_while_a_snapshot_comes(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let behind = s.others(leader)[0];
    let mut writer = s.client(leader);
    let mut reads = 0;
    for _ in 0..3 {
        let installed = s.count_events(behind, "installed a snapshot");
        let log = |number| Ok::<_, String>(s.machine(number)?.wal.lock().as_ref().map(|wal| wal.group(1)));
        // Its own log can be empty right after a snapshot, so the leader's log bounds what it has.
        let had = log(leader)?.and_then(|log| log.last_index()).unwrap_or(0);
        s.kill(behind)?;
        let mut writes = 0;
        // Until the entries that it lacks are purged from the log.
        while writes < 25 || log(leader)?.and_then(|log| log.first_index()).is_none_or(|first| first <= had + 1) {
            writes += 1;
            expect(writes < 400, "the log was never cut")?;
            writer.write(NOTES).await?;
            s.wait(50).await;
        }
        s.start(behind)?;
        let mut reader = s.client(behind).with_timeout(300);
        let mut before = String::new();
        let mut rounds = 0;
        while s.count_events(behind, "installed a snapshot") == installed || rounds < 40 {
            rounds += 1;
            expect(rounds < 4000, "no snapshot came")?;
            if let Outcome::Done(rets) = reader.local_read(NOTES).await {
                let now = text_of(&rets);
                expect(now.starts_with(&before), format!("it was {before} and is {now}"))?;
                before = now;
                reads += 1;
            }
            s.wait(3).await;
        }
    }
    // Three times 40 rounds; a member that still loads its data rejects some of them.
    expect(reads > 60, format!("only {reads} local reads were answered"))
}
