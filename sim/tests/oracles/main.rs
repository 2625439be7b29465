//! Tests of the oracles that judge histories, with correct and incorrect histories.
//!
//! They are compiled here without the simulator, from its own files.

#[allow(dead_code, reason = "members' tests only parse")]
#[path = "../../../tests/formats/mod.rs"]
mod formats;
#[path = "../../src/invariants/mod.rs"]
#[allow(dead_code, reason = "the simulator uses the rest")]
mod invariants;
#[path = "../../src/record/mod.rs"]
#[allow(dead_code, reason = "the simulator uses the rest")]
mod record;

mod caches;
mod expiry;
mod freshness;
mod members;
mod messages;
mod queues;
mod refusals;
mod search;
mod second_opinion;
mod serializability;

use record::history::{Act, Cmd, Op, Outcome, Ret};

/// An operation on object 0; times give the order of the events.
fn op(client: usize, call: u64, ret: u64, cmds: &[(u8, Act)], outcome: Outcome) -> Op {
    let cmds: Vec<Cmd> = cmds.iter().map(|(key, act)| Cmd { key: *key, act: act.clone() }).collect();
    let transaction = cmds.len() > 1;
    Op { client, machine: 1, object: 0, cmds, watched: None, transaction, script: None, call, ret, outcome }
}

fn done(client: usize, call: u64, ret: u64, cmds: &[(u8, Act)], rets: &[Ret]) -> Op {
    op(client, call, ret, cmds, Outcome::Done(rets.to_vec()))
}

fn append(text: &str) -> Act {
    Act::Append(text.into())
}

fn text(text: &str) -> Ret {
    Ret::Text(text.into())
}
