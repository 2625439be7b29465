//! What all parts of a process share. Nothing here knows a Raft group or a connection.
//!
//! | module | contents |
//! |---|---|
//! | [`config`] | settings |
//! | [`metrics`] | counters for INFO and `/metrics` |
//! | [`allocator`], [`memory`] | the member's memory, and all decisions about it |
//! | [`acl`] | users |
//! | [`hub`] | notices to listening clients |
//! | [`resp`] | the client protocol |
//! | [`socket_owner`] | the system user at the other end of a connection |
//! | [`tls`] | encrypted connections |
//! | [`wire`] | what the messages between members have in common |
//! | [`mod@env`], [`background`] | time, randomness, and threads of low priority |
//! | [`offload`] | each tenant's share of the IO threads |
//! | [`stop`] | the request to stop |
//! | [`errors`] | text of errors for people |

pub mod acl;
pub mod allocator;
#[cfg(not(madsim))]
pub mod background;
mod compat;
pub mod config;
pub mod env;
pub mod errors;
pub mod hub;
pub mod log_limit;
#[doc(hidden)]
pub mod memory;
pub mod metrics;
pub mod offload;
pub mod pauses;
pub mod rates;
pub mod resp;
pub mod socket_owner;
pub mod stop;
pub mod tls;
pub mod wire;

pub use compat::headroom;
