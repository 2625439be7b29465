//! What a run records: events, the operations of clients, and counts. Recording never influences the run.

pub mod coverage;
pub mod documents;
pub mod history;
pub mod trace;
