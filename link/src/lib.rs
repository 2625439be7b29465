//! Copies data into a tenant from files or from a live server, and exchanges changes between sites.
//!
//! A *link* turns its *source* into a stream of Redis commands, which the keyspace applies exactly once
//! ([`quorate_keyspace::Link`]). It either *imports* files, or *follows* a server until the operator promotes the
//! tenant. The other sites of a tenant are its *peers*. [`Links`] is a member's state for both.
//!
//! A *load* is a full copy of the source. In the modules for links, a *shard* is often one of the source: a master
//! with its replicas, named by its index in the link's positions. The tenant's own shards are `Executor`s.
//!
//! | shared modules | contents |
//! |---|---|
//! | [`links`] | [`Links`], and what operators do with a link |
//! | [`address`], `credentials`, `connection` | reaching another server |
//!
//! | modules for links | contents |
//! |---|---|
//! | [`input`], `spool` | bytes from a file or a socket |
//! | [`rdb`], [`stream`], [`import`] | the formats: RDB files, commands, and files with either |
//! | `description`, [`state`], `writer` | the link's replicated state, and the units that change it |
//! | `source`, `refusal` | finding the nodes of a source, and whether they accept a replica |
//! | `lacking_commands` | the warnings about a source's commands that Quorate lacks |
//! | `bloom_settings`, `event_rules` | what the tenant needs of the source, although its stream lacks it |
//! | `cluster` | the masters of a Redis Cluster, and keys that move between them |
//! | [`follow`] | the leader's task that acts as a replica |
//! | `scan`, `notifications` | what that task does if the source refuses replicas |
//! | [`verify`], `key_reads` | the comparison with the source |
//! | [`promote`] | the cut-over |
//!
//! | modules for sites | contents |
//! |---|---|
//! | [`sites`], `site_status` | what operators do with a site, and what they see of it |
//! | `peer`, `peer_status` | a connection to a peer, and what a member has observed of its peers |
//! | [`sender`] | the task of each shard's leader that sends its changes |
//! | [`site_contacts`] | each member's task that sends messages and reads to peers, and compares clocks |
//! | [`site_verify`] | the comparison of sites |

pub mod address;
mod bloom_settings;
mod cluster;
mod connection;
mod credentials;
mod description;
mod error;
mod event_rules;
pub mod follow;
pub mod import;
pub mod input;
mod key_reads;
mod lacking_commands;
pub mod links;
mod notifications;
mod peer;
mod peer_status;
pub mod promote;
pub mod rdb;
mod refusal;
mod scan;
pub mod sender;
pub mod site_contacts;
mod site_status;
pub mod site_verify;
pub mod sites;
mod source;
mod spool;
pub mod state;
pub mod stream;
pub mod verify;
mod writer;

pub use error::Error;
pub use links::Links;
