//! Clients of a site. All sites write to the same few keys, so that writes conflict. `invariants/sites.rs` checks the
//! results.

use std::sync::Arc;

use quorate::resp::Reply;

use crate::invariants::causal_order;
use crate::invariants::site_commands::SCRIPT;
use crate::invariants::sites::{DOCUMENTS, Increment, PREFIX, digit_of};
use crate::record::coverage;
use crate::record::history::Outcome;
use crate::workloads::caller::Caller;
use crate::workloads::client::of_error;
use crate::workloads::site_checks::{confirm, use_queue};
use crate::world::run::Run;

/// The commands for each type. `#` is the key, and `$` a new value.
const FAMILIES: &[&[&str]] = &[
    &["INCRBY # 2", "INCRBY # -1", "SET # 10", "DEL #"],
    &["SET # $", "SET # $ PX 700", "INCRBY # 1", "PEXPIRE # 1500"],
    &["HSET # f 7", "HSET # g $", "HINCRBY # f 2", "HDEL # f", "HDEL # g"],
    &["SADD # a", "SADD # b", "SREM # a", "SREM # b"],
    &["ZADD # 5 a", "ZADD # 3 b", "ZINCRBY # 2 a", "ZREM # a"],
    &["RPUSH # p", "LPUSH # $", "RPUSH # $", "LINSERT # BEFORE p $", "LSET # 0 $", "LPOP #", "RPOP #"],
    &[
        "XADD # * f $",
        "XADD # 5 f $",
        "XDEL # 5",
        "XTRIM # MAXLEN 2",
        "XGROUP CREATE # g 0 MKSTREAM",
        "XGROUP DESTROY # g",
    ],
];
/// Commands for any key. Some conflict with its type.
const ANY: &[&str] = &["DEL #", "PERSIST #", "PEXPIRE # 100", "PEXPIRE # 900", "SET # $", "SADD # a", "RPUSH # $"];
/// Commands for a hash whose fields expire. The oracle knows no such fields, so only the other invariants cover it.
const FIELD_TTLS: &[&str] = &[
    "HSETEX # PX 600 FIELDS 2 f $ g 1",
    "HSET # f $",
    "HINCRBY # g 1",
    "HPEXPIRE # 200 FIELDS 2 f g",
    "HPEXPIRE # 1500 FIELDS 1 g",
    "HPERSIST # FIELDS 1 f",
    "HDEL # f",
    "PEXPIRE # 900",
    "DEL #",
];
/// Commands for a JSON document, at several depths.
const DOCUMENT: &[&str] = &[
    r#"JSON.SET # . {"user":{"name":"$","logins":1},"log":[{"n":1},2]}"#,
    r#"JSON.SET # . {"user":{"logins":2},"log":[]} NX"#,
    r#"JSON.SET # .user.name "$""#,
    r#"JSON.SET # .user {"logins":5}"#,
    "JSON.SET # .user 7",
    "JSON.NUMINCRBY # .user.logins 1",
    "JSON.NUMINCRBY # .log[0].n 0.5",
    r#"JSON.MERGE # . {"user":{"name":null,"city":"$"}}"#,
    r#"JSON.ARRAPPEND # .log "$" {"n":0}"#,
    r#"JSON.ARRINSERT # .log 0 {"n":3}"#,
    "JSON.ARRPOP # .log 0",
    "JSON.DEL # .user",
    "PEXPIRE # 900",
    "DEL #",
];
/// The clients move to new keys after this time, because the oracle's work is quadratic in the writes to an element.
const SECONDS_PER_KEY: u64 = 3;

/// Writes while its cluster is a site. Otherwise its keys would prevent the join.
pub async fn work(mut client: Caller, sites: Vec<Arc<Run>>) {
    while client.goes_on(80).await {
        if !client.run.is_active_site() {
            continue;
        }
        if client.run.plan.has_small_pages && client.chance.one_in(3) {
            advance_clock(&mut client).await;
            continue;
        }
        let text = match client.chance.below(if client.run.plan.evicts_at_sites() { 15 } else { 12 }) {
            10 => {
                let value = format!("v{}", client.chance.below(1 << 20));
                client.chance.pick(FIELD_TTLS).replace('#', "fields").replace('$', &value)
            }
            11 => format!("PUBLISH news {}", client.chance.below(1 << 20)),
            12.. => {
                let (value, key) = ("x".repeat(client.chance.between(1, 16_000) as usize), client.chance.below(200));
                format!("GETRANGE fill:{} 0 0; SET fill:{key} {value} EX 1000000", key / 8)
            }
            0 | 1 => {
                increment(&mut client, &sites).await;
                continue;
            }
            2 => format!("MULTI; {}; {}; EXEC", draw(&mut client), draw(&mut client)),
            3..=5 if client.run.plan.has_shards => {
                use_two_keys(&mut client).await;
                continue;
            }
            6 if client.run.shards().merge_paths() => change_documents(&mut client),
            8 | 9 => {
                use_queue(&mut client).await;
                continue;
            }
            _ => draw(&mut client),
        };
        client.ask(&text).await;
    }
}

