//! A group that follows another server.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::cluster::api::{LinkRequest, Request};
use quorate::resp::Reply;
use serde_json::json;
use tokio::task::JoinHandle;

use super::script::{ScenarioResult, Stage, expect, number_in, say};
use super::shards::reshard;
use crate::faults::operator::with_shards;
use crate::plan::TENANT;
use crate::workloads::caller::Caller;
use crate::workloads::source::{self, READ, Source};

/// A member returns by snapshot in the middle of the first load, and then random faults begin. Every read returns a
/// state that the source has had. In the end, all members have its last one.
pub async fn a_following_group_holds_a_state_of_its_source(s: Stage) -> ScenarioResult {
    let source = Arc::new(Source::default());
    source.holds_load.store(true, Relaxed);
    tokio::spawn(source.clone().run(s.run.clone()));
    // Until the last promotion to voter is committed, the group needs every member.
    s.wait(1000).await;
    let leader = s.leader().await?;
    // Digests then cover what members record of the link's commands.
    let set = say(&mut s.connection(leader).await?, &["CONFIG", "SET", "change-log", "yes"]).await?;
    expect(set.error().is_none(), format!("CONFIG SET returned {set:?}"))?;
    let away = s.others(leader)[0];
    s.kill(away)?;
    let origin = serde_json::from_value(json!({ "sources": [source::ADDRESS] })).map_err(|error| error.to_string())?;
    s.admin(leader, Request::Link(LinkRequest::Start(origin))).await?;
    let readers = [1, 2, 3].map(|nth| tokio::spawn(read(s.caller(), source.clone(), nth == 1)));
    s.wait(3000).await;
    let installed = s.count_events(away, "installed a snapshot");
    s.start(away)?;
    s.until("it installs a snapshot", || s.count_events(away, "installed a snapshot") > installed).await?;
    let status = s.admin(leader, Request::Link(LinkRequest::Status)).await?;
    expect(status["loaded_keys"].as_u64() >= Some(3), format!("the link has staged no keys: {status}"))?;
    source.holds_load.store(false, Relaxed);
    s.wait(1500).await;
    follow_through_faults(&s, &source, &readers).await
}

/// A following tenant holds a state of its source while its number of shards changes, and while an operator resumes and
/// skips commands that fail.
pub async fn following_shards_hold_a_state_of_their_source(s: Stage) -> ScenarioResult {
    let source = Arc::new(Source::default());
    source.sends_errors.store(true, Relaxed);
    reshard(&s, TENANT, 4).await?;
    tokio::spawn(source.clone().run(s.run.clone()));
    let origin = serde_json::from_value(json!({ "sources": [source::ADDRESS] })).map_err(|error| error.to_string())?;
    s.admin(s.leader().await?, Request::Link(LinkRequest::Start(origin))).await?;
    let operator = tokio::spawn(operate(s.clone()));
    // Every member must know of the link before a client tries to write.
    s.wait(1000).await;
    let readers = [1, 2].map(|_| tokio::spawn(read(s.caller(), source.clone(), false)));
    s.wait(4000).await;
    let followed = follow_through_faults(&s, &source, &readers).await;
    operator.abort();
    followed?;
    reshard(&s, TENANT, 1).await
}

async fn operate(s: Stage) {
    let mut client = s.caller();
    loop {
        s.wait(client.chance.between(1, 300)).await;
        let (number, has_faults) = (*client.chance.pick(&s.numbers()), !s.run.is_healed());
        let resume = |skip| serde_json::from_value(json!({ "skip": skip })).expect("a valid request");
        let (request, name) = match client.chance.below(20) {
            0 if has_faults => {
                (with_shards(TENANT, client.chance.between(1, 4) as usize), "changes of the number of shards")
            }
            // It also interrupts a link that runs.
            1 if has_faults => (Request::Link(LinkRequest::Resume(resume(false))), "resumed links"),
            _ => (Request::Link(LinkRequest::Resume(resume(true))), "skipped commands"),
        };
        if s.admin(number, request).await.is_ok() {
            s.run.cover(name);
        }
    }
}

async fn follow_through_faults(s: &Stage, source: &Source, readers: &[JoinHandle<()>]) -> ScenarioResult {
    s.random_faults().await;
    source.stop();
    // On a slow network, each command that fails costs the link several seconds.
    let for_stops = Duration::from_millis(if source.sends_errors.load(Relaxed) { 150 * source.steps() } else { 0 });
    let (last, deadline) = (source::data(source.steps(), Some(source.steps())), s.deadline() + for_stops);
    let mut client = s.caller();
    // A reader ends when it has reported a violation.
    let has_failed = || readers.iter().any(|reader| reader.is_finished());
    // The state machine's oracle compares the other members with the leader.
    while !has_failed() && client.ask(READ).await.is_none_or(|replies| replies.last() != Some(&last)) {
        expect(s.run.trace.now() < deadline, format!("the group has not reached the source's last state, {last:?}"))?;
        s.wait(50).await;
    }
    readers.iter().for_each(|reader| reader.abort());
    // The final checks write.
    let cancel = || Request::Link(LinkRequest::Cancel);
    while s.admin(s.leader().await?, cancel()).await.is_err_and(|error| !error.contains("has no link")) {
        expect(s.run.trace.now() < deadline, "the link cannot be cancelled")?;
        s.wait(50).await;
    }
    Ok(())
}

/// Checks reads, and tries writes, which must have no effect. Only local reads may go back, even to the time before the
/// link.
async fn read(mut client: Caller, source: Arc<Source>, is_local: bool) {
    let mut least = 1;
    while client.goes_on(80).await {
        let text = match client.chance.below(20) {
            0 => "INCR count".to_owned(),
            _ if is_local => format!("READONLY; {READ}"),
            _ => READ.to_owned(),
        };
        let Some(reply) = client.ask(&text).await.and_then(|mut replies| replies.pop()) else { continue };
        if reply.error().is_some_and(|error| error.starts_with(b"READONLY")) || client.has_failed(&reply, &text) {
            continue;
        }
        let step = reply.elements().and_then(|values| number_in(values.first()?)).unwrap_or(0);
        let is_known = |lease| reply == source::data(step, lease);
        if (least..=source.steps()).contains(&step) && [None, Some(step), Some(step - 1)].into_iter().any(is_known) {
            client.run.cover("reads of a source's data");
            least = if is_local { 1 } else { step };
        } else if !is_local
            || reply != Reply::Array(vec![Reply::Null, Reply::Array(vec![]), Reply::Int(0), Reply::Null])
        {
            let steps = source.steps();
            return client
                .violation(super::NAME, &format!("{reply:?} is none of the source's steps {least} to {steps}"));
        }
    }
}
