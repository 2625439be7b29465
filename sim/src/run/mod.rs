//! One run from its plan to its report.

pub mod director;
pub mod mutants;
pub mod panics;
pub mod recovery;
mod rehearsal;
pub mod report;
pub mod sites;
pub mod verdict;
