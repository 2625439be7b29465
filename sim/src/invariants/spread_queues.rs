//! Queues whose keys are in several shards. Their consumers have no strict order, so these rules replace that of
//! `queues.rs`:
//!
//! * A command never passes over an element that was there at its start, neither for a later key nor for its timeout.
//! * Without faults, no client waits for long while one of its keys has an element.

use std::collections::BTreeMap;
use std::time::Duration;

use super::queues::{Job, Kind, Log, Verdict, check_each, is_spread};
use crate::record::history::Outcome;
use crate::record::trace::Trace;

/// How long a client may wait beside an element, in nanoseconds: a few commits, and a move of its keys.
const GRACE: u64 = 1_500_000_000;
/// It also gets this many times the network's latency. A round of XREADGROUP is a transaction, and waits for those of
/// other consumers.
const HOPS: u64 = 100;

/// What may delay the clients of a run without faults.
#[derive(Clone, Copy, Default)]
pub struct Calm<'a> {
    /// The longest latency of a packet.
    pub latency: Duration,
    /// When each change of the number of shards was requested, in nanoseconds.
    pub reshardings: &'a [u64],
}

impl Calm<'_> {
    /// Whether a client has waited for too long. Each resharding that begins meanwhile may move its keys again.
    fn is_too_long(self, since: u64, until: u64) -> bool {
        let further_moves = self.reshardings.iter().filter(|at| (since..until).contains(at)).count() as u64;
        until > since + GRACE * (1 + further_moves) + HOPS * self.latency.as_nanos() as u64
    }
}

/// Checks all such queues. `calm` is `None` if the run has faults.
pub fn check(jobs: &[Job], log: &Log, calm: Option<Calm<'_>>, trace: &Trace) {
    check_each(jobs, trace, |jobs| if is_spread(jobs) { judge(jobs, log, calm) } else { Ok(()) });
}

/// Checks the operations on one queue.
pub fn judge<'a>(jobs: &[&'a Job], log: &Log, calm: Option<Calm<'_>>) -> Verdict<'a> {
    let takes = || jobs.iter().copied().filter(|job| matches!(job.kind, Kind::Take { .. }));
    let takers: BTreeMap<&str, &Job> =
        takes().flat_map(|take| take.got().into_iter().flatten().map(move |element| (element, take))).collect();
    let pushes = jobs.iter().copied().filter(|job| job.kind == Kind::Push);
    let pushed: BTreeMap<&str, &Job> =
        pushes.flat_map(|push| push.texts.iter().map(move |element| (element.as_str(), push))).collect();
    // A client without a reply may have taken any element, for good or until it was put back.
    let unknown = takes().filter(|take| matches!(take.outcome, Outcome::Unknown(_))).map(|take| take.call).min();
    for take in takes().filter(|take| unknown.is_none_or(|unknown| take.ret < unknown)) {
        let Some(got) = take.got() else { continue };
        let rank = |push: &Job| take.command.split(' ').position(|word| Some(word) == push.command.split(' ').nth(1));
        let first_rank = got.iter().filter_map(|element| rank(pushed.get(element)?)).min();
        for (element, push) in &pushed {
            if push.got().is_none() || log.may_have_put_back(element) {
                continue;
            }
            let taker = takers.get(element);
            let was_there = push.ret < take.call && taker.is_none_or(|taker| taker.call > take.ret);
            if was_there && first_rank.is_none_or(|first| rank(push) < Some(first)) {
                return Err((format!("a command has passed over {element}"), vec![*push, take]));
            }
            let until = taker.map_or(take.ret, |taker| taker.ret.min(take.ret));
            if calm.is_some_and(|calm| calm.is_too_long(push.ret.max(take.call), until)) {
                return Err((format!("a client has waited although {element} was there"), vec![*push, take]));
            }
        }
    }
    Ok(())
}
