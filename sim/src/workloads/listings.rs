//! Listings on shards: KEYS, DBSIZE and a whole SCAN include each write that a client has seen before they began.
//!
//! One client repeats a transaction that creates four keys in any shards, records their number, and counts itself.
//! Another client reads the number and the count, and then lists keys at once. The other shards may still hold their
//! locks at that moment.

use std::collections::BTreeSet;

use quorate::resp::Reply;

use crate::record::coverage;
use crate::workloads::caller::Caller;

pub const NAME: &str = "listings include the writes that a client has seen";

/// The number of keys that each transaction creates.
const KEYS: u64 = 4;

pub async fn work(client: Caller) {
    if client.number.is_multiple_of(2) { create_keys(client).await } else { list_keys(client).await }
}

async fn create_keys(mut client: Caller) {
    let mut number = 0;
    while client.goes_on(200).await {
        number += 1;
        let sets: String = (0..KEYS).map(|key| format!("SET made{number}:{key} x; ")).collect();
        // The tag has a slot in the first bucket, whose shard usually runs its part first.
        client.ask(&format!("MULTI; SET {{06S}}last {number}; INCR {{06S}}count; {sets}EXEC")).await;
    }
}

async fn list_keys(mut client: Caller) {
    let mut checked = 0;
    while client.goes_on(20).await {
        let Some([last, count]) = read_progress(&mut client).await.filter(|[_, count]| *count > checked) else {
            continue;
        };
        checked = count;

        let pattern = format!("made{last}:*");
        let (command, found, least) = match client.chance.below(4) {
            0 => ("KEYS", count_keys(&mut client, &pattern).await, KEYS),
            1 => ("SCAN", scan(&mut client, &format!("SCAN @ MATCH {pattern} COUNT 10000")).await, KEYS),
            2 => ("MULTI", scan(&mut client, &format!("MULTI; SCAN @ MATCH {pattern} COUNT 10000; EXEC")).await, KEYS),
            // Other clients have keys too.
            _ => ("DBSIZE", dbsize(&mut client).await, 2 + count * KEYS),
        };
        let Some(found) = found else { continue };

        client.run.cover(coverage::LISTINGS);
        if found < least {
            return client
                .violation(NAME, &format!("{command} has found {found} of {least} keys after transaction {last}"));
        }
    }
}

fn number_in(reply: &Reply) -> Option<u64> {
    str::from_utf8(reply.text()?).ok()?.parse().ok()
}

/// The number of the last transaction, and how many have run.
async fn read_progress(client: &mut Caller) -> Option<[u64; 2]> {
    let reply = client.ask("MGET {06S}last {06S}count").await?.pop()?;
    let [last, count] = reply.elements()? else { return None };
    Some([number_in(last)?, number_in(count)?])
}

async fn count_keys(client: &mut Caller, pattern: &str) -> Option<u64> {
    let reply = client.ask(&format!("KEYS {pattern}")).await?.pop()?;
    Some(reply.elements()?.len() as u64)
}

async fn dbsize(client: &mut Caller) -> Option<u64> {
    let Reply::Int(keys) = client.ask("DBSIZE").await?.pop()? else { return None };
    u64::try_from(keys).ok()
}

/// Counts the keys of a whole scan. In `request`, `@` stands for the cursor.
async fn scan(client: &mut Caller, request: &str) -> Option<u64> {
    let mut found = BTreeSet::new();
    let mut cursor = 0;
    loop {
        let reply = client.ask(&request.replace('@', &cursor.to_string())).await?.pop()?;
        let page = match reply.elements()? {
            [of_transaction] => of_transaction.elements()?,
            page => page,
        };
        let [next, keys] = page else { return None };

        found.extend(keys.elements()?.iter().filter_map(Reply::text).map(<[u8]>::to_vec));
        cursor = number_in(next)?;
        if cursor == 0 {
            return Some(found.len() as u64);
        }
    }
}
