//! Strict serializability of transactions that read and append to several keys (Raft paper, section 8, for more than
//! one key; Kingsbury and Alvaro, "Elle: inferring isolation anomalies from experimental observations").
//!
//! The value of an append-only key shows the order of its writes, so no search is needed. The oracle builds a graph
//! with an edge for each order that is known: write before write, write before the read that shows it, read before the
//! write that it does not show, reply before a later call. A cycle means that no order explains the history. A
//! transaction after WATCH has also read what it watched. The operations of a pipeline must also take effect in the
//! order in which they were sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::record::history::{Act, Op, Outcome, Ret};
use crate::record::trace::Trace;

pub const NAME: &str = "strict serializability";

type Key = (usize, u8);

/// A violation in a history, and the operations that prove it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Anomaly {
    pub text: String,
    pub ops: Vec<usize>,
}

/// The operations of a pipeline that keep their order: the values of `pipeline-order`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineOrder {
    Strict,
    Key,
}

pub fn check(ops: &[Op], order: PipelineOrder, trace: &Trace) {
    if let Err(anomaly) = judge_under(order, ops) {
        let mut text = anomaly.text;
        for at in anomaly.ops.iter().take(12) {
            text.push_str(&format!("\n    client {:<2} {}", ops[*at].client, ops[*at]));
        }
        trace.violation_by(NAME, text, anomaly.ops.iter().map(|at| (ops[*at].client, ops[*at].call)).collect());
    }
}

/// The keys that are only appended to and read.
fn appended(ops: &[Op]) -> BTreeSet<Key> {
    let (mut yes, mut no) = (BTreeSet::new(), BTreeSet::new());
    for op in ops {
        for cmd in &op.cmds {
            match cmd.act {
                Act::Append(_) => yes.insert((op.object, cmd.key)),
                Act::Get => false,
                _ => no.insert((op.object, cmd.key)),
            };
        }
    }
    yes.difference(&no).copied().collect()
}

/// The texts read from each key and their readers, from replies and from the watched values of transactions.
fn reads<'a>(ops: &'a [Op], keys: &BTreeSet<Key>) -> Vec<(Key, &'a str, usize)> {
    let text = |ret: &'a Ret| match ret {
        Ret::Text(text) => text.as_str(),
        _ => "",
    };
    let mut found = Vec::new();
    for (at, op) in ops.iter().enumerate() {
        let Outcome::Done(rets) = &op.outcome else { continue };
        let direct = op.cmds.iter().zip(rets).filter(|(cmd, _)| cmd.act == Act::Get);
        let direct = direct.map(|(cmd, ret)| ((op.object, cmd.key), text(ret), at));
        let watched = op.watched.iter().map(|(key, ret)| ((op.object, *key), text(ret), at));
        found.extend(direct.chain(watched).filter(|(key, ..)| keys.contains(key)));
    }
    found
}

/// The versions of a key: its length after each write, and the writer.
type Versions = BTreeMap<usize, usize>;

/// The order of writes to each key, from the longest text read and from the lengths that APPEND returned.
fn versions(
    ops: &[Op],
    keys: &BTreeSet<Key>,
    reads: &[(Key, &str, usize)],
) -> Result<BTreeMap<Key, Versions>, Anomaly> {
    let mut longest: BTreeMap<Key, (&str, usize)> = BTreeMap::new();
    for (key, text, at) in reads {
        let best = longest.entry(*key).or_insert(("", *at));
        if text.len() > best.0.len() {
            *best = (text, *at);
        }
    }
    for (key, text, at) in reads {
        let (best, by) = longest[key];
        if !best.starts_with(text) {
            let text = format!("two reads of {} show different orders", crate::record::history::key_name(key.0, key.1));
            return Err(Anomaly { text, ops: vec![*at, by] });
        }
    }
    let mut writers: BTreeMap<(Key, &str), usize> = BTreeMap::new();
    let mut versions: BTreeMap<Key, Versions> = BTreeMap::new();
    for (at, op) in ops.iter().enumerate() {
        for (n, cmd) in op.cmds.iter().enumerate() {
            let key = (op.object, cmd.key);
            let Act::Append(token) = &cmd.act else { continue };
            if !keys.contains(&key) {
                continue;
            }
            writers.insert((key, token), at);
            let Outcome::Done(rets) = &op.outcome else { continue };
            let Ret::Int(length) = rets[n] else { continue };
            if let Some(other) = versions.entry(key).or_default().insert(length as usize, at) {
                let text = format!("two appends both say that the text is {length} bytes long behind them");
                return Err(Anomaly { text, ops: vec![other, at] });
            }
        }
    }
    for (key, (text, by)) in longest {
        let mut length = 0;
        for token in text.split_inclusive(';') {
            length += token.len();
            // Other oracles report texts of unknown origin.
            let Some(writer) = writers.get(&(key, token)) else { continue };
            let other = versions.entry(key).or_default().insert(length, *writer);
            if let Some(other) = other.filter(|other| other != writer) {
                let text = format!("an append answered {length}, and another one's text is what ends there");
                return Err(Anomaly { text, ops: vec![other, *writer, by] });
            }
        }
    }
    Ok(versions)
}

