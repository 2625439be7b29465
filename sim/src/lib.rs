//! The simulator: runs the real server under partitions, crashes and faulty disks, all determined by one seed.
//!
//! See `sim/README.md`. Without `--cfg madsim` this library is empty.
#![cfg(madsim)]

mod cli;
mod faults;
mod invariants;
mod plan;
mod record;
mod run;
mod scenarios;
mod workloads;
mod world;

pub use cli::main;
