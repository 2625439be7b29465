//! Idempotency keys: a write runs exactly once however often it is sent, and each repetition gets the first reply.
//!
//! A client increments a counter of its own, and retries each increment on any machine until it has a reply. So every
//! reply to increment number n must be n. An increment that is lost or runs twice changes the reply to the next one.
//! Some clients count with the length of a JSON array, and with the items of a Bloom filter.

use quorate::resp::Reply;
use quorate_keyspace::level;

use crate::record::coverage;
use crate::workloads::caller::Caller;

pub const NAME: &str = "writes with an idempotency key run exactly once";

/// Ways to increment. `#` stands for the command with the idempotency key, and `@` for the counter.
const WAYS: &[&str] = &["#; INCR @", "#; EVAL return{redis.call('INCR',KEYS[1])} 1 @", "#; MULTI; INCR @; EXEC"];

/// Like [`WAYS`], for a document and a filter. `%` stands for a new text, so that they soon have several pages and
/// layers.
const WAYS_OF_MODULES: &[&str] =
    &["#; MULTI; JSON.SET {@} $ [] NX; BF.INSERT {@}:seen CAPACITY 4 ERROR 1e-15 ITEMS %; \
    JSON.ARRAPPEND {@} . \"%\"; BF.CARD {@}:seen; EXEC"];

pub async fn work(mut client: Caller) {
    let has_modules = client.run.plan.tuning.known_level >= level::DOCUMENTS && client.number.is_multiple_of(2);
    let ways = if has_modules { WAYS_OF_MODULES } else { WAYS };
    let mut done = 0;
    while client.goes_on(200).await {
        let repeats = done > 0 && client.chance.one_in(3);
        let number = if repeats { client.chance.between(1, done) } else { done + 1 };
        let text = ways[number as usize % ways.len()]
            .replace('%', &format!("{number:0700}"))
            .replace('#', &format!("CLIENT IDEMPOTENCY-KEY {}.{number}", client.number))
            .replace('@', &format!("once:{}", client.number));
        let Some(reply) = until_answered(&mut client, &text).await else { return };
        let counts = match &reply {
            Reply::Array(replies) => &replies[replies.len().saturating_sub(2)..],
            single => std::slice::from_ref(single),
        };
        if counts.is_empty() || counts.iter().any(|count| *count != Reply::Int(number as i64)) {
            return client.violation(NAME, &format!("{text} returned {reply:?} after {done} increments"));
        }
        if repeats {
            client.run.cover(coverage::REPEATED);
        }
        if has_modules {
            client.run.cover(coverage::DOCUMENTS);
        }
        done = done.max(number);
    }
}

/// Returns the reply to the last command; `None` if the clients have to stop.
async fn until_answered(client: &mut Caller, text: &str) -> Option<Reply> {
    loop {
        if let Some([first, .., last]) = client.ask(text).await.as_deref() {
            // During an upgrade, members reject the key, and so the write.
            let is_rejected = first.error().is_some() && last.error().is_some();
            if !is_rejected && !client.has_failed(last, text) {
                return Some(last.clone());
            }
        }
        if !client.goes_on(100).await {
            return None;
        }
    }
}
