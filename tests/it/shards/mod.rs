//! Tenants with several shards, and the placement of their replicas on members.

mod colocation;
mod commands_and_moves;
mod cross_slot_calls;
mod helpers;
mod large_copies;
mod limits;
mod listings;
mod masters;
mod pipelines;
mod placement;
mod rebalancing;
mod recovery;
mod roles;
mod script_loads;
