//! Derives from the replies what happened to operations of unknown outcome. Otherwise the search in
//! `linearizability.rs` would have to try each of them at every later moment.
//!
//! Every written text is unique, and so is (almost) every added number. Therefore:
//!
//! * A write whose text was read has taken effect before that read ended.
//! * Texts that were never read are interchangeable.
//! * If nothing is ever removed, a write that the last read does not show had no effect before it, and is irrelevant.
//!
//! Invariant: this must never exclude an order that explains a history. The rule about numbers is only very likely to
//! hold, so callers must check again without it before they report a violation.

use std::collections::{BTreeMap, BTreeSet};

use crate::record::history::{Act, Op, Outcome, Ret};

/// An operation as the search uses it.
pub struct Item {
    pub op: Op,
    /// Its index in the given history.
    pub at: usize,
    /// It has taken effect by this time. `None` if unknown.
    pub by: Option<u64>,
}

/// Annotates the history with what the reads reveal. With `numbers`, also uses sums.
pub fn weigh(ops: &[&Op], numbers: bool) -> Vec<Item> {
    let seen = seen(ops);
    let counted = if numbers { counted(ops) } else { None };
    let (numbers, counted) = (counted.is_some(), counted.unwrap_or_default());
    let mut items = Vec::new();
    for (at, op) in ops.iter().enumerate() {
        let by = if is_done(op) {
            Some(op.ret)
        } else {
            let shown = tokens(op).filter_map(|token| seen.get(token)).chain(counted.get(&at)).min();
            if shown.is_none() && never_mattered(op, ops, numbers) {
                continue;
            }
            // If it was read before its call, no order explains the history; the search must find that.
            shown.map(|by| (*by).max(op.call))
        };
        let mut op: Op = (*op).clone();
        op.cmds.iter_mut().for_each(|cmd| forget_unseen(&mut cmd.act, &seen));
        items.push(Item { op, at, by });
    }
    items
}

fn is_done(op: &Op) -> bool {
    matches!(op.outcome, Outcome::Done(_))
}

fn tokens(op: &Op) -> impl Iterator<Item = &str> {
    op.cmds.iter().filter_map(|cmd| cmd.act.token())
}

/// For each text that was read, the end of the first operation that read it.
fn seen(ops: &[&Op]) -> BTreeMap<String, u64> {
    let mut seen: BTreeMap<String, u64> = BTreeMap::new();
    for op in ops {
        let Outcome::Done(rets) = &op.outcome else { continue };
        for ret in rets.iter().chain(op.watched.iter().map(|(_, ret)| ret)) {
            let Ret::Text(text) = ret else { continue };
            for token in text.split_inclusive(';') {
                seen.entry(token.to_owned()).and_modify(|by| *by = op.ret.min(*by)).or_insert(op.ret);
            }
        }
    }
    seen
}

/// Replaces unread texts by a placeholder of the same length, and all TTLs by one.
fn forget_unseen(act: &mut Act, seen: &BTreeMap<String, u64>) {
    if let Act::SetPx(_, ms) | Act::SetPxAt(_, ms) = act {
        *ms = 0;
    }
    let (Act::Set(t)
    | Act::SetPx(t, _)
    | Act::SetPxAt(t, _)
    | Act::SetNx(t)
    | Act::SetXx(t)
    | Act::GetSet(t)
    | Act::Append(t)
    | Act::HSet(_, t)) = act
    else {
        return;
    };
    if !seen.contains_key(t) {
        *t = "?".repeat(t.len());
    }
}

/// True if the operation cannot have influenced any reply: its keys are append-only, and a read after all other replies
/// does not show it.
fn never_mattered(op: &Op, ops: &[&Op], numbers: bool) -> bool {
    op.cmds.iter().filter(|cmd| !cmd.act.is_read()).all(|cmd| {
        let key = cmd.key;
        let on_key =
            || ops.iter().flat_map(|op| op.cmds.iter().filter(|cmd| cmd.key == key).map(|cmd| (*op, &cmd.act)));
        let added = |act: &Act| matches!(act, Act::Append(_)) || numbers && matches!(act, Act::Incr(_));
        if !on_key().all(|(_, act)| *act == Act::Get || added(act)) {
            return false;
        }
        let last_write = on_key().filter(|(op, act)| is_done(op) && added(act)).map(|(op, _)| op.ret).max();
        on_key().any(|(op, act)| is_done(op) && *act == Act::Get && Some(op.call) > last_write)
    })
}

