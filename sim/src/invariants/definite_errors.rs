//! A write with a definite error never takes effect: if its client was informed that nothing happened, no read ever
//! shows it.
//!
//! The Raft paper does not cover this; Jepsen calls the anomaly an aborted read. Every write has a unique text, so the
//! oracle searches all reads for the texts of failed writes.

use std::collections::BTreeMap;

use crate::record::history::{Op, Outcome, Ret};
use crate::record::trace::Trace;

pub const NAME: &str = "failed writes never take effect";

pub fn check(ops: &[Op], trace: &Trace) {
    let mut failed = BTreeMap::new();
    for op in ops.iter().filter(|op| matches!(op.outcome, Outcome::Failed(_) | Outcome::Aborted)) {
        for token in op.cmds.iter().filter_map(|cmd| cmd.act.token()) {
            failed.insert(token, op);
        }
    }
    for op in ops {
        let Outcome::Done(rets) = &op.outcome else { continue };
        for ret in rets {
            let Ret::Text(text) = ret else { continue };
            for token in text.split_inclusive(';') {
                if let Some(lost) = failed.get(token) {
                    let shown = vec![(op.client, op.call), (lost.client, lost.call)];
                    trace.violation_by(NAME, format!("{op}\n    returned a failed write: {lost}"), shown);
                    return;
                }
            }
        }
    }
}
