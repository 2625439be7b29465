//! Clusters in several regions that all accept writes. `.ci/long sites` runs the ignored tests of this folder.

mod checks;
mod commands;
mod faults;
mod features;
mod helpers;
mod joining;
mod messages;
mod setup;
mod shards;
mod shop;
mod status;
mod troubles;
