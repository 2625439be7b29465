//! Clients that wait in blocking commands.

use std::time::Duration;

use tokio::task::JoinHandle;

use crate::invariants::queues::Job;
use crate::record::history::{Outcome, Ret};
use crate::workloads::queues::{JOBS, LIST, QUEUES, Queue};

use super::script::{NOTES, ScenarioResult, Stage, expect};

/// The element that a client got.
fn element(job: &Job) -> Option<&str> {
    match &job.outcome {
        Outcome::Done(rets) => {
            rets.iter().find_map(|ret| if let Ret::Text(text) = ret { Some(&text[..]) } else { None })
        }
        _ => None,
    }
}

/// Clients of surviving members notice nothing when leaders die or hand over, and are served in their order of arrival.
pub async fn blocked_clients_keep_their_place_under_new_leaders(s: Stage) -> ScenarioResult {
    for round in 0..4 {
        let leader = s.leader().await?;
        let hands_over = round == 3;
        let machines = if hands_over { s.numbers() } else { s.others(leader) };
        let mut waiting = Vec::new();
        for machine in machines.repeat(3) {
            let mut worker = s.worker(machine);
            waiting.push(tokio::spawn(async move { worker.take(LIST, Duration::from_secs(60), None).await }));
            s.wait(60).await;
        }
        match round {
            0 => s.kill(leader)?,
            1 => s.cut_power(leader)?,
            2 => s.cut(&[leader], &s.others(leader))?,
            _ => s.hand_over(s.others(leader)[0]).await?,
        }
        let next = s.leader_besides(leader).await?;
        s.client(next).write(NOTES).await?;
        let mut producer = s.worker(s.others(leader)[round % 2]);
        for client in waiting {
            let pushed = producer.push(LIST).await;
            expect(matches!(pushed.outcome, Outcome::Done(_)), format!("not pushed: {pushed}"))?;
            let taken = client.await.map_err(|error| error.to_string())?;
            expect(element(&taken) == Some(&pushed.texts[0]), format!("{pushed}, and the next in line: {taken}"))?;
        }
        s.mend()?;
        s.start(leader)?;
        s.serves(leader).await?;
        // It must reach the others before clients connect to it.
        s.client(leader).write(NOTES).await?;
    }
    Ok(())
}

/// The leader commits a pop and dies before the client's member hears of it. The client gets that element, and the
/// check of queues finds the next one still there.
pub async fn a_pop_whose_reply_is_lost_takes_one_element(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let (mut producer, deaf) = (s.worker(leader), s.others(leader)[0]);
    let mut worker = s.worker(deaf);
    // A member's first write opens its epoch, for which it must hear the leader.
    worker.take(LIST, Duration::from_millis(10), None).await;
    for _ in 0..2 {
        producer.push(LIST).await;
    }
    s.cut_one_way(&[(leader, deaf)])?;
    let taking = tokio::spawn(async move { worker.take(LIST, Duration::from_secs(9), None).await });
    s.wait(50).await;
    let left = producer.look(LIST).await;
    expect(matches!(&left.outcome, Outcome::Done(rest) if rest.len() == 1), format!("not popped: {left}"))?;
    s.kill(leader)?;
    s.mend()?;
    let taken = taking.await.map_err(|error| error.to_string())?;
    expect(element(&taken).is_some(), format!("no element: {taken}"))?;
    s.start(leader)
}

/// Clients disconnect just when an element is pushed for them, and others have timed out. All elements are still there.
pub async fn blocked_clients_that_leave_take_no_element(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let mut producer = s.worker(leader);
    for round in 0..20 {
        let mut gone = s.worker(s.others(leader)[round % 2]);
        let ms = Duration::from_millis;
        let (timeout, leaves) = if round % 4 == 3 { (ms(100), None) } else { (ms(9000), Some(ms(100))) };
        let nothing = gone.take(LIST, timeout, leaves).await;
        expect(element(&nothing).is_none(), format!("there was an element: {nothing}"))?;
        drop(gone);
        let push = producer.push(LIST).await;
        expect(matches!(push.outcome, Outcome::Done(_)), format!("not pushed: {push}"))?;
        // An element that was popped for the client comes back.
        s.wait(300).await;
        let taken = s.worker(leader).take(LIST, ms(1000), None).await;
        expect(element(&taken) == Some(&push.texts[0]), format!("{push}, and then {taken}"))?;
    }
    Ok(())
}

/// A client whose member is cut off waits for a job. The group moves one for it, so its time must not end as if nothing
/// had happened.
pub async fn a_timeout_without_a_leader_is_an_unknown_outcome(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let away = s.others(leader)[0];
    let mut worker = s.worker(away);
    let waiting = tokio::spawn(async move { worker.take(JOBS, Duration::from_millis(1000), None).await });
    s.wait(200).await;
    s.cut(&[away], &s.others(away))?;
    let push = s.worker(leader).push(JOBS).await;
    expect(matches!(push.outcome, Outcome::Done(_)), format!("not pushed: {push}"))?;
    let taken = waiting.await.map_err(|error| error.to_string())?;
    let is_unknown = matches!(&taken.outcome, Outcome::Unknown(why) if why.starts_with("UNKNOWN"));
    expect(is_unknown, format!("{push}, and then {taken}"))?;
    s.mend()
}

