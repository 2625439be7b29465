//! The simulated machines, and the real server on them.

pub mod admin;
pub mod machine;
pub mod process;