/// Increments some of this site's fields in a hash that all sites share. See [`causal_order`].
async fn advance_clock(client: &mut Caller) {
    let Some(site) = client.run.site_id() else { return };
    let key = format!("{}{}", causal_order::PREFIX, client.run.trace.now().as_secs() / (3 * SECONDS_PER_KEY));
    for _ in 0..client.chance.between(1, 4) {
        let field = causal_order::field_of(site, client.chance.below(6));
        client.ask(&format!("HINCRBY {key} {field} 1")).await;
    }
}

/// A transaction on two documents, which are often in different shards.
fn change_documents(client: &mut Caller) -> String {
    let value = format!("v{}", client.chance.below(1 << 20));
    let [first, second] = [1, 2]
        .map(|number| client.chance.pick(DOCUMENT).replace('#', &format!("{DOCUMENTS}{number}")).replace('$', &value));
    format!("MULTI; {first}; {second}; EXEC")
}

fn draw(client: &mut Caller) -> String {
    let Caller { run, chance, .. } = client;
    let family = chance.below(FAMILIES.len() as u64) as usize;
    let commands = if chance.one_in(4) { ANY } else { FAMILIES[family] };
    let key = format!("{PREFIX}{family}:{}", run.trace.now().as_secs() / SECONDS_PER_KEY);
    let value = format!("v{}", chance.below(1 << 20));
    chance.pick(commands).replace('#', &key).replace('$', &value)
}

/// Sends a script, a pipeline or a command whose keys are often in different shards.
async fn use_two_keys(client: &mut Caller) {
    let commands = [draw(client), draw(client)];
    let mut keys = commands.each_ref().map(|command| {
        command.split(' ').find(|word| word.starts_with(PREFIX)).expect("each command has a key").to_owned()
    });
    let (run, [first, second], both) = (client.run.clone(), &commands, keys.join(" "));
    let text = match client.chance.below(10) {
        0 => format!("{first}; {second}"),
        1 => format!("DEL {both}"),
        2 => format!("MSET {} 1 {} 2", keys[0], keys[1]),
        3..=5 => format!("EVAL {SCRIPT} 2 {both} {} {first} {second}", first.split(' ').count()),
        kind => {
            // Queues grow long enough for excerpts. The other key may have any type, or a TTL.
            let (chance, epoch) = (&mut client.chance, run.trace.now().as_secs() / SECONDS_PER_KEY);
            let number = chance.below(3);
            let [queue, next] = [number, (number + 1) % 3].map(|number| format!("{PREFIX}queue{number}:{epoch}"));
            let before = if chance.one_in(12) {
                format!("PEXPIRE {queue} 30")
            } else {
                format!("RPUSH {queue} v{}", chance.below(1 << 20))
            };
            keys = [queue, if kind == 6 { keys[1].clone() } else { next }];
            keys.rotate_left(chance.below(2) as usize);
            let ends = chance.pick(&["LEFT LEFT", "LEFT RIGHT", "RIGHT LEFT", "RIGHT RIGHT"]);
            let text = format!("LMOVE {} {ends}", keys.join(" "));
            client.ask(&before).await;
            text
        }
    };
    let has_run = client.ask(&text).await.is_some_and(|replies| replies[0].error().is_none());
    let owners = keys.map(|key| run.shards().owner(key.as_bytes()).map(|view| view.layout().buckets));
    if has_run && owners[0] != owners[1] && (text.starts_with("EVAL") || text.starts_with("LMOVE")) {
        run.cover(coverage::SITE_COPIES);
    }
}

async fn increment(client: &mut Caller, sites: &[Arc<Run>]) {
    let (run, site) = (client.run.clone(), client.run.site_id());
    let ids = Vec::from_iter(sites.iter().map(|site| site.site_id()));
    let nth = {
        let mut history = run.oracles.sites.lock();
        history.increments.push(Increment::Unknown);
        history.increments.len() - 1
    };
    let (key, amount) = digit_of(nth);
    let text = if !key.starts_with(DOCUMENTS) {
        format!("INCRBY {key} {amount}")
    } else if run.shards().merge_paths() {
        format!("MULTI; JSON.SET {key} . 0 NX; JSON.NUMINCRBY {key} . {amount}; EXEC")
    } else {
        run.oracles.sites.lock().increments[nth] = Increment::Failed;
        return;
    };
    // A transaction that is refused while it is queued has the reason in its first error.
    let Some(replies) = client.ask(&text).await else { return };
    let Some(reply) = replies.iter().find(|reply| reply.error().is_some()).or(replies.last()) else { return };
    let reply = if let Reply::Array(results) = reply { results.last().unwrap_or(reply) } else { reply };
    let has_failed =
        |error: &[u8]| error.starts_with(b"READONLY") || matches!(of_error(error), Some(Outcome::Failed(_)));
    let outcome = if matches!(reply, Reply::Int(_) | Reply::Bulk(_)) {
        run.cover(coverage::SITE_INCREMENTS);
        let acknowledged = Increment::Acknowledged(site.filter(|_| site == run.site_id()));
        if client.chance.one_in(4) && confirm(client, nth, sites, &ids).await {
            Increment::Confirmed
        } else {
            acknowledged
        }
    } else if reply.error().is_some_and(has_failed) {
        Increment::Failed
    } else {
        // This reports an error that no fault explains.
        client.has_failed(reply, &text);
        Increment::Unknown
    };
    run.oracles.sites.lock().increments[nth] = outcome;
}
