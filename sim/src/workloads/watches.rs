//! WATCH: EXEC fails after each change of a watched key, also if the key ends as it began. It runs if only other keys
//! have changed.
//!
//! A client watches a key on one connection, and changes keys on a second one, which may lead to another machine. It
//! checks EXEC only if all these requests were acknowledged.

use quorate::resp::Reply;

use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::workloads::caller::Caller;

pub const NAME: &str = "WATCH notices each change of its keys, and no other";

/// With faults, a member can accept WATCH while it loads its data. EXEC then fails without a change, but not this often
/// in a row.
const NEEDLESS_FAILURES: u32 = 3;

struct Watcher {
    watching: Caller,
    changing: Caller,
    turns: u64,
    /// How often in a row EXEC has failed although its key had not changed.
    needless_failures: u32,
}

pub async fn work(mut watching: Caller) {
    let chance = Chance::new(watching.chance.below(u64::MAX));
    let changing = Caller { chance, ..Caller::new(watching.number, watching.run.clone()) };
    let mut watcher = Watcher { watching, changing, turns: 0, needless_failures: 0 };

    while watcher.watching.goes_on(150).await {
        if let Some(Err(violation)) = watcher.take_turn().await {
            return watcher.watching.violation(NAME, &violation);
        }
    }
}

/// Whether there are replies, and none is an error.
fn all_succeed(replies: Option<Vec<Reply>>) -> bool {
    let is_error = |reply: &Reply| reply.error().is_some();
    let has_error = |reply: &Reply| is_error(reply) || reply.elements().unwrap_or_default().iter().any(is_error);
    replies.is_some_and(|replies| !replies.iter().any(has_error))
}

impl Watcher {
    /// The result of one check. `None` if a request has failed.
    async fn take_turn(&mut self) -> Option<Result<(), String>> {
        // A request of an earlier turn may still run, so each turn has its own keys.
        self.turns += 1;
        let key = format!("watched{}:{}", self.watching.number, self.turns);
        let other = format!("{key}:other");

        let change = match self.watching.chance.below(8) {
            0 => format!("SET {key} x; DEL {key}"),
            1 => format!("SET {key} x PX 1"),
            2 => format!("SET {other} x; RENAME {other} {key}; GETDEL {key}"),
            3 => format!("MULTI; SET {key} x; RENAME {key} {other}; DEL {other}; EXEC"),
            4 => return self.swap_twice().await,
            _ => return self.change_only(&key, &other).await,
        };
        self.must_notice(&key, &change).await
    }

    async fn swap_twice(&mut self) -> Option<Result<(), String>> {
        // Other clients swap too, but one of the two databases always has this key. So each swap changes it.
        let key = format!("swapped{}", self.watching.number);
        self.change(&format!("SET {key} x")).await?;
        self.must_notice(&key, "SWAPDB 5 6; SWAPDB 5 6").await
    }

    async fn must_notice(&mut self, key: &str, change: &str) -> Option<Result<(), String>> {
        let has_run = self.runs_after(key, change).await?;
        self.watching.run.cover(coverage::WATCHES);
        Some(if has_run { Err(format!("EXEC has run after WATCH {key} and {change}")) } else { Ok(()) })
    }

    async fn change_only(&mut self, key: &str, other: &str) -> Option<Result<(), String>> {
        let has_run = self.runs_after(key, &format!("SET {other} x; DEL {other}")).await?;
        self.needless_failures = if has_run { 0 } else { self.needless_failures + 1 };

        let too_many = if self.watching.run.plan.faults.is_empty() { 1 } else { NEEDLESS_FAILURES };
        let is_starved = self.needless_failures >= too_many;
        Some(if is_starved { Err(format!("EXEC has failed, although {key} has never existed")) } else { Ok(()) })
    }

    /// Whether a transaction runs that has watched the key before the change.
    async fn runs_after(&mut self, key: &str, change: &str) -> Option<bool> {
        // OBJECT REVISION fails until a new group has raised its feature level.
        let replies = self.watching.ask(&format!("UNWATCH; SELECT 5; OBJECT REVISION {key}; WATCH {key}")).await;
        all_succeed(replies).then_some(())?;
        self.change(change).await?;

        // Meanwhile the leader may change, or the key's bucket may move.
        self.watching.goes_on(300).await.then_some(())?;

        let timeout = self.watching.chance.millis(500, 1500);
        let reply = self.watching.send(&format!("MULTI; DEL {key}:result; EXEC"), timeout).await?.pop()?;
        reply.error().is_none().then_some(reply.elements().is_some())
    }

    /// Sends commands on the second connection. `None` unless all have succeeded.
    async fn change(&mut self, commands: &str) -> Option<()> {
        all_succeed(self.changing.ask(&format!("SELECT 5; {commands}")).await).then_some(())
    }
}
