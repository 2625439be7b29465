//! Eviction: a client writes many times `maxmemory` in keys with a TTL, under a `volatile` policy.
//!
//! No other key has a TTL in such a run, so the other checks prove that protected keys stay and that members remain
//! equal.

use std::time::Duration;

use tokio::time::sleep;

use crate::invariants::memory;
use crate::record::coverage;
use crate::workloads::caller::Caller;
use crate::world::run::Run;

/// Longer than any error of a clock.
const TTL_SECONDS: u64 = 1 << 30;

pub async fn work(mut client: Caller) {
    let mut written = 0;
    while client.goes_on(100).await {
        written += 1;
        let (value, used) = ("x".repeat(client.chance.between(1, 8000) as usize), client.chance.between(1, written));
        let ttl = TTL_SECONDS + client.chance.below(1000);
        // The read gives LRU and LFU something to exchange.
        let text = format!("GETRANGE fill:{used} 0 0; SET fill:{written} {value} EX {ttl}");

        let called = client.run.trace.now_ns();
        let replies = client.ask(&text).await.unwrap_or_default();
        let met_shortage = client.run.oracles.memory.lock().shortages.any_between(called, client.run.trace.now_ns());

        for reply in replies {
            let has_failed = client.has_failed(&reply, &text);
            let got_oom = has_failed && reply.error().is_some_and(|error| error.starts_with(b"OOM"));
            if got_oom && !met_shortage {
                client.violation(memory::NAME, &format!("{text:.60} returned {reply:?}"));
            }
        }
    }
}

/// After the recovery: the data must fit into the smallest voter.
pub async fn close(run: &Run) {
    if run.plan.eviction.is_none() {
        return;
    }
    sleep(Duration::from_secs(1)).await;
    for machine in run.machines().into_iter().filter(|machine| machine.votes()) {
        let engine = machine.engine.lock().upgrade().expect("a voter runs");
        memory::fits(machine.number, engine.current().heap_bytes(), run.plan.maxmemory(machine.number), &run.trace);
    }
    if run.oracles.memory.lock().was_full {
        run.cover(coverage::FULL);
    }
}
