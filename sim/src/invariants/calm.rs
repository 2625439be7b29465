//! A run without faults must work like one: one leader, no rejected client, and a minimum number of operations.
//!
//! Without this oracle, a server that rejects everything would violate nothing. The minimum is a third of the lowest
//! number ever measured.

use crate::record::history::{Op, Outcome};
use crate::record::trace::Trace;

pub const NAME: &str = "no errors without faults";

/// Minimum number of completed operations in any run.
const FLOOR: usize = 150;
/// With this many transactions after WATCH, at least one must commit.
const WATCHED: usize = 12;

pub fn check(ops: &[Op], leaders: usize, trace: &Trace) {
    if let Err(text) = judge(ops, leaders) {
        trace.violation(NAME, text);
    }
}

fn judge(ops: &[Op], leaders: usize) -> Result<(), String> {
    if leaders != 1 {
        return Err(format!("{leaders} leaders were elected"));
    }
    let turned_away = |op: &&Op| matches!(&op.outcome, Outcome::Failed(why) if why.starts_with("CLUSTERDOWN") || why.starts_with("TRYAGAIN"));
    if let Some(op) = ops.iter().find(turned_away) {
        return Err(format!("{op}"));
    }
    let done = |op: &&Op| matches!(op.outcome, Outcome::Done(_));
    let count = ops.iter().filter(done).count();
    if count < FLOOR {
        return Err(format!("only {count} operations succeeded"));
    }
    let watched = || ops.iter().filter(|op| op.watched.is_some());
    if watched().count() >= WATCHED && watched().filter(done).count() == 0 {
        return Err(format!("none of {} transactions with WATCH was committed", watched().count()));
    }
    Ok(())
}
