//! Listings and queries show one instant: all of a transaction or none of it, and no write without those before it.
//!
//! Each write keeps these rules, even if it fails, or takes effect late:
//!
//! * The *accounts* sum up to 0.
//! * Either all *parts* exist, or none.
//! * The counter `first` is at least `second`. They change by separate writes, in that order.
//!
//! One client writes, and the other checks the rules. It uses queries only in runs that search.

use std::collections::BTreeMap;

use quorate::resp::Reply;

use crate::record::coverage;
use crate::workloads::caller::Caller;
use crate::workloads::search::commands::has_created;

pub const NAME: &str = "listings and queries show one instant";

const ACCOUNTS: u64 = 6;
const PARTS: usize = 4;

const CREATE: &str = "FT.CREATE instants PREFIX 1 instant: SCHEMA n NUMERIC";
const SEARCH: &str = "FT.SEARCH instants * LIMIT 0 100 RETURN 1 n";

/// The field `n` of each key, by its name without the prefix.
type Documents = BTreeMap<String, i64>;

pub async fn work(mut client: Caller) {
    if client.number.is_multiple_of(2) {
        while client.goes_on(60).await {
            write(&mut client).await;
        }
        return;
    }

    let mut has_index = false;
    while client.goes_on(60).await {
        if !has_index && client.run.plan.searchers > 0 {
            has_index = client.ask(CREATE).await.is_some_and(|replies| has_created(&replies[0]));
        }

        let checked = match client.chance.below(if has_index { 7 } else { 3 }) {
            0 => check_listing(&mut client, "KEYS instant:part*").await,
            1 => check_listing(&mut client, "SCAN 0 MATCH instant:part* COUNT 1000000").await,
            2 => check_listing(&mut client, "MULTI; KEYS instant:part*; EXEC").await,
            3 | 4 => check_query(&mut client).await,
            _ => check_transaction(&mut client).await,
        };
        match checked {
            Some(Ok(())) => client.run.cover(coverage::INSTANTS),
            Some(Err(why)) => return client.violation(NAME, &why),
            None => {}
        }
    }
}

async fn write(client: &mut Caller) {
    match client.chance.below(4) {
        0 => {
            let from = client.chance.below(ACCOUNTS);
            let to = client.chance.below(ACCOUNTS);
            let transfer = format!("HINCRBY instant:account{from} n -1; HINCRBY instant:account{to} n 1");
            client.ask(&format!("MULTI; {transfer}; EXEC")).await;
        }
        1 => {
            let parts: String = (0..PARTS).map(|part| format!("HSET instant:part{part} n 0; ")).collect();
            client.ask(&format!("MULTI; {parts}EXEC")).await;
        }
        2 => {
            let parts: String = (0..PARTS).map(|part| format!(" instant:part{part}")).collect();
            client.ask(&format!("DEL{parts}")).await;
        }
        _ => {
            if let Some([Reply::Int(_)]) = client.ask("HINCRBY instant:first n 1").await.as_deref() {
                client.ask("HINCRBY instant:second n 1").await;
            }
        }
    }
}

/// The checks return `None` if their request has no result.
async fn check_listing(client: &mut Caller, request: &str) -> Option<Result<(), String>> {
    let reply = client.ask(request).await?.pop()?;
    let keys = match reply.elements()? {
        [of_transaction] if request.starts_with("MULTI") => of_transaction.elements()?,
        // Only a page that ends the scan has all parts.
        [cursor, keys] if request.starts_with("SCAN") => {
            keys.elements().filter(|_| cursor.text() == Some(&b"0"[..]))?
        }
        keys => keys,
    };

    let is_whole = [0, PARTS].contains(&keys.len());
    Some(if is_whole { Ok(()) } else { Err(format!("{request} has found {} of {PARTS} parts", keys.len())) })
}

async fn check_query(client: &mut Caller) -> Option<Result<(), String>> {
    let reply = client.ask(SEARCH).await?.pop()?;
    Some(check_rules(&documents_in(&reply)?))
}

/// A read of a key and two queries in one transaction must agree.
async fn check_transaction(client: &mut Caller) -> Option<Result<(), String>> {
    let name = format!("account{}", client.chance.below(ACCOUNTS));
    let reply = client.ask(&format!("MULTI; HGET instant:{name} n; {SEARCH}; {SEARCH}; EXEC")).await?.pop()?;
    let [of_read, of_first, of_second] = reply.elements()? else { return None };
    let documents = documents_in(of_first)?;

    let is_read_alike = of_read.error().is_some() || number_in(of_read) == documents.get(&name).copied();
    let is_alike = is_read_alike && documents_in(of_second)? == documents;
    Some(if is_alike { check_rules(&documents) } else { Err(format!("with {name}, EXEC has returned {reply:?}")) })
}

fn check_rules(documents: &Documents) -> Result<(), String> {
    let values_of = |kind: &str| {
        Vec::from_iter(documents.iter().filter(|(name, _)| name.starts_with(kind)).map(|(_, value)| *value))
    };

    let is_balanced = values_of("account").iter().sum::<i64>() == 0;
    let is_whole = [0, PARTS].contains(&values_of("part").len());
    let is_in_order = documents.get("first") >= documents.get("second");
    if is_balanced && is_whole && is_in_order { Ok(()) } else { Err(format!("a query has found {documents:?}")) }
}

fn number_in(reply: &Reply) -> Option<i64> {
    str::from_utf8(reply.text()?).ok()?.parse().ok()
}

/// The result of [`SEARCH`]. `None` for an error.
fn documents_in(reply: &Reply) -> Option<Documents> {
    let (_total, hits) = reply.elements()?.split_first()?;
    let document = |[key, fields]: &[Reply; 2]| {
        let name = str::from_utf8(key.text()?).ok()?.strip_prefix("instant:")?;
        Some((name.to_owned(), number_in(fields.elements()?.get(1)?)?))
    };
    hits.as_chunks().0.iter().map(document).collect()
}
