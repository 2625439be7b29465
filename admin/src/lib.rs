//! The admin interface: status, membership, leadership, health and metrics of a member.
//!
//! * [`service::AdminService`] does the work and is independent of HTTP; the simulator calls it directly.
//! * [`http`] serves it and the dashboard on a port of its own, and is the only place that names axum.
//! * [`quorate_cluster`] has the types of the requests, and answers those about tenants and shards.
//!
//! Every member answers every request. If only the leader can answer, the member forwards the request, over at most one
//! hop: a member never forwards what it got from a peer.

mod activity;
pub mod backend;
mod cluster_metrics;
mod compat;
mod event_streams;
mod flash;
pub mod health;
// The simulator has its own server, because axum does not run in it.
#[cfg(not(madsim))]
pub mod http;
mod indexes;
mod inventory;
mod largest;
mod link;
mod load;
mod local;
mod metrics;
mod overview;
mod repairs;
pub mod service;
#[cfg(not(madsim))]
mod settings;
mod site;
pub mod skip;
pub mod summary;
mod tenant_events;
mod threads;
mod trouble_code;
mod witnesses;

pub use backend::{Backend, LiveBackend, Local};
#[doc(hidden)]
pub use compat::*;
pub use service::AdminService;
