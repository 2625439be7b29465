//! Tenants that share a cluster: what separates them, and their limits. `resources` tests members whose memory is full.

mod durability;
mod greedy_tenant;
mod indexes;
mod isolation;
mod limits;
mod local_memory;
mod neighbours;
mod quota;
