//! The client port.
//!
//! | module | contents |
//! |---|---|
//! | [`session`] | client connections |
//! | [`server`] | server commands |
//! | [`dispatch`] | command look-up and the permission check |
//! | [`connection`] | the state of connections |
//! | [`announce`] | Sentinel's events and maintenance notifications |
//! | [`revocation`] | closing connections when users change |
//! | [`pubsub`] | messages between members |
//! | [`masters`] | what each master returns to Cluster clients |
//! | [`migrate`] | MIGRATE |

pub mod announce;
pub mod connection;
mod context;
mod cursors;
pub mod dispatch;
pub mod masters;
pub mod migrate;
pub mod pubsub;
mod remote;
pub mod revocation;
mod sentinel;
pub mod server;
pub mod session;
mod steering;
mod tenants;
