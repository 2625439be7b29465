//! The guarantees of each read mode (Raft paper, section 8: "read-only operations must not return stale data").
//!
//! * `lease` and `quorum`: a read returns nothing older than the writes acknowledged before it was sent, whichever
//!   member it was sent to. This needs no search, so it is checked even where the linearizability search gives up.
//! * `local`, and READONLY on a connection: a read returns this member's applied state, however old. On one connection
//!   (and so one process of one member) it never goes back, and it never shows a write that was not sent before the
//!   reply.

use std::collections::BTreeMap;

use crate::record::history::{Act, Op, Outcome, Ret};
use crate::record::trace::Trace;

pub const NAME: &str = "read freshness";
pub const LOCAL: &str = "monotonic local reads";

/// The texts that make up the value of an append-only key; each ends in `;`.
fn tokens(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive(';')
}

/// All writes to one key, identified by their texts.
#[derive(Default)]
struct Writes<'a> {
    by_token: BTreeMap<&'a str, &'a Op>,
    /// Acknowledged writes in the order in which they were sent.
    done: Vec<&'a Op>,
    /// The key may have been removed by expiry or by a DEL, even one of unknown outcome.
    vanishes: bool,
}

fn writes(ops: &[Op]) -> BTreeMap<(usize, u8), Writes<'_>> {
    let mut keys: BTreeMap<(usize, u8), Writes<'_>> = BTreeMap::new();
    for op in ops {
        for (at, cmd) in op.cmds.iter().enumerate() {
            let key = keys.entry((op.object, cmd.key)).or_default();
            if let Some(token) = cmd.act.token() {
                key.by_token.insert(token, op);
            }
            key.vanishes |= matches!(cmd.act, Act::SetPx(..) | Act::SetPxAt(..) | Act::Del);
            let Outcome::Done(rets) = &op.outcome else { continue };
            match &cmd.act {
                // A nil reply means that nothing was written.
                Act::SetNx(_) | Act::SetXx(_) if rets[at] == Ret::Done => key.done.push(op),
                Act::Set(_) | Act::SetPx(..) | Act::SetPxAt(..) | Act::GetSet(_) | Act::Append(_) => key.done.push(op),
                Act::Del if rets[at] == Ret::Int(1) => key.done.push(op),
                _ => {}
            }
        }
    }
    for key in keys.values_mut() {
        key.done.sort_by_key(|op| op.call);
    }
    keys
}

/// An acknowledged write that the read should have shown but did not: it was sent after the reply to the newest visible
/// write, and acknowledged before the read was sent.
fn missed<'a>(writes: &Writes<'a>, read: &Op, shown: &str) -> Option<&'a Op> {
    let newest = match tokens(shown).last() {
        // Of unknown origin, which other oracles report.
        Some(token) => *writes.by_token.get(token)?,
        None if writes.vanishes => return None,
        None => return writes.done.iter().find(|op| op.ret < read.call).copied(),
    };
    if !matches!(newest.outcome, Outcome::Done(_)) {
        return None;
    }
    writes.done.iter().find(|op| op.call > newest.ret && op.ret < read.call).copied()
}

/// Checks reads through leaders, proxies and barriers.
pub fn check(ops: &[Op], trace: &Trace) {
    let keys = writes(ops);
    for read in ops {
        let Outcome::Done(rets) = &read.outcome else { continue };
        // A transaction may read its own writes; `transactions.rs` checks these.
        if read.cmds.len() != 1 || read.cmds[0].act != Act::Get {
            continue;
        }
        let shown = match &rets[0] {
            Ret::Text(text) if text.ends_with(';') => text.as_str(),
            Ret::Nil => "",
            _ => continue,
        };
        let Some(writes) = keys.get(&(read.object, read.cmds[0].key)) else { continue };
        if let Some(write) = missed(writes, read, shown) {
            let text = format!("{read}\n    missed a write that was acknowledged before: {write}");
            trace.violation_by(NAME, text, vec![(read.client, read.call), (write.client, write.call)]);
            return;
        }
    }
}

/// Checks local reads, each with its connection number. They use only append-only keys.
pub fn check_local(reads: &[(u64, Op)], ops: &[Op], trace: &Trace) {
    let keys = writes(ops);
    let mut seen: BTreeMap<(u64, usize, u8), (&Op, &str)> = BTreeMap::new();
    for (connection, read) in reads {
        let Outcome::Done(rets) = &read.outcome else { continue };
        let key = read.cmds[0].key;
        let text = match &rets[0] {
            Ret::Text(text) => text.as_str(),
            _ => "",
        };
        let shown = vec![(read.client, read.call)];
        if let Some((before, known)) = seen.insert((*connection, read.object, key), (read, text))
            && !text.starts_with(known)
        {
            trace.violation_by(LOCAL, format!("first {before}\n    and then, on the same connection, {read}"), shown);
            return;
        }
        let writes = keys.get(&(read.object, key));
        let early = tokens(text).find(|token| {
            let write = writes.and_then(|writes| writes.by_token.get(token));
            write.is_none_or(|write| write.call > read.ret)
        });
        if let Some(token) = early {
            trace.violation_by(LOCAL, format!("{read}\n    returned {token}, which no client had written yet"), shown);
            return;
        }
    }
}
