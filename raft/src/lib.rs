//! Consensus for Quorate: the only crate that names openraft.
//!
//! It writes opaque units of work to a replicated log, and applies them in the same order on every member to a
//! [`StateMachine`]. It knows neither commands nor RESP, and never interprets the bytes that it carries.
//!
//! - [`Node`] is one process: its peer port, its write-ahead log and its checkpoints. It hosts [`Group`]s: a main
//!   group, and the [`Dependent`] ones in its [`Catalog`].
//! - [`Group`] is a handle on one Raft group: propose, read barriers, membership, status. It also works while this
//!   member has no replica of the group, and then only knows the members and the leader.
//! - [`StateMachine`] is what the upper layer implements.
//!
//! Each layer imports only those before it: the files beside this one, `codec` (bytes), `transport` (connections
//! between peers), `consensus` (openraft's side of a group), `group` (what its operators see), and [`Node`], which puts
//! them together.

mod activity;
mod api;
mod apply_threads;
mod backoff;
mod chain;
mod clock;
mod codec;
mod config;
mod consensus;
mod counters;
mod cpu_shortage;
mod error;
mod events;
mod gather;
mod group;
pub mod inspect;
mod integrity;
mod node;
mod offline;
mod placement;
mod runtime;
pub mod services;
mod signal;
mod skips;
mod stream;
#[cfg(test)]
mod suite_tests;
mod throttle;
mod transport;
mod types;
mod unauthenticated;

pub use api::{
    AnswerSize, ApplyError, Arrival, BoxFuture, Change, CheckpointFiles, MemoryLimit, Pieces, READ_AHEAD_CHUNKS,
    Relief, Repairable, Residency, Restore, Service, ServiceId, Staging, StateMachine, View,
};
pub use apply_threads::{Activation, ApplyThreads};
pub use backoff::Backoff;
pub use chain::Chain;
pub use clock::{GroupClock, GroupTime};
pub use codec::catalog::{Catalog, CatalogChange};
pub use codec::witness::KeptLog;
pub use config::{
    ClientAddress, Dependent, Identity, Limits, LoadProgress, NodeConfig, PeerFilter, RaftTimings, Restart, Start,
};
pub use consensus::digests::digest_of_state;
pub use consensus::followers::{SnapshotProgress, Trouble};
pub use error::{CallError, ChangeError, NodeError, ProposeError, ReadError};
pub use events::{Event, Events};
pub use gather::gather;
pub use group::comparison::{CheckReport, Comparison};
pub use group::delays::Delay;
pub use group::holders::ReplicaReport;
pub use group::membership::Joined;
pub use group::status::{CheckStatus, FailureCounts, GroupStatus, MemberStatus, Role};
pub use group::{Capture, Group};
pub use integrity::{Integrity, KEPT_AS_EVIDENCE, NO_INTACT_REPLICA, RepairStatus, Trust};
pub use node::{Node, Stores};
pub use offline::{NewGroup, NewNode, NodeDir, ReplicaLog, Survey, Surveyor, begin_group, has_begun, survey};
#[doc(hidden)]
pub use offline::{WitnessPosition, witness_position};
pub use placement::{Placement, ReplicaId, ReplicaRole, Roles};
pub use quorate_storage::histogram::{Histogram, HistogramSnapshot};
#[cfg(not(madsim))]
pub use runtime::lower_priority;
pub use runtime::{Spawner, ThreadLoad, blocking, spawn};
#[cfg(madsim)]
pub use runtime::{delay_blocking_work, hide_pause_from_clock, run_openrafts_suite, set_clock_rate, unless_unwound};
pub use signal::Signal;
pub use skips::{Applying, SkipStatus, SkipStep, Skips, UnitId};
pub use stream::{Binding, Duplex, PeerTls, Stream};
pub use throttle::{RejectionThrottle, Throttle};
pub use transport::may_begin_greeting;
#[cfg(madsim)]
pub use transport::outages::drop_packets;
pub use types::{GroupId, Member, MemberId};
pub use unauthenticated::{Pending, Unauthenticated, network_of};