/// Blocks clients of a machine, three for each queue.
pub(super) async fn block(s: &Stage, machine: usize, queues: &[&'static Queue]) -> Vec<JoinHandle<Job>> {
    let mut waiting = Vec::new();
    for queue in queues.repeat(3) {
        let mut worker = s.worker(machine);
        waiting.push(tokio::spawn(async move { worker.take(queue, Duration::from_secs(40), None).await }));
    }
    s.wait(200).await;
    waiting
}

/// Adds an element for each client of [`block`].
pub(super) async fn push(s: &Stage, machine: usize, queues: &[&'static Queue]) -> ScenarioResult {
    let mut producer = s.worker(machine);
    for queue in queues.repeat(3) {
        let push = producer.push(queue).await;
        expect(matches!(push.outcome, Outcome::Done(_)), format!("not pushed: {push}"))?;
    }
    Ok(())
}

pub(super) async fn all_are_served(clients: Vec<JoinHandle<Job>>) -> ScenarioResult {
    for client in clients {
        let taken = client.await.map_err(|error| error.to_string())?;
        expect(element(&taken).is_some(), format!("no element: {taken}"))?;
    }
    Ok(())
}

/// The group serves the clients of a member that is cut off, and purges these entries. More clients come while the
/// snapshot arrives. Each gets an element.
pub async fn blocked_clients_get_their_elements_through_a_snapshot(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let (away, queues) = (s.others(leader)[0], &QUEUES[..3]);
    // Until the last promotion to voter is committed, the group needs every member.
    s.wait(1000).await;
    let mut clients = block(&s, away, queues).await;
    s.cut(&[away], &s.others(away))?;
    push(&s, leader, queues).await?;
    let log = s.machine(leader)?.wal.lock().as_ref().map(|wal| wal.group(1)).ok_or("the leader has no log")?;
    let (pushed, mut writer) = (log.last_index(), s.client(leader));
    for writes in 0.. {
        if log.first_index() > pushed {
            break;
        }
        expect(writes < 400, "the log was never purged")?;
        writer.write(NOTES).await?;
        s.wait(50).await;
    }
    let snapshots = || s.count_events(away, "installed a snapshot");
    let before = snapshots();
    s.mend()?;
    s.client(away).write(NOTES).await?;
    clients.extend(block(&s, away, queues).await);
    expect(snapshots() == before, "the snapshot has arrived before the clients")?;
    push(&s, leader, queues).await?;
    all_are_served(clients).await?;
    s.until("the snapshot is installed", || snapshots() > before).await
}

/// The link between the leader and one other member is broken, so the log does not reach that member. Its clients can
/// still block.
pub async fn blocked_clients_are_served_through_another_member(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    let (apart, queues) = (s.others(leader)[0], &QUEUES[..3]);
    s.wait(1000).await;
    let mut clients = block(&s, apart, queues).await;
    s.cut(&[leader], &[apart])?;
    // The members need a while to notice the broken connection.
    s.client(apart).write(NOTES).await?;
    clients.extend(block(&s, apart, queues).await);
    for _ in 0..3 {
        push(&s, apart, queues).await?;
    }
    clients.extend(block(&s, apart, queues).await);
    all_are_served(clients).await?;
    let nothing = s.worker(apart).take(LIST, Duration::from_millis(10), None).await;
    expect(matches!(&nothing.outcome, Outcome::Done(got) if got.is_empty()), format!("no timeout: {nothing}"))?;
    expect(s.leader().await? == leader, "another member leads")
}

/// Members take different times to apply long entries. Once a client has got an element, whichever member serves it,
/// nobody sees the element in the list.
pub async fn a_served_element_is_gone_for_all_readers(s: Stage) -> ScenarioResult {
    let leader = s.leader().await?;
    for round in 0..40 {
        let mut consumer = s.worker(s.others(leader)[round % 2]);
        let waiting = tokio::spawn(async move { consumer.take(LIST, Duration::from_secs(9), None).await });
        s.wait(500).await;
        let mut producer = s.worker(leader);
        let pushing = tokio::spawn(async move { producer.push(LIST).await });
        let taken = waiting.await.map_err(|error| error.to_string())?;
        expect(element(&taken).is_some(), format!("no element: {taken}"))?;
        let seen = s.worker(leader).look(LIST).await;
        expect(element(&seen).is_none(), format!("{taken}, and then {seen}"))?;
        pushing.await.map_err(|error| error.to_string())?;
    }
    Ok(())
}
