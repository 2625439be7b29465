//! Idempotency keys: a write runs exactly once however often it is sent, and each repetition gets the first reply.
//!
//! A client increments a counter of its own, and retries each increment on any machine until it has a reply. So every reply
//! to increment number n must be n. An increment that is lost or runs twice changes the reply to the next one.

use quorate::resp::Reply;

use crate::record::coverage;
use crate::workloads::caller::Caller;

pub const NAME: &str = "writes with an idempotency key run exactly once";

/// Ways to increment. `#` stands for the command with the idempotency key, and `@` for the counter.
const WAYS: &[&str] = &["#; INCR @", "#; EVAL return{redis.call('INCR',KEYS[1])} 1 @", "#; MULTI; INCR @; EXEC"];

pub async fn work(mut client: Caller) {
    let mut done = 0;
    while client.goes_on(200).await {
        let repeats = done > 0 && client.chance.one_in(3);
        let number = if repeats { client.chance.between(1, done) } else { done + 1 };
        let text = WAYS[number as usize % WAYS.len()]
            .replace('#', &format!("CLIENT IDEMPOTENCY-KEY {}.{number}", client.number))
            .replace('@', &format!("once:{}", client.number));
        let Some(reply) = until_answered(&mut client, &text).await else { return };
        let expected = Reply::Int(number as i64);
        if reply != expected && reply != Reply::Array(vec![expected]) {
            return client.violation(NAME, &format!("{text} returned {reply:?} after {done} increments"));
        }
        if repeats {
            client.run.cover(coverage::REPEATED);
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
