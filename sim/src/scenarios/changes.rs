//! The change log under random faults.
//!
//! Writers raise `tally` with INCRBYFLOAT, which the log records as SET with the new value. So a reader must get each
//! number once, in order. It changes members all the time, and sometimes reads old records again, which must be the
//! same.

use std::collections::BTreeMap;

use quorate::resp::Reply;

use super::script::{ScenarioResult, Stage, expect, number_in};
use crate::workloads::caller::Caller;

const RAISE: &str = "INCRBYFLOAT tally 1";

/// Without snapshots and disk errors, no member may lack a record, even after a power failure.
pub async fn every_member_has_the_whole_change_log(s: Stage) -> ScenarioResult {
    read_changes(s, false).await
}

/// A member that has skipped entries returns -TRIMMED.
pub async fn a_reader_of_the_change_log_gets_no_gap(s: Stage) -> ScenarioResult {
    read_changes(s, true).await
}

async fn read_changes(s: Stage, may_trim: bool) -> ScenarioResult {
    let mut client = s.caller();
    let (id, start) = loop {
        client.ask("CONFIG SET change-log yes").await;
        match end_of_log(&mut client).await {
            Some(end) => break end,
            None => expect(client.goes_on(50).await && s.run.trace.now().as_secs() < 60, "the change log is off")?,
        }
    };
    for mut writer in [s.caller(), s.caller()] {
        tokio::spawn(async move {
            while writer.goes_on(60).await {
                writer.ask(RAISE).await;
            }
        });
    }
    let (stage, deadline) = (s.clone(), s.deadline() + s.run.plan.duration);
    tokio::spawn(async move { stage.random_faults().await });

    // Log indexes with the tally there, if it is known; and the record after each index.
    let (mut places, mut records) = (vec![(start, Some(0))], BTreeMap::new());
    // The reader must reach a write from after the faults.
    let (mut goal, mut refusals) = (None, 0);
    while goal.is_none() || places[places.len() - 1].1 < goal {
        expect(client.goes_on(30).await && s.run.trace.now() < deadline, format!("the reader did not reach {goal:?}"))?;
        if goal.is_none() && s.run.is_healed() {
            goal = client.ask(RAISE).await.and_then(|replies| number_in(&replies[0]));
        }
        let rereads = client.chance.one_in(4);
        let (mut index, mut tally) = if rereads { *client.chance.pick(&places) } else { places[places.len() - 1] };
        let text = format!("CHANGES {id} {index} COUNT {} BLOCK 100", if rereads { 10 } else { 100 });
        let Some(reply) = client.ask(&text).await.and_then(|mut replies| replies.pop()) else { continue };
        if reply.error().is_some_and(|error| error.starts_with(b"TRIMMED")) {
            expect(may_trim, format!("a member lacks the changes after {index}"))?;
            s.run.cover("TRIMMED replies");
            refusals += usize::from(!rereads);
            // All members may have skipped these entries.
            if refusals > 20 {
                places.extend(end_of_log(&mut client).await.map(|(_, end)| (end, None)));
                refusals = 0;
            }
        } else if !client.has_failed(&reply, &text) {
            for record in reply.elements().unwrap_or_default() {
                let Some([Reply::Int(next), _, Reply::Array(commands)]) = record.elements() else {
                    return Err(format!("this is no record: {record:?}"));
                };
                let first = records.entry(index).or_insert_with(|| record.clone());
                if first != record || *next as u64 <= index {
                    return Err(format!("the record after {index} was {first:?}, and is {record:?}"));
                }
                for value in commands.iter().filter_map(new_tally) {
                    let follows = tally.is_none_or(|tally| value == tally + 1);
                    expect(follows, format!("record {next} sets the tally from {tally:?} to {value}"))?;
                    tally = Some(value);
                }
                index = *next as u64;
                s.run.cover("records of the change log");
                if !rereads {
                    places.push((index, tally));
                    refusals = 0;
                }
            }
        }
    }
    Ok(())
}

fn new_tally(command: &Reply) -> Option<u64> {
    let [_, key, value, ..] = command.elements()? else { return None };
    number_in(value).filter(|_| key.text() == Some(b"tally"))
}

/// The id and the last index of some member's change log.
async fn end_of_log(client: &mut Caller) -> Option<(String, u64)> {
    let reply = client.ask("INFO replication").await?.pop()?;
    let text = std::str::from_utf8(reply.text()?).ok()?;
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    Some((field("change_log_id:")?.to_owned(), field("change_log_index:")?.parse().ok()?))
}
