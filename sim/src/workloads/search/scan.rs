//! After the recovery, every machine answers queries, and their results equal those of a scan that uses no index.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate::resp::Reply;
use tokio::time::sleep;

use super::commands::{self, CREATE, PREFIX};
use crate::invariants::convergence;
use crate::invariants::search::{History, SCAN};
use crate::record::documents::Document;
use crate::workloads::caller::{Caller, Command, command};
use crate::workloads::client::Connection;
use crate::world::run::Run;

const TIMEOUT: Duration = Duration::from_secs(6);
/// The number of the client. No workload has it.
const CLIENT: usize = 99;

/// Why a comparison has failed.
enum Failure {
    Difference(String),
    /// Another attempt may succeed.
    NoResult(String),
}

pub async fn close(run: Arc<Run>) {
    let mut client = Caller::new(CLIENT, run.clone());
    for machine in run.machines() {
        let name = format!("machine {} of site {}", machine.number, run.plan.site);
        let deadline = run.trace.now() + convergence::BACK;
        loop {
            match compare(&mut client, machine.number).await {
                Ok(()) => break,
                Err(Failure::Difference(why)) => return client.violation(SCAN, &format!("{name}: {why}")),
                Err(Failure::NoResult(why)) if run.trace.now() > deadline => {
                    return client.violation(convergence::NAME, &format!("{name} answers no queries: {why}"));
                }
                Err(Failure::NoResult(_)) => sleep(Duration::from_millis(100)).await,
            }
        }
    }
}

async fn compare(client: &mut Caller, machine: usize) -> Result<(), Failure> {
    client.connection = Connection::open(&client.run.plan, machine, TIMEOUT).await;
    // The faults may have prevented the index, and a site may have lost it.
    let created = client.send(CREATE, TIMEOUT).await;
    if !created.as_ref().is_some_and(|replies| commands::has_created(&replies[0])) {
        return Err(Failure::NoResult(format!("FT.CREATE has returned {created:?}")));
    }

    let queries = commands::draw_queries(&mut client.chance);
    let requests: Vec<Command> = queries.iter().map(|(query, form)| commands::of_query(query, *form)).collect();
    let documents = scan(client).await?;
    let replies = ask(client, &requests).await?;
    if scan(client).await? != documents {
        return Err(Failure::NoResult("the documents keep changing".to_owned()));
    }

    let mut history = History::of_scan(&documents);
    for (((query, form), request), reply) in queries.iter().zip(&requests).zip(&replies) {
        let began = history.now();
        let hits = commands::hits_in(reply, *form).ok_or_else(|| format!("it has returned {reply:?}"));
        let checked = hits.and_then(|hits| history.check_query(began, query, &hits));
        checked.map_err(|why| Failure::Difference(format!("{}: {why}", request.join(" "))))?;
    }
    Ok(())
}

/// Returns the replies unless one is an error. Each command has a timeout of its own.
async fn ask(client: &mut Caller, requests: &[Command]) -> Result<Vec<Reply>, Failure> {
    let replies = client.send_commands(requests, TIMEOUT).await;
    let replies = replies.ok_or_else(|| Failure::NoResult(format!("no reply to {:?}", requests.first())))?;
    match replies.iter().find(|reply| reply.error().is_some()) {
        Some(error) => Err(Failure::NoResult(format!("{error:?}"))),
        None => Ok(replies),
    }
}

async fn scan(client: &mut Caller) -> Result<BTreeMap<String, Document>, Failure> {
    let mut documents = BTreeMap::new();
    let mut cursor = "0".to_owned();
    loop {
        let page = ask(client, &[command(&format!("SCAN {cursor} MATCH {PREFIX}* COUNT 10000"))]).await?;
        let (next, keys) =
            page_in(&page[0]).ok_or_else(|| Failure::Difference(format!("SCAN has returned {page:?}")))?;

        let reads: Vec<Command> = keys.iter().map(|key| command(&format!("HGETALL {key}"))).collect();
        for (key, hash) in keys.into_iter().zip(ask(client, &reads).await?) {
            let document =
                commands::document_in(&hash).ok_or_else(|| Failure::NoResult(format!("{key} is {hash:?}")))?;
            documents.insert(key, document);
        }

        if next == "0" {
            return Ok(documents);
        }
        cursor = next;
    }
}

/// The cursor and the keys in a reply to SCAN.
fn page_in(reply: &Reply) -> Option<(String, Vec<String>)> {
    let [cursor, keys] = reply.elements()? else { return None };
    Some((commands::text_in(cursor)?, keys.elements()?.iter().filter_map(commands::text_in).collect()))
}
