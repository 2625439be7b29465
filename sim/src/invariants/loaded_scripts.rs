//! A script or function exists on all members once it is loaded, through all faults: no later call reports that it is
//! missing.
//!
//! The other oracles judge what scripts do.

use crate::record::history::Op;
use crate::record::trace::Trace;

pub const NAME: &str = "loaded scripts exist on all members";

/// Returns whether the error of an operation means that its script is missing.
pub fn is_missing(error: &[u8]) -> bool {
    error.starts_with(b"NOSCRIPT") || error == b"ERR Function not found"
}

/// Records that a loaded script is missing.
pub fn missing(op: &Op, trace: &Trace) {
    let text = format!("client {} called a loaded script that is missing: {op}", op.client);
    trace.violation_by(NAME, text, vec![(op.client, op.call)]);
}
