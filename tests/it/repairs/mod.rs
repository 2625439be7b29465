//! The ways back after damage: checks, rebuilds, entries that crash every member, and the loss of a majority.

mod check;
mod copies;
mod damaged_survivors;
mod disputes;
mod entries;
mod helpers;
mod level;
mod log_tools;
mod panics;
mod rebuild;
mod recovery;
mod removals;
mod skip;
