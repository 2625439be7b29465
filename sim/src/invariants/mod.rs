//! The invariants, one file each. Each file says what must hold, where the rule comes from in Ongaro and Ousterhout's
//! "In Search of an Understandable Consensus Algorithm" (the Raft paper), and how it is checked.
//!
//! An oracle only observes. It must never influence members or clients.

pub mod cached_values;
pub mod calm;
pub mod convergence;
pub mod definite_errors;
pub mod durability;
pub mod election_safety;
pub mod event_streams;
pub mod evidence;
pub mod expiry;
pub mod linearizability;
pub mod loaded_scripts;
pub mod membership;
pub mod messages;
pub mod model;
pub mod queues;
pub mod read_freshness;
pub mod refusals;
pub mod revisions;
pub mod search;
pub mod spread_queues;
pub mod survival;
pub mod transactions;
pub mod witness_log;

// These read types of the server. `tests/oracles` compiles this folder without it.
#[cfg(madsim)]
pub mod causal_order;
#[cfg(madsim)]
pub mod known_members;
#[cfg(madsim)]
pub mod log_matching;
#[cfg(madsim)]
pub mod memory;
#[cfg(madsim)]
pub mod one_reply;
#[cfg(madsim)]
pub mod queue_entries;
#[cfg(madsim)]
pub mod right_copy;
#[cfg(madsim)]
pub mod site_commands;
#[cfg(madsim)]
#[allow(dead_code, reason = "the keyspace's tests use the rest")]
#[path = "../../../keyspace/src/sites/tests/oracle.rs"]
mod site_oracle;
#[cfg(madsim)]
pub mod sites;
#[cfg(madsim)]
pub mod state_machine;