/// The graph of operations, followed by one node for the time of each reply.
struct Arrows(Vec<BTreeSet<usize>>);

impl Arrows {
    fn add(&mut self, from: usize, to: usize) {
        if from != to {
            self.0[from].insert(to);
        }
    }
}

fn arrows(ops: &[Op], reads: &[(Key, &str, usize)], versions: &BTreeMap<Key, Versions>) -> Arrows {
    let mut answered: Vec<usize> = (0..ops.len()).filter(|at| matches!(ops[*at].outcome, Outcome::Done(_))).collect();
    answered.sort_by_key(|at| ops[*at].ret);
    let mut arrows = Arrows(vec![BTreeSet::new(); ops.len() + answered.len()]);
    for versions in versions.values() {
        for (before, after) in versions.values().zip(versions.values().skip(1)) {
            arrows.add(*before, *after);
        }
    }
    for (key, text, reader) in reads {
        let Some(versions) = versions.get(key) else { continue };
        if let Some((_, writer)) = versions.range(..=text.len()).next_back() {
            arrows.add(*writer, *reader);
        }
        if let Some((_, writer)) = versions.range(text.len() + 1..).next() {
            arrows.add(*reader, *writer);
        }
    }
    // Chain the times: operation, time of its reply, later times, later operations.
    for (moment, at) in answered.iter().enumerate() {
        arrows.add(*at, ops.len() + moment);
        if moment > 0 {
            arrows.add(ops.len() + moment - 1, ops.len() + moment);
        }
    }
    for (at, op) in ops.iter().enumerate() {
        let before = answered.partition_point(|other| ops[*other].ret < op.call);
        if before > 0 {
            arrows.add(ops.len() + before - 1, at);
        }
    }
    arrows
}

/// Adds the order within pipelines, whose operations have the same client and call time, and follow each other in the
/// history. One with an unknown outcome may take effect after later ones.
fn add_pipelines(ops: &[Op], order: PipelineOrder, arrows: &mut Arrows) {
    let mut last_done = BTreeMap::new();
    for (at, op) in ops.iter().enumerate() {
        for cmd in &op.cmds {
            let sequence = (op.client, op.call, (order == PipelineOrder::Key).then_some((op.object, cmd.key)));
            if let Some(before) = last_done.get(&sequence) {
                arrows.add(*before, at);
            }
            if matches!(op.outcome, Outcome::Done(_)) {
                last_done.insert(sequence, at);
            }
        }
    }
}

/// The nodes of a cycle in order; empty if there is none.
fn circle(arrows: &Arrows) -> Vec<usize> {
    let mut before = vec![0usize; arrows.0.len()];
    arrows.0.iter().flatten().for_each(|to| before[*to] += 1);
    let mut free: VecDeque<usize> = (0..before.len()).filter(|at| before[*at] == 0).collect();
    while let Some(at) = free.pop_front() {
        for to in &arrows.0[at] {
            before[*to] -= 1;
            if before[*to] == 0 {
                free.push_back(*to);
            }
        }
    }
    // Every remaining node has a remaining predecessor, so walking back ends in a cycle.
    let left = |at: &usize| before[*at] > 0;
    let Some(start) = (0..before.len()).find(left) else { return Vec::new() };
    let mut back = BTreeMap::new();
    for (from, tos) in arrows.0.iter().enumerate().filter(|(from, _)| left(from)) {
        for to in tos.iter().filter(|to| left(to)) {
            back.insert(*to, from);
        }
    }
    let (mut way, mut at) = (Vec::new(), start);
    loop {
        if let Some(first) = way.iter().position(|node| *node == at) {
            let mut found = way.split_off(first);
            found.reverse();
            return found;
        }
        way.push(at);
        at = back[&at];
    }
}

/// Whether one order of all transactions explains all reads, and respects real time and the order of pipelines.
pub fn judge_under(order: PipelineOrder, ops: &[Op]) -> Result<(), Anomaly> {
    let keys = appended(ops);
    let touches = |op: &Op| op.cmds.iter().any(|cmd| keys.contains(&(op.object, cmd.key)));
    // Indexes of the relevant operations in the given history.
    let places: Vec<usize> = (0..ops.len())
        .filter(|at| touches(&ops[*at]) && !matches!(ops[*at].outcome, Outcome::Failed(_) | Outcome::Aborted))
        .collect();
    let mine: Vec<Op> = places.iter().map(|at| ops[*at].clone()).collect();
    let back = |anomaly: Anomaly| Anomaly { ops: anomaly.ops.iter().map(|at| places[*at]).collect(), ..anomaly };
    let reads = reads(&mine, &keys);
    let versions = versions(&mine, &keys, &reads).map_err(back)?;
    let mut arrows = arrows(&mine, &reads, &versions);
    add_pipelines(&mine, order, &mut arrows);
    let found: Vec<usize> = circle(&arrows).into_iter().filter(|at| *at < mine.len()).collect();
    if found.is_empty() {
        return Ok(());
    }
    let text = "each of these has to come before the next one, and the last one before the first".to_owned();
    Err(back(Anomaly { text, ops: found }))
}