/// Determines which additions of unknown outcome explain the differences between the numbers that were read, and when
/// each was first visible. Returns nothing if that is ambiguous.
fn counted(ops: &[&Op]) -> Option<BTreeMap<usize, u64>> {
    let plain = |op: &&&Op| op.cmds.len() == 1 && matches!(op.cmds[0].act, Act::Incr(_) | Act::Get);
    if !ops.iter().all(|op| plain(&op)) {
        return None;
    }
    // The number before, the number after, and the time of the reply.
    let mut steps: Vec<(i64, i64, u64)> = Vec::new();
    let mut open: Vec<(usize, i64)> = Vec::new();
    for (at, op) in ops.iter().enumerate() {
        match (&op.cmds[0].act, &op.outcome) {
            (Act::Incr(by), Outcome::Done(rets)) => match rets[0] {
                Ret::Int(now) => steps.push((now - by, now, op.ret)),
                _ => return None,
            },
            (Act::Incr(by), _) => open.push((at, *by)),
            (_, Outcome::Done(rets)) => match &rets[0] {
                Ret::Text(text) => match text.parse() {
                    Ok(now) => steps.push((now, now, op.ret)),
                    Err(_) => return None,
                },
                Ret::Nil => {}
                _ => return None,
            },
            _ => {}
        }
    }
    steps.sort_unstable();
    let mut found = BTreeMap::new();
    let mut before = 0;
    for (index, (from, to, _)) in steps.iter().enumerate() {
        if *from > before {
            let which = sum_of(&open, from - before, 4)?;
            let by = steps[index..].iter().map(|(_, _, ret)| *ret).min().unwrap_or(u64::MAX);
            let gone: BTreeSet<usize> = which.into_iter().collect();
            found.extend(gone.iter().map(|at| (*at, by)));
            open.retain(|(at, _)| !gone.contains(at));
        }
        before = before.max(*to);
    }
    Some(found)
}

/// A subset of at most `most` additions with this sum.
fn sum_of(open: &[(usize, i64)], sum: i64, most: usize) -> Option<Vec<usize>> {
    for (n, (at, by)) in open.iter().enumerate() {
        if *by == sum {
            return Some(vec![*at]);
        }
        if most > 1
            && *by < sum
            && let Some(mut rest) = sum_of(&open[n + 1..], sum - by, most - 1)
        {
            rest.push(*at);
            return Some(rest);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::history::Cmd;

    fn op(act: Act, call: u64, ret: u64, outcome: Outcome) -> Op {
        let cmds = vec![Cmd { key: 0, act }];
        Op {
            client: 1,
            machine: 1,
            object: 0,
            cmds,
            watched: None,
            transaction: false,
            script: None,
            call,
            ret,
            outcome,
        }
    }

    fn unknown(act: Act, call: u64) -> Op {
        op(act, call, u64::MAX, Outcome::Unknown("lost".into()))
    }

    fn done(act: Act, call: u64, ret: u64, answer: Ret) -> Op {
        op(act, call, ret, Outcome::Done(vec![answer]))
    }

    fn weighed(ops: &[Op]) -> Vec<(usize, Option<u64>)> {
        let ops: Vec<&Op> = ops.iter().collect();
        weigh(&ops, true).iter().map(|item| (item.at, item.by)).collect()
    }

    #[test]
    fn what_was_read_has_happened_and_what_the_last_read_lacks_has_not() {
        let ops = [
            unknown(Act::Append("a;".into()), 1),
            unknown(Act::Append("b;".into()), 2),
            done(Act::Get, 5, 6, Ret::Text("a;".into())),
            done(Act::Get, 8, 9, Ret::Text("a;".into())),
        ];
        assert_eq!(weighed(&ops), [(0, Some(6)), (2, Some(6)), (3, Some(9))]);
        // A reply after the last read may count an unread addition.
        let more = [&ops[..], &[done(Act::Append("c;".into()), 10, 11, Ret::Int(6))]].concat();
        assert_eq!(weighed(&more)[1], (1, None));
        // With overwrites the outcome cannot be derived.
        let more = [&ops[..], &[unknown(Act::Del, 3)]].concat();
        assert_eq!(weighed(&more)[1], (1, None));
    }

    #[test]
    fn numbers_tell_what_was_added() {
        let ops = [
            unknown(Act::Incr(1000), 1),
            unknown(Act::Incr(70), 1),
            unknown(Act::Incr(5), 2),
            done(Act::Incr(30), 3, 4, Ret::Int(30)),
            done(Act::Incr(20), 5, 7, Ret::Int(1055)),
            done(Act::Get, 8, 9, Ret::Text("1055".into())),
        ];
        assert_eq!(weighed(&ops), [(0, Some(7)), (2, Some(7)), (3, Some(4)), (4, Some(7)), (5, Some(9))]);
        let odd = [&ops[..5], &[done(Act::Get, 8, 9, Ret::Text("1056".into()))]].concat();
        assert!(weighed(&odd)[..3].iter().all(|(_, by)| by.is_none()), "a sum that nothing explains says nothing");
    }
}
