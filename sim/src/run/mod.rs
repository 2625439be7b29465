//! One run from its plan to its report.

pub mod director;
pub mod mutants;
